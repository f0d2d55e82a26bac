//! The run-time table of all keys of the cluster configuration.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use super::kind::{KeyType, ValueKind};
use super::scope::*;
use super::{ParsedPath, Secret, Stickiness, TCP_KEYS};
use crate::domain::*;
use crate::http::*;
use crate::login::Login;
use crate::network::Network;
use crate::network_entry::NetworkEntry;
use crate::password::Password;
use crate::{backend_keys, group_keys, health_keys, http_keys, service_keys};

/// The description of one configuration key.
#[derive(Clone, Debug, Default)]
pub struct Key {
    /// The path of the key's table, such as `service.health`.
    pub table: &'static str,
    /// The name of the key within its table.
    pub name: &'static str,
    /// The type of the value.
    pub kind: ValueKind,
    /// Whether a file must have the key.
    pub required: bool,
    /// The value that the parser fills in, without quotes.
    pub default: Option<String>,
    /// The value that applies while an optional key is absent.
    pub implied: Option<String>,
    /// The allowed values of a number.
    pub range: Option<RangeInclusive<u64>>,
    /// The part of the value that viewers cannot read.
    pub secret: Option<Secret>,
    /// How the key affects the backend of a returning client.
    pub stickiness: Option<Stickiness>,
    /// Where the key has an effect, if validation also accepts it elsewhere.
    pub scope: Option<Scope>,
    /// The lines of the doc comment.
    pub doc: &'static [&'static str],
}

impl Key {
    /// Returns the path of the key, such as `service.health.path`.
    pub fn path(&self) -> String {
        if self.table.is_empty() { self.name.to_owned() } else { format!("{}.{}", self.table, self.name) }
    }

    /// Returns the paragraphs of the doc comment: the label, the help text, and any details.
    pub fn paragraphs(&self) -> Vec<String> {
        self.doc.split(|line| line.is_empty()).map(|lines| lines.concat().trim().to_owned()).collect()
    }
}

impl Secret {
    /// Returns the secrecy of the key at the end of `path`. The tables in the path are ignored,
    /// because the same key is under `http` or `tcp`, and under `health` or `track`.
    pub fn at(path: &str) -> Option<Secret> {
        let name = ParsedPath::parse(path).0.pop()?.key;
        KEYS.iter().filter(|key| key.name == name).find_map(|key| key.secret)
    }
}

macro_rules! key_types {
    ($($kind:ident: $($type:ty),+;)+) => { $($(impl KeyType for $type {
        const KIND: ValueKind = ValueKind::$kind;
    })+)+ };
}

key_types! {
    Boolean: bool;
    Number: u16, u32, u64;
    Text: String, Password, IpAddr;
    WordList: Vec<IpAddr>, Vec<LocalPort>, Vec<Network>, Vec<NetworkEntry>;
    LineList: Vec<String>, Vec<Login>;
}

/// Expands the declarations of one table's keys to a `Vec<Key>`.
#[macro_export]
macro_rules! describe_keys {
    (
        { $table:literal }
        $(
            $(#[doc = $doc:literal])* $(#[secret($secret:ident)])? $(#[sticky($sticky:ident)])?
            $(#[key($($field:ident = $value:expr),+)])? $(#[serde $serde:tt])*
            $key:ident $(in $least:literal..=$most:literal)?: $type:ty $(= $default:expr)?;
        )*
    ) => {
        vec![$({
            let kind = <$type as $crate::keys::KeyType>::KIND;
            let mut key = $crate::keys::Key { name: stringify!($key), kind, ..Default::default() };
            (key.table, key.doc) = ($table, &[$($doc),*]);
            key.default = (kind == $crate::keys::ValueKind::Boolean).then(|| false.to_string());
            $(key.default = Some(<$type as $crate::diff_display::DiffDisplay>::to_diff_text(&$default));)?
            $(key.range = Some($least..=$most);)?
            $(key.secret = Some($crate::keys::Secret::$secret);)?
            $(key.stickiness = Some($crate::keys::Stickiness::$sticky);)?
            $($(key.$field = $value.into();)+)?
            key
        }),*]
    };
}

/// Returns the keys of a table, such as `service.health`. The keys of `service.tcp` are a subset of
/// those of `service.http`.
pub fn keys_of(table: &str) -> impl Iterator<Item = &'static Key> {
    KEYS.iter().filter(move |key| match table {
        "service.tcp" => key.table == "service.http" && TCP_KEYS.contains(&key.name),
        _ => key.table == table,
    })
}

/// Every key of the cluster configuration, in the order of the manual. The table `group.track` also
/// has the keys of `service.health`.
pub static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let group = describe_keys! { { "group" }
        /// Name
        ///
        /// Up to 63 letters, digits, hyphens, underscores and dots.
        #[key(required = true)]
        name: String;
        /// VIPs
        ///
        /// The IPv4 and IPv6 addresses that clients connect to. Do not configure these addresses on
        /// any machine's interface.
        #[key(required = true)]
        vips: Vec<IpAddr>;
    };
    let track = describe_keys! { { "group" }
        /// Tracked checks
        ///
        /// Every balancer runs these health checks against itself. The VIP group fails over to a
        /// balancer that passes them.
        #[key(kind = ValueKind::TableList)]
        track: String;
    };
    let tracked_check = describe_keys! { { "group.track" }
        /// Name
        ///
        /// The name in `status`, warnings and metrics, which must be unique within the group. By
        /// default it consists of the type and the target, such as `dns/53`.
        name: String;
        /// Address
        ///
        /// The address to check. It cannot be a VIP of the group.
        #[key(implied = "127.0.0.1".to_owned())]
        address: IpAddr;
    };
    let service = describe_keys! { { "service" }
        /// Name
        ///
        /// Up to 63 letters, digits, hyphens, underscores and dots.
        #[key(required = true)]
        name: String;
        /// VIP group
        ///
        /// The name of the group that contains the VIP.
        #[key(required = true)]
        group: String;
        /// VIP
        ///
        /// The address that clients connect to.
        ///
        /// It can be left out if `vips` is set.
        #[key(required = true)]
        vip: IpAddr;
        /// Port
        ///
        /// A port, a range such as `10000-20000`, or `all`.
        #[key(required = true)]
        port: u16;
        /// Forwarding mode
        ///
        /// How packets reach the backends.
        #[key(required = true)]
        mode: Mode;
        /// Protocol
        ///
        /// The transport protocol.
        protocol: Protocol = Protocol::Tcp;
        /// Backends
        ///
        /// The list can be empty if the backends come from DNS.
        #[key(kind = ValueKind::BackendList)]
        backend: String;
        /// Load-balancing algorithm
        ///
        /// The default is `maglev`, or `round_robin` in modes `http` and `tcp`.
        #[sticky(Placement)]
        #[key(scope = SCHEDULED_FLOWS)]
        scheduler: Scheduler;
    };
    let health = describe_keys! { { "service.health" }
        /// Check type
        ///
        /// What a backend must do to count as up.
        ///
        /// A UDP service without a `health` table gets a `udp` check.
        type: CheckType = CheckType::Tcp;
        /// Check port
        ///
        /// By default the check uses the backend's port.
        ///
        /// The key is required if the backends have no port.
        #[key(scope = CHECKS_WITH_PORT)]
        port: u16;
        /// Expected status
        ///
        /// One HTTP status, or a range of statuses, that counts as success.
        #[key(kind = ValueKind::StatusRange, scope = HTTP_CHECKS)]
        expect_status: String = format!("{:?}", <[u16; 2]>::from(HealthCheck::default().expect_status));
    };
    let backend = describe_keys! { { "service.backend" }
        /// Name
        ///
        /// Up to 63 letters, digits, hyphens, underscores and dots.
        #[key(required = true)]
        name: String;
        /// Address
        ///
        /// An IP address or a DNS name.
        ///
        /// It must have the IP version of the VIP, except in modes `http` and `tcp`.
        #[key(required = true)]
        address: IpAddr;
        /// Port
        ///
        /// If the service has a port range, omit the port to keep the one that the client used.
        ///
        /// In modes `dsr` and `tunnel`, it must equal the service's port.
        #[key(required = true)]
        port: u16;
        /// Administrative state
        ///
        /// By default the backend keeps its current state.
        ///
        /// Omit the key from a file that you apply repeatedly, because it would undo a drain.
        admin: AdminState;
    };
    let group = [group, group_keys!(describe_keys { "group" }), track, tracked_check];
    let service = [service, service_keys!(describe_keys { "service" })];
    let health = [health, health_keys!(describe_keys { "service.health" })];
    let backend = [backend, backend_keys!(describe_keys { "service.backend" })];
    let http = http_keys!(describe_keys { "service.http" });
    [group.concat(), service.concat(), health.concat(), http, backend.concat()].concat()
});

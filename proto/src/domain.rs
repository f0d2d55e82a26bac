//! The types of the cluster configuration.
//!
//! A backend has two independent states: the administrative state that an operator sets
//! ([`AdminState`]), and the health state that its checks determine ([`Health`]).

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

pub use crate::http::Http;
pub use crate::ids::{BackendId, GroupId, NodeId, ServiceId};
use crate::keys::{declare, is_default};
use crate::network::Network;
use crate::network_entry::{NetworkEntry, longest_match};
pub use crate::ports::{LocalPort, Ports};
pub use crate::vocabulary::{
    AdminState, Announce, BackendProtocol, BackendTls, CheckType, DeadBackend, Encapsulation, HashBy, Health,
    Mode, Protocol, ReplicationRole, Role, Scheduler, TlsProfile, UdpFlows, UnknownWord, UserRole, is_blank,
    same_word,
};
use crate::{backend_keys, group_keys, health_keys, service_keys};

/// The default idle timeout of an established TCP flow: 2 hours and 4 minutes. This is the minimum
/// in RFC 5382 (REQ-5). It is slightly longer than the two-hour TCP keepalive interval.
///
/// The node that receives a configuration fills in the default before replication, so releases with
/// different defaults still agree.
pub const DEFAULT_TCP_IDLE_MS: u32 = 7_440_000;
/// The default idle timeout of a UDP flow, which is the minimum in RFC 4787 (REQ-5).
pub const DEFAULT_UDP_IDLE_MS: u32 = 120_000;
/// The default preemption delay. A preferred node must be eligible for this long before it takes
/// its VIP group back.
pub const DEFAULT_PREEMPT_DELAY_MS: u32 = 2_000;
/// The failover delay that the tools write for a group with a floating IP or with hooks. It outlasts the
/// pause of a virtual machine in a backup, and is about as long as keepalived waits.
pub const RECOMMENDED_FAILOVER_DELAY_MS: u32 = 3_000;
/// The default weight of a backend.
pub const DEFAULT_WEIGHT: u32 = 1;

/// The cluster configuration, which operators edit and the cluster replicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// The VIP groups. Their names are unique.
    pub groups: Vec<Group>,
    /// The virtual services. Their names are unique.
    pub services: Vec<Service>,
}

group_keys!(declare {
    /// A group of VIPs that have one owner and fail over together.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    Group {
        /// The unique name of the group.
        name: String = String::new();
        /// The addresses that clients connect to.
        vips: Vec<IpAddr> = Vec::new();
        /// The health checks that every balancer runs against itself. The group moves to another
        /// balancer if that balancer has fewer failing checks.
        #[serde(default, skip_serializing_if = "is_default")]
        track: Vec<TrackedCheck> = Vec::new();
    }
});

/// A health check that belongs to a VIP group. Every balancer runs this check against itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackedCheck {
    /// The configured name. See [`TrackedCheck::effective_name`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub name: Option<String>,
    /// The address to check, or `None` for 127.0.0.1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub address: Option<IpAddr>,
    /// The type, port, interval and thresholds of the check.
    pub check: HealthCheck,
}

service_keys!(declare {
    /// A virtual service: a VIP, protocol and port with a forwarding mode, a scheduler, a health
    /// check and backends.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    Service {
        /// The unique name of the service.
        name: String = String::new();
        /// The name of the group that `vip` belongs to.
        group: String = String::new();
        /// The address of the service, which is one of the group's VIPs.
        vip: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        /// The port of the service, from 1 to 65535. For a port range, this is the first port.
        port: u16 = 0;
        /// The last port of a port range that starts at `port`, or `None` for a single port.
        #[serde(default, skip_serializing_if = "is_default")]
        last_port: Option<u16> = None;
        /// The transport protocol.
        protocol: Protocol = Protocol::Tcp;
        /// The forwarding mode.
        mode: Mode = Mode::Nat;
        /// The load balancing algorithm.
        scheduler: Scheduler = Scheduler::Maglev;
        /// The health check for the backends.
        health: HealthCheck = HealthCheck::default();
        /// The backends. Their names are unique within the service.
        backends: Vec<Backend> = Vec::new();
        /// The proxy settings from `[service.http]` or `[service.tcp]`. It is `None` unless the
        /// service's mode is `http` or `tcp`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        http: Option<Http> = None;
    }
});

health_keys!(declare {
    /// The health check for the backends of a service.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    HealthCheck {
        /// The type of the check.
        kind: CheckType = CheckType::Tcp;
        /// The port to check, or `None` for the backend's port.
        port: Option<u16> = None;
        /// The inclusive range of status codes that pass an HTTP or HTTPS check.
        expect_status: (u16, u16) = (200, 399);
    }
});

backend_keys!(declare {
    /// A backend (real server) of a service.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    Backend {
        /// The name of the backend, which is unique within the service.
        name: String = String::new();
        /// The address of the backend, in the address family of the service's `vip`.
        address: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        /// The port of the backend, from 1 to 65535. In mode `dsr` it equals the service's port. In
        /// a service with a port range, 0 keeps the port that the client connected to.
        port: u16 = 0;
        /// The administrative state to set. `None` keeps the current state, so a backend stays
        /// under maintenance when the file is applied again. A new backend starts out enabled.
        admin: Option<AdminState> = None;
    }
});

impl Document {
    /// Removes the administrative states of the backends, which are no part of a revision.
    pub fn clear_admin_states(&mut self) {
        for backend in self.services.iter_mut().flat_map(|service| &mut service.backends) {
            backend.admin = None;
        }
    }
}

impl Group {
    /// Returns whether any traffic to the group's VIPs goes to the owner's own network stack.
    pub fn delivers_to_host_stack(&self) -> bool {
        self.local || !self.local_ports.is_empty()
    }

    /// Returns how long the group waits for an owner that has gone silent.
    pub fn failover_delay(&self) -> std::time::Duration {
        std::time::Duration::from_millis(self.failover_delay_ms.unwrap_or(0).into())
    }

    /// Returns the longest entry of `subnets` that contains `address`.
    pub fn subnet_of(&self, address: IpAddr) -> Option<Network> {
        let subnets = self.subnets.iter().filter(|subnet| subnet.contains(address));
        subnets.max_by_key(|subnet| subnet.prefix_len()).copied()
    }

    /// Returns the tracked check with this [effective name](TrackedCheck::effective_name).
    pub fn tracked_check_named(&self, name: &str) -> Option<&TrackedCheck> {
        self.track.iter().find(|tracked| tracked.effective_name() == name)
    }
}

impl TrackedCheck {
    /// Returns the address and port to check. The port is 0 if the check has none.
    pub fn endpoint(&self) -> SocketAddr {
        SocketAddr::new(self.address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), self.check.port.unwrap_or(0))
    }

    /// Returns the name that identifies the check within its group. Without a configured name, it
    /// consists of the type and the target, such as `dns/53` or `script/check-nginx`.
    pub fn effective_name(&self) -> String {
        let kind = self.check.kind;
        match (&self.name, &self.check.script, self.address, self.check.port) {
            (Some(name), ..) => name.clone(),
            (None, Some(script), ..) => format!("{kind}/{script}"),
            (None, None, Some(address), Some(port)) => format!("{kind}/{}", SocketAddr::new(address, port)),
            (None, None, Some(address), None) => format!("{kind}/{address}"),
            (None, None, None, Some(port)) => format!("{kind}/{port}"),
            (None, None, None, None) => kind.to_string(),
        }
    }
}

impl Service {
    /// Returns all VIPs of the service.
    pub fn addresses(&self) -> &[IpAddr] {
        if self.vips.is_empty() { std::slice::from_ref(&self.vip) } else { &self.vips }
    }

    /// Splits the service into one copy per VIP, starting with the primary `vip`. A copy keeps a
    /// backend only if the backend has an address of the same family as the copy's VIP.
    ///
    /// In a proxy mode there is only one version, because the proxy serves all VIPs and opens its
    /// own connections to the backends.
    pub fn split_by_vip(&self) -> impl Iterator<Item = Cow<'_, Service>> {
        let further = self.vips.iter().filter(move |vip| !self.mode.is_proxied() && **vip != self.vip);
        let at = move |vip: &IpAddr| {
            let here = |b: &Backend| Some(Backend { address: b.address_in_family_of(*vip)?, ..b.clone() });
            let backends = self.backends.iter().filter_map(here).collect();
            Cow::Owned(Service { vip: *vip, backends, ..self.clone() })
        };
        std::iter::once(Cow::Borrowed(self)).chain(further.map(at))
    }

    /// Returns whether the service has a VIP in the address family of `address`.
    pub fn has_vip_in_family_of(&self, address: IpAddr) -> bool {
        self.addresses().iter().any(|vip| vip.is_ipv4() == address.is_ipv4())
    }

    /// Returns the port or port range of the service.
    pub fn ports(&self) -> Ports {
        Ports::new(self.port, self.last_port)
    }

    /// Returns whether the `allow` and `deny` lists let a client connect. The longest matching
    /// prefix decides, and `deny` wins a tie. If none matches, the client is allowed only if `allow` is empty.
    ///
    /// `search_list` returns the client's most specific network in the address list with the given name.
    pub fn allows_client(&self, client: IpAddr, search_list: impl Fn(&str) -> Option<Network>) -> bool {
        let allowed: Option<u8> = longest_match(&self.allow, client, &search_list).map(|n| n.prefix_len());
        let denied: Option<u8> = longest_match(&self.deny, client, &search_list).map(|n| n.prefix_len());
        allowed > denied || (denied.is_none() && self.allow.is_empty())
    }

    /// Returns each key that takes client networks, with its entries.
    pub fn network_keys(&self) -> Vec<(&'static str, &[NetworkEntry])> {
        let mut keys: Vec<(&'static str, &[NetworkEntry])> =
            vec![("allow", &self.allow), ("deny", &self.deny), ("no_limit_from", &self.no_limit_from)];
        if let Some(http) = &self.http {
            let proxy_protocol_key: &str =
                if self.mode == Mode::Tcp { "tcp.proxy_protocol_from" } else { "http.proxy_protocol_from" };
            keys.push((proxy_protocol_key, &http.proxy_protocol_from));
            keys.push(("http.forwarded_from", &http.forwarded_from));
            keys.push(("http.no_login_from", &http.no_login_from));
        }
        keys
    }

    /// Formats the VIP and ports, such as `192.0.2.1:80` or `[2001:db8::1]:10000-20000`.
    pub fn endpoint(&self) -> String {
        self.endpoint_for_vip(self.vip)
    }

    /// Like [`Service::endpoint`], but for the given VIP.
    pub fn endpoint_for_vip(&self, vip: IpAddr) -> String {
        match vip {
            IpAddr::V4(vip) => format!("{vip}:{}", self.ports()),
            IpAddr::V6(vip) => format!("[{vip}]:{}", self.ports()),
        }
    }
}

impl Backend {
    /// Returns all addresses of the backend.
    pub fn all_addresses(&self) -> &[IpAddr] {
        if self.addresses.is_empty() { std::slice::from_ref(&self.address) } else { &self.addresses }
    }

    /// Returns the backend's address in the address family of `vip`, if it has one.
    pub fn address_in_family_of(&self, vip: IpAddr) -> Option<IpAddr> {
        self.all_addresses().iter().copied().find(|address| address.is_ipv4() == vip.is_ipv4())
    }

    /// Returns the port on which `check` tests this backend.
    pub fn checked_port(&self, check: &HealthCheck) -> u16 {
        self.health_port.or(check.port).unwrap_or(self.port)
    }

    /// Formats the address and port, or only the address if the port is 0.
    pub fn endpoint(&self) -> String {
        self.endpoint_for_address(self.address)
    }

    /// Like [`Backend::endpoint`], but for the given address.
    pub fn endpoint_for_address(&self, address: IpAddr) -> String {
        match self.port {
            0 => address.to_string(),
            port => SocketAddr::new(address, port).to_string(),
        }
    }
}

impl HealthCheck {
    /// Returns the default health check for a service. The check uses the service's protocol,
    /// because a UDP backend might not listen on TCP.
    pub fn default_for_protocol(protocol: Protocol) -> Self {
        let kind = match protocol {
            Protocol::Tcp => CheckType::Tcp,
            Protocol::Udp => CheckType::Udp,
        };
        HealthCheck { kind, ..HealthCheck::default() }
    }
}

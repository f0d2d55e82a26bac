//! Declarations of the keys of the cluster configuration.
//!
//! Each entry in a table below declares one key: its name, its numeric range, its type, and its
//! default if that differs from the type's default. Each table is a macro that passes its entries
//! to another macro. This generates the field in [`crate::domain`], the conversion to and from
//! protobuf, the TOML reader (`node/config/src/document.rs`), the range check and the diff
//! (`cluster/state/src`), and the run-time table [`KEYS`]. Editing, export, forms, masking and
//! `docs/configuration.md` are derived from that table.
//!
//! Users read the doc comments. The first paragraph is the label in the console, and the second is
//! the help text. The reference page prints the second and any further paragraphs. Both add the
//! range and the default themselves.
//!
//! Up to four attributes follow the doc comment, in this order:
//!
//! - `#[secret(…)]` names the [`Secret`] part of the value, which viewers cannot read.
//! - `#[sticky(…)]` names the key's effect on [`Stickiness`]. The verdict and the warnings about moved
//!   clients follow it.
//! - `#[key(field = value, …)]` sets further fields of the [`Key`], such as its [`Scope`].
//! - `#[serde(…)]` is passed to the field.
//!
//! A new key needs an entry here, a field in `document.proto`, and an implementation. Give it
//! `#[serde(default, skip_serializing_if = "is_default")]`, so that earlier releases can read every
//! configuration that does not use it.
//!
//! Names of types and defaults are resolved where a table is expanded, so the caller must import
//! them.
//!
//! Keys that depend on other keys (`port`, `scheduler`, `expect_status`) are implemented
//! separately, next to each expansion, and are described in `table.rs`.

pub(crate) mod hidden;
pub(crate) mod kind;
mod path;
mod scope;
mod secret;
mod sticky;
mod table;

pub use path::{FieldPath, ParsedPath, PathSegment};
pub use scope::Scope;
pub(crate) use secret::SecretTexts;
pub use secret::{Secret, SecretValues, visit_secrets};
pub use sticky::{Stickiness, StickySetting};
pub use table::{KEYS, Key, keys_of};

pub use self::hidden::HIDDEN;
pub use self::kind::{KeyType, ValueKind};

/// Keys of a `[[group]]`.
#[macro_export]
macro_rules! group_keys {
    ($then:ident $args:tt) => {
        $then! { $args
            /// Inside VIPs
            ///
            /// Gateway addresses for the backends of `nat-transparent` services: one per address
            /// family on each backend network.
            inside_vips: Vec<::std::net::IpAddr>;
            /// SNAT addresses
            ///
            /// Unused addresses from which services in mode `nat` connect to their backends: at
            /// least one per address family.
            ///
            /// Komainu prefers an address on the backend's network. Add addresses if one backend
            /// has over 34,000 concurrent flows.
            snat: Vec<::std::net::IpAddr>;
            /// Gateways
            ///
            /// The routers for the replies from the VIPs, if they differ from the balancer's default
            /// gateway. Each VIP uses the gateway in its subnet for all clients outside that subnet.
            ///
            /// A gateway takes precedence over the balancer's routes and routing rules.
            #[serde(default, skip_serializing_if = "is_default")]
            gateways: Vec<::std::net::IpAddr>;
            /// Preferred node
            ///
            /// The balancer that should own the group when it can.
            prefer: Option<String>;
            /// Preemption (failback)
            ///
            /// The preferred node takes the group back from a healthy owner.
            #[key(scope = PREFERRED_NODE)]
            preempt: bool;
            /// Preemption delay
            ///
            /// How long the preferred node must be eligible before it takes the group back.
            ///
            /// Each repeated loss of the group doubles the delay, up to 10 minutes. Every 10
            /// minutes without a loss halve it.
            #[key(scope = PREEMPTION, implied = DEFAULT_PREEMPT_DELAY_MS.to_string())]
            #[serde(default, skip_serializing_if = "is_default")]
            preempt_delay_ms in 0..=86_400_000: Option<u32>;
            /// Failover delay
            ///
            /// How long the group waits for an owner that has gone silent, as in a snapshot of its
            /// virtual machine. Use about 3000 ms for a floating IP or with hooks.
            ///
            /// The VIPs do not respond meanwhile. A clean stop, a crash of the daemon and a failed
            /// check still move the group at once.
            #[key(implied = "0".to_owned())]
            #[serde(default, skip_serializing_if = "is_default")]
            failover_delay_ms in 0..=600_000: Option<u32>;
            /// VIP announcement
            ///
            /// How the network learns which balancer has the VIPs.
            #[serde(default, skip_serializing_if = "is_default")]
            announce: Announce = Announce::Arp;
            /// Active/active
            ///
            /// All eligible balancers forward at once. This requires the announcement `route` and
            /// excludes mode `nat`.
            #[serde(default, skip_serializing_if = "is_default")]
            all_active: bool;
            /// Withdraw the route without backends
            ///
            /// The routes of the group are withdrawn while all of its backends are down, so that
            /// routers send clients to another site (anycast).
            ///
            /// This requires `announce = "route"`.
            #[serde(default, skip_serializing_if = "is_default")]
            withdraw_when_down: bool;
            /// Local delivery (floating IP)
            ///
            /// Traffic to the VIPs that no service takes goes to the programs on the owner itself.
            /// Only an admin can turn this on.
            ///
            /// It covers `inside_vips` too, but not Komainu's own ports. It is needed to use a VIP
            /// as the source of outgoing connections.
            #[serde(default, skip_serializing_if = "is_default")]
            local: bool;
            /// Local ports
            ///
            /// These ports of the VIPs go to the programs on the owner itself, for example
            /// `tcp/80`, `udp/53` or `tcp/8000-8100`. Only an admin can add a port.
            ///
            /// ICMP is delivered too. One of Komainu's own ports is delivered only if it is listed
            /// individually.
            #[serde(default, skip_serializing_if = "is_default")]
            local_ports: Vec<$crate::ports::LocalPort>;
            /// Host name of the console
            ///
            /// The console gets an automatic certificate (ACME) for this name on the VIPs of the group.
            /// `local_ports` must list the port of the console.
            #[serde(default, skip_serializing_if = "is_default")]
            console_host: Option<String>;
            /// Subnets of the floating IPs
            ///
            /// The subnets of the group's addresses, such as `10.79.0.0/24`, if the balancers have no
            /// address of their own there. The owner's programs then reach the hosts in them
            /// directly. Only an admin can add a subnet.
            #[serde(default, skip_serializing_if = "is_default")]
            subnets: Vec<Network>;
            /// Require the tracked checks
            ///
            /// Only a balancer that passes all tracked checks may own the group. If none passes, the
            /// group has no owner and its VIPs do not respond.
            #[serde(default, skip_serializing_if = "is_default")]
            track_required: bool;
            /// Track a primary
            ///
            /// The tracked checks pass on only one balancer, such as the one with the primary
            /// database. A failed check on a standby is then expected and causes no warning.
            #[serde(default, skip_serializing_if = "is_default")]
            track_primary: bool;
            /// Manager
            ///
            /// The name of a manager, such as a Kubernetes controller or Ansible, that owns the
            /// group's services. They are then not part of the cluster configuration.
            #[serde(default, skip_serializing_if = "is_default")]
            managed_by: Option<String>;
            /// Manager's settings
            ///
            /// The settings that the manager shares between the balancers. `komainu-kubernetes setup` writes them.
            ///
            /// A file without this key keeps them, and an empty value removes them.
            #[serde(default, skip_serializing_if = "is_default")]
            manager_settings: Option<String>;
        }
    };
}

/// Keys of a `[[service]]`.
#[macro_export]
macro_rules! service_keys {
    ($then:ident $args:tt) => {
        $then! { $args
            /// Description
            ///
            /// A note for administrators, such as the purpose or the owner of the service. It is one line
            /// of up to 200 characters, which every role can read.
            #[serde(default, skip_serializing_if = "is_default")]
            description: Option<String>;
            /// All VIPs of the service
            ///
            /// For a service on several addresses, such as IPv4 and IPv6. The list must include the
            /// main VIP.
            #[serde(default, skip_serializing_if = "is_default")]
            vips: Vec<::std::net::IpAddr>;
            /// Encapsulation
            ///
            /// How packets to the backends are encapsulated in mode `tunnel`.
            ///
            /// That mode requires the key. GUE uses UDP port 6080.
            #[serde(default, skip_serializing_if = "is_default")]
            encapsulation: Option<Encapsulation>;
            /// Connections to a failed backend
            ///
            /// What happens to open connections when their backend goes down.
            ///
            /// In the proxy modes, `rehash` works like `reset`.
            dead_backend: DeadBackend = DeadBackend::Auto;
            /// UDP flow tracking
            ///
            /// How datagrams are distributed among the backends.
            #[key(scope = UDP_SERVICES)]
            udp_flows: UdpFlows = UdpFlows::Table;
            /// TCP idle timeout
            ///
            /// How long an established TCP connection is tracked without a packet.
            ///
            /// Mode `tcp` then closes the connection. The other modes only forget it, and it may break
            /// at its next packet.
            #[key(scope = TCP_OUTSIDE_MODE_HTTP)]
            tcp_idle_ms in 1_000..=86_400_000: u32 = DEFAULT_TCP_IDLE_MS;
            /// UDP idle timeout
            ///
            /// How long a UDP flow is tracked without a packet.
            #[key(scope = UDP_SERVICES)]
            udp_idle_ms in 1_000..=3_600_000: u32 = DEFAULT_UDP_IDLE_MS;
            /// Allowed client networks
            ///
            /// Only these networks may connect, for example `10.0.0.0/8`, or `@office` for an address
            /// list. Without entries, all clients that are not denied may connect.
            ///
            /// `allow` and `deny` together hold at most 1000 entries. Every key that takes client networks
            /// can name address lists, and each list counts as one entry.
            #[serde(default, skip_serializing_if = "is_default")]
            allow: Vec<NetworkEntry>;
            /// Denied client networks
            ///
            /// These networks may not connect. If both lists match a client, the most specific
            /// network decides.
            ///
            /// A network that address lists put on both sides is denied.
            #[serde(default, skip_serializing_if = "is_default")]
            deny: Vec<NetworkEntry>;
            /// Rate limit
            ///
            /// New connections per second for each client on each balancer. Mode `http` counts
            /// requests. By default there is no limit.
            #[serde(default, skip_serializing_if = "is_default")]
            client_rate in 1..=1_000_000: Option<u32>;
            /// No limit from
            ///
            /// Networks whose clients are exempt from the limits for each client, such as `client_rate`.
            ///
            /// The limit is 100 entries.
            #[serde(default, skip_serializing_if = "is_default")]
            no_limit_from: Vec<NetworkEntry>;
            /// Slow start
            ///
            /// Time in which a returning backend ramps up to its full weight. By default it gets
            /// its full weight at once.
            #[serde(default, skip_serializing_if = "is_default")]
            slow_start_ms in 1_000..=3_600_000: Option<u32>;
            /// Failback
            ///
            /// With the scheduler `active_backup`, an earlier backend becomes active again when it
            /// returns.
            #[serde(default, skip_serializing_if = "is_default")]
            failback: bool;
            /// Source IP persistence
            ///
            /// A client stays on its backend until this time after its last connection. By default
            /// there is no persistence.
            #[sticky(ByAddress)]
            #[serde(default, skip_serializing_if = "is_default")]
            persistence_ms in 1_000..=86_400_000: Option<u32>;
            /// Share persistence with
            ///
            /// The name of another service. A client then reaches the same machine in both services.
            ///
            /// Up to 16 services can share their persistence.
            #[sticky(Placement)]
            #[serde(default, skip_serializing_if = "is_default")]
            persistence_with: Option<String>;
            /// Persistence prefix length (IPv4)
            ///
            /// IPv4 clients that share a prefix of this length share a backend.
            #[sticky(AddressPrefix)]
            #[key(implied = "32".to_owned())]
            #[serde(default, skip_serializing_if = "is_default")]
            persistence_prefix in 1..=32: Option<u32>;
            /// Persistence prefix length (IPv6)
            ///
            /// IPv6 clients that share a prefix of this length share a backend.
            #[sticky(AddressPrefix)]
            #[key(implied = "128".to_owned())]
            #[serde(default, skip_serializing_if = "is_default")]
            persistence_prefix6 in 1..=128: Option<u32>;
            /// Track all connections
            ///
            /// Modes that need no connection table also track every connection, so that idle
            /// connections to a failed backend can be closed.
            #[key(scope = STATELESS_MODES)]
            #[serde(default, skip_serializing_if = "is_default")]
            track_connections: bool;
            /// Expected backends
            ///
            /// The service counts as healthy while this many backends are up. By default all of
            /// them are expected.
            #[serde(default, skip_serializing_if = "is_default")]
            expected_backends in 1..=1_000: Option<u32>;
            /// Backends from DNS
            ///
            /// Backends are added and removed as this name changes. Use `name:port` for A and AAAA
            /// records, or `_service._tcp.name` for SRV records.
            #[serde(default, skip_serializing_if = "is_default")]
            backend_dns: Option<String>;
            /// Most backends from DNS
            ///
            /// The largest number of backends that DNS can add.
            #[key(implied = "64".to_owned())]
            #[serde(default, skip_serializing_if = "is_default")]
            backend_dns_max in 1..=1_000: Option<u32>;
            /// Passive health checks
            ///
            /// A backend that fails real clients gets no new connections for a while, and a
            /// connection that a backend does not accept goes to another one.
            ///
            /// The proxy retries connections even without this key.
            #[serde(default = "crate::keys::enabled", skip_serializing_if = "crate::keys::is_enabled")]
            passive_checks: bool = true;
            /// Fail open
            ///
            /// While the health checks of all backends fail, the backends get clients nevertheless.
            #[key(scope = ACTIVE_CHECKS_OF_SERVICE)]
            #[serde(default, skip_serializing_if = "is_default")]
            fail_open: bool;
            /// Source IP hash key
            ///
            /// How a source IP scheduler identifies backends. Komainu chooses and keeps the value, and
            /// changing it moves clients.
            #[sticky(Placement)]
            #[key(scope = SOURCE_IP_SCHEDULERS)]
            #[serde(default, skip_serializing_if = "is_default")]
            hash_by: Option<HashBy>;
            /// Internal name
            ///
            /// Komainu keeps the former name here when you rename the service, so that no client moves.
            #[serde(default, skip_serializing_if = "is_default")]
            internal_name: Option<String>;
        }
    };
}

/// Keys of a `[[service.backend]]`.
#[macro_export]
macro_rules! backend_keys {
    ($then:ident $args:tt) => {
        $then! { $args
            /// Weight
            ///
            /// Relative share of new connections, 0 to 1000. A backend with weight 0 gets no new clients.
            weight: u32 = DEFAULT_WEIGHT;
            /// Backup backend
            ///
            /// The backend gets new connections only while no other backend is available.
            #[serde(default, skip_serializing_if = "is_default")]
            backup: bool;
            /// DNS name
            ///
            /// The backend's address follows this name when its DNS record changes.
            ///
            /// `export` writes this key for a backend whose `address` was given as a name.
            #[serde(default, skip_serializing_if = "is_default")]
            dns_name: Option<String>;
            /// All addresses of the backend
            ///
            /// For a dual-stack service: one address per family, including the main address.
            #[serde(default, skip_serializing_if = "is_default")]
            addresses: Vec<::std::net::IpAddr>;
            /// Check port
            ///
            /// The port on which this backend is checked. By default it is the port of the
            /// service's health check, or else the backend's port.
            #[key(scope = CHECKS_OF_A_PORT)]
            #[serde(default, skip_serializing_if = "is_default")]
            health_port: Option<u16>;
            /// Internal name
            ///
            /// Komainu keeps the former name here when you rename the backend, so that no client moves.
            ///
            /// It is also the value of the sticky session cookie.
            #[serde(default, skip_serializing_if = "is_default")]
            internal_name: Option<String>;
        }
    };
}

/// Keys of `[service.health]`.
#[macro_export]
macro_rules! health_keys {
    ($then:ident $args:tt) => {
        $then! { $args
            /// Check path
            ///
            /// The path that the check requests. It must begin with `/`.
            #[secret(Query)]
            #[key(scope = HTTP_CHECKS)]
            path: String = "/".to_owned();
            /// Check host
            ///
            /// The `Host` header and TLS server name, by default the backend's address, or the site's
            /// host name in a `site` check. A `dns` check queries this name.
            #[key(scope = CHECKS_WITH_HOST)]
            host: Option<String>;
            /// Verify the certificate
            ///
            /// The check fails unless the balancer's system trusts the backend's certificate.
            #[key(scope = TLS_CHECKS)]
            tls_verify: bool;
            /// Check method
            ///
            /// The HTTP method of the request.
            #[key(implied = "GET".to_owned())]
            #[serde(default, skip_serializing_if = "is_default")]
            method: Option<String>;
            /// Check headers
            ///
            /// Additional request headers as `Name: value`. Their values are hidden from viewers.
            ///
            /// The limit is 64 headers of 8 KiB each.
            #[secret(HeaderValue)]
            #[serde(default, skip_serializing_if = "is_default")]
            headers: Vec<String>;
            /// Check body
            ///
            /// The body of the request.
            ///
            /// The limit is 64 KiB.
            #[secret(Whole)]
            #[key(kind = ValueKind::Multiline)]
            #[serde(default, skip_serializing_if = "is_default")]
            body: Option<String>;
            /// Expected text
            ///
            /// Text that the response body must contain.
            ///
            /// Only the first 64 KiB are searched.
            #[serde(default, skip_serializing_if = "is_default")]
            expect_body: Option<String>;
            /// Expected pattern
            ///
            /// A regular expression that the response body must match.
            ///
            /// It has [Rust's syntax](https://docs.rs/regex/latest/regex/#syntax), and sees the
            /// first 64 KiB.
            #[serde(default, skip_serializing_if = "is_default")]
            expect_body_regex: Option<String>;
            /// Check interval
            ///
            /// Time between two checks.
            #[key(scope = ACTIVE_CHECKS)]
            interval_ms in 50..=3_600_000: u32 = 1000;
            /// Check timeout
            ///
            /// Time after which a check fails. It may exceed the interval, and the next check
            /// then starts later.
            #[key(scope = ACTIVE_CHECKS)]
            timeout_ms in 10..=60_000: u32 = 2000;
            /// Rise
            ///
            /// Consecutive successful checks that mark a backend up.
            #[key(scope = ACTIVE_CHECKS)]
            rise in 1..=100: u32 = 2;
            /// Fall
            ///
            /// Consecutive failed checks that mark a backend down.
            #[key(scope = ACTIVE_CHECKS)]
            fall in 1..=100: u32 = 3;
            /// Send and expect steps
            ///
            /// The dialogue of a `tcp` or `udp` check. Each step begins with `send`, `send-hex`,
            /// `expect`, `expect-hex` or `expect-regex`.
            ///
            /// The limit is 32 steps of 8 KiB each.
            #[secret(SentData)]
            #[serde(default, skip_serializing_if = "is_default")]
            steps: Vec<String>;
            /// Check over TLS
            ///
            /// The check encrypts its connection with TLS.
            ///
            /// This is for the types `tcp`, `greeting`, `ldap` and the databases.
            #[serde(default, skip_serializing_if = "is_default")]
            tls: bool;
            /// Check user
            ///
            /// The user name with which the check logs in.
            ///
            /// The types `mysql` and `postgresql` require it.
            #[serde(default, skip_serializing_if = "is_default")]
            user: Option<String>;
            /// Check password
            ///
            /// The password with which the check logs in. Viewers cannot read it, and the value
            /// `(hidden)` keeps the current password.
            ///
            /// It is stored unencrypted on every node.
            #[secret(Password)]
            #[serde(default, skip_serializing_if = "is_default")]
            password: Option<$crate::password::Password>;
            /// Check database
            ///
            /// The database to which a `mysql` or `postgresql` check connects.
            #[serde(default, skip_serializing_if = "is_default")]
            database: Option<String>;
            /// Required replication role
            ///
            /// The check passes only on a backend with this role. By default any role passes.
            #[serde(default, skip_serializing_if = "is_default")]
            role: Option<$crate::vocabulary::ReplicationRole>;
            /// Check script
            ///
            /// The name of a file in the directory `script_dir` of the node file. The check passes
            /// if it exits with status 0.
            #[serde(default, skip_serializing_if = "is_default")]
            script: Option<String>;
            /// Script arguments
            ///
            /// The arguments of the check script.
            ///
            /// The limit is 32 arguments of 1 KiB each.
            #[secret(Whole)]
            #[serde(default, skip_serializing_if = "is_default")]
            args: Vec<String>;
        }
    };
}

/// Keys of `[service.http]`.
#[macro_export]
macro_rules! http_keys {
    ($then:ident $args:tt) => {
        $then! { $args
            /// Host names
            ///
            /// The service handles requests for these hosts. `*.example.com` matches one label.
            /// Without a name, it handles all hosts that no other service names.
            ///
            /// The limit is 1000 names.
            #[key(kind = ValueKind::WordList)]
            hosts: Vec<String>;
            /// Paths
            ///
            /// The service handles these paths: a prefix (`/api`), an exact path (`=/login`) or a
            /// suffix (`*.png`). An exact path wins over the longest prefix, which wins over the
            /// longest suffix. Without an entry, the service handles all other paths.
            ///
            /// The limit is 100 entries.
            paths: Vec<String>;
            /// Ignore case in paths
            ///
            /// The paths in `paths`, `redirects`, `responses` and `request_limits` match upper-case and lower-case
            /// ASCII letters alike.
            paths_ignore_case: bool;
            /// TLS termination
            ///
            /// The proxy terminates TLS with the cluster's certificates.
            tls: bool;
            /// Redirect to HTTPS from port
            ///
            /// Clients that use plain HTTP on this port, usually 80, are redirected to HTTPS.
            redirect_from: Option<u16>;
            /// Automatic certificates (ACME)
            ///
            /// The cluster orders and renews certificates for the host names, by default from Let's Encrypt.
            /// This requires TLS termination.
            acme: bool;
            /// Sticky session cookie
            ///
            /// The name of a cookie that keeps each client on one backend. By default there are no
            /// sticky sessions.
            #[sticky(ByContent)]
            #[key(scope = SEVERAL_ACTIVE_BACKENDS)]
            cookie: Option<String>;
            /// Affinity by content
            ///
            /// Requests with the same value stay on one backend: `url_param:NAME`, `header:NAME`, or
            /// `cookie:NAME` for the application's own cookie. Mode `tcp` has `rdp_token`.
            ///
            /// An unused value is forgotten after `persistence_ms`, or else after one hour.
            #[sticky(ByContent)]
            sticky_by: Option<String>;
            /// Rewrite redirects
            ///
            /// A redirect to the backend's own address, or from HTTPS to plain HTTP on the same host,
            /// leads to the address that the client has used.
            rewrite_redirects: bool;
            /// Request headers
            ///
            /// Headers to set on requests, as `Name: value`. `Name:` removes a header.
            ///
            /// The limit is 4 KiB in total.
            #[secret(HeaderValue)]
            request_headers: Vec<String>;
            /// Response headers
            ///
            /// Headers to set on responses, as `Name: value`. `Name:` removes a header.
            ///
            /// The limit is 4 KiB in total.
            response_headers: Vec<String>;
            /// Protocol to the backends
            ///
            /// The HTTP version that the proxy uses towards the backends.
            #[key(implied = "http1".to_owned())]
            backend_protocol: Option<BackendProtocol>;
            /// TLS to the backends
            ///
            /// Whether the proxy encrypts its connections to the backends. By default it does not.
            backend_tls: Option<BackendTls>;
            /// Backend TLS server name
            ///
            /// The name that is sent to the backends and expected in their certificates. By default
            /// it is the request's host, and `pinned` sends no name.
            backend_tls_name: Option<String>;
            /// Backend CA certificate
            ///
            /// PEM certificates that backend certificates must chain to, or the self-signed certificates
            /// of the backends. By default the CAs of the balancer's system are used.
            #[key(kind = ValueKind::Multiline)]
            backend_tls_ca: Option<String>;
            /// Send the PROXY protocol
            ///
            /// The proxy passes the client's address to the backends with PROXY protocol version 2.
            ///
            /// Health checks of the backend's own port send it too.
            backend_proxy_protocol: bool;
            /// Accept the PROXY protocol from
            ///
            /// Networks of upstream load balancers that start each connection with the PROXY
            /// protocol.
            ///
            /// Versions 1 and 2 are accepted.
            proxy_protocol_from: Vec<NetworkEntry>;
            /// Concurrent requests per backend
            ///
            /// The most concurrent requests from each balancer to one backend. Further requests are
            /// queued. Mode `tcp` counts connections. By default there is no limit.
            ///
            /// HAProxy 2.6 can briefly exceed the limit by one request per thread.
            max_connections in 1..=30_000: Option<u32>;
            /// Queue timeout
            ///
            /// How long a request waits for a backend before the client gets 503.
            #[key(implied = DEFAULT_QUEUE_TIMEOUT_MS.to_string())]
            queue_ms in 1..=600_000: Option<u32>;
            /// Sorry page
            ///
            /// A page, or a URL to redirect to, while no backend is available. A page that begins
            /// with `<` is served as HTML.
            ///
            /// The limit is 16 KiB.
            #[key(kind = ValueKind::Multiline)]
            sorry_page: Option<String>;
            /// Access log
            ///
            /// Every request is logged. Mode `tcp` logs every connection.
            access_log: bool;
            /// Client CA certificate (mTLS)
            ///
            /// PEM certificates that client certificates must chain to. By default clients need no
            /// certificate.
            #[key(kind = ValueKind::Multiline)]
            client_ca: Option<String>;
            /// Redirect all requests to
            ///
            /// A URL to which clients are redirected with their path. Such a service needs no
            /// backends.
            redirect_to: Option<String>;
            /// Redirect paths
            ///
            /// Each entry has a path, its new path or URL, and an optional status, such as `/ /start` or
            /// `/old/* /new/* 301`. A final `*` stands for the rest of the path.
            ///
            /// The first match counts. The status is 301, 302 (the default), 303, 307 or 308. The query is
            /// kept unless the target has `?` or `#`. The limit is 100 entries of 1000 bytes each.
            redirects: Vec<String>;
            /// Trusted proxies
            ///
            /// Networks of CDNs and proxies whose `X-Forwarded-For` and `X-Forwarded-Proto` headers
            /// are trusted.
            ///
            /// So is `X-Forwarded-Port`. A request may pass through up to four such proxies.
            forwarded_from: Vec<NetworkEntry>;
            /// Backend response timeout
            ///
            /// How long a backend may be inactive before the client gets 504.
            ///
            /// It also applies when an upload pauses.
            #[key(implied = DEFAULT_RESPONSE_TIMEOUT_MS.to_string())]
            response_ms in 1..=3_600_000: Option<u32>;
            /// Client timeout
            ///
            /// How long a client may be inactive during a request.
            ///
            /// Raise it for clients that pause downloads, such as media players.
            #[key(implied = DEFAULT_CLIENT_TIMEOUT_MS.to_string())]
            client_ms in 1..=3_600_000: Option<u32>;
            /// Required headers
            ///
            /// The service handles only requests with at least one of these headers, as
            /// `Name: value`. `Name:` matches any value.
            ///
            /// The limit is 20 headers.
            #[secret(HeaderValue)]
            match_headers: Vec<String>;
            /// Largest request body
            ///
            /// A request with a larger `Content-Length` gets 413. By default there is no limit.
            ///
            /// Of a chunked body, only the data that arrives with the headers is counted.
            max_body_bytes in 1..=1_099_511_627_776: Option<u64>;
            /// TLS passthrough
            ///
            /// Connections are routed by server name (SNI), and the backends terminate TLS. This
            /// replaces TLS termination and requires host names.
            tls_passthrough: bool;
            /// Rewrite the path prefix to
            ///
            /// Replaces the matched prefix in requests to the backends. Enter `/` to remove the
            /// prefix.
            backend_path: Option<String>;
            /// Basic authentication users
            ///
            /// Users as `name:hash`, with a hash from `openssl passwd -6`. An entry that ends in
            /// `(hidden)` keeps its password.
            ///
            /// The limit is 1000 users.
            #[secret(PasswordHash)]
            users: Vec<$crate::login::Login>;
            /// Forward authentication URL
            ///
            /// A single sign-on service that approves or rejects each request.
            #[secret(UrlPath)]
            auth_url: Option<String>;
            /// TLS versions and ciphers
            ///
            /// The TLS profile for clients.
            #[key(implied = "intermediate".to_owned())]
            tls_profile: Option<$crate::vocabulary::TlsProfile>;
            /// Client certificate revocation list
            ///
            /// A PEM revocation list (CRL) from the client CA.
            #[key(kind = ValueKind::Multiline)]
            client_crl: Option<String>;
            /// Client certificate is optional
            ///
            /// Clients without a certificate are admitted too. An invalid certificate is still rejected.
            client_certificate_optional: bool;
            /// Forward the client certificate in
            ///
            /// The name of a request header that gets the client's certificate as DER in Base64.
            /// Clients cannot set this header.
            client_certificate_header: Option<String>;
            /// Custom HAProxy rules
            ///
            /// Lines of HAProxy configuration for features that have no key. Only the `admin` role
            /// can change them.
            ///
            /// The limit is 100 lines.
            #[secret(Whole)]
            haproxy: Vec<String>;
            /// Connection retries
            ///
            /// How often the proxy tries another backend when a connection attempt fails, or when a
            /// backend closes the connection without responding to a safe request.
            #[key(implied = DEFAULT_RETRIES.to_string())]
            retries in 0..=10: Option<u32>;
            /// Connect timeout
            ///
            /// How long the proxy waits for a backend to accept a connection before it tries again.
            /// With a shorter time than the default of 5 s, the proxy also gives up sooner.
            connect_ms in 50..=60_000: Option<u32>;
            /// Compression
            ///
            /// The proxy compresses text, scripts and JSON with gzip for clients that accept it.
            ///
            /// Responses that a backend has compressed, and event streams, pass unchanged. So do plain text and CSV
            /// with a HAProxy before 3.0.
            compression: bool;
            /// Fixed responses
            ///
            /// Each entry has a path, a status and a text, such as `/robots.txt 200 User-agent: *\nDisallow: /`.
            /// A final `/*` matches all paths below. A service with an entry for `/*` needs no backends.
            ///
            /// The first match counts, after the access rules and `redirects`. `\n` stands for a line break, unless
            /// the status ends with a colon: the text after `200:` and one space or line break is served unchanged. The
            /// path's extension, or else a leading `<` or `{`, decides the content type. The limit is 100 entries
            /// of 16 KiB each, and 64 KiB in total.
            responses: Vec<String>;
            /// No login from
            ///
            /// Networks whose clients need no password or forward authentication.
            ///
            /// The limit is 100 networks.
            no_login_from: Vec<NetworkEntry>;
            /// Request limits
            ///
            /// Rates for each client, such as `200 per 10s`, or `POST /login 10 per 1m` for a method or a path.
            /// Further requests get status 429 until the client's window ends.
            ///
            /// A final `/*` matches all paths below, and every matching entry applies. A window lasts from 1s to
            /// 24h. The limit is 8 entries.
            request_limits: Vec<String>;
            /// Concurrent requests per client
            ///
            /// How many requests one client can have in progress. Its further requests wait for up to `queue_ms`,
            /// and then get status 429.
            ///
            /// A client can also have this many WebSockets and event streams. A further one gets status 429 at once.
            client_requests in 1..=10_000: Option<u32>;
            /// Admit only trusted proxies
            ///
            /// Requests that do not come through a proxy of `forwarded_from` get status 403.
            ///
            /// All other rules still apply to the visitor's address.
            forwarded_only: bool;
            /// Drop abandoned requests
            ///
            /// The queue of `max_connections` drops a request when its client has left.
            ///
            /// A client that closes its sending side within 0.5 s after its request still gets the response.
            drop_abandoned: bool;
        }
    };
}

/// The keys of `[service.http]` that `[service.tcp]` has as well.
pub const TCP_KEYS: [&str; 15] = [
    "tls",
    "tls_profile",
    "client_ca",
    "client_crl",
    "backend_tls",
    "backend_tls_name",
    "backend_tls_ca",
    "backend_proxy_protocol",
    "proxy_protocol_from",
    "max_connections",
    "queue_ms",
    "retries",
    "connect_ms",
    "access_log",
    "sticky_by",
];

/// Expands to a key's default: the declared value if there is one, otherwise the default of its
/// type.
#[macro_export]
macro_rules! key_default {
    ($type:ty) => {
        <$type as ::std::default::Default>::default()
    };
    ($type:ty, $default:expr) => {
        $default
    };
}

/// Declares a configuration type from explicitly listed fields with their defaults, followed by the
/// keys of one of this module's key tables, such as `service_keys!`. The optional `each` attribute
/// is applied to every key of the table.
macro_rules! declare {
    ({ $(#[$meta:meta])* $name:ident $own:tt } $($keys:tt)*) => {
        declare! { { each [cfg(all())] $(#[$meta])* $name $own } $($keys)* }
    };
    (
        { each $each:tt $(#[$meta:meta])* $name:ident { $($(#[$own_meta:meta])* $own:ident: $own_type:ty = $own_default:expr;)* } }
        $(
            $(#[doc = $doc:literal])* $(#[secret($secret:ident)])? $(#[sticky($sticky:ident)])?
            $(#[key $facts:tt])? $(#[serde $serde:tt])*
            $key:ident $(in $least:literal..=$most:literal)?: $type:ty $(= $default:expr)?;
        )*
    ) => {
        $(#[$meta])*
        pub struct $name {
            $($(#[$own_meta])* pub $own: $own_type,)*
            $(#$each $(#[doc = $doc])* $(#[serde $serde])* pub $key: $type,)*
        }

        impl $name {
            /// Returns the name and value of each field that differs from its default.
            pub fn changed_fields(&self) -> Vec<(&'static str, &dyn ::std::fmt::Debug)> {
                let default = Self::default();
                let fields: &[(_, _, &dyn ::std::fmt::Debug)] = &[
                    $((stringify!($own), self.$own != default.$own, &self.$own),)*
                    $((stringify!($key), self.$key != default.$key, &self.$key),)*
                ];
                fields.iter().filter(|field| field.1).map(|field| (field.0, field.2)).collect()
            }

            /// Returns the keys of this table that are declared as sticky.
            pub fn declared_sticky_settings(&self) -> Vec<$crate::keys::StickySetting> {
                vec![$($($crate::keys::StickySetting {
                    key: stringify!($key),
                    effect: $crate::keys::Stickiness::$sticky,
                    value: self.$key.as_ref().map(ToString::to_string),
                },)?)*]
            }

            /// Returns the values of the keys that are declared as secret.
            pub(crate) fn secrets_mut(&mut self) -> Vec<(&'static str, $crate::keys::Secret, Vec<&mut String>)> {
                vec![$($((
                    stringify!($key),
                    $crate::keys::Secret::$secret,
                    $crate::keys::SecretTexts::texts_mut(&mut self.$key),
                ),)?)*]
            }
        }

        impl Default for $name {
            fn default() -> Self {
                $name {
                    $($own: $own_default,)*
                    $($key: $crate::key_default!($type $(, $default)?),)*
                }
            }
        }
    };
}
pub(crate) use declare;

/// Returns whether a value is the default of its type, in which case it is not serialised.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns the default of a switch that is on unless it is turned off.
pub(crate) fn enabled() -> bool {
    true
}

/// Returns whether such a switch has its default, in which case it is not serialised.
pub(crate) fn is_enabled(value: &bool) -> bool {
    *value
}

//! The services that a change can affect, and the reaction of their backends. The admin API derives it from the replicated state.

use std::collections::HashSet;

use super::TakenSite;

/// The parts of the configuration that a change can affect.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// The services.
    pub services: Vec<ServiceFacts>,
    /// The groups with local delivery.
    pub floating_ips: Vec<FloatingIpFacts>,
    /// How long the changed health checks need to find a backend down.
    pub detection_ms: u64,
    /// Whether a service or a group was removed, so that its clients are expected to match nothing.
    pub removes_something: bool,
    /// The removed services whose addresses, hosts or paths no other service has taken over.
    pub lost_services: Vec<String>,
    /// The services that have lost a site to the broader rule of another service, each with that site.
    pub diverted_sites: Vec<(String, String)>,
    /// The services that gave up their `redirect_from` port, whose traffic has no counter.
    pub with_closed_redirects: Vec<String>,
    /// Whether the change alters the addresses, hosts or paths at which an existing service is found.
    pub changes_routing: bool,
    /// Whether it alters which clients may connect.
    pub changes_admission: bool,
    /// Whether it alters the TLS handshake with clients.
    pub changes_tls: bool,
    /// Whether the change is the upload of a certificate.
    pub is_certificate: bool,
    /// The names and addresses of the services and groups that the change cannot affect.
    pub unrelated: HashSet<String>,
    /// What the change has taken over from another machine.
    pub taken_site: Option<TakenSite>,
}

/// A service that the change can affect.
#[derive(Clone, Debug, Default)]
pub struct ServiceFacts {
    /// The name in the configuration.
    pub name: String,
    /// Whether the service itself is new or changed. Otherwise it is a neighbour of a change.
    pub is_changed: bool,
    /// The unit in which its traffic is counted.
    pub unit: TrafficUnit,
    /// Whether the proxy saw the responses before the change, and now sees only connections.
    pub hides_responses: bool,
    /// Whether TLS or the PROXY protocol was switched on connections whose content is not read.
    pub has_changed_wire_protocol: bool,
    /// Whether the change can hurt clients in a way that no probe or health check notices.
    pub needs_clients: bool,
    /// Whether the service is a new or changed site, which a balancer visits.
    pub is_visited: bool,
    /// Whether the change can hurt clients in a way that not even a visit notices.
    pub has_change_that_visits_miss: bool,
    /// Whether the change can be the reason why backends accept connections but send nothing.
    pub may_silence_backends: bool,
    /// Whether its backends are checked.
    pub has_health_check: bool,
    /// Whether a backend has no check result yet.
    pub awaits_first_checks: bool,
    /// Why no backend accepts connections.
    pub no_backend: Option<String>,
    /// Whether it had no backend before the change either.
    pub had_no_backend: bool,
    /// A backend that has gone down since a change of its check or address, and the reason.
    pub newly_down: Option<(String, String)>,
    /// Whether backends may be down by design, as the replicas of a database are.
    pub may_have_replicas: bool,
    /// Whether the change leaves the service's backends, its checks and its group as they were.
    pub keeps_backends: bool,
    /// Whether the only change is that `deny` has more entries.
    pub only_denies_more: bool,
    /// The backends that are new or have a new address, and that may get clients.
    pub new_backends: Vec<String>,
    /// Whether stickiness may keep all clients away from a new backend.
    pub ties_clients: bool,
    /// Whether the backends reply directly, so that a client counts as served even if its backend resets it.
    pub hides_replies: bool,
    /// Whether the change alters a limit or an access rule, at which the proxy itself rejects requests.
    pub changes_limits: bool,
    /// Whether the change alters how a client returns to its backend, on which sessions depend.
    pub changes_affinity: bool,
    /// Whether the change alters a setting with which the proxy itself redirects requests.
    pub changes_redirects: bool,
    /// The key of a timeout that has become so short that ordinary pauses exceed it.
    pub shortened_timeout: Option<&'static str>,
    /// A host that had a certificate before the change, and has none now.
    pub lost_host: Option<String>,
}

impl ServiceFacts {
    /// Returns whether the service has lost its backends for a reason other than the change.
    pub(crate) fn has_unrelated_outage(&self) -> bool {
        self.keeps_backends && self.no_backend.is_some()
    }
}

/// The unit in which the traffic of a service is counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrafficUnit {
    /// HTTP requests.
    #[default]
    Request,
    /// TCP connections.
    Connection,
    /// UDP datagrams.
    Datagram,
}

/// A new or changed group with local delivery.
#[derive(Clone, Debug, Default)]
pub struct FloatingIpFacts {
    /// The name in the configuration.
    pub name: String,
    /// The group's ID.
    pub id: u32,
    /// The owner's node ID.
    pub owner: Option<u64>,
    /// A tracked port that clients can no longer reach, such as `udp/53`.
    pub lost_port: Option<String>,
    /// A VIP or port that the group no longer delivers. The data path does not count its clients.
    pub given_up: Option<String>,
}

impl Scope {
    /// Returns whether the change can be the reason for a warning. Its subject lists services, groups
    /// or addresses, each of which may be followed by details.
    pub(crate) fn may_explain(&self, subject: &str) -> bool {
        let is_excused = |name: &str| {
            self.unrelated.contains(name)
                || self.services.iter().any(|s| s.name == name && s.has_unrelated_outage())
        };
        !subject.split(", ").all(|entry| entry.split(' ').next().is_some_and(is_excused))
    }
}

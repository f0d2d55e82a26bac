//! The parts of `komainu status --json` that the lab reads. Unknown fields are ignored, because
//! later releases may add fields.

use serde::Deserialize;

/// A warning for the operator.
#[derive(Clone, Debug, Deserialize)]
pub struct Warning {
    /// The code that identifies the kind of warning. It stays the same between releases.
    pub code: String,
    /// The node, group, service or address that the warning is about.
    pub subject: String,
    /// The human-readable description of the warning.
    pub text: String,
}

/// The health of the whole cluster.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct OverallHealth {
    /// The overall state: `healthy`, `degraded` or `failing`.
    pub state: String,
    /// A one-line description of the cluster's most serious problem.
    pub headline: String,
}

/// The top-level status object.
#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    /// The node that reported this status.
    pub node: NodeStatus,
    /// The state of the cluster as the reporting node sees it.
    pub cluster: ClusterStatus,
    /// VIP groups.
    pub groups: Vec<GroupStatus>,
    /// Virtual services.
    pub services: Vec<ServiceStatus>,
    /// Number of dropped frames by drop reason.
    #[serde(default)]
    pub drops: std::collections::BTreeMap<String, u64>,
    /// The warnings for the operator, as text.
    #[serde(default)]
    pub notices: Vec<String>,
    /// The warnings in `notices`, as structured data.
    #[serde(default)]
    pub warnings: Vec<Warning>,
    /// The overall health.
    #[serde(default)]
    pub health: OverallHealth,
}

/// Status of the reporting node.
#[derive(Clone, Debug, Deserialize)]
pub struct NodeStatus {
    /// Node ID.
    pub id: u64,
    /// Node name.
    pub name: String,
    /// The node's role: `balancer` or `witness`.
    pub role: String,
    /// The data path in use.
    #[serde(default)]
    pub lane: String,
    /// How the data path is attached to the interface.
    #[serde(default)]
    pub lane_mode: String,
    /// Why this data path was selected.
    pub lane_reason: String,
    /// The data path's interfaces.
    #[serde(default)]
    pub interfaces: Vec<InterfaceStatus>,
}

/// An interface of the data path.
#[derive(Clone, Debug, Deserialize)]
pub struct InterfaceStatus {
    /// Interface name.
    pub name: String,
    /// The network that the interface is on: `service` or `inside`.
    pub network: String,
    /// Whether the link is up.
    pub up: bool,
}

/// Status of the cluster.
#[derive(Clone, Debug, Deserialize)]
pub struct ClusterStatus {
    /// Node ID of the leader, as the reporting node sees it.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// The state of the quorum.
    pub quorum: String,
    /// Whether one node of a pair is running in standalone mode.
    #[serde(default)]
    pub solo: bool,
    /// Revision of the cluster configuration.
    pub revision: u64,
    /// The cluster's members.
    pub members: Vec<MemberStatus>,
}

/// A member of the cluster.
#[derive(Clone, Debug, Deserialize)]
pub struct MemberStatus {
    /// Node ID.
    pub id: u64,
    /// Node name.
    pub name: String,
    /// Whether the reporting node has recently received heartbeats from this member.
    pub alive: bool,
    /// Whether the member is a Raft voter.
    #[serde(default)]
    pub voter: bool,
    /// Whether the member is eligible to own a VIP group, or `None` if unknown.
    #[serde(default)]
    pub fit: Option<bool>,
    /// Why the member is ineligible.
    #[serde(default)]
    pub unfit_reason: String,
    /// The predicted effects of a power loss and of a clean stop.
    #[serde(default)]
    pub if_crashed: String,
    #[serde(default)]
    pub if_stopped: String,
}

/// A VIP group.
#[derive(Clone, Debug, Deserialize)]
pub struct GroupStatus {
    /// Group name.
    pub name: String,
    /// Name of the owner.
    pub owner: Option<String>,
    /// The ownership epoch, which increases with every change of owner.
    pub epoch: u64,
    /// Remaining lease time in milliseconds, if the reporting node holds the lease.
    #[serde(default)]
    pub lease_left_ms: u64,
    /// Number of flows not yet synchronised to the standby.
    #[serde(default)]
    pub standby_lag_flows: u64,
    /// Names of the balancers that forward traffic for an active/active group.
    #[serde(default)]
    pub active: Vec<String>,
}

/// A virtual service.
#[derive(Clone, Debug, Deserialize)]
pub struct ServiceStatus {
    /// Service name.
    pub name: String,
    /// The service's backends.
    pub backends: Vec<BackendStatus>,
    /// Whether the service is in a transition after a backend change. Flows from before the change
    /// may still exist during the transition.
    #[serde(default)]
    pub in_transition: bool,
}

/// A backend.
#[derive(Clone, Debug, Deserialize)]
pub struct BackendStatus {
    /// Backend name.
    pub name: String,
    /// The administrative state: `enabled`, `draining` or `disabled`.
    pub admin: String,
    /// The health state: `up`, `down` or `unknown`.
    pub health: String,
    /// Current number of flows.
    #[serde(default)]
    pub flows: u64,
    /// Number of packets sent to the backend.
    #[serde(default)]
    pub packets: u64,
    /// Description of the latest health check result.
    #[serde(default)]
    pub reason: String,
}

impl Status {
    /// Returns the first warning with this code.
    pub fn warning(&self, code: &str) -> Option<&Warning> {
        self.warnings.iter().find(|warning| warning.code == code)
    }

    /// Returns whether there is a warning with this code.
    pub fn has_warning(&self, code: &str) -> bool {
        self.warning(code).is_some()
    }

    /// Returns whether there is a warning with this code and subject.
    pub fn has_warning_for_subject(&self, code: &str, subject: &str) -> bool {
        self.warnings.iter().any(|warning| warning.code == code && warning.subject == subject)
    }

    /// Returns the group called `name`.
    pub fn group(&self, name: &str) -> Option<&GroupStatus> {
        self.groups.iter().find(|g| g.name == name)
    }

    /// Returns a backend of a service.
    pub fn backend(&self, service: &str, backend: &str) -> Option<&BackendStatus> {
        self.services.iter().find(|s| s.name == service)?.backends.iter().find(|b| b.name == backend)
    }

    /// Returns the name of the owner of `group`.
    pub fn owner(&self, group: &str) -> Option<&str> {
        self.group(group)?.owner.as_deref()
    }

    /// Returns whether every service has finished its Maglev table transition, which follows a
    /// change of backend weights.
    pub fn all_weight_transitions_finished(&self) -> bool {
        self.services.iter().all(|s| !s.in_transition)
    }

    /// Returns whether every backend of every service is up.
    pub fn all_backends_up(&self) -> bool {
        self.services.iter().flat_map(|s| &s.backends).all(|b| b.health == "up")
    }
}

//! The state that the metrics are read from.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_health::backend::CheckStatus;
use komainu_http::proxy::response_times::{ByBackend, ResponseTimeTotals};
use komainu_http::proxy::statistics::BackendStatisticsEntry;
use komainu_packet::lane::{Counters, LinkInfo};
use komainu_proto::domain::BackendId;
use komainu_runtime::announcement::owner_hook::schedule::AddressMoveProgress;
use komainu_runtime::clients::passive_checks::ExcludedBackend;
use komainu_runtime::clients::vip_probe::ServiceProbeResult;
use komainu_runtime::forwarding::capacity::Usage;
use komainu_runtime::readiness::TrackedCheckResult;

use super::flow_sync::FlowSyncSnapshot;

/// The values of all metrics at one point in time.
#[derive(Clone, Debug)]
pub struct MetricsSnapshot {
    /// The cluster as this node sees it.
    pub cluster_view: ClusterView,
    /// The warnings about the cluster and about this node.
    pub warnings: Vec<komainu_proto::admin::Warning>,
    /// The warnings that the other nodes report about themselves. These warnings count towards the
    /// overall health.
    pub peer_warnings: Vec<komainu_proto::admin::Warning>,
    /// The state of the data path, or `None` on a witness.
    pub data_path: Option<DataPathSnapshot>,
    /// The results of this node's health checks.
    pub health_checks: Vec<CheckStatus>,
    /// The states of the groups' tracked checks on this node.
    pub tracked_checks: Vec<TrackedCheckResult>,
    /// The results of the end-to-end probes that this node runs.
    pub vip_probe_results: Vec<ServiceProbeResult>,
    /// The backends that this node's passive health checks have excluded or put on trial.
    pub excluded_backends: BTreeMap<BackendId, ExcludedBackend>,
    /// The outcomes of this node's clients, by service name.
    pub client_totals: BTreeMap<String, komainu_proto::admin::ClientTraffic>,
    /// How often this node has excluded each backend.
    pub exclusion_counts: HashMap<BackendId, u64>,
    /// The progress of moving VIPs to this node with the `[owner_hook]` script. The list is empty
    /// if no such script is configured.
    pub vip_move_progress: Vec<AddressMoveProgress>,
    /// Whether this node is eligible to own a VIP group.
    pub is_eligible_to_own_vips: bool,
    /// The names of the certificates that expire soon.
    pub expiring_certificates: Vec<String>,
    /// Time since the daemon was started.
    pub uptime: Duration,
    /// The number of log lines that were dropped because the log was not read fast enough.
    pub log_lines_dropped: u64,
    /// The Komainu version.
    pub version: &'static str,
}

/// The state of the data path at one point in time.
#[derive(Clone, Debug)]
pub struct DataPathSnapshot {
    /// The kind of data path: `xdp`, `tc` or `af_packet`.
    pub kind: &'static str,
    /// How the data path is attached to its interfaces.
    pub attach_mode: String,
    /// The data path's interfaces, starting with the service interface.
    pub interfaces: Vec<LinkInfo>,
    /// The traffic counters, including those of backends in mode `http`.
    pub counters: Counters,
    /// The HTTP request counters that the proxy keeps for each backend.
    pub http_counters: Vec<BackendStatisticsEntry>,
    /// The response times of the backends in mode `http`.
    pub response_times: ByBackend<ResponseTimeTotals>,
    /// The requests that the limits of the proxy have rejected, by the internal name of the service.
    pub limited_requests: BTreeMap<String, u64>,
    /// The Raft log index of the installed forwarding tables.
    pub installed_log_index: u64,
    /// Whether the data path rejected the latest forwarding tables.
    pub forwarding_tables_rejected: bool,
    /// How full the limited resources are.
    pub capacity: Vec<Usage>,
    /// The flow synchronisation counters, or `None` if this node does not synchronise flows.
    pub flow_sync: Option<FlowSyncSnapshot>,
}

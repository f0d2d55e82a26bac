//! Size limits of the replicated state.

/// The maximum number of VIP groups. Every heartbeat carries one lease per group, and 64 leases fit
/// into one datagram. The limit also keeps the IDs of existing groups distinct modulo 256, which is
/// the size of the data path's lease table.
pub const MAX_GROUPS: usize = 64;
/// The maximum number of addresses (VIPs, inside VIPs and SNAT addresses) in a group. Each is
/// announced separately during a failover.
pub const MAX_GROUP_ADDRESSES: usize = 256;
/// The maximum number of entries in a group's `local_ports`.
pub const MAX_LOCAL_PORTS_PER_GROUP: usize = 64;
/// The maximum number of tracked checks in a group.
pub const MAX_TRACKED_CHECKS: usize = 8;
/// The maximum number of services. The data path's tables are sized for this number.
pub const MAX_SERVICES: usize = 4096;
/// The maximum number of backends in a service. Maglev tables are sized for this number.
pub const MAX_BACKENDS_PER_SERVICE: usize = 1000;
/// The maximum number of backends in all services. This bounds the size of the state in memory
/// (about 40 MB) and in snapshots.
pub const MAX_BACKENDS_TOTAL: usize = 100_000;
/// The maximum number of backends that DNS discovery can add to a service when `backend_dns_max` is
/// not set.
pub const DEFAULT_MAX_DNS_BACKENDS: usize = 64;
/// The maximum sum of `backend_dns_max` over all services. The eBPF maps can hold twice this
/// number. The extra capacity is for backends that have left DNS and are still draining.
pub const MAX_DNS_BACKENDS_TOTAL: usize = 8192;
/// The number of earlier configurations that are kept for `restore`.
pub const MAX_HISTORY_REVISIONS: usize = 64;
/// The maximum total number of services and backends in the configuration history. Without this
/// limit, many revisions of a large configuration would inflate every Raft snapshot.
pub const MAX_HISTORY_SERVICES_AND_BACKENDS: usize = 200_000;
/// The maximum number of events in the replicated state. On a busy cluster, this many events cover
/// a few hours. Older events are in the log.
pub const MAX_EVENTS: usize = 1024;
/// The number of command results that are stored, so that a retried proposal gets its original
/// result. Retries arrive within seconds, and fewer than 256 proposals can be in flight.
pub const MAX_PROPOSAL_RESULTS: usize = 256;
/// The maximum number of backend health updates in one command.
pub const MAX_HEALTH_UPDATES_PER_COMMAND: usize = 1024;
/// The maximum length in bytes of two text fields: a health update's reason and a command's author
/// (`who`). Longer text is truncated at a character boundary.
pub const MAX_REASON_LEN: usize = 200;
/// The maximum number of members, including non-voters. This is far above any practical cluster
/// size, and bounds the size of a heartbeat.
pub const MAX_MEMBERS: usize = 16;
/// The number of administrators' changes whose IDs the state keeps. The state of a node that has
/// missed more changes than this cannot be shown to be merely old.
pub const MAX_LINEAGE_CHANGES: usize = 4096;
/// The maximum number of conflicting states that the cluster keeps. A further state waits on the
/// disk of its node until an administrator has reviewed one of them.
pub const MAX_CONFLICTS: usize = 8;
/// The maximum number of removed nodes that the state remembers.
pub const MAX_REMOVED_NODES: usize = 256;

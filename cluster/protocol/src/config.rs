//! The startup configuration that the consensus core and the lease core share.

use std::net::SocketAddr;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::api::NodeIdentity;
use komainu_state::timing::Timing;

use crate::pair::{NoQuorumPolicy, TwoNodePartitionPolicy};

/// The startup configuration of a node. All other settings come from the node's Raft store on disk.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id, name, role and address.
    pub identity: NodeIdentity,
    /// The Komainu version, as shown in the status.
    pub version: String,
    /// The other nodes that are listed in the node file.
    pub peers: Vec<Peer>,
    /// The timing settings, which must have passed [`Timing::validate`].
    pub timing: Timing,
    /// A random number that identifies this process. It distinguishes this process's heartbeat
    /// timestamps from those of an earlier process on the same node.
    pub process_instance_id: u64,
    /// Seed for the random election timeouts.
    pub election_seed: u64,
    /// A random number for this node's Raft id. It is used only if the node has to create a new
    /// Raft store.
    pub raft_id_random_part: u64,
    /// How a pair without a witness behaves when the two balancers lose contact.
    pub two_node_partition_policy: TwoNodePartitionPolicy,
    /// The behaviour of this node without a quorum in a larger cluster.
    pub no_quorum_policy: NoQuorumPolicy,
    /// This is [`komainu_state::timing::ABSENCE_TIMEOUT`], except in the simulator, which shortens it.
    pub absence_timeout: Duration,
    /// The longest promise that an earlier process of this node may have made.
    pub earlier_promise_duration: Duration,
    /// The newest replication format, except in the simulator, which also imitates earlier releases.
    pub replication_format: u8,
}

/// Another node, as listed in the node file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub id: NodeId,
    /// The node's address for heartbeats and peer gRPC.
    pub address: SocketAddr,
}

//! The catalogue of warnings: conditions that last until something changes.
//!
//! Each entry has a variant name, a stable code, a severity with an optional effect on clients, the fields that form its subject, its
//! typed fields, a summary and an optional remedy. Codes and field names are released: never change
//! them. The two texts may be reworded freely.
//!
//! `docs/warnings.md` is generated from this file. A `//` comment between the entries is a heading,
//! and the doc comment of an entry is its cause. The page prints the entry's remedy, unless the doc
//! comment has a second paragraph, which replaces it.

use super::catalogue::catalogue;

/// Names a service, with its VIP if the warning applies to only one of several.
fn describe_service_at_vip(service: &str, vip: &str) -> String {
    if vip.is_empty() { service.to_owned() } else { format!("{service} at {vip}") }
}

/// Returns `text` after a colon, or nothing if it is empty.
fn after_colon(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(": {text}") }
}

/// Says when a balancer that failed to serve a group is tried again automatically.
fn describe_backoff(seconds: u64) -> String {
    match seconds {
        0 => "The retry delay has ended. This warning clears when the node serves the group.".to_owned(),
        _ => format!(
            "A backoff timer delays the next automatic trial (an attempt to make this node active) \
                      for another {seconds} s."
        ),
    }
}

catalogue! {
    /// A condition that an operator should know about.
    Warning {
        // Cluster membership and quorum

        /// A majority of a new cluster is running and is electing the first leader.
        ///
        /// Wait a few seconds.
        ClusterForming "cluster_forming" Info [] { running: u64, nodes: u64 }
            => format!("The cluster is forming: {running} of {nodes} nodes are running.");

        /// Fewer than a majority of the nodes of a new cluster are running.
        ///
        /// Start the other nodes.
        ClusterNotFormed "cluster_not_formed" Critical(NoOutage) [] { running: u64, nodes: u64, needed: u64, missing: String }
            => format!("The cluster has not formed yet: it needs {needed} of its {nodes} nodes and has \
                 {running} running."),
            format!("Start the other nodes ({missing}).");

        /// An election is in progress, or the nodes cannot reach each other.
        ///
        /// If the warning persists, check the cluster network.
        NoLeader "no_leader" Critical(NoOutage) [] {}
            => "The cluster has no leader, so the configuration cannot be changed. The VIPs go down when \
                their leases expire.";

        /// A majority of the voting nodes is unreachable.
        ///
        /// Start the unreachable nodes, or repair the cluster network.
        QuorumLost "quorum_lost" Critical(NoOutage) [] { unreachable: u64, voters: u64 }
            => format!("The cluster has no leader, because {unreachable} of its {voters} nodes are \
                 unreachable."),
            "Start the unreachable nodes, because the VIPs are down without them. If they are switched off \
             and cannot be started, run `komainu node force` on the remaining balancer.";

        /// The cluster has a leader, but the queried node cannot reach it.
        LeaderUnreachable "leader_unreachable" Warning [] { node: String }
            => format!("This node cannot reach the leader, but node {node} can, so this status is out of date."),
            "Run `komainu status` on that node, and repair the cluster network.";

        /// Other nodes are running, but they cannot vote or have lost their votes.
        QuorumImpossible "quorum_impossible" Critical [] { voters: String }
            => format!("The reachable nodes cannot form a quorum, so the VIPs are down. The voters are: {voters}."),
            "Start or repair the voters. If that is not possible, make sure that no unreachable balancer still \
             serves the VIPs, and run `komainu node force` on a healthy balancer.";

        /// The cluster serves, but would lose its quorum with one more node.
        NoRedundancy "no_redundancy" Warning [] { nodes: String }
            => format!("If {nodes} fails now, the VIPs go down, because the other nodes cannot form a quorum."),
            "Repair the nodes that the other warnings name. After such a failure, run `komainu node force` on \
             the remaining balancer. With no_quorum = \"standalone\", that balancer continues by itself.";

        /// A node is running, but a test write has failed or the node lacks recent changes.
        NodeCannotVote "node_cannot_vote" Warning [node] { node: String, reason: String }
            => format!("Node {node} cannot vote, because {reason}."),
            "Check that node's disk, and that the cluster port is open for TCP as well as UDP. After a disk \
             error, restart its daemon.";

        /// The round trip to a node is too long for `lease_ms`.
        ///
        /// Set the values from the warning under `[timing]` on every node, or move the node closer.
        NodeTooFar "node_too_far" Warning [node] { node: String, round_trip_ms: u64, settings: String }
            => format!("Node {node} is too far away to renew leases (round trip {round_trip_ms} ms), so even \
                 the failure of a standby pauses the VIPs."),
            format!("Under [timing], set {settings} on every node. Restart the nodes one at a time.");

        /// No heartbeats arrive from a member.
        ///
        /// Start the node, or repair the cluster network.
        NodeUnreachable "node_unreachable" Warning [node] { node: String }
            => format!("Node {node} is unreachable.");

        /// A node sends heartbeats but was never admitted, or was removed.
        ///
        /// Run the `komainu node join` command from the warning, or stop the node.
        NodeNotMember "node_not_member" Warning [node] { node: String, command: String }
            => format!("Node {node} is running but is not a member of the cluster."),
            format!("Admit the node with `{command}`, or stop it if it has left for good.");

        /// The node file lists a peer that is neither running nor a member.
        ConfiguredPeerMissing "configured_peer_missing" Warning [node] { node: String, address: String }
            => format!("Node {node} ({address}) is listed in this node's configuration file, but is \
                 unreachable and not a member."),
            "Start that node, or remove it from the node file if it has left the cluster.";

        /// This node receives heartbeats from a cluster that has not admitted it.
        ///
        /// On a cluster member, run the `komainu node join` command that the warning shows.
        NotAdmitted "not_admitted" Warning [] { command: String }
            => "This node is not a member yet.",
            format!("Run `{command}` on a cluster member to admit this node.");

        /// The node was removed but its daemon still runs.
        ///
        /// Stop the daemon, or admit the node again.
        NodeRemoved "node_removed" Warning [] { command: String }
            => "This node was removed from the cluster (`komainu node leave`) and serves nothing.",
            format!("The members and owners shown here are out of date. Stop this node, or run `{command}` \
                 on a member to admit it again.");

        /// Every other balancer is unreachable or ineligible.
        NoStandby "no_standby" Warning [node] { node: String, reason: String }
            => format!("There is no standby for node {node} ({reason}). If that node fails, its VIPs go \
                        down."),
            "Start or repair another balancer.";

        /// A readiness check fails on one balancer and passes on another.
        ///
        /// Repair the component that the warning names.
        NodeNotReady "node_not_ready" Warning [node, group] { node: String, group: String, reason: String }
            => format!("Node {node} is not ready to serve group {group}: {reason}.");

        /// The routing daemon did not export a VIP, or the owner hook failed, when the balancer was
        /// last active. The warning lasts until it serves the group again.
        ///
        /// Repair the fault, then run `komainu switchover GROUP --to NODE`.
        NodeFailedToServe "node_failed_to_serve" Warning [node, group] { node: String, group: String, reason: String, seconds: u64 }
            => format!("Node {node} failed to serve group {group} when it was last active: {reason}."),
            format!("Repair the routing daemon or the owner hook (the script that moves the VIPs) on {node}. \
                 Then run `komainu switchover {group} --to {node}` to retry at once. \
                 {}", describe_backoff(*seconds));

        /// A standby recently lost a group because a readiness check failed, and does not take it back
        /// from a working owner yet.
        NodeInBackoff "node_in_backoff" Info [node, group] { node: String, group: String, reason: String, seconds: u64 }
            => format!("Node {node} is in backoff for group {group} for another {seconds} s, because it lost \
                 the group after a fault ({reason})."),
            format!("If the owner fails its checks, {node} still takes over once its own checks have passed \
                 for 5 s. To move the group now, run `komainu switchover {group} --to {node}`.");

        /// Connection synchronisation to a standby is behind, which is normal after it starts.
        ///
        /// If the warning persists, check for packet loss on the cluster network.
        StandbyNotSynchronised "standby_not_synchronised" Warning [node] { node: String }
            => format!("Node {node} has not received all of this node's connection state yet."),
            "If this node fails now, tracked connections may break.";

        /// A rolling upgrade is not finished.
        ///
        /// Upgrade the remaining nodes.
        MixedReleases "mixed_releases" Info [node] { node: String, version: String, format: u64, own_version: String, own_format: u64 }
            => format!("Node {node} runs an earlier release ({version}, format {format}; this node: \
                 {own_version}, format {own_format})."),
            "Settings that the older node does not support are rejected until you upgrade it.";

        /// The peer's address in the node file is wrong, or a firewall blocks one direction.
        OneWayHeartbeats "one_way_heartbeats" Warning [node] { node: String, sent_to: String, listens_on: String }
            => format!("Node {node} sends heartbeats but receives none from this node. This node sends them \
                 to {sent_to}, and {node} listens on {listens_on}."),
            "Correct the peer's address in this node's configuration file, or allow UDP and TCP to that \
             address.";

        /// Two nodes have different `[timing]` tables, so the shorter lease applies between them.
        ///
        /// Use the same settings in every node file, and restart the changed nodes one at a time.
        TimingMismatch "timing_mismatch" Warning [node] { node_id: u64, node: String, differences: String }
            => format!("Node {node_id} \"{node}\" has different [timing] settings ({differences})."),
            "Use the same settings in every node file. Restart the changed nodes one at a time, and wait for \
             the longest election_ms after each start. Upgrade nodes with release 0.6.0 or earlier first, \
             because they ignore nodes with other settings.";

        /// `lease_ms` is too long for `election_ms`.
        TimingUnsafe "timing_unsafe" Warning [] { reason: String }
            => format!("The [timing] settings could let two nodes serve one VIP while a node's clock is \
                        being adjusted ({reason})."),
            "Correct [timing] in every node file, and restart the nodes one at a time.";

        /// Two nodes have different cluster secrets, so each considers the other unreachable.
        SecretMismatch "secret_mismatch" Warning [node_id] { node_id: u64, address: String }
            => format!("Messages from node {node_id} at {address} cannot be decrypted, because it has a \
                 different cluster secret."),
            "If one of the two nodes has missed a rotation of the secret, run `komainu node invite NAME` on a node \
             that works, and then `sudo komainu setup --join CODE` on the locked-out node. Otherwise use the same \
             secret_file on both nodes, and restart the node that you changed.";

        /// This node finds no leader, and another node is running with a different cluster secret.
        ///
        /// Correct the secret, as `secret_mismatch` describes.
        NoLeaderWithThisSecret "no_leader_with_this_secret" Critical(NoOutage) [] {}
            => "This node finds no leader with its cluster secret, and other nodes are running with a different \
                one. It serves nothing, and cannot tell whether those nodes serve the VIPs.",
            "Run `komainu status` on the other nodes, and give all nodes the same secret.";

        /// This node has missed a rotation of the secret, and a balancer has told it so.
        LockedOut "locked_out" Warning [] {}
            => "This node has missed a rotation of the cluster secret, so it does not serve or take over.",
            "Run `komainu node invite NAME` on a balancer that works, and then `sudo komainu setup --join CODE` \
             here. If the other balancers are lost, run `komainu node force` here.";

        /// `komainu secret rotate` was interrupted.
        SecretRotationUnfinished "secret_rotation_unfinished" Warning [] {}
            => "A rotation of the cluster secret was interrupted, so the old secret still admits nodes.",
            "Run `komainu secret rotate` again.";

        /// A group has moved at least three times within ten minutes, each time because its owner went silent.
        RepeatedFailovers "repeated_failovers" Warning [group] { group: String, moves: u64 }
            => format!("Group {group} has moved {moves} times in the last ten minutes, because its owner went silent."),
            "`komainu events` shows whether a node has stalled. Reserve CPU time for virtual machines, and check the \
             network between the nodes. To sit out the stalls, give the group a failover_delay_ms that is longer, \
             such as 3000.";

        /// A group's `prefer` names a node that has been renamed or removed.
        PreferredNodeMissing "preferred_node_missing" Warning [group] { group: String, node: String }
            => format!("Group {group} prefers node {node}, but no member has that name."),
            "Change or remove `prefer` in the configuration.";

        /// A peer's `data_dir` holds the state of a different cluster.
        ForeignCluster "foreign_cluster" Warning [node_id] { node_id: u64 }
            => format!("Node {node_id} belongs to another cluster."),
            "To make that node join this cluster, stop it, rename the directory `store` in its data_dir, and start \
             it again. Its changes are then merged or kept as a conflict.";

        /// This node's `data_dir` holds the state of a different cluster than its peers have.
        ForeignClusterNoQuorum "foreign_cluster_no_quorum" Warning [node_id] { node_id: u64 }
            => format!("Node {node_id} belongs to another cluster, and this node's own cluster has no \
                        quorum."),
            format!("To make this node join the other cluster, stop komainu here, rename the directory \
                 `store` in data_dir, and start it again. This node's changes are then merged or kept as a conflict. \
                 Leave node {node_id} as it is.");

        /// This node founded a cluster by itself before it was given peers.
        ForeignClusterFoundedAlone "foreign_cluster_founded_alone" Warning [node_id] { node_id: u64 }
            => format!("Node {node_id} belongs to another cluster. This node created its own cluster and is \
                 the only member."),
            "To make this node join the other cluster, stop komainu here, rename the directory `store` in \
             data_dir, and start it again. This node's changes are then merged or kept as a conflict.";

        /// Two node files have the same `name`.
        DuplicateNodeName "duplicate_node_name" Warning [node_id] { node_id: u64, name: String }
            => format!("Node {node_id} has the same name as this node (\"{name}\"), and names must be unique."),
            "Change `name` in one of the two node files.";

        /// A peer's node file has this node's `id`.
        PeerUsesOwnId "peer_uses_own_id" Warning [address] { address: String, node_id: u64 }
            => format!("The node at {address} uses this node's ID, {node_id}."),
            "Give one of the two nodes a different id in its node file, and an empty data_dir.";

        /// This machine is a clone of a running node.
        NodeSuperseded "node_superseded" Warning [node_id] { node_id: u64 }
            => format!("Another machine runs as node {node_id}, and the cluster uses that machine. This \
                 machine therefore neither votes nor owns a group."),
            "Stop one of the two machines, or give it a different id and an empty data_dir.";

        /// A peer was cloned, and both copies run.
        DuplicateNodeId "duplicate_node_id" Warning [node_id] { node_id: u64, address: String, ignored_address: String }
            => format!("Two machines run as node {node_id}: the one at {address} is used, and the one at \
                 {ignored_address} is ignored."),
            "Stop one of the two machines, or give it a different id and an empty data_dir.";

        /// A machine's monotonic clock is unreliable.
        ClockJumps "clock_jumps" Warning [node_id] { node_id: u64 }
            => format!("The clocks of node {node_id} and this node jump apart repeatedly. The jumps are too \
                        frequent to be caused by virtual machine pauses."),
            "Check the time source on both machines.";

        // Standalone mode

        /// A balancer serves without a quorum.
        ///
        /// Bring the other nodes back.
        StandaloneMode "standalone_mode" Warning [node] { node: String, since: String, term: u64 }
            => format!("Node {node} has been in standalone mode since {since}. It \
                 forwards traffic and accepts configuration changes without a quorum."),
            "The mode ends by itself when the other nodes have returned.";

        /// Two balancers may have served at once (split brain), and this one stepped down.
        ///
        /// Repair the cluster network.
        StandaloneConflict "standalone_conflict" Warning [address] { address: String, term: u64 }
            => format!("This node was in standalone mode, but another host now responds \
                 for {address}. This node has stepped down to avoid a split brain."),
            "If that host is this node's peer, check the cluster network and the secret of both nodes. Otherwise \
             remove the address from that host, or run `komainu node force` here.";

        /// A balancer that serves alone has found another host on a VIP. It serves its other groups.
        GroupWithheld "group_withheld" Warning [group] { group: String, address: String }
            => format!("This node does not serve group {group}, because another host responds for {address}."),
            "Remove the address from that host. If it is no balancer of this cluster, `komainu node force` \
             serves the group anyway.";

        /// A balancer that may continue alone has no gateway to probe, so it cannot tell which node is
        /// partitioned.
        ///
        /// Set `gateway` in the node file, or add a witness.
        NoArbiter "no_arbiter" Warning [] { reason: String }
            => format!("Standalone mode has no arbiter: {reason}."),
            "A balancer needs a gateway as its arbiter (tiebreaker) before it continues alone. Without one, \
             this node waits for an operator, as with pair = \"safety\".";

        /// This node is the last one running.
        AllVotersUnreachable "all_voters_unreachable" Warning [nodes] { nodes: String }
            => format!("No other voting node is reachable ({nodes}). Without a majority, no VIP group \
                        can be served or changed."),
            "Bring the unreachable nodes back, or make sure that they are switched off and run \
             `komainu node force` here. They rejoin by themselves when they return.";

        /// A pair with the `safety` policy, or without an arbiter, lost one node.
        PeerLostWaiting "peer_lost_waiting" Warning [node] { node: String }
            => format!("Peer {node} is unreachable on every network path. This node waits for an operator \
                        and does not take over automatically."),
            "Make sure that the peer is dead or cut off from every client, then run `komainu node force` \
             here.";

        /// The peer still serves the VIP but its heartbeats are lost.
        PeerLostVipClaimed "peer_lost_vip_claimed" Warning [node] { node: String, address: String }
            => format!("Peer {node} is unreachable, but another host responds for {address}, so this node does \
                 not take over."),
            "Repair the cluster network. If that host is no balancer of this cluster, remove the address from it, \
             or run `komainu node force` here.";

        /// This node has probably lost its network.
        ///
        /// Check this node's links.
        PeerAndGatewayLost "peer_and_gateway_lost" Warning [node] { node: String }
            => format!("Peer {node} and the gateway are both unreachable."),
            "This node may be the one that is cut off, so it does not serve. If you are sure that no other \
             balancer serves, run `komainu node force` here.";

        /// A balancer reaches neither another node nor a backend, so it may be cut off.
        ///
        /// Check this node's network, and start a backend.
        PeerAndBackendsLost "peer_and_backends_lost" Warning [node] { node: String }
            => format!("Peer {node} and all backends are unreachable."),
            "This node may be the one that is cut off, so it serves only the groups that need no backend. It takes \
             such a group from another node after 3 s, or 30 s with a witness, and the other groups when a backend \
             responds. If you are sure that no other balancer serves, run `komainu node force` here.";

        /// The peer has just stopped responding.
        ///
        /// Wait a few seconds.
        PeerLostProbing "peer_lost_probing" Warning [node] { node: String }
            => format!("Peer {node} is unreachable, and this node is checking whether it may take over.");

        // Conflicting changes

        /// Two nodes were changed while they could not reach each other.
        ///
        /// Run `komainu conflict` to see the differences, and restore or discard the kept state.
        StateConflict "state_conflict" Warning [id] { id: u64, node: String }
            => format!("Node {node} and the cluster were both changed while they could not reach each other. \
                        The changes of {node} are not active, and are kept as conflict {id}."),
            format!("Run `komainu conflict {id}` to see the differences, and restore or discard the kept state.");

        /// A node has changes that the cluster lacks, and the cluster cannot take them over yet.
        StateNotMerged "state_not_merged" Warning [] { revision: u64 }
            => format!("This node has changes that the cluster lacks (revision {revision}), and keeps them in its \
                        data_dir."),
            "Upgrade all members to this node's release, and resolve the conflicts that `komainu conflict` \
             lists. The changes are then merged automatically. Do not delete this node's data_dir.";

        /// The cluster has not adopted this node's configuration, and the node has written it to a file.
        ChangesSetAside "changes_set_aside" Warning [file] { file: String }
            => format!("This node's configuration was changed while it was cut off from the cluster. The \
                        configuration was saved in {file}."),
            format!("To combine it with the active configuration, edit the file and run `komainu apply -f {file}`. \
                 Remove the file when you no longer need it.");

        // Storage and the machine

        /// A write to `data_dir` failed.
        ///
        /// Repair the disk or free space, then restart the node.
        StoreFailed "store_failed" Warning [] { reason: String }
            => format!("This node can no longer store changes: {reason}.");

        /// The node's stored cluster state was corrupt, and an empty one has replaced it.
        ///
        /// Check the disk. The node receives the cluster state from the other nodes, or recovers it from
        /// its own copy.
        StoreReplaced "store_replaced" Warning [path] { path: String, reason: String }
            => format!("This node's stored cluster state was unusable ({reason}) and was moved to \
                        {path}."),
            "This node rejoins as a new member. Check its disk.";

        /// The node has no usable store, and no cluster has admitted it again.
        WaitingForMembers "waiting_for_members" Critical [] { revision: u64 }
            => format!("This node has no usable store, and finds no leader. It has a copy of the cluster state with \
                        revision {revision}."),
            "Start the other members. The cluster recovers by itself when all of them run. If they are lost for \
             good, run `komainu node force` here. Do not delete this node's data_dir.";

        /// The node is rejoining, and the leader has not sent it the state yet.
        StateNotReceived "state_not_received" Warning [] { leader: String, revision: u64 }
            => format!("This node is rejoining, and has not received the cluster state from node {leader} yet. It \
                        has a copy of revision {revision}."),
            "If this lasts, allow the cluster port between the nodes, for TCP and UDP and in both directions.";

        /// The node's store is damaged, and it has no copy of the state.
        StateLost "state_lost" Critical [] {}
            => "This node's store is damaged, and it has no copy of the cluster state. It does not create an empty \
                cluster.",
            "Start a node that has the state. If no node has it, stop komainu on all nodes, rename their \
             data_dir, start them again, and restore a backup.";

        /// An old copy of this node's cluster state is still on the disk.
        OldStoreKept "old_store_kept" Warning [path] { path: String }
            => format!("An earlier copy of this node's cluster state was moved to {path}."),
            "Remove the old copy once the cluster is running and has its configuration.";

        /// The machine was reverted to a snapshot.
        ///
        /// Start all members, and wait for the node to rejoin.
        StoreOutdated "store_outdated" Warning [] { node_id: u64 }
            => format!("This node's stored cluster state is older than the one that node {node_id} last saw. \
                        This machine or its data_dir was restored from an earlier state."),
            "This node does not vote for now. It rejoins as a new member as soon as the cluster has a \
             leader. Start all members.";

        /// A node that lost its disk is rejoining.
        ///
        /// Wait until the node has caught up with the cluster.
        VoteNotMoved "vote_not_moved" Warning [node] { node: String }
            => format!("Node {node} is back with a new data_dir and cannot vote yet. The cluster still lists \
                        the node's previous identity as a voter."),
            "Until that node can vote again, the cluster may not survive another failure.";

        /// The file system of `data_dir` has less than 5 % and less than 1 GiB free.
        DiskNearlyFull "disk_nearly_full" Warning [path] { path: String, free_mb: u64 }
            => format!("The disk that holds {path} has {free_mb} MB left."),
            "Free some space. On a full disk, changes and failovers work only until the node has used up its \
                small reserve.";

        /// The disk of `data_dir` stalls.
        WarningsUnavailable "warnings_unavailable" Warning [] { timeout_ms: u64 }
            => format!("This node failed to collect its own warnings within {timeout_ms} ms."),
            "Check whether the disk that holds this node's data_dir responds.";

        /// A peer sends heartbeats but does not respond to queries in time.
        PeerWarningsUnavailable "peer_warnings_unavailable" Warning [node] { node: String }
            => format!("Node {node} did not report its warnings, so this list may be incomplete."),
            "Check that node's load, and that the firewall allows TCP to its cluster address.";

        /// The daemon may not raise its priority.
        NoRealtimePriority "no_realtime_priority" Warning [] { reason: String }
            => format!("The heartbeat thread has no real-time priority ({reason}). High CPU load may delay \
                        heartbeats and cause an unnecessary failover."),
            "Grant CAP_SYS_NICE. If the daemon's cgroup has the file `cpu.rt_runtime_us`, set it above 0.";

        /// The daemon may not lock its memory.
        MemoryNotLocked "memory_not_locked" Warning [] { reason: String }
            => format!("Memory is not locked ({reason}). Swapping may delay heartbeats and cause an \
                        unnecessary failover."),
            "Grant CAP_IPC_LOCK.";

        /// The helper process that reports a crash to the peers failed to start.
        ///
        /// Read the log. The daemon keeps trying to start the helper process.
        NoMonitorProcess "no_monitor_process" Warning [] { reason: String }
            => format!("The monitor process is not running ({reason})."),
            "If this daemon dies, failover is slower, because the other nodes must wait until its \
             leases expire.";

        /// The reader of the daemon's standard error is blocked.
        LogLinesLost "log_lines_lost" Warning [] { lines: u64 }
            => format!("This node's log is not being read, and {lines} lines have been lost."),
            "Check whether the daemon's standard error goes to a stopped terminal or a full pipe.";

        /// The port of the admin API, the console or the metrics is in use, or its certificate
        /// cannot be read.
        ///
        /// Free the port, or restore the file.
        ListenerUnavailable "listener_unavailable" Warning [listener] { listener: String, reason: String, retry_s: u64 }
            => format!("The {listener} listener is unavailable: {reason}."),
            format!("This node runs without it and tries to open the listener again every {retry_s} s.");

        /// The latest alert could not be delivered.
        AlertReceiverFailing "alert_receiver_failing" Warning [receiver] { receiver: String, target: String, reason: String }
            => format!("Alerts do not reach {receiver} ({target}): {reason}."),
            format!("Run `komainu alert test {receiver}` to try again.");

        // Services and backends

        /// No balancer holds a lease for the group.
        ///
        /// Look for a quorum warning, or for the reason why each balancer is ineligible.
        GroupWithoutOwner "group_without_owner" Critical(Startup) [group] { group: String }
            => format!("Group {group} has no owner, so its VIPs do not respond.");

        /// The owner has no link to the network of the group's VIPs, and no other balancer is better.
        VipLinkDown "vip_link_down" Critical [group] { group: String, node: String, interface: String }
            => format!("Clients cannot reach the VIPs of group {group}, because interface {interface} of its \
                 owner {node} has no link."),
            "Check the cables and switch ports of all balancers.";

        /// One of a balancer's several networks has no link, or its hosts have stopped responding.
        NetworkUnreachable "network_unreachable" Warning [node, interface] { node: String, interface: String, network: String, reason: String }
            => format!("Node {node} does not reach the network on {network}: {reason}."),
            "Check the cables, and the VLANs of the switch ports, on all balancers.";

        /// The owner has lost the network of a VIP behind a live link, and no other balancer is better.
        OwnerNetworkLost "owner_network_lost" Critical [group] { group: String, node: String, network: String }
            => format!("Group {group} may not serve the clients on {network}, because no host there responds to \
                 its owner {node}."),
            "Check the router, and the VLANs of the switch ports of all balancers.";

        /// The owner's data path has stopped or hangs, and no other balancer is better.
        OwnerNotForwarding "owner_not_forwarding" Critical [group] { group: String, node: String, reason: String }
            => format!("The data path of {node}, the owner of group {group}, is not forwarding: {reason}."),
            format!("Read the daemon's log on {node}. Restart the daemon if the fault remains.");

        /// The owner has lost its gateway or its default route, and no other balancer is better.
        ///
        /// Check the router, the switch ports and the default routes. If you removed the default
        /// routes on purpose, restart the daemons.
        OwnerGatewayLost "owner_gateway_lost" Critical [group] { group: String, node: String, reason: String }
            => format!("Clients in other subnets may get no response from group {group}, because its owner \
                 {node} has lost its gateway: {reason}."),
            "Check the router, the switch ports and the default routes of all balancers.";

        /// A tracked check is down on the node that serves its group.
        TrackedCheckFailedOnOwner "tracked_check_failed_on_owner" Critical [group, check, node] { group: String, check: String, node: String, reason: String }
            => format!("Tracked check {check} of group {group} fails on its owner {node}: {reason}."),
            "Repair the program that the check monitors. The group fails over as soon as another balancer \
             passes more checks. A balancer in backoff must first pass them for 5 s.";

        /// The standby's probes of a VIP with local delivery fail.
        LocalDeliveryProbeFailed "local_delivery_probe_failed" Critical [vip] { vip: String, group: String, node: String, owner: String, reason: String }
            => format!("Clients may get no response from the programs on {owner} at the VIP {vip} of group \
                 {group}. The probes from node {node} fail: {reason}."),
            "Check the switch ports or the route to the VIP, the owner's firewall, and the addresses on which \
             the program listens.";

        /// A tracked check is down on a standby.
        TrackedCheckFailed "tracked_check_failed" Warning [group, check, node] { group: String, check: String, node: String, reason: String }
            => format!("Tracked check {check} of group {group} fails on the standby {node}: {reason}."),
            "Repair the program that the check monitors, so that the standby can take over.";

        /// Every backend fails its health check.
        ///
        /// Run `komainu backend list` to see why.
        AllBackendsDown "all_backends_down" Critical [service, vip] { service: String, vip: String }
            => format!("All backends of service {} are down.", describe_service_at_vip(service, vip));

        /// Every backend is down, draining, disabled or has weight 0, or the service has none.
        ///
        /// Enable or add a backend.
        NoBackendAvailable "no_backend_available" Critical [service, vip] { service: String, vip: String, reason: String }
            => format!("Service {} accepts no new connections: {reason}.", describe_service_at_vip(service, vip));

        /// An administrator has put a service into maintenance.
        ServiceInMaintenance "service_in_maintenance" Info [service] { service: String }
            => format!("Service {service} is in maintenance, and turns new clients away."),
            format!("Run `komainu service enable {service}` to end the maintenance.");

        /// No regular backend is available.
        ///
        /// Repair or enable a regular backend.
        ServiceOnBackups "service_on_backups" Warning [service, vip] { service: String, vip: String }
            => format!("Service {} uses its backup backends, because no other backend accepts new connections.", describe_service_at_vip(service, vip));

        /// All backends of a service with `fail_open` fail their health checks. They get clients
        /// nevertheless.
        ServiceFailsOpen "service_fails_open" Warning [service, vip] { service: String, vip: String }
            => format!("All backends of service {} fail their health checks. They still get clients, because \
                        the service has `fail_open`.", describe_service_at_vip(service, vip)),
            "Repair the health check, or whatever all the backends depend on.";

        /// No node passes the health check of a Kubernetes Service. Its owner gets an event.
        ///
        /// If clients fail, `service_connections_fail` follows.
        ApplicationNotReady "application_not_ready" Info [service] { service: String, effect: String }
            => format!("No node passes the health check of service {service}, so {effect}.");

        /// No Kubernetes controller has called the cluster for a minute. Traffic continues.
        ControllerSilent "controller_silent" Warning [group] { group: String }
            => format!("No Kubernetes controller is working for group {group}, so changes of Services have no effect."),
            format!("See `journalctl -u komainu-kubernetes@{group}` on the balancers.");

        /// Fewer backends are up than `expected_backends` requires.
        ///
        /// Repair a backend, or lower `expected_backends`.
        TooFewBackends "too_few_backends" Warning [service, vip] { service: String, vip: String, missing: u64, expected: u64 }
            => format!("Service {} lacks {missing} of its {expected} expected backends.", describe_service_at_vip(service, vip));

        /// A backend says that it is at its connection limit, or has stopped responding again after
        /// it recovered as soon as its connections were closed. It keeps its open connections.
        BackendBusy "backend_busy" Warning [backend] { backend: String, reason: String }
            => format!("Backend {backend} is busy and turns new connections away: {reason}."),
            "Its open connections continue. Raise the backend's connection limit, or reduce the size of the \
             clients' connection pools.";

        /// Several enabled backends pass a `postgresql` or `redis` check with `role = "primary"`.
        SeveralPrimaries "several_primaries" Warning [service] { service: String, backends: String }
            => format!("Several backends of service {service} claim to be the primary: {backends}. Writes to a \
                 former primary may be lost."),
            format!("Disable the former primary with `komainu backend disable {service}/NAME` until it is a \
                 replica.");

        /// At least 90 % of the recent requests to a service in mode `http` have [failed](health-checks.md#warnings-about-clients).
        ///
        /// The warning names the usual cause and its remedy. `komainu failures` lists the failures.
        ServiceReturnsErrors "service_returns_errors" Critical(Errors) [service] { service: String, errors: u64, cause: String, advice: String }
            => format!("Nearly all requests to service {service} fail ({errors} recently){}.", after_colon(cause)),
            advice;

        /// At least 7 % of the recent clients of a service have [failed](health-checks.md#warnings-about-clients).
        ///
        /// The warning names the usual cause and its remedy. `komainu failures` lists the failures.
        ClientsFailing "clients_failing" Warning(Cause) [service] { service: String, percent: u64, cause: String, advice: String }
            => format!("About {percent} % of the clients of service {service} fail{}.", after_colon(cause)),
            advice;

        /// Many clients end their TLS handshake because they do not trust the certificate.
        CertificateRejected "certificate_rejected" Warning(Cause) [listener] { listener: String, reason: String }
            => format!("Clients reject the certificate at {listener} ({reason})."),
            "Check the certificate's expiry date and host names, and that its file includes the intermediate \
             certificates. Then upload it again with `komainu certificate add --verify`.";

        /// Packets arrive faster than the balancer can process them.
        PacketsDropped "packets_dropped" Warning(Cause) [] { per_second: u64 }
            => format!("The balancer cannot keep up, and drops about {per_second} packets a second (ring_full)."),
            "Give the balancer more CPU time, use the data path tc or xdp, or block the source of a flood.";

        /// A service gets more packets than its share of the balancer's slow path.
        ServiceFlooded "service_flooded" Warning(Cause) [service] { service: String, per_second: u64 }
            => format!("Service {service} is flooded, and the balancer drops about {per_second} of its packets a second."),
            "Find the sources with `komainu flows`, and block them with `deny`. If the clients are real, give the \
             balancer more CPU time.";

        /// Since a change that awaits confirmation, clients get errors, are denied, or no longer
        /// reach a service.
        ChangeHarmsClients "change_harms_clients" Critical [names] { names: String, revision: u64, evidence: String }
            => format!("Revision {revision} harms clients. {evidence}"),
            "Roll the change back with `komainu rollback`, or confirm it if this is intended.";

        /// The cluster rolled the latest change back in the last 24 hours, because it was bad or was
        /// not confirmed in time.
        ChangeRolledBack "change_rolled_back" Info [] { revision: u64, reason: String }
            => format!("Revision {revision} was rolled back automatically: {reason}"),
            format!("`komainu history {revision}` shows what it changed.");

        /// A backend has failed real clients while the other backends served theirs. It gets no new
        /// connections for a while, and keeps its open ones.
        ///
        /// Repair or drain the backend. It returns by itself when it serves clients again.
        BackendExcluded "backend_excluded" Warning [backend] { backend: String, evidence: String, advice: String }
            => format!("Backend {backend} gets no new clients for now: {evidence}."),
            advice;

        /// At least 90 % of the recent requests to one backend in mode `http` have failed.
        BackendReturnsErrors "backend_returns_errors" Warning [backend] { backend: String, errors: u64 }
            => format!("Backend {backend} passes its health check, but fails nearly all requests \
                 ({errors} recently)."),
            "Repair or drain the backend, and use a health check that tests the application.";

        /// At least 90 % of the recent connections to a service have [failed](health-checks.md#warnings-about-clients).
        ///
        /// The warning names the usual cause and its remedy. `komainu failures` lists the failures.
        ServiceConnectionsFail "service_connections_fail" Critical [service] { service: String, errors: u64, cause: String, advice: String }
            => format!("Nearly all new connections to service {service} fail ({errors} recently){}.", after_colon(cause)),
            advice;

        /// At least 90 % of the proxy's recent connections to one backend have failed.
        BackendConnectionsFail "backend_connections_fail" Warning [backend] { backend: String, errors: u64 }
            => format!("Backend {backend} passes its health check, but nearly all of the proxy's \
                 connections to it fail ({errors} recently)."),
            "Repair or drain the backend, and use a health check that connects as the proxy does.";

        /// A backend that is up fails the health checks of one balancer of an `all_active` group.
        BackendFailsOnNode "backend_fails_on_node" Warning [node, backend] { node: String, backend: String }
            => format!("Backend {backend} fails the health checks of node {node}. That node gives its \
                 new clients to other backends if it can, but existing connections through it may fail."),
            format!("Repair the path from {node} to the backend. Until then, drain the node or the backend.");

        /// The proxy cannot load a custom HAProxy line of the service.
        ServiceSuspended "service_suspended" Critical [service] { service: String }
            => format!("Service {service} rejects all requests, because one of its custom HAProxy lines is \
                 invalid."),
            "The node's log names the invalid HAProxy line. Correct or remove that line.";

        /// The access rules of a service deny all clients.
        ///
        /// Correct `allow` or `deny`. To admit only a CDN, set `forwarded_only` instead of listing the CDN in `allow`.
        ServiceAdmitsNobody "service_admits_nobody" Warning [service] { service: String, reason: String, remedy: String }
            => format!("Service {service} denies all clients: {reason}."),
            format!("Change the configuration: {remedy}.");

        /// The proxy is down on every reachable balancer.
        ///
        /// See the warning `proxy_failed` for the reason.
        NoProxyAvailable "no_proxy_available" Critical(Startup) [] {}
            => "No balancer has a working proxy, so services in the modes \"http\" and \"tcp\" are down.";

        /// The probing balancer gets no ARP or neighbour reply for the VIP.
        VipNotFound "vip_not_found" Critical [vip] { vip: String, node: String, owner: String, services: String }
            => format!("Clients may get no response from {services}. Node {node} finds no host on the \
                 service network that responds for {vip}, although {owner} owns that address."),
            "Check that the switch ports of both nodes lead to the same network.";

        /// Test connections through the VIP fail. Usually the return path, a firewall or the
        /// backend port is wrong.
        ///
        /// Follow the advice in the warning, which depends on the forwarding mode.
        ServiceProbeFailed "service_probe_failed" Critical(Symptom) [services] { services: String, reason: String, advice: String }
            => format!("Clients may get no response from {services}: the backends are up, but {reason}."),
            advice;

        /// Test connections through the VIP fail for some backends whose health checks pass.
        ///
        /// Compare the network settings of the failing backends with the settings of the working
        /// backends.
        BackendProbeFailed "backend_probe_failed" Warning [services] { services: String, reason: String, advice: String }
            => format!("Some clients may get no response from {services}: {reason}."),
            advice;

        /// A `dsr` backend is behind a router.
        DsrBackendNotAdjacent "dsr_backend_not_adjacent" Warning [backend] { backend: String, address: String }
            => format!("Backend {backend} ({address}) shares no network segment with this node, so mode \"dsr\" \
                 cannot reach it."),
            "Use mode \"nat\" or \"tunnel\".";

        /// A backend of a direct-return service runs on a balancer.
        LocalBackendUnreachable "local_backend_unreachable" Warning [backend] { backend: String, address: String, mode: String }
            => format!("Backend {backend} has this machine's own address {address}, which mode \"{mode}\" \
                 cannot reach. In this mode, a backend must reply from the VIP."),
            "Use mode \"nat\".";

        /// The DNS lookup of a backend's `dns_name` fails.
        ///
        /// Check the name and this node's resolver.
        BackendNameUnresolved "backend_name_unresolved" Warning [backend] { backend: String, address: String, name: String, reason: String }
            => format!("Backend {backend} stays at {address}, its last known address, because {name} cannot \
                        be resolved: {reason}.");

        /// A backend's DNS name no longer resolves to its address. The name's other addresses
        /// belong to other backends or to the wrong address family.
        ///
        /// Correct the DNS record, or remove the backend.
        BackendNameUnusable "backend_name_unusable" Warning [backend] { backend: String, address: String, name: String }
            => format!("Backend {backend} stays at {address}, its last known address, because {name} has no \
                 other address that its service can use.");

        /// A backend's DNS name has a new address, but the cluster rejected the change.
        ///
        /// Fix the problem that the warning describes. Komainu retries the change.
        BackendMoveFailed "backend_move_failed" Warning [name, address] { name: String, address: String, new_address: String, reason: String }
            => format!("Backends at {address} cannot yet move to {new_address}, the new address of {name}: {reason}.");

        /// The DNS lookup of a service's `backend_dns` fails.
        ///
        /// Repair the DNS record or the resolver.
        BackendPoolUnresolved "backend_pool_unresolved" Warning [service] { service: String, name: String, reason: String }
            => format!("Service {service} keeps its current backends, because {name} cannot be resolved: {reason}.");

        /// `backend_dns` has more addresses than `backend_dns_max` allows.
        BackendPoolFull "backend_pool_full" Warning [service] { service: String, name: String, limit: u64 }
            => format!("Service {service} uses only {limit} of the addresses of the DNS name {name}."),
            "Raise backend_dns_max.";

        /// `backend_dns` has an address that cannot be a backend of the service.
        ///
        /// Correct the DNS record.
        BackendPoolAddressUnusable "backend_pool_address_unusable" Warning [service] { service: String, name: String, address: String, reason: String }
            => format!("Service {service} ignores {address} from {name}: {reason}.");

        // Addresses and the data path

        /// Another host sends ARP or neighbour advertisements for a VIP or SNAT address.
        ///
        /// Remove the address from that machine. On a `dsr` backend, set `arp_ignore` instead.
        AddressConflict "address_conflict" Warning(Cause) [address] { address: String, group: String, mac: String, seconds_ago: u64, backend: String }
            => format!("Another machine ({mac}) claims {address} of group {group}, so clients may reach the \
                 wrong machine. The conflict was last seen {seconds_ago} s ago."),
            match backend.as_str() {
                "" => "Remove the address from that machine or from the group.".to_owned(),
                _ => format!("That machine is backend {backend}, which needs the address but must not answer ARP for \
                              it. Set net.ipv4.conf.all.arp_ignore=1 and net.ipv4.conf.all.arp_announce=2 there."),
            };

        /// After `apply --take-over`, the former holder of a VIP still answers for it.
        ///
        /// Confirm the change. Then stop keepalived, first on its standby, or remove the address from the old balancer.
        FormerHolderActive "former_holder_active" Warning [address] { address: String, holder: String }
            => format!("The former holder of {address}, {holder}, still answers for it. Connections can break \
                 meanwhile."),
            "When the site works, run `komainu confirm`. Then stop keepalived on both machines, first on its standby, \
                or remove the address from the old balancer.";

        /// A change with `--take-over` was not rolled back, because that would have left a VIP without a holder.
        ///
        /// Correct the configuration. To go back, start the old balancer, and restore the previous revision.
        RollbackSkipped "rollback_skipped" Info [] { revision: u64, addresses: String }
            => format!("Revision {revision} was not rolled back, because no other machine serves {addresses}. \
                 Komainu keeps serving."),
            "If the site works, there is nothing to do. Otherwise correct the configuration, or start the old \
                balancer and run `komainu restore` with the previous revision.";

        /// A VIP is configured in the kernel, often left over from keepalived.
        AddressOnInterface "address_on_interface" Warning [address] { address: String, group: String, interface: String }
            => format!("{address} of group {group} is also configured on this machine's interface {interface}, \
                 so clients may reach the machine itself."),
            "Remove the address from the interface (`ip address del`) or from the group.";

        /// A group uses the network or broadcast address of its subnet.
        AddressNotUnicast "address_not_unicast" Warning [address] { address: String, group: String, reason: String }
            => format!("Address {address} of group {group} {reason}, so it cannot be reached."),
            "Choose another address.";

        /// The VIP is mistyped, or the router has no route to it.
        VipOutsideNetwork "vip_outside_network" Warning [vip] { vip: String, group: String, networks: String }
            => format!("VIP {vip} of group {group} is outside this balancer's networks \
                 ({networks}), and no client has connected to it."),
            "Correct the VIP, or give your router a route to it through the balancers.";

        /// The VIP is in the subnet of an interface that the node file does not list.
        ///
        /// Correct the VIP, or list the interface under `[networks]` in the node file and restart the daemon.
        VipOnUnlistedInterface "vip_on_unlisted_interface" Warning [vip] { vip: String, group: String, interface: String }
            => format!("VIP {vip} of group {group} is in the subnet of {interface}, which the node file does not \
                 list, so clients cannot reach it there."),
            format!("Correct the VIP, or list {interface} under [networks] in the node file and restart the daemon.");

        /// Komainu cannot follow a routing rule, a route or a VRF that applies to a VIP, or no VIP can
        /// use one of the group's gateways.
        ///
        /// Follow the advice in the warning. A usable entry in the group's `gateways` replaces the rules.
        ReplyRouteIgnored "reply_route_ignored" Warning [group] { group: String, reason: String, advice: String }
            => format!("Replies of group {group} may take the wrong route: {reason}."),
            advice;

        /// In the last 5 minutes, a program on the owner has tried to use a `nat-transparent` service
        /// of its own. This includes the console's login and the alert receivers.
        LocalClientRejected "local_client_rejected" Warning [service] { service: String, node: String }
            => format!("A program on {node} failed to connect to service {service}, because in mode \
                 nat-transparent the backends would reply to the owner directly, and not from the VIP."),
            "Give that program the backends' own addresses, or a second service in mode nat or tcp.";

        /// The table of a source rule lacks a network that the main table routes, so the replies to
        /// that network take the table's default route.
        ///
        /// Add the route that the warning names.
        ReplyRouteMissing "reply_route_missing" Warning [group] { group: String, reason: String, advice: String }
            => format!("Some clients of group {group} may get no replies: {reason}."),
            advice;

        /// A floating IP is in no subnet that its owner knows, and the owner has no default route.
        FloatingIpWithoutRoute "floating_ip_without_route" Warning [vip] { vip: String, group: String }
            => format!("Floating IP {vip} of group {group} is outside the owner's subnets, and the owner has no \
                 default route. Its programs cannot reply to the hosts beside that address."),
            "Add the subnet of the floating IP to the group's key subnets.";

        /// Backends cannot send their replies to the `snat` address.
        SnatOutsideNetwork "snat_outside_network" Warning [address] { address: String, group: String, networks: String }
            => format!("SNAT address {address} of group {group} is outside this balancer's networks \
                 ({networks}), and no reply from a backend has arrived."),
            "Use a free address in a network that balancers and backends share.";

        /// With several inside interfaces, the node cannot tell which one an inside VIP belongs to.
        InsideVipOutsideNetwork "inside_vip_outside_network" Warning [vip] { vip: String, group: String }
            => format!("Inside VIP {vip} of group {group} is outside the networks of all inside interfaces of \
                 this node."),
            "Add an address from the inside VIP's subnet to the backend-facing interface.";

        /// Strict reverse path filtering drops direct replies to the balancer itself.
        StrictRpFilter "strict_rp_filter" Warning [interface] { interface: String }
            => format!("net.ipv4.conf.{interface}.rp_filter is 1 (strict). While this node owns the VIP of a \
                 service in mode \"dsr\", local programs get no replies from that service."),
            format!("Run `sysctl -w net.ipv4.conf.{interface}.rp_filter=2`.");

        /// IP forwarding is on, the data path is `af_packet`, and the filter that hides its packets
        /// from the kernel is missing.
        ///
        /// Use the `tc` data path, or turn forwarding off for the interface.
        PacketsForwardedTwice "packets_forwarded_twice" Warning [] { sysctl: String, reason: String }
            => format!("{sysctl} is 1, so the kernel forwards a second copy of every packet that this node \
                 forwards. This happens because {reason}."),
            format!("Set lane = \"tc\", or run `sysctl -w {sysctl}=0`. To make the sysctl permanent, put \
                 \"{sysctl}=0\" into a file in /etc/sysctl.d. The file's name must sort after that of the \
                 file that sets ip_forward=1.");

        /// Another eBPF program or tc filter runs before Komainu's on an interface, and Komainu
        /// cannot move ahead of it. It can keep packets from the data path and from the fence.
        OtherProgramRunsFirst "other_program_runs_first" Warning [interface] { interface: String, programs: String }
            => format!("On {interface}, packets reach {programs} before they reach Komainu. Forwarding and \
                 VIP fencing may be bypassed."),
            format!("Run `bpftool net show dev {interface}` or `tc filter show dev {interface} ingress` to \
                 identify the program. Attach it after Komainu's; a tc filter needs a priority above 2.");

        /// The preferred data path could not be started.
        SlowerDataPath "slower_data_path" Warning [] { data_path: String, preferred: String, reason: String }
            => format!("The data path is {data_path} instead of the faster {preferred}: {reason}."),
            format!("Fix the cause and restart this node, or set lane = \"{data_path}\" under \
                 [service] to accept the slower data path.");

        /// The internal device between the data path and the kernel could not be created.
        ///
        /// Fix the problem that the warning describes and restart the node.
        HostPortUnavailable "host_port_unavailable" Warning [] { reason: String }
            => format!("Backends and clients on this machine cannot be reached through its VIPs: {reason}.");

        /// The eBPF programs that enforce the lease for local delivery could not be set up.
        ///
        /// Fix the problem that the warning describes and restart the node. The daemon needs
        /// `CAP_BPF`, and the kernel needs the module `cls_bpf`.
        LocalDeliveryUnavailable "local_delivery_unavailable" Warning [] { reason: String }
            => format!("This node cannot deliver VIP traffic to local programs: {reason}.");

        /// The node that owns a group with local delivery cannot deliver its VIPs.
        ///
        /// Follow the remedy for `local_delivery_unavailable`.
        LocalDeliveryFailedOnOwner "local_delivery_failed_on_owner" Critical [group] { group: String, reason: String }
            => format!("Traffic for the VIPs of group {group} does not reach the local programs on the \
                        active node: {reason}.");

        /// The configuration exceeds a limit of the data path, or memory is short.
        ///
        /// Fix the problem that the warning describes, or restore the previous revision.
        TablesRejected "tables_rejected" Warning [] { index: u64, reason: String }
            => format!("The data path rejected new forwarding tables (cluster state update {index}): \
                        {reason}. The previous tables stay in use.");

        /// The service uses a forwarding mode that only a later release supports.
        ModeUnsupported "mode_unsupported" Warning [service] { service: String, mode: String }
            => format!("This release cannot forward service \"{service}\" in mode \"{mode}\"."),
            "Upgrade this node.";

        /// The configuration is larger than the tables of the eBPF program.
        ///
        /// Split the services over several clusters.
        TooManyBackends "too_many_backends" Warning [] { backends: u64, capacity: u64 }
            => format!("The cluster has {backends} backends, and the eBPF program has capacity for {capacity}."),
            "Services that do not fit are forwarded in user space, which is many times slower.";

        /// A service has mode `http` or `tcp`, and the tc program that `xdp` needs for it is missing or runs behind another one.
        ProxyOnXdp "proxy_on_xdp" Info [] { service: String }
            => format!("The xdp data path passes the packets of modes http and tcp through user space, which \
                 about halves the speed of services such as {service}."),
            "Set lane = \"auto\" under [service] in the node file, and restart this node.";

        /// An interface of the data path is, or runs on, a bond in mode `balance-alb`.
        BondModeUnsupported "bond_mode_unsupported" Warning [bond] { bond: String }
            => format!("Bond {bond} has the mode balance-alb, so only some clients reach the VIPs."),
            "Use the mode active-backup or 802.3ad.";

        /// An interface of the data path has large receive offload, and the daemon cannot turn it off.
        LroEnabled "lro_enabled" Warning [interface] { interface: String }
            => format!("Interface {interface} has large receive offload (LRO), so large TCP transfers stall."),
            format!("Run `ethtool -K {interface} lro off`, or turn LRO off in the hypervisor.");

        // Capacity

        /// Established connections fill 80 % of the flow table. A full table drops new connections.
        FlowTableFilling "flow_table_filling" Warning [] { used: u64, limit: u64 }
            => format!("The flow table holds {used} of at most {limit} connections. New connections are \
                 dropped when it is full."),
            "Raise max_flows under [service] in each balancer's node file, and restart them one at a time.";

        /// One SNAT address has used 80 % of its ports for one backend. A closed connection keeps its
        /// port for 62 s, unless ports are short.
        SnatPortsLow "snat_ports_low" Warning [] { backend: String, address: String, used: u64, limit: u64 }
            => format!("SNAT address {address} uses {used} ports for backend {backend}. Above {limit}, the \
                 ports of closed connections are reused early, which can delay new connections."),
            "Add another address to the group's snat list, or add backends.";

        /// The persistence table of the layer 4 modes is 80 % full.
        PersistenceTableFilling "persistence_table_filling" Warning [] { used: u64, limit: u64 }
            => format!("The persistence table holds {used} of at most {limit} clients. When it is full, \
                 clients can lose their backend before persistence_ms has passed."),
            "Shorten persistence_ms, or raise max_flows under [service] in each balancer's node file. The \
             table holds a quarter of max_flows.";

        /// The persistence table of a service in mode `http` or `tcp` is 80 % full.
        ProxyPersistenceTableFilling "proxy_persistence_table_filling" Warning [] { service: String, used: u64, limit: u64 }
            => format!("The persistence table of service {service} holds {used} of at most {limit} clients. \
                 When it is full, clients can lose their backend before persistence_ms has passed."),
            "Shorten persistence_ms, group clients with persistence_prefix, or use a cookie in mode http.";

        /// The proxy has 80 % of the connections that it can hold.
        ProxyConnectionsHigh "proxy_connections_high" Warning [] { used: u64, limit: u64 }
            => format!("The proxy holds {used} of at most {limit} connections. Further clients wait until a \
                 connection closes."),
            "Spread the services over groups with different owners, or move long connections to a layer 4 \
             mode. The daemon needs LimitNOFILE=65536 for the full limit.";

        /// The proxy has 80 % of the old processes that it can keep after reloads.
        OldProxyProcessesHigh "old_proxy_processes_high" Warning [] { used: u64, limit: u64 }
            => format!("{used} of at most {limit} old proxy processes still have connections. Beyond the \
                 limit, each reload closes the connections of one old process."),
            "Combine changes to proxied services, and let clients with long connections reconnect.";

        /// The proxy has used 80 % of its source ports for one backend.
        ProxyPortsLow "proxy_ports_low" Warning [] { backend: String, used: u64, limit: u64 }
            => format!("The proxy uses {used} of {limit} source ports for backend {backend}. When none is left, \
                 new connections to that backend fail."),
            "Widen the sysctl net.ipv4.ip_local_port_range on the balancers, or add backends.";

        /// A standby lags by a quarter of the updates that the owner can queue for it.
        FlowSyncLagging "flow_sync_lagging" Warning [] { node: String, used: u64, limit: u64 }
            => format!("Node {node} lags by {used} connection updates, so those connections would break in a \
                 failover. At {limit}, all connections must be sent again."),
            "Check the standby's CPU load, and the bandwidth and packet loss of the cluster network.";

        // Routing and clouds

        /// The kernel rejected the route of a VIP.
        ///
        /// Fix the problem that the warning describes. The route is retried.
        RouteNotInstalled "route_not_installed" Warning [address] { address: String, group: String, table: u64, reason: String }
            => format!("Failed to add {address} of group {group} to routing table {table}, so no router learns \
                 it: {reason}.");

        /// The owner's routing daemon is not running or has no BGP session.
        ///
        /// Start BIRD or FRR, and check its sessions.
        RoutesNotAnnounced "routes_not_announced" Warning [node] { node: String, groups: String, reason: String }
            => format!("Node {node} does not announce the VIPs of {groups} to any router: {reason}.");

        /// No active balancer announces a routed group's VIPs of one address family. Only a stale
        /// route still delivers their traffic.
        VipsNotAnnounced "vips_not_announced" Critical [group, family] { group: String, family: String }
            => format!("No balancer announces the {family} VIPs of group {group}, so routers cannot deliver \
                 client traffic to them."),
            "Check BIRD or FRR and its BGP sessions on each balancer.";

        /// The standby's routing daemon is not running or has no BGP session.
        ///
        /// Start BIRD or FRR, and check its sessions.
        StandbyCannotAnnounce "standby_cannot_announce" Warning [node] { node: String, groups: String, reason: String }
            => format!("If node {node} took over, it could not announce the VIPs of {groups} to any router: \
                 {reason}.");

        /// A balancer that is not active keeps receiving a routed group's traffic.
        ///
        /// Look for a stale route, an ICMP redirect, or an `snat` address in a subnet to which only
        /// some balancers are attached.
        TrafficMisdirected "traffic_misdirected" Warning [node, group] { node: String, group: String }
            => format!("Node {node} keeps receiving traffic for group {group} and drops it, because it is \
                 not active for that group."),
            "Check the router's routes to the VIPs and SNAT addresses, because BGP graceful restart keeps \
             stale routes. An SNAT address must not be in a subnet to which only some balancers are attached. \
             If clients share a subnet with the balancers, disable ICMP redirects on the router (see routed.md).";

        /// A backend is on the network of an interface that the node file does not list.
        BackendInterfaceNotListed "backend_interface_not_listed" Warning [node, interface] { node: String, interface: String, backend: String }
            => format!("Node {node} reaches {backend} through its interface {interface}, but forwards no clients there."),
            format!("List {interface} under [networks] in the node file, and restart the node (see networks.md).");

        /// An interface leads to a router, but the node file does not list it.
        UplinkNotListed "uplink_not_listed" Warning [node, interface] { node: String, interface: String, reason: String }
            => format!("Interface {interface} of node {node} has {reason} but is not a data path interface. \
                 Any VIP traffic that arrives on it is lost."),
            "If the interface is an uplink, list it under [networks] and restart the node (see routed.md).";

        /// The routing daemon reads the wrong table, or its export filter rejects the VIP.
        VipNotExported "vip_not_exported" Warning [node, vip] { node: String, daemon: String, vip: String, group: String, table: u64 }
            => format!("{daemon} on {node} does not announce {vip} of group {group} to any router."),
            format!("The routing daemon must import kernel routing table {table} and export those routes (see routed.md).");

        /// The owner hook is moving the addresses after a failover or switchover.
        ///
        /// Wait for the cloud provider to move the addresses.
        AddressesMoving "addresses_moving" Info [group] { group: String, node: String, seconds: u64 }
            => format!("The addresses of group {group} are moving to {node} ({seconds} s so far).");

        /// The cloud provider is slow to move the addresses, or the owner hook hangs.
        ///
        /// Check the provider's status and the hook's log.
        OwnerHookSlow "owner_hook_slow" Warning [group] { group: String, node: String, seconds: u64 }
            => format!("The addresses of group {group} have not arrived at {node} after {seconds} s. The \
                 owner hook is still running; it is the script that moves them."),
            "If the former owner is alive, it forwards traffic until the addresses have moved.";

        /// The owner hook exits with an error.
        ///
        /// Fix the error in the warning, such as missing credentials.
        OwnerHookFailed "owner_hook_failed" Warning [group] { group: String, node: String, seconds: u64, reason: String, failures: u64 }
            => format!("The addresses of group {group} have not arrived at {node} after {seconds} s: \
                 {reason} (consecutive failures: {failures})."),
            "The owner hook is retried. If it keeps failing, the group moves to another balancer that is ready.";

        /// The owner hook has not moved the addresses for 3 s, and the former owner has failed.
        AddressesNotDelivered "addresses_not_delivered" Critical [group] { group: String, node: String }
            => format!("Clients may get no response from group {group}: the owner hook has not moved its \
                 addresses to {node} yet, and no former owner forwards their traffic."),
            "Check the other warnings about the owner hook, and the status of the cloud provider.";

        /// The periodic run of the owner hook fails.
        ///
        /// Fix the error in the warning before the next failover needs the hook.
        OwnerHookUnconfirmed "owner_hook_unconfirmed" Warning [group] { group: String, node: String, reason: String, failures: u64 }
            => format!("The owner hook can no longer confirm that the addresses of group {group} are \
                 assigned to {node}: {reason} (consecutive failures: {failures})."),
            "The hook is retried.";

        /// The latest `on_gain` or `on_loss` script of a group has failed or timed out. The warning
        /// clears when the group's next script succeeds.
        HookFailed "hook_failed" Warning [node, group] { node: String, group: String, event: String, reason: String }
            => format!("The {event} hook for group {group} failed on {node}: {reason}."),
            "The hook is not retried. Correct the script, and check the programs that it starts or stops.";

        /// The process that runs the gain and loss hooks has exited or cannot start.
        ///
        /// Check the log for the reason. The daemon restarts the process.
        HooksUnavailable "hooks_unavailable" Warning [node] { node: String, reason: String }
            => format!("The process that runs the failover scripts (gain and loss hooks) on {node} is not \
                        running: {reason}."),
            "The daemon restarts the hook process.";

        // HTTP proxy and certificates

        /// HAProxy is not installed, does not start, or cannot listen.
        ///
        /// Fix the problem that the warning describes. The proxy is retried.
        ProxyFailed "proxy_failed" Warning [] { reason: String }
            => format!("The HTTP proxy on this node is not working: {reason}.");

        /// The kernel rejected the internal addresses or routing rules of the proxy.
        ///
        /// Fix the problem that the warning describes.
        ProxyNetworkFailed "proxy_network_failed" Warning [] { reason: String }
            => format!("Failed to create the proxy's addresses and routes, so this node serves no service in \
                 mode \"http\": {reason}.");

        /// HAProxy crashed or stopped responding.
        ///
        /// Read the log. The warning clears 5 minutes after a single restart, but stays while
        /// HAProxy has restarted several times within the last hour.
        ProxyRestarted "proxy_restarted" Warning [] { restarts: u64, reason: String }
            => format!("The proxy was restarted {restarts} time{} in the last hour; the last process \
                 {reason}.", if *restarts == 1 { "" } else { "s" }),
            "See `journalctl -u komainu` for the proxy's messages.";

        /// A certificate that you uploaded expires soon.
        CertificateExpiring "certificate_expiring" Warning [certificate] { certificate: String, days: u64 }
            => format!("Certificate {certificate} expires in {days} day{}.", if *days == 1 { "" } else { "s" }),
            format!("Replace the certificate with `komainu certificate add {certificate} …`.");

        /// A certificate that you uploaded has expired.
        CertificateExpired "certificate_expired" Warning [certificate] { certificate: String }
            => format!("Certificate {certificate} has expired, and clients reject it."),
            format!("Replace the certificate with `komainu certificate add {certificate} …`.");

        /// A certificate of the admin API or the console expires within 30 days. This includes the
        /// client certificates in the directory of `ca.key`.
        ///
        /// Renew a client certificate with `komainu certificate client NAME --renew`, or delete its files.
        AdminCertificateExpiring "admin_certificate_expiring" Warning [file] { file: String, days: u64, remedy: String }
            => format!("The administration certificate {file} expires in {days} day{}.", if *days == 1 { "" } else { "s" }),
            remedy;

        /// Such a certificate has expired. The warning about a client certificate ends after 30 days.
        ///
        /// Renew a client certificate with `komainu certificate client NAME --renew`, or delete its files.
        AdminCertificateExpired "admin_certificate_expired" Warning [file] { file: String, remedy: String }
            => format!("The administration certificate {file} has expired."),
            remedy;

        /// A TLS service has a host name that no certificate covers.
        CertificateMissing "certificate_missing" Warning [service] { service: String, hosts: String }
            => format!("No certificate of service {service} is valid for {hosts}."),
            "Add a certificate with `komainu certificate add` or `komainu certificate order`.";

        /// HAProxy rejects the certificate, or its key cannot be decrypted.
        CertificateNotLoaded "certificate_not_loaded" Warning [certificate] { certificate: String, reason: String }
            => format!("Certificate {certificate} is not served: {reason}."),
            format!("Replace the certificate with `komainu certificate add {certificate} …`.");

        /// The ACME order or renewal fails.
        ///
        /// Fix the problem that the warning describes. Usually the DNS record or port 80 is wrong.
        CertificateOrderFailed "certificate_order_failed" Warning [certificate] { certificate: String, reason: String, outlook: String }
            => format!("Failed to order certificate {certificate}: {reason}."),
            outlook;

        // Other

        /// A node of an earlier release reported a warning that this release does not recognise.
        ///
        /// Read the text of the warning.
        Unclassified "unclassified" Warning [key] { key: String, text: String }
            => text.to_string();
    }
}

//! The chaos test cases and their pass criteria.

use std::time::Duration;

use super::cluster_type::ClusterType;

/// A failure or operation that is applied to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ChaosCase {
    /// The owner's process is killed.
    KillOwner,
    /// The owner is killed during a Maglev table transition, just after one backend was drained and
    /// another added.
    KillOwnerAfterBackendChange,
    /// The leader's process is killed while another node is the owner.
    KillLeader,
    /// The witness's process is killed.
    KillWitness,
    /// The owner is killed and restarted, and then the node that took over is killed.
    KillOwnerThenSuccessor,
    /// The owner loses its links and its process at the same instant.
    PowerOff,
    /// The owner's process is paused for 0.1 s.
    Pause100Ms,
    /// The owner's process is paused for 1 s.
    Pause1S,
    /// The owner's process is paused for 3 s.
    Pause3S,
    /// The owner's process is paused for 10 s.
    Pause10S,
    /// The owner's service network cable is unplugged.
    ServiceLinkDown,
    /// The owner's cluster network cable is unplugged.
    ClusterLinkDown,
    /// The owner's service network switch port drops all traffic while the link stays up.
    DeadSwitchPort,
    /// All of the owner's cables are unplugged while its process keeps running.
    AllLinksDown,
    /// Packets from the other nodes to the owner are dropped.
    OwnerCannotReceive,
    /// Packets from the owner to the other nodes are dropped.
    OwnerCannotSend,
    /// The owner is partitioned from the other nodes, but clients can reach all nodes.
    OwnerPartitioned,
    /// The owner's service network link flaps.
    LinkFlap,
    /// All nodes are killed and then started at the same time.
    SimultaneousBoot,
    /// The nodes are cleanly restarted one at a time.
    RollingRestart,
    /// The nodes are cleanly restarted one at a time with a new binary.
    Upgrade,
    /// An operator requests a switchover.
    Switchover,
    /// The leader is killed while a configuration is being applied.
    KillLeaderInApply,
    /// The owner's disk is full when the configuration changes.
    DiskFull,
    /// Every fsync on the owner is slow.
    SlowDisk,
    /// The owner loses power while every fsync on every node is slow.
    PowerOffSlowDisks,
    /// The owner is killed, and its store is corrupted before it restarts.
    StoreCorrupt,
    /// The owner shares a small memory cgroup with a process that exhausts it.
    MemoryPressure,
    /// The owner's wall clock is set back.
    ClockSetBack,
}

/// The pass criteria that are specific to one chaos case. In addition, every case requires that the
/// VIP never has two owners and has one owner at the end.
#[derive(Clone, Copy, Debug, Default)]
pub struct PassCriteria {
    /// A split brain must end within this time after the fault is repaired. The limit is set only
    /// if the pair policy allows two VIP owners during this chaos case.
    pub split_brain_limit: Option<Duration>,
    /// Upper limit for the median outage. Each round contributes its longest outage to the median.
    pub median_outage_limit: Option<Duration>,
    /// Limit for the longest outage in any round.
    pub max_outage_limit: Option<Duration>,
    /// Limit for the median number of datagrams lost per round.
    pub median_lost_datagrams_limit: Option<u64>,
    /// Whether all established connections must survive.
    pub connections_must_survive: bool,
}

impl ChaosCase {
    /// All cases, in the order in which they are run and printed.
    pub const ALL: [ChaosCase; 29] = [
        ChaosCase::KillOwner,
        ChaosCase::KillOwnerAfterBackendChange,
        ChaosCase::KillLeader,
        ChaosCase::KillWitness,
        ChaosCase::KillOwnerThenSuccessor,
        ChaosCase::PowerOff,
        ChaosCase::Pause100Ms,
        ChaosCase::Pause1S,
        ChaosCase::Pause3S,
        ChaosCase::Pause10S,
        ChaosCase::ServiceLinkDown,
        ChaosCase::ClusterLinkDown,
        ChaosCase::DeadSwitchPort,
        ChaosCase::AllLinksDown,
        ChaosCase::OwnerCannotReceive,
        ChaosCase::OwnerCannotSend,
        ChaosCase::OwnerPartitioned,
        ChaosCase::LinkFlap,
        ChaosCase::SimultaneousBoot,
        ChaosCase::RollingRestart,
        ChaosCase::Upgrade,
        ChaosCase::Switchover,
        ChaosCase::KillLeaderInApply,
        ChaosCase::DiskFull,
        ChaosCase::SlowDisk,
        ChaosCase::PowerOffSlowDisks,
        ChaosCase::StoreCorrupt,
        ChaosCase::MemoryPressure,
        ChaosCase::ClockSetBack,
    ];

    /// Returns the case's name on the command line and in results.
    pub fn name(self) -> &'static str {
        match self {
            ChaosCase::KillOwner => "kill-owner",
            ChaosCase::KillOwnerAfterBackendChange => "kill-owner-in-transition",
            ChaosCase::KillLeader => "kill-leader",
            ChaosCase::KillWitness => "kill-witness",
            ChaosCase::KillOwnerThenSuccessor => "kill-both-in-turn",
            ChaosCase::PowerOff => "power-off",
            ChaosCase::Pause100Ms => "stop-100ms",
            ChaosCase::Pause1S => "stop-1s",
            ChaosCase::Pause3S => "stop-3s",
            ChaosCase::Pause10S => "stop-10s",
            ChaosCase::ServiceLinkDown => "service-link",
            ChaosCase::ClusterLinkDown => "cluster-link",
            ChaosCase::DeadSwitchPort => "dead-port",
            ChaosCase::AllLinksDown => "all-links",
            ChaosCase::OwnerCannotReceive => "owner-deaf",
            ChaosCase::OwnerCannotSend => "owner-mute",
            ChaosCase::OwnerPartitioned => "full-split",
            ChaosCase::LinkFlap => "link-flap",
            ChaosCase::SimultaneousBoot => "boot-at-once",
            ChaosCase::RollingRestart => "rolling-restart",
            ChaosCase::Upgrade => "upgrade",
            ChaosCase::Switchover => "switchover",
            ChaosCase::KillLeaderInApply => "kill-leader-in-apply",
            ChaosCase::DiskFull => "disk-full",
            ChaosCase::SlowDisk => "slow-disk",
            ChaosCase::PowerOffSlowDisks => "power-off-slow-disks",
            ChaosCase::StoreCorrupt => "store-corrupt",
            ChaosCase::MemoryPressure => "memory-pressure",
            ChaosCase::ClockSetBack => "clock-back",
        }
    }

    /// Returns the case called `name`.
    pub fn from_name(name: &str) -> Option<ChaosCase> {
        ChaosCase::ALL.into_iter().find(|c| c.name() == name)
    }

    /// Returns a human-readable description of the case.
    pub fn description(self) -> &'static str {
        match self {
            ChaosCase::KillOwner => "the owner's process is killed (SIGKILL) and restarted after 0.6 s",
            ChaosCase::KillOwnerAfterBackendChange => {
                "as `kill-owner`, just after one backend was drained and another added; half \
                 of the connections were opened before that change and half after it"
            }
            ChaosCase::KillLeader => {
                "the leader is killed right after a switchover, when it is not the owner, and \
                 restarted after 0.6 s"
            }
            ChaosCase::KillWitness => "the witness's process is killed and restarted after 0.6 s",
            ChaosCase::KillOwnerThenSuccessor => {
                "the owner is killed and restarted, and then the node that took over is killed"
            }
            ChaosCase::PowerOff => "the owner loses power, and boots after 0.6 s",
            ChaosCase::Pause100Ms => "the owner's process is paused (SIGSTOP) for 0.1 s",
            ChaosCase::Pause1S => "the owner's process is paused (SIGSTOP) for 1 s",
            ChaosCase::Pause3S => "the owner's process is paused (SIGSTOP) for 3 s",
            ChaosCase::Pause10S => "the owner's process is paused (SIGSTOP) for 10 s",
            ChaosCase::ServiceLinkDown => "the owner's service network cable is unplugged for 2 s",
            ChaosCase::ClusterLinkDown => "the owner's cluster network cable is unplugged for 2 s",
            ChaosCase::DeadSwitchPort => {
                "the owner's service network switch port drops all traffic for 5 s while the \
                 link stays up, as with a wrong VLAN or spanning tree convergence"
            }
            ChaosCase::AllLinksDown => {
                "all of the owner's cables are unplugged for 2 s while its process keeps \
                 running"
            }
            ChaosCase::OwnerCannotReceive => {
                "packets from the other nodes to the owner are dropped on all networks for 2 \
                 s; the opposite direction works"
            }
            ChaosCase::OwnerCannotSend => {
                "packets from the owner to the other nodes are dropped for 2 s; the opposite \
                 direction works"
            }
            ChaosCase::OwnerPartitioned => {
                "the owner is partitioned from the other nodes on all networks for 2 s, but \
                 clients can reach all nodes"
            }
            ChaosCase::LinkFlap => {
                "the owner's service network cable is unplugged six times for 150 ms, 350 ms \
                 apart"
            }
            ChaosCase::SimultaneousBoot => {
                "all nodes are killed and then started at the same time after 0.5 s"
            }
            ChaosCase::RollingRestart => {
                "the nodes are stopped cleanly (SIGTERM) and restarted one at a time"
            }
            ChaosCase::Upgrade => {
                "as `rolling-restart`, but each node restarts with a new copy of the same \
                 binary"
            }
            ChaosCase::Switchover => "an operator runs `komainu switchover`",
            ChaosCase::KillLeaderInApply => {
                "the leader is killed within 60 ms of the start of `komainu apply`; afterwards \
                 all nodes must have the same configuration, which must be the new one if it \
                 was acknowledged"
            }
            ChaosCase::DiskFull => {
                "the configuration is changed while the owner's data directory (a separate \
                 file system) is full; after 2 s, space is freed and the node is killed and \
                 restarted"
            }
            ChaosCase::SlowDisk => {
                "the configuration is changed while every fsync on the owner takes 300 ms \
                 longer for 2 s (through LD_PRELOAD)"
            }
            ChaosCase::PowerOffSlowDisks => {
                "as `power-off`, while every fsync on every node takes 700 ms longer; each \
                 write needs two"
            }
            ChaosCase::StoreCorrupt => {
                "the owner is killed, random bytes in its store are corrupted, and it is \
                 restarted"
            }
            ChaosCase::MemoryPressure => {
                "for 2 s the owner's new allocations share a 64 MiB memory cgroup with a \
                 process that repeatedly exhausts it and is killed by the OOM killer"
            }
            ChaosCase::ClockSetBack => {
                "the owner's wall clock is set back by an hour (through LD_PRELOAD), the \
                 configuration is changed, and the clock is corrected after 2 s"
            }
        }
    }

    /// Returns the pass criteria for a cluster of this type.
    pub fn pass_criteria(self, cluster_type: ClusterType) -> PassCriteria {
        let ms = |n| Some(Duration::from_millis(n));
        let live = PassCriteria { connections_must_survive: true, ..PassCriteria::default() };
        let bounds = match self {
            // Failover should be faster after a killed process than after a power failure, because
            // the crash monitor process notifies the peers (see `target_outage_durations`). Without that
            // notification, both failovers take equally long. The two cases therefore share one
            // limit.
            ChaosCase::KillOwner | ChaosCase::PowerOff => {
                PassCriteria { median_outage_limit: ms(200), max_outage_limit: ms(350), ..live }
            }
            ChaosCase::Switchover | ChaosCase::KillWitness | ChaosCase::ClockSetBack => {
                PassCriteria { median_lost_datagrams_limit: Some(0), ..live }
            }
            ChaosCase::KillOwnerAfterBackendChange => ChaosCase::KillOwner.pass_criteria(cluster_type),
            // These outage limits allow for the time until the VIP moves. First, three probes of
            // the service network must fail. Then the other balancer must have better connectivity
            // than the owner for one second.
            ChaosCase::DeadSwitchPort => {
                PassCriteria { median_outage_limit: ms(3500), max_outage_limit: ms(4500), ..live }
            }
            // These outage limits allow for two consecutive disk writes of 1.4 s each during the
            // failover. Sometimes the failover also waits for a third write that was already in
            // progress.
            ChaosCase::PowerOffSlowDisks => {
                PassCriteria { median_outage_limit: ms(3000), max_outage_limit: ms(5000), ..live }
            }
            // Connections may break, because the outage is longer than TCP's retransmission
            // timeout.
            ChaosCase::SimultaneousBoot => PassCriteria::default(),
            _ => live,
        };
        match cluster_type {
            ClusterType::PairWithWitness => bounds,
            ClusterType::Pair if self == ChaosCase::OwnerPartitioned => {
                PassCriteria { split_brain_limit: ms(1000), ..bounds }
            }
            ClusterType::Pair => bounds,
            // With the pair policy `safety`, the surviving node serves clients again only when its
            // peer returns.
            ClusterType::PairWithSafetyPolicy => {
                PassCriteria { median_outage_limit: None, max_outage_limit: None, ..bounds }
            }
        }
    }

    /// Returns the target median and maximum outage of a three-node cluster on the data path
    /// `lane`, with the `fast` or the default timing profile. Targets are reported but not
    /// enforced.
    pub fn target_outage_durations(self, lane: &str, fast: bool) -> Option<(Duration, Option<Duration>)> {
        let ms = Duration::from_millis;
        match self {
            ChaosCase::KillOwner => Some((ms(if lane == "af_packet" { 60 } else { 15 }), Some(ms(200)))),
            ChaosCase::PowerOff if fast => Some((ms(60), None)),
            _ => None,
        }
    }

    /// Returns whether the case applies to a cluster of this type.
    pub fn applies_to_cluster(self, cluster_type: ClusterType) -> bool {
        let needs_witness = matches!(
            self,
            // These cases do not apply to a two-node cluster. Such a cluster has no witness, and
            // its Raft leader is also the VIP owner. Every change must reach both disks, so one
            // faulty disk blocks all changes.
            ChaosCase::KillLeader
                | ChaosCase::KillWitness
                | ChaosCase::KillLeaderInApply
                | ChaosCase::DiskFull
                | ChaosCase::SlowDisk
                | ChaosCase::PowerOffSlowDisks
                | ChaosCase::StoreCorrupt
                // The `ClockSetBack` case needs a witness, because it applies its configuration
                // change through the witness.
                | ChaosCase::ClockSetBack
        );
        cluster_type == ClusterType::PairWithWitness || !needs_witness
    }

    /// Returns whether this chaos case changes the backend configuration. If so, the backends must
    /// be reset before each round.
    pub fn changes_backends(self) -> bool {
        self == ChaosCase::KillOwnerAfterBackendChange
    }

    /// Returns whether the result differs between the `availability` and `safety` policies of a
    /// pair.
    pub fn depends_on_two_node_policy(self) -> bool {
        matches!(
            self,
            ChaosCase::KillOwner
                | ChaosCase::KillOwnerThenSuccessor
                | ChaosCase::PowerOff
                | ChaosCase::Pause1S
                | ChaosCase::AllLinksDown
                | ChaosCase::OwnerCannotReceive
                | ChaosCase::OwnerCannotSend
                | ChaosCase::OwnerPartitioned
        )
    }

    /// Returns whether the case applies to a keepalived pair.
    pub fn applies_to_keepalived(self) -> bool {
        matches!(
            self,
            ChaosCase::KillOwner
                | ChaosCase::KillOwnerThenSuccessor
                | ChaosCase::PowerOff
                | ChaosCase::Pause100Ms
                | ChaosCase::Pause1S
                | ChaosCase::Pause3S
                | ChaosCase::Pause10S
                | ChaosCase::ServiceLinkDown
                | ChaosCase::ClusterLinkDown
                | ChaosCase::AllLinksDown
                | ChaosCase::OwnerCannotReceive
                | ChaosCase::OwnerCannotSend
                | ChaosCase::OwnerPartitioned
                | ChaosCase::LinkFlap
                | ChaosCase::SimultaneousBoot
                | ChaosCase::RollingRestart
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_case_is_found_by_its_name() {
        for case in ChaosCase::ALL {
            assert_eq!(ChaosCase::from_name(case.name()), Some(case));
        }
    }
}

//! A short version of `make chaos`: a few fault cases, one round each, on one cluster. The tests
//! check safety strictly, but timing only against generous limits.

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

use komainu_lab::cluster::find_binary_under_test;
use komainu_tests::chaos::komainu::{KomainuCluster, TestClusterOptions};
use komainu_tests::chaos::{ChaosCase, ClusterType, LongLivedClients, ProductUnderTest};

/// Number of long-lived connections per forwarding mode.
const CONNECTIONS_PER_MODE: usize = 60;

/// Runs each fault case once on one cluster. Fails if two nodes own the VIP for longer than the
/// case allows, or if a connection breaks.
fn run_fault_cases(shape: ClusterType, lane: &str, cases: &[ChaosCase]) {
    komainu_lab::clean_up_on_signals();
    let setup = TestClusterOptions {
        binary: find_binary_under_test().unwrap(),
        cluster_type: shape,
        data_path: lane.to_owned(),
        forwarding_modes: ["nat", "dsr", "nat-transparent"].map(str::to_owned).to_vec(),
        health_checks_enabled: false,
        extra_node_config: String::new(),
        small_disks: false,
        preload_library: None,
    };
    let mut side = KomainuCluster::start(&setup).unwrap();
    let measure = LongLivedClients::new(&side, CONNECTIONS_PER_MODE).unwrap();
    for case in cases {
        let round = measure.run_round(&mut side, *case, 0);
        println!("{}: gap {} ms, {round:?}", case.name(), round.gap_ms);
        let logs = || side.log_tails();
        assert!(round.wrong.is_empty(), "{}: {:#?}\n{}", case.name(), round, logs());
        match case.pass_criteria(shape).split_brain_limit {
            None => assert_eq!(round.two_owners_ms, 0, "{}: {:#?}\n{}", case.name(), round, logs()),
            Some(end) => {
                let after = u128::from(round.two_owners_after_ms);
                assert!(after <= end.as_millis(), "{}: {:#?}\n{}", case.name(), round, logs());
            }
        }
        let broken: usize = round.crowds.iter().map(|c| c.broken).sum();
        assert_eq!(broken, 0, "{}: {:#?}\n{}", case.name(), round, logs());
    }
}

#[test]
fn host_link_and_process_faults_never_cause_two_owners() {
    run_fault_cases(
        ClusterType::PairWithWitness,
        "af_packet",
        &[ChaosCase::KillOwner, ChaosCase::PowerOff, ChaosCase::Pause1S, ChaosCase::OwnerPartitioned],
    );
}

#[test]
fn two_node_cluster_has_two_owners_only_during_a_full_partition() {
    run_fault_cases(
        ClusterType::Pair,
        "tc",
        &[ChaosCase::PowerOff, ChaosCase::OwnerCannotSend, ChaosCase::OwnerPartitioned],
    );
}

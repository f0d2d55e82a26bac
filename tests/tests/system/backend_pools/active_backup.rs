//! Tests the `active_backup` scheduler, together with `expected_backends`.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_tests::kit::Session;
use komainu_tests::{TestBed, topology_with_backends, vip};

use super::{service_status, wait_until_served_by};

/// The name, port and mode of each service that does not fail back.
const SERVICES_WITHOUT_FAILBACK: [(&str, u16, &str); 3] =
    [("dsr", ECHO_PORT, "dsr"), ("nat", 8, "nat"), ("proxy", 9, "tcp")];
const FAILBACK_PORT: u16 = 10;

fn wait_until_closed(sessions: &mut [Session], what: &str) {
    wait_for(
        &format!("the connections of {what} to be closed"),
        CLUSTER_STATE_WAIT_TIMEOUT,
        || match sessions.iter_mut().map(Session::is_working).filter(|works| *works).count() {
            0 => Ok(()),
            open => Err(format!("{open} are open")),
        },
    )
    .unwrap();
}

fn wait_for_health_state(bed: &TestBed, state: &str) {
    wait_for(&format!("the cluster to be {state}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let health = bed.cluster.status("lb1").map_err(|error| error.to_string())?.health;
        if health.state == state { Ok(()) } else { Err(health.headline) }
    })
    .unwrap();
}

#[test]
fn one_backend_takes_all_connections_through_failures_drains_and_a_failover() {
    let mut bed = TestBed::with_long_leases(topology_with_backends(3));
    bed.form_cluster(|lab| {
        let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        for (name, port, mode) in
            SERVICES_WITHOUT_FAILBACK.into_iter().chain([("failback", FAILBACK_PORT, "nat")])
        {
            let mut service = standard::standard_service(lab, name, vip(0), port, "tcp", mode, ECHO_PORT);
            service.health_toml = service.health_toml.replace("fall = 3", "fall = 6");
            let failback = port == FAILBACK_PORT;
            service.extra_toml =
                format!("scheduler = \"active_backup\"\nfailback = {failback}\nexpected_backends = 2");
            document = document.with_service(service);
        }
        document
    });
    let served_by = |bed: &TestBed, host: &str| {
        SERVICES_WITHOUT_FAILBACK.map(|(_, port, _)| wait_until_served_by(bed, port, &[host]))
    };
    let mut on_first = served_by(&bed, "be1");

    bed.backends["be1"].set_healthy(false);
    let mut on_second = served_by(&bed, "be2");
    let mut until_failback = wait_until_served_by(&bed, FAILBACK_PORT, &["be2"]);
    for (sessions, (name, ..)) in on_first.iter_mut().zip(SERVICES_WITHOUT_FAILBACK) {
        wait_until_closed(sessions, name);
    }
    wait_for_health_state(&bed, "healthy");
    bed.backends["be3"].set_healthy(false);
    wait_for_health_state(&bed, "degraded");
    wait_for("a warning", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status = bed.cluster.status("lb1").map_err(|error| error.to_string())?;
        if status.has_warning_for_subject("too_few_backends", "nat") {
            Ok(())
        } else {
            Err(format!("{:?}", status.warnings))
        }
    })
    .unwrap();

    bed.backends.values().for_each(|server| server.set_healthy(true));
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_until_served_by(&bed, FAILBACK_PORT, &["be1"]);
    wait_until_closed(&mut until_failback, "the backend that was active until the failback");
    served_by(&bed, "be2");

    for (name, ..) in SERVICES_WITHOUT_FAILBACK {
        bed.cluster.cli_expect_success("lb1", &["backend", "drain", &format!("{name}/be2")]).unwrap();
    }
    served_by(&bed, "be1");
    for (sessions, (name, ..)) in on_second.iter_mut().zip(SERVICES_WITHOUT_FAILBACK) {
        assert!(sessions.iter_mut().all(Session::is_working), "the drain closed a connection of {name}");
        // When the drained backend is enabled again, it becomes a backup, because another backend
        // is now active. The balancer must then close the backup's connections.
        bed.cluster.cli_expect_success("lb1", &["backend", "enable", &format!("{name}/be2")]).unwrap();
        wait_until_closed(sessions, name);
        for command in ["disable", "enable"] {
            bed.cluster.cli_expect_success("lb1", &["backend", command, &format!("{name}/be1")]).unwrap();
        }
    }
    served_by(&bed, "be2");

    let owner = bed.wait_for_owner();
    bed.cluster.sigkill(&owner);
    let survivor = bed.wait_for_owner_other_than(&owner);
    assert_eq!(service_status(&bed, &survivor, "nat")["active_backend"], "be2");
    served_by(&bed, "be2");
}

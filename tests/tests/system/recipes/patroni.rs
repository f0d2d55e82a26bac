//! Tests the manual's recipe for PostgreSQL with Patroni.

use std::collections::BTreeSet;
use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::faults::power;
use komainu_tests::nftables::load_nftables_rules;

use super::fixture::{
    BACKEND_HOST_NAMES, RecipeTestFixture, SERVER_START_TIMEOUT, require_equal, retry_until_success,
    wait_until_closed,
};
use super::sql_clients::PostgresSession;

const PRIMARY_PORT: u16 = 5432;
const REPLICAS_PORT: u16 = 5433;
const MAX_LOCK_RELEASE_TIME: Duration = Duration::from_secs(1);
const MAX_IDLE_CLIENT_RESET_TIME: Duration = Duration::from_secs(2);
const UPDATE_SQL: &str = "UPDATE counter SET value = value + 1";
const SERVER_ADDRESS_SQL: &str = "SELECT host(inet_server_addr())";

#[test]
#[ignore = "long"]
fn database_locks_are_released_and_clients_follow_the_new_primary() {
    let mut lab = RecipeTestFixture::new();
    let _etcd = lab.start_script("client", "etcd.sh", &[]);
    let etcd = lab.host_ipv4_address("client").to_string();
    let primary = lab.start_script("srv1", "patroni.sh", &[&etcd]);
    retry_until_success("the first primary", SERVER_START_TIMEOUT, || {
        open_database_session_bypassing_vip(&lab)?.query("CREATE TABLE counter AS SELECT 0 AS value")
    });
    let _replicas = ["srv2", "srv3"].map(|host| lab.start_script(host, "patroni.sh", &[&etcd]));
    lab.apply_recipe("PostgreSQL");
    for (service, backend) in [("postgres", "pg1"), ("postgres-read", "pg2"), ("postgres-read", "pg3")] {
        lab.wait_for_backend_health(service, backend, "up");
    }
    lab.wait_until_healthy();
    assert_reads_use_both_replicas(&lab);

    // Only the health check fails, so the server stays reachable.
    let (_holder, waiter) = hold_lock(&lab);
    let down = lab.cause_backend_failure("postgres", "pg1", || lab.refuse_health_checks("srv1"));
    down.assert_event_delay_within("lock released", waiter.join().unwrap(), MAX_LOCK_RELEASE_TIME);
    lab.unblock_health_checks("srv1");

    assert_lock_is_released_after_a_partition(&lab);
    assert_transaction_survives_a_stalled_check(&lab);
    assert_session_is_closed_if_patroni_refuses_the_check(&lab);

    let mut idle = open_session_on_primary(&lab);
    let mut transaction = open_session_on_primary(&lab);
    transaction.query(&format!("BEGIN; {UPDATE_SQL}")).unwrap();
    lab.fail_over();
    transaction.query("COMMIT").expect("the transaction did not survive the balancer failover");

    // The primary loses power, so it cannot close any connection itself.
    assert_eq!(idle.query(SERVER_ADDRESS_SQL).unwrap(), lab.host_ipv4_address("srv1").to_string());
    let closed = std::thread::spawn(move || wait_until_closed(&idle.stream));
    let down = lab.cause_backend_failure("postgres", "pg1", || {
        power::switch_off(&lab.test_bed.cluster.lab, &["srv1"]).unwrap();
        drop(primary);
    });
    down.assert_event_delay_within("idle client reset", closed.join().unwrap(), MAX_IDLE_CLIENT_RESET_TIME);
    retry_until_success("a write on the promoted replica", SERVER_START_TIMEOUT, || {
        open_session(&lab, PRIMARY_PORT)?.query(UPDATE_SQL)
    });

    for host in BACKEND_HOST_NAMES {
        let log = lab.server_log(host);
        assert!(!log.contains("startup packet"), "{host} logged a broken connection attempt:\n{log}");
    }
}

fn assert_reads_use_both_replicas(lab: &RecipeTestFixture) {
    let replicas = BTreeSet::from(["srv2", "srv3"].map(|host| lab.host_ipv4_address(host).to_string()));
    retry_until_success("reads on both replicas", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let mut sessions =
            (0..4).map(|_| open_session(lab, REPLICAS_PORT)).collect::<io::Result<Vec<_>>>()?;
        let servers = sessions.iter_mut().map(|session| session.query(SERVER_ADDRESS_SQL));
        require_equal(&servers.collect::<io::Result<BTreeSet<_>>>()?, &replicas)
    });
}

/// The primary may only be overloaded, and its clients have no other backend.
fn assert_transaction_survives_a_stalled_check(lab: &RecipeTestFixture) {
    let (mut holder, waiter) = hold_lock(lab);
    lab.cause_backend_failure("postgres", "pg1", || lab.block_health_checks("srv1"));
    std::thread::sleep(MAX_LOCK_RELEASE_TIME);
    holder.query("COMMIT").expect("the only primary lost its session");
    waiter.join().unwrap();
    lab.unblock_health_checks("srv1");
}

/// PostgreSQL keeps running without Patroni, and a replica may be promoted at any time.
fn assert_session_is_closed_if_patroni_refuses_the_check(lab: &RecipeTestFixture) {
    let idle = open_session_on_primary(lab);
    let host = lab.test_bed.host("srv1");
    let chain = "chain input {\ntype filter hook input priority 0\ntcp dport 8008 reject with tcp reset\n}";
    load_nftables_rules(host, &format!("table inet patroni {{\n{chain}\n}}\n")).unwrap();
    wait_until_closed(&idle.stream);
    load_nftables_rules(host, "delete table inet patroni\n").unwrap();
}

/// The server is unreachable when it is marked down, so it misses the balancer's first TCP reset.
fn assert_lock_is_released_after_a_partition(lab: &RecipeTestFixture) {
    let network = &lab.test_bed.cluster.lab;
    let (_holder, waiter) = hold_lock(lab);
    lab.cause_backend_failure("postgres", "pg1", || {
        for balancer in ["lb1", "lb2"] {
            network.partition(balancer, "srv1", SERVICE_SEGMENT).unwrap();
        }
    });
    std::thread::sleep(Duration::from_secs(5));
    assert!(!waiter.is_finished(), "the lock was released during the partition");
    for balancer in ["lb1", "lb2"] {
        network.heal_partition(balancer, "srv1", SERVICE_SEGMENT).unwrap();
    }
    let healed = Instant::now();
    let delay = waiter.join().unwrap().duration_since(healed);
    println!("lock released: {delay:.0?} after the partition ended");
    assert!(delay <= MAX_LOCK_RELEASE_TIME, "the lock was released {delay:?} after the partition ended");
}

/// Locks a row in an idle transaction through the VIP, and returns that session. Also returns a
/// thread that waits for the same row on a direct connection. The thread's result is the time at
/// which it got the lock.
fn hold_lock(lab: &RecipeTestFixture) -> (PostgresSession, JoinHandle<Instant>) {
    let mut holder = open_session_on_primary(lab);
    holder.query(&format!("BEGIN; {UPDATE_SQL}")).unwrap();
    let mut waiting = open_database_session_bypassing_vip(lab).unwrap();
    waiting.stream.set_read_timeout(Some(2 * CLUSTER_STATE_WAIT_TIMEOUT)).unwrap();
    let waiter = std::thread::spawn(move || {
        waiting.query(UPDATE_SQL).expect("the lock was not released");
        Instant::now()
    });
    retry_until_success("the second writer to wait for the lock", CLUSTER_STATE_WAIT_TIMEOUT, || {
        require_equal(
            open_database_session_bypassing_vip(lab)?
                .query("SELECT count(*) FROM pg_locks WHERE NOT granted")?,
            "1",
        )
    });
    (holder, waiter)
}

fn open_session_on_primary(lab: &RecipeTestFixture) -> PostgresSession {
    lab.wait_for_backend_health("postgres", "pg1", "up");
    retry_until_success("a session on the primary", CLUSTER_STATE_WAIT_TIMEOUT, || {
        open_session(lab, PRIMARY_PORT)
    })
}

fn open_session(lab: &RecipeTestFixture, port: u16) -> io::Result<PostgresSession> {
    PostgresSession::open(lab.connect(port)?)
}

fn open_database_session_bypassing_vip(lab: &RecipeTestFixture) -> io::Result<PostgresSession> {
    PostgresSession::open(lab.connect_directly("srv1", PRIMARY_PORT)?)
}

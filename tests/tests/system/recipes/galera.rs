//! Tests the manual's recipe for MariaDB with Galera.

use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_lab::Host;
use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::process::Process;
use komainu_lab::topology::SERVICE_SEGMENT;

use super::fixture::{
    BACKEND_HOST_NAMES, RecipeTestFixture, SERVER_START_TIMEOUT, client_on, code_blocks, require_equal,
    retry_until_success, vip_with_port, wait_until_closed,
};
use super::sql_clients::MysqlSession;

const RECIPE_SECTION_HEADING: &str = "MariaDB";
const MYSQL_PORT: u16 = 3306;
const WRITER_COUNT: usize = 4;
/// Transactions that must commit in each phase of the test.
const TRANSACTIONS_PER_PHASE: usize = 50;

#[test]
#[ignore = "long"]
fn one_galera_node_gets_all_connections_and_health_checks_cause_no_aborted_connects() {
    let mut lab = RecipeTestFixture::new();
    let [_, create_users, server_settings] = &code_blocks(RECIPE_SECTION_HEADING)[..] else {
        panic!("expected the service, the SQL statements and the server settings");
    };
    fs::write(lab.data_dir().join("manual.cnf"), server_settings).unwrap();
    let first = start_node(&lab, "srv1");
    let mut admin = open_database_session_bypassing_vip(&lab, "srv1").unwrap();
    let schema = ["CREATE DATABASE shop", "CREATE TABLE shop.stock (id INT PRIMARY KEY, sold INT)"];
    for statement in create_users.lines().chain(schema).chain(["INSERT INTO shop.stock VALUES (1, 0)"]) {
        admin.query(statement).unwrap();
    }
    drop(admin);
    let _others = ["srv3", "srv2"].map(|host| start_node(&lab, host));
    lab.apply_recipe(RECIPE_SECTION_HEADING);
    lab.test_bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    lab.wait_until_healthy();
    let aborted = aborted_connections(&lab);

    let load = DatabaseWriteWorkload::start(lab.test_bed.client());
    load.wait_for_commits_on_node("srv1");

    drop(first);
    load.wait_for_commits_on_node("srv2");

    let _first = start_node(&lab, "srv1");
    lab.wait_for_backend_health("galera", "db1", "up");
    load.wait_for_commits_on_node("srv2");

    // Cut the power without waiting for flow synchronisation, because under this load the standby
    // never has the newest connections.
    lab.cut_owner_power();
    load.wait_for_commits_on_node("srv2");

    // Block only the health checks. The Galera node keeps running, so it would accept any
    // connection that was wrongly sent to it.
    let idle = lab.connect(MYSQL_PORT).unwrap();
    let _session = MysqlSession::open(idle.try_clone().unwrap()).unwrap();
    lab.block_health_checks("srv2");
    wait_until_closed(&idle);
    load.wait_for_commits_on_node("srv1");
    lab.unblock_health_checks("srv2");
    lab.wait_for_backend_health("galera", "db2", "up");
    load.wait_for_commits_on_node("srv1");
    assert_eq!(
        *load.galera_nodes_in_connection_order.lock().unwrap(),
        ["srv1", "srv2", "srv1"],
        "the nodes that took connections"
    );
    println!("{} transactions committed", load.commits.load(Ordering::Relaxed));
    load.stop_requested.store(true, Ordering::Relaxed);

    // A Galera node that has lost the quorum still accepts logins, but rejects queries.
    for other in ["srv2", "srv3"] {
        lab.test_bed.cluster.lab.partition("srv1", other, SERVICE_SEGMENT).unwrap();
    }
    lab.wait_for_backend_health("galera", "db1", "down");
    retry_until_success("a write in the majority", SERVER_START_TIMEOUT, || {
        run_update_transaction(&mut MysqlSession::open(lab.connect(MYSQL_PORT)?)?)
    });
    println!("writes moved to the majority");

    assert!(aborted.is_empty(), "connections were aborted before any client ran: {aborted:?}");
}

/// Starts a Galera node and waits until it has the cluster's data.
fn start_node(lab: &RecipeTestFixture, host: &str) -> Process {
    let node = lab.start_script(host, "galera.sh", &[]);
    retry_until_success(&format!("{host} to join the Galera cluster"), SERVER_START_TIMEOUT, || {
        require_equal(query_status_variable(lab, host, "wsrep_local_state_comment")?, "Synced")
    });
    node
}

/// Describes the connections that the health checks and the end-to-end probes have aborted.
fn aborted_connections(lab: &RecipeTestFixture) -> Vec<String> {
    let mut aborted = Vec::new();
    // Wait longer than the interval of the balancers' end-to-end probes.
    std::thread::sleep(Duration::from_secs(15));
    for host in BACKEND_HOST_NAMES {
        let connections: u32 = query_status_variable(lab, host, "Connections").unwrap().parse().unwrap();
        assert!(connections >= 10, "{host} got only {connections} connections");
        for counter in ["Aborted_connects", "Aborted_clients"] {
            let count = query_status_variable(lab, host, counter).unwrap();
            if count != "0" {
                aborted.push(format!("{counter} is {count} on {host}"));
            }
        }
    }
    aborted
}

fn open_database_session_bypassing_vip(lab: &RecipeTestFixture, host: &str) -> io::Result<MysqlSession> {
    MysqlSession::open(lab.connect_directly(host, MYSQL_PORT)?)
}

fn query_status_variable(lab: &RecipeTestFixture, host: &str, name: &str) -> io::Result<String> {
    let table = "information_schema.global_status";
    open_database_session_bypassing_vip(lab, host)?
        .query(&format!("SELECT variable_value FROM {table} WHERE variable_name = '{name}'"))
}

fn run_update_transaction(session: &mut MysqlSession) -> io::Result<()> {
    let transaction = ["BEGIN", "UPDATE shop.stock SET sold = sold + 1", "COMMIT"];
    transaction.iter().try_for_each(|statement| session.query(statement).map(drop))
}

/// Clients that update the same row, each time on a new connection.
#[derive(Default)]
struct DatabaseWriteWorkload {
    /// The names of the Galera nodes that accepted new connections, in chronological order.
    /// Consecutive duplicates are removed.
    galera_nodes_in_connection_order: Mutex<Vec<String>>,
    commits: AtomicUsize,
    stop_requested: AtomicBool,
}

impl DatabaseWriteWorkload {
    fn start(client: &Host) -> Arc<DatabaseWriteWorkload> {
        let load = Arc::new(DatabaseWriteWorkload::default());
        for _ in 0..WRITER_COUNT {
            let (load, client) = (load.clone(), client.clone());
            std::thread::spawn(move || {
                while !load.stop_requested.load(Ordering::Relaxed) {
                    // Ignore errors, because writes fail while the active Galera node changes.
                    let _ = load.write_once(&client);
                    std::thread::sleep(Duration::from_millis(40));
                }
            });
        }
        load
    }

    fn write_once(&self, client: &Host) -> io::Result<()> {
        // Hold the lock while connecting, so that the Galera node names are recorded in the order
        // of the connections.
        let mut nodes = self.galera_nodes_in_connection_order.lock().unwrap();
        let mut session = MysqlSession::open(client_on(client, vip_with_port(MYSQL_PORT)).tcp_socket()?)?;
        nodes.push(session.query("SELECT @@wsrep_node_name")?);
        nodes.dedup();
        drop(nodes);
        run_update_transaction(&mut session)?;
        self.commits.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn wait_for_commits_on_node(&self, node: &str) {
        retry_until_success(&format!("connections to {node}"), SERVER_START_TIMEOUT, || {
            require_equal(
                self.galera_nodes_in_connection_order.lock().unwrap().last().map(String::as_str),
                Some(node),
            )
        });
        let goal = self.commits.load(Ordering::Relaxed) + TRANSACTIONS_PER_PHASE;
        retry_until_success(&format!("commits on {node}"), SERVER_START_TIMEOUT, || {
            require_equal(goal.saturating_sub(self.commits.load(Ordering::Relaxed)), 0)
        });
    }
}

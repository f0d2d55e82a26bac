//! Starts the real previous release on the files that this release writes after every kind of change.
//!
//! That release runs as a witness whose peers are down, so it has only its files to go by.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use komainu_cluster::store::{self, Store};
use komainu_config::NodeConfig;
use komainu_config::node::edit::NodeFileEditor;
use komainu_protocol::raft::{RaftId, SnapshotData, StateCopy, StoreWrite};
use komainu_state::State;
use komainu_state::encryption::ClusterKey;
use komainu_state::formats::NEWEST_REPLICATION_FORMAT;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::every_change::{Step, every_kind_of_change};
use crate::nodes::{TestCluster, free_address};
use crate::site::{Site, assert_contains, wait_for};

const PREVIOUS_FORMAT: u8 = NEWEST_REPLICATION_FORMAT - 1;

#[test]
#[ignore = "needs the previous release: make suite NAME=upgrades"]
fn previous_release_reads_the_store_after_every_kind_of_change() {
    for step in every_kind_of_change(&TestCluster::new(3).addresses) {
        println!("{} in a snapshot", step.kind);
        if prevents_downgrade(&step.after) {
            assert_previous_release_rejects(&step.after);
            continue;
        }
        assert_previous_release_reads(&step, snapshot_of(&step.after));
        // The downgrade check replaces a newer command or snapshot with a snapshot of the current state.
        if step.command.encode()[0] <= PREVIOUS_FORMAT && !prevents_downgrade(&step.before) {
            println!("{} in the log", step.kind);
            assert_previous_release_reads(&step, log_of(&step));
        }
    }
}

#[test]
#[ignore = "needs the previous release: make suite NAME=upgrades"]
fn previous_command_reads_and_changes_the_keywords_that_it_knows() {
    let site = Site::start();
    site.run("lb1", 0, "service set web6 dead_backend=keep_if_reachable");
    let run = |line: &str| {
        let mut command = previous_release();
        command
            .env("KOMAINU_NODE", format!("unix:{}", site.nodes[0].socket.display()))
            .env_remove("SUDO_USER");
        let output = command.args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "komainu {line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_contains(&run("export"), &["\"auto\"", "\"keep_if_reachable\""]);
    assert_contains(&run("service set web dead_backend=reset"), &["auto -> reset"]);
    assert_contains(&run("service set web6 dead_backend=keep"), &["keep_if_reachable -> keep"]);
}

fn prevents_downgrade(state: &State) -> bool {
    state.describe_downgrade_obstacle(PREVIOUS_FORMAT).is_some()
}

fn snapshot_of(state: &State) -> StoreWrite {
    let voters: Vec<u64> = state.members.iter().take(3).map(|member| member.raft_id).collect();
    let mut write =
        StoreWrite { seq: 1, raft_id: Some(RaftId(voters[2])), must_fsync: true, ..StoreWrite::default() };
    let hard_state = write.hard_state.get_or_insert_default();
    hard_state.term = 1;
    hard_state.commit = state.index;
    let snapshot = write.snapshot.get_or_insert_default();
    snapshot.data = SnapshotData { cluster_id: voters[0], cluster_state: state.clone() }.encode();
    let metadata = snapshot.mut_metadata();
    metadata.term = 1;
    metadata.index = state.index;
    metadata.mut_conf_state().voters = voters;
    write
}

fn log_of(step: &Step) -> StoreWrite {
    let mut write = snapshot_of(&step.before);
    write.hard_state.get_or_insert_default().commit = step.after.index;
    write.entries.push(Default::default());
    write.entries[0].term = 1;
    write.entries[0].index = step.after.index;
    write.entries[0].data = step.command.encode();
    write
}

/// Returns a directory with the files of a node that has stored `write` and reached `state`.
fn write_store(state: &State, write: &StoreWrite) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path().join("data");
    store::open(&data_dir).unwrap().store.write(write).unwrap();
    let copy = StateCopy { cluster_id: state.members[0].raft_id, state: Arc::new(state.clone()) };
    store::save_last_good_state(&data_dir, &copy).unwrap();
    directory
}

#[test]
#[ignore = "needs the previous release: make suite NAME=upgrades"]
fn downgrade_check_knows_which_units_the_previous_release_accepts() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    for timing in ["lease_ms = 90", "lease_ms = '90ms'", "grace_ms = '1s'", "election_ms = [120, '1s']"] {
        let root = directory.path().display();
        let text = format!(
            "id = 1\nname = 'w'\nrole = 'witness'\ndata_dir = '{root}/data'\nrun_dir = '{root}/run'\n[timing]\n{timing}\n"
        );
        NodeConfig::parse("node.toml", &text).unwrap();
        fs::write(&path, &text).unwrap();
        let output = previous_release().args(["check", "-c"]).arg(&path).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let obstacles = NodeFileEditor::parse(&text).unwrap().units_newer_than(PREVIOUS_FORMAT);
        assert_eq!(said.contains("not a whole number"), !obstacles.is_empty(), "{timing}: {said}");
    }
}

/// The previous release must stop, because it would otherwise lose the part that it does not know.
fn assert_previous_release_rejects(state: &State) {
    let directory = write_store(state, &snapshot_of(state));
    let mut witness = Witness::start(directory.path(), state);
    let exit_status = wait_for("the previous release to stop", || {
        witness.process.try_wait().unwrap().ok_or_else(|| "it is still running".to_owned())
    });
    assert!(!exit_status.success());
    let log = fs::read_to_string(directory.path().join("log")).unwrap();
    assert_contains(&log, &[&format!("format {NEWEST_REPLICATION_FORMAT}"), "the store was not modified"]);
}

fn assert_previous_release_reads(step: &Step, write: StoreWrite) {
    let state = &step.after;
    let directory = write_store(state, &write);
    let started_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let witness = Witness::start(directory.path(), state);
    let status = wait_for("the previous release to apply its log", || {
        let metrics = witness.metrics().unwrap_or_default();
        let status = witness.query("status")?;
        let has_applied = metrics.contains(&format!("komainu_raft_applied_index {}\n", state.index));
        if has_applied { Ok(status) } else { Err(status.to_string()) }
    });
    assert!(!status.to_string().contains("damaged"), "{status}");
    assert_eq!(status["services"].as_array().unwrap().len(), state.services.len());
    let export = witness.query("export").unwrap();
    assert_eq!(export["revision"], state.revision);
    assert_eq!(export["document"], json!(state.export_active_config()));
    // Nodes compare their events to find out whether they have diverged.
    let events = witness.run("events").unwrap();
    let listed = events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    // The node adds its own events, such as a stall of a busy machine.
    let stored = listed.filter(|event| event["at_unix_ms"].as_u64().unwrap() < started_ms);
    let indexes = stored.map(|event| event["index"].as_u64().unwrap());
    assert!(indexes.eq(state.events.iter().map(|event| event.index)), "{events}");
}

/// A daemon of the previous release.
struct Witness {
    process: Child,
    directory: PathBuf,
    metrics: SocketAddr,
}

impl Witness {
    fn start(directory: &Path, state: &State) -> Witness {
        ClusterKey::from_bytes([7; 32]).save(&directory.join("key")).unwrap();
        let [first, second, own] = [0, 1, 2].map(|at| state.members[at].node.address);
        let path = directory.display();
        // The members' ports are not bound yet, so they count as free.
        let metrics =
            std::iter::repeat_with(free_address).find(|free| ![first, second, own].contains(free)).unwrap();
        let node_file = format!(
            "id = 3\nname = 'lb3'\nrole = 'witness'\ndata_dir = '{path}/data'\nrun_dir = '{path}/run'\n\
             [metrics]\nlisten = '{metrics}'\n[cluster]\nlisten = '{own}'\nsecret_file = '{path}/key'\n\
             peer = [{{ id = 1, address = '{first}' }}, {{ id = 2, address = '{second}' }}]\n"
        );
        fs::write(directory.join("node.toml"), node_file).unwrap();
        let mut command = previous_release();
        command.args(["run", "-c"]).arg(directory.join("node.toml"));
        command.stderr(File::create(directory.join("log")).unwrap());
        Witness { process: command.spawn().unwrap(), directory: directory.to_owned(), metrics }
    }

    fn metrics(&self) -> io::Result<String> {
        let mut stream = TcpStream::connect(self.metrics)?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        io::read_to_string(stream)
    }

    fn run(&self, command: &str) -> Result<String, String> {
        let socket = format!("unix:{}/run/admin.sock", self.directory.display());
        let output = previous_release().args([command, "--json", "--node", &socket]).output().unwrap();
        if !output.status.success() {
            return Err(format!("{output:?}\n{}", fs::read_to_string(self.directory.join("log")).unwrap()));
        }
        Ok(String::from_utf8(output.stdout).unwrap())
    }

    fn query(&self, command: &str) -> Result<Value, String> {
        Ok(serde_json::from_str(&self.run(command)?).unwrap())
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn previous_release() -> Command {
    let path = format!("{}/../target/released/{PREVIOUS_FORMAT}/komainu", env!("CARGO_MANIFEST_DIR"));
    assert!(Path::new(&path).is_file(), "{path} is missing: build it with tests/golden/build.sh");
    Command::new(path)
}

//! Writes the golden data of format 9. `make.sh` builds and runs this file inside release 0.8.0, so
//! the output is always what that release wrote. It is not part of the current build.
//!
//! Format 9 added merges, conflicts, lineages, verified certificates, exclusion events and the keys
//! in [`NEW_KEYS`]. On disk, it added retired stores, copies of the state and rotated key files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use komainu_cluster::store::{self, Store};
use komainu_proto::domain::UserRole;
use komainu_protocol::raft::{RaftId, SnapshotData, StateCopy, StoreWrite};
use komainu_state::encryption::ClusterKey;
use komainu_state::keyring::{Keyring, Secret};
use komainu_state::{Change, Command, PasswordHash, State};
use raft::eraftpb::{HardState, Snapshot};
use serde_json::{Value, json};

/// Maps the path of each key to the keywords that the key accepts.
type KeyList = BTreeMap<String, String>;

const WALL_MS: u64 = 1_700_000_000_000;
/// The Raft ID of node 1, which is also the cluster ID.
const RAFT_ID: u64 = 0xa1_0001;

/// Each new key with its value, after an older key that identifies the objects that can hold it.
const NEW_KEYS: [(&str, &str, &str); 6] = [
    ("preempt_delay_ms", "subnets", r#"["10.79.0.0/24"]"#),
    ("backend_dns_max", "passive_checks", "false"),
    ("backend_dns_max", "fail_open", "true"),
    ("retries", "connect_ms", "750"),
    ("voter", "format", "9"),
    ("touched", "skips_revisions", "true"),
];

/// Each part of a saved state, after the part of the state that has the same type.
const SAVED_PARTS: [(&str, &str); 15] = [
    (".history[].document", ".document"),
    (".services[].backends[].admin", ".maintenance[].admin"),
    (".services[].backends[].drain", ".maintenance[].drain"),
    (".pending", ".pending"),
    (".history", ".history"),
    (".events", ".events"),
    (".members", ".members"),
    (".joining", ".joining"),
    (".drained", ".drained"),
    (".certificates", ".certificates"),
    (".account", ".account"),
    (".orders", ".orders"),
    (".users", ".users"),
    (".revoked_certificates", ".revoked_certificates"),
    (".alerts.receivers", ".receivers"),
];

/// Adds the new keys to every object that can hold them.
fn add_new_keys(value: &mut Value) {
    match value {
        Value::Object(object) => {
            object.iter_mut().filter(|(key, _)| *key != "data").for_each(|(_, value)| add_new_keys(value));
            for (sibling, key, value) in NEW_KEYS {
                if object.contains_key(sibling) {
                    object.insert(key.into(), serde_json::from_str(value).unwrap());
                }
            }
        }
        Value::Array(all) => all.iter_mut().for_each(add_new_keys),
        _ => {}
    }
}

/// Collects the path of every key. The contents of `data` are not listed, because a reader may drop them.
fn collect_paths(value: &Value, path: &str, into: &mut KeyList) {
    match value {
        Value::Object(object) => {
            for (key, value) in object {
                let path = format!("{path}.{key}");
                into.entry(path.clone()).or_default();
                if key != "data" {
                    collect_paths(value, &path, into);
                }
            }
        }
        Value::Array(all) => all.iter().for_each(|value| collect_paths(value, &format!("{path}[]"), into)),
        _ => {}
    }
}

/// Gives the path `to` all keys and keywords that `source` has at the path `from`.
fn copy_keys(source: &KeyList, from: &str, into: &mut KeyList, to: &str) {
    let is_inside = |rest: &&str| rest.is_empty() || rest.starts_with(['.', '[']);
    let copied = source.iter().filter_map(|(path, keywords)| {
        Some((format!("{to}{}", path.strip_prefix(from).filter(is_inside)?), keywords.clone()))
    });
    let copied: Vec<_> = copied.collect();
    assert!(!copied.is_empty(), "{from}");
    into.extend(copied);
}

/// Adds the keys and keywords of a saved state at the path `at`.
fn add_saved_state_keys(state_keys: &KeyList, into: &mut KeyList, at: &str) {
    for (from, to) in SAVED_PARTS {
        copy_keys(state_keys, from, into, &format!("{at}{to}"));
    }
}

/// Returns the line that the release wrote for `json`, after checking that it kept every key.
fn written_line(json: &Value, written: &[u8], format: u8, known: &mut KeyList) -> String {
    let again: Value = serde_json::from_slice(&written[1..]).unwrap();
    let (mut before, mut after) = (KeyList::new(), KeyList::new());
    collect_paths(json, "", &mut before);
    collect_paths(&again, "", &mut after);
    let lost: Vec<&String> = before.keys().filter(|key| !after.contains_key(*key)).collect();
    assert!(lost.is_empty(), "{lost:?}");
    collect_paths(&again, "", known);
    assert_eq!(written[0], format);
    format!("{format} {again}\n")
}

/// Formats the list, after checking that it has each new key in every place that can hold the key.
fn format_keys(known: &KeyList) -> String {
    for (sibling, key, _) in NEW_KEYS {
        for parent in known.keys().filter_map(|path| path.strip_suffix(&format!(".{sibling}"))) {
            assert!(known.contains_key(&format!("{parent}.{key}")), "{parent}.{key}");
        }
    }
    known.iter().map(|(path, keywords)| format!("{path} {keywords}").trim_end().to_owned() + "\n").collect()
}

fn with_format_byte(json: &Value) -> Vec<u8> {
    [&[9][..], json.to_string().as_bytes()].concat()
}

/// Returns a state whose only change has added the user `name` at the log index `index`.
fn state_with_user(name: &str, index: u64) -> StateCopy {
    let password = PasswordHash::new("$argon2id$x".to_owned());
    let change = Change::UserAdd { name: name.to_owned(), role: UserRole::Admin, password };
    let mut state = State::default();
    state.advance_past_empty_log_entry(index - 1);
    state
        .apply(index, &Command { id: None, who: "cn=operator".to_owned(), wall_ms: WALL_MS, change })
        .unwrap();
    StateCopy { cluster_id: RAFT_ID, state: Arc::new(state) }
}

/// Writes a retired store, an unmerged state and a last good state, each with another user.
fn make_data_dir(data_dir: &Path) {
    let cluster_state = State::clone(&state_with_user("retired", 2).state);
    let mut snapshot = Snapshot {
        data: SnapshotData { cluster_id: RAFT_ID, cluster_state }.encode(),
        ..Snapshot::default()
    };
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (2, 1);
    meta.mut_conf_state().voters.push(RAFT_ID);
    let write = StoreWrite {
        seq: 1,
        raft_id: Some(RaftId(RAFT_ID)),
        retired_raft_id: Some(RaftId(RAFT_ID)),
        hard_state: Some(HardState { term: 1, vote: RAFT_ID, commit: 2 }),
        snapshot: Some(snapshot),
        unmerged_states: Some(vec![state_with_user("unmerged", 3)]),
        must_fsync: true,
        ..StoreWrite::default()
    };
    store::open(data_dir).unwrap().store.write(&write).unwrap();
    store::save_last_good_state(data_dir, &state_with_user("last", 4)).unwrap();
    fs::remove_file(data_dir.join("reserve")).unwrap();
}

/// Copies the files of `from` without their trailing zeros, and returns their full lengths and names.
fn pack(from: &Path, to: &Path) -> String {
    let (mut list, mut directories) = (Vec::new(), vec![from.to_owned()]);
    while let Some(directory) = directories.pop() {
        for path in fs::read_dir(directory).unwrap().map(|file| file.unwrap().path()) {
            if path.is_dir() {
                directories.push(path);
                continue;
            }
            let (name, bytes) = (path.strip_prefix(from).unwrap(), fs::read(&path).unwrap());
            let used = bytes.iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
            fs::create_dir_all(to.join(name).parent().unwrap()).unwrap();
            fs::write(to.join(name), &bytes[..used]).unwrap();
            list.push(format!("{} {}\n", bytes.len(), name.display()));
        }
    }
    list.sort();
    list.concat()
}

#[test]
fn make() {
    let out =
        PathBuf::from(std::env::var_os("GOLDEN_OUT").expect("GOLDEN_OUT names the directory to write to"));
    let earlier = |name: &str| fs::read_to_string(out.join("..").join(name)).unwrap();
    let write = |name: &str, text: String| fs::write(out.join(name), text).unwrap();
    let read_keys = |name: &str| -> KeyList {
        let text = earlier(name);
        let pairs = text.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
        pairs.map(|(path, keywords)| (path.to_owned(), keywords.to_owned())).collect()
    };
    let extended_command = |format: u8, name: &str| -> Value {
        let (text, prefix) = (earlier(&format!("v{format}/commands.txt")), format!("{name} {format} "));
        let line = text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap();
        let mut json = serde_json::from_str(line).unwrap();
        add_new_keys(&mut json);
        json
    };
    let command = |name: &'static str, change: Value| {
        (name, 9, json!({ "who": "cn=operator", "wall_ms": WALL_MS, "change": { name: change } }))
    };

    let mut state: Value = serde_json::from_str(earlier("v8/state.txt").split_once(' ').unwrap().1).unwrap();
    let certificate = state["certificates"][0].clone();
    let lineage = json!({
        "changes": [11, 12, 13],
        "access_changes": [[{ "role": "ann" }, 11], [{ "password": "ann" }, 12], [{ "membership": 4 }, 13]],
    });
    state["lineage"] = lineage.clone();
    state["removed"] = json!([3]);
    state["line"] = json!(8);
    state["solo"] = json!({ "term": 8, "node": 1, "since_ms": WALL_MS, "who": "cluster", "revision": 3, "touched": true });
    state["pending"]["certificate"] =
        json!({ "new": certificate, "previous": certificate, "order": state["orders"][0] });
    add_new_keys(&mut state);
    let mut saved = json!(State::decode(&with_format_byte(&state)).unwrap().to_saved_state());
    saved["history"] = json!([state["history"][0]]);
    saved["events"] = json!([state["events"][0]]);
    state["conflicts"] =
        json!([{ "id": 5, "node": 2, "wall_ms": WALL_MS, "is_reviewed": true, "state": saved }]);

    let mut state_keys = read_keys("v8/state_keys.txt");
    let written = State::decode(&with_format_byte(&state)).unwrap().encode();
    write("state.txt", written_line(&state, &written, 9, &mut state_keys));
    add_saved_state_keys(&state_keys.clone(), &mut state_keys, ".conflicts[].state");
    write("state_keys.txt", format_keys(&state_keys));

    saved["conflicts"] = state["conflicts"].clone();
    let exclusion = json!({ "node": 1, "backend": 1, "is_excluded": true, "reason": "5 of 5 were refused" });
    let commands = [
        ("apply", 9, extended_command(8, "apply")),
        ("apply_and_verify", 9, extended_command(8, "apply_and_verify")),
        ("service_add", 9, extended_command(8, "service_add")),
        // An earlier release may drop the member's format.
        ("member_put", 1, extended_command(1, "member_put")),
        command("certificate_put_and_verify", json!({ "certificate": certificate, "within_ms": 60_000 })),
        command("backend_exclusion", exclusion),
        command("merge", json!({ "node": 2, "offered": saved, "lineage": lineage })),
        command("conflict_restore", json!({ "id": 5 })),
        command("conflict_discard", json!({ "id": 5 })),
    ];
    let (mut known, mut lines) = (read_keys("v8/command_keys.txt"), String::new());
    for (name, format, json) in commands {
        let command = Command::decode(&with_format_byte(&json)).unwrap();
        lines += &format!("{name} {}", written_line(&json, &command.encode(), format, &mut known));
    }
    add_saved_state_keys(&state_keys, &mut known, ".change.merge.offered");
    copy_keys(&state_keys, ".conflicts", &mut known, ".change.merge.offered.conflicts");
    write("commands.txt", lines);
    write("command_keys.txt", format_keys(&known));

    let data_dir = tempfile::tempdir().unwrap();
    make_data_dir(data_dir.path());
    let _ = fs::remove_dir_all(out.join("store"));
    write("store.txt", pack(data_dir.path(), &out.join("store")));

    let [first, second, third] = [1, 2, 3].map(|byte| Secret([byte; 32]));
    let stored = ClusterKey::from_bytes(first.0).encrypt_stored_secret("golden", b"private key").unwrap();
    write("stored_secret.txt", stored.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n");
    let mut keyring = Keyring::new(first);
    keyring.accept(second, &[]);
    keyring.activate(second);
    keyring.retire_others();
    keyring.accept(third, &[]);
    write("cluster.key", keyring.to_text());
}

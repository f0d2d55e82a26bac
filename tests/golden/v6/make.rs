//! Writes the golden data of format 6. `make.sh` builds and runs this file inside release 0.5.0, so
//! the output is always what that release wrote. It is not part of the current build.
//!
//! It takes the data of earlier formats, adds the fields of format 6, and has the release read and write it.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use komainu_cluster::state::{BackendRole, Command, State};
use komainu_proto::domain::{
    AdminState, Announce, BackendProtocol, BackendTls, CheckType, DeadBackend, Encapsulation, Health,
    HealthCheck, Mode, Protocol, ReplicationRole, Role, Scheduler, Service, TlsProfile, UdpFlows, UserRole,
};
use serde_json::{Map, Value, json};

const WALL_MS: u64 = 1_700_000_000_000;

/// The earlier commands that format 6 extends, each with the newest format that has it.
const EXTENDED_COMMANDS: [(u8, &str); 6] = [
    (5, "apply"),
    (5, "apply_again"),
    (5, "service_add"),
    (4, "certificate_order"),
    (4, "order_progress"),
    (3, "alert_reported"),
];

/// Returns the fields that format 6 added to an object, which is recognised by a key that only it has.
fn additions(object: &Map<String, Value>) -> Value {
    let has = |key| object.contains_key(key);
    if has("scheduler") {
        json!({
            "mode": "tcp", "scheduler": "active_backup", "failback": true, "persistence_ms": 600_000,
            "persistence_prefix": 24, "persistence_prefix6": 64, "track_connections": true,
            "expected_backends": 1, "backend_dns": "db.example.com", "backend_dns_max": 16,
        })
    } else if has("vips") && has("snat") {
        json!({ "withdraw_when_down": true })
    } else if has("rise") {
        json!({
            "kind": "postgresql", "steps": ["send PING", "expect PONG"], "tls": true, "user": "monitor",
            "password": "secret", "database": "shop", "role": "primary", "script": "check", "args": ["-q"],
        })
    } else if has("sorry_page") {
        json!({ "retries": 2 })
    } else if has("base_weight") {
        let role = if object["admin"] == "draining" { "draining" } else { "active" };
        let withdrawn = json!({ "index": 30, "wall_ms": WALL_MS });
        json!({ "role": role, "discovery": { "record": pool_record(), "withdrawn": withdrawn } })
    } else if has("stand_in") {
        json!({ "profile": "shortlived" })
    } else if has("next_ms") {
        json!({ "profile": "shortlived", "error_from_attempt": true })
    } else if has("standing") {
        json!({ "active": [{ "code": "link_down", "subject": "eth0", "severity": "critical", "summary": "eth0 has no link" }] })
    } else if has("diff") && object["index"] == 4 {
        json!({ "warnings": [{
            "path": "group \"web\".preempt_delay_ms", "value": "5000", "reason": "it has no effect without preempt",
            "action": "remove it", "data": { "code": "preempt_delay_unused", "group": "web" },
        }] })
    } else if has("members") && has("history") {
        json!({ "revoked_certificates": [{ "serial": "0A1B", "issuer": "CN=CA", "name": "ann", "wall_ms": WALL_MS, "who": "cn=operator" }] })
    } else {
        Value::Null
    }
}

fn pool_record() -> Value {
    json!({ "endpoint": "203.0.113.1:5432", "priority": 10, "weight": 5 })
}

fn widen(value: &mut Value) {
    match value {
        Value::Object(object) => {
            object.values_mut().for_each(widen);
            if let Value::Object(more) = additions(object) {
                object.extend(more);
            }
        }
        Value::Array(all) => all.iter_mut().for_each(widen),
        _ => {}
    }
}

fn commands() -> Vec<(&'static str, Value)> {
    let mut all = vec![
        ("pool_resolved", json!({ "service": 1, "name": "db.example.com", "records": [pool_record()] })),
        ("pool_drain_expired", json!({ "service": 1, "backends": [2, 3] })),
        ("admin_certificate_revoke", json!({ "serial": "0A1B", "issuer": "CN=CA", "name": "ann" })),
    ];
    // These services use the keywords that `additions` has no place for.
    for kind in [CheckType::Mysql, CheckType::Redis, CheckType::Ldap, CheckType::Script] {
        let health = HealthCheck { kind, role: Some(ReplicationRole::Replica), ..HealthCheck::default() };
        all.push(("service_add", json!({ "service": Service { health, ..Service::default() } })));
    }
    all
}

/// Returns the keywords that this release accepts at a path.
fn words(path: &str) -> Option<String> {
    macro_rules! all {
        ($word:ident) => {
            Some($word::ALL.iter().map(|word| word.as_str()).collect::<Vec<_>>().join(" "))
        };
    }
    let (parent, last) = path.rsplit_once('.')?;
    match last {
        "announce" => all!(Announce),
        "encapsulation" => all!(Encapsulation),
        "mode" => all!(Mode),
        "protocol" => all!(Protocol),
        "scheduler" => all!(Scheduler),
        "dead_backend" => all!(DeadBackend),
        "udp_flows" => all!(UdpFlows),
        "backend_protocol" => all!(BackendProtocol),
        "backend_tls" => all!(BackendTls),
        "tls_profile" => all!(TlsProfile),
        "admin" => all!(AdminState),
        "kind" if parent.ends_with(".health") => all!(CheckType),
        "health" if parent.ends_with("backends[]") || parent.ends_with("verdicts[]") => all!(Health),
        "role" if parent.ends_with(".node") => all!(Role),
        "role" if parent.ends_with(".health") => all!(ReplicationRole),
        "role" if parent.ends_with("backends[]") => {
            let roles = [BackendRole::Standby, BackendRole::Active, BackendRole::Draining];
            Some(roles.map(|role| json!(role).as_str().unwrap().to_owned()).join(" "))
        }
        "role" => all!(UserRole),
        _ => None,
    }
}

/// Collects the path of every key. The contents of `data` depend on the code of the event or warning,
/// and are not listed because a reader may drop them (`ANNOTATION_FIELDS` in `formats.rs`).
fn keys(value: &Value, path: &str, into: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                let path = format!("{path}.{key}");
                into.entry(path.clone()).or_default();
                if key != "data" {
                    keys(value, &path, into);
                }
            }
        }
        Value::Array(all) => all.iter().for_each(|value| keys(value, &format!("{path}[]"), into)),
        _ => {}
    }
}

/// Returns the line that the release wrote for `json`, after checking that it kept every key.
fn kept(json: &Value, written: &[u8], known: &mut BTreeMap<String, String>) -> String {
    let again: Value = serde_json::from_slice(&written[1..]).unwrap();
    let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
    keys(json, "", &mut before);
    keys(&again, "", &mut after);
    let lost: Vec<_> = before.keys().filter(|key| !after.contains_key(*key)).collect();
    assert!(lost.is_empty(), "{lost:?}");
    for key in after.into_keys() {
        known.entry(key).or_default();
    }
    format!("{} {again}\n", written[0])
}

#[test]
fn make() {
    let out =
        PathBuf::from(std::env::var_os("GOLDEN_OUT").expect("GOLDEN_OUT names the directory to write to"));
    let earlier =
        |format: u8, name: &str| fs::read_to_string(out.join(format!("../v{format}/{name}"))).unwrap();
    let before = |name: &str| earlier(5, name);
    let write = |name: &str, text: String| fs::write(out.join(name), text).unwrap();
    let listed = |name: &str| -> BTreeMap<String, String> {
        let text = before(name);
        let line = |line: &str| {
            line.split_once(' ')
                .map_or((line.to_owned(), String::new()), |(k, w)| (k.to_owned(), w.to_owned()))
        };
        text.lines().map(line).collect()
    };
    let line = |(path, before): (String, String)| {
        let words = words(&path).unwrap_or_else(|| before.clone());
        assert!(
            before.split_whitespace().all(|word| words.split(' ').any(|w| w == word)),
            "{path}: {before}; {words}"
        );
        format!("{path} {words}").trim_end().to_owned() + "\n"
    };

    let (mut known, mut lines) = (listed("command_keys.txt"), String::new());
    let mut add = |name: &str, json: Value| {
        let command = Command::decode(&[&[6][..], json.to_string().as_bytes()].concat())
            .unwrap_or_else(|e| panic!("{name}: {e}"));
        lines += &format!("{name} {}", kept(&json, &command.encode(), &mut known));
    };
    for (format, name) in EXTENDED_COMMANDS {
        let text = earlier(format, "commands.txt");
        let json = text.lines().find_map(|line| line.strip_prefix(&format!("{name} {format} "))).unwrap();
        let mut json: Value = serde_json::from_str(json).unwrap();
        widen(&mut json);
        add(name, json);
    }
    for (name, change) in commands() {
        add(name, json!({ "who": "cn=operator", "wall_ms": WALL_MS, "change": { name: change } }));
    }
    write("commands.txt", lines);
    write("command_keys.txt", known.into_iter().map(line).collect());

    let mut known = listed("state_keys.txt");
    let mut json: Value = serde_json::from_str(before("state.txt").split_once(' ').unwrap().1).unwrap();
    widen(&mut json);
    let state = State::decode(&[&[6][..], json.to_string().as_bytes()].concat()).unwrap();
    write("state.txt", kept(&json, &state.encode(), &mut known));
    write("state_keys.txt", known.into_iter().map(line).collect());
}

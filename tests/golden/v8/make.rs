//! Writes the golden data of format 8. `make.sh` builds and runs this file inside release 0.7.0, so
//! the output is always what that release wrote. It is not part of the current build.
//!
//! Format 8 added verified changes, busy backends and the keys in [`NEW_KEYS`]. It also allowed
//! exact paths and suffixes in `paths`, and link-local addresses in `inside_vips`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use komainu_cluster::state::{Command, State};
use komainu_proto::domain::{Document, Group, Http, Service};
use serde_json::{Value, json};

/// Maps the path of each key to the keywords that the key accepts.
type KeyList = BTreeMap<String, String>;

/// Each new key with its value, after an older key that identifies the objects that can hold it.
const NEW_KEYS: [(&str, &str, &str); 6] = [
    ("preempt_delay_ms", "track_required", "true"),
    ("preempt_delay_ms", "track_primary", "true"),
    ("backup", "health_port", "8081"),
    ("paths", "paths_ignore_case", "true"),
    ("health_since_ms", "busy", "true"),
    ("previous", "verify", "true"),
];

/// Adds the new keys to every object that can hold them.
fn add_new_keys(value: &mut Value) {
    match value {
        Value::Object(object) => {
            object.values_mut().for_each(add_new_keys);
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

/// Returns the line that the release wrote for `json`, after checking that it kept every key.
fn written_line(json: &Value, written: &[u8], known: &mut KeyList) -> String {
    let again: Value = serde_json::from_slice(&written[1..]).unwrap();
    let (mut before, mut after) = (KeyList::new(), KeyList::new());
    collect_paths(json, "", &mut before);
    collect_paths(&again, "", &mut after);
    let lost: Vec<&String> = before.keys().filter(|key| !after.contains_key(*key)).collect();
    assert!(lost.is_empty(), "{lost:?}");
    collect_paths(&again, "", known);
    assert_eq!(written[0], 8);
    format!("8 {again}\n")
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
    let command =
        |change: Value| json!({ "who": "cn=operator", "wall_ms": 1_700_000_000_000_u64, "change": change });

    let apply = extended_command(7, "apply");
    let document = &apply["change"]["apply"]["document"];
    let verified = json!({ "document": document, "if_revision": 3, "within_ms": 60_000 });
    let busy = json!({ "backend": 1, "health": "up", "busy": true, "reason": "status 429" });
    // These two commands need format 8 only because of a relaxed rule.
    let http = Http { paths: vec!["=/login".to_owned(), "*.png".to_owned()], ..Http::default() };
    let path_patterns = Service { http: Some(http), ..Service::default() };
    let group = Group { inside_vips: vec!["fe80::1".parse().unwrap()], ..Group::default() };
    let link_local = Document { groups: vec![group], ..Document::default() };
    let commands = [
        ("apply", apply.clone()),
        ("apply_and_verify", command(json!({ "apply_and_verify": verified }))),
        ("service_add", extended_command(6, "service_add")),
        ("backend_add", extended_command(5, "backend_add")),
        ("health", command(json!({ "health": { "verdicts": [busy] } }))),
        ("service_add", command(json!({ "service_add": { "service": path_patterns } }))),
        ("apply", command(json!({ "apply": { "document": link_local } }))),
    ];

    let (mut known, mut lines) = (read_keys("v7/command_keys.txt"), String::new());
    for (name, json) in commands {
        let command = Command::decode(&[&[8][..], json.to_string().as_bytes()].concat()).unwrap();
        lines += &format!("{name} {}", written_line(&json, &command.encode(), &mut known));
    }
    // The configuration of a verified change has the same keys and keywords as that of `apply`.
    for (path, keywords) in known.clone() {
        if let Some(rest) = path.strip_prefix(".change.apply.document") {
            known.insert(format!(".change.apply_and_verify.document{rest}"), keywords);
        }
    }
    write("commands.txt", lines);
    write("command_keys.txt", format_keys(&known));

    let mut known = read_keys("v7/state_keys.txt");
    let mut json: Value = serde_json::from_str(earlier("v7/state.txt").split_once(' ').unwrap().1).unwrap();
    add_new_keys(&mut json);
    let state = State::decode(&[&[8][..], json.to_string().as_bytes()].concat()).unwrap();
    write("state.txt", written_line(&json, &state.encode(), &mut known));
    write("state_keys.txt", format_keys(&known));
}

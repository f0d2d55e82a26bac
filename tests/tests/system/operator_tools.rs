//! Operator tools: the history report, the machine and node views, and shell completion.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::http::send_requests;
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address};
use serde_json::Value;

use crate::cluster::{start_with_lenient_health_checks, wait_until_all_backends_serve};

#[test]
fn history_survives_a_restart_of_every_daemon() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::MostlyIdle);
    let report = |bed: &TestBed, node: &str, more: &[&str]| -> Value {
        bed.cluster.run_cli_and_parse_json(node, &[&["report", "--since", "1h"], more].concat()).unwrap()
    };
    wait_until_all_backends_serve(&bed);
    // Run `komainu report` once to start counting traffic. Later connection counts may be slightly
    // too low. The report subtracts every VIP probe that the balancers sent, even if no owner
    // counted that probe as a connection.
    report(&bed, "lb1", &[]);
    assert_eq!(send_requests(bed.client(), http_address(0), 70, RESPONSE_TIMEOUT).failed, 0);
    bed.backends.get_mut("be2").unwrap().kill();
    bed.cluster.wait_for_backend_health("web", "be2", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.backends.get_mut("be2").unwrap().restart().unwrap();
    bed.cluster.wait_for_backend_health("web", "be2", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let backend = |bed: &TestBed| -> Value {
        let all: Value = bed.cluster.run_cli_and_parse_json("lb1", &["backend", "list", "web"]).unwrap();
        all.as_array().unwrap().iter().find(|b| b["name"] == "be2").unwrap().clone()
    };
    let counted = |bed: &TestBed| {
        let report = report(bed, "lb1", &["--service", "web"]);
        report["services"][0]["traffic"]["connections"].as_u64().unwrap_or(0)
    };
    let before = wait_for("the requests to be counted", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let now = counted(&bed);
        if now >= 60 { Ok(now) } else { Err(now.to_string()) }
    })
    .unwrap();
    let owner = bed.wait_for_owner();
    bed.cluster.terminate(&owner, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let successor = bed.wait_for_owner_other_than(&owner);
    bed.cluster.start(&owner).unwrap();
    for node in [&successor, "wit"] {
        bed.cluster.terminate(node, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        bed.cluster.start(node).unwrap();
    }
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.wait_for_owner();

    assert!(
        counted(&bed) >= before,
        "{} connections counted after the restart, {before} before",
        counted(&bed)
    );
    // The witness has no counters of its own, so it queries the balancers.
    for node in ["lb1", "wit"] {
        let report = report(&bed, node, &[]);
        let find = |list: &str, key: &str, value: &str| {
            let found = report[list].as_array().unwrap().iter().filter(|row| row[key] == value);
            found.cloned().collect::<Vec<_>>()
        };
        let outage = &find("outages", "server", "web/be2")[0];
        assert!(
            outage["times"].as_u64() >= Some(1) && outage["spans"][0]["until_unix_ms"].is_u64(),
            "{outage}"
        );
        let owners: Vec<_> = find("owners", "group", "web").iter().map(|o| o["owner"].clone()).collect();
        let at = owners.iter().position(|o| *o == owner.as_str());
        assert!(at.is_some_and(|at| owners[at..].contains(&successor.as_str().into())), "{owners:?}");
        assert_eq!(find("services", "service", "web").len(), 1, "{node}: {report}");
    }
    let reported_text = bed.cluster.cli_expect_success("lb2", &["report"]).unwrap().stdout;
    assert!(reported_text.contains("web/be2") && reported_text.lines().count() < 50, "{reported_text}");
    let backend = backend(&bed);
    assert!(
        backend["downs_last_day"].as_u64() >= Some(1) && backend["down_ms_last_day"].as_u64() > Some(0),
        "{backend}"
    );
    let shown = |args: &[&str]| bed.cluster.cli_expect_success("lb1", args).unwrap().stdout;
    let events = shown(&["events", "--since", "1h", "-n", "3"]);
    assert_eq!(events.lines().count(), 3, "{events}");
    assert_eq!(shown(&["events", "--since", "59m", "--until", "58m"]), "");

    // Regression test: a backend that was removed while it was down had an outage that never ended.
    bed.backends.get_mut("be3").unwrap().kill();
    bed.cluster.wait_for_backend_health("web", "be3", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.cli_expect_success("lb1", &["backend", "remove", "web/be3"]).unwrap();
    wait_for("the outage to have ended", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let report = report(&bed, "lb1", &["--service", "web"]);
        let outage = report["outages"].as_array().unwrap().iter().find(|o| o["server"] == "web/be3");
        let last = outage.and_then(|outage| outage["spans"].as_array()?.last());
        if last.is_some_and(|span| span["until_unix_ms"].is_u64()) { Ok(()) } else { Err(report.to_string()) }
    })
    .unwrap();
}

/// Regression test: after a balancer was drained, `komainu report` wrongly gave a restart as the
/// reason for the VIP move. After each move, it also counted the balancers' own VIP probes as
/// client connections.
#[test]
fn drained_balancer_hands_over_its_vips_unless_it_is_the_last_balancer() {
    let bed = start_with_lenient_health_checks(TestCpuDemand::MostlyIdle);
    let report =
        || -> Value { bed.cluster.run_cli_and_parse_json("lb1", &["report", "--service", "web"]).unwrap() };
    let connections = |report: &Value| report["services"][0]["traffic"]["connections"].as_u64().unwrap_or(0);
    let before = connections(&report());
    let first = bed.wait_for_owner();
    let drained = bed.cluster.cli_expect_success("wit", &["node", "drain", &first]).unwrap();
    assert_eq!(drained.stderr, "");
    let second = bed.wait_for_owner_other_than(&first);
    // Wait until the new owner's connection counters include VIP probes from the drained balancer.
    // Do not run `komainu report` during this wait.
    wait_for("the VIP probes to be counted", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status =
            bed.cluster.run_cli_and_parse_json::<Value>(&second, &["service", "show", "web"]).unwrap();
        let new: u64 =
            status["backends"].as_array().unwrap().iter().filter_map(|b| b["new_flows"].as_u64()).sum();
        if new >= 6 { Ok(()) } else { Err(status.to_string()) }
    })
    .unwrap();

    let last = bed.cluster.cli_expect_success("wit", &["node", "drain", &second]).unwrap();
    assert!(last.stderr.contains(&format!("so {second} keeps forwarding")), "{last:?}");
    assert_eq!(send_requests(bed.client(), http_address(0), 30, RESPONSE_TIMEOUT).failed, 0);
    bed.cluster.cli_expect_success("wit", &["node", "enable", &first]).unwrap();
    bed.wait_for_owner_other_than(&second);
    let report = wait_for("only client connections to be counted", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let report = report();
        // Allow the connection count to be slightly off. VIP probes may be in flight when the
        // counters are read, or may be lost while the VIP moves.
        if connections(&report).abs_diff(before + 30) <= 3 { Ok(report) } else { Err(report.to_string()) }
    })
    .unwrap();
    let reasons: Vec<&Value> =
        report["owners"].as_array().unwrap().iter().map(|owner| &owner["why"]).collect();
    for node in [first, second] {
        assert!(reasons.contains(&&format!("{node} is drained").into()), "{reasons:?}");
    }
}

/// Returns the bash completions for the last of `words`.
fn bash_completions(bed: &TestBed, words: &str) -> String {
    let (path, socket) = (bed.cluster.binary(), bed.cluster.lab.dir().join("lb1/run/admin.sock"));
    let script = format!(
        "source <(komainu completions bash); COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); COMP_TYPE=9
         _clap_complete_komainu komainu \"${{COMP_WORDS[COMP_CWORD]}}\"; echo \"${{COMPREPLY[@]}}\""
    );
    let programs =
        format!("{}:{}", path.parent().unwrap_or(Path::new("")).display(), std::env::var("PATH").unwrap());
    let mut bash = Command::new("bash");
    bash.args(["-c", &script])
        .env("PATH", programs)
        .env("KOMAINU_NODE", format!("unix:{}", socket.display()));
    let output = bash.output().unwrap();
    String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap()
}

#[test]
fn cli_shows_machines_and_nodes_and_completes_in_the_shell() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::MostlyIdle);
    let address = bed.host("be1").ipv4_address(SERVICE_SEGMENT).to_string();
    let machine = |bed: &TestBed| -> Value {
        bed.cluster.run_cli_and_parse_json("wit", &["machine", "show", &address]).unwrap()
    };
    let found = machine(&bed);
    assert!(found["backends"].as_array().unwrap().len() >= 3 && found["can_be_stopped"] == false, "{found}");
    bed.cluster.cli_expect_success("wit", &["backend", "drain", &address, "--wait"]).unwrap();
    // Retry, because `machine show` treats a backend machine as still needed if the owner does not
    // report its counters in time.
    let found = wait_for("the owner's counters", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let found = machine(&bed);
        let is_unknown = found["backends"].as_array().unwrap().iter().any(|b| b["counters_known"] == false);
        if is_unknown { Err(found.to_string()) } else { Ok(found) }
    })
    .unwrap();
    assert_eq!(found["can_be_stopped"], true, "{found}");
    assert!(found["backends"][0]["backend"]["admin_since_unix_ms"].is_u64(), "{found}");
    let unknown = bed.cluster.run_cli_on_node("wit", &["machine", "show", "198.51.100.77"]).unwrap();
    assert!(unknown.status.code() == Some(1) && unknown.stderr.contains("does not exist"), "{unknown:?}");

    for name in ["lb1", "lb2"] {
        let node = wait_for("the node to report nothing missing", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let node: Value =
                bed.cluster.run_cli_and_parse_json("wit", &["node", "show", name, "--log", "200"]).unwrap();
            if node["lacks"] == serde_json::json!([]) { Ok(node) } else { Err(node.to_string()) }
        })
        .unwrap();
        assert!(node["node"]["name"] == name && node["node"]["uptime_ms"].as_u64() > Some(0), "{node}");
        assert!(node["machine"]["processors"].as_u64() > Some(0), "{node}");
        assert!(
            node["traffic"][0]["network"] == "service" && node["traffic"][1]["network"] == "cluster",
            "{node}"
        );
        let log = node["log"].as_array().unwrap();
        assert!(
            log.iter().any(|line| line["text"].as_str().unwrap().contains("eligible to own VIP groups")),
            "{log:?}"
        );
    }
    let node = |bed: &TestBed, name: &str| {
        bed.cluster.cli_expect_success("wit", &["node", "show", name]).unwrap().stdout
    };
    assert!(node(&bed, "3").contains("witness, only votes"));

    for (words, expected) in [
        ("komainu backend drain web/", "web/be1 web/be2 web/be3"),
        ("komainu switchover web --to lb", "lb1 lb2"),
        ("komainu status --service talk", "talk talk6"),
    ] {
        // Shell completion offers no names if the node does not respond within a second.
        let offered = wait_for("names to be offered", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let offered = bash_completions(&bed, words);
            if offered.trim().is_empty() { Err(format!("none for {words:?}")) } else { Ok(offered) }
        })
        .unwrap();
        assert_eq!(offered.trim(), expected, "{words}");
    }
    assert!(bash_completions(&bed, "komainu sw").contains("switchover"));

    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    bed.cluster.sigkill(&other);
    wait_for("the killed node to be shown as unreachable", Duration::from_secs(30), || {
        let shown = node(&bed, &other);
        if shown.contains("no details are available: the node is unreachable") { Ok(()) } else { Err(shown) }
    })
    .unwrap();
}

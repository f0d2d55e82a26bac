//! Backends that are configured by DNS name and follow its address changes.

use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::{TestBed, TestCpuDemand, vip, with_tolerant_health_checks};
use serde_json::Value;

const BACKEND_HOST_NAME: &str = "app.example";

/// Makes the balancers use a private hosts file instead of `/etc/hosts`, and returns its path.
fn use_private_hosts_file(bed: &mut TestBed) -> PathBuf {
    let dir = bed.cluster.lab.dir().to_owned();
    let (hosts, program) = (dir.join("hosts"), dir.join("komainu-with-names"));
    fs::write(&hosts, "").unwrap();
    let text = format!(
        "#!/bin/sh\nexec unshare --mount --propagation private sh -c 'mount --bind {} /etc/hosts && exec \"$0\" \"$@\"' {} \"$@\"\n",
        hosts.display(),
        bed.cluster.binary().display()
    );
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    for node in ["lb1", "lb2"] {
        bed.cluster.set_node_binary(node, Some(program.clone()));
    }
    hosts
}

/// Returns the address of a backend, or an error if the backend is not up.
fn backend_address(bed: &TestBed, server: &str) -> Result<IpAddr, String> {
    let status: Value = bed.cluster.run_cli_and_parse_json("lb1", &["status"]).map_err(|e| e.to_string())?;
    let all = status["services"][0]["backends"].as_array().ok_or("no backends")?;
    let found = all.iter().find(|b| b["name"] == server).ok_or("no such backend")?;
    let address = found["address"].as_str().and_then(|at| at.parse().ok());
    address.filter(|_| found["health"] == "up").ok_or_else(|| found.to_string())
}

fn wait_for_backend_address(bed: &TestBed, server: &str, address: IpAddr) {
    wait_for(&format!("{server} to serve at {address}"), CLUSTER_STATE_WAIT_TIMEOUT * 2, || {
        match backend_address(bed, server)? {
            at if at == address => Ok(()),
            at => Err(format!("the backend is at {at}")),
        }
    })
    .unwrap();
}

#[test]
fn backends_follow_their_dns_name_and_keep_their_address_if_it_does_not_resolve() {
    let mut bed = TestBed::new_stopped(
        TestCpuDemand::Shared,
        StandardTopology { service_segment_backend_count: 4, ..StandardTopology::default() },
    );
    let hosts = use_private_hosts_file(&mut bed);
    let resolve_to = |all: &[IpAddr]| {
        let lines: String = all.iter().map(|address| format!("{address} {BACKEND_HOST_NAME}\n")).collect();
        fs::write(&hosts, lines).unwrap();
    };
    let [first, second, third, fourth] =
        ["be1", "be2", "be3", "be4"].map(|name| bed.host(name).ipv4_address(SERVICE_SEGMENT));
    bed.start_nodes();
    let lab = &bed.cluster.lab;
    // All backends use the same DNS name.
    let document = |servers: &[(&str, IpAddr)]| {
        let mut service = standard::standard_service(lab, "app", vip(0), 80, "tcp", "nat", BACKEND_HTTP_PORT);
        service.backends =
            servers.iter().map(|(name, at)| ((*name).to_owned(), (*at, BACKEND_HTTP_PORT).into())).collect();
        let text = ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(with_tolerant_health_checks(service))
            .to_toml();
        let named = |text: String, (_, at): &(&str, IpAddr)| {
            text.replace(&format!("\"{at}\""), &format!("\"{BACKEND_HOST_NAME}\""))
        };
        servers.iter().fold(text, named)
    };
    let alone = document(&[("old", first)]);

    let refused = bed.cluster.try_apply_config("lb1", &alone).unwrap();
    assert!(!refused.status.success() && refused.stderr.contains(BACKEND_HOST_NAME), "{refused:?}");
    resolve_to(&[first]);
    bed.cluster.try_apply_config("lb1", &alone).unwrap().require_success("apply").unwrap();
    let revision = bed.cluster.status("lb1").unwrap().cluster.revision.to_string();
    wait_for_backend_address(&bed, "old", first);
    // Applying the same configuration again must change nothing, even if the backend's DNS name now
    // resolves to more addresses.
    resolve_to(&[second, first]);
    let again = bed.cluster.try_apply_config("lb2", &alone).unwrap().require_success("apply").unwrap();
    assert!(again.stdout.contains("nothing"), "{again:?}");
    // Regression test: a new backend shared a DNS name with an existing backend and was listed
    // first. The new backend then took the existing backend's IP address.
    let both = document(&[("new", second), ("old", first)]);
    bed.cluster.try_apply_config("lb1", &both).unwrap().require_success("apply").unwrap();
    wait_for_backend_address(&bed, "new", second);
    wait_for_backend_address(&bed, "old", first);

    resolve_to(&[]);
    wait_for("a warning about the unresolvable name", CLUSTER_STATE_WAIT_TIMEOUT * 2, || {
        let notices = bed.cluster.status("lb2").map_err(|e| e.to_string())?.notices;
        let about =
            notices.iter().any(|n| n.contains(BACKEND_HOST_NAME) && n.contains(&format!("stays at {first}")));
        if about { Ok(()) } else { Err(format!("{notices:?}")) }
    })
    .unwrap();
    wait_for_backend_address(&bed, "old", first);

    // Regression test: when several addresses changed, only one backend was updated every ten
    // seconds.
    resolve_to(&[third, fourth]);
    let moved =
        || ["new", "old"].iter().filter(|s| backend_address(&bed, s).is_ok_and(|at| at > second)).count();
    let some = || if moved() > 0 { Ok(()) } else { Err("no backend has moved".to_owned()) };
    wait_for("a backend to move", CLUSTER_STATE_WAIT_TIMEOUT * 2, some).unwrap();
    let all = || if moved() == 2 { Ok(()) } else { Err("only one backend has moved".to_owned()) };
    wait_for("the second backend to move too", Duration::from_secs(7), all).unwrap();
    let now = backend_address(&bed, "old").unwrap();
    let exported = bed.cluster.cli_expect_success("lb1", &["export"]).unwrap().stdout;
    assert!(exported.contains(&format!("dns_name = \"{BACKEND_HOST_NAME}\"")), "{exported}");
    bed.cluster
        .try_apply_config("lb1", &exported)
        .unwrap()
        .require_success("apply the exported configuration")
        .unwrap();
    // Regression test: restoring an older revision also restored the outdated address.
    bed.cluster.cli_expect_success("lb1", &["restore", &revision]).unwrap();
    let restored = bed.cluster.cli_expect_success("lb1", &["export"]).unwrap().stdout;
    assert!(restored.contains(&now.to_string()) && !restored.contains(&first.to_string()), "{restored}");
}

//! The review of a change: who may point a balancer at a node, what a dry run sends, and whether
//! `komainu check -f` agrees with `komainu apply`.

mod fixture;
mod ineffective_settings;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::process::is_monitor;
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use serde_json::{Value, json};

use self::fixture::{Fixture, PROGRAM_PORT, config};

/// A health check that sends data to whatever listens at a backend's address.
const SENDING_CHECK: &str = "health = { type = \"tcp\", steps = [\"send hello\", \"expect never\"] }";
/// A check that passes on a lab backend, so that a changed check is tried.
const WORKING_SERVICE: &str = "mode = \"tcp\"\nhealth = { type = \"none\" }\n\
                               backend = [{ name = \"be1\", address = \"192.0.2.11\", port = 8080 }]";

fn service_with_backend(address: &str, more: &str) -> String {
    format!(
        "mode = \"tcp\"\n{more}\nbackend = [{{ name = \"b\", address = \"{address}\", port = {PROGRAM_PORT} }}]"
    )
}

fn service_with_auth_url(url: &str) -> String {
    format!("{}\nhttp = {{ auth_url = \"{url}\" }}", WORKING_SERVICE.replace("\"tcp\"", "\"http\""))
}

#[test]
fn refused_changes_and_their_dry_runs_send_nothing() {
    let mut site = Fixture::start();
    let address = |host: &str, segment| site.bed.host(host).ipv4_address(segment).to_string();
    let (lb2, be1) = (address("lb2", SERVICE_SEGMENT), address("be1", SERVICE_SEGMENT));
    let mut on_nodes = vec!["127.0.0.1".to_owned(), address("lb1", SERVICE_SEGMENT), lb2.clone()];
    on_nodes.extend([
        address("lb2", CLUSTER_SEGMENT),
        address("wit", CLUSTER_SEGMENT),
        "203.0.113.77".to_owned(),
    ]);
    site.bed.host("lb2").add_address(CLUSTER_SEGMENT, [203, 0, 113, 77].into(), 32).unwrap();
    site.set_hosts(&[("node.test", &lb2), ("inner.test", "127.0.0.1"), ("server.test", &be1)]);
    site.apply("admin", &config(WORKING_SERVICE), false).expect(200, "");

    let mut refused: Vec<String> =
        on_nodes.iter().map(|at| service_with_backend(at, SENDING_CHECK)).collect();
    refused.push(service_with_backend("node.test", SENDING_CHECK));
    refused.push(service_with_auth_url(&format!("http://{lb2}:{PROGRAM_PORT}/")));
    refused.push(service_with_auth_url(&format!("http://127.0.0.1:{PROGRAM_PORT}/")));
    refused.push(service_with_auth_url(&format!("http://server.test:{PROGRAM_PORT}/")));
    for name in ["node.test", "inner.test"] {
        refused.push(format!("mode = \"tcp\"\n{SENDING_CHECK}\nbackend_dns = \"{name}:{PROGRAM_PORT}\""));
        refused.extend(
            ["http", "https"]
                .map(|scheme| service_with_auth_url(&format!("{scheme}://{name}:{PROGRAM_PORT}/"))),
        );
    }
    for service in &refused {
        for is_dry_run in [true, false] {
            site.apply("operator", &config(service), is_dry_run).expect(403, "needs admin");
        }
        assert_ne!(site.apply("viewer", &config(service), true).status, 403, "{service}");
    }
    let backend = json!({ "name": "b", "address": lb2, "port": PROGRAM_PORT });
    site.call("operator", "BackendAdd", &json!({ "service": "app", "backend": backend }))
        .expect(403, "needs admin");
    let directory = json!({ "directory": format!("https://inner.test:{PROGRAM_PORT}/directory") });
    site.call("operator", "CertificateAccountSet", &directory).expect(403, "needs admin");
    for service in [service_with_auth_url("https://server.test/"), service_with_backend("server.test", "")] {
        site.apply("operator", &config(&service), true).expect(200, "");
    }

    // The dry run of a viewer neither resolves a name nor probes for an address.
    site.take_dns_queries();
    let named = config(&service_with_backend("unknown.test", ""));
    let diff = site.apply("viewer", &named, true).expect(200, "unknown.test");
    assert!(!diff.contains("198.18."), "{diff}");
    let taken = config(WORKING_SERVICE).replace("\"192.0.2.101\"", "\"192.0.2.12\"");
    site.apply("viewer", &taken, true).expect(200, "");
    assert_eq!((site.take_dns_queries(), site.take_connections()), (0, 0));
    // The same dry runs of an admin do send something.
    site.apply("admin", &named, true).expect(400, "cannot be resolved");
    site.apply("admin", &taken, true).expect(400, "in use by another host");
    site.apply("admin", &taken, false).expect(400, "in use by another host");
    site.apply("admin", &config(&refused[0]), true).expect(200, "health_check_fails");
    assert!(site.take_dns_queries() > 0 && site.take_connections() > 0);

    // Five other calls have a dry run. Those of a drain and of a list name no address to which a node could send.
    let schemas = site.schemas();
    let with_dry_run =
        schemas.as_object().unwrap().iter().filter(|(_, s)| s["properties"]["dry_run"].is_object());
    assert_eq!(
        with_dry_run.map(|(name, _)| name).collect::<Vec<_>>(),
        [
            "AddressListChangeRequest",
            "AddressListDeleteRequest",
            "ApplyRequest",
            "BackendDrainRequest",
            "ManagedServicesSetRequest",
            "RestoreRequest"
        ]
    );
    let rarely = SENDING_CHECK.replace(" }", ", interval_ms = 3600000, timeout_ms = 100 }");
    site.apply("admin", &config(&service_with_backend(&lb2, &rarely)), false).expect(200, "");
    let mut export: Value =
        serde_json::from_str(&site.call("admin", "Export", &json!({})).expect(200, "")).unwrap();
    let mut managed = export["document"]["services"][0].take();
    (managed["name"], managed["group"], managed["vip"]) =
        (json!("other"), json!("apps"), json!("192.0.2.110"));
    let group = "[[group]]\nname = \"apps\"\nvips = [\"192.0.2.110\"]\nsnat = [\"192.0.2.109\"]\nmanaged_by = \"ansible\"\n";
    site.apply("admin", &(config(WORKING_SERVICE) + group), false).expect(200, "");
    for dry_run in [true, false] {
        let request = json!({ "group": "apps", "document": { "services": [managed] }, "dry_run": dry_run });
        site.call("operator", "ManagedServicesSet", &request).expect(403, "needs admin");
        site.call("operator", "Restore", &json!({ "revision": 2, "dry_run": dry_run }))
            .expect(403, "needs admin");
    }

    // The addresses of a node stay known while it is down.
    site.bed.cluster.terminate("lb2", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    site.apply("operator", &config(&service_with_backend(&lb2, "")), true).expect(403, "needs admin");
}

/// Returns a value that differs from `current`, for a property of the OpenAPI description.
fn other_value(schema: &Value, current: &Value) -> Option<Value> {
    match schema["type"].as_str()? {
        "boolean" => Some((current != true).into()),
        "integer" => Some((current.as_u64().unwrap_or(1000) + 1).into()),
        "string" => Some("192.0.2.9".into()),
        _ => (schema["items"]["type"] == "string").then(|| json!(["192.0.2.9"])),
    }
}

#[test]
fn only_an_admin_changes_a_service_that_points_at_a_node() {
    let site = Fixture::start();
    let local =
        service_with_backend("127.0.0.1", "allow = [\"192.0.2.0/24\"]\nhttp = { paths = [\"/public\"] }");
    let local = config(&local.replace("\"tcp\"", "\"http\""));
    site.apply("admin", &local, false).expect(200, "");

    let export: Value =
        serde_json::from_str(&site.call("operator", "Export", &json!({})).expect(200, "")).unwrap();
    let (schemas, mut refused) = (site.schemas(), 0);
    for (table, path) in
        [("Service", ""), ("Http", "/http"), ("HealthCheck", "/health"), ("Backend", "/backends/0")]
    {
        for (key, schema) in schemas[table]["properties"].as_object().unwrap() {
            let mut document = export["document"].clone();
            let value = &mut document.pointer_mut(&format!("/services/0{path}")).unwrap()[key];
            let Some(other) = other_value(schema, value) else { continue };
            *value = other;
            let response = site.call("operator", "Apply", &json!({ "document": document }));
            // Status 400 means that the value cannot be read as this key's type.
            assert!([400, 403].contains(&response.status), "{table}.{key}: {response:?}");
            refused += usize::from(response.status == 403);
        }
    }
    assert!(refused > 60, "only {refused} keys were refused");
    let backend = json!({ "name": "be1", "address": "192.0.2.11", "port": 8080 });
    for (call, request) in [
        ("BackendAdd", json!({ "service": "app", "backend": backend })),
        ("BackendSetWeight", json!({ "service": "app", "backend": "b", "weight": 5 })),
        ("BackendRemove", json!({ "service": "app", "backend": "b" })),
        ("ServiceRemove", json!({ "service": "app" })),
    ] {
        site.call("operator", call, &request).expect(403, "needs admin");
    }
    for setting in ["local = true", "local_ports = [\"tcp/22\"]", "track = [{ type = \"tcp\", port = 22 }]"] {
        site.apply("operator", &local.replace("snat =", &format!("{setting}\nsnat =")), true)
            .expect(403, "needs admin");
    }

    // Draining, enabling and changes to other services stay open to operators.
    let drain = json!({ "service": "app", "backend": "b", "admin": "draining" });
    site.call("operator", "BackendSetAdmin", &drain).expect(200, "\"applied\":true");
    site.apply("operator", &local.replace("name = \"b\"", "name = \"b\", admin = \"enabled\""), false)
        .expect(200, "\"applied\":true");
    let other = format!(
        "[[service]]\nname = \"other\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 81\n{WORKING_SERVICE}"
    );
    site.apply("operator", &format!("{local}{other}"), false).expect(200, "\"applied\":true");

    // Only the monitor inherits the daemon's shared memory.
    let daemon = site.bed.cluster.node_process("lb1").pid();
    let children = wait_for("HAProxy and the monitor", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let of_daemon = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| {
                status.contains(&format!("\nPPid:\t{daemon}\n"))
                    && (status.contains("\thaproxy\n") || is_monitor(*pid))
            })
        };
        let pids =
            fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let children: Vec<i32> = pids.filter(of_daemon).collect();
        if children.len() > 1 { Ok(children) } else { Err(format!("{children:?}")) }
    });
    let (monitors, proxies): (Vec<i32>, Vec<i32>) =
        children.unwrap().into_iter().partition(|pid| is_monitor(*pid));
    let shared = shared_memory_inodes(monitors[0]);
    assert_eq!(shared.len(), 2, "the monitor lacks the liveness lock or the route deadline");
    assert!(
        proxies.into_iter().all(|pid| shared_memory_inodes(pid).is_disjoint(&shared)),
        "HAProxy has the shared memory"
    );
}

/// Returns the inodes of a process's open files that have the names of the daemon's shared memory.
/// The names alone are not enough, because the proxy's routing table is also called `komainu-routes`.
fn shared_memory_inodes(pid: i32) -> BTreeSet<u64> {
    let inode = |fd: fs::DirEntry| {
        let name = fs::read_link(fd.path()).ok()?.display().to_string();
        let is_shared = name.contains("komainu-liveness") || name.contains("komainu-routes");
        fs::metadata(fd.path()).ok().filter(|_| is_shared).map(|file| file.ino())
    };
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().filter_map(inode).collect()
}

#[test]
fn later_dns_records_point_only_the_services_of_an_admin_at_a_node() {
    let site = Fixture::start();
    let lb2 = site.bed.host("lb2").ipv4_address(SERVICE_SEGMENT).to_string();
    let service = |name: &str, port: u16, settings: &str| {
        format!(
            "[[service]]\nname = \"{name}\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = {port}\n{settings}\n"
        )
    };
    let pool = |name: &str, port: u16| format!("mode = \"tcp\"\nbackend_dns = \"{name}:{port}\"");
    site.set_hosts(&[("pool.test", "192.0.2.11"), ("moving.test", "192.0.2.11"), ("nodes.test", &lb2)]);
    let of_operator = config(&pool("pool.test", PROGRAM_PORT))
        + &service("named", 81, &service_with_backend("moving.test", ""));
    site.apply("operator", &of_operator, false).expect(200, "");
    let wait = |what: &str, is_reached: &dyn Fn(&komainu_lab::cluster::Status) -> bool| {
        wait_for(what, CLUSTER_STATE_WAIT_TIMEOUT * 2, || {
            let status = site.bed.cluster.status("lb1").map_err(|error| error.to_string())?;
            if is_reached(&status) { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .unwrap();
    };
    wait("the pool to fill", &|status| {
        status.backend("app", &format!("dns-192.0.2.11-{PROGRAM_PORT}")).is_some()
    });

    site.set_hosts(&[("pool.test", &lb2), ("moving.test", &lb2), ("nodes.test", &lb2)]);
    wait("the records to be rejected", &|status| {
        status.has_warning("backend_pool_unresolved") && status.has_warning("backend_name_unusable")
    });
    // An admin's change approves its own new pool, but not the names of the other services.
    let of_admin = of_operator + &service("local", 82, &pool("nodes.test", 9));
    site.apply("admin", &of_admin, false).expect(200, "");
    wait("the admin's pool to fill", &|status| status.backend("local", &format!("dns-{lb2}-9")).is_some());
    site.apply("operator", &of_admin.replace("port = 82", "port = 83"), false).expect(403, "needs admin");
    assert!(!site.call("viewer", "Export", &json!({})).expect(200, "").contains(&lb2));
    assert_eq!(site.take_connections(), 0);
}

#[test]
fn check_and_apply_agree_on_every_key() {
    let site = Fixture::start();
    let http = |table: &str, line: &str| {
        let backend = "backend = [{ name = \"be1\", address = \"192.0.2.11\", port = 8080 }]";
        config(&format!("mode = \"http\"\n{backend}\n{table}\n{line}"))
    };
    let services = (1..=2049).map(|n| format!("[[service]]\nname = \"s{n}\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = {}\nmode = \"nat\"\n", 100 + n));
    let invalid = [
        config(WORKING_SERVICE) + &services.collect::<String>(),
        http("[service.health]", "type = \"tcp\"\nsteps = [\"expect-regex (unclosed\"]"),
        http("[service.http]", "haproxy = [\"stats enable\"]"),
        http("[service.http]", "haproxy = [\"http-request set-timeout tunnel 2x\"]"),
    ];
    let mut examples = invalid.to_vec();
    let schemas = site.schemas();
    for (name, table) in
        [("Service", ""), ("Http", "[service.http]"), ("HealthCheck", "[service.health]\ntype = \"http\"")]
    {
        examples.extend(schemas[name]["properties"].as_object().unwrap().iter().filter_map(
            |(key, schema)| {
                let value = other_value(schema, &Value::Null)?
                    .to_string()
                    .replace("192.0.2.9", "(unclosed")
                    .replace("1001", "0");
                Some(http(table, &format!("{key} = {value}")))
            },
        ));
    }
    let (file, mut rejected) = (site.dir.join("check.toml"), 0);
    for text in &examples {
        fs::write(&file, text).unwrap();
        let check = site
            .bed
            .cluster
            .run_offline_cli_command("lb1", &["check", "-f", file.to_str().unwrap()])
            .unwrap();
        let apply = site.apply("admin", text, true);
        let shown = format!("{}\n{}\n{apply:?}", &text[..text.len().min(600)], check.stdout);
        // A service that terminates TLS needs one of the cluster's certificates.
        let is_valid = apply.status == 200
            || (text.contains("[service.http]\ntls = true") && apply.body.contains("certificate"));
        assert_eq!(check.status.success(), is_valid, "{shown}");
        assert_eq!(check.stdout.contains("needs a cluster"), is_valid, "{shown}");
        assert!(!(is_valid && invalid.contains(text)), "{shown}");
        rejected += usize::from(!is_valid);
    }
    assert!(rejected > 40 && rejected < examples.len(), "{rejected} of {} were rejected", examples.len());

    // `komainu check` warns about every script of root that another user can replace.
    let (dir, script, node_file) =
        (site.dir.join("hooks"), site.dir.join("hooks/run"), site.dir.join("node.toml"));
    fs::create_dir(&dir).unwrap();
    fs::write(&script, "#!/bin/sh\n").unwrap();
    let scripts = format!(
        "[hooks]\non_gain = {script:?}\n[owner_hook]\nprogram = {script:?}\n[acme]\ndns_command = {script:?}\n"
    );
    fs::write(&node_file, fs::read_to_string(site.bed.cluster.node_file_path("lb1")).unwrap() + &scripts)
        .unwrap();
    for (owner, mode, dir_mode, warnings) in
        [(0, 0o755, 0o755, 0), (0, 0o775, 0o755, 3), (0, 0o755, 0o777, 3), (1234, 0o755, 0o755, 3)]
    {
        std::os::unix::fs::chown(&script, Some(owner), None).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(mode)).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(dir_mode)).unwrap();
        let output = site
            .bed
            .cluster
            .run_offline_cli_command("lb1", &["check", "-c", node_file.to_str().unwrap()])
            .unwrap();
        assert_eq!(output.stdout.matches("other users can change").count(), warnings, "{output:?}");
    }
}

//! Address lists in the keys that only the proxy evaluates.

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::address_list::{load, unrelated_networks};
use komainu_tests::kit::{Connection, Request};
use komainu_tests::{TestBed, http_service, vip, with_tolerant_health_checks};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const HTTP_PORT: u16 = 82;
const TCP_PORT: u16 = 83;
const STAFF_PORT: u16 = 84;
const ACCESS: &str = "allow = [\"@country\", \"203.0.113.129\"]\ndeny = [\"@abuse\", \"203.0.113.64/26\"]";
const USER: &str =
    "anna:$6$k$Y5zPZ4RSPI/O7CNlcQn4JUjMmLn0yTh7VtXp01ZnbwyxPQoLOidkPlsg2ijEukEs.xUdIDybBhCMCXGRegGmE0";
const VISITOR: &str = "203.0.113.7";
const COLLEAGUE: &str = "203.0.113.8";

/// Starts sites behind a CDN, whose part the client host plays.
fn start() -> TestBed {
    let topology = StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() };
    let mut bed = TestBed::with_long_leases(topology);
    bed.start_nodes();
    load(&bed, "cdn", &[bed.client().ipv4_address(SERVICE_SEGMENT).to_string()]);
    load(&bed, "country", &["203.0.113.0/24", "203.0.113.65", "203.0.113.200", "2001:db8:1::/48"]);
    load(&bed, "abuse", &["203.0.113.128/25", "203.0.113.200", "::/8", "2001:db8:1:1::/64"]);
    load(&bed, "main-office", &[COLLEAGUE]);
    let behind_cdn = "[service.http]\nforwarded_from = [\"@cdn\"]";
    let login = format!("users = [\"{USER}\"]\nno_login_from = [\"@main-office\"]");
    let services = [
        ("site", "http", HTTP_PORT, format!("{ACCESS}\n{behind_cdn}")),
        ("mail", "tcp", TCP_PORT, format!("{ACCESS}\n[service.tcp]\nproxy_protocol_from = [\"@cdn\"]")),
        ("staff", "http", STAFF_PORT, format!("{behind_cdn}\n{login}")),
    ];
    bed.form_cluster(|lab| {
        let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        for (name, mode, port, extra_toml) in services {
            let service = standard::standard_service(lab, name, vip(0), port, "tcp", mode, BACKEND_HTTP_PORT);
            config = config.with_service(with_tolerant_health_checks(Service { extra_toml, ..service }));
        }
        config
    });
    http_service::wait_for_enabled_backends(&bed, &[]);
    http_service::wait_until_owner_proxies_locally(&bed, "site", vip(0));
    bed
}

/// Sends a request on behalf of `client`, and returns its status. The connection stays usable.
fn status_on(connection: &mut Connection, client: &str) -> Option<u16> {
    let request = Request::get("/").header(&format!("X-Forwarded-For: {client}"));
    Some(request.send_on(connection).ok()?.status())
}

fn status(bed: &TestBed, port: u16, client: &str) -> Option<u16> {
    let mut connection = bed.vip_client(port).connect().ok()?;
    if port == TCP_PORT {
        let (protocol, family) = if client.contains(':') { ("TCP6", 1) } else { ("TCP4", 0) };
        connection.send(&format!("PROXY {protocol} {client} {} 40000 {port}\r\n", vip(family))).ok()?;
    }
    status_on(&mut connection, client)
}

#[track_caller]
fn wait_for_status(bed: &TestBed, port: u16, client: &str, expected: Option<u16>) {
    wait_for(&format!("{client} to get {expected:?} on port {port}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let got: Option<u16> = status(bed, port, client);
        (got == expected).then_some(()).ok_or(format!("{got:?}"))
    })
    .unwrap();
}

fn run(bed: &TestBed, command: &str) {
    bed.cluster.cli_expect_success("wit", &command.split(' ').collect::<Vec<_>>()).unwrap();
}

#[test]
fn every_key_of_the_proxy_follows_its_lists_without_a_reload() {
    let bed = start();
    let processes = http_service::all_proxy_pids(&bed);
    for (client, is_allowed, reason) in [
        (VISITOR, true, "it is in a list, and ::/8 does not cover IPv4"),
        ("198.51.100.7", false, "it matches nothing"),
        ("203.0.113.66", false, "a written network is more specific than a listed one"),
        ("203.0.113.65", true, "a listed address is more specific than a written network"),
        ("203.0.113.130", false, "the denied list is more specific"),
        ("203.0.113.129", true, "a written address is more specific than a listed network"),
        ("203.0.113.200", false, "deny wins a tie"),
        ("2001:db8:1::7", true, "it is in a list"),
        ("2001:db8:1:1::7", false, "the denied list is more specific"),
        ("2002:cb00:7107::1", false, "6to4 does not make it an IPv4 client"),
    ] {
        let expected = if is_allowed { [Some(200); 2] } else { [Some(403), None] };
        assert_eq!(
            [HTTP_PORT, TCP_PORT].map(|port| status(&bed, port, client)),
            expected,
            "{client}: {reason}"
        );
    }
    assert_eq!([COLLEAGUE, VISITOR].map(|client| status(&bed, STAFF_PORT, client)), [Some(200), Some(401)]);

    for (service, port, closed) in [("site", HTTP_PORT, Some(503)), ("mail", TCP_PORT, None)] {
        run(&bed, &format!("service maintenance {service} --allow @main-office"));
        wait_for_status(&bed, port, VISITOR, closed);
        assert_eq!(status(&bed, port, COLLEAGUE), Some(200));
    }
    load(&bed, "main-office", &[VISITOR]);
    for (port, others) in [(HTTP_PORT, Some(503)), (TCP_PORT, None), (STAFF_PORT, Some(401))] {
        wait_for_status(&bed, port, VISITOR, Some(200));
        wait_for_status(&bed, port, COLLEAGUE, others);
    }

    // The client host is no longer trusted, and its own address is not allowed.
    load(&bed, "cdn", &["198.51.100.0/24"]);
    wait_for_status(&bed, HTTP_PORT, VISITOR, Some(403));
    wait_for_status(&bed, TCP_PORT, VISITOR, None);
    assert_eq!(http_service::all_proxy_pids(&bed), processes);
}

#[test]
fn update_reaches_old_and_stalled_and_restarted_processes() {
    let bed = start();
    let owner: String = bed.wait_for_owner();
    let old: i32 = http_service::proxy_pids(&bed, &owner)[0];
    let old_socket = http_service::control_socket(&bed, &owner).unwrap();
    // An idle connection of an old process takes only one more request, so each attempt needs its own.
    let mut kept = [(); 40].map(|()| bed.vip_client(HTTP_PORT).connect().unwrap());
    assert!(kept.iter_mut().all(|connection| status_on(connection, VISITOR) == Some(200)));
    run(&bed, "service set site http.response_ms=77000");
    wait_for("the reload", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let socket = http_service::control_socket(&bed, &owner)?;
        (socket != old_socket).then_some(()).ok_or("the old process runs".to_owned())
    })
    .unwrap();
    let processes: Vec<i32> = http_service::proxy_pids(&bed, &owner);

    let abuse: Vec<String> = [unrelated_networks(5000), vec![VISITOR.to_owned()]].concat();
    load(&bed, "abuse", &[COLLEAGUE]);
    wait_for_status(&bed, HTTP_PORT, COLLEAGUE, Some(403));
    kill(Pid::from_raw(old), Signal::SIGSTOP).unwrap();
    load(&bed, "abuse", &abuse);
    wait_for_status(&bed, HTTP_PORT, VISITOR, Some(403));
    kill(Pid::from_raw(old), Signal::SIGCONT).unwrap();
    let (last, attempts) = kept.split_last_mut().unwrap();
    let is_denied = |connection: &mut Connection| {
        std::thread::sleep(std::time::Duration::from_millis(250));
        status_on(connection, VISITOR) == Some(403)
    };
    assert!(attempts.iter_mut().any(is_denied));
    assert_eq!(http_service::proxy_pids(&bed, &owner), processes);
    assert_eq!(status_on(last, COLLEAGUE), Some(200));

    // The first request to a restarted proxy already meets the list.
    let newest: i32 = processes.into_iter().find(|pid| *pid != old).unwrap();
    kill(Pid::from_raw(newest), Signal::SIGKILL).unwrap();
    wait_for("the proxy to exit", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let pids = http_service::proxy_pids(&bed, &owner);
        (!pids.contains(&newest)).then_some(()).ok_or(format!("{pids:?}"))
    })
    .unwrap();
    assert_eq!(status(&bed, HTTP_PORT, VISITOR), Some(403));
}

/// Changes keys of services, and returns the warnings once the proxies have loaded the change.
fn set_keys(bed: &TestBed, services_and_keys: &str) -> String {
    let processes = http_service::all_proxy_pids(bed);
    let command: Vec<&str> =
        ["service", "set", "--yes"].into_iter().chain(services_and_keys.split(' ')).collect();
    let output = bed.cluster.cli_expect_success("wit", &command).unwrap();
    http_service::wait_until_proxies_are_replaced(bed, &processes);
    output.stdout + &output.stderr
}

#[test]
fn written_network_admits_only_clients_of_its_own_family() {
    const IPV6: &str = "2001:db8:1::7";
    /// This address embeds that of the colleague.
    const SIX_TO_FOUR: &str = "2002:cb00:7108::1";
    let bed = start();
    let statuses = |port: u16| {
        let clients = [VISITOR, "::ffff:203.0.113.7", COLLEAGUE, "::ffff:203.0.113.8", IPV6, SIX_TO_FOUR];
        clients.map(|client| status(&bed, port, client).unwrap())
    };
    set_keys(&bed, &format!("site allow=::/0,{COLLEAGUE} deny=2002::/16"));
    assert_eq!(statuses(HTTP_PORT), [403, 403, 200, 200, 200, 403]);
    set_keys(&bed, "site allow=::ffff:203.0.113.8 deny=203.0.113.0/24");
    assert_eq!(statuses(HTTP_PORT), [403, 403, 200, 200, 403, 403]);
    set_keys(&bed, "staff http.no_login_from=::/0");
    assert_eq!(statuses(STAFF_PORT), [401, 401, 401, 401, 200, 200]);
    set_keys(&bed, &format!("staff http.no_login_from={COLLEAGUE}"));
    assert_eq!(statuses(STAFF_PORT), [401, 401, 200, 200, 401, 401]);

    // A service that 0.11.0 has kept closed stays closed, and the warning says how to open it.
    for deny in ["::/0", "::/0,@abuse"] {
        let output: String = set_keys(&bed, &format!("site allow= deny={deny}"));
        assert!(output.contains("also denies all IPv4 clients"), "{output}");
        assert_eq!(statuses(HTTP_PORT), [403; 6]);
    }
    set_keys(&bed, "site allow=0.0.0.0/0 deny=::/0");
    assert_eq!(statuses(HTTP_PORT), [200, 200, 200, 200, 403, 403]);

    set_keys(&bed, "site allow= deny=");
    run(&bed, &format!("service maintenance site --allow ::/0 --allow {COLLEAGUE}"));
    wait_for_status(&bed, HTTP_PORT, VISITOR, Some(503));
    assert_eq!(statuses(HTTP_PORT), [503, 503, 200, 200, 200, 200]);
    set_keys(&bed, "site http.retries=1");
    assert_eq!(statuses(HTTP_PORT), [503, 503, 200, 200, 200, 200]);
}

//! Rolling deployments in mode `http`: backends are added and removed while clients use them.

mod keep_alive_client;
mod old_processes;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::kit::{Behaviour, Connection, Message, Reply, Request};
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, grpc, http_service, vip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The number of backends that are replaced, one at a time.
const BACKEND_REPLACEMENT_COUNT: u16 = 30;
/// The number of WebSockets that the test initially opens to the two backends that are never
/// replaced. It opens one more WebSocket with each backend replacement.
const INITIAL_WEBSOCKET_COUNT: usize = 100;
/// The port of the first temporary backend. Each backend has its own port.
const FIRST_BACKEND_PORT: u16 = 9500;
/// The ports of three services. The first uses a sticky cookie, the second uses source IP hashing,
/// and the third has HTTP/2 backends.
const SHOP_PORT: u16 = 8081;
const SOURCE_IP_HASH_SERVICE_PORT: u16 = 8082;
const H2_PORT: u16 = 8083;
/// The number of backends that the source IP service has at any time.
const SOURCE_IP_SERVICE_BACKEND_COUNT: u16 = 4;

/// The current and the maximum number of concurrent slow requests at the backends.
static SLOW_REQUEST_CONCURRENCY: [AtomicUsize; 2] = [AtomicUsize::new(0), AtomicUsize::new(0)];

/// Returns the cluster configuration after `step` backend replacements. In the service `shop`, the
/// newest backend takes requests while its predecessor drains. The HTTP/2 backend is added after
/// the last replacement.
fn config_after_backend_replacements(lab: &Lab, step: u16) -> String {
    let service = |name: &str, port, extra: String, backends| Service {
        extra_toml: extra,
        health_toml: "type = \"none\"".to_owned(),
        backends,
        ..standard::standard_service(lab, name, vip(0), port, "tcp", "http", BACKEND_HTTP_PORT)
    };
    let server =
        |name: String, port| (name, SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), port));
    let staying = (1..=2).map(|i| server(format!("stay{i}"), FIRST_BACKEND_PORT - i));
    let coming = (step.saturating_sub(1)..=step).map(|i| server(format!("v{i}"), FIRST_BACKEND_PORT + i));
    let shop = "slow_start_ms = 600000\n[service.http]\ncookie = \"SRV\"\n".to_owned();
    let from = lab.host("client").ipv4_address(SERVICE_SEGMENT);
    let hashed = format!(
        "scheduler = \"source_ip\"\n[service.http]\nmax_connections = 1\nproxy_protocol_from = [\"{from}\"]\n"
    );
    let all = (step..step + SOURCE_IP_SERVICE_BACKEND_COUNT)
        .map(|i| server(format!("h{i}"), FIRST_BACKEND_PORT + i));
    let calls =
        (step > BACKEND_REPLACEMENT_COUNT).then(|| server("calls".to_owned(), FIRST_BACKEND_PORT - 3));
    let h2 = "[service.http]\nbackend_protocol = \"h2\"\n".to_owned();
    let text = ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(service("shop", SHOP_PORT, shop, staying.chain(coming).collect()))
        .with_service(service("hashed", SOURCE_IP_HASH_SERVICE_PORT, hashed, all.collect()))
        .with_service(service("calls", H2_PORT, h2, calls.into_iter().collect()))
        .to_toml();
    let old = format!("name = \"v{}\"\n", step.wrapping_sub(1));
    text.replace(&old, &format!("{old}admin = \"draining\"\n"))
}

/// Responds with the backend's port and the cookies that it received. Echoes lines on WebSockets.
fn respond(request: &Message, port: u16) -> Reply {
    if request.header("upgrade") == Some("websocket") {
        // The key and the accept value are the example from RFC 6455 §1.3.
        let upgrade = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                        Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
        return Reply::raw(upgrade).then(|connection| {
            loop {
                let line = connection.next_line()?;
                connection.send(&format!("{line}\n"))?;
            }
        });
    }
    if request.path().starts_with("/slow") {
        let [now, most] = &SLOW_REQUEST_CONCURRENCY;
        most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(500));
        now.fetch_sub(1, Ordering::SeqCst);
    }
    let cookie = request.header("cookie").map(|value| format!("cookie: {}", value.to_ascii_lowercase()));
    Reply::ok(&format!("{port} {}", cookie.as_deref().unwrap_or("-")))
}

/// Sends a GET request to `port` of the VIP and returns the response. The text in `before` is
/// written to the connection ahead of the request.
fn send_request(bed: &TestBed, port: u16, before: &str, path: &str, headers: &str) -> io::Result<String> {
    bed.vip_client(port)
        .send_raw(&format!("{before}GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{headers}\r\n"))
}

/// Sends a request with `cookie` to the service `shop`, and returns the response.
fn request_with_cookie(bed: &TestBed, cookie: &str) -> String {
    send_request(bed, SHOP_PORT, "", "/", &format!("Cookie: {cookie}\r\n")).unwrap()
}

/// Opens a WebSocket with a sticky cookie for `server`. The cookie has the format of older
/// releases, which could not add backends at run time.
fn open_websocket(bed: &TestBed, server: &str) -> Connection {
    let mut connection = bed.vip_client(SHOP_PORT).connect().unwrap();
    let request = Request::get("/").header(&format!("Cookie: SRV={server}")).websocket();
    let head = request.send_on(&mut connection).unwrap().head;
    assert!(head.starts_with("HTTP/1.1 101 ") && !head.contains("SRV="), "{head}");
    connection
}

fn check_echo(socket: &mut Connection) -> io::Result<String> {
    socket.send("hi\n")?;
    socket.next_line()
}

/// Sends a request to the source IP service from a client whose address ends in `client`.
fn request_from_client(bed: &TestBed, client: u16, path: &str) -> String {
    let before = format!("PROXY TCP4 203.0.113.{client} 192.0.2.100 1000 80\r\n");
    let answer = send_request(bed, SOURCE_IP_HASH_SERVICE_PORT, &before, path, "").unwrap();
    answer.split_once("\r\n\r\n").map(|(_, text)| text.to_owned()).unwrap_or(answer)
}

#[test]
fn thirty_backends_are_replaced_without_restarting_the_proxy() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    (FIRST_BACKEND_PORT - 2
        ..=FIRST_BACKEND_PORT + BACKEND_REPLACEMENT_COUNT + SOURCE_IP_SERVICE_BACKEND_COUNT)
        .for_each(|port| _ = bed.serve("be1", port, Behaviour::http(move |request| respond(request, port))));
    grpc::start_health_service(bed.host("be1"), FIRST_BACKEND_PORT - 3);
    bed.start_nodes();
    let apply = |bed: &TestBed, step| {
        bed.cluster
            .try_apply_config("lb1", &config_after_backend_replacements(&bed.cluster.lab, step))
            .unwrap()
            .require_success("apply")
            .unwrap();
    };
    apply(&bed, 0);
    ["lb1", "lb2"].iter().for_each(|node| http_service::wait_for_proxy_up(&bed, node, 1));
    http_service::wait_until_owner_proxies_locally(&bed, "shop", vip(0));
    let owner = bed.wait_for_owner();
    let proxies = http_service::proxy_pids(&bed, &owner);
    let hold = |i: usize| open_websocket(&bed, &format!("stay{}", i % 2 + 1));
    let mut held: Vec<Connection> = (0..INITIAL_WEBSOCKET_COUNT).map(hold).collect();

    for step in 1..=BACKEND_REPLACEMENT_COUNT {
        apply(&bed, step);
        wait_for("the new backend to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let answer = send_request(&bed, SHOP_PORT, "", "/", &format!("Cookie: a=1; SRV=v{step}\r\n"));
            let stays = |answer: &String| {
                answer.ends_with(&format!("\r\n{} cookie: a=1", FIRST_BACKEND_PORT + step))
                    && !answer.contains("SRV=")
            };
            if answer.as_ref().is_ok_and(stays) { Ok(()) } else { Err(format!("{answer:?}")) }
        })
        .unwrap();
        held.push(hold(step.into()));
    }
    let broken: Vec<_> = held.iter_mut().filter_map(|socket| check_echo(socket).err()).collect();
    assert!(broken.is_empty(), "{} of {} WebSockets broke: {broken:?}", broken.len(), held.len());
    assert_eq!(http_service::proxy_pids(&bed, &owner), proxies, "the proxy was replaced");
    // Responses from removed backends must not be counted as the proxy's own responses.
    let status = http_service::wait_for_status_with_counters(&bed);
    let shown = status["services"].as_array().unwrap().iter().find(|s| s["name"] == "shop").unwrap();
    assert_eq!(shown["http"]["answers_2xx"], 0, "{shown}");

    // A client of the draining backend stays there. A client of a removed backend gets a new
    // cookie.
    let answer = request_with_cookie(&bed, &format!("SRV=v{}", BACKEND_REPLACEMENT_COUNT - 1));
    assert!(
        answer.ends_with(&format!("\r\n{} -", FIRST_BACKEND_PORT + BACKEND_REPLACEMENT_COUNT - 1))
            && !answer.contains("SRV="),
        "{answer}"
    );
    let answer = request_with_cookie(&bed, &format!("SRV=v{}", BACKEND_REPLACEMENT_COUNT - 2));
    let is_set = |name: &str| answer.contains(&format!("ookie: SRV={name}; path=/; HttpOnly\r"));
    assert!(["stay1", "stay2", &format!("v{BACKEND_REPLACEMENT_COUNT}")].into_iter().any(is_set), "{answer}");
    // During slow start the newest backend has a quarter of its weight, so it gets one in nine
    // requests.
    let newest = format!("\r\n{} ", FIRST_BACKEND_PORT + BACKEND_REPLACEMENT_COUNT);
    let newest = (0..27).filter(|_| request_with_cookie(&bed, "a=1").contains(&newest)).count();
    assert!((1..=5).contains(&newest), "the newest backend got {newest} of 27 requests");

    // All requests from one client go to one backend, which handles one at a time. Delay the second
    // request, because HAProxy 2.6 has a race in which two simultaneous requests both take a
    // backend's last connection slot.
    std::thread::scope(|scope| {
        scope.spawn(|| request_from_client(&bed, 1, "/slow"));
        wait_for("the first slow request to reach its backend", CLUSTER_STATE_WAIT_TIMEOUT, || {
            (SLOW_REQUEST_CONCURRENCY[1].load(Ordering::SeqCst) > 0).then_some(()).ok_or_else(String::new)
        })
        .unwrap();
        request_from_client(&bed, 1, "/slow");
    });
    assert_eq!(
        SLOW_REQUEST_CONCURRENCY[1].load(Ordering::SeqCst),
        1,
        "maximum number of concurrent requests"
    );
    // Both balancers must hash each client to the same backend. One HAProxy has applied thirty
    // backend changes at run time. The other HAProxy is restarted with the final list of backends.
    let selected_backends =
        || (1..=40).map(|client| request_from_client(&bed, client, "/")).collect::<Vec<_>>();
    let (before, owner) = (selected_backends(), bed.wait_for_owner());
    assert_eq!(
        before.iter().collect::<BTreeSet<_>>().len(),
        usize::from(SOURCE_IP_SERVICE_BACKEND_COUNT),
        "{before:?}"
    );
    let other = bed.other_balancer(&owner);
    let old = http_service::proxy_pids(&bed, &other);
    old.iter().for_each(|pid| kill(Pid::from_raw(*pid), Signal::SIGKILL).unwrap());
    wait_for("a new proxy process", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match http_service::proxy_pids(&bed, &other) {
            new if new.is_empty() || new == old => Err(format!("{new:?}")),
            _ => Ok(()),
        }
    })
    .unwrap();
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    bed.wait_for_owner_other_than(&owner);
    assert_eq!(selected_backends(), before);

    // HAProxy 2 cannot add an HTTP/2 backend reliably at run time, so a new proxy process is
    // started for it.
    apply(&bed, BACKEND_REPLACEMENT_COUNT + 1);
    wait_for("the HTTP/2 backend to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match send_request(&bed, H2_PORT, "", "/", "") {
            Ok(answer) if answer.starts_with("HTTP/1.1 ") && !answer.contains(" 503 ") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
}

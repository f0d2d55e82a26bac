//! A queue with visitors who leave, and with clients that only close their sending side.

use std::io::Read;
use std::net::{Shutdown, SocketAddr};
use std::process::Command;
use std::thread;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_tests::kit::{Connection, Request};
use socket2::SockRef;

use super::VISITOR;
use super::fixture::{Site, Sites, WORK_TIME};

const CROWDED: Site = Site {
    name: "crowded",
    keys: "[service.http]\nmax_connections = 1\ndrop_abandoned = true\ncompression = true\nresponse_headers = ['X-Rule: ran']",
    usual_lines: "option abortonclose\ndefault-server maxconn 1",
};
/// The time after which an impatient visitor leaves, and the time that the proxy then gets to notice that.
const PATIENCE: Duration = Duration::from_millis(1500);

fn is_served(connection: &mut Connection) -> bool {
    connection.read_response().is_ok_and(|response| response.status() == 200)
}

/// Queues requests behind one that the backend holds. Returns how many of the clients that stay are served.
fn serve_queue(sites: &Sites, at: SocketAddr) -> usize {
    let open = |request: Request| sites.open(at, VISITOR, &request);
    let first: Connection = open(Request::get("/hold"));
    sites.wait_for_requests("/hold", 1);
    let mut leaving: Vec<Connection> = (0..8).map(|_| open(Request::get("/left"))).collect();
    leaving.push(open(Request::new("POST", "/left").body("a=1")));
    let mut staying: Vec<Connection> = (0..8).map(|_| open(Request::get("/stays"))).collect();
    staying[..3].iter().for_each(|connection| connection.socket().shutdown(Shutdown::Write).unwrap());
    let mut upload: Connection = sites
        .client(at, VISITOR)
        .open_with(b"POST /stays HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\na")
        .unwrap();
    // These HTTP/2 clients close their connections when their time is over. The first one is as quick as a half-close.
    for patience in [PATIENCE / 5, PATIENCE] {
        let mut command = Command::new("nghttp");
        command.args(["--timeout", &format!("{}ms", patience.as_millis()), &format!("http://{at}/left")]);
        sites.bed.client().run_in_namespace(|| command.output()).unwrap();
    }
    upload.send("b").unwrap();
    upload.socket().shutdown(Shutdown::Write).unwrap();
    staying.push(upload);
    for connection in &leaving[..3] {
        SockRef::from(connection.socket()).set_linger(Some(Duration::ZERO)).unwrap();
    }
    drop(leaving);
    if at == sites.address_of(CROWDED) {
        // The backend already works on this request, so even a late FIN does not abort it.
        first.socket().shutdown(Shutdown::Write).unwrap();
        wait_for_queue_length(sites, staying.len());
    } else {
        thread::sleep(PATIENCE);
    }
    sites.release_held_requests();
    staying.push(first);
    let served: usize = staying.iter_mut().map(is_served).filter(|is_served| *is_served).count();
    assert!(
        at != sites.address_of(CROWDED) || sites.count_requests("/left") == 0,
        "{:?}",
        sites.backend.requests()
    );
    served
}

fn wait_for_queue_length(sites: &Sites, length: usize) {
    wait_for("the queue to shrink", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let flows: String = sites.run(&["flows", "--service", CROWDED.name]);
        (flows.matches("queued").count() == length).then_some(()).ok_or(flows)
    })
    .unwrap();
}

#[test]
fn queue_drops_visitors_who_have_left_and_serves_clients_that_half_close() {
    let sites = Sites::start(&[CROWDED]);
    sites.compare(CROWDED, 10, |at| serve_queue(&sites, at));
    for len in [1, 500_000] {
        let upload: Request = Request::new("POST", "/upload").body(&"a".repeat(len));
        assert_eq!(sites.send(sites.address_of(CROWDED), VISITOR, &upload).header("X-Rule"), Some("ran"));
        assert_eq!(sites.backend.requests().last().map(|request| request.text().len()), Some(len));
    }
    wait_for("the failures to be listed", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let failures: String = sites.run(&["failures", "--json"]);
        assert!(!failures.contains("bad_response") && !failures.contains("backend_down"), "{failures}");
        (failures.matches("client_gave_up").count() >= 10).then_some(()).ok_or(failures)
    })
    .unwrap();
}

#[test]
fn safe_request_that_has_not_waited_is_repeated() {
    let sites = Sites::start(&[CROWDED]);
    let request: Request = Request::get("/closes-every-second-time");
    assert_eq!(sites.count_served(sites.address_of(CROWDED), VISITOR, &request, 5), 5);
    assert_eq!(sites.count_requests("/closes-every-second-time"), 10);
}

#[test]
fn queue_continues_if_a_slot_becomes_free_while_its_visitors_leave() {
    let sites = Sites::start(&[CROWDED]);
    let open = |path: &str| sites.open(sites.address_of(CROWDED), VISITOR, &Request::get(path));
    // A long queue is checked less often, so the proxy learns of the closed connections well before it drops them.
    for (round, delay_ms) in [60, 100, 140].into_iter().enumerate() {
        let mut first: Connection = open("/hold");
        sites.wait_for_requests("/hold", round + 1);
        let leaving: Vec<Connection> = (0..500).map(|_| open("/left")).collect();
        let mut staying: Connection = open("/stays");
        thread::sleep(PATIENCE);
        drop(leaving);
        thread::sleep(Duration::from_millis(delay_ms));
        sites.release_held_requests();
        assert!(is_served(&mut first));
        assert!(is_served(&mut staying), "the queue has stalled after a release at {delay_ms} ms");
    }
}

/// Twice the capacity arrives for 32 s, and each visitor waits for 1 to 9 s.
fn serve_crowd(sites: &Sites, at: SocketAddr) -> usize {
    let visit = |number: u64| {
        let patience = Duration::from_millis(1000 + number * 4943 % 8000);
        let client = sites.client(at, VISITOR).timeout(patience);
        let mut connection: Connection = client.open_with(Request::get("/work").encode().as_bytes()).unwrap();
        let mut start = [0; 12];
        connection.read_exact(&mut start).is_ok() && start.ends_with(b"200")
    };
    thread::scope(|scope| {
        let arrive = |number: u64| {
            thread::sleep(WORK_TIME / 2);
            scope.spawn(move || visit(number))
        };
        let visitors: Vec<_> = (0..646).map(arrive).collect();
        visitors.into_iter().map(|visitor| visitor.join().unwrap()).filter(|is_served| *is_served).count()
    })
}

#[test]
#[ignore = "takes 80 s, and measures time"]
fn crowd_gets_as_many_responses_as_from_haproxy() {
    let sites = Sites::start(&[CROWDED]);
    let [plain, ours] = sites.run_on_both(CROWDED, |at| serve_crowd(&sites, at));
    // Two runs of one proxy differ by about this much.
    assert!(ours * 100 >= plain * 97, "HAProxy serves {plain}, and Komainu {ours}");
}

//! Exact, suffix and case-insensitive paths, and a check port for each backend.

use std::net::SocketAddr;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::http_service::{wait_for_enabled_backends, wait_for_proxy_up};
use komainu_tests::{TestBed, TestCpuDemand, vip};
use serde_json::Value;

use super::apply;
use super::probe::{Request, send, start_echo_backend, wait_for_response};

const CLOSED_PORT: u16 = 9;

#[test]
fn paths_match_exactly_by_suffix_and_in_any_case_and_each_backend_has_its_check_port() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    bed.start_nodes();
    let (vip, backend) = (vip(0), bed.host("be1").ipv4_address(SERVICE_SEGMENT));
    let locked = "allow = [\"198.51.100.0/24\"]";
    let mut text = format!("[[group]]\nname = \"web\"\nvips = [\"{vip}\"]\n");
    for (port, keys, http) in [
        (9001, "", ""),
        (9002, "", r#"paths = ["/app", "=/app/admin/public"]"#),
        (9003, "", r#"paths = ["*.png", "*.css"], paths_ignore_case = true"#),
        (9004, "", r#"paths = ["=/app/status"]"#),
        (9005, locked, r#"paths = ["/app/Admin"], paths_ignore_case = true"#),
        (9006, locked, r#"paths = ["=/app/login", "*.php"]"#),
        (9007, "", r#"paths = ["*.png"], match_headers = ["X-Beta:"]"#),
        (9008, "", r#"hosts = ["other.example"], paths = ["*.txt"]"#),
    ] {
        start_echo_backend(&bed, port);
        text += &format!(
            "[[service]]\nname = \"s{port}\"\ngroup = \"web\"\nvip = \"{vip}\"\nport = 80\nmode = \"http\"\n{keys}\n\
             http = {{ {http} }}\nhealth = {{ type = \"none\" }}\nbackend = [{{ name = \"a\", address = \"{backend}\", port = {port} }}]\n"
        );
    }
    apply(&bed, &text);
    for node in ["lb1", "lb2"] {
        wait_for_proxy_up(&bed, node, 1);
    }
    wait_for_enabled_backends(&bed, &[]);

    let (target, source) = (SocketAddr::new(vip, 80), bed.client().ipv4_address(SERVICE_SEGMENT));
    let request = |host: &str, path: &str, header: &str| Request {
        source,
        method: "GET",
        host: host.to_owned(),
        path: path.to_owned(),
        header: header.to_owned(),
    };
    wait_for_response(bed.client(), target, &request("a.example", "/", ""), |response| {
        response.status == 200
    });
    // The result is the backend's port, or else the status.
    let result = |request: Request| {
        let response = bed.client().run_in_namespace(|| send(target, &request)).unwrap();
        response.backend.unwrap_or(response.status)
    };
    for (paths, expected) in [
        ("/ /APP /a.pngx /a.png/b /a?b.png /a.txt /a.php%3Fb", 9001),
        ("/app /app/a.png /app/status/ /app/statusx /app/STATUS /app/loginx /app/admin/public", 9002),
        ("/a.png /A.PNG /a/b.css?c /a%2Ecss", 9003),
        ("/app/status /app/status?a /app//status /app/%73tatus", 9004),
        ("/app/admin /APP/ADMIN/a.png /%41pp/%61dmin //app/./Admin /app/admin/public/a", 403),
        ("/app/login /app/login?a /app/./login /app/%6Cogin /a.php /a%2ephp?b.png", 403),
        (
            "/app/login/ /app/login/. /app/login;a /a.php/b /a.php/b.png /a.php;.png /./a%3F/b.php /a.png/../b.php",
            400,
        ),
    ] {
        for path in paths.split(' ') {
            assert_eq!(result(request("a.example", path, "")), expected, "{path}");
        }
    }
    assert_eq!(result(request("a.example", "/a.png", "X-Beta: 1\r\n")), 9007);
    assert_eq!(result(request("other.example", "/a.txt", "")), 9008);
    assert_eq!(result(request("other.example", "/a.php", "")), 403);

    let rejected = bed
        .cluster
        .try_apply_config(
            "lb1",
            &text.replace("[\"=/app/status\"]", "[\"=/app/status\"], backend_path = \"/\""),
        )
        .unwrap();
    assert!(rejected.stderr.contains("backend_path replaces only a prefix"), "{rejected:?}");

    text += &format!(
        "[[service]]\nname = \"checked\"\ngroup = \"web\"\nvip = \"{vip}\"\nport = 81\nmode = \"tcp\"\n\
         health = {{ port = {CLOSED_PORT}, interval_ms = 500 }}\nbackend = [\n\
         {{ name = \"own\", address = \"{backend}\", port = 9101, health_port = 9001 }},\n\
         {{ name = \"shared\", address = \"{backend}\", port = 9002 }},\n]\n"
    );
    apply(&bed, &text);
    wait_for("each backend to be checked on its port", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status: Value = bed.cluster.run_cli_and_parse_json("lb1", &["status"]).unwrap();
        let service = status["services"]
            .as_array()
            .unwrap()
            .iter()
            .find(|service| service["name"] == "checked")
            .unwrap();
        let backends = &service["backends"];
        if backends[0]["health"] == "up" && backends[1]["health"] == "down" {
            Ok(())
        } else {
            Err(backends.to_string())
        }
    })
    .unwrap();
}

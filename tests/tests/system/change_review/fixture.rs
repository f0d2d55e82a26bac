//! A cluster with the remote admin API, a program on every node, and its own host names.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use komainu_lab::topology::StandardTopology;
use komainu_tests::kit::Behaviour;
use komainu_tests::{TestBed, TestCpuDemand};
use serde_json::Value;

use crate::conditions::replace_files_of_node;
use crate::input_limits::{ADMIN_ADDRESS, enable_admin_api};

/// The port on which a program listens on all addresses of each node.
pub const PROGRAM_PORT: u16 = 6379;

/// Returns a configuration with one group and the service `app`, which has `settings`.
pub fn config(settings: &str) -> String {
    format!(
        "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\nsnat = [\"192.0.2.101\"]\n\
         [[service]]\nname = \"app\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 80\n{settings}\n"
    )
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub body: String,
    request: String,
}

impl Response {
    /// Asserts the status and a part of the body, and returns the body.
    #[track_caller]
    pub fn expect(self, status: u16, text: &str) -> String {
        assert!(
            self.status == status && self.body.contains(text),
            "{}\n{} {}",
            self.request,
            self.status,
            self.body
        );
        self.body
    }
}

pub struct Fixture {
    pub bed: TestBed,
    /// The directory with the certificates and the file `hosts`.
    pub dir: PathBuf,
    programs: Vec<TcpListener>,
    dns_queries: Arc<AtomicUsize>,
}

impl Fixture {
    pub fn start() -> Fixture {
        let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
        let dir = bed.cluster.lab.dir().join("review");
        fs::create_dir(&dir).unwrap();
        let hosts = dir.join("hosts");
        let resolv_conf = dir.join("resolv.conf");
        fs::write(&hosts, "").unwrap();
        fs::write(&resolv_conf, "nameserver 127.0.0.1\n").unwrap();
        enable_admin_api(&bed, &dir, &["lb1"]);
        let mut programs = Vec::new();
        for node in bed.cluster.node_names() {
            replace_files_of_node(
                &mut bed,
                &node,
                &[("/etc/hosts", &hosts), ("/etc/resolv.conf", &resolv_conf)],
            );
            let program =
                bed.host(&node).run_in_namespace(|| TcpListener::bind(("0.0.0.0", PROGRAM_PORT)).unwrap());
            program.set_nonblocking(true).unwrap();
            programs.push(program);
        }
        let dns_queries = start_name_server(&bed);
        bed.start_nodes();
        Fixture { bed, dir, programs, dns_queries }
    }

    /// Sets the host names that all nodes resolve, as pairs of name and address.
    pub fn set_hosts(&self, hosts: &[(&str, &str)]) {
        let lines: Vec<String> = hosts.iter().map(|(name, address)| format!("{address} {name}\n")).collect();
        fs::write(self.dir.join("hosts"), lines.concat()).unwrap();
    }

    /// Returns the number of connections to [`PROGRAM_PORT`] of any node since the previous call.
    pub fn take_connections(&self) -> usize {
        self.programs.iter().map(|program| program.incoming().map_while(Result::ok).count()).sum()
    }

    /// Returns the number of DNS queries of `lb1` since the previous call.
    pub fn take_dns_queries(&self) -> usize {
        self.dns_queries.swap(0, Ordering::SeqCst)
    }

    pub fn apply(&self, role: &str, toml: &str, is_dry_run: bool) -> Response {
        self.request(role, &format!("/v1/Apply?dry_run={is_dry_run}"), Some(("toml", toml)))
    }

    pub fn call(&self, role: &str, call: &str, request: &Value) -> Response {
        self.request(role, &format!("/v1/{call}"), Some(("json", &request.to_string())))
    }

    /// Returns the schemas of the OpenAPI description, which list every configuration key.
    pub fn schemas(&self) -> Value {
        let description = self.request("viewer", "/openapi.json", None).expect(200, "");
        serde_json::from_str::<Value>(&description).unwrap()["components"]["schemas"].take()
    }

    fn request(&self, role: &str, path: &str, body: Option<(&str, &str)>) -> Response {
        let mut curl = Command::new("curl");
        curl.current_dir(&self.dir).args([
            "--silent",
            "--show-error",
            "--max-time",
            "60",
            "--write-out",
            "%{http_code}",
        ]);
        curl.args(["--cacert", "ca.crt", "--cert", &format!("{role}.crt"), "--key", &format!("{role}.key")]);
        if let Some((media_type, text)) = body {
            fs::write(self.dir.join("body"), text).unwrap();
            curl.args([
                "--header",
                &format!("content-type: application/{media_type}"),
                "--data-binary",
                "@body",
            ]);
        }
        curl.arg(format!("https://{ADMIN_ADDRESS}{path}"));
        let output = self.bed.host("lb1").run_in_namespace(|| curl.output().unwrap());
        assert!(output.status.success(), "{output:?}");
        let mut text = String::from_utf8(output.stdout).unwrap();
        let status = text.split_off(text.len() - 3).parse().unwrap();
        let request = format!("{role} {path} {:.600}", body.unwrap_or_default().1);
        Response { status, body: text, request }
    }
}

/// Starts a name server on `lb1` that knows no name. Returns the number of its queries.
fn start_name_server(bed: &TestBed) -> Arc<AtomicUsize> {
    let counter = Arc::new(AtomicUsize::new(0));
    let queries = counter.clone();
    let server = Behaviour::udp(move |query| {
        queries.fetch_add(1, Ordering::SeqCst);
        // These flags turn the query into a response with the code NXDOMAIN.
        Some([&query[..2], &[0x85, 0x83], &query[4..]].concat())
    });
    bed.serve_at("lb1", ([127, 0, 0, 1], 53).into(), server);
    counter
}

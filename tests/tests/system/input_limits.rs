//! Limits on the size and shape of requests and files.
//!
//! Run with `--nocapture` to see the time of each case and the daemon's peak memory.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, find_binary_under_test};
use komainu_lab::topology::StandardTopology;
use komainu_tests::{GROUP_NAME, LONG_LEASE_AND_ELECTION_TOML, RELAXED_TIMING_TOML, TestBed, TestCpuDemand};
use serde_json::Value;

/// The resident memory that handling any input may add to a process.
const MAX_MEMORY_GROWTH: usize = 256 << 20;
/// The target for a release build is 2 s per case. Tests run an unoptimised build on a busy
/// machine, so this bound only detects quadratic behaviour.
const TIME_LIMIT_PER_INPUT: Duration = Duration::from_secs(60);
/// The maximum size of an error message, in bytes.
const MAX_ERROR_LEN: usize = 128 << 10;
const MAX_REQUEST_LEN: usize = 16 << 20;
const MAX_TOML_LEN: usize = 8 << 20;
/// The address of the admin API, inside each balancer's network namespace.
pub const ADMIN_ADDRESS: &str = "127.0.0.1:7801";

/// The configuration of an [`AdminApiFixture`]. These tests send no traffic, so it has no health checks.
const INITIAL_CONFIG_TOML: &str = r#"
[[group]]
name = "web"
vips = ["192.0.2.100"]
snat = ["192.0.2.101"]
[[service]]
name = "web"
group = "web"
vip = "192.0.2.100"
port = 80
mode = "nat"
health = { type = "none" }
backend = [{ name = "be1", address = "192.0.2.11", port = 8080 }]
"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum RequestFormat {
    Json,
    Grpc,
    Toml,
}

/// A running cluster whose owner serves the admin API, with a client certificate for each role.
pub struct AdminApiFixture {
    pub test_bed: TestBed,
    pub owner: String,
    /// The directory with `ca.crt`, and with `ROLE.crt` and `ROLE.key` for each role.
    pub certificate_dir: PathBuf,
}

/// An HTTP response.
pub struct HttpResponse {
    pub status: u16,
    /// The response headers, followed by the body. In gRPC responses, percent-encoded spaces have
    /// been decoded.
    pub headers_and_body: String,
}

impl HttpResponse {
    pub fn body(&self) -> &str {
        self.headers_and_body.rsplit_once("\r\n\r\n").map_or("", |(_, body)| body)
    }
}

/// Makes `nodes` serve the admin API, and writes a client certificate for each role to `dir`.
pub fn enable_admin_api(bed: &TestBed, dir: &Path, nodes: &[&str]) {
    let at = dir.to_str().unwrap();
    let issue = |args: &[&str]| {
        let args = [&["certificate"][..], args, &["--dir", at]].concat();
        bed.cluster.run_offline_cli_command("lb1", &args).unwrap().require_success("certificate").unwrap();
    };
    issue(&["node", "lb", "127.0.0.1"]);
    for role in ["viewer", "operator", "admin"] {
        issue(&["client", role, "--role", role]);
    }
    let admin = format!(
        "[admin]\nlisten = \"{ADMIN_ADDRESS}\"\ncert_file = \"{at}/lb.crt\"\nkey_file = \"{at}/lb.key\"\n\
             client_ca_file = \"{at}/ca.crt\"\n"
    );
    for node in nodes {
        bed.cluster.append_node_config(node, &admin).unwrap();
    }
}

impl AdminApiFixture {
    pub fn start() -> AdminApiFixture {
        AdminApiFixture::start_with_timing_config(RELAXED_TIMING_TOML)
    }

    fn start_with_timing_config(timing: &str) -> AdminApiFixture {
        let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
        let dir = bed.cluster.lab.dir().join("api");
        std::fs::create_dir(&dir).unwrap();
        enable_admin_api(&bed, &dir, &["lb1", "lb2"]);
        for node in bed.cluster.node_names() {
            bed.cluster.append_node_config(&node, timing).unwrap();
        }
        bed.start_nodes();
        bed.cluster.try_apply_config("lb1", INITIAL_CONFIG_TOML).unwrap().require_success("apply").unwrap();
        let owner = bed.wait_for_owner();
        AdminApiFixture { test_bed: bed, owner, certificate_dir: dir }
    }

    /// Requests `path` from the owner with the certificate of `role`. The status is 0 if curl
    /// failed.
    pub fn curl(&self, role: &str, path: &str, args: &[&str]) -> HttpResponse {
        let mut curl = Command::new("curl");
        curl.current_dir(&self.certificate_dir).args(["--silent", "--show-error", "--include", "--http2"]);
        curl.args(["--max-time", &TIME_LIMIT_PER_INPUT.as_secs().to_string(), "--write-out", "%{http_code}"]);
        curl.args(["--cacert", "ca.crt", "--cert", &format!("{role}.crt"), "--key", &format!("{role}.key")]);
        curl.args(args).arg(format!("https://{ADMIN_ADDRESS}{path}"));
        let output = self.test_bed.host(&self.owner).run_in_namespace(|| curl.output().unwrap());
        if !output.status.success() {
            return HttpResponse {
                status: 0,
                headers_and_body: String::from_utf8_lossy(&output.stderr).into_owned(),
            };
        }
        let text = String::from_utf8_lossy(&output.stdout);
        let (text, status) = text.split_at(text.len() - 3);
        HttpResponse { status: status.parse().unwrap(), headers_and_body: text.replace("%20", " ") }
    }

    /// Posts the file named `body` in [`Self::certificate_dir`] to the admin API method `call`.
    /// `Apply` requests in JSON or TOML are sent as dry runs.
    fn post(&self, role: &str, format: RequestFormat, call: &str) -> HttpResponse {
        let query = if call == "Apply" { "?dry_run=true" } else { "" };
        let (path, media_type) = match format {
            RequestFormat::Json => (format!("/v1/{call}{query}"), "json"),
            RequestFormat::Toml => (format!("/v1/{call}{query}"), "toml"),
            RequestFormat::Grpc => (format!("/komainu.admin.v1.Admin/{call}"), "grpc"),
        };
        let header = format!("content-type: application/{media_type}");
        self.curl(role, &path, &["--header", &header, "--data-binary", "@body"])
    }

    fn write_body(&self, body: impl AsRef<[u8]>) {
        std::fs::write(self.certificate_dir.join("body"), body).unwrap();
    }

    /// Runs `komainu check -f` on the file `body` with limited memory and time. Returns the exit
    /// code and the output.
    fn run_komainu_check_on_body(&self) -> (Option<i32>, String) {
        let mut check = Command::new("prlimit");
        check.args([
            format!("--data={MAX_MEMORY_GROWTH}"),
            format!("--cpu={}", TIME_LIMIT_PER_INPUT.as_secs()),
        ]);
        check
            .arg("--core=0")
            .arg(find_binary_under_test().unwrap())
            .args(["check", "-f", "body"])
            .current_dir(&self.certificate_dir);
        let output = check.output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    /// Returns a memory field of the owner's daemon from `/proc/PID/status`, such as `VmData`, in
    /// bytes.
    fn daemon_memory_bytes(&self, name: &str) -> Option<usize> {
        let pid = self.test_bed.cluster.node_process(&self.owner).pid();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find(|line| line.starts_with(name))?;
        Some(line.split_whitespace().nth(1)?.parse::<usize>().ok()? << 10)
    }

    /// Limits the daemon's memory, so that an unbounded allocation cannot exhaust the test machine.
    /// The limit is higher than [`MAX_MEMORY_GROWTH`], because it also counts untouched and
    /// released address space.
    fn limit_memory(&self) {
        let pid = self.test_bed.cluster.node_process(&self.owner).pid();
        let limit = self.daemon_memory_bytes("VmData").unwrap() + 2 * MAX_MEMORY_GROWTH;
        let args = [format!("--pid={pid}"), format!("--data={limit}"), "--core=0".to_owned()];
        assert!(Command::new("prlimit").args(args).status().unwrap().success());
    }
}

/// Returns `prefix`, as many copies of `unit` as fit into `len` bytes, and `suffix`.
fn repeat_to_length(len: usize, prefix: &str, unit: &str, suffix: &str) -> Vec<u8> {
    repeat_with_prefix_and_suffix((len - prefix.len() - suffix.len()) / unit.len(), prefix, unit, suffix)
}

fn repeat_with_prefix_and_suffix(count: usize, prefix: &str, unit: &str, suffix: &str) -> Vec<u8> {
    [prefix, &unit.repeat(count), suffix].concat().into_bytes()
}

fn concatenate_generated_lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect()
}

/// Encodes a length-delimited protobuf field.
fn encode_protobuf_field(number: u32, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::bytes::encode(number, &value.as_ref().to_vec(), &mut bytes);
    bytes
}

/// Returns the gRPC body of a dry run of `Apply` with the encoded `document`.
fn grpc_dry_run_body(document: Vec<u8>) -> Vec<u8> {
    let message = [encode_protobuf_field(1, document), vec![0x10, 1]].concat();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

const GROUP_TOML: &str = "[[group]]\nname = \"g\"\nvips = [\"192.0.2.110\"]\nsnat = [\"192.0.2.111\"]\n";
const SERVICE_TOML: &str =
    "[[service]]\nname = \"s\"\ngroup = \"g\"\nvip = \"192.0.2.110\"\nport = 80\nmode = \"http\"\n";

/// Returns the hostile inputs: a description, the format, the body, and text that the error must
/// contain.
fn hostile_inputs() -> Vec<(&'static str, RequestFormat, Vec<u8>, &'static str)> {
    use RequestFormat::{Grpc, Json, Toml};
    let (request, toml) = (MAX_REQUEST_LEN - 64, MAX_TOML_LEN);
    let services = r#"{"document":{"services":["#;
    let vips = r#"{"document":{"groups":[{"vips":["#;
    let many_vips = concatenate_generated_lines(256, |i| format!("\"198.51.100.{i}\","));
    let copied = format!(
        r#"{services}{{"name":"s","vip":"198.51.100.1","vips":[{many_vips}"::2"],"port":1,"mode":"nat","health":{{"body":""#
    );
    let addresses = |count| {
        repeat_with_prefix_and_suffix(count, "[[group]]\nname = \"g\"\nvips = [", "\"10.0.0.1\",", "]")
    };
    let long_name = repeat_to_length(toml, "[[group]]\n", "k", " = 1\n");
    let everything =
        concatenate_generated_lines(60_000, |i| format!("t{i}.a=[1,1,1,1,1,1]\n")) + &"\n".repeat(400_000);
    vec![
        ("empty services", Json, repeat_to_length(request, services, "{},", "{}]}}"), "32768 objects"),
        (
            "empty services within the limit",
            Json,
            repeat_with_prefix_and_suffix(32_000, services, "{},", "{}]}}"),
            "vip",
        ),
        ("empty strings", Json, repeat_to_length(request, vips, "\"\",", "\"\"]}]}}"), "500000 values"),
        (
            "addresses within the limit",
            Json,
            repeat_with_prefix_and_suffix(499_000, vips, "\"::2\",", "\"::2\"]}]}}"),
            "at most 256",
        ),
        (
            "deep nesting",
            Json,
            repeat_with_prefix_and_suffix(400_000, r#"{"document":"#, "[", ""),
            "recursion limit",
        ),
        ("long key", Json, repeat_to_length(request, "{\"", "k", "\":1}"), "not a known field"),
        ("long string", Json, repeat_to_length(request, &format!("{vips}\""), "1", "\"]}]}}"), "not an IPv4"),
        (
            "long string at 257 VIPs",
            Json,
            repeat_to_length(request, &copied, "x", "\"}}]}}"),
            "once for each VIP",
        ),
        ("oversized body", Json, vec![b' '; 20 << 20], "16 MiB"),
        (
            "empty services",
            Grpc,
            grpc_dry_run_body(encode_protobuf_field(2, "").repeat(request / 2)),
            "32768 objects",
        ),
        (
            "empty services within the limit",
            Grpc,
            grpc_dry_run_body(encode_protobuf_field(2, "").repeat(32_000)),
            "vip",
        ),
        (
            "empty strings",
            Grpc,
            grpc_dry_run_body(encode_protobuf_field(1, encode_protobuf_field(2, "").repeat(request / 2))),
            "500000 values",
        ),
        ("deep nesting", Grpc, grpc_dry_run_body(vec![0x7b; request]), "invalid protobuf"),
        (
            "long string",
            Grpc,
            grpc_dry_run_body(encode_protobuf_field(1, encode_protobuf_field(1, "x".repeat(request)))),
            "not a valid name",
        ),
        ("oversized body", Grpc, grpc_dry_run_body(encode_protobuf_field(2, "").repeat(10 << 20)), "16 MiB"),
        ("empty services", Toml, repeat_to_length(toml, "service = [", "{},", "]"), "too large"),
        (
            "an error in each entry",
            Toml,
            repeat_with_prefix_and_suffix(32_000, "", "[[service]]\n", ""),
            "stopped after 100 errors",
        ),
        (
            "unknown keys",
            Toml,
            concatenate_generated_lines(240_000, |i| format!("k{i} = 1\n")).into(),
            "stopped after 100 errors",
        ),
        ("one letter per line", Toml, repeat_to_length(2 << 20, "", "a\n", ""), "too large"),
        (
            "one letter per line within the limit",
            Toml,
            repeat_with_prefix_and_suffix(490_000, "", "a\n", ""),
            "stopped after 100 errors",
        ),
        ("addresses", Toml, addresses(700_000), "too large"),
        ("addresses within the limit", Toml, addresses(490_000), "at most 256"),
        ("all limits at once", Toml, everything.into(), "stopped after 100 errors"),
        ("deep nesting", Toml, repeat_with_prefix_and_suffix(120_000, "group = ", "[", ""), "recurs"),
        ("long key", Toml, long_name, "not a known key"),
        (
            "long string",
            Toml,
            repeat_to_length(toml, "[[group]]\nname = \"g\"\nvips = [\"", ".", "\"]"),
            "too long",
        ),
        ("invalid escapes", Toml, repeat_to_length(toml, "a = \"", "\\q", "\""), "escape"),
        ("unterminated strings", Toml, repeat_to_length(toml, "# ä\na = ", "\"\\", "\n"), "string"),
        ("oversized file", Toml, repeat_to_length(12 << 20, "", "# comment\n", ""), "8 MiB"),
    ]
}

/// Returns the largest valid configuration: 2048 services with 20,480 backends.
fn largest_configuration() -> String {
    let mut text = GROUP_TOML.to_owned();
    for service in 0..2048 {
        let port = 1000 + service;
        let _ = write!(
            text,
            "[[service]]\nname = \"service-{service}\"\ngroup = \"g\"\nvip = \"192.0.2.110\"\nport = {port}\n\
             mode = \"nat\"\nhealth = {{ type = \"none\" }}\n"
        );
        for backend in 1..=10 {
            let _ = write!(
                text,
                "[[service.backend]]\nname = \"backend-{backend}\"\naddress = \"203.0.113.{backend}\"\nport = {port}\n"
            );
        }
    }
    text
}

fn truncate_text(text: &str) -> String {
    text.chars().take(600).collect()
}

/// Regression test: a 3 MB request from a viewer aborted the daemon.
#[test]
fn hostile_input_is_rejected_in_bounded_memory() {
    const SELECTED_HOSTILE_INPUTS: [&str; 8] = [
        "empty services",
        "empty strings",
        "deep nesting",
        "long string at 257 VIPs",
        "oversized body",
        "an error in each entry",
        "one letter per line",
        "addresses",
    ];
    send_hostile_inputs(
        &AdminApiFixture::start_with_timing_config(LONG_LEASE_AND_ELECTION_TOML),
        &["viewer"],
        |name| SELECTED_HOSTILE_INPUTS.contains(&name),
    );
}

#[test]
#[ignore = "takes minutes of CPU time"]
fn every_hostile_input_from_every_role_is_rejected_in_bounded_memory() {
    send_hostile_inputs(&AdminApiFixture::start(), &["viewer", "operator", "admin"], |_| true);
}

/// Sends the selected inputs and then the largest valid configuration, and checks the responses,
/// the daemon's peak memory and its lease.
fn send_hostile_inputs(api: &AdminApiFixture, roles: &[&str], is_selected: impl Fn(&str) -> bool) {
    let epoch = || api.test_bed.cluster.status("wit").unwrap().group(GROUP_NAME).unwrap().epoch;
    let (first_epoch, idle_memory) = (epoch(), api.daemon_memory_bytes("VmRSS").unwrap());
    api.limit_memory();
    let mut failures = Vec::new();
    for (name, format, body, expected) in hostile_inputs().into_iter().filter(|(name, ..)| is_selected(name))
    {
        api.write_body(body);
        let is_good = |text: &str| text.contains(expected) && text.len() < MAX_ERROR_LEN;
        let mut times = String::new();
        for role in roles {
            let start = Instant::now();
            let reply = api.post(role, format, "Apply");
            let _ = write!(times, " {role} {:.2?}", start.elapsed());
            if !is_good(&reply.headers_and_body) {
                failures.push(format!(
                    "{format:?}, {name}, {role}: {} {}",
                    reply.status,
                    truncate_text(&reply.headers_and_body)
                ));
            }
        }
        if format == RequestFormat::Toml {
            let start = Instant::now();
            let (code, output) = api.run_komainu_check_on_body();
            let _ = write!(times, " check {:.2?}", start.elapsed());
            if code != Some(1) || !is_good(&output) {
                failures.push(format!("check -f, {name}: exit code {code:?}: {}", truncate_text(&output)));
            }
        }
        let growth = api.daemon_memory_bytes("VmHWM").map(|peak| peak.saturating_sub(idle_memory) >> 20);
        println!("{format:?}, {name}:{times}; peak memory so far +{growth:?} MB");
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    // The largest valid configuration must be accepted under the same memory limit.
    api.write_body(largest_configuration());
    let reply = api.post("viewer", RequestFormat::Toml, "Apply");
    assert_eq!(reply.status, 200, "{}", truncate_text(&reply.headers_and_body));
    let (code, output) = api.run_komainu_check_on_body();
    assert!(code == Some(0) && output.contains("20480 backends"), "{}", truncate_text(&output));

    let growth = api.daemon_memory_bytes("VmHWM").unwrap().saturating_sub(idle_memory);
    assert!(growth < MAX_MEMORY_GROWTH, "the daemon's memory grew by {} MB", growth >> 20);
    assert_eq!(
        api.test_bed.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap(),
        api.owner
    );
    assert_eq!(epoch(), first_epoch, "the owner lost its lease");
}

#[test]
fn requests_are_authorized_first_and_errors_repeat_no_secret() {
    let api = AdminApiFixture::start();
    let mut failures = Vec::new();
    let mut expect = |case: &str, holds: bool, text: &str| {
        if !holds {
            failures.push(format!("{case}: {}", truncate_text(text)));
        }
    };

    // If the malformed body were decoded first, the error would be about the body.
    api.write_body(b"\0\0\0\0\x02\xff\xff");
    for (role, call) in [("viewer", "ServiceAdd"), ("operator", "UserAdd")] {
        for format in [RequestFormat::Json, RequestFormat::Grpc] {
            let reply = api.post(role, format, call);
            let is_denied = reply.status == 403 || reply.headers_and_body.contains("grpc-status: 7");
            expect(&format!("{call} by {role} in {format:?}"), is_denied, &reply.headers_and_body);
        }
    }

    let json = "{\"local_only\": true}";
    let utf16: Vec<u8> = format!("\u{feff}{json}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (encoding, body) in [("a byte-order mark", format!("\u{feff}{json}").into_bytes()), ("UTF-16", utf16)]
    {
        api.write_body(body);
        let reply = api.post("viewer", RequestFormat::Json, "Status");
        expect(&format!("JSON with {encoding}"), reply.status == 200, &reply.headers_and_body);
    }

    for lines in [
        "users = \"anna:hunter2\"",
        "users = anna:hunter2",
        "users = [anna:hunter2]",
        "users = [[\"anna\", \"hunter2\"]]",
        "users = [\n\"anna:hunter2\"\n\"bob:hunter2\"\n]",
        "users = [\nanna:hunter2,\n]",
        "user = [\"anna:hunter2\"]",
        "password = \"hunter2\"",
        "request_headers = \"Authorization: Bearer hunter2\"",
        "request_headers = [\"Authorization Bearer hunter2\"]",
        "auth_url = \"ftp://anna:hunter2@192.0.2.1/\"",
    ] {
        api.write_body(format!("{GROUP_TOML}{SERVICE_TOML}[service.http]\n{lines}\n"));
        let (code, output) = api.run_komainu_check_on_body();
        expect(lines, code == Some(1) && !output.contains("hunter2"), &output);
        let reply = api.post("viewer", RequestFormat::Toml, "Apply");
        expect(
            lines,
            reply.status == 400 && !reply.headers_and_body.contains("hunter2"),
            &reply.headers_and_body,
        );
    }
    for json in ["\"anna:hunter2\"", r#"{"document":{"services":[{"port":{"users":["anna:hunter2"]}}]}}"#] {
        api.write_body(json);
        let reply = api.post("viewer", RequestFormat::Json, "Apply");
        expect(
            json,
            reply.status == 400 && !reply.headers_and_body.contains("hunter2"),
            &reply.headers_and_body,
        );
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Uses a single witness, which stores the configuration without building 2048 forwarding tables.
#[test]
#[ignore = "takes minutes of CPU time"]
fn largest_configuration_applies_and_its_exports_apply_again() {
    let _permit = komainu_tests::TestRunPermit::acquire(TestCpuDemand::Shared);
    komainu_lab::clean_up_on_signals();
    let lab = komainu_lab::Lab::build(&StandardTopology::default().topology()).unwrap();
    let dir = lab.dir().to_owned();
    let at = dir.display();
    let node_file = format!(
        "id = 1\nname = \"w\"\nrole = \"witness\"\ndata_dir = \"{at}/data\"\nrun_dir = \"{at}/run\"\n"
    );
    std::fs::write(dir.join("node.toml"), node_file).unwrap();
    let mut run = Command::new(find_binary_under_test().unwrap());
    run.args(["run", "-c"]).arg(dir.join("node.toml"));
    let _daemon =
        komainu_lab::process::Process::spawn(lab.host("wit").namespace(), "w", run, &dir.join("log"))
            .unwrap();
    let curl = |path: &str, args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.current_dir(&dir).args(["--silent", "--fail-with-body", "--max-time", "120"]);
        curl.args(["--unix-socket", "run/admin.sock"]).args(args).arg(format!("http://localhost/v1/{path}"));
        let output = curl.output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        if output.status.success() { Ok(text) } else { Err(truncate_text(&text)) }
    };
    let apply = |media_type: &str, body: &str| {
        std::fs::write(dir.join("body"), body).unwrap();
        let header = format!("content-type: application/{media_type}");
        let reply = curl("Apply", &["--header", &header, "--data-binary", "@body"])?;
        Ok::<Value, String>(serde_json::from_str(&reply).unwrap())
    };
    komainu_lab::cluster::wait_for("the node to accept changes", CLUSTER_STATE_WAIT_TIMEOUT, || {
        apply("toml", GROUP_TOML)
    })
    .unwrap();

    assert_eq!(apply("toml", &largest_configuration()).unwrap()["applied"], true);
    let toml = curl("Export", &["--header", "accept: application/toml"]).unwrap();
    assert_eq!(apply("toml", &toml).unwrap()["diff"], serde_json::json!([]));
    let exported: Value = serde_json::from_str(&curl("Export", &[]).unwrap()).unwrap();
    let json =
        serde_json::to_string_pretty(&serde_json::json!({ "document": exported["document"] })).unwrap();
    assert_eq!(apply("json", &json).unwrap()["diff"], serde_json::json!([]));

    // The command line uses gRPC.
    std::fs::write(dir.join("body"), &toml).unwrap();
    let mut cli = Command::new(find_binary_under_test().unwrap());
    cli.current_dir(&dir).args(["apply", "-f", "body", "--node", &format!("unix:{at}/run/admin.sock")]);
    let output = cli.output().unwrap();
    assert!(output.status.success(), "{}", truncate_text(&String::from_utf8_lossy(&output.stderr)));
    println!("the export has {} bytes as TOML and {} as indented JSON", toml.len(), json.len());
}

//! Runs a HAProxy file under HAProxy and its import under Komainu, and compares the responses to
//! requests that are derived from the rules.
//!
//! `KOMAINU_IMPORT_DIR` names a directory of other files to compare. Only their proxy sections run,
//! inside the lab and with the lab's backends as their servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::http_service::{
    all_proxy_pids, wait_for_enabled_backends, wait_for_proxy_up, wait_until_proxies_are_replaced,
};
use komainu_tests::{TestBed, TestCpuDemand, vip};
use serde_json::Value;

use super::probe::{Request, Response, send, start_echo_backend, wait_for_response};
use super::{apply, configuration, difference_codes, try_import};

const RULES: &str = include_str!("rules.cfg");
const OTHER_FILES_ENV_VAR: &str = "KOMAINU_IMPORT_DIR";
const FIRST_BACKEND_PORT: u16 = 20_000;
const BACKEND_PORT_COUNT: u16 = 64;
/// Further addresses of the client, which [`RULES`] names.
const EXTRA_SOURCES: [[u8; 4]; 2] = [[192, 0, 2, 66], [192, 0, 2, 67]];
const PROXY_SECTIONS: [&str; 5] = ["defaults", "frontend", "backend", "listen", "userlist"];
const OTHER_SECTIONS: [&str; 9] =
    ["global", "resolvers", "peers", "mailers", "program", "ring", "cache", "log-forward", "http-errors"];

/// The totals of one file.
#[derive(Debug, Default)]
struct Comparison {
    blocked_ports: Vec<u64>,
    requests: usize,
    denied: usize,
    /// The number of responses that differ, by the code that explains them.
    explained: BTreeMap<&'static str, usize>,
    failures: Vec<String>,
}

#[test]
fn imported_rules_behave_as_in_haproxy_and_never_allow_a_denied_request() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    // The original runs on be2, and needs all of its ports.
    bed.backends.remove("be2");
    for port in FIRST_BACKEND_PORT..FIRST_BACKEND_PORT + BACKEND_PORT_COUNT {
        start_echo_backend(&bed, port);
    }
    for source in EXTRA_SOURCES {
        bed.client().add_address(SERVICE_SEGMENT, source.into(), 24).unwrap();
    }
    bed.start_nodes();

    let own = compare(&bed, RULES).unwrap();
    println!("{own:#?}");
    assert!(own.failures.is_empty(), "{:#?}", own.failures);
    assert_eq!(own.blocked_ports, [8110]);
    assert!(own.denied > 100 && own.requests > 2 * own.denied, "{own:?}");

    let mut failures = Vec::new();
    for entry in std::env::var_os(OTHER_FILES_ENV_VAR).into_iter().flat_map(|dir| fs::read_dir(dir).unwrap())
    {
        let path = entry.unwrap().path();
        let result = compare(&bed, &String::from_utf8_lossy(&fs::read(&path).unwrap()));
        println!("{}: {result:?}", path.display());
        failures.extend(result.into_iter().flat_map(|comparison| comparison.failures));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Compares the HTTP ports of one file. Returns an error if the file cannot be compared.
fn compare(bed: &TestBed, original: &str) -> Result<Comparison, String> {
    let text = adapt_to_lab(original, bed.host("be1").ipv4_address(SERVICE_SEGMENT));
    let path = bed.cluster.lab.dir().join("original.cfg");
    fs::write(&path, &text).unwrap();
    let path = path.to_str().unwrap();
    let report = try_import(&[path, "--vip", &vip(0).to_string()])?;
    let imported: toml::Table = configuration(&report).parse().unwrap();
    let services = imported.get("service").and_then(toml::Value::as_array).ok_or("no port is imported")?;
    let is_http = |s: &&toml::Value| {
        s["mode"].as_str() == Some("http")
            && s.get("http").is_none_or(|http| http.get("tls_passthrough").is_none())
    };
    let ports: BTreeSet<u16> =
        services.iter().filter(is_http).map(|service| service["port"].as_integer().unwrap() as u16).collect();
    let first_port = *ports.first().ok_or("there is no plain HTTP port")?;

    let host = bed.host("be2");
    if !host
        .run_in_namespace(|| Command::new("haproxy").args(["-c", "-f", path]).output())
        .unwrap()
        .status
        .success()
    {
        return Err("HAProxy rejects the file".to_owned());
    }
    let mut command = Command::new("haproxy");
    command.args(["-db", "-n", "100", "-f", path]);
    let haproxy =
        host.start_process("haproxy", command, &bed.cluster.lab.dir().join("original.log")).unwrap();
    let old_proxies = all_proxy_pids(bed);
    // Every file becomes a new HAProxy configuration, even if it resembles the previous one.
    apply(
        bed,
        &configuration(&report)
            .replace("[[service]]\nname = \"", &format!("[[service]]\nname = \"{}", haproxy.pid())),
    );
    wait_until_proxies_are_replaced(bed, &old_proxies);
    for node in ["lb1", "lb2"] {
        wait_for_proxy_up(bed, node, 1);
    }
    wait_for_enabled_backends(bed, &[]);
    let (client, original_address) =
        (bed.client().ipv4_address(SERVICE_SEGMENT), host.ipv4_address(SERVICE_SEGMENT));
    let plain = Request {
        source: client,
        method: "GET",
        host: "www.example".to_owned(),
        path: "/".to_owned(),
        header: String::new(),
    };
    wait_for_response(bed.client(), SocketAddr::new(original_address, first_port), &plain, |_| true);

    let blocked = report["ports"].as_array().unwrap().iter().filter(|port| port["blocked"] == true);
    let mut comparison = Comparison {
        blocked_ports: blocked.map(|port| port["port"].as_u64().unwrap()).collect(),
        ..Comparison::default()
    };
    for port in ports {
        wait_for_response(bed.client(), SocketAddr::new(vip(0), port), &plain, |response| {
            response.status != 0
        });
        let lines = lines_for_port(&text, port);
        let (mut reached_before, mut reached_after) = (BTreeSet::new(), BTreeSet::new());
        for (request, is_plain) in derive_requests(&lines, &plain) {
            let [before, after] = [original_address, vip(0)].map(|address| {
                bed.client()
                    .run_in_namespace(|| send(SocketAddr::new(address, port), &request))
                    .unwrap_or_default()
            });
            reached_before.extend(before.backend.map(|backend| (request.source, backend)));
            reached_after.extend(after.backend.map(|backend| (request.source, backend)));
            comparison.add(&report, &lines, (&request, is_plain), before, after);
        }
        for (source, backend) in reached_after.difference(&reached_before) {
            comparison
                .failures
                .push(format!("port {port}: only Komainu lets {source} reach backend {backend}"));
        }
    }
    haproxy.sigkill();
    Ok(comparison)
}

impl Comparison {
    /// `is_plain` says whether the host and the path are spelled as a browser would.
    fn add(
        &mut self,
        report: &Value,
        lines: &BTreeMap<usize, &str>,
        (request, is_plain): (&Request, [bool; 2]),
        before: Response,
        after: Response,
    ) {
        let codes = difference_codes(report, |line| lines.contains_key(&line));
        let is_denied = matches!(before.status, 0 | 401 | 403 | 503);
        self.requests += 1;
        self.denied += usize::from(is_denied);
        let without = |response: &Response, names: &[&str]| {
            let mut response = response.clone();
            response.request_headers.retain(|line| !names.iter().any(|name| line.starts_with(name)));
            response
        };
        let forwarding: &[&str] = if codes.contains(&"forwarded_headers") {
            &["x-forwarded-", "forwarded:", "x-original-to:"]
        } else {
            &[]
        };
        let (before, after) = (without(&before, forwarding), without(&after, forwarding));
        if before == after {
            return;
        }
        let [is_plain_host, is_plain_path] = is_plain;
        let is_rerouted = before.backend != after.backend;
        let explanations = [
            ("rejection", before.status == 0 && after.status == 403),
            ("no_route", matches!(before.status, 401 | 403 | 503) && after.status == 404),
            ("statistics_page", before.backend.is_none() && after.status == 404),
            (
                "invalid_request",
                !is_plain_host && without(&before, &["host:"]) == without(&after, &["host:"]),
            ),
            ("invalid_request", !is_plain_host && before.backend.is_none() && before.status == after.status),
            ("path_matching", !is_plain_path && (after.status == 400 || is_rerouted)),
            ("routing_guard", !(is_plain_host && is_plain_path) && after.status == 403),
            ("host_matching", !is_plain_host && is_rerouted),
            ("path_rewrite", !is_rerouted && before.request_line != after.request_line),
        ];
        let explanation = explanations.into_iter().find(|(code, applies)| *applies && codes.contains(code));
        match explanation.filter(|_| !is_denied || after.status >= 400) {
            Some((code, _)) => *self.explained.entry(code).or_default() += 1,
            None if self.failures.len() < 10 => self.failures.push(format!(
                "{:?}: {request:?}: {before:?} became {after:?}",
                lines.values().find(|line| line.starts_with("bind"))
            )),
            None => {}
        }
    }
}

/// Keeps only the proxy sections, and makes them run in the lab. Each section gets one server, with
/// a port that identifies the section. Listeners with TLS are left out.
fn adapt_to_lab(original: &str, backend: IpAddr) -> String {
    let (mut text, mut is_kept, mut has_server, mut next_port) = (String::new(), false, false, 0);
    for line in original.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let keyword = words.first().copied().unwrap_or_default();
        if PROXY_SECTIONS.contains(&keyword) || OTHER_SECTIONS.contains(&keyword) {
            (is_kept, has_server) = (PROXY_SECTIONS.contains(&keyword), false);
        }
        match words[..] {
            _ if !is_kept => {}
            ["bind", address, ..] if !words.contains(&"ssl") => {
                text += &format!("bind :{}", address.rsplit(':').next().unwrap())
            }
            ["server" | "server-template", ..] if !std::mem::replace(&mut has_server, true) => {
                text +=
                    &format!("server a {backend}:{}", FIRST_BACKEND_PORT + next_port % BACKEND_PORT_COUNT);
                next_port += 1;
            }
            [
                "bind" | "server" | "server-template" | "default-server" | "errorfile" | "log"
                | "external-check" | "cookie",
                ..,
            ] => {}
            _ => text += line,
        }
        text.push('\n');
    }
    text
}

/// Returns the numbered lines of the section that binds `port`, of its backends, and of `defaults`.
fn lines_for_port(text: &str, port: u16) -> BTreeMap<usize, &str> {
    let lines: Vec<(usize, &str)> =
        (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.starts_with('#')).collect();
    let is_header = |line: &str| PROXY_SECTIONS.contains(&line.split_whitespace().next().unwrap_or_default());
    let sections: Vec<&[(usize, &str)]> = lines.chunk_by(|_, (_, next)| !is_header(next)).collect();
    let frontend = sections
        .iter()
        .find(|section| section.iter().any(|(_, line)| *line == format!("bind :{port}")))
        .unwrap();
    let second_word = |line: &str| line.split_whitespace().nth(1).map(str::to_owned);
    let backends: Vec<_> = frontend
        .iter()
        .filter(|(_, line)| line.contains("_backend"))
        .map(|(_, line)| second_word(line))
        .collect();
    let is_used = |header: &str| {
        header.starts_with("defaults")
            || (!header.starts_with("frontend") && backends.contains(&second_word(header)))
    };
    sections
        .iter()
        .filter(|section| *section == frontend || is_used(section[0].1))
        .flat_map(|section| section.iter().copied())
        .collect()
}

/// Returns a match and the near misses for every host, path, header and address in `lines`, in all
/// combinations. Each request comes with whether its host and its path are spelled plainly.
fn derive_requests(lines: &BTreeMap<usize, &str>, plain: &Request) -> Vec<(Request, [bool; 2])> {
    let mut hosts = BTreeSet::from([(plain.host.clone(), true)]);
    let mut paths = BTreeSet::from([(plain.path.clone(), true)]);
    let (mut headers, mut methods, mut sources) =
        (BTreeSet::from([String::new()]), BTreeSet::from(["GET"]), BTreeSet::from([plain.source]));
    let (mut prefixes, mut suffixes) = (BTreeSet::new(), BTreeSet::new());
    for line in lines.values().filter(|line| !line.contains("httpchk") && !line.starts_with("http-check")) {
        let mut criterion = String::new();
        for word in line.split_whitespace().take_while(|word| !word.starts_with('#')) {
            let is_literal = word.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-".contains(&b));
            if word.contains("hdr") || word.starts_with("path") || word == "}" {
                criterion = word.to_ascii_lowercase();
                let name = criterion.split(['(', ')']).nth(1).filter(|name| *name != "host");
                headers.extend(name.map(|name| format!("{name}: 1\r\n")));
            } else if word == "src" {
                sources.extend(EXTRA_SOURCES.map(IpAddr::from));
            } else if word == "method" || word.starts_with("METH_") {
                methods.insert("DELETE");
            } else if is_literal && word.starts_with('/') {
                prefixes.insert(word);
            } else if is_literal && word.starts_with('.') && criterion.starts_with("path") {
                suffixes.insert(word);
            } else if is_literal && word.contains('.') && criterion.contains("(host)") {
                let host = if word.starts_with('.') { format!("a{word}") } else { word.to_owned() };
                let odd =
                    [host.to_uppercase(), format!("{host}:80"), format!("{host}."), format!("a.{host}")];
                hosts.extend(odd.map(|host| (host, false)));
                hosts.extend([(format!("{host}x"), true), (host, true)]);
            }
        }
    }
    for path in &prefixes {
        let plain = [
            (*path).to_owned(),
            format!("{path}x"),
            format!("{path}?a"),
            path.to_uppercase(),
            path[..path.len().max(2) - 1].to_owned(),
            format!("/x{path}"),
        ];
        paths.extend(plain.map(|path| (path, true)));
        paths.extend(suffixes.first().map(|suffix| (format!("{path}x{suffix}"), true)));
        paths.extend(
            [format!("/{path}"), format!("/.{path}"), format!("/x/..{path}"), format!("{path};a/b")]
                .map(|path| (path, false)),
        );
        paths.extend(path.as_bytes().get(1).map(|letter| (format!("/%{letter:02x}{}", &path[2..]), false)));
    }
    for suffix in &suffixes {
        paths.extend(
            [
                format!("/a{suffix}"),
                format!("/a{suffix}x"),
                format!("/a{}", suffix.to_uppercase()),
                format!("/a?{suffix}"),
            ]
            .map(|path| (path, true)),
        );
        paths.insert((format!("/a%2e{}", &suffix[1..]), false));
    }
    let mut requests = Vec::new();
    for (host, is_plain_host) in &hosts {
        for (path, is_plain_path) in &paths {
            for header in &headers {
                for (&method, &source) in
                    methods.iter().flat_map(|method| sources.iter().map(move |source| (method, source)))
                {
                    let request = Request {
                        source,
                        method,
                        host: host.clone(),
                        path: path.clone(),
                        header: header.clone(),
                    };
                    requests.push((request, [*is_plain_host, *is_plain_path]));
                }
            }
        }
    }
    requests
}

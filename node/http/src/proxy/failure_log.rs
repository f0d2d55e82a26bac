//! Learns from HAProxy's log which clients failed, and why.
//!
//! Each frontend logs its failures in a short format. If a listener has an access log, it logs every
//! request, and the access log's JSON is part of the same line.
//!
//! A line has three parts: the fields, the JSON and the request. Only the last part has unescaped text
//! from the client, so a client cannot move the boundaries between the parts.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::time::Instant;

use komainu_diagnosis::failure::Failure;
use komainu_proto::failure::FailureReason;
use komainu_state::time::unix_time_ms;
use komainu_system::lock;

use super::renames::Renames;
use super::response_times::ResponseTimeLog;

/// The first character of a line in [`log_format`].
const LINE_PREFIX: char = '!';
/// The text between the parts of a line. The fields have no quotes, and JSON has at most two in a row.
const PART_SEPARATOR: &str = "\"\"\"";
/// The service name in the JSON of a request whose service has no access log.
pub(super) const UNLOGGED_SERVICE: &str = "!";
/// The value of `txn.rejected_by` for a request whose client has left. `ABANDONED` in `script.lua` must match.
const ABANDONED: &str = "abandoned";
/// The most failures of one kind that are kept between two readings.
const MAX_FAILURES_PER_KIND: u8 = 32;
/// The most characters that are kept of a request or an error text.
const MAX_TEXT_LEN: usize = 200;

/// A client is the only one of its service if no other address has sent a request for this many seconds.
const ONLY_CLIENT_SECONDS: u32 = 10;
/// The bits of a variable that hold a time in seconds.
const TIME_MASK: i64 = 0xffff_ffff;
/// The other bits hold the hash of a client, except for the sign.
const CLIENT_HASH_MASK: i64 = i64::MAX - TIME_MASK;
/// This number exceeds the index of every service.
const SERVICE_INDEX_RANGE: u32 = 1 << 24;

/// Writes the rules that find out whether a client with a server error is the only client of its service.
/// `index` is the position of the service in the configuration.
pub(super) fn render_only_client_rules(out: &mut String, index: usize, has_indirect_clients: bool) {
    // One variable has a hash of the latest client in its upper half, and the time at which the client changed in
    // its lower half. That time is 0 for the first client.
    let latest = format!("proc.client_{index}");
    let hash = format!("src,xxh64,and({CLIENT_HASH_MASK})");
    // HAProxy searches a list of all services' variables. A connection that has only one client therefore does that
    // once per second and service.
    let turn = format!("date,mul({SERVICE_INDEX_RANGE}),add({index})");
    let is_due = match has_indirect_clients {
        true => String::new(),
        false => format!("!{{ {turn},xor(sess.turn) -m int 0 }} {{ {turn},set-var(sess.turn) -m found }} "),
    };
    let _ = write!(
        out,
        "  http-request set-var({latest}) var({latest},0),bool,mul(txn.now),or(txn.client_hash) \
         if {is_due}!{{ {hash},set-var(txn.client_hash),xor({latest}) -m int le {TIME_MASK} }} \
         {{ date,set-var(txn.now) -m found }}\n  \
         http-after-response set-var(txn.is_only_client) bool(1) if {{ status ge 500 }} \
         !{{ date,sub({latest}),and({TIME_MASK}) -m int le {ONLY_CLIENT_SECONDS} }}\n"
    );
}

/// Returns the `log-format` of a frontend. `name` stands for the service until the client has one.
/// `access_log` is the format of the access log, if the frontend has one.
pub(super) fn log_format(name: &str, is_http: bool, access_log: Option<&str>) -> String {
    let (status, request) =
        if is_http { ("%ST", "%HM %[var(txn.host),bytes(0,100)]%HPO") } else { ("0", "-") };
    let json = access_log.unwrap_or_default();
    format!(
        "{LINE_PREFIX}%ts|{status}|%[fc_err]|%ci|%cp|{name}|%b|%s|%[fc_err_str]|%[ssl_fc_err_str]|%[bc_err_str]|\
         %[ssl_bc_err_str]|%[var(txn.is_only_client)]|%[var(txn.rejected_by)]{PART_SEPARATOR}{json}{PART_SEPARATOR}{request}"
    )
}

/// The parts of a line in [`log_format`].
#[derive(Clone, Copy, Debug)]
pub(super) struct LogLine<'a> {
    fields: &'a str,
    json: &'a str,
    request: &'a str,
}

impl<'a> LogLine<'a> {
    /// Returns `None` for HAProxy's other messages.
    pub(super) fn split(line: &'a str) -> Option<LogLine<'a>> {
        let mut parts = line.strip_prefix(LINE_PREFIX)?.splitn(3, PART_SEPARATOR);
        let mut next = || parts.next().unwrap_or_default();
        Some(LogLine { fields: next(), json: next(), request: next() })
    }

    /// Returns the service, the client and the code of the limit, if a limit has rejected the request.
    fn rejection_by_limit(self) -> Option<(&'a str, IpAddr, &'a str)> {
        let field = |position: usize| self.fields.split('|').nth(position);
        let code: &str = field(13).filter(|code| !["-", ABANDONED].contains(code))?;
        Some((field(6)?.strip_prefix("service:")?, field(3)?.parse().ok()?, code))
    }

    /// Returns the entry for the access log, if the service has one. A failed handshake is no request.
    pub(super) fn access_log_entry(self) -> Option<&'a str> {
        let service = self.json.split_once("\"service\":\"")?.1.split('"').next()?;
        let is_handshake = self.fields.split('|').nth(2).is_some_and(|error| !["0", "-"].contains(&error))
            && !self.fields.contains("|service:");
        (service != UNLOGGED_SERVICE && !is_handshake).then_some(self.json)
    }
}

/// The failures since the last reading.
#[derive(Debug, Default)]
pub struct FailureLog {
    /// The failures, and the number of each kind.
    unread: Mutex<(Vec<Failure>, HashMap<u64, u8>)>,
    renames: Mutex<Renames>,
    /// The response times, which arrive through the same pipe.
    pub response_times: ResponseTimeLog,
    /// Whether the process only serves a visit, so that its other messages stay out of the daemon's log.
    pub(super) is_of_site_copy: bool,
}

impl FailureLog {
    pub(super) fn for_site_copy() -> FailureLog {
        FailureLog { is_of_site_copy: true, ..FailureLog::default() }
    }

    /// Sets the names that replace the internal ones in HAProxy's log.
    pub(super) fn set_renames(&self, renames: Renames) {
        *lock(&self.renames) = renames;
    }

    /// Returns an entry of the access log with the current names.
    pub(super) fn translate_access_log<'a>(&self, json: &'a str) -> Cow<'a, str> {
        lock(&self.renames).translate_access_log(json)
    }

    /// Records a line. Returns `false` if too many of its kind are waiting.
    pub(super) fn record(&self, line: LogLine<'_>) -> bool {
        // The termination state, the status and the connection's error number come first.
        let fields = line.fields;
        let kind = fields.match_indices('|').nth(2).map_or(fields, |(end, _)| &fields[..end]);
        if kind.starts_with("--|") && !kind.starts_with("--|5") {
            return true;
        }
        if let Some((service, client, code)) = line.rejection_by_limit() {
            self.response_times.client_usage.record_rejection(service, client, code, Instant::now());
        }
        let kind = kind.bytes().fold(0_u64, |hash, byte| hash.wrapping_mul(131).wrapping_add(byte.into()));
        let (failures, counts) = &mut *lock(&self.unread);
        let count = counts.entry(kind).or_default();
        if *count >= MAX_FAILURES_PER_KIND {
            return false;
        }
        *count += 1;
        failures.extend(parse(line));
        true
    }

    /// Returns the failures since the previous call. There must be only one caller.
    pub fn take(&self) -> Vec<Failure> {
        let (mut failures, _) = std::mem::take(&mut *lock(&self.unread));
        let renames = lock(&self.renames);
        for failure in &mut failures {
            if let Some(names) = renames.current_names(&failure.service, &failure.backend) {
                (failure.service, failure.backend) = names;
            }
        }
        failures
    }
}

fn parse(line: LogLine<'_>) -> Option<Failure> {
    let fields: Vec<&str> = line.fields.split('|').collect();
    let [
        state,
        status,
        client_error,
        ip,
        port,
        listener,
        pool,
        server,
        client_text,
        client_tls,
        backend_text,
        backend_tls,
        only_client,
        ref rejected_by @ ..,
    ] = fields[..]
    else {
        return None;
    };
    let (state, status) = if rejected_by == [ABANDONED] { ("CQ", "-1") } else { (state, status) };
    // HAProxy 2 logs a cancelled HTTP/2 stream as an aborted transfer, even if the response has not begun.
    let state = if state == "CD" && status == "-1" { "CH" } else { state };
    let (status, backend) =
        (status.parse().unwrap_or(0), if server.starts_with(['<', '-']) { "" } else { server });
    let text = |tls: &str, general: &str| {
        printable(if tls == "-" { general } else { tls.rsplit(':').next().unwrap_or(tls) })
    };
    let has_client_error = !["0", "-"].contains(&client_error) && !pool.starts_with("service:");
    let (reason, explanation) = if has_client_error && (client_tls != "-" || client_text.contains("SSL")) {
        // A port scan closes its connection without a handshake.
        (client_tls != "-" || !client_text.contains("closed"))
            .then(|| (FailureReason::ClientTls, text(client_tls, client_text)))?
    } else if has_client_error && client_text.contains("PROXY") && !client_text.contains("closed") {
        (FailureReason::BadRequest, printable(client_text))
    } else if state == "SC" && (backend_tls != "-" || backend_text.contains("SSL")) {
        (FailureReason::BackendTls, text(backend_tls, backend_text))
    } else {
        let explanation = match (state, status) {
            ("SH", _) => "it closes the connection first",
            ("PH" | "PD", _) => "the response breaks the rules of HTTP",
            ("SD", 100..) => "the response is cut short",
            (_, 429) if rejected_by == ["client_requests"] => "it has too many requests in progress",
            (_, 413) => "its body exceeds max_body_bytes",
            _ => "",
        };
        (reason_of_termination(state, status, !backend.is_empty())?, explanation.to_owned())
    };
    // Path parameters can hold a session ID.
    let request =
        line.request.split([';', '?']).next().filter(|text| *text != "-" && !text.contains("<BADREQ>"));
    Some(Failure {
        at_unix_ms: unix_time_ms(),
        client: SocketAddr::new(ip.parse::<IpAddr>().ok()?.to_canonical(), port.parse().ok()?),
        service: pool.strip_prefix("service:").unwrap_or(listener).to_owned(),
        backend: backend.to_owned(),
        reason,
        explanation,
        status,
        request: printable(request.unwrap_or_default()),
        was_retried: false,
        is_only_client: only_client == "1",
    })
}

/// Interprets the termination state (HAProxy's configuration manual, section 8.5).
fn reason_of_termination(state: &str, status: u16, has_backend: bool) -> Option<FailureReason> {
    Some(match (state, status) {
        ("sQ", _) => FailureReason::QueueTimeout,
        ("SC" | "SQ", _) if !has_backend => FailureReason::NoBackend,
        ("SC", _) => FailureReason::Refused,
        ("sC", _) => FailureReason::ConnectTimeout,
        ("sH", _) | ("sD", 100..) => FailureReason::ResponseTimeout,
        ("SH" | "PH" | "SD" | "PD", _) => FailureReason::BadResponse,
        ("CQ" | "CC" | "CH", _) => FailureReason::ClientGaveUp,
        ("cH" | "cD" | "sD", _) => FailureReason::ClientTimeout,
        ("PR", 404) => FailureReason::NoService,
        ("PR" | "LR", 429) => FailureReason::RateLimited,
        ("PR", 400 | 408 | 413 | 414 | 421 | 431 | 501) => FailureReason::BadRequest,
        ("PR", ..500) => FailureReason::Denied,
        _ if state.starts_with('R') => FailureReason::NoCapacity,
        _ if state.starts_with(['D', 'K']) => FailureReason::BackendDown,
        ("--" | "LR" | "PR", 500..) => FailureReason::ServerError,
        _ => return None,
    })
}

fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_graphic() || c == ' ' { c } else { '?' }).take(MAX_TEXT_LEN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(line: &str) -> Option<String> {
        let f = parse(LogLine::split(&format!("!{line}"))?)?;
        Some(format!(
            "{} {} {}/{} {} [{}] [{}]",
            f.client, f.reason, f.service, f.backend, f.status, f.explanation, f.request
        ))
    }

    #[test]
    fn lines_become_failures_without_secrets_or_control_characters() {
        for (line, expected) in [
            (
                "--|500|0|192.0.2.7|9|v:80|service:shop|be1|Success|-|Success|-|-\"\"\"\"\"\"GET a/b|\u{1b}c;jsessionid=1",
                Some("192.0.2.7:9 server_error shop/be1 500 [] [GET a/b|?c]"),
            ),
            (
                "SC|503|0|::1|9|v:80|service:shop|be1|Success|-|SSL handshake failure|error:0A000086:SSL routines::certificate verify failed|-\"\"\"\"\"\"GET a/",
                Some("[::1]:9 backend_tls shop/be1 503 [certificate verify failed] [GET a/]"),
            ),
            (
                "PR|0|34|192.0.2.7|9|v:443|listener-0|<NOSRV>|SSL handshake failure|error:0A000418:SSL routines::tlsv1 alert unknown ca|-|-|-\"\"\"\"\"\"<BADREQ> -<BADREQ>",
                Some("192.0.2.7:9 client_tls v:443/ 0 [tlsv1 alert unknown ca] []"),
            ),
            (
                "SC|0|0|192.0.2.7|9|db|service:db|<NOSRV>|Success|-|-|-|-\"\"\"\"\"\"-",
                Some("192.0.2.7:9 no_backend db/ 0 [] []"),
            ),
            ("--|404|0|192.0.2.7|9|v:80|service:shop|be1|Success|-|Success|-|-\"\"\"\"\"\"GET a/", None),
            (
                "CR|400|0|192.0.2.7|9|v:80|listener-0|<NOSRV>|Success|-|-|-|-\"\"\"\"\"\"<BADREQ> -<BADREQ>",
                None,
            ),
            (
                "CD|-1|0|192.0.2.7|9|v:80|service:shop|be1|Success|-|Success|-|-\"\"\"\"\"\"GET a/",
                Some("192.0.2.7:9 client_gave_up shop/be1 0 [] [GET a/]"),
            ),
            ("CD|200|0|192.0.2.7|9|v:80|service:shop|be1|Success|-|Success|-|-\"\"\"\"\"\"GET a/", None),
            (
                "PH|-1|0|192.0.2.7|9|v:80|service:shop|<NOSRV>|Success|-|-|-|-|abandoned\"\"\"\"\"\"GET a/",
                Some("192.0.2.7:9 client_gave_up shop/ 0 [] [GET a/]"),
            ),
            ("SC|503", None),
        ] {
            assert_eq!(summary(line).as_deref(), expected);
        }
    }

    #[test]
    fn text_of_a_client_never_becomes_an_entry_of_the_access_log() {
        let forged = r#"{"at_unix_ms":1,"service":"shop","client":"192.0.2.1"}"#;
        let real = r#"{"at_unix_ms":2,"service":"shop","host":"","path":"/\"\"\""}"#;
        for host in [format!("[ {forged}"), format!("[{PART_SEPARATOR}{forged}{PART_SEPARATOR}")] {
            for access_log in [None, Some(real)] {
                let line = log_format("v:80", true, access_log)
                    .replace("%[fc_err]", "0")
                    .replace("%[var(txn.host),bytes(0,100)]", &host);
                assert_eq!(LogLine::split(&line).unwrap().access_log_entry(), access_log, "{line}");
            }
        }
    }

    #[test]
    fn flood_of_one_kind_hides_no_other() {
        let log = FailureLog::default();
        let record = |start: &str| {
            log.record(LogLine::split(&format!("!{start}|0|192.0.2.7|9|v|service:a|b|-|-|-|-|-")).unwrap())
        };
        assert_eq!((0..1000).filter(|_| record("PR|403")).count(), usize::from(MAX_FAILURES_PER_KIND));
        assert!(record("sH|504"));
        assert_eq!(log.take().last().map(|failure| failure.reason), Some(FailureReason::ResponseTimeout));
    }
}

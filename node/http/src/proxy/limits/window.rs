//! The limits that count in windows, and their places in the stick table of a service.

use std::net::{IpAddr, Ipv6Addr};

use komainu_proto::domain::{Http, Service};
use komainu_state::request_limit::RequestLimit;

/// The failed logins that lock a client out for the rest of the minute.
const WRONG_PASSWORDS: RequestLimit<'static> =
    RequestLimit { method: None, path: None, count: 10, window_s: 60 };
/// A window may seem this much longer than its length, because each of HAProxy's threads has its own copy of the
/// clock. A window that seems even longer has ended, or the clock was set back.
const CLOCK_TOLERANCE_MS: u32 = 5000;

/// A limit of a service that counts in windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WindowLimit {
    /// Identifies the limit on all balancers. It stays the same if only the allowed number changes.
    pub id: u64,
    /// The position among the limits of its service.
    pub position: usize,
    /// The number of requests that a window allows.
    pub allowed: u32,
    pub window_ms: u32,
}

impl WindowLimit {
    fn new(service: &str, kind: &str, position: usize, limit: RequestLimit<'_>) -> WindowLimit {
        let path: String =
            limit.path.map(|path| format!("{}{}", path.kind as u8, path.text)).unwrap_or_default();
        let name = format!("{service} {kind} {} {path} {}", limit.method.unwrap_or_default(), limit.window_s);
        // This is FNV-1a, which every release computes in the same way.
        let id: u64 = name
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
        WindowLimit { id, position, allowed: limit.count, window_ms: limit.window_s * 1000 }
    }

    /// Returns the index of the tag with the end of the window, as the lower 32 bits of the Unix time in ms.
    pub fn end_tag(self) -> usize {
        2 * self.position
    }

    /// Returns the index of the tag with the value that the counter had when the window began.
    pub fn base_tag(self) -> usize {
        2 * self.position + 1
    }

    /// Returns the index of the counter. The first counter belongs to `client_rate`.
    pub fn counter(self) -> usize {
        self.position + 1
    }

    /// Returns the most time that an open window can have left.
    pub fn max_left_ms(self) -> u32 {
        self.window_ms + CLOCK_TOLERANCE_MS
    }
}

/// Returns the validated entries of `request_limits`. `service` is the internal name.
pub(super) fn request_limits<'a>(service: &str, http: &'a Http) -> Vec<(WindowLimit, RequestLimit<'a>)> {
    let parsed = http.request_limits.iter().enumerate();
    let parsed = parsed.filter_map(|(position, entry)| Some((position, RequestLimit::parse(entry).ok()?)));
    parsed.map(|(position, limit)| (WindowLimit::new(service, "requests", position, limit), limit)).collect()
}

/// Returns the limit of wrong passwords for a service with `users`.
pub(super) fn password_limit(service: &str, http: &Http) -> WindowLimit {
    WindowLimit::new(service, "passwords", http.request_limits.len(), WRONG_PASSWORDS)
}

/// Returns all limits of a service that count in windows.
pub(super) fn window_limits(service: &str, http: &Http) -> Vec<WindowLimit> {
    let of_requests = request_limits(service, http).into_iter().map(|(limit, _)| limit);
    of_requests.chain((!http.users.is_empty()).then(|| password_limit(service, http))).collect()
}

/// Returns whether a service has a limit that counts in windows.
pub fn has_windows(http: &Http) -> bool {
    !http.request_limits.is_empty() || !http.users.is_empty()
}

/// Returns the name of a limit for administrators. `code` is what the proxy has logged: a key, or an ID.
pub fn describe_limit(service: &Service, code: &str) -> String {
    let (Some(http), Ok(id)) = (&service.http, u64::from_str_radix(code, 16)) else { return code.to_owned() };
    let limits: Vec<WindowLimit> = window_limits(service.internal_name(), http);
    match limits.iter().find(|limit| limit.id == id) {
        Some(limit) => {
            http.request_limits.get(limit.position).map_or("wrong passwords", String::as_str).to_owned()
        }
        None => "a former limit".to_owned(),
    }
}

/// Returns the address that stands for the client at `address`.
pub fn client_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        ipv4 => ipv4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_keeps_its_counts_when_its_number_or_position_changes() {
        let id = |service: &str, entries: &[&str]| {
            let request_limits: Vec<String> = entries.iter().map(|entry| (*entry).to_owned()).collect();
            window_limits(service, &Http { request_limits, ..Http::default() }).last().unwrap().id
        };
        let login: u64 = id("a", &["/login 10 per 1m"]);
        assert_eq!(login, id("a", &["200 per 10s", "/login 5 per 60s"]));
        assert_ne!(login, id("b", &["/login 10 per 1m"]));
        for other in ["/login 10 per 2m", "POST /login 10 per 1m", "/login/* 10 per 1m", "10 per 1m"] {
            assert_ne!(login, id("a", &[other]), "{other}");
        }
    }
}

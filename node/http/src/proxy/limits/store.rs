//! The daemon's copy of the open windows, which outlives a HAProxy process and reaches the other balancers.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use komainu_proto::cluster::{LimitWindow, LimitWindowsAnswer};
use komainu_system::lock;

use super::rules::INHERITED_COUNT_FACTOR;

/// The most windows of all services together. The fullest ones are kept.
const MAX_WINDOWS: usize = 65_536;
/// The most windows that another balancer gets at once. The fullest ones are sent.
const MAX_SHARED_WINDOWS: usize = 4096;

/// The ID of a limit, and a client.
pub(super) type WindowKey = (u64, IpAddr);

/// What a client has used of one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Window {
    pub ends_at: Instant,
    pub count: u32,
    pub allowed: u32,
}

/// The open windows of all services.
#[derive(Debug, Default)]
pub struct WindowStore(Mutex<Windows>);

#[derive(Debug, Default)]
struct Windows {
    by_key: HashMap<WindowKey, Window>,
    /// A random number for each state of `by_key`.
    version: u64,
}

impl Windows {
    fn fullest(&self, most: usize, now: Instant) -> Vec<(WindowKey, Window)> {
        let open = self.by_key.iter().filter(|(_, window)| window.ends_at > now);
        let mut open: Vec<(WindowKey, Window)> = open.map(|(key, window)| (*key, *window)).collect();
        if open.len() > most {
            let share = |window: &Window| (u64::from(window.count) << 32) / u64::from(window.allowed.max(1));
            open.select_nth_unstable_by_key(most, |(_, window)| Reverse(share(window)));
            open.truncate(most);
        }
        open
    }
}

impl WindowStore {
    /// Adds windows. Of two open windows, the one with more requests stays. Returns whether anything has changed.
    pub(super) fn merge(&self, new: impl IntoIterator<Item = (WindowKey, Window)>, now: Instant) -> bool {
        let mut windows = lock(&self.0);
        windows.by_key.retain(|_, window| window.ends_at > now);
        let mut has_changed: bool = false;
        for (key, window) in new {
            let known: u32 = windows.by_key.get(&key).map_or(0, |known| known.count);
            if window.ends_at > now && window.count > known {
                windows.by_key.insert(key, window);
                has_changed = true;
            }
        }
        if windows.by_key.len() > MAX_WINDOWS {
            windows.by_key = windows.fullest(MAX_WINDOWS, now).into_iter().collect();
        }
        if has_changed {
            windows.version = rand::random();
        }
        has_changed
    }

    /// Returns the clients for which the store has a fuller window than `own`, and one that is open after `until`.
    pub(super) fn clients_ahead_of(&self, own: &[(WindowKey, Window)], until: Instant) -> BTreeSet<IpAddr> {
        let windows = lock(&self.0);
        let is_ahead = |(key, own): &&(WindowKey, Window)| {
            windows.by_key.get(key).is_some_and(|known| known.count > own.count && known.ends_at > until)
        };
        own.iter().filter(is_ahead).map(|((_, client), _)| *client).collect()
    }

    /// Returns the windows for another balancer, or none if it has the version `known` already.
    pub fn share(&self, known: u64, now: Instant) -> LimitWindowsAnswer {
        let windows = lock(&self.0);
        let shared =
            if known == windows.version { Vec::new() } else { windows.fullest(MAX_SHARED_WINDOWS, now) };
        let encode = |((limit, client), window): (WindowKey, Window)| {
            let client: Ipv6Addr = match client {
                IpAddr::V4(address) => address.to_ipv6_mapped(),
                IpAddr::V6(address) => address,
            };
            let left_ms: u32 = (window.ends_at - now).as_millis() as u32;
            LimitWindow {
                limit,
                client: client.octets().to_vec(),
                left_ms,
                count: window.count,
                allowed: window.allowed,
            }
        };
        LimitWindowsAnswer { version: windows.version, windows: shared.into_iter().map(encode).collect() }
    }

    /// Adds the windows of another balancer. They count from the time of the query, so a copy never ends later than
    /// its original.
    pub(super) fn merge_shared(
        &self,
        answer: &LimitWindowsAnswer,
        requested_at: Instant,
        now: Instant,
    ) -> bool {
        let decode = |shared: &LimitWindow| {
            let client: IpAddr =
                Ipv6Addr::from(<[u8; 16]>::try_from(&shared.client[..]).ok()?).to_canonical();
            let ends_at: Instant = requested_at + Duration::from_millis(shared.left_ms.into());
            Some(((shared.limit, client), Window { ends_at, count: shared.count, allowed: shared.allowed }))
        };
        self.merge(answer.windows.iter().filter_map(decode), now)
    }

    /// Returns the map in which HAProxy looks before it begins a window. `unix_ms` is the time `now`.
    pub(super) fn render_map(&self, now: Instant, unix_ms: u64) -> String {
        let mut map = String::new();
        for ((limit, client), window) in lock(&self.0).fullest(MAX_WINDOWS, now) {
            let end: u64 = (unix_ms + (window.ends_at - now).as_millis() as u64) % INHERITED_COUNT_FACTOR;
            let _ = writeln!(
                map,
                "{client}/{limit:x} {}",
                u64::from(window.count) * INHERITED_COUNT_FACTOR + end
            );
        }
        map
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn window(client: u32, count: u32, ends_at: Instant) -> (WindowKey, Window) {
        ((0xab, IpAddr::from(client.to_be_bytes())), Window { ends_at, count, allowed: 10 })
    }

    #[test]
    fn fuller_window_stays_until_it_ends() {
        let store = WindowStore::default();
        let now = Instant::now();
        assert!(store.merge([window(1, 3, now + MINUTE)], now));
        assert!(!store.merge([window(1, 2, now + 2 * MINUTE), window(2, 0, now + MINUTE)], now));
        assert_eq!(store.render_map(now, u32::MAX.into()), format!("0.0.0.1/ab {}\n", (3u64 << 32) + 59_999));
        assert_eq!(store.render_map(now + MINUTE, 0), "");
        assert!(store.merge([window(1, 2, now + 2 * MINUTE)], now + MINUTE));
    }

    #[test]
    fn crowd_does_not_displace_a_limited_client() {
        let (own, other) = (WindowStore::default(), WindowStore::default());
        let now = Instant::now();
        let crowd = (2..MAX_WINDOWS as u32 + 100).map(|client| window(client, 1, now + MINUTE));
        own.merge(crowd.chain([window(1, 10, now + MINUTE)]), now);
        assert_eq!(own.render_map(now, 0).lines().count(), MAX_WINDOWS);
        let answer: LimitWindowsAnswer = own.share(0, now);
        assert_eq!(answer.windows.len(), MAX_SHARED_WINDOWS);
        assert!(other.merge_shared(&answer, now, now));
        assert!(other.render_map(now, 0).contains(&format!("0.0.0.1/ab {}\n", (10u64 << 32) + 60_000)));
        assert!(own.share(answer.version, now).windows.is_empty());
        assert!(!own.merge_shared(&other.share(0, now), now, now), "the exchange does not come to rest");
    }
}

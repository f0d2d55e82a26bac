//! The daemon's copy of the persistence entries of all proxied services.
//!
//! Entries from all sources merge by the same rule, in any order: the most recent activity decides
//! the server, and the latest expiry wins. Times cross the network as remaining durations, so the
//! balancers need no common clock.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use komainu_proto::cluster::{PersistenceAnswer, PersistenceEntry, PersistenceQuery};
use komainu_system::lock;

use super::MAX_CLIENTS;

/// Maximum number of persistence entries in one response to a peer.
pub(super) const MAX_ENTRIES_PER_RESPONSE: usize = 8192;
/// Limits how often a stick table entry is resent to the other balancers. Without a limit, a busy
/// client would cause one message per connection. An entry is resent once its expiry has advanced
/// by one step, which is the persistence timeout divided by this number.
const PEER_UPDATES_PER_PERSISTENCE_TIMEOUT: u32 = 16;
/// A persistence entry is always synchronised again if its expiry has advanced by more than this.
const MAX_UNSYNCED_EXPIRY_DRIFT: Duration = Duration::from_secs(10);

/// A persistence entry, which assigns one client to a HAProxy server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StickyClientEntry {
    /// The ID of the HAProxy server.
    pub(super) server_id: u32,
    /// The time until which the client counts as active: its latest connect or disconnect plus the
    /// persistence timeout. It is `None` if that time has passed or is unknown.
    pub(super) active_until: Option<Instant>,
    pub(super) expires_at: Instant,
}

/// The origin of a persistence entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StickEntryOrigin {
    /// The stick table entry was read from the running HAProxy process, so it need not be written
    /// back.
    RunningProcess,
    /// The stick table entry came from an old HAProxy process or from another balancer.
    OtherProcess,
}

/// A persistence entry that must be written to the running HAProxy process. HAProxy's copy is
/// missing or outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PendingStickTableWrite {
    pub(super) client: Ipv6Addr,
    pub(super) server_id: u32,
    /// Whether HAProxy's stick table may still assign the client to a different server.
    pub(super) has_server_changed: bool,
}

/// The persistence entries of all services, shared between the supervisor and the node queries.
#[derive(Debug)]
pub struct PersistenceStore {
    /// A random ID of this daemon process, which is never 0. Sequence numbers are comparable only
    /// under the same ID.
    daemon_instance_id: u64,
    tables: Mutex<StoredStickTables>,
    /// Signals that the supervisor has written the entries that it took.
    writes_finished: Condvar,
}

#[derive(Debug, Default)]
struct StoredStickTables {
    /// The sequence number of the latest change to any persistence entry.
    last_change_sequence: u64,
    by_service: BTreeMap<u32, StoredStickTable>,
    /// Whether the supervisor has taken pending writes that HAProxy may not have yet.
    is_writing: bool,
}

#[derive(Debug, Default)]
struct StoredStickTable {
    timeout: Duration,
    /// Each client's persistence entry, with the sequence number of its latest change.
    entries: HashMap<Ipv6Addr, (StickyClientEntry, u64)>,
    /// The clients whose stick table entries must still be written to the running HAProxy process.
    /// The value is [`PendingStickTableWrite::has_server_changed`].
    pending_writes: BTreeMap<Ipv6Addr, bool>,
}

impl Default for PersistenceStore {
    fn default() -> PersistenceStore {
        PersistenceStore {
            daemon_instance_id: rand::random::<u64>().max(1),
            tables: Mutex::default(),
            writes_finished: Condvar::new(),
        }
    }
}

impl PersistenceStore {
    /// Responds to another balancer's `query` with the persistence entries that changed after the
    /// query's sequence number. If the entries do not fit into one response, the oldest changes are
    /// returned.
    pub fn changes_since(&self, query: &PersistenceQuery) -> PersistenceAnswer {
        let after = if query.session == self.daemon_instance_id { query.sequence } else { 0 };
        let (tables, now) = (self.lock(), Instant::now());
        let mut answer = PersistenceAnswer {
            session: self.daemon_instance_id,
            sequence: tables.last_change_sequence,
            entries: Vec::new(),
        };
        if after >= tables.last_change_sequence {
            return answer;
        }
        let mut changes = Vec::new();
        for (service, table) in &tables.by_service {
            let changed = table.entries.iter().filter(|(_, (_, sequence))| *sequence > after);
            changes.extend(changed.map(|(client, (entry, sequence))| (*sequence, *service, client, entry)));
        }
        if changes.len() > MAX_ENTRIES_PER_RESPONSE {
            let (_, first_omitted, _) =
                changes.select_nth_unstable_by_key(MAX_ENTRIES_PER_RESPONSE, |change| change.0);
            answer.sequence = first_omitted.0 - 1;
            changes.truncate(MAX_ENTRIES_PER_RESPONSE);
        }
        let remaining_ms =
            |at: Instant| u32::try_from(at.saturating_duration_since(now).as_millis()).unwrap_or(u32::MAX);
        answer.entries.extend(changes.into_iter().map(|(_, service, client, entry)| PersistenceEntry {
            service,
            client: client.octets().to_vec(),
            server: entry.server_id,
            activity_ms: entry.active_until.map_or(0, remaining_ms),
            expiry_ms: remaining_ms(entry.expires_at),
        }));
        answer
    }

    /// Merges the persistence entries from a peer's response. Their remaining lifetimes count from
    /// `requested_at`, the time of the request. Passing an entry back and forth therefore never
    /// extends its lifetime.
    pub(super) fn merge_response(&self, answer: &PersistenceAnswer, requested_at: Instant) {
        let at = |ms: u32| requested_at + Duration::from_millis(ms.into());
        for entries in answer.entries.chunk_by(|a, b| a.service == b.service) {
            let parsed = entries.iter().filter_map(|entry| {
                let client = Ipv6Addr::from(<[u8; 16]>::try_from(entry.client.as_slice()).ok()?);
                let active_until = (entry.activity_ms > 0).then(|| at(entry.activity_ms));
                Some((
                    client,
                    StickyClientEntry {
                        server_id: entry.server,
                        active_until,
                        expires_at: at(entry.expiry_ms),
                    },
                ))
            });
            self.merge(entries[0].service, parsed, StickEntryOrigin::OtherProcess);
        }
    }

    /// Sets the services that use persistence. `timeouts` maps each service ID to its persistence
    /// timeout.
    pub(super) fn set_services(&self, timeouts: &BTreeMap<u32, Duration>) {
        let mut tables = self.lock();
        tables.by_service.retain(|service, _| timeouts.contains_key(service));
        for (service, timeout) in timeouts {
            let table = tables.by_service.entry(*service).or_default();
            if std::mem::replace(&mut table.timeout, *timeout) > *timeout {
                let latest = Instant::now() + *timeout;
                table.entries.values_mut().for_each(|(entry, _)| *entry = entry.with_expiry_capped(latest));
            }
        }
    }

    /// Merges persistence entries into the table of `service`.
    pub(super) fn merge(
        &self,
        service: u32,
        entries: impl Iterator<Item = (Ipv6Addr, StickyClientEntry)>,
        source: StickEntryOrigin,
    ) {
        let (mut tables, now) = (self.lock(), Instant::now());
        let StoredStickTables { last_change_sequence: sequence, by_service, .. } = &mut *tables;
        let Some(table) = by_service.get_mut(&service) else { return };
        let refresh_step =
            (table.timeout / PEER_UPDATES_PER_PERSISTENCE_TIMEOUT).min(MAX_UNSYNCED_EXPIRY_DRIFT);
        for (client, new) in entries.filter(|(_, new)| new.expires_at > now) {
            let new = new.with_expiry_capped(now + table.timeout);
            let known =
                table.entries.get(&client).map(|(known, _)| *known).filter(|known| known.expires_at > now);
            let merged = known.map_or(new, |known| known.merged_with(new));
            let is_moved = known.is_none_or(|known| known.server_id != merged.server_id);
            if !is_moved && known.is_some_and(|known| merged.expires_at <= known.expires_at + refresh_step) {
                continue;
            }
            *sequence += 1;
            table.entries.insert(client, (merged, *sequence));
            if source == StickEntryOrigin::OtherProcess {
                *table.pending_writes.entry(client).or_default() |= is_moved;
            }
        }
        if table.entries.len() > MAX_CLIENTS {
            table.prune(now);
        }
    }

    /// Drops the expired persistence entries of `service`.
    pub(super) fn expire(&self, service: u32) {
        if let Some(table) = self.lock().by_service.get_mut(&service) {
            table.prune(Instant::now());
        }
    }

    /// Returns each client of `service` with its server ID.
    pub(super) fn clients_with_server_ids(&self, service: u32) -> Vec<(Ipv6Addr, u32)> {
        let (tables, now) = (self.lock(), Instant::now());
        let entries = tables.by_service.get(&service).into_iter().flat_map(|table| &table.entries);
        let valid = entries.filter(|(_, (entry, _))| entry.expires_at > now);
        valid.map(|(client, (entry, _))| (*client, entry.server_id)).collect()
    }

    /// Returns each client of `service` with its server ID and the time at which its entry expires.
    pub fn assignments(&self, service: u32) -> Vec<(IpAddr, u32, Instant)> {
        let (tables, now) = (self.lock(), Instant::now());
        let entries = tables.by_service.get(&service).into_iter().flat_map(|table| &table.entries);
        let valid = entries.filter(|(_, (entry, _))| entry.expires_at > now);
        valid.map(|(client, (entry, _))| (client.to_canonical(), entry.server_id, entry.expires_at)).collect()
    }

    /// Stores entries in the form of [`PersistenceStore::assignments`]. They replace any earlier server.
    pub fn assign(&self, service: u32, entries: impl Iterator<Item = (IpAddr, u32, Instant)>) {
        let Some(timeout) = self.lock().by_service.get(&service).map(|table| table.timeout) else { return };
        let active_until = Some(Instant::now() + timeout);
        let entries = entries.map(|(client, server_id, expires_at)| {
            let client = match client {
                IpAddr::V4(address) => address.to_ipv6_mapped(),
                IpAddr::V6(address) => address,
            };
            (client, StickyClientEntry { server_id, active_until, expires_at })
        });
        self.merge(service, entries, StickEntryOrigin::OtherProcess);
    }

    /// Marks all persistence entries as pending writes, for a new HAProxy process with empty stick
    /// tables.
    pub(super) fn mark_all_as_pending_writes(&self) {
        for table in self.lock().by_service.values_mut() {
            table.prune(Instant::now());
            table.pending_writes = table.entries.keys().map(|client| (*client, false)).collect();
        }
    }

    /// Queues the entry of a client that HAProxy still assigns to another server. Returns `false`
    /// if the entry no longer exists.
    pub(super) fn mark_as_moved(&self, service: u32, client: Ipv6Addr) -> bool {
        let mut tables = self.lock();
        let table = tables.by_service.get_mut(&service).filter(|table| table.entries.contains_key(&client));
        table.map(|table| table.pending_writes.insert(client, true)).is_some()
    }

    /// Removes and returns up to `limit` persistence entries of `service` that must be written to
    /// HAProxy.
    pub(super) fn take_pending_writes(&self, service: u32, limit: usize) -> Vec<PendingStickTableWrite> {
        let mut tables = self.lock();
        tables.is_writing = true;
        let Some(StoredStickTable { entries, pending_writes: pending, .. }) =
            tables.by_service.get_mut(&service)
        else {
            return Vec::new();
        };
        let write = |(client, is_moved)| {
            Some(PendingStickTableWrite {
                client,
                server_id: entries.get(&client)?.0.server_id,
                has_server_changed: is_moved,
            })
        };
        std::iter::from_fn(|| pending.pop_first()).filter_map(write).take(limit).collect()
    }

    /// Records that HAProxy has got the entries from [`PersistenceStore::take_pending_writes`].
    pub(super) fn finish_writes(&self) {
        self.lock().is_writing = false;
        self.writes_finished.notify_all();
    }

    /// Waits until the running HAProxy process has every entry, but no longer than `limit`.
    pub fn wait_for_writes(&self, limit: Duration) {
        let is_behind = |tables: &mut StoredStickTables| {
            tables.is_writing || tables.by_service.values().any(|table| !table.pending_writes.is_empty())
        };
        drop(self.writes_finished.wait_timeout_while(self.lock(), limit, is_behind));
    }

    fn lock(&self) -> MutexGuard<'_, StoredStickTables> {
        lock(&self.tables)
    }
}

impl StickyClientEntry {
    fn merged_with(self, other: StickyClientEntry) -> StickyClientEntry {
        let most_recent = if other.active_until > self.active_until { other } else { self };
        StickyClientEntry { expires_at: self.expires_at.max(other.expires_at), ..most_recent }
    }

    fn with_expiry_capped(self, latest: Instant) -> StickyClientEntry {
        let active_until = self.active_until.map(|at| at.min(latest));
        StickyClientEntry { active_until, expires_at: self.expires_at.min(latest), ..self }
    }
}

impl StoredStickTable {
    /// Drops the expired entries. Above [`MAX_CLIENTS`], also drops the entries that expire first.
    fn prune(&mut self, now: Instant) {
        self.entries.retain(|_, (entry, _)| entry.expires_at > now);
        if self.entries.len() > MAX_CLIENTS {
            let surplus = self.entries.len() - MAX_CLIENTS;
            let mut order: Vec<_> =
                self.entries.iter().map(|(client, (entry, _))| (entry.expires_at, *client)).collect();
            let (first_to_expire, ..) = order.select_nth_unstable(surplus);
            for (_, client) in &*first_to_expire {
                self.entries.remove(client);
            }
        }
        self.pending_writes.retain(|client, _| self.entries.contains_key(client));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_SERVICE_ID: u32 = 7;
    const TEST_PERSISTENCE_TIMEOUT: Duration = Duration::from_secs(3600);

    impl PersistenceStore {
        /// Returns a store that assigns one client of `service` to a server.
        pub(crate) fn with_entry(service: u32, client: &str, server_id: u32) -> PersistenceStore {
            let store = PersistenceStore::default();
            store.set_services(&BTreeMap::from([(service, TEST_PERSISTENCE_TIMEOUT)]));
            let entry = (client.parse().unwrap(), client_entry(0, server_id, 0).1);
            store.merge(service, [entry].into_iter(), StickEntryOrigin::RunningProcess);
            store
        }
    }

    fn test_store() -> PersistenceStore {
        let store = PersistenceStore::default();
        store.set_services(&BTreeMap::from([(TEST_SERVICE_ID, TEST_PERSISTENCE_TIMEOUT)]));
        store
    }

    /// Returns the entry of a client whose last connection was `age_s` seconds ago.
    fn client_entry(client: usize, server: u32, age_s: u64) -> (Ipv6Addr, StickyClientEntry) {
        let expires_at = Instant::now() + (TEST_PERSISTENCE_TIMEOUT - Duration::from_secs(age_s));
        (
            Ipv6Addr::from(client as u128),
            StickyClientEntry { server_id: server, active_until: Some(expires_at), expires_at },
        )
    }

    /// Merges one batch of changes from `from` into `to`, and returns the number of entries in the
    /// batch.
    fn pull_changes(
        from: &PersistenceStore,
        to: &PersistenceStore,
        position: &mut PersistenceQuery,
    ) -> usize {
        let requested_at = Instant::now();
        let answer = from.changes_since(position);
        to.merge_response(&answer, requested_at);
        *position = PersistenceQuery { session: answer.session, sequence: answer.sequence };
        answer.entries.len()
    }

    #[test]
    fn stick_table_entries_reach_a_peer_once_and_do_not_loop_back() {
        let (owner, standby, count) = (test_store(), test_store(), MAX_ENTRIES_PER_RESPONSE + 10);
        owner.merge(
            TEST_SERVICE_ID,
            (0..count).map(|client| client_entry(client, 1, 0)),
            StickEntryOrigin::RunningProcess,
        );
        let (mut forward, mut back) = (PersistenceQuery::default(), PersistenceQuery::default());
        let sizes = [(); 3].map(|()| pull_changes(&owner, &standby, &mut forward));
        assert_eq!(sizes, [MAX_ENTRIES_PER_RESPONSE, 10, 0]);
        assert_eq!(standby.take_pending_writes(TEST_SERVICE_ID, usize::MAX).len(), count);
        while pull_changes(&standby, &owner, &mut back) > 0 {}
        assert_eq!(owner.take_pending_writes(TEST_SERVICE_ID, usize::MAX), []);
        assert_eq!(pull_changes(&owner, &standby, &mut forward), 0);

        // A restarted daemon has a new session ID, so the peer's old sequence number does not hide
        // its entries.
        let restarted = test_store();
        restarted.merge(
            TEST_SERVICE_ID,
            [client_entry(0, 2, 0)].into_iter(),
            StickEntryOrigin::RunningProcess,
        );
        assert_eq!(pull_changes(&restarted, &standby, &mut forward), 1);
    }

    #[test]
    fn merged_sticky_entry_keeps_the_most_recently_used_server() {
        let (client, open_connection) = client_entry(1, 3, 0);
        let open_connection = (client, StickyClientEntry { active_until: None, ..open_connection });
        for entries in [
            [client_entry(1, 1, 100), client_entry(1, 2, 50)],
            [client_entry(1, 2, 50), client_entry(1, 1, 100)],
        ] {
            let store = test_store();
            store.merge(
                TEST_SERVICE_ID,
                entries.into_iter().chain([open_connection]),
                StickEntryOrigin::OtherProcess,
            );
            assert_eq!(
                store.take_pending_writes(TEST_SERVICE_ID, 10),
                [PendingStickTableWrite { client, server_id: 2, has_server_changed: true }]
            );
        }
    }

    #[test]
    fn wait_for_writes_ends_when_the_proxy_has_the_entries_or_at_its_limit() {
        let store = test_store();
        let long = Duration::from_secs(60);
        let started = Instant::now();
        store.wait_for_writes(long);
        store.merge(TEST_SERVICE_ID, [client_entry(1, 1, 0)].into_iter(), StickEntryOrigin::OtherProcess);
        assert_eq!(store.take_pending_writes(TEST_SERVICE_ID, usize::MAX).len(), 1);
        let (stalled_at, short) = (Instant::now(), Duration::from_millis(20));
        store.wait_for_writes(short);
        assert!(stalled_at.elapsed() >= short);
        std::thread::scope(|scope| {
            scope.spawn(|| store.wait_for_writes(long));
            store.finish_writes();
        });
        assert!(started.elapsed() < long);
    }

    #[test]
    fn full_table_drops_the_entries_that_expire_first() {
        let store = test_store();
        let entries =
            (0..MAX_CLIENTS + 5).map(|client| client_entry(client, 1, if client < 5 { 1000 } else { 0 }));
        store.merge(TEST_SERVICE_ID, entries, StickEntryOrigin::OtherProcess);
        let clients = store.clients_with_server_ids(TEST_SERVICE_ID);
        assert_eq!(clients.len(), MAX_CLIENTS);
        assert!(clients.iter().all(|(client, _)| client.to_bits() >= 5));
    }
}

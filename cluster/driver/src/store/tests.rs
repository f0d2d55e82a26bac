//! Tests of the in-memory and on-disk stores.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use komainu_protocol::raft::{RaftId, RestoredStore, StateCopy, StoreWrite};
use komainu_state::{Change, Command, PasswordHash, State, formats};
use proptest::prelude::*;
use raft::eraftpb::{Entry, HardState, Snapshot};

use super::*;

fn test_log_entry(index: u64, term: u64, len: usize) -> Entry {
    Entry { index, term, data: vec![index as u8; len], ..Entry::default() }
}

fn new_hard_state(term: u64, vote: u64, commit: u64) -> Option<HardState> {
    Some(HardState { term, vote, commit })
}

fn test_snapshot(index: u64, term: u64, len: usize) -> Option<Snapshot> {
    let mut s = Snapshot { data: vec![7; len], ..Snapshot::default() };
    s.mut_metadata().index = index;
    s.mut_metadata().term = term;
    Some(s)
}

fn initial_write() -> StoreWrite {
    let (raft_id, hard_state) = (Some(RaftId(0x1_0001)), new_hard_state(1, 0, 0));
    StoreWrite {
        seq: 1,
        raft_id,
        hard_state,
        snapshot: test_snapshot(0, 0, 10),
        must_fsync: true,
        ..StoreWrite::default()
    }
}

fn log_append_write(entries: Vec<Entry>) -> StoreWrite {
    StoreWrite { entries, must_fsync: true, ..StoreWrite::default() }
}

fn reopen_store(dir: &Path) -> (SledStore, RestoredStore) {
    let mut opened = open(dir).expect("opens");
    assert_eq!(opened.quarantined_stores, []);
    let restored = opened.store.load().expect("loads").expect("is not empty");
    (opened.store, restored)
}

fn indexes_and_terms(restored: &RestoredStore) -> Vec<(u64, u64)> {
    restored.entries.iter().map(|e| (e.index, e.term)).collect()
}

#[test]
fn a_new_store_is_empty() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut opened = open(&dir.path().join("made/on/the/way")).expect("opens");
    assert_eq!(opened.store.load().expect("loads"), None);
}

#[test]
fn erased_store_is_empty_and_reusable() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut disk = open(dir.path()).expect("opens").store;
    let mut memory = MemoryStore::new();
    let forget = StoreWrite { erase_store: true, must_fsync: true, ..StoreWrite::default() };
    for write in [
        initial_write(),
        log_append_write(vec![test_log_entry(1, 1, 10), test_log_entry(2, 1, 100_000)]),
        forget,
    ] {
        disk.write(&write).expect("writes");
        memory.write(&write).expect("writes");
    }
    memory.discard_unsynced_writes();
    assert_eq!(memory.load().expect("reads"), None);
    drop(disk);
    let opened = open(dir.path()).expect("opens");
    assert!(opened.quarantined_stores.is_empty());
    let mut disk = opened.store;
    assert_eq!(disk.load().expect("reads"), None);
    disk.write(&initial_write()).expect("writes");
    drop(disk);
    assert_eq!(reopen_store(dir.path()).1.raft_id, RaftId(0x1_0001));
}

#[test]
fn prepared_snapshot_file_is_used_only_for_an_equal_snapshot() {
    let prepared = test_snapshot(5, 2, 100).unwrap();
    for written in [prepared.clone(), test_snapshot(5, 2, 101).unwrap(), test_snapshot(5, 3, 100).unwrap()] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut store = open(dir.path()).expect("opens").store;
        store.write(&initial_write()).expect("writes");
        store.prepare_snapshot(prepared.clone());
        let path = dir.path().join("store/snapshot-2");
        let prepared_file = fs::File::open(&path).expect("the file is prepared");
        store.write(&StoreWrite { snapshot: Some(written.clone()), ..initial_write() }).expect("writes");
        let is_same_file = prepared_file.metadata().unwrap().ino() == fs::metadata(&path).unwrap().ino();
        assert_eq!(is_same_file, written == prepared);
        drop(store);
        assert_eq!(reopen_store(dir.path()).1.snapshot, written);
    }
}

#[test]
fn prepared_snapshot_does_not_change_the_store() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = open(dir.path()).expect("opens").store;
    store.write(&initial_write()).expect("writes");
    store.prepare_snapshot(test_snapshot(5, 2, 100).unwrap());
    store.write(&log_append_write(vec![test_log_entry(1, 1, 10)])).expect("writes");
    drop(store);
    let (mut store, restored) = reopen_store(dir.path());
    assert_eq!(indexes_and_terms(&restored), [(1, 1)]);
    assert_eq!(Some(restored.snapshot), initial_write().snapshot);
    // The next snapshot replaces the file that was left behind.
    store.write(&StoreWrite { snapshot: test_snapshot(1, 1, 20), ..initial_write() }).expect("writes");
    drop(store);
    assert_eq!(Some(reopen_store(dir.path()).1.snapshot), test_snapshot(1, 1, 20));
}

#[test]
fn store_from_newer_release_is_rejected_and_unchanged() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = open(dir.path()).expect("opens").store;
    store.write(&StoreWrite { snapshot: test_snapshot(0, 0, 8), ..initial_write() }).expect("writes");
    let newer = Entry {
        index: 1,
        term: 1,
        data: vec![formats::NEWEST_REPLICATION_FORMAT + 1, b'{', b'}'],
        ..Entry::default()
    };
    store.write(&log_append_write(vec![newer.clone()])).expect("writes");
    drop(store);
    fs::write(dir.path().join("store/release"), "9.8.7\n").expect("writes");
    let wrote = format!("komainu 9.8.7 wrote it in format {}", formats::NEWEST_REPLICATION_FORMAT + 1);
    let reads = format!("up to format {}", formats::NEWEST_REPLICATION_FORMAT);
    for _ in 0..2 {
        let (store, restored) = reopen_store(dir.path());
        let refusal =
            reject_newer_format(dir.path(), &restored).expect_err("the request must be rejected").to_string();
        for words in [wrote.as_str(), env!("CARGO_PKG_VERSION"), &reads] {
            assert!(refusal.contains(words), "{words}: {refusal}");
        }
        assert_eq!(restored.entries, std::slice::from_ref(&newer));
        drop(store);
    }
    // If this release can read the store, it records its own version.
    let mut store = open(dir.path()).expect("opens").store;
    store
        .write(&log_append_write(vec![Entry { data: vec![formats::NEWEST_REPLICATION_FORMAT], ..newer }]))
        .expect("writes");
    drop(store);
    let (_store, restored) = reopen_store(dir.path());
    reject_newer_format(dir.path(), &restored).expect("is read");
    let release = fs::read_to_string(dir.path().join("store/release")).expect("reads");
    assert_eq!(release.trim(), env!("CARGO_PKG_VERSION"));
}

/// Regression test: startup was interrupted while sled wrote its snapshot. The next start moved the
/// intact store aside and began empty.
#[test]
fn interrupted_startup_loses_no_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = open(dir.path()).expect("opens").store;
    store.write(&initial_write()).expect("writes");
    store.write(&log_append_write(vec![test_log_entry(1, 1, 10)])).expect("writes");
    drop(store);
    let log = dir.path().join("store/log");
    for unfinished in [&b""[..], b"half of a snapshot"] {
        let path = log.join(format!("snap.{:016X}.generating", u64::MAX >> 1));
        fs::write(&path, unfinished).expect("writes");
        let (store, restored) = reopen_store(dir.path());
        assert_eq!(indexes_and_terms(&restored), [(1, 1)]);
        assert!(!path.exists());
        drop(store);
    }
}

/// Regression test: large log entries made sled move tree leaves into separate files. sled never
/// removed those files. The store grew by 160 kB with each 300 kB configuration.
#[test]
fn large_entries_leave_no_blob_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = open(dir.path()).expect("opens").store;
    store.write(&initial_write()).expect("writes");
    for index in 1..=20_u64 {
        let write = StoreWrite {
            delete_log_through_index: index.saturating_sub(5),
            ..log_append_write(vec![test_log_entry(index, 1, 300_000)])
        };
        store.write(&StoreWrite { must_fsync: false, ..write }).expect("writes");
    }
    store.write(&log_append_write(vec![test_log_entry(21, 1, 1)])).expect("writes");
    assert_eq!(fs::read_dir(dir.path().join("store/log/blobs")).expect("the path exists").count(), 0);
}

/// The file `node` records which node created the store, so that the ID is readable without a
/// daemon. A store from an earlier build gets that file at the next start.
#[test]
fn creator_node_id_is_readable_while_the_store_is_open() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = open(dir.path()).expect("opens").store;
    assert_eq!(creator_node_id(dir.path()), None);
    store.write(&initial_write()).expect("writes");
    assert_eq!(creator_node_id(dir.path()), Some(RaftId(0x1_0001).node()));
    drop(store);
    fs::remove_file(dir.path().join("store/node")).expect("the path exists");
    let (mut store, _) = reopen_store(dir.path());
    assert_eq!(creator_node_id(dir.path()), Some(RaftId(0x1_0001).node()));
    store
        .write(&StoreWrite { erase_store: true, must_fsync: true, ..StoreWrite::default() })
        .expect("writes");
    assert_eq!(creator_node_id(dir.path()), None);
}

#[test]
fn writes_survive_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = open(dir.path()).expect("opens").store;
    store.write(&initial_write()).expect("writes");
    store
        .write(&log_append_write(vec![
            test_log_entry(1, 1, 10),
            test_log_entry(2, 1, 100_000),
            test_log_entry(3, 1, 0),
        ]))
        .expect("writes");
    store
        .write(&StoreWrite { hard_state: new_hard_state(2, 7, 1), must_fsync: true, ..StoreWrite::default() })
        .expect("writes");
    drop(store);
    let (mut store, restored) = reopen_store(dir.path());
    assert_eq!(restored.raft_id, RaftId(0x1_0001));
    assert_eq!(restored.hard_state, HardState { term: 2, vote: 7, commit: 1 });
    assert_eq!(
        restored.entries,
        vec![test_log_entry(1, 1, 10), test_log_entry(2, 1, 100_000), test_log_entry(3, 1, 0)]
    );
    // New Raft log entries replace the conflicting tail of the log, even if the log becomes
    // shorter.
    store.write(&log_append_write(vec![test_log_entry(2, 2, 1)])).expect("writes");
    drop(store);
    let (mut store, restored) = reopen_store(dir.path());
    assert_eq!(restored.entries, vec![test_log_entry(1, 1, 10), test_log_entry(2, 2, 1)]);
    let compact = StoreWrite {
        snapshot: test_snapshot(2, 2, 3_000_000),
        delete_log_through_index: 1,
        ..StoreWrite::default()
    };
    store.write(&StoreWrite { hard_state: new_hard_state(2, 7, 2), ..compact }).expect("writes");
    drop(store);
    let (mut store, restored) = reopen_store(dir.path());
    assert_eq!(
        (restored.snapshot.clone(), indexes_and_terms(&restored)),
        (test_snapshot(2, 2, 3_000_000).expect("made"), vec![(2, 2)])
    );
    let installed = StoreWrite {
        snapshot: test_snapshot(9, 3, 5),
        reset_log: true,
        hard_state: new_hard_state(3, 0, 9),
        ..StoreWrite::default()
    };
    store.write(&StoreWrite { entries: vec![test_log_entry(10, 3, 1)], ..installed }).expect("writes");
    drop(store);
    let (store, restored) = reopen_store(dir.path());
    assert_eq!(
        (restored.snapshot.clone(), indexes_and_terms(&restored)),
        (test_snapshot(9, 3, 5).expect("made"), vec![(10, 3)])
    );
    drop(store);
    let snapshots = fs::read_dir(dir.path().join("store")).expect("lists").flatten();
    let names: Vec<_> =
        snapshots.map(|e| e.file_name()).filter(|n| n.to_string_lossy().starts_with("snap")).collect();
    assert_eq!(names.len(), 1, "older snapshots are removed: {names:?}");
}

#[test]
fn locked_data_dir_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let _first = open(dir.path()).expect("opens");
    let error = open(dir.path()).map(drop).expect_err("is locked").to_string();
    assert!(error.contains("locked by another komainu process"), "{error}");
}

#[test]
fn data_dir_that_is_a_file_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    fs::write(&file, b"x").expect("writes");
    let error = open(&file).map(drop).expect_err("the request must be rejected").to_string();
    assert!(error.contains("file: ") && error.contains("must be a directory"), "{error}");
}

/// Opening succeeds after any corruption of the store's files. Either the contents are intact, or
/// the corrupt store is moved aside and an empty store replaces it.
#[test]
fn a_damaged_store_is_set_aside_and_never_deleted() {
    let damage: [fn(&Path); 5] = [
        |store| fs::write(store.join("snapshot-1"), b"nonsense").expect("writes"),
        |store| fs::remove_file(store.join("snapshot-1")).expect("removes"),
        |store| {
            for file in fs::read_dir(store.join("log")).expect("lists").flatten() {
                if file.file_name().to_string_lossy().starts_with("snap.") {
                    fs::write(file.path(), b"nonsense").expect("writes");
                }
            }
        },
        |store| fs::write(store.join("log/db"), vec![0xa5; 600_000]).expect("writes"),
        |store| {
            let path = store.join("log/db");
            let mut bytes = fs::read(&path).expect("reads");
            let found = bytes.windows(8).rposition(|w| w == [2u8; 8]).expect("the entry's data is in there");
            bytes[found] ^= 0xff;
            fs::write(&path, bytes).expect("writes");
        },
    ];
    for (i, damage) in damage.iter().enumerate() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut store = open(dir.path()).expect("opens").store;
        store.write(&initial_write()).expect("writes");
        store
            .write(&log_append_write(vec![test_log_entry(1, 1, 10), test_log_entry(2, 1, 1000)]))
            .expect("writes");
        store
            .write(&StoreWrite {
                hard_state: new_hard_state(1, 0, 2),
                must_fsync: true,
                ..StoreWrite::default()
            })
            .expect("writes");
        drop(store);
        drop(open(dir.path()).expect("opens again"));
        damage(&dir.path().join("store"));
        let mut opened = open(dir.path()).expect("opens despite the corruption");
        assert_eq!(opened.store.load().expect("loads"), None, "damage {i}");
        let [aside] = opened.quarantined_stores.as_slice() else {
            panic!("damage {i}: {:?}", opened.quarantined_stores)
        };
        assert_eq!(aside.path, dir.path().join("store.bad-1"));
        assert!(!aside.reason.is_empty() && aside.path.join("log/db").exists(), "damage {i}: {aside:?}");
        // The empty store is usable, and the moved store is still reported after a restart.
        opened.store.write(&initial_write()).expect("writes");
        drop(opened);
        assert_eq!(open(dir.path()).expect("opens").quarantined_stores.len(), 1);
    }
}

/// Returns the files of an open store, as `kill -9` would leave them, and its expected contents.
fn files_after_crash() -> (Vec<(PathBuf, Vec<u8>)>, RestoredStore) {
    let dir = in_memory_tempdir();
    let mut store = open(dir.path()).expect("opens").store;
    store.write(&initial_write()).expect("writes");
    store
        .write(&log_append_write(vec![test_log_entry(1, 1, 10), test_log_entry(2, 1, 100)]))
        .expect("writes");
    store
        .write(&StoreWrite { hard_state: new_hard_state(2, 7, 1), must_fsync: true, ..StoreWrite::default() })
        .expect("writes");
    let compact = StoreWrite {
        snapshot: test_snapshot(1, 1, 30),
        delete_log_through_index: 1,
        ..StoreWrite::default()
    };
    store.write(&StoreWrite { hard_state: new_hard_state(2, 7, 2), ..compact }).expect("writes");
    store.write(&log_append_write(vec![test_log_entry(3, 2, 50)])).expect("writes");
    let mut files = Vec::new();
    let mut directories = vec![dir.path().join("store")];
    while let Some(directory) = directories.pop() {
        for file in fs::read_dir(directory).expect("lists").flatten() {
            let path = file.path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let name = path.strip_prefix(dir.path()).expect("is in there").to_owned();
                files.push((name, fs::read(&path).expect("reads")));
            }
        }
    }
    files.sort();
    let expected = RestoredStore {
        is_retired: false,
        raft_id: RaftId(0x1_0001),
        hard_state: HardState { term: 2, vote: 7, commit: 2 },
        snapshot: test_snapshot(1, 1, 30).expect("made"),
        entries: vec![test_log_entry(2, 1, 100), test_log_entry(3, 2, 50)],
        store_write_count: 5,
        abandoned_term: 0,
    };
    (files, expected)
}

/// Creates a temporary directory in memory if possible, because syncing hundreds of stores is slow
/// and not under test.
fn in_memory_tempdir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory")
}

#[test]
fn truncated_store_is_intact_or_set_aside() {
    check_damage_at_every_offset(|bytes, at| bytes.truncate(at));
}

#[test]
fn modified_store_is_intact_or_set_aside() {
    check_damage_at_every_offset(|bytes, at| bytes[at] ^= 1 << (at % 8));
}

/// Damages the files at every offset. The store must then either contain all
/// acknowledged writes or be moved aside. It must never return partial or altered data.
fn check_damage_at_every_offset(damage: fn(&mut Vec<u8>, usize)) {
    let (files, expected) = files_after_crash();
    assert!(files.iter().any(|(name, _)| name.ends_with("log/db")), "{files:?}");
    let (mut whole, mut aside) = (0, 0);
    for (i, (name, bytes)) in files.iter().enumerate() {
        // sled pads its log file with zeros. Corrupt only the start of the padding, which is
        // representative of the rest.
        let used = bytes.iter().rposition(|b| *b != 0).map_or(0, |last| last + 2).min(bytes.len());
        for at in 0..used {
            let mut damaged = bytes.clone();
            damage(&mut damaged, at);
            let dir = in_memory_tempdir();
            for (j, (name, bytes)) in files.iter().enumerate() {
                let path = dir.path().join(name);
                fs::create_dir_all(path.parent().expect("has one")).expect("makes it");
                fs::write(path, if i == j { &damaged } else { bytes }).expect("writes");
            }
            let what = format!("{} damaged at {at}", name.display());
            let mut opened = open(dir.path()).unwrap_or_else(|e| panic!("{what}: {e}"));
            match opened.store.load().unwrap_or_else(|e| panic!("{what}: {e}")) {
                Some(restored) => {
                    assert_eq!(restored, expected, "{what}");
                    assert_eq!(opened.quarantined_stores, [], "{what}");
                    whole += 1;
                }
                None => {
                    let [aside_at] = opened.quarantined_stores.as_slice() else {
                        panic!("{what}: nothing set aside")
                    };
                    assert!(!aside_at.reason.is_empty(), "{what}");
                    aside += 1;
                }
            }
        }
    }
    println!("the store was intact {whole} times and set aside {aside} times");
    assert!(whole > 0 && aside > 0);
}

#[test]
fn store_rejects_writes_after_a_failure() {
    let mut store = MemoryStore::new();
    store.write(&initial_write()).expect("writes");
    store.fail_next_write("disk full");
    assert!(store.write(&log_append_write(vec![test_log_entry(1, 1, 1)])).is_err());
    assert!(matches!(
        store.write(&log_append_write(vec![test_log_entry(1, 1, 1)])),
        Err(StoreError::EarlierWriteFailed(_))
    ));
    store.restart();
    assert_eq!(store.load().expect("loads").expect("is not empty").entries, vec![]);
}

#[test]
fn memory_store_loses_only_unsynced_writes() {
    let mut store = MemoryStore::new();
    store.write(&initial_write()).expect("writes");
    store.write(&log_append_write(vec![test_log_entry(1, 1, 1)])).expect("writes");
    store
        .write(&StoreWrite { must_fsync: false, ..log_append_write(vec![test_log_entry(2, 1, 1)]) })
        .expect("writes");
    store.discard_unsynced_writes();
    assert_eq!(indexes_and_terms(&store.load().expect("loads").expect("is not empty")), vec![(1, 1)]);
}

/// A random store operation for the property test.
#[derive(Clone, Debug)]
enum StoreOperation {
    Append { overwrite_count: u64, count: u64, len: usize },
    Compact { entries_to_keep: u64 },
    InstallSnapshot { entries_ahead: u64 },
    Reopen,
}

fn any_store_operation() -> impl Strategy<Value = StoreOperation> {
    prop_oneof![
        4 => (0u64..3, 1u64..6, prop_oneof![0usize..100, 15_000usize..40_000])
            .prop_map(|(back, count, len)| StoreOperation::Append { overwrite_count: back, count, len }),
        1 => (0u64..4).prop_map(|keep| StoreOperation::Compact { entries_to_keep: keep }),
        1 => (1u64..5).prop_map(|ahead| StoreOperation::InstallSnapshot { entries_ahead: ahead }),
        1 => Just(StoreOperation::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// After every reopen, the on-disk store has the same contents as the in-memory store.
    #[test]
    fn disk_store_matches_memory_store(steps in prop::collection::vec(any_store_operation(), 1..20)) {
        let dir = tempfile::tempdir().expect("a directory");
        let mut disk = open(dir.path()).expect("opens").store;
        let mut memory = MemoryStore::new();
        disk.write(&initial_write()).expect("writes");
        memory.write(&initial_write()).expect("writes");
        let (mut snap, mut last, mut term) = (0u64, 0u64, 1u64);
        for step in steps.into_iter().chain([StoreOperation::Reopen]) {
            let write = match step {
                StoreOperation::Append { overwrite_count: back, count, len } => {
                    term += u64::from(back > 0);
                    let from = last.saturating_sub(back).max(snap) + 1;
                    last = from + count - 1;
                    log_append_write((from..=last).map(|i| test_log_entry(i, term, len)).collect())
                }
                StoreOperation::Compact { entries_to_keep: keep } => {
                    snap = last;
                    let drop_through = last.saturating_sub(keep);
                    StoreWrite { snapshot: test_snapshot(snap, term, 50), delete_log_through_index: drop_through, ..StoreWrite::default() }
                }
                StoreOperation::InstallSnapshot { entries_ahead: ahead } => {
                    last += ahead;
                    snap = last;
                    StoreWrite { snapshot: test_snapshot(snap, term, 50), reset_log: true, ..StoreWrite::default() }
                }
                StoreOperation::Reopen => {
                    drop(disk);
                    let (reopened, restored) = reopen_store(dir.path());
                    disk = reopened;
                    prop_assert_eq!(Some(restored), memory.load().expect("loads"));
                    continue;
                }
            };
            disk.write(&write).expect("writes");
            memory.write(&write).expect("writes");
        }
    }
}

/// The environment variable that is set for the child process of
/// [`killed_writer_loses_no_acknowledged_write`].
const CHILD_PROCESS_STORE_DIR_ENV_VAR: &str = "KOMAINU_TEST_WRITER_DIR";

/// The child process of the next test. It writes in an endless loop and prints each synced index.
#[test]
fn writer() {
    let Some(dir) = std::env::var_os(CHILD_PROCESS_STORE_DIR_ENV_VAR) else { return };
    let opened = open(Path::new(&dir)).expect("opens");
    assert_eq!(opened.quarantined_stores, []);
    let mut store = opened.store;
    let restored = store.load().expect("loads");
    let mut last = restored.as_ref().map_or(0, |r| r.entries.last().map_or(0, |e| e.index));
    last = last.max(restored.as_ref().map_or(0, |r| r.snapshot.get_metadata().index));
    if restored.is_none() {
        store.write(&initial_write()).expect("writes");
    }
    loop {
        let from = last + 1;
        last += 1 + last % 3;
        let mut write = log_append_write(
            (from..=last).map(|i| test_log_entry(i, 1, (i as usize * 37) % 40_000)).collect(),
        );
        write.hard_state = new_hard_state(last, last, 0);
        if last.is_multiple_of(5) {
            write.snapshot = test_snapshot(from - 1, 1, 1000);
            write.delete_log_through_index = from.saturating_sub(4);
        }
        store.write(&write).expect("writes");
        println!("on disk {last}");
    }
}

#[test]
fn killed_writer_loses_no_acknowledged_write() {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    let dir = tempfile::tempdir().expect("a directory");
    let mut acknowledged = 0;
    for round in 0..12u64 {
        let mut child = Command::new(std::env::current_exe().expect("this test"))
            .args(["store::tests::writer", "--exact", "--nocapture", "--test-threads=1"])
            .env(CHILD_PROCESS_STORE_DIR_ENV_VAR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .expect("starts");
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let mut seen = 0;
        for line in lines.by_ref() {
            let line = line.expect("reads");
            let Some((_, number)) = line.split_once("on disk ") else { continue };
            acknowledged = number.parse().expect("a number");
            seen += 1;
            if seen > round * 3 {
                break;
            }
        }
        child.kill().expect("kills with SIGKILL");
        child.wait().expect("ends");
        // Read the output that the child printed before it was killed.
        for line in lines.map_while(Result::ok) {
            let number = line.split_once("on disk ").and_then(|(_, n)| n.parse().ok());
            acknowledged = number.unwrap_or(acknowledged);
        }
        let (store, restored) = reopen_store(dir.path());
        assert!(restored.hard_state.term >= acknowledged, "round {round}: {acknowledged} was acknowledged");
        let last = restored.entries.last().map_or(restored.snapshot.get_metadata().index, |e| e.index);
        assert_eq!(last, restored.hard_state.term, "writes are atomic");
        for e in &restored.entries {
            assert_eq!(*e, test_log_entry(e.index, 1, (e.index as usize * 37) % 40_000));
        }
        drop(store);
    }
    assert!(acknowledged > 0);
}

fn state_copy(user: &str) -> StateCopy {
    let (name, password) = (user.to_owned(), PasswordHash::new(user.to_owned()));
    let add = Change::UserAdd { name, role: komainu_proto::domain::UserRole::Admin, password, totp: None };
    let mut state = State::default();
    state
        .apply(1, &Command { who: user.to_owned(), ..Command::from_leader(user.as_bytes()[0].into(), add) })
        .expect("applies");
    StateCopy { cluster_id: 7, state: state.into() }
}

#[test]
fn retired_store_keeps_its_log_until_it_has_a_new_raft_id() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut disk = open(dir.path()).expect("opens").store;
    let retire = StoreWrite {
        retired_raft_id: initial_write().raft_id,
        abandoned_term: Some(9),
        ..log_append_write(Vec::new())
    };
    for write in [initial_write(), log_append_write(vec![test_log_entry(1, 1, 10)]), retire] {
        disk.write(&write).expect("writes");
    }
    drop(disk);
    let (mut disk, restored) = reopen_store(dir.path());
    assert_eq!((restored.is_retired, indexes_and_terms(&restored)), (true, vec![(1, 1)]));
    disk.write(&StoreWrite { raft_id: Some(RaftId(0x2_0001)), erase_store: true, ..initial_write() })
        .expect("writes");
    drop(disk);
    let (_, restored) = reopen_store(dir.path());
    assert_eq!((restored.is_retired, restored.abandoned_term), (false, 9));
}

#[test]
fn unmerged_states_outlast_a_restart_until_a_write_drops_them() {
    let dir = tempfile::tempdir().expect("a directory");
    let (ann, bob) = (state_copy("ann"), state_copy("bob"));
    let mut on_disk = 0;
    for copies in [vec![ann.clone(), bob.clone()], vec![bob], Vec::new()] {
        let mut disk = open(dir.path()).expect("opens").store;
        assert_eq!(disk.load_state_copies().unmerged.len(), on_disk);
        disk.write(&StoreWrite { unmerged_states: Some(copies.clone()), ..initial_write() }).expect("writes");
        drop(disk);
        let loaded = reopen_store(dir.path()).0.load_state_copies().unmerged;
        assert!(
            loaded.len() == copies.len() && copies.iter().all(|c| loaded.iter().any(|l| l.state == c.state))
        );
        on_disk = copies.len();
    }
}

#[test]
fn last_good_state_with_a_flipped_bit_counts_as_a_damaged_store() {
    let dir = tempfile::tempdir().expect("a directory");
    let load = || open(dir.path()).expect("opens").store.load_state_copies();
    assert!(!load().has_damaged_store);
    save_last_good_state(dir.path(), &state_copy("ann")).expect("saves");
    assert_eq!(load().last_good.map(|copy| copy.state), Some(state_copy("ann").state));
    let path = dir.path().join("last-state");
    let mut bytes = fs::read(&path).expect("reads");
    bytes[20] ^= 1;
    fs::write(&path, bytes).expect("writes");
    assert!(load().last_good.is_none() && load().has_damaged_store);
}

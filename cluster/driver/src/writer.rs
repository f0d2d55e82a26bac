//! The thread that writes to the Raft store. With a separate writer, the Raft thread keeps handling
//! messages while the disk is slow. Otherwise a vote could wait in the socket buffer for a whole
//! disk write, and be counted too late.

use std::io;
use std::thread::{self, JoinHandle};

use crossbeam_channel::{Receiver, Sender};
use komainu_protocol::raft::StoreWrite;
use raft::eraftpb::Snapshot;

use super::critical_threads::{AbortOnPanic, raise_thread_priority};
use super::event::Event;
use super::event_queue::EventSender;
use crate::store::{Store, StoreError};

/// Maximum number of writes that share one fsync. A batch holds the writes that were queued while
/// the previous batch was being written.
const MAX_WRITE_BATCH: usize = 256;

/// A task for the store thread.
enum Job {
    Write(Box<StoreWrite>),
    PrepareSnapshot(Box<Snapshot>),
    TestDisk,
}

/// A handle to the store thread.
pub(super) struct StoreWriter {
    /// The channel has no size limit. The Raft log holds the same entries, so the queue cannot
    /// outgrow the log.
    write_queue: Sender<Job>,
    thread: JoinHandle<()>,
}

impl StoreWriter {
    /// Starts the store thread. It reports each result as [`Event::WriteCompleted`].
    pub(super) fn start(store: Box<dyn Store>, events: EventSender) -> io::Result<StoreWriter> {
        let (writes, queue) = crossbeam_channel::unbounded();
        let run = move || run_store_thread(store, &queue, &events);
        let thread = thread::Builder::new().name("komainu-store".to_owned()).spawn(run)?;
        Ok(StoreWriter { write_queue: writes, thread })
    }

    /// Queues a write.
    pub(super) fn write(&self, write: StoreWrite) {
        // Sending cannot fail: the thread exits only when this handle is dropped or the process
        // ends.
        let _ = self.write_queue.send(Job::Write(Box::new(write)));
    }

    /// Queues the preparation of a snapshot. It has no result.
    pub(super) fn prepare_snapshot(&self, snapshot: Snapshot) {
        let _ = self.write_queue.send(Job::PrepareSnapshot(Box::new(snapshot)));
    }

    /// Queues a test write. Its result is reported as [`Event::DiskTested`].
    pub(super) fn test_disk(&self) {
        let _ = self.write_queue.send(Job::TestDisk);
    }

    /// Waits until all queued writes are done and the store is closed. The event receiver must be
    /// dropped first, or the store thread may block on a full event queue.
    pub(super) fn close(self) {
        drop(self.write_queue);
        // A panic in the thread aborts the process, so `join` cannot return an error.
        let _ = self.thread.join();
    }
}

fn run_store_thread(mut store: Box<dyn Store>, queue: &Receiver<Job>, events: &EventSender) {
    let _guard = AbortOnPanic("store");
    raise_thread_priority();
    while let Ok(first) = queue.recv() {
        let (mut group, mut has_test) = (Vec::new(), false);
        let mut snapshot_to_prepare: Option<Box<Snapshot>> = None;
        for job in std::iter::once(first).chain(queue.try_iter().take(MAX_WRITE_BATCH - 1)) {
            match job {
                Job::Write(write) => {
                    // A preparation is useless once the disk has fallen so far behind.
                    snapshot_to_prepare.take_if(|_| write.snapshot.is_some());
                    group.push(*write);
                }
                Job::PrepareSnapshot(snapshot) => snapshot_to_prepare = Some(snapshot),
                Job::TestDisk => has_test = true,
            }
        }
        // Sending fails only after the Raft thread has exited, when the result is no longer needed.
        if !group.is_empty() {
            let _ = events.send(Event::WriteCompleted(write_batch(store.as_mut(), group)));
        }
        if let Some(snapshot) = snapshot_to_prepare {
            store.prepare_snapshot(*snapshot);
        }
        if has_test {
            let _ = events.send(Event::DiskTested(store.test_write()));
        }
    }
}

/// Performs the writes in order, with at most one fsync at the end. Returns the sequence number of
/// the last write.
fn write_batch(store: &mut dyn Store, mut group: Vec<StoreWrite>) -> Result<u64, StoreError> {
    let sync = group.iter().any(|w| w.must_fsync);
    let last = group.len() - 1;
    for (i, write) in group.iter_mut().enumerate() {
        write.must_fsync = sync && i == last;
        store.write(write)?;
    }
    Ok(group[last].seq)
}

#[cfg(test)]
mod tests {
    use komainu_protocol::raft::RestoredStore;

    use super::*;

    /// A mock store that records the number and `sync` flag of each write, and fails the write
    /// numbered `failing_write_seq`.
    struct MockStore {
        recorded_writes: Vec<(u64, bool)>,
        failing_write_seq: u64,
    }

    impl Store for MockStore {
        fn load(&mut self) -> Result<Option<RestoredStore>, StoreError> {
            Ok(None)
        }

        fn write(&mut self, write: &StoreWrite) -> Result<(), StoreError> {
            if write.seq == self.failing_write_seq {
                return Err(StoreError::EarlierWriteFailed("injected failure".to_owned()));
            }
            self.recorded_writes.push((write.seq, write.must_fsync));
            Ok(())
        }
    }

    #[test]
    fn batched_writes_share_one_sync_and_fail_together() {
        let group = |syncs: &[bool]| {
            (1..)
                .zip(syncs)
                .map(|(number, &sync)| StoreWrite { seq: number, must_fsync: sync, ..StoreWrite::default() })
                .collect()
        };
        let mut store = MockStore { recorded_writes: Vec::new(), failing_write_seq: 0 };
        assert_eq!(write_batch(&mut store, group(&[true, true, false])).unwrap(), 3);
        assert_eq!(store.recorded_writes, [(1, false), (2, false), (3, true)]);
        let mut store = MockStore { recorded_writes: Vec::new(), failing_write_seq: 0 };
        assert_eq!(write_batch(&mut store, group(&[false, false])).unwrap(), 2);
        assert_eq!(store.recorded_writes, [(1, false), (2, false)]);
        let mut store = MockStore { recorded_writes: Vec::new(), failing_write_seq: 2 };
        assert!(write_batch(&mut store, group(&[true, true, true])).is_err());
        assert_eq!(store.recorded_writes, [(1, false)]);
    }
}

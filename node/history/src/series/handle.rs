//! The low-priority thread that owns the store. A slow disk delays only those who read the history.

use std::io;
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use komainu_system::priority::lower_thread_priority;

use super::store::SeriesStore;

const MAX_QUEUED_JOBS: usize = 64;
/// How long a caller waits for the result of its job.
const JOB_TIMEOUT: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce(&mut SeriesStore) + Send>;

/// A handle to the traffic history of this node.
#[derive(Debug)]
pub struct SeriesHandle(SyncSender<Job>);

impl SeriesHandle {
    /// Starts the thread, which first reads the files in `data_dir`.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(data_dir: &Path, thread_name: &str) -> io::Result<SeriesHandle> {
        let (sender, jobs) = sync_channel::<Job>(MAX_QUEUED_JOBS);
        let data_dir = data_dir.to_owned();
        std::thread::Builder::new().name(thread_name.to_owned()).spawn(move || {
            lower_thread_priority();
            let mut store = SeriesStore::open(&data_dir);
            for job in jobs {
                job(&mut store);
            }
        })?;
        Ok(SeriesHandle(sender))
    }

    /// Queues a job without waiting for it. The job is dropped if the queue is full.
    pub fn submit(&self, job: impl FnOnce(&mut SeriesStore) + Send + 'static) {
        let _ = self.0.try_send(Box::new(job));
    }

    /// Runs a job after all that are queued. Returns `None` if the disk is too slow.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut SeriesStore) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, result) = tokio::sync::oneshot::channel();
        self.submit(move |store| {
            if !reply.is_closed() {
                let _ = reply.send(job(store));
            }
        });
        tokio::time::timeout(JOB_TIMEOUT, result).await.ok()?.ok()
    }
}

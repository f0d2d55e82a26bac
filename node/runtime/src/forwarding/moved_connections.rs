//! Keeps the connections that the passive health checks have moved in a file.
//!
//! Other connections find their backend by their hash, so they survive a restart of the only balancer.
//! The file gives moved connections the same chance.
//!
//! Each line has the service ID, the port of a port range or 0, the client, the backend ID, the SNAT
//! address and port or `-`, and the flow's state. Lines that cannot be read are ignored.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_packet::engine::{FlowRecord, FlowUpdate, MAX_LISTED_MOVED_FLOWS, RESTORED_SYNC_ROUND};
use komainu_packet::flow::FlowKey;
use komainu_packet::lane::{FlowSynchronisation, MAX_FLOW_UPDATES_PER_BATCH, SharedPacketDataPath};
use komainu_packet::plan::ForwardingPlan;
use komainu_state::atomic_file::replace_file;
use komainu_system::lock;

const FILE_NAME: &str = "moved-connections";
/// A connection that has moved within this time before a restart is not in the file yet.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a connection from the file waits for forwarding tables that have its backend.
const MAX_TIME_UNTIL_RESTORED: Duration = Duration::from_secs(600);

/// The file of moved connections in the data directory.
#[derive(Debug)]
pub struct MovedConnectionFile {
    path: PathBuf,
    opened_at: Instant,
    /// The connections from the file that the data path does not have yet.
    unrestored: Mutex<Vec<FlowRecord>>,
    /// The connections that were in the file when it was opened.
    initial: Vec<FlowRecord>,
}

impl MovedConnectionFile {
    /// Reads the file, if it exists.
    pub fn open(data_dir: &Path) -> MovedConnectionFile {
        let path = data_dir.join(FILE_NAME);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let initial: Vec<FlowRecord> = text.lines().filter_map(parse).take(MAX_LISTED_MOVED_FLOWS).collect();
        MovedConnectionFile {
            path,
            opened_at: Instant::now(),
            unrestored: Mutex::new(initial.clone()),
            initial,
        }
    }

    /// Gives the data path the connections whose backends are in `plan`, which it has just installed.
    pub(crate) fn restore(&self, data_path: &dyn FlowSynchronisation, plan: &ForwardingPlan) {
        let has_backend = |record: &mut FlowRecord| {
            let service = plan.services.iter().find(|service| service.id == record.key.service);
            service.is_some_and(|service| service.backends.iter().any(|backend| backend.id == record.backend))
        };
        // The lock keeps a save from finding these connections in neither place.
        let mut unrestored = lock(&self.unrestored);
        let updates: Vec<FlowUpdate> =
            unrestored.extract_if(.., has_backend).map(FlowUpdate::Tracked).collect();
        for batch in updates.chunks(MAX_FLOW_UPDATES_PER_BATCH) {
            data_path.import_flow_updates(batch.to_vec(), RESTORED_SYNC_ROUND);
        }
    }

    /// Keeps the file up to date. Ends only when the runtime shuts down.
    pub async fn save_changes(self: Arc<Self>, data_path: SharedPacketDataPath) {
        let mut saved = self.initial.clone();
        loop {
            komainu_system::ticks::next_tick(SAVE_INTERVAL).await;
            let (file, data_path) = (self.clone(), data_path.clone());
            let save = move || {
                let current = data_path.flow_sync().and_then(|flows| file.current_connections(flows));
                let Some(current) = current.filter(|current| *current != saved) else { return saved };
                // The node's other checks report a disk that fails.
                if let Err(error) = file.write(&current) {
                    tracing::debug!(%error, "failed to write {}", file.path.display());
                    return saved;
                }
                current
            };
            let Ok(written) = tokio::task::spawn_blocking(save).await else { return };
            saved = written;
        }
    }

    fn current_connections(&self, data_path: &dyn FlowSynchronisation) -> Option<Vec<FlowRecord>> {
        let mut unrestored = lock(&self.unrestored);
        if self.opened_at.elapsed() >= MAX_TIME_UNTIL_RESTORED {
            unrestored.clear();
        }
        Some([data_path.moved_flows()?, unrestored.clone()].concat())
    }

    fn write(&self, connections: &[FlowRecord]) -> io::Result<()> {
        replace_file(&self.path, connections.iter().map(format_line).collect::<String>().as_bytes(), 0o600)
    }
}

fn format_line(record: &FlowRecord) -> String {
    let FlowRecord { key: FlowKey { service, port, client }, backend, snat_endpoint, encoded_flow_state } =
        record;
    let snat = snat_endpoint.map_or_else(|| "-".to_owned(), |snat| snat.to_string());
    format!("{service} {port} {client} {backend} {snat} {encoded_flow_state}\n")
}

fn parse(line: &str) -> Option<FlowRecord> {
    let fields: Vec<&str> = line.split(' ').collect();
    let [service, port, client, backend, snat, state] = fields[..] else { return None };
    Some(FlowRecord {
        key: FlowKey {
            service: service.parse().ok()?,
            port: port.parse().ok()?,
            client: client.parse().ok()?,
        },
        backend: backend.parse().ok()?,
        snat_endpoint: if snat == "-" { None } else { Some(snat.parse().ok()?) },
        encoded_flow_state: state.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_keeps_its_format_and_damaged_lines_are_skipped() {
        let lines = ["3 0 203.0.113.9:40000 7 - 65\n", "4 2500 [2001:db8::9]:1 8 [2001:db8::65]:1024 97\n"];
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        std::fs::write(&path, [lines[0], "3 0 203.0.\n", "\n", lines[1]].concat()).unwrap();
        let file = MovedConnectionFile::open(directory.path());
        file.write(&file.initial).unwrap();
        assert_eq!(std::fs::read_to_string(path).unwrap(), lines.concat());
    }
}

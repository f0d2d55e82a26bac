//! Reads what the nodes have logged during one round, and keeps it for debugging.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use komainu_lab::Lab;
use komainu_tests::keepalived;

use super::hooks::HOOK_LOG;
use super::site::{BALANCERS, NODE_LOG, WITNESS};

/// The lengths of the nodes' logs at one moment.
pub(super) struct LogPositions(Vec<LogPosition>);

struct LogPosition {
    node: &'static str,
    log_name: &'static str,
    path: PathBuf,
    offset: u64,
}

impl LogPositions {
    pub fn mark(lab: &Lab) -> LogPositions {
        let mut positions = Vec::new();
        for node in BALANCERS.into_iter().chain([WITNESS]) {
            for log_name in [NODE_LOG, keepalived::LOG_FILE, HOOK_LOG] {
                let path = lab.dir().join(node).join(log_name);
                if let Ok(metadata) = fs::metadata(&path) {
                    positions.push(LogPosition { node, log_name, path, offset: metadata.len() });
                }
            }
        }
        LogPositions(positions)
    }

    /// Returns one line for each hook that has run since the mark.
    pub fn new_hook_runs(&self) -> io::Result<String> {
        self.0
            .iter()
            .filter(|position| position.log_name == HOOK_LOG)
            .map(LogPosition::read_new_text)
            .collect()
    }

    /// Copies what the nodes have logged since the mark to `dir`.
    pub fn save_node_logs(&self, dir: &Path) -> io::Result<()> {
        for position in self.0.iter().filter(|position| position.log_name != HOOK_LOG) {
            fs::write(dir.join(format!("{}.log", position.node)), position.read_new_text()?)?;
        }
        Ok(())
    }
}

impl LogPosition {
    fn read_new_text(&self) -> io::Result<String> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.offset))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

//! Waits for a cluster to converge to a given state.

use std::time::Duration;

use super::{Cluster, LOG_TAIL_LINES, Status, read_last_lines, wait_for};
use crate::error::{LabError, Result};
use crate::process::Process;

impl Cluster {
    /// Waits until a node's status satisfies `condition`, and returns that status.
    ///
    /// # Errors
    /// Fails if the node exits or the condition does not hold within `limit`.
    pub fn wait_for_status(
        &self,
        name: &str,
        what: &str,
        limit: Duration,
        mut condition: impl FnMut(&Status) -> bool,
    ) -> Result<Status> {
        let what = format!("{what} (as reported by {name})");
        let ended = || self.node(name).process.as_ref().and_then(Process::try_wait);
        let found = wait_for(&what, limit, || match self.status(name) {
            Ok(status) if condition(&status) => Ok(Ok(status)),
            Ok(status) => Err(format!("{status:?}")),
            // Stop waiting if the node's process has exited.
            Err(e) => match ended() {
                Some(status) => Ok(Err(status)),
                None => Err(e.to_string()),
            },
        })?;
        found.map_err(|status| LabError::NodeExited {
            name: name.to_owned(),
            status: status.to_string(),
            what,
            log: read_last_lines(&self.node(name).log_path, 5),
        })
    }

    /// Waits until every running node has a leader and sees all running nodes as live voters.
    ///
    /// # Errors
    /// Times out after `limit`.
    pub fn wait_until_cluster_formed(&self, limit: Duration) -> Result<()> {
        let running = self.running_nodes();
        for name in &running {
            self.wait_for_status(name, "the cluster to form", limit, |s| {
                s.cluster.leader.is_some()
                    && running
                        .iter()
                        .all(|n| s.cluster.members.iter().any(|m| m.name == *n && m.alive && m.voter))
            })?;
        }
        Ok(())
    }

    /// Waits until all running nodes report the same running node as the owner of `group`, and
    /// returns its name.
    ///
    /// # Errors
    /// Times out after `limit`.
    pub fn wait_for_owner(&self, group: &str, limit: Duration) -> Result<String> {
        let running = self.running_nodes();
        wait_for(&format!("an owner of group {group}"), limit, || {
            let mut owners = Vec::new();
            for name in &running {
                let status = self.status(name).map_err(|e| e.to_string())?;
                owners.push(status.owner(group).map(str::to_owned));
            }
            match &owners[..] {
                [Some(first), rest @ ..]
                    if running.contains(first) && rest.iter().all(|o| o.as_ref() == Some(first)) =>
                {
                    Ok(first.clone())
                }
                _ => Err(format!("nodes {running:?} report the owners {owners:?}")),
            }
        })
    }

    /// Waits until every running node reports this health state for a backend.
    ///
    /// # Errors
    /// Times out after `limit`.
    pub fn wait_for_backend_health(
        &self,
        service: &str,
        backend: &str,
        health: &str,
        limit: Duration,
    ) -> Result<()> {
        for name in self.running_nodes() {
            self.wait_for_status(&name, &format!("{service}/{backend} to be {health}"), limit, |s| {
                s.backend(service, backend).is_some_and(|b| b.health == health)
            })?;
        }
        Ok(())
    }

    /// Waits until every running node reports all backends of all services as up.
    ///
    /// # Errors
    /// Times out after `limit`.
    pub fn wait_for_all_backends_up(&self, limit: Duration) -> Result<()> {
        for name in self.running_nodes() {
            self.wait_for_status(&name, "every backend to be up", limit, |s| {
                !s.services.is_empty() && s.all_backends_up()
            })?;
        }
        Ok(())
    }

    /// Waits until one line of a node's log contains all of `words`.
    ///
    /// # Errors
    /// Times out after `limit`. The error contains the last lines of the log.
    pub fn wait_for_log_line(&self, name: &str, words: &[&str], limit: Duration) -> Result<()> {
        wait_for(&format!("{name} to log {words:?}"), limit, || {
            let logged = self.node_log(name).lines().any(|line| words.iter().all(|word| line.contains(word)));
            if logged { Ok(()) } else { Err(read_last_lines(&self.node(name).log_path, LOG_TAIL_LINES)) }
        })
    }
}

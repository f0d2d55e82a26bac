//! The daemon's side of the hook runner: starts and restarts the runner process, and answers its
//! requests.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use komainu_cluster::ClusterHandle;
use komainu_config::NodeConfig;
use komainu_config::node::GroupHooks;
use komainu_packet::time::BootTime;
use komainu_proto::diagnostics::Warning;
use komainu_protocol::lease::TenureEnd;
use komainu_system::data_path_state::DataPathState;
use komainu_system::lock;
use tokio::sync::watch;

use super::protocol::{
    DaemonPhase, GroupOwnershipStatus, HookFailure, HookRunnerSettings, LossCause, OwnershipReport,
    VipGroupForHook, encode_message_line,
};

/// The delay before restarting the hook runner.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// The extra time that the hook runner gets to finish, in addition to the timeouts of its hooks.
const HOOK_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// Returns the longest time that the hook runner needs to finish. In the worst case, a running gain
/// hook times out, and then the loss hook times out too.
pub(in crate::daemon) fn max_hook_shutdown_duration(hooks: &GroupHooks) -> Duration {
    hooks.timeout * 2 + HOOK_TIMEOUT_MARGIN
}

/// A handle to the hook runner process and to the thread that answers the runner's requests.
pub(in crate::daemon) struct HookSupervisor {
    state: Mutex<SupervisorState>,
    /// Becomes true when the last runner has exited.
    is_finished: watch::Sender<bool>,
    node_name: String,
    settings: HookRunnerSettings,
    cluster: ClusterHandle,
    data_path: Arc<DataPathState>,
}

#[derive(Default)]
struct SupervisorState {
    daemon_phase: DaemonPhase,
    warnings: Vec<Warning>,
}

impl SupervisorState {
    fn record_runner_exit(&mut self, node: &str, reason: String) {
        let warning = Warning::HooksUnavailable { node: node.to_owned(), reason };
        tracing::warn!("{warning}");
        self.warnings = vec![warning];
    }

    fn record_runner_report(&mut self, node: &str, failures: Vec<HookFailure>) {
        let warning = |HookFailure { group, event, reason }| Warning::HookFailed {
            group,
            node: node.to_owned(),
            event,
            reason,
        };
        self.warnings = failures.into_iter().map(warning).collect();
    }
}

impl HookSupervisor {
    /// Starts the hook runner. Returns `None` if the node file has no `[hooks]` table.
    ///
    /// # Errors
    /// Fails if the thread cannot be created. A runner that fails to start causes a warning.
    pub(in crate::daemon) fn start(
        config: &NodeConfig,
        cluster: &ClusterHandle,
        data_path: &Arc<DataPathState>,
    ) -> io::Result<Option<Arc<HookSupervisor>>> {
        let Some(hooks) = &config.group_hooks else { return Ok(None) };
        let supervisor = Arc::new(HookSupervisor {
            state: Mutex::default(),
            is_finished: watch::Sender::new(false),
            node_name: config.name.clone(),
            settings: HookRunnerSettings::new(config, hooks),
            cluster: cluster.clone(),
            data_path: data_path.clone(),
        });
        let shared = supervisor.clone();
        std::thread::Builder::new().name("komainu-hooks".to_owned()).spawn(move || shared.supervise())?;
        Ok(Some(supervisor))
    }

    /// Returns the warnings about failed hooks, or about a runner that is not running.
    pub(in crate::daemon) fn warnings(&self) -> Vec<Warning> {
        self.lock().warnings.clone()
    }

    /// Records that the daemon is shutting down. Loss hooks that run later receive the shutdown as
    /// their `KOMAINU_REASON`.
    pub(in crate::daemon) fn begin_shutdown(&self) {
        self.lock().daemon_phase = DaemonPhase::Stopping;
    }

    /// Tells the hook runner to run the loss hooks of all remaining VIP groups, and waits for it to
    /// exit.
    pub(in crate::daemon) async fn run_loss_hooks_and_stop(&self) {
        self.lock().daemon_phase = DaemonPhase::Stopped;
        let mut is_finished = self.is_finished.subscribe();
        // Waiting cannot fail, because `self` holds the sender.
        let _ = is_finished.wait_for(|is_finished| *is_finished).await;
    }

    fn lock(&self) -> MutexGuard<'_, SupervisorState> {
        lock(&self.state)
    }

    fn daemon_phase(&self) -> DaemonPhase {
        self.lock().daemon_phase
    }

    fn supervise(&self) {
        loop {
            let reason =
                self.run_hook_process_once().map_or_else(|e| e.to_string(), |status| status.to_string());
            if self.daemon_phase() == DaemonPhase::Stopped {
                break;
            }
            self.lock().record_runner_exit(&self.node_name, reason);
            std::thread::sleep(RESTART_DELAY);
        }
        self.is_finished.send_replace(true);
    }

    /// Starts a hook runner process, and answers its requests until it exits.
    fn run_hook_process_once(&self) -> io::Result<ExitStatus> {
        let (socket, runner_socket) = UnixStream::pair()?;
        // The `Command` is dropped at the end of this statement, which closes this process's copy
        // of the hook runner's socket.
        let mut child = Command::new("/proc/self/exe")
            .arg0("komainu")
            .arg("hook-runner")
            .stdin(OwnedFd::from(runner_socket))
            .stdout(Stdio::null())
            // Programs such as systemctl would otherwise send notifications in the daemon's name.
            .env_remove("NOTIFY_SOCKET")
            // Signals to the daemon's process group must not reach the runner.
            .process_group(0)
            .spawn()?;
        // Ignore socket errors. The socket is closed next, which makes the hook runner exit.
        let _ = self.serve_runner_requests(&socket);
        drop(socket);
        child.wait()
    }

    fn serve_runner_requests(&self, mut socket: &UnixStream) -> io::Result<()> {
        socket.write_all(&encode_message_line(&self.settings)?)?;
        for line in BufReader::new(socket).lines() {
            let failures: Vec<HookFailure> = serde_json::from_str(&line?)?;
            self.lock().record_runner_report(&self.node_name, failures);
            socket.write_all(&encode_message_line(&self.build_ownership_report())?)?;
        }
        Ok(())
    }

    fn build_ownership_report(&self) -> OwnershipReport {
        let (view, tenures) = (self.cluster.current_cluster_view(), self.cluster.tenures());
        let now = BootTime::now();
        // A group with a failover delay keeps its tenure while this node rejoins and has no state.
        let is_rejoining = view.state_copy.is_some();
        let groups = view.state_or_copy().groups.iter().map(|group| {
            let known = tenures.get(&group.id).copied().unwrap_or_default();
            let (ownership, epoch) = match known.current {
                Some(tenure) => {
                    let is_usable = now < BootTime(known.lease_ends_at.0)
                        && self.data_path.data_path().has_applied_tenure(group.id.0, tenure);
                    (GroupOwnershipStatus::Held { tenure, is_usable }, known.ownership_epoch)
                }
                None if !is_rejoining && group.owner.is_some_and(|owner| owner != view.node.id) => {
                    (GroupOwnershipStatus::Standby, group.epoch)
                }
                None => (GroupOwnershipStatus::NotHeld, group.epoch),
            };
            let hook_group = VipGroupForHook {
                id: group.id.0,
                name: group.config.name.clone(),
                epoch,
                vips: group.config.vips.clone(),
                inside_vips: group.config.inside_vips.clone(),
                snat: group.config.snat.clone(),
            };
            (hook_group, ownership)
        });
        let losses = tenures.iter().filter_map(|(group, tenure)| {
            let cause = match tenure.last_end? {
                TenureEnd::Moved => LossCause::Moved,
                TenureEnd::Expired => LossCause::Expired,
                TenureEnd::Removed => LossCause::Removed,
            };
            Some((group.0, cause))
        });
        OwnershipReport { groups: groups.collect(), losses: losses.collect(), phase: self.daemon_phase() }
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;

    #[test]
    fn dead_hook_runner_is_reported_until_its_successor_reports() {
        let mut state = SupervisorState::default();
        state.record_runner_exit("lb1", "signal: 9".to_owned());
        let dead = state.warnings.clone();
        state.record_runner_report("lb1", Vec::new());
        assert_raised_and_cleared("hooks_unavailable", dead, state.warnings);
    }
}

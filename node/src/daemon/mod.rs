//! The daemon: starts the node's components, runs until it gets a signal, hands over its groups and
//! exits.
//!
//! | module | purpose |
//! |---|---|
//! | [`hooks`] | the process that runs scripts when this node gains or loses a group |
//! | [`monitor`] | the process that reports the daemon's death to the other nodes |
//! | `error` | fatal errors |
//! | `node` | starts, connects and stops the components |
//! | `node_status` | collects warnings, metrics, readiness and the status line |
//! | `node_tasks` | lists the background tasks |
//! | `peer_addresses` | keeps the peers' addresses in the node file up to date |
//! | `systemd` | the notifications and watchdog for systemd |
//! | `notify` | sends sd_notify(3) messages without blocking |
//! | `stall_detector` | aborts the process if its async runtime stalls |
//!
//! **Startup.** The daemon runs [`check::check_machine`] first, and then starts the sockets, the
//! data path, the cluster layer and the health checks, in that order. A failure is reported and
//! leaves nothing behind. Ownership is not stored in a file: the cluster agrees on it again after
//! every start.
//!
//! **Shutdown.** On SIGTERM or SIGINT the node hands over its groups and exits within
//! [`STOP_TIMEOUT`], plus the time that its loss hooks take. A second signal makes it exit at once.
//! SIGHUP does nothing, because only the cluster configuration can change without a restart.
//!
//! **Panics.** A panic aborts the process. A crash causes a failover, whereas a half-working node
//! would cause an outage.

pub mod hooks;
pub mod monitor;

mod error;
mod node;
mod node_status;
mod node_tasks;
mod notify;
mod peer_addresses;
mod stall_detector;
mod systemd;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::process::ExitCode;
use std::time::Duration;

use komainu_admin::alerts;
use komainu_config::NodeConfig;
use komainu_console as console;
use komainu_packet::lane::DataPathKind;
use komainu_packet::lane::kernel::DataPathChoice;
use komainu_system::logging;
use komainu_view::build;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::check::interface_lock::ClaimedInterfaces;
use crate::check::{self, FindingLevel, MachineCheckCaller};
pub use error::FatalDaemonError;
use node::Node;

/// The time limit for a graceful shutdown. The handover takes a few hundred milliseconds plus the
/// grace period, and a busy disk may add a second. By default, service managers kill a process
/// after 90 s.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A node with an owner hook gets this much extra time to shut down. The cloud provider needs that
/// time to move the VIPs to another node. The unit file allows 30 s in total.
const CLOUD_VIP_MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the remaining tasks may run after all components have stopped.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of Tokio worker threads. They run health checks, the admin API and log
/// replication. The data path and the heartbeats have their own threads.
const MAX_TOKIO_WORKERS: usize = 4;
/// The desired soft limit on open files, capped by the hard limit. The value is far more than 256
/// concurrent health checks and the connections to other nodes need.
const OPEN_FILE_LIMIT: u64 = 65_536;

/// Sets up logging, and runs the node until a signal stops it.
///
/// # Errors
/// Fails if the node cannot start or a component stops unexpectedly.
pub fn run_until_stop_signal(config: NodeConfig) -> Result<ExitCode, FatalDaemonError> {
    if let Some(proxy) = &config.outbound_proxy {
        komainu_system::outbound_proxy::configure(proxy);
    }
    komainu_admin::api::transport::heap::give_each_thread_an_arena();
    logging::start_logging(&config.log);
    abort_on_panic();
    let choice = run_startup_checks(&config)?;
    let _claim = claim_interfaces(&config, choice.as_ref())?;
    raise_open_file_limit();
    // Select one crypto provider for all users of rustls. An error only means that a provider is
    // already installed.
    let _ = komainu_system::tls::crypto_provider().install_default();
    let workers = std::thread::available_parallelism().map_or(2, usize::from).clamp(2, MAX_TOKIO_WORKERS);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .thread_name("komainu-tokio")
        .enable_all()
        .build()
        .map_err(|source| FatalDaemonError::SystemCallFailed {
            context: "failed to start the async runtime".to_owned(),
            source,
        })?;
    let result = runtime.block_on(run_node(config, choice));
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    notify::flush();
    result
}

/// Starts the node, waits for a signal or a failure, and shuts the node down.
async fn run_node(config: NodeConfig, choice: Option<DataPathChoice>) -> Result<ExitCode, FatalDaemonError> {
    let mut signals = UnixSignalListeners::new()?;
    let mut node = Node::start(&config, choice).await?;
    tracing::info!(
        id = config.id.0,
        name = config.name,
        role = %config.role,
        version = build::VERSION,
        build = build::build_id(),
        "started"
    );
    systemd::notify_ready();
    let ended = tokio::select! {
        name = signals.wait_for_stop() => {
            tracing::info!(signal = name, "stopping: handing over this node's VIP groups");
            None
        }
        ended = node.wait_for_failure() => Some(ended),
    };
    systemd::notify_stopping();
    let limit = STOP_TIMEOUT + config.owner_hook.as_ref().map_or(Duration::ZERO, |_| CLOUD_VIP_MOVE_TIMEOUT);
    tokio::select! {
        () = stop_node(&mut node, &config, limit) => {}
        name = signals.wait_for_stop() => {
            tracing::warn!(signal = name, "received a second signal; exiting immediately");
            return Ok(ExitCode::FAILURE);
        }
    }
    tracing::info!("stopped");
    match ended {
        None => Ok(ExitCode::SUCCESS),
        Some(error) => Err(error),
    }
}

/// Hands over the node's groups and stops its components within `limit`, and then waits for the
/// loss hooks.
async fn stop_node(node: &mut Node, config: &NodeConfig, limit: Duration) {
    let supervisor = node.hook_supervisor();
    if let Some(supervisor) = &supervisor {
        supervisor.begin_shutdown();
    }
    if tokio::time::timeout(limit, node.stop()).await.is_err() {
        tracing::warn!(
            "failed to hand over this node's VIP groups and shut down within {} s; exiting anyway",
            limit.as_secs()
        );
    }
    let (Some(supervisor), Some(settings)) = (supervisor, &config.group_hooks) else { return };
    let limit = hooks::max_hook_shutdown_duration(settings);
    systemd::extend_stop_timeout(limit);
    if tokio::time::timeout(limit, supervisor.run_loss_hooks_and_stop()).await.is_err() {
        tracing::warn!(
            "the on_loss hook scripts did not finish within {} s; exiting \
            anyway",
            limit.as_secs()
        );
    }
}

/// Runs the same checks as `komainu check`, and returns the data path to use.
fn run_startup_checks(config: &NodeConfig) -> Result<Option<DataPathChoice>, FatalDaemonError> {
    let report = check::check_machine(config, MachineCheckCaller::Daemon);
    for finding in &report.findings {
        match finding.level {
            FindingLevel::Ok => tracing::debug!("{finding}"),
            FindingLevel::Warn => tracing::warn!("{finding}"),
            // Failed checks are not logged here, because they are printed when the process exits.
            FindingLevel::Fail => {}
        }
    }
    let failures: Vec<_> = report.failures().cloned().collect();
    if failures.is_empty() {
        Ok(report.data_path_choice)
    } else {
        Err(FatalDaemonError::ChecksFailed(failures))
    }
}

/// Locks the interfaces to which this process attaches an eBPF program. The lock keeps other
/// daemons from using these interfaces.
fn claim_interfaces(
    config: &NodeConfig,
    choice: Option<&DataPathChoice>,
) -> Result<Option<ClaimedInterfaces>, FatalDaemonError> {
    let in_kernel = choice.is_some_and(|choice| choice.kind != DataPathKind::AfPacket);
    let claim =
        in_kernel.then(|| ClaimedInterfaces::acquire(&check::data_path_interfaces(config))).transpose();
    claim.map_err(|taken| FatalDaemonError::ChecksFailed(vec![taken]))
}

/// Raises the soft limit on open files. The default of 1024 exists only for programs that use
/// select(2).
fn raise_open_file_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        let wanted = hard.min(OPEN_FILE_LIMIT).max(soft);
        setrlimit(Resource::RLIMIT_NOFILE, wanted, hard)
    });
    if let Err(error) = raised {
        tracing::warn!("failed to raise the limit on open files: {error}");
    }
}

/// Installs a panic hook that aborts the process, even for a panic in a task, which Tokio would
/// otherwise catch.
///
/// The hook prints through the non-blocking log. The default hook could block on standard error and
/// leave a half-working process running.
fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => backtrace.to_string(),
            _ => String::new(),
        };
        logging::enqueue_raw_text(&format!(
            "\nthread '{}' {panic}\n{backtrace}",
            thread.name().unwrap_or("?")
        ));
        if thread.name() == Some(console::THREAD_NAME) {
            // A console failure must not interrupt client traffic, and nothing else runs on that
            // thread.
            tracing::error!("a console request panicked: {panic}");
            return;
        }
        if thread.name() == Some(komainu_history::THREAD_NAME) {
            tracing::error!("events and traffic history are no longer recorded because of a panic: {panic}");
            return;
        }
        if thread.name() == Some(alerts::THREAD_NAME) {
            tracing::error!("failed to send an alert: {panic}");
            return;
        }
        if thread.name() == Some(komainu_login::provider::THREAD_NAME) {
            tracing::error!("failed to process the response of a login provider: {panic}");
            return;
        }
        tracing::error!("aborting the process: {panic}");
        logging::flush();
        std::process::abort();
    }));
}

/// The signals that the daemon handles.
struct UnixSignalListeners {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl UnixSignalListeners {
    fn new() -> Result<UnixSignalListeners, FatalDaemonError> {
        let listen = |kind| {
            signal(kind).map_err(|source| FatalDaemonError::SystemCallFailed {
                context: "failed to install the signal handlers".to_owned(),
                source,
            })
        };
        Ok(UnixSignalListeners {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGTERM or SIGINT and returns its name. Cancel-safe: a signal stays pending until
    /// it is awaited.
    async fn wait_for_stop(&mut self) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                _ = self.hangup.recv() => {
                    tracing::info!("ignoring SIGHUP: restart the daemon to reload the node file, \
                     or run `komainu apply` to change the cluster configuration");
                }
            }
        }
    }
}

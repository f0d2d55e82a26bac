//! Checks and starts a data path, and falls back to another one if necessary.

use std::sync::Arc;

use super::api::{DataPathError, DataPathKind, SharedPacketDataPath};
use super::config::AfPacketConfig;
use super::fence::{LeaseMap, check_fence_loads};
use super::finding::PreflightFinding;
use super::kernel;
use super::kernel::lane::EbpfDataPath;
use super::kernel::program::check::{DataPathChoice, EbpfPreflightLoadPolicy};
use super::kernel::program::hook::Hook;
use super::user_space::lane::AfPacketDataPath;

/// Checks whether this machine can run a data path. Returns the findings, most severe first.
pub fn run_preflight_checks(
    kind: DataPathKind,
    config: &AfPacketConfig,
    trial: EbpfPreflightLoadPolicy,
) -> Vec<PreflightFinding> {
    match kind {
        DataPathKind::AfPacket => {
            let mut findings = AfPacketDataPath::run_preflight_checks(config);
            if trial == EbpfPreflightLoadPolicy::Load {
                findings.push(check_fence_loads(LeaseMap::new().as_ref().map(LeaseMap::fd)));
                findings.sort_by_key(|finding| finding.severity);
            }
            findings
        }
        DataPathKind::Xdp => EbpfDataPath::run_preflight_checks(Hook::Xdp, config, trial),
        DataPathKind::Tc => EbpfDataPath::run_preflight_checks(Hook::Tc, config, trial),
    }
}

/// Starts a data path in the calling thread's network namespace.
///
/// # Errors
/// A preflight check or a system call failed.
pub fn start_data_path_of_kind(
    kind: DataPathKind,
    config: AfPacketConfig,
) -> Result<SharedPacketDataPath, DataPathError> {
    Ok(match kind {
        DataPathKind::AfPacket => {
            remove_leftover_programs(&config);
            Arc::new(AfPacketDataPath::start(config)?)
        }
        DataPathKind::Xdp => Arc::new(EbpfDataPath::start(Hook::Xdp, config)?),
        DataPathKind::Tc => Arc::new(EbpfDataPath::start(Hook::Tc, config)?),
    })
}

/// Starts the chosen data path, or the next best one if that fails. Returns the running data path
/// and the final choice.
///
/// The fallback also applies to a data path that the operator configured, because it may have
/// worked until a kernel or driver update.
///
/// # Errors
/// The same as for [`start_data_path_of_kind`].
pub fn start_with_fallback(
    mut choice: DataPathChoice,
    config: &AfPacketConfig,
) -> Result<(SharedPacketDataPath, DataPathChoice), DataPathError> {
    loop {
        let started = start_data_path_of_kind(choice.kind, config.clone());
        if choice.kind == DataPathKind::AfPacket {
            return Ok((started?, choice));
        }
        let reason = match started {
            Ok(lane) => return Ok((lane, choice)),
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            lane = choice.kind.as_str(),
            reason,
            "failed to start the selected data path; falling back to the next best data path"
        );
        choice = choice.fall_back(reason);
    }
}

/// Removes an eBPF program that a killed process left attached. That program has no valid lease, so
/// it would drop the VIPs' traffic before the new data path could receive it.
fn remove_leftover_programs(config: &AfPacketConfig) {
    let interfaces: Vec<&str> = config.interfaces().collect();
    match kernel::remove_stale_attachments(&interfaces) {
        Ok(0) => {}
        Ok(links) => tracing::info!(links, "removed the BPF links that an earlier process left attached"),
        Err(error) => tracing::warn!(
            error,
            "failed to remove the eBPF program that an earlier process left attached; it may block \
         traffic to the VIPs"
        ),
    }
}

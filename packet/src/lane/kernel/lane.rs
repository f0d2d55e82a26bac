//! The `xdp` and `tc` data paths: the eBPF program as the fast path, with the engine as the slow
//! path.

use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use super::flow_table::flow_cache::EbpfFlowTableWriter;
use super::maps::BpfMaps;
use super::program::check::{self, EbpfPreflightLoadPolicy};
use super::program::hook::Hook;
use super::program::loader::LoadedEbpfProgram;
use super::program::pins;
use super::program::sizes::MapCapacities;
use super::program::tap::SlowPathTapDevice;
use super::sync::EbpfFastPathManager;
use crate::announce::ConflictRecord;
use crate::counters::{Counters, FlowFailure, TableUsage};
use crate::engine::Admission;
use crate::flow::{FlowFilter, FlowInfo, FlowKey, FlowTrace};
use crate::lane::api::{DataPathError, DataPathKind, FlowSynchronisation, LinkInfo, PacketDataPath};
use crate::lane::api::{DefaultRouteState, DuplicateKernelForwarding, PrecedingPrograms};
use crate::lane::config::AfPacketConfig;
use crate::lane::finding::{PreflightFinding, Severity};
use crate::lane::host::checks::TunnelledHealthCheckRegistry;
use crate::lane::host::reject::RejectedLocalClient;
use crate::lane::user_space::lane::{AfPacketDataPath, EbpfFastPathComponents};
use crate::lease::{EbpfSharedLeaseMemory, Lease, LeaseTable};
use crate::lock::lock;
use crate::netlink::NetworkSnapshot;
use crate::plan::ForwardingPlan;
use crate::port::Port;
use crate::reply_routes::ReplyRoutes;
use crate::transfer::BrokenStage;

/// A data path that runs the eBPF program in front of the user-space engine. It stops when dropped.
pub struct EbpfDataPath {
    hook: Hook,
    slow_path: AfPacketDataPath,
    attach_mode: Arc<Mutex<String>>,
    /// The BPF maps, which contain the leases.
    maps: Arc<BpfMaps>,
}

impl EbpfDataPath {
    /// Checks whether this machine can run the data path. Returns the findings, most severe first.
    pub fn run_preflight_checks(
        hook: Hook,
        config: &AfPacketConfig,
        trial: EbpfPreflightLoadPolicy,
    ) -> Vec<PreflightFinding> {
        check::run_preflight_checks(hook, config, trial)
    }

    /// Loads and attaches the eBPF program and starts the engine's threads in the caller's network
    /// namespace. A program that an earlier process left attached is replaced atomically.
    ///
    /// # Errors
    /// A preflight check failed, or the kernel rejected an operation or the program.
    pub fn start(hook: Hook, config: AfPacketConfig) -> Result<EbpfDataPath, DataPathError> {
        for finding in check::run_ebpf_preflight_checks(hook, &config, EbpfPreflightLoadPolicy::Skip) {
            match finding.severity {
                Severity::Fatal => return Err(finding.into_error()),
                Severity::Warn => tracing::warn!("{}", finding.message),
                Severity::Note => tracing::info!("{}", finding.message),
            }
        }
        let mode = Arc::new(Mutex::new("detached".to_owned()));
        let published = Arc::clone(&mode);
        let links = !config.force_clsact_filter;
        let names = config.names_by_port();
        let flows = u32::try_from(config.max_flows).unwrap_or(u32::MAX);
        let mut loaded = None;
        let slow_path = AfPacketDataPath::start_with_fast_path(config, |net, watcher| {
            let system = |doing: &str| {
                let doing = doing.to_owned();
                move |source: std::io::Error| DataPathError::SystemCall { doing, source }
            };
            pins::mount_bpffs().map_err(system("failed to prepare the BPF file system"))?;
            pins::remove_defunct_links();
            let mut kernel =
                LoadedEbpfProgram::load(hook, MapCapacities { max_flows: flows, ..MapCapacities::default() })
                    .map_err(|e| DataPathError::SystemCall {
                        doing: format!("failed to load the eBPF program for {}", hook.as_str()),
                        source: std::io::Error::other(e),
                    })?;
            let mut taps = [const { None }; Port::MAX_INTERFACES];
            if hook == Hook::Tc {
                for (tap, name) in taps.iter_mut().zip(&names) {
                    if name.is_some() {
                        let made = SlowPathTapDevice::new().map_err(system(
                            "failed to create the TAP device that passes frames to user space",
                        ))?;
                        tracing::debug!(
                            device = made.name,
                            "created the TAP device that passes frames to user space"
                        );
                        *tap = Some(made);
                    }
                }
            }
            let maps = loaded.insert(Arc::clone(kernel.maps()));
            let leases =
                LeaseTable::with_ebpf_shared_memory(Arc::clone(maps) as Arc<dyn EbpfSharedLeaseMemory>);
            let cache = EbpfFlowTableWriter::new(Arc::clone(kernel.maps()));
            let events = kernel.take_flow_events().ok_or_else(|| DataPathError::SystemCall {
                doing: "failed to receive flow events from the eBPF program".to_owned(),
                source: std::io::Error::other("the flow event ring buffer already has a consumer"),
            })?;
            let kernel = EbpfFastPathManager::new(
                kernel,
                events,
                names,
                taps,
                links,
                published,
                net.clone(),
                Arc::clone(watcher),
            );
            Ok(EbpfFastPathComponents {
                leases: Arc::new(leases),
                lease_map: maps.leases_fd().try_clone().map_err(|error| error.to_string()),
                network_trees: Some(kernel.network_trees()),
                fast_path: Some(Box::new(kernel)),
                ebpf_flow_table_writer: Some(Box::new(cache)),
            })
        })?;
        let maps = loaded.ok_or_else(|| DataPathError::SystemCall {
            doing: "failed to load the eBPF program".to_owned(),
            source: std::io::Error::other("the data path started without loading the eBPF program"),
        })?;
        Ok(EbpfDataPath { hook, slow_path, attach_mode: mode, maps })
    }
}

impl PacketDataPath for EbpfDataPath {
    fn kind(&self) -> DataPathKind {
        match self.hook {
            Hook::Xdp => DataPathKind::Xdp,
            Hook::Tc => DataPathKind::Tc,
        }
    }

    fn attach_mode(&self) -> String {
        lock(&self.attach_mode).clone()
    }

    fn install_plan(&self, plan: ForwardingPlan) -> Result<(), DataPathError> {
        self.slow_path.install_plan(plan)
    }

    fn installed_plan_revision(&self) -> u64 {
        self.slow_path.installed_plan_revision()
    }

    fn set_lease(&self, group: u32, lease: Lease) {
        self.slow_path.set_lease(group, lease);
    }

    fn set_tenure(&self, group: u32, tenure: Option<u64>) {
        self.slow_path.set_tenure(group, tenure);
    }

    fn has_applied_tenure(&self, group: u32, tenure: u64) -> bool {
        self.slow_path.has_applied_tenure(group, tenure)
    }

    fn announce_vips(&self, group: u32) {
        self.slow_path.announce_vips(group);
    }

    fn repeat_announcement(&self, group: u32) {
        self.slow_path.repeat_announcement(group);
    }

    fn set_contested_addresses(&self, addresses: Vec<IpAddr>) {
        self.slow_path.set_contested_addresses(addresses);
    }

    fn take_misdirected_traffic_flag(&self, group: u32) -> bool {
        self.slow_path.take_misdirected_traffic_flag(group)
    }

    fn counters(&self) -> Counters {
        self.slow_path.counters()
    }

    fn poll_clients(&self) -> Option<(Counters, Vec<FlowFailure>)> {
        self.slow_path.poll_clients()
    }

    fn set_admissions(&self, admissions: HashMap<u32, Admission>) -> bool {
        self.slow_path.set_admissions(admissions)
    }

    fn watch_broken_backends(&self, stages: HashMap<u32, BrokenStage>) -> Option<Vec<(u32, u64)>> {
        self.slow_path.watch_broken_backends(stages)
    }

    fn table_usage(&self) -> Option<TableUsage> {
        self.slow_path.table_usage()
    }

    fn flows(&self, filter: &FlowFilter, limit: usize) -> Vec<FlowInfo> {
        self.slow_path.flows(filter, limit)
    }

    fn trace_backend_selection(&self, flow: &FlowKey) -> Option<FlowTrace> {
        self.slow_path.trace_backend_selection(flow)
    }

    fn links(&self) -> Vec<LinkInfo> {
        self.slow_path.links()
    }

    fn check_forwarding_health(&self) -> Result<(), String> {
        self.slow_path.check_forwarding_health()
    }

    fn wake_on_health_change(&self, waker: &Waker) -> bool {
        self.slow_path.wake_on_health_change(waker)
    }

    fn rejected_local_client(&self) -> Option<RejectedLocalClient> {
        self.slow_path.rejected_local_client()
    }

    fn local_traffic_error(&self) -> Option<String> {
        self.slow_path.local_traffic_error()
    }

    fn local_delivery_failure(&self) -> Option<String> {
        self.slow_path.local_delivery_failure()
    }

    fn double_forwarding(&self) -> Option<DuplicateKernelForwarding> {
        self.slow_path.double_forwarding()
    }

    fn preceding_programs(&self) -> Vec<PrecedingPrograms> {
        self.slow_path.preceding_programs()
    }

    fn lacks_proxy_redirect(&self) -> bool {
        self.hook == Hook::Xdp && self.maps.lacks_proxy_redirect()
    }

    fn tun_ifindex(&self) -> Option<u32> {
        self.slow_path.tun_ifindex()
    }

    fn tunnelled_health_checks(&self) -> Option<&TunnelledHealthCheckRegistry> {
        self.slow_path.tunnelled_health_checks()
    }

    fn flow_sync(&self) -> Option<&dyn FlowSynchronisation> {
        self.slow_path.flow_sync()
    }

    fn lease_map_fd(&self) -> Option<&OwnedFd> {
        Some(self.maps.leases_fd())
    }

    fn address_conflicts(&self) -> Vec<ConflictRecord> {
        self.slow_path.address_conflicts()
    }

    fn gateways(&self) -> Vec<IpAddr> {
        self.slow_path.gateways()
    }

    fn reply_routes(&self) -> Arc<ReplyRoutes> {
        self.slow_path.reply_routes()
    }

    fn network_snapshot(&self) -> Arc<NetworkSnapshot> {
        self.slow_path.network_snapshot()
    }

    fn default_route(&self, ipv4: bool) -> DefaultRouteState {
        self.slow_path.default_route(ipv4)
    }

    fn stop(&self) {
        self.slow_path.stop();
    }
}

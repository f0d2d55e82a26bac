//! Loads the eBPF program with the requested map sizes, and runs it for tests.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;

use aya::maps::{MapData, RingBuf};
use aya::programs::{SchedClassifier, Xdp};
use aya::{Ebpf, EbpfLoader};

use super::hook::Hook;
use super::proxy::ProxyPrograms;
use super::sizes::{
    MAX_HOST_ADDRESSES, MAX_MAGLEV_TABLE_MEMORY_BLOCKS, MAX_NETWORK_TREE_MEMORY_BLOCKS,
    MAX_VIP_TABLE_MEMORY_BLOCKS, MapCapacities,
};
use crate::lane::kernel::error::{EbpfError, format_error_chain, summarize_verifier_rejection};
use crate::lane::kernel::flow_table::event_rings::EventRings;
use crate::lane::kernel::flow_table::flow_events::FlowEventConsumer;
use crate::lane::kernel::flow_table::index::FlowIndex;
use crate::lane::kernel::flow_table::pool::pool_blocks_for_flow_count;
use crate::lane::kernel::maps::{BpfMaps, open_map};
use crate::lane::kernel::sys::{self, TestRunResult};

pub(super) static XDP_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/xdp.o"));
pub(super) static TC_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tc.o"));

/// A loaded eBPF program. Dropping it closes the program and its maps, but a program that is
/// attached through a pinned link keeps running.
#[derive(Debug)]
pub struct LoadedEbpfProgram {
    hook: Hook,
    ebpf: Ebpf,
    maps: Arc<BpfMaps>,
    flow_events: Option<FlowEventConsumer>,
    /// The ring buffer `news`, which `flow_events` takes out of `ebpf`.
    wake_ring_fd: OwnedFd,
}

impl LoadedEbpfProgram {
    /// Loads the eBPF program for `hook` without attaching it. `sizes` sets the capacities of its
    /// maps. The program passes every frame to the host until its interfaces and forwarding plan
    /// are configured.
    ///
    /// # Errors
    /// The kernel rejects the program or a map. The error includes the verifier's reason.
    pub fn load(hook: Hook, sizes: MapCapacities) -> Result<LoadedEbpfProgram, EbpfError> {
        let list = |which| read_cpu_list(which).map_err(EbpfError::map_access("count the CPUs"));
        let cpus = list("possible")?.last().map_or(1, |highest| highest + 1);
        LoadedEbpfProgram::load_for_cpus(hook, sizes, cpus, &list("online")?)
    }

    /// Like [`Self::load`], for a machine whose CPU numbers are below `cpus`, and on which the CPUs
    /// `online` exist now.
    ///
    /// # Errors
    /// The same as for [`Self::load`].
    pub fn load_for_cpus(
        hook: Hook,
        sizes: MapCapacities,
        cpus: u32,
        online: &[u32],
    ) -> Result<LoadedEbpfProgram, EbpfError> {
        let object = match hook {
            Hook::Xdp => XDP_OBJECT,
            Hook::Tc => TC_OBJECT,
        };
        let refused = |reason: String| EbpfError::ProgramRejected {
            hook: hook.as_str(),
            reason: summarize_verifier_rejection(hook, &reason),
        };
        let ebpf = EbpfLoader::new()
            .map_max_entries("slots", MAX_MAGLEV_TABLE_MEMORY_BLOCKS)
            .map_max_entries("trees", MAX_NETWORK_TREE_MEMORY_BLOCKS)
            .map_max_entries("places", MAX_VIP_TABLE_MEMORY_BLOCKS)
            .map_max_entries("pool", pool_blocks_for_flow_count(sizes.max_flows))
            .map_max_entries("names", FlowIndex::key_count(sizes.max_flows))
            .map_max_entries("cpus", cpus)
            .map_max_entries("more_traffic", cpus)
            .map_max_entries("cpu_flows", cpus)
            .map_max_entries("large_events", cpus)
            .map_max_entries("routes", sizes.max_routes)
            .map_max_entries("neighbours", sizes.max_neighbours)
            .map_max_entries("host", MAX_HOST_ADDRESSES)
            .map_max_entries("local", MAX_HOST_ADDRESSES)
            .load(object)
            .map_err(|e| refused(format_error_chain(&e)))?;
        let maps = Arc::new(BpfMaps::new(&ebpf, sizes, cpus)?);
        maps.cpu_memory()
            .add_cpus(online)
            .map_err(EbpfError::map_access("allocate the memory of the CPUs"))?;
        let rings = EventRings::new(Arc::clone(maps.cpu_memory()), open_map(&ebpf, "large_events")?);
        let wake_ring_fd = open_map(&ebpf, "news")?;
        let mut kernel = LoadedEbpfProgram { hook, ebpf, maps, flow_events: None, wake_ring_fd };
        let begun = Instant::now();
        match hook {
            Hook::Xdp => kernel.xdp_program().map(Xdp::load),
            Hook::Tc => kernel.tc_program().map(SchedClassifier::load),
        }
        .unwrap_or(Ok(()))
        .map_err(|e| refused(format_error_chain(&e)))?;
        tracing::info!(
            hook = hook.as_str(),
            took_ms = begun.elapsed().as_millis(),
            verified_instructions = kernel.verified_instructions(),
            "eBPF program loaded"
        );
        // Map the ring buffer only after the eBPF program that writes to it has been loaded.
        let ring = kernel
            .ebpf
            .take_map("news")
            .ok_or_else(|| io::Error::other("the eBPF object file has no such map"));
        let ring = ring.and_then(|map| RingBuf::<MapData>::try_from(map).map_err(io::Error::other));
        let ring = ring.map_err(EbpfError::map_access("open the ring buffer \"news\""))?;
        kernel.flow_events = Some(FlowEventConsumer::new(rings, ring, Arc::clone(&kernel.maps)));
        crate::heap::release_free_memory();
        Ok(kernel)
    }

    /// Returns the number of instructions that the verifier processed, counting repeated visits.
    /// The kernel's limit is one million. This number determines how long loading keeps a CPU busy.
    /// Returns 0 before Linux 5.16, which does not report it.
    pub fn verified_instructions(&self) -> u32 {
        let info = self.ebpf.program(MAIN_PROGRAM_NAME).and_then(|program| program.info().ok());
        info.and_then(|info| info.verified_instruction_count()).unwrap_or(0)
    }

    /// Takes the consumer of the eBPF program's flow events. Later calls return `None`.
    pub fn take_flow_events(&mut self) -> Option<FlowEventConsumer> {
        self.flow_events.take()
    }

    /// Returns the hook that the eBPF program was loaded for.
    pub fn hook(&self) -> Hook {
        self.hook
    }

    /// Returns the eBPF program's maps.
    pub fn maps(&self) -> &Arc<BpfMaps> {
        &self.maps
    }

    /// Returns the XDP program, or `None` if the eBPF program was loaded for tc.
    pub fn xdp_program(&mut self) -> Option<&mut Xdp> {
        self.ebpf.program_mut(MAIN_PROGRAM_NAME)?.try_into().ok()
    }

    /// Returns the tc program, or `None` if the eBPF program was loaded for XDP.
    pub fn tc_program(&mut self) -> Option<&mut SchedClassifier> {
        self.ebpf.program_mut(MAIN_PROGRAM_NAME)?.try_into().ok()
    }

    /// Loads the further programs that carry the packets of the local proxy.
    ///
    /// # Errors
    /// The kernel rejects a program. The error includes the verifier's log.
    pub fn load_proxy_programs(&mut self) -> io::Result<ProxyPrograms> {
        match self.hook {
            Hook::Xdp => ProxyPrograms::load_for_xdp(|name| match name {
                "news" => self.wake_ring_fd.try_clone(),
                _ => open_map(&self.ebpf, name).map_err(io::Error::other),
            }),
            Hook::Tc => ProxyPrograms::load_for_tc(&mut self.ebpf),
        }
    }

    /// Returns the eBPF program's file descriptor.
    ///
    /// # Errors
    /// The program is not loaded.
    pub fn program_fd(&self) -> io::Result<BorrowedFd<'_>> {
        let program = self
            .ebpf
            .program(MAIN_PROGRAM_NAME)
            .ok_or_else(|| io::Error::other("the eBPF object file has no such program"))?;
        program.fd().map(AsFd::as_fd).map_err(io::Error::other)
    }

    /// Runs the eBPF program `repeat` times on `frame` without transmitting anything, and measures
    /// the mean run time. The frame appears to arrive on interface 1 of the caller's namespace, so
    /// tests give that index to the interface under test. `context` is a `struct xdp_md` or a
    /// `struct __sk_buff`.
    ///
    /// # Errors
    /// `BPF_PROG_TEST_RUN` failed, with `EINVAL` if the frame is shorter than an Ethernet header.
    pub fn test_run(&self, frame: &[u8], context: Option<&[u8]>, repeat: u32) -> io::Result<TestRunResult> {
        sys::test_run(self.program_fd()?, frame, context, repeat, 0)
    }

    /// Runs the tc program once on a frame that has a device-computed checksum
    /// (`CHECKSUM_COMPLETE`).
    ///
    /// # Errors
    /// `EBADMSG` if that checksum no longer matches the frame after the run. `EINVAL` before Linux
    /// 6.11.
    pub fn test_run_checksum_complete(
        &self,
        frame: &[u8],
        context: Option<&[u8]>,
    ) -> io::Result<TestRunResult> {
        const BPF_F_TEST_SKB_CHECKSUM_COMPLETE: u32 = 1 << 2;
        sys::test_run(self.program_fd()?, frame, context, 1, BPF_F_TEST_SKB_CHECKSUM_COMPLETE)
    }
}

/// The name of the main program in both object files.
const MAIN_PROGRAM_NAME: &str = "komainu";

/// Returns the CPU numbers in a sysfs CPU list, in ascending order. `which` is `possible` or `online`.
pub(super) fn read_cpu_list(which: &str) -> io::Result<Vec<u32>> {
    let text = std::fs::read_to_string(format!("/sys/devices/system/cpu/{which}"))?;
    parse_cpu_list(&text).ok_or_else(|| io::Error::other(format!("failed to parse the CPU list {text:?}")))
}

fn parse_cpu_list(text: &str) -> Option<Vec<u32>> {
    let mut cpus = Vec::new();
    for range in text.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(first.parse::<u32>().ok()?..=last.parse().ok()?);
    }
    Some(cpus)
}

#[cfg(test)]
mod tests {
    #[test]
    fn cpu_list_may_have_ranges_and_gaps() {
        assert_eq!(super::parse_cpu_list("0-2,5,8-9\n"), Some(vec![0, 1, 2, 5, 8, 9]));
        assert_eq!(super::parse_cpu_list("\n"), None);
    }
}

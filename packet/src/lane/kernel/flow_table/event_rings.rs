//! Reads the per-CPU rings of flow events (`packet/bpf/events.h`), and merges them by time.
//!
//! A NIC delivers a connection's requests and replies to different CPUs, so its events are spread
//! over two rings. The engine must see a flow's creation before its changes. A CPU publishes an event
//! before it sends the packet on, so the event of the next packet has a later timestamp. Merging by
//! time therefore restores the order, provided that the earlier event is visible.
//!
//! The rings are examined twice for that reason. The first pass finds the newest timestamp, the
//! *horizon*. The second pass then sees every event that caused an event up to the horizon, and later
//! events wait for the next call.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once, OnceLock};

use super::background::spawn_background_thread;
use crate::lane::kernel::abi::{
    CpuFlowState, EventRing, FlowEvent, LARGE_EVENT_RING_LEN, SMALL_EVENT_RING_LEN,
};
use crate::lane::kernel::cpu_memory::CpuMemory;
use crate::lane::kernel::sys::{self, MappedArray};
use crate::prefetch::prefetch;

/// A CPU gets a large ring when this many of its events are waiting.
const BACKLOG_FOR_LARGE_RING: u64 = SMALL_EVENT_RING_LEN as u64 / 4;
/// The number of events that are prefetched ahead of the one being read, because another CPU has
/// usually written them.
const EVENT_PREFETCH_DISTANCE: u64 = 8;

/// The reading end of all CPUs' rings.
#[derive(Debug)]
pub(crate) struct EventRings {
    cpu_memory: Arc<CpuMemory>,
    large_ring_map: Arc<OwnedFd>,
    rings: Vec<CpuEventRing>,
    /// The timestamp of the next event and the position in `rings`, for each ring that has events.
    merge_queue: BinaryHeap<Reverse<(u64, usize)>>,
}

impl EventRings {
    /// Opens the small rings in `cpu_memory`. `large_events` is the BPF map for the large ones.
    pub(crate) fn new(cpu_memory: Arc<CpuMemory>, large_events: OwnedFd) -> EventRings {
        let large_ring_map = Arc::new(large_events);
        let mut rings =
            EventRings { cpu_memory, large_ring_map, rings: Vec::new(), merge_queue: BinaryHeap::new() };
        rings.open_rings_of_new_cpus();
        rings
    }

    fn open_rings_of_new_cpus(&mut self) {
        const RING_OFFSET: usize = offset_of!(CpuFlowState, ring);
        const EVENTS_OFFSET: usize = offset_of!(EventRing, events);
        if self.cpu_memory.flows.iter().count() == self.rings.len() {
            return;
        }
        for (cpu, memory) in self.cpu_memory.flows.iter() {
            if self.rings.iter().any(|ring| ring.large.cpu == cpu) {
                continue;
            }
            self.rings.push(CpuEventRing {
                header: memory.view(RING_OFFSET, EVENTS_OFFSET as u32 / 8),
                small: memory.view(RING_OFFSET + EVENTS_OFFSET, SMALL_EVENT_RING_LEN as u32),
                large: Arc::new(LargeRing {
                    outer_map: Arc::clone(&self.large_ring_map),
                    cpu,
                    allocation: Once::new(),
                    events: OnceLock::new(),
                }),
                is_large_requested: false,
                read: 0,
                required: 0,
                visible: 0,
                first_in_large_ring: u64::MAX,
            });
        }
    }

    /// Returns the CPUs that have a ring.
    pub(crate) fn cpus(&self) -> impl Iterator<Item = usize> {
        self.rings.iter().map(|ring| ring.large.cpu as usize)
    }

    /// Returns whether any CPU has unread events.
    pub(crate) fn has_events(&self) -> bool {
        self.rings.iter().any(|ring| ring.written() != ring.read)
    }

    /// Returns the timestamp of the oldest unread event.
    pub(crate) fn oldest_timestamp(&mut self) -> Option<u64> {
        let oldest = self.rings.iter_mut().filter_map(|ring| {
            ring.look_for_events();
            ring.next_timestamp(u64::MAX)
        });
        oldest.min()
    }

    /// Passes up to `most` events to `each`, oldest first and together with their CPU. Returns their
    /// number. If it is below `most`, all events from before the call have been read.
    pub(crate) fn drain(&mut self, most: usize, mut each: impl FnMut(usize, &FlowEvent)) -> usize {
        self.open_rings_of_new_cpus();
        let newest = self.rings.iter_mut().filter_map(|ring| {
            ring.look_for_events();
            ring.required = ring.visible;
            (ring.read < ring.visible).then(|| ring.timestamp(ring.visible - 1))
        });
        let Some(horizon) = newest.max() else { return 0 };
        self.merge_queue.clear();
        for (place, ring) in self.rings.iter_mut().enumerate() {
            ring.look_for_events();
            ring.grow_if_busy();
            self.merge_queue.extend(ring.next_timestamp(horizon).map(|at| Reverse((at, place))));
        }
        let mut count = 0;
        while count < most
            && let Some(mut oldest) = self.merge_queue.peek_mut()
        {
            let Reverse((_, place)) = *oldest;
            let ring = &mut self.rings[place];
            if let Some(event) = ring.take_event() {
                each(ring.large.cpu as usize, &event);
                count += 1;
            }
            match ring.next_timestamp(horizon) {
                Some(at) => *oldest = Reverse((at, place)),
                None => drop(PeekMut::pop(oldest)),
            }
        }
        self.rings.iter().for_each(CpuEventRing::release_events);
        count
    }

    /// Makes room for `events` unread events on each CPU, and blocks while that takes an allocation.
    pub(crate) fn reserve(&self, events: u64) {
        if events >= BACKLOG_FOR_LARGE_RING {
            self.rings.iter().for_each(|ring| ring.large.allocate_once());
        }
    }
}

#[derive(Debug)]
struct CpuEventRing {
    /// The words of the [`EventRing`] in front of its events.
    header: MappedArray<u64>,
    small: MappedArray<FlowEvent>,
    large: Arc<LargeRing>,
    is_large_requested: bool,
    /// The number of events that have been read.
    read: u64,
    /// The number of events that had been written at the first pass over the rings.
    required: u64,
    /// The number of events that had been written at the latest pass.
    visible: u64,
    /// The number of the first event in the large ring, or `u64::MAX` if the CPU does not use it.
    first_in_large_ring: u64,
}

impl CpuEventRing {
    fn header_word(&self, offset: usize) -> &AtomicU64 {
        self.header.word_at(offset as u32 / 8, 0).expect("the header must contain all counters of the ring")
    }

    fn written(&self) -> u64 {
        self.header_word(offset_of!(EventRing, written)).load(Ordering::SeqCst)
    }

    fn look_for_events(&mut self) {
        self.visible = self.written();
        let first = self.header_word(offset_of!(EventRing, first_in_large_ring)).load(Ordering::Relaxed);
        self.first_in_large_ring = first.wrapping_sub(1);
    }

    /// Returns the array and the position of the event `number`.
    #[inline]
    fn locate(&self, number: u64) -> (&MappedArray<FlowEvent>, u32) {
        match self.large.events.get().filter(|_| number >= self.first_in_large_ring) {
            Some(large) => (large, (number % LARGE_EVENT_RING_LEN as u64) as u32),
            None => (&self.small, (number % SMALL_EVENT_RING_LEN as u64) as u32),
        }
    }

    #[inline]
    fn timestamp(&self, number: u64) -> u64 {
        let (events, at) = self.locate(number);
        events.word_at(at, offset_of!(FlowEvent, now)).map_or(0, |word| word.load(Ordering::Relaxed))
    }

    /// Returns the timestamp of the next event, unless there is none or it has to wait.
    #[inline]
    fn next_timestamp(&self, horizon: u64) -> Option<u64> {
        let at = (self.read < self.visible).then(|| self.timestamp(self.read))?;
        (at <= horizon || self.read < self.required).then_some(at)
    }

    #[inline]
    fn take_event(&mut self) -> Option<FlowEvent> {
        let number = self.read;
        self.read += 1;
        if number + EVENT_PREFETCH_DISTANCE < self.visible {
            let (events, at) = self.locate(number + EVENT_PREFETCH_DISTANCE);
            events.entry_words(at).into_iter().for_each(prefetch);
        }
        let (events, at) = self.locate(number);
        events.read(at)
    }

    /// Lets the CPU overwrite the events that have been read.
    fn release_events(&self) {
        let read = self.header_word(offset_of!(EventRing, read));
        if read.load(Ordering::Relaxed) != self.read {
            read.store(self.read, Ordering::Release);
        }
    }

    fn grow_if_busy(&mut self) {
        if !self.is_large_requested && self.visible - self.read >= BACKLOG_FOR_LARGE_RING {
            let large = Arc::clone(&self.large);
            let allocate = move || {
                large.allocate_once();
                Ok(())
            };
            self.is_large_requested = spawn_background_thread(allocate).is_ok();
        }
    }
}

/// The large ring of one CPU, which is allocated on demand.
#[derive(Debug)]
struct LargeRing {
    outer_map: Arc<OwnedFd>,
    cpu: u32,
    allocation: Once,
    events: OnceLock<MappedArray<FlowEvent>>,
}

impl LargeRing {
    fn allocate_once(&self) {
        self.allocation.call_once(|| {
            if let Err(error) = self.allocate() {
                tracing::warn!(%error, cpu = self.cpu, "failed to enlarge the ring of flow events: bursts of new connections \
                     take the slow path through user space; check whether the machine is low on memory");
            }
        });
    }

    fn allocate(&self) -> io::Result<()> {
        let len = LARGE_EVENT_RING_LEN as u32;
        let map =
            sys::create_map::<u32, FlowEvent>("large_events", sys::TYPE_ARRAY, len, sys::FLAG_MMAPABLE)?;
        let events = MappedArray::new(map.as_fd(), len)?;
        // The reader must know the ring before the CPU can write to it.
        self.events.get_or_init(|| events);
        sys::insert_inner_map(&self.outer_map, self.cpu, &map)
    }
}

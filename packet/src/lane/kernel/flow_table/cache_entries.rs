//! The user-space side of the flow cache, a compact cache in front of the eBPF flow table
//! (`packet/bpf/shortcut.h`). The eBPF program adds and uses the cache entries. User space sizes
//! the cache, and invalidates the entries of flows that it changes.

use std::sync::atomic::{AtomicU64, Ordering};

use super::table::{FlowTable, FlowTableState, address_to_le_words};
use crate::lane::kernel::abi::{
    self, CACHE_ENTRY_KEY_SHIFT, CACHE_LINES_PER_BLOCK, FLOW_HASH_KEY_COUNT, FlowTableRecord, NOBODY, Plain,
    ShortcutLine,
};
use crate::time::BootTime;

/// Must match `CACHE_KEY_MULTIPLIER` in `packet/bpf/shortcut.h`.
const CACHE_KEY_MULTIPLIER: u64 = 0x3c6e_f372_fe94_f82b;

impl FlowTable {
    /// Resizes the flow cache to suit its occupancy. Returns whether the size changed.
    pub(crate) fn resize_flow_cache(&self) -> bool {
        let mut inner = self.lock_state();
        let (now, blocks) = (BootTime::now(), inner.flow_pool_blocks.len() as u32);
        let sample = inner.flow_cache_size.cache_lines_to_sample(now);
        let (taken, lines) = inner.count_valid_cache_entries(sample, now);
        let resized = inner.flow_cache_size.resize_for_occupancy(taken, lines, blocks, now);
        if resized {
            self.publish_index_and_cache_size(&inner);
        }
        resized
    }

    /// Returns the number of valid flow cache entries.
    pub(crate) fn count_flow_cache_entries(&self) -> usize {
        let inner = self.lock_state();
        inner.count_valid_cache_entries(0..inner.flow_cache_size.cache_line_count, BootTime::now()).0
    }
}

impl FlowTableState {
    /// Returns the number of valid flow cache entries in the given cache lines, and the number of
    /// lines examined.
    fn count_valid_cache_entries(&self, lines: impl Iterator<Item = u32>, now: BootTime) -> (usize, usize) {
        let age = abi::encode_flow_cache_size(0, self.flow_cache_size.generation) >> 32;
        let line = |at: u32| {
            self.flow_pool_blocks
                .get((at / CACHE_LINES_PER_BLOCK) as usize)?
                .flow_cache_lines
                .read(at % CACHE_LINES_PER_BLOCK)
        };
        let taken = lines.filter_map(line).map(|line| {
            let counts = now.0 < line.until && (line.until ^ age) & abi::CACHE_GENERATION_MASK == 0;
            if counts { line.shortcuts.iter().filter(|shortcut| **shortcut != 0).count() } else { 0 }
        });
        taken.fold((0, 0), |(taken, lines), more| (taken + more, lines + 1))
    }

    /// Removes the cache entry of a flow that was changed or removed. If the same client address
    /// and port have entries for other services, those entries may be removed too.
    pub(crate) fn remove_flow_cache_entry(&self, flow: &FlowTableRecord) {
        if flow.service == NOBODY {
            return;
        }
        let (line, key) = self.flow_cache_line_and_key(flow);
        let is_of_flow =
            |shortcut: &&AtomicU64| shortcut.load(Ordering::SeqCst) >> CACHE_ENTRY_KEY_SHIFT == key;
        for shortcut in line.iter().skip(1).filter(is_of_flow) {
            // This can race with an insertion and remove another flow's new entry. The eBPF program
            // adds that entry again on the flow's next cache miss.
            shortcut.store(0, Ordering::SeqCst);
        }
    }

    /// Returns the words of the cache line that may hold a flow's entry, and the key bits of that entry.
    pub(super) fn flow_cache_line_and_key(&self, flow: &FlowTableRecord) -> (&[AtomicU64], u64) {
        let (hash, key) = flow_cache_key(&self.hash_secrets, flow);
        let line = crate::hash::scale_to_range(hash, self.flow_cache_size.cache_line_count);
        let block = self.flow_pool_blocks.get((line / CACHE_LINES_PER_BLOCK) as usize);
        let line = block.and_then(|block| block.flow_cache_lines.entry_words(line % CACHE_LINES_PER_BLOCK));
        (line.unwrap_or(&[]), key)
    }

    /// Empties the flow cache. The eBPF program must not be running.
    pub(crate) fn clear_flow_cache(&self) {
        for block in &self.flow_pool_blocks {
            for line in 0..block.flow_cache_lines.len() {
                block.flow_cache_lines.write(line, &ShortcutLine::zeroed());
            }
        }
    }
}

/// Returns the hash that selects a flow's cache line, and the key bits of its entry. Mirrors
/// `shortcut_key()` in the eBPF program, without the service tag.
fn flow_cache_key(secrets: &[u64; FLOW_HASH_KEY_COUNT], flow: &FlowTableRecord) -> (u32, u64) {
    let client = address_to_le_words(flow.client);
    let port = u32::from(u16::from_le_bytes(flow.client_port));
    let sum = |secrets: &[u64]| {
        let words = client.into_iter().chain([port]);
        words.zip(secrets).fold(0u64, |sum, (w, s)| sum.wrapping_add(s.wrapping_mul(u64::from(w)))) >> 32
    };
    let key = if client[..3] == [0, 0, 0xffff_u32.swap_bytes()] {
        u64::from(port) << 32 | u64::from(client[3])
    } else {
        sum(&secrets[..5]) << 16 | sum(&secrets[5..10]) & 0xffff
    };
    let key = (key << 16).wrapping_mul(CACHE_KEY_MULTIPLIER);
    ((key >> 32) as u32, key << (CACHE_ENTRY_KEY_SHIFT - 16) >> CACHE_ENTRY_KEY_SHIFT)
}

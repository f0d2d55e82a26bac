//! The steps with which one store gets the blocks that another has: checksums of the files, a list of the blocks in
//! the files that differ, and the missing blocks. The same steps deliver the newest sample and fill a new node.

use std::collections::BTreeMap;

use komainu_proto::cluster::SeriesBlock;

use super::layout::{BlockKey, Table};
use super::store::SeriesStore;

/// A response ends with the block that exceeds this size.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

fn to_message(key: BlockKey, weight: u64) -> SeriesBlock {
    SeriesBlock {
        table: key.table.number(),
        origin: key.origin,
        start_ms: key.start_ms,
        weight,
        payload: Vec::new(),
    }
}

fn key_of(block: &SeriesBlock) -> Option<BlockKey> {
    Some(BlockKey::at(Table::from_number(block.table)?, block.origin, block.start_ms))
}

/// Returns a checksum of the list of blocks in each file.
pub fn checksums(store: &SeriesStore) -> Vec<SeriesBlock> {
    let blocks: Vec<(BlockKey, u64)> = store.all_blocks().collect();
    let mut all = Vec::new();
    for of_file in blocks.chunk_by(|a, b| a.0.segment() == b.0.segment()) {
        let mut hasher = crc32fast::Hasher::new();
        for (key, weight) in of_file {
            hasher.update(&key.start_ms.to_be_bytes());
            hasher.update(&weight.to_be_bytes());
        }
        all.push(to_message(of_file[0].0.segment(), hasher.finalize().into()));
    }
    all
}

/// Lists the blocks of the files whose checksums differ from `theirs`.
pub fn list_differing(store: &SeriesStore, theirs: &[SeriesBlock], now_ms: u64) -> Vec<SeriesBlock> {
    let theirs: BTreeMap<BlockKey, u64> =
        theirs.iter().filter_map(|file| Some((key_of(file)?, file.weight))).collect();
    let mut listed = Vec::new();
    for file in checksums(store) {
        let Some(first) = key_of(&file).filter(|key| theirs.get(key) != Some(&file.weight)) else { continue };
        let since_ms = first.start_ms.max(store.kept_since_ms(first.table, now_ms));
        let blocks = store.blocks(
            first.table,
            first.origin,
            since_ms..first.start_ms.saturating_add(first.table.segment_ms()),
        );
        listed.extend(blocks.into_iter().map(|(key, weight)| to_message(key, weight)));
    }
    listed
}

/// Selects the blocks to copy. Coarse blocks come first, so that an interrupted copy already has the totals, and so
/// that no sum is written from a part of its blocks.
pub fn select_wanted(store: &SeriesStore, mut listed: Vec<SeriesBlock>, now_ms: u64) -> Vec<SeriesBlock> {
    listed.retain(|block| key_of(block).is_some_and(|key| store.wants(key, block.weight, now_ms)));
    listed.sort_by_key(|block| {
        std::cmp::Reverse(key_of(block).map(|key| (key.table.interval_ms(), key.start_ms)))
    });
    listed
}

/// Returns the first of the requested blocks. A block that is missing has the weight 0.
pub fn read_blocks(store: &mut SeriesStore, requested: Vec<SeriesBlock>) -> Vec<SeriesBlock> {
    let mut blocks = Vec::new();
    let mut size = 0;
    for mut block in requested {
        let key = key_of(&block);
        block.payload = key.and_then(|key| store.read(key)).unwrap_or_default();
        block.weight = key.map_or(0, |key| store.weight(key));
        size += block.payload.len();
        blocks.push(block);
        if size > MAX_RESPONSE_BYTES {
            break;
        }
    }
    blocks
}

/// Stores the blocks that another node has sent.
pub fn write_blocks(store: &mut SeriesStore, blocks: Vec<SeriesBlock>) {
    for block in blocks {
        if let Some(key) = key_of(&block) {
            store.write(key, block.weight, block.payload);
        }
    }
}

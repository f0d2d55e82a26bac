//! The format of a file: a sequence of blocks, each with a marker and a checksum. Damage costs only the blocks that it
//! touches, because the reader continues at the next marker.

use super::layout::{BlockKey, EVICTION_ORDER};

const MARKER: &[u8; 4] = b"KTS1";
/// The marker, the checksum of all that follows, the payload's length, the start time and the weight.
pub(super) const HEADER_LEN: usize = 28;

/// A block in a file.
pub(super) struct Frame<'a> {
    pub(super) start_ms: u64,
    pub(super) weight: u64,
    pub(super) payload: &'a [u8],
}

impl Frame<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let len = (self.payload.len() as u32).to_be_bytes();
        let checked =
            [&len[..], &self.start_ms.to_be_bytes(), &self.weight.to_be_bytes(), self.payload].concat();
        [MARKER, &crc32fast::hash(&checked).to_be_bytes(), &checked[..]].concat()
    }

    /// Returns the block at the start of `bytes`, if it is intact.
    pub(super) fn decode(bytes: &[u8]) -> Option<Frame<'_>> {
        let (checksum, checked) = bytes.strip_prefix(MARKER)?.split_first_chunk()?;
        let (len, rest) = checked.split_first_chunk()?;
        let (start_ms, rest) = rest.split_first_chunk()?;
        let (weight, rest) = rest.split_first_chunk()?;
        let (payload, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        let is_intact =
            crc32fast::hash(&checked[..checked.len() - rest.len()]) == u32::from_be_bytes(*checksum);
        is_intact.then(|| Frame {
            start_ms: u64::from_be_bytes(*start_ms),
            weight: u64::from_be_bytes(*weight),
            payload,
        })
    }
}

/// Returns the intact blocks of a file with their offsets.
pub(super) fn scan(file: &[u8]) -> Vec<(u64, Frame<'_>)> {
    let mut frames = Vec::new();
    let mut offset = 0;
    while offset < file.len() {
        let Some(frame) = Frame::decode(&file[offset..]) else {
            offset += 1;
            continue;
        };
        let len = HEADER_LEN + frame.payload.len();
        frames.push((offset as u64, frame));
        offset += len;
    }
    frames
}

/// Returns `TABLE.ORIGIN.START`, with the start in Unix seconds.
pub(super) fn file_name(segment: BlockKey) -> String {
    format!("{}.{}.{}", segment.table.name(), segment.origin, segment.start_ms / 1000)
}

pub(super) fn parse_file_name(name: &str) -> Option<BlockKey> {
    let (table, rest) = name.split_once('.')?;
    let (origin, start) = rest.split_once('.')?;
    let table = EVICTION_ORDER.into_iter().find(|known| known.name() == table)?;
    let start_ms = start.parse::<u64>().ok()?.checked_mul(1000)?;
    let segment = BlockKey { table, origin: origin.parse().ok()?, start_ms }.segment();
    (file_name(segment) == name).then_some(segment)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::row::decode_block;

    #[test]
    fn golden_file_of_format_11_keeps_its_figures() {
        let file = include_bytes!("../../../../tests/golden/v11/services-10s.1.1798893000");
        let mut rows = Vec::new();
        for (_, frame) in scan(file) {
            let collect = |key: &str, row: &crate::series::row::Row| {
                rows.push((key.to_owned(), row.connections, row.bytes, row.response_times.0.iter().sum()));
            };
            decode_block(frame.payload, frame.start_ms, "", collect).unwrap();
        }
        let expected = [(0, 0, 0u64), (49, 7840, 49), (169, 27_040, 170)];
        assert_eq!(
            rows,
            expected.map(|(requests, bytes, times)| ("group1".to_owned(), requests, bytes, times))
        );
        assert!(parse_file_name("services-10s.1.1798893000").is_some());
    }
}

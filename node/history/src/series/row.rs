//! The figures of one service or backend in one interval, and the encoding of a block of such rows.

use std::collections::BTreeMap;

use komainu_diagnosis::traffic::response_times::{BUCKET_COUNT, ResponseTimeHistogram};
use prost::encoding::encode_varint;

use super::layout::{MINUTE_MS, round_down};

/// Rows by their keys.
pub type Rows = BTreeMap<String, Row>;
const FIELD_COUNT: usize = 12;

/// Figures that can be added up over time and over balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    /// New connections, or requests in mode `http`.
    pub connections: u64,
    pub bytes: u64,
    /// Responses with a 5xx status.
    pub errors: u64,
    /// Connections that reached no backend, outside mode `http`.
    pub failed_connections: u64,
    /// How long a service failed its probes, or a backend was down.
    pub unavailable_ms: u64,
    /// The open connections multiplied by the time.
    pub open_seconds: u64,
    /// The queued requests multiplied by the time.
    pub queued_seconds: u64,
    /// The start of the first interval with this row, or 0 in an empty sum.
    pub first_ms: u64,
    /// The bucket of the highest 95th percentile of any minute, and the start of the first such minute.
    pub peak: Option<(usize, u64)>,
    pub response_times: ResponseTimeHistogram,
}

impl Row {
    /// Adds the figures of another interval, balancer or backend.
    pub fn add(&mut self, other: &Row) {
        self.connections = self.connections.saturating_add(other.connections);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.errors = self.errors.saturating_add(other.errors);
        self.failed_connections = self.failed_connections.saturating_add(other.failed_connections);
        self.unavailable_ms = self.unavailable_ms.saturating_add(other.unavailable_ms);
        self.open_seconds = self.open_seconds.saturating_add(other.open_seconds);
        self.queued_seconds = self.queued_seconds.saturating_add(other.queued_seconds);
        if self.first_ms == 0 || (1..self.first_ms).contains(&other.first_ms) {
            self.first_ms = other.first_ms;
        }
        let peaks = self.peak.into_iter().chain(other.peak);
        self.peak = peaks.max_by_key(|(bucket, at_ms)| (*bucket, std::cmp::Reverse(*at_ms)));
        self.response_times.add(&other.response_times);
    }

    /// Makes the row its own peak. It must cover at most the minute around `at_ms`.
    pub fn reset_peak(&mut self, at_ms: u64) {
        self.peak =
            self.response_times.percentile_bucket(95).map(|bucket| (bucket, round_down(at_ms, MINUTE_MS)));
    }

    /// Writes a bit mask of the fields that are not 0, those fields, and the counts of the buckets.
    fn encode(&self, start_ms: u64, out: &mut Vec<u8>) {
        let counts = &self.response_times.0;
        let first_bucket = counts.iter().position(|count| *count > 0).unwrap_or(counts.len());
        let fields: [u64; FIELD_COUNT] = [
            self.connections,
            self.bytes,
            first_bucket as u64,
            (counts.len() - first_bucket) as u64,
            self.peak.map_or(0, |(bucket, _)| bucket as u64 + 1),
            self.peak.map_or(0, |(_, at_ms)| at_ms.saturating_sub(start_ms) / MINUTE_MS),
            self.open_seconds,
            self.errors,
            self.failed_connections,
            self.unavailable_ms,
            self.queued_seconds,
            self.first_ms.saturating_sub(start_ms) / 1000,
        ];
        let mask = fields.iter().rev().fold(0, |mask, field| mask << 1 | u64::from(*field > 0));
        encode_varint(mask, out);
        for number in fields.iter().filter(|field| **field > 0).chain(&counts[first_bucket..]) {
            encode_varint(*number, out);
        }
    }

    /// Replaces this row, and reuses its memory. Bytes after the buckets are left to later releases.
    fn decode(&mut self, start_ms: u64, mut bytes: &[u8]) -> Option<()> {
        let mask = take_varint(&mut bytes)?;
        let mut fields = [0; FIELD_COUNT];
        for (index, field) in fields.iter_mut().enumerate() {
            if mask >> index & 1 == 1 {
                *field = take_varint(&mut bytes)?;
            }
        }
        let [
            connections,
            byte_count,
            first_bucket,
            buckets,
            peak,
            peak_minute,
            open_seconds,
            errors,
            failed_connections,
            unavailable_ms,
            queued_seconds,
            first_second,
        ] = fields;
        let len = first_bucket.checked_add(buckets).filter(|len| *len <= BUCKET_COUNT as u64)?;
        let mut counts = std::mem::take(&mut self.response_times.0);
        counts.clear();
        counts.resize(len as usize, 0);
        for count in &mut counts[first_bucket as usize..] {
            *count = take_varint(&mut bytes)?;
        }
        let peak_at_ms = round_down(start_ms, MINUTE_MS).checked_add(peak_minute.checked_mul(MINUTE_MS)?)?;
        *self = Row {
            connections,
            bytes: byte_count,
            errors,
            failed_connections,
            unavailable_ms,
            open_seconds,
            queued_seconds,
            first_ms: start_ms.checked_add(first_second.checked_mul(1000)?)?,
            peak: peak.checked_sub(1).map(|bucket| (bucket as usize, peak_at_ms)),
            response_times: ResponseTimeHistogram(counts),
        };
        Some(())
    }
}

/// Adds a row to the sum with the same key.
pub fn add_row(rows: &mut Rows, key: &str, row: &Row) {
    match rows.get_mut(key) {
        Some(sum) => sum.add(row),
        None => _ = rows.insert(key.to_owned(), row.clone()),
    }
}

/// Encodes the rows of the block that begins at `start_ms`. A key omits what it shares with the previous one.
pub fn encode_block(rows: &Rows, start_ms: u64) -> Vec<u8> {
    let mut out = Vec::new();
    let mut encoded = Vec::new();
    let mut previous = "";
    for (key, row) in rows {
        let shared = key.bytes().zip(previous.bytes()).take_while(|(a, b)| a == b).count();
        encoded.clear();
        row.encode(start_ms, &mut encoded);
        encode_varint(shared as u64, &mut out);
        for part in [&key.as_bytes()[shared..], &encoded] {
            encode_varint(part.len() as u64, &mut out);
            out.extend_from_slice(part);
        }
        previous = key;
    }
    out
}

/// Passes the rows whose keys begin with `prefix` to `visit`. Returns `None` if the block is malformed.
pub fn decode_block(
    mut bytes: &[u8],
    start_ms: u64,
    prefix: &str,
    mut visit: impl FnMut(&str, &Row),
) -> Option<()> {
    let mut key: Vec<u8> = Vec::new();
    let mut row = Row::default();
    while !bytes.is_empty() {
        key.truncate(take_varint(&mut bytes)? as usize);
        key.extend_from_slice(take_part(&mut bytes)?);
        let encoded = take_part(&mut bytes)?;
        if key.starts_with(prefix.as_bytes()) {
            row.decode(start_ms, encoded)?;
            visit(std::str::from_utf8(&key).ok()?, &row);
        } else if key.as_slice() > prefix.as_bytes() {
            break;
        }
    }
    Some(())
}

fn take_part<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_varint(bytes)? as usize;
    bytes.split_off(..len)
}

/// A long report reads millions of numbers, and prost's decoder is slow when it is optimised for size.
#[inline]
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value: u64 = 0;
    let mut shift: u32 = 0;
    loop {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(value);
        }
        shift += 7;
    }
}

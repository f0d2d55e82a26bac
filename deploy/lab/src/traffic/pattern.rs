//! A reproducible byte sequence that is used as the content of downloads, so that the client can
//! verify them.

use std::sync::OnceLock;

/// Length of the repeating block. It is prime, so that a lost, duplicated or reordered segment of
/// any common size is detected.
const PATTERN_BLOCK_LEN: usize = 1_048_573;

fn pattern_block() -> &'static [u8] {
    static CACHED_PATTERN_BLOCK: OnceLock<Vec<u8>> = OnceLock::new();
    CACHED_PATTERN_BLOCK.get_or_init(|| {
        // xorshift64 (Marsaglia 2003): any fixed sequence without a short period will do.
        let mut x = 0x9e37_79b9_7f4a_7c15_u64;
        (0..PATTERN_BLOCK_LEN)
            .map(|_| {
                x ^= x << 13;
                x ^= x >> 7;
                x ^= x << 17;
                (x >> 24) as u8
            })
            .collect()
    })
}

/// Returns up to `limit` bytes of the pattern, starting at `offset`. The result is empty only if
/// `limit` is 0.
pub fn pattern_bytes_at_offset(offset: u64, limit: u64) -> &'static [u8] {
    let start = (offset % PATTERN_BLOCK_LEN as u64) as usize;
    let rest = &pattern_block()[start..];
    &rest[..rest.len().min(usize::try_from(limit).unwrap_or(usize::MAX))]
}

/// Compares `data` with the pattern starting at `offset`, and returns the offset of the first byte
/// that differs.
pub fn find_mismatch(offset: u64, data: &[u8]) -> Option<u64> {
    let mut done = 0;
    while done < data.len() {
        let want = pattern_bytes_at_offset(offset + done as u64, (data.len() - done) as u64);
        let got = &data[done..done + want.len()];
        if want != got {
            let first = want.iter().zip(got).position(|(a, b)| a != b).unwrap_or_default();
            return Some(offset + (done + first) as u64);
        }
        done += want.len();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_detects_changed_and_shifted_data() {
        let offset = PATTERN_BLOCK_LEN as u64 * 3 - 10;
        let mut copy = Vec::new();
        while copy.len() < 5000 {
            copy.extend_from_slice(pattern_bytes_at_offset(
                offset + copy.len() as u64,
                5000 - copy.len() as u64,
            ));
        }
        assert_eq!(find_mismatch(offset, &copy), None);
        assert_eq!(find_mismatch(offset + 1448, &copy), Some(offset + 1448));
        copy[4000] ^= 1;
        assert_eq!(find_mismatch(offset, &copy), Some(offset + 4000));
    }
}

//! Maps a port to the smallest range that contains it. Port ranges may be nested.

use std::cmp::Reverse;

/// An inclusive range of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortRange {
    pub(crate) first: u16,
    pub(crate) last: u16,
}

/// Maps ports to values. Nested ranges are flattened into sorted, non-overlapping pieces; there are
/// fewer than twice as many pieces as ranges.
#[derive(Clone, Debug)]
pub(crate) struct PortRanges<T>(Box<[(PortRange, T)]>);

/// A port range that is being split into non-overlapping pieces. The ports below
/// `first_uncovered_port` are already in the output.
struct RangeBeingFlattened<T> {
    range: PortRange,
    value: T,
    first_uncovered_port: u32,
}

impl<T: Copy> PortRanges<T> {
    /// Flattens `ranges`. Any two ranges must be disjoint or nested. Nesting is allowed only if
    /// `may_nest(outer, inner)` returns true.
    ///
    /// # Errors
    /// Returns the values of two ranges that are equal, overlap partially, or must not be nested.
    pub(crate) fn new(
        mut ranges: Vec<(PortRange, T)>,
        may_nest: impl Fn(T, T) -> bool,
    ) -> Result<PortRanges<T>, (T, T)> {
        ranges.sort_by_key(|(range, _)| (range.first, Reverse(range.last)));
        let (mut pieces, mut open): (Vec<(PortRange, T)>, Vec<RangeBeingFlattened<T>>) =
            (Vec::new(), Vec::new());
        for (range, value) in ranges {
            finish_ranges_ending_before(&mut open, &mut pieces, u32::from(range.first));
            if let Some(outer) = open.last() {
                if outer.range == range || outer.range.last < range.last || !may_nest(outer.value, value) {
                    return Err((outer.value, value));
                }
                append_remaining_ports_of_range(&mut pieces, outer, u32::from(range.first));
            }
            open.push(RangeBeingFlattened { range, value, first_uncovered_port: u32::from(range.first) });
        }
        finish_ranges_ending_before(&mut open, &mut pieces, u32::from(u16::MAX) + 1);
        Ok(PortRanges(pieces.into()))
    }

    /// Returns the value of the smallest range that contains `port`.
    pub(crate) fn find(&self, port: u16) -> Option<T> {
        let at = self.0.partition_point(|(range, _)| range.last < port);
        self.0.get(at).filter(|(range, _)| range.first <= port).map(|(_, value)| *value)
    }

    /// Returns the non-overlapping port ranges in ascending order.
    pub(crate) fn flattened_ranges(&self) -> &[(PortRange, T)] {
        &self.0
    }
}

/// Pops the ranges that end before `port` from the stack `open`, and appends their remaining ports
/// to `pieces`.
fn finish_ranges_ending_before<T: Copy>(
    open: &mut Vec<RangeBeingFlattened<T>>,
    pieces: &mut Vec<(PortRange, T)>,
    port: u32,
) {
    while let Some(inner) = open.pop_if(|open| u32::from(open.range.last) < port) {
        let end = u32::from(inner.range.last) + 1;
        append_remaining_ports_of_range(pieces, &inner, end);
        if let Some(outer) = open.last_mut() {
            outer.first_uncovered_port = end;
        }
    }
}

/// Appends the remaining ports of the range `open` to `pieces`. It stops before the port `end`.
fn append_remaining_ports_of_range<T: Copy>(
    pieces: &mut Vec<(PortRange, T)>,
    open: &RangeBeingFlattened<T>,
    end: u32,
) {
    if open.first_uncovered_port < end {
        pieces.push((
            PortRange { first: open.first_uncovered_port as u16, last: (end - 1) as u16 },
            open.value,
        ));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn test_port_range(first: u16, last: u16) -> PortRange {
        PortRange { first, last }
    }

    #[test]
    fn smallest_nested_range_wins() {
        let all = [
            (test_port_range(1, u16::MAX), 'a'),
            (test_port_range(100, 199), 'b'),
            (test_port_range(100, 149), 'c'),
            (test_port_range(u16::MAX - 1, u16::MAX), 'd'),
        ];
        let ranges = PortRanges::new(all.to_vec(), |_, _| true).unwrap();
        for (port, value) in [
            (1, 'a'),
            (99, 'a'),
            (100, 'c'),
            (149, 'c'),
            (150, 'b'),
            (199, 'b'),
            (200, 'a'),
            (65533, 'a'),
            (65534, 'd'),
            (65535, 'd'),
        ] {
            assert_eq!(ranges.find(port), Some(value), "{port}");
        }
        assert_eq!(ranges.find(0), None);
    }

    #[test]
    fn equal_and_partly_overlapping_ranges_are_rejected() {
        for (a, b) in [((5, 9), (5, 9)), ((5, 9), (9, 12)), ((5, 9), (1, 5))] {
            let ranges = vec![(test_port_range(a.0, a.1), 0), (test_port_range(b.0, b.1), 1)];
            assert!(PortRanges::new(ranges, |_, _| true).is_err(), "{a:?} {b:?}");
        }
        let nested = || vec![(test_port_range(1, 100), 0), (test_port_range(7, 8), 1)];
        assert_eq!(PortRanges::new(nested(), |_, _| false).unwrap_err(), (0, 1));
        assert!(PortRanges::new(nested(), |_, _| true).is_ok());
    }

    proptest! {
        #[test]
        fn every_port_belongs_to_the_smallest_range_that_has_it(
            ranges in prop::collection::vec((0u16..60, 0u16..30), 0..12),
            ports in prop::collection::vec(0u16..100, 20),
        ) {
            let ranges: Vec<_> =
                ranges.iter().enumerate().map(|(n, (first, more))| (test_port_range(*first, first + more), n)).collect();
            let Ok(found) = PortRanges::new(ranges.clone(), |_, _| true) else { return Ok(()) };
            prop_assert!(found.flattened_ranges().len() < 2 * ranges.len().max(1));
            prop_assert!(found.flattened_ranges().windows(2).all(|w| w[0].0.last < w[1].0.first));
            for port in ports {
                let has = ranges.iter().filter(|(r, _)| (r.first..=r.last).contains(&port));
                let smallest = has.min_by_key(|(r, _)| r.last - r.first).map(|(_, n)| *n);
                prop_assert_eq!(found.find(port), smallest);
            }
        }
    }
}

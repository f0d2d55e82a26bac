//! The weighted Maglev lookup table (Eisenbud et al., "Maglev: A Fast and Reliable Software Network
//! Load Balancer", NSDI 2016, §3.4).
//!
//! Each backend has its own permutation of the slots, derived from its ID and the seed. Backends
//! take turns claiming the first free slot of their permutation. Weights set the frequency of
//! turns: a backend with the highest weight has a turn in every round, and one with half that
//! weight in every second round. Every backend with a non-zero weight has a turn in the first
//! round, so it always gets at least one slot.
//!
//! # Determinism
//! The table depends only on its size, the seed, and the set of IDs with non-zero weights. List
//! order, zero-weight backends and history have no effect. Every node therefore builds the same
//! table, and a base table that is rebuilt from the base weights equals the table that was
//! previously active.
//!
//! # Size
//! [`Maglev::size_for_backend_count`] selects a prime of at least 100 slots per weighted backend from a few
//! widely spaced sizes ([`TABLE_SIZES`]). Tables of different sizes have almost nothing in common,
//! so growing from 40 to 41 backends remaps nearly every slot once. Existing flows follow the base
//! table and are unaffected, but more flows must be tracked during the transition. Because the base
//! and current table may differ in size, they are compared by flow hash and never by slot number.

use crate::hash;

/// The Maglev table sizes. Each entry pairs a maximum number of backends with a prime number of
/// slots (at least 100 per backend). The sizes and the hash must never change, or a failover
/// between releases would move connections to other backends.
///
/// There are few sizes because each step remaps nearly all slots. The steps are at most a factor of
/// four because every packet reads a random slot, so smaller tables are faster. For 100 backends,
/// 16,381 slots (64 KiB in the eBPF map) save 8 ns per packet over 65,537, and updating a thousand
/// such services takes 0.39 s instead of 1.5 s. The last size covers
/// [`MAX_BACKENDS`](crate::plan::MAX_BACKENDS).
pub const TABLE_SIZES: [(usize, u32); 4] = [(40, 4093), (163, 16_381), (655, 65_537), (1000, 100_003)];

/// The value of a Maglev slot that has no backend.
const EMPTY_SLOT: u16 = u16::MAX;

/// A backend as input to the Maglev table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WeightedBackend {
    /// The backend's ID, from which its permutation is derived.
    pub id: u32,
    /// The backend's relative share of the slots. A weight of 0 gets no slots.
    pub weight: u32,
}

/// A Maglev lookup table, built from a list of backends (members). Each slot holds an index into
/// that list.
#[derive(Clone, PartialEq, Eq)]
pub struct Maglev {
    slots: Box<[u16]>,
}

impl Maglev {
    /// Builds the Maglev table for `members`.
    /// [`size_for_backend_count`](Self::size_for_backend_count) selects the table size from the
    /// number of members with non-zero weight.
    ///
    /// At most `u16::MAX` members are used. If two members have the same ID, the first one is used.
    pub fn new(seed: u32, members: &[WeightedBackend]) -> Maglev {
        let fill_states = members.iter().filter(|m| m.weight > 0).count();
        Maglev::with_size(Maglev::size_for_backend_count(fill_states), seed, members)
    }

    /// Builds a table of `size` slots, which should be one of [`TABLE_SIZES`]. Any other size is
    /// rounded up to the next prime.
    pub fn with_size(size: u32, seed: u32, members: &[WeightedBackend]) -> Maglev {
        let size = next_prime(size);
        let mut slots = vec![EMPTY_SLOT; size as usize].into_boxed_slice();
        let mut fill_states = initial_backend_fill_states(size, seed, members);
        let greatest = fill_states.iter().map(|t| t.weight).max().unwrap_or(0);
        for state in &mut fill_states {
            state.slot_claim_credit = greatest - state.weight;
        }
        let mut free = if fill_states.is_empty() { 0 } else { size };
        while free > 0 {
            for state in &mut fill_states {
                state.slot_claim_credit += state.weight;
                if state.slot_claim_credit < greatest {
                    continue;
                }
                state.slot_claim_credit -= greatest;
                // The step is coprime to the table size, so the loop visits every slot and finds a
                // free one.
                while slots[state.next_slot as usize] != EMPTY_SLOT {
                    state.advance(size);
                }
                slots[state.next_slot as usize] = state.backend_list_index;
                state.advance(size);
                free -= 1;
                if free == 0 {
                    break;
                }
            }
        }
        Maglev { slots }
    }

    /// Returns the table size for this number of backends with non-zero weight.
    pub fn size_for_backend_count(backends: usize) -> u32 {
        let largest = TABLE_SIZES[TABLE_SIZES.len() - 1].1;
        TABLE_SIZES.iter().find(|(most, _)| backends <= *most).map_or(largest, |(_, size)| *size)
    }

    /// Returns the number of slots in the Maglev table.
    pub fn size(&self) -> u32 {
        self.slots.len() as u32
    }

    /// Returns the Maglev slot that `hash` maps to.
    #[inline]
    pub fn slot_for_hash(&self, hash: u32) -> u32 {
        hash::scale_to_range(hash, self.slots.len() as u32)
    }

    /// Returns the index of the backend in `slot`, or `None` if the table is empty or `slot` is out
    /// of range.
    #[inline]
    pub fn backend_in_slot(&self, slot: u32) -> Option<u16> {
        self.slots.get(slot as usize).copied().filter(|&index| index != EMPTY_SLOT)
    }

    /// Returns the index of the backend that `hash` maps to, or `None` if the table is empty.
    #[inline]
    pub fn lookup(&self, hash: u32) -> Option<u16> {
        self.backend_in_slot(self.slot_for_hash(hash))
    }

    /// Returns whether the table has no backend, because all weights were 0.
    pub fn is_empty(&self) -> bool {
        self.backend_in_slot(0).is_none()
    }

    /// Returns how many Maglev slots each of the first `members` backends has, for display.
    pub fn slot_count_per_backend(&self, members: usize) -> Vec<u32> {
        let mut shares = vec![0; members];
        for &index in &self.slots {
            if let Some(share) = shares.get_mut(usize::from(index)) {
                *share += 1;
            }
        }
        shares
    }
}

impl std::fmt::Debug for Maglev {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Maglev({} slots)", self.slots.len())
    }
}

/// The state of one backend with a non-zero weight while the Maglev table is being filled.
struct BackendFillState {
    backend_list_index: u16,
    weight: u32,
    /// The backend's credit for claiming Maglev slots. Each round adds the backend's `weight` to
    /// the credit. Claiming a slot costs as much as the highest backend weight.
    slot_claim_credit: u32,
    /// The next Maglev slot in the backend's permutation.
    next_slot: u32,
    /// The step between consecutive Maglev slots of the backend's permutation.
    permutation_step: u32,
}

impl BackendFillState {
    fn advance(&mut self, size: u32) {
        self.next_slot += self.permutation_step;
        if self.next_slot >= size {
            self.next_slot -= size;
        }
    }
}

/// Returns the initial state for filling the Maglev table. It has one entry per backend with
/// non-zero weight, sorted by ID.
fn initial_backend_fill_states(size: u32, seed: u32, members: &[WeightedBackend]) -> Vec<BackendFillState> {
    // Cap the weights to prevent overflow. While the table is being filled, a backend's credit
    // stays below twice the highest weight.
    const MAX_WEIGHT: u32 = u32::MAX / 4;
    let mut chosen: Vec<(u32, BackendFillState)> = members
        .iter()
        .zip(0..EMPTY_SLOT)
        .filter(|(member, _)| member.weight > 0)
        .map(|(member, index)| {
            let next = hash::scale_to_range(hash::hash_words(&[member.id, 0], seed), size);
            let skip = hash::scale_to_range(hash::hash_words(&[member.id, 1], seed), size - 1) + 1;
            (
                member.id,
                BackendFillState {
                    backend_list_index: index,
                    weight: member.weight.min(MAX_WEIGHT),
                    slot_claim_credit: 0,
                    next_slot: next,
                    permutation_step: skip,
                },
            )
        })
        .collect();
    chosen.sort_by_key(|(id, _)| *id);
    chosen.dedup_by_key(|(id, _)| *id);
    // Each backend needs at least one Maglev slot.
    chosen.truncate(size as usize);
    chosen.into_iter().map(|(_, state)| state).collect()
}

/// Returns the smallest prime that is at least `n` and at least 3.
fn next_prime(n: u32) -> u32 {
    // The result is capped at the largest supported table size.
    let largest = TABLE_SIZES[TABLE_SIZES.len() - 1].1;
    (n.clamp(3, largest)..=largest)
        .find(|&n| (2..).take_while(|d| d * d <= n).all(|d| n % d != 0))
        .unwrap_or(largest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::MAX_BACKENDS;

    fn test_backends_with_weights(weights: impl IntoIterator<Item = u32>) -> Vec<WeightedBackend> {
        weights.into_iter().zip(1..).map(|(weight, id)| WeightedBackend { id, weight }).collect()
    }

    /// Returns the backend ID of each Maglev slot.
    fn backend_id_per_slot(table: &Maglev, members: &[WeightedBackend]) -> Vec<u32> {
        (0..table.size()).map(|slot| members[usize::from(table.backend_in_slot(slot).unwrap())].id).collect()
    }

    #[test]
    fn sizes_are_primes_of_at_least_a_hundred_slots_for_each_backend() {
        for (most, size) in TABLE_SIZES {
            assert_eq!(next_prime(size), size);
            assert!(size as usize >= 100 * most, "{size} for {most}");
        }
        assert!((0..=MAX_BACKENDS).all(|n| Maglev::size_for_backend_count(n) as usize >= 100 * n));
        // Each table size is at most about four times the previous one, because an oversized table
        // wastes CPU cache.
        assert!(TABLE_SIZES.windows(2).all(|steps| steps[1].1 / steps[0].1 <= 4));
    }

    #[test]
    fn table_is_empty_when_all_weights_are_zero() {
        for members in [test_backends_with_weights([]), test_backends_with_weights([0, 0])] {
            let table = Maglev::new(1, &members);
            assert!(table.is_empty());
            assert_eq!(table.lookup(0xffff_ffff), None);
        }
    }

    #[test]
    fn equal_weights_differ_by_at_most_one_slot() {
        for n in [1, 2, 3, 10, 40, 41, 163, 164, 200] {
            let members = test_backends_with_weights(vec![5; n]);
            let shares = Maglev::new(7, &members).slot_count_per_backend(n);
            let (least, most) = (shares.iter().min().unwrap(), shares.iter().max().unwrap());
            assert!(most - least <= 1, "{n} backends: {least}..{most}");
        }
    }

    #[test]
    fn the_smallest_weight_still_has_a_slot_and_weight_0_has_none() {
        let mut weights = vec![1000; 600];
        weights[10] = 1;
        weights[11] = 0;
        let members = test_backends_with_weights(weights);
        let shares = Maglev::new(7, &members).slot_count_per_backend(members.len());
        assert!(shares[10] >= 1);
        assert_eq!(shares[11], 0);
    }

    #[test]
    fn largest_maglev_table_has_no_empty_slots() {
        let members = test_backends_with_weights(vec![1; MAX_BACKENDS]);
        let table = Maglev::new(7, &members);
        assert_eq!(table.slot_count_per_backend(MAX_BACKENDS).iter().sum::<u32>(), table.size());
        assert!(!table.is_empty());
    }

    /// All nodes and releases must build the same table, so these values must never change.
    #[test]
    fn table_matches_the_known_answer() {
        let table = Maglev::with_size(13, 42, &test_backends_with_weights([1, 2, 3]));
        let slots: Vec<u16> = (0..13).map(|slot| table.backend_in_slot(slot).unwrap()).collect();
        assert_eq!(slots, EXPECTED_SLOTS);
    }

    const EXPECTED_SLOTS: [u16; 13] = [0, 0, 2, 2, 1, 2, 2, 2, 1, 1, 2, 0, 1];

    /// Removes one backend and measures how many Maglev slots of the other backends are reassigned.
    /// Figure 12 of the paper reports a few per cent.
    #[test]
    fn removing_a_backend_moves_few_other_slots() {
        for (n, limit) in [(3, 0.03), (10, 0.03), (40, 0.03), (100, 0.02), (600, 0.03)] {
            let before = test_backends_with_weights(vec![1; n]);
            let mut after = before.clone();
            after[n / 2].weight = 0;
            // Both tables have the same size, so that only the algorithm's disruption is measured.
            let size = Maglev::size_for_backend_count(n);
            let old = backend_id_per_slot(&Maglev::with_size(size, 3, &before), &before);
            let new = backend_id_per_slot(&Maglev::with_size(size, 3, &after), &after);
            let leaver = before[n / 2].id;
            let extra = old.iter().zip(&new).filter(|(a, b)| **a != leaver && a != b).count();
            let share = extra as f64 / f64::from(size);
            assert!(share < limit, "{n} backends: {share:.4} of the slots moved needlessly");
        }
    }

    proptest! {
        // Maglev bounds the disruption statistically, and a rare table exceeds any useful limit.
        // The cases are therefore the same in every run.
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::with_cases(48)
        })]

        #[test]
        fn slot_counts_are_proportional_to_backend_weights(weights in proptest::collection::vec(0u32..=100, 1..60), seed in any::<u32>()) {
            let members = test_backends_with_weights(weights.clone());
            let table = Maglev::new(seed, &members);
            let sum: u32 = weights.iter().sum();
            prop_assume!(sum > 0);
            for (weight, share) in weights.iter().zip(table.slot_count_per_backend(members.len())) {
                let ideal = f64::from(table.size()) * f64::from(*weight) / f64::from(sum);
                // Rounding causes an error of less than two slots: each backend gets at least one
                // slot, and the last round of filling the table is incomplete.
                prop_assert!((f64::from(share) - ideal).abs() <= 2.0 + ideal * 0.02,
                    "weight {} of {}: {} slots, ideal {:.1}", weight, sum, share, ideal);
            }
        }

        #[test]
        fn table_ignores_member_order_and_zero_weights(
            weights in proptest::collection::vec(0u32..=10, 1..50), seed in any::<u32>(), turn in any::<usize>(),
        ) {
            prop_assume!(weights.iter().any(|w| *w > 0));
            let listed = test_backends_with_weights(weights);
            let mut turned = listed.clone();
            turned.rotate_left(turn % listed.len());
            turned.reverse();
            let weighty: Vec<WeightedBackend> = listed.iter().copied().filter(|m| m.weight > 0).collect();
            let table = backend_id_per_slot(&Maglev::new(seed, &listed), &listed);
            prop_assert_eq!(&table, &backend_id_per_slot(&Maglev::new(seed, &turned), &turned));
            prop_assert_eq!(&table, &backend_id_per_slot(&Maglev::new(seed, &weighty), &weighty));
        }

        #[test]
        fn removing_a_weighted_backend_moves_few_other_slots(
            weights in proptest::collection::vec(1u32..=10, 3..40), seed in any::<u32>(), who in any::<usize>(),
        ) {
            let before = test_backends_with_weights(weights);
            let who = who % before.len();
            let mut after = before.clone();
            after[who].weight = 0;
            let old = backend_id_per_slot(&Maglev::new(seed, &before), &before);
            let new = backend_id_per_slot(&Maglev::new(seed, &after), &after);
            let extra = old.iter().zip(&new).filter(|(a, b)| **a != before[who].id && a != b).count();
            prop_assert!(extra as f64 / (old.len() as f64) < 0.15, "{} of {}", extra, old.len());
        }

        #[test]
        fn maglev_table_does_not_panic_on_arbitrary_input(
            size in any::<u32>(), ids in proptest::collection::vec((0u32..20, any::<u32>()), 0..20), hash in any::<u32>(),
        ) {
            let members: Vec<WeightedBackend> = ids.into_iter().map(|(id, weight)| WeightedBackend { id, weight }).collect();
            let table = Maglev::with_size(size % 5000, 1, &members);
            if let Some(index) = table.lookup(hash) {
                prop_assert!(members[usize::from(index)].weight > 0);
            }
        }
    }
}

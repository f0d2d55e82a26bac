//! A seeded random number generator (SplitMix64: Steele, Lea, Flood, OOPSLA 2014).

/// The generator. One seed always gives the same values.
pub struct Rng(u64);

impl Rng {
    /// Starts from a scrambled `seed`.
    pub fn new(seed: u64) -> Rng {
        let mut rng = Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        rng.next_u64();
        rng
    }

    /// Starts from `state` as it is.
    pub fn with_state(state: u64) -> Rng {
        Rng(state)
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number in `0..n`.
    pub fn random_below(&mut self, n: u64) -> u64 {
        self.next_u64() % n.max(1)
    }

    pub fn byte(&mut self) -> u8 {
        self.next_u64() as u8
    }

    pub fn one_in_n_chance(&mut self, n: u64) -> bool {
        self.random_below(n) == 0
    }

    pub fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random_below(choices.len() as u64) as usize]
    }

    /// Returns a random index into `weights`, with a probability proportional to its weight.
    pub fn weighted_index(&mut self, weights: &[u64]) -> usize {
        let mut at = self.random_below(weights.iter().sum());
        for (i, weight) in weights.iter().enumerate() {
            if at < *weight {
                return i;
            }
            at -= weight;
        }
        0
    }

    pub fn bytes(&mut self, n: usize) -> Vec<u8> {
        (0..n).map(|_| self.byte()).collect()
    }
}

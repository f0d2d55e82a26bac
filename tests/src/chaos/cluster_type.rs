//! The cluster types that chaos cases run on.

/// A cluster type: its voters and, for a pair, its policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ClusterType {
    /// Two balancers and a witness.
    PairWithWitness,
    /// Two balancers without a witness. The survivor continues in standalone mode.
    Pair,
    /// Two balancers without a witness. The survivor waits for an operator or for its peer.
    PairWithSafetyPolicy,
}

impl ClusterType {
    /// All cluster types, in the order in which they are run and printed.
    pub const ALL: [ClusterType; 3] =
        [ClusterType::PairWithWitness, ClusterType::Pair, ClusterType::PairWithSafetyPolicy];

    /// Returns the type's name on the command line and in results.
    pub fn name(self) -> &'static str {
        match self {
            ClusterType::PairWithWitness => "three",
            ClusterType::Pair => "pair",
            ClusterType::PairWithSafetyPolicy => "pair-safety",
        }
    }

    /// Returns the type called `name`.
    pub fn from_name(name: &str) -> Option<ClusterType> {
        ClusterType::ALL.into_iter().find(|s| s.name() == name)
    }

    /// Returns the value of the `pair` key in the node configuration files, or `None` with a
    /// witness.
    pub fn pair_policy(self) -> Option<&'static str> {
        match self {
            ClusterType::PairWithWitness => None,
            ClusterType::Pair => Some("availability"),
            ClusterType::PairWithSafetyPolicy => Some("safety"),
        }
    }

    /// Returns the number of voters.
    pub fn voter_count(self) -> usize {
        if self.pair_policy().is_some() { 2 } else { 3 }
    }
}

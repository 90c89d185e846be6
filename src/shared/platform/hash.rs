//! Hash tables with foldhash's fast function, and with a random seed. foldhash's own tables take theirs from memory
//! addresses, so their order would differ between two runs of one simulation.

use std::hash::BuildHasher;

use foldhash::{
    SharedSeed,
    fast::{FoldHasher, SeedableRandomState},
};

/// A map with [`RandomState`].
pub type HashMap<K, V> = std::collections::HashMap<K, V, RandomState>;
/// A set with [`RandomState`].
pub type HashSet<T> = std::collections::HashSet<T, RandomState>;

/// The hash function of one table.
#[derive(Clone, Debug)]
pub struct RandomState(SeedableRandomState);

impl Default for RandomState {
    fn default() -> Self {
        let seed = std::hash::RandomState::new().hash_one(());
        Self(SeedableRandomState::with_seed(seed, SharedSeed::global_fixed()))
    }
}

impl BuildHasher for RandomState {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}

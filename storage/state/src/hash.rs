//! [`StateHash`]: a hash of all live rows that replicas compare to detect divergence. It is a sum, so it does not
//! depend on the order in which rows were written, and apply can update it without reading other rows.

use xxhash_rust::xxh3::Xxh3;

use crate::store::Family;

/// A sum of 128-bit row hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateHash(u128);

impl StateHash {
    #[must_use]
    pub fn from_halves(high: u64, low: u64) -> Self {
        Self((u128::from(high) << 64) | u128::from(low))
    }

    /// The high and the low half, as they are stored.
    #[must_use]
    pub fn halves(self) -> (u64, u64) {
        let bytes = self.0.to_be_bytes();
        let (high, low) = bytes.split_at(8);
        let half = |part: &[u8]| part.iter().fold(0_u64, |sum, byte| (sum << 8) | u64::from(*byte));
        (half(high), half(low))
    }

    /// Adds the hash of one row to the sum.
    pub fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_add(hash_row(family, key, value));
    }

    /// The hash of one row alone.
    pub(crate) fn from_row(family: Family, key: &[u8], value: &[u8]) -> Self {
        Self(hash_row(family, key, value))
    }

    /// Replaces the hash of a row's old value, if there was one, with that of its new value.
    pub(crate) fn replace(&mut self, old: Option<Self>, new: Self) {
        self.0 = self.0.wrapping_sub(old.unwrap_or_default().0).wrapping_add(new.0);
    }

    pub(crate) fn subtract(&mut self, old: Self) {
        self.0 = self.0.wrapping_sub(old.0);
    }
}

fn hash_row(family: Family, key: &[u8], value: &[u8]) -> u128 {
    let mut hash = Xxh3::new();
    hash.update(family.name().as_bytes());
    // The length separates key and value: ("ab", "c") and ("a", "bc") are different rows.
    hash.update(&u64::try_from(key.len()).unwrap_or(u64::MAX).to_be_bytes());
    hash.update(key);
    hash.update(value);
    hash.digest128()
}

impl std::fmt::Display for StateHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

//! [`Entropy`]: the random numbers of one reconcile. The runtime seeds it, and reconcilers draw uids and name suffixes
//! from it, so that a *plan* (the transaction that the reconcile returns) is a function of its inputs. Not for secrets.

use std::collections::BTreeSet;

/// A stream of numbers from one seed (SplitMix64 over two lanes).
#[derive(Clone, Debug)]
pub struct Entropy {
    lanes: [u64; 2],
    drawn_suffixes: BTreeSet<String>,
}

impl Entropy {
    /// A stream that depends on `seed` alone.
    #[must_use]
    pub const fn new(seed: u128) -> Self {
        Self { lanes: [(seed >> 64) as u64, seed as u64], drawn_suffixes: BTreeSet::new() }
    }

    fn next(&mut self) -> u64 {
        self.lanes.swap(0, 1);
        self.lanes[0] = self.lanes[0].wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.lanes[0] ^ self.lanes[1].rotate_left(23);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a version 4 UUID as text.
    pub fn uid(&mut self) -> String {
        let bits = (u128::from(self.next()) << 64) | u128::from(self.next());
        uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid().to_string()
    }

    /// Returns five letters and digits to end a generated name with. No suffix is returned twice, because a plan's
    /// preconditions detect only a collision with a stored object. If two new objects of one plan had the same name,
    /// the second would overwrite the first.
    pub fn suffix(&mut self) -> String {
        loop {
            let suffix: String = quilt_values::names::encode_hash(self.next()).chars().take(5).collect();
            if self.drawn_suffixes.insert(suffix.clone()) {
                return suffix;
            }
        }
    }

    /// Returns sixteen hexadecimal digits.
    pub fn hex(&mut self) -> String {
        format!("{:016x}", self.next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the 20,000 suffixes were drawn independently, about 14 pairs would be equal.
    #[test]
    fn no_suffix_is_drawn_twice() {
        let mut entropy = Entropy::new(7);
        assert_eq!((0..20_000).map(|_| entropy.suffix()).collect::<BTreeSet<_>>().len(), 20_000);
    }

    /// A seed always gives the same stream, and a stream does not repeat itself.
    #[test]
    fn a_stream_is_reproducible_and_does_not_repeat() {
        let draw = |seed| {
            let mut entropy = Entropy::new(seed);
            (0..1000).map(|_| entropy.uid()).collect::<Vec<_>>()
        };

        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        assert_eq!(draw(7).into_iter().collect::<BTreeSet<_>>().len(), 1000);
        assert_eq!(Entropy::new(1).suffix().len(), 5);
    }
}

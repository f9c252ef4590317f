//! Repeatable randomness: everything random in a test comes from one seed. Not for secrets.

use std::ops::Range;

/// A random number generator (`SplitMix64`). A seed gives the same numbers on every machine and in every release.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Creates a separate stream for a named part of a run, so that an additional draw there does not shift any other
    /// stream.
    #[must_use]
    pub fn of(seed: u64, part: &str) -> Self {
        // FNV-1a, since it is short and the same everywhere.
        let name = part
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
        let mut stream = Self(seed ^ name);
        stream.draw();
        stream
    }

    /// Derives a separate stream for a numbered part of a run.
    #[must_use]
    pub fn child(&self, part: u64) -> Self {
        Self(Self(self.0 ^ part.wrapping_mul(0xd6e8_feb8_6659_fd93)).draw())
    }

    /// Draws 64 random bits.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Draws a number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.draw() % end.max(1)
    }

    /// Draws an index below `end`, or 0 if `end` is 0.
    pub fn index(&mut self, end: usize) -> usize {
        self.below(end as u64) as usize
    }

    /// Draws a number in `range`, or returns its start if it is empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        if range.is_empty() { range.start } else { self.between(range.start, range.end - 1) }
    }

    /// Draws a number from `least` to `most`, both included.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most.saturating_sub(least) + 1)
    }

    /// Returns true with a probability of `chance` percent.
    pub fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }

    /// Picks a random element. `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        from.get(self.index(from.len()))
    }

    /// Picks a random element of a slice that is not empty.
    pub fn one<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.index(of.len())]
    }

    /// Draws random bytes, which cannot be compressed.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        std::iter::repeat_with(|| self.draw().to_le_bytes()).flatten().take(count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These numbers must never change, or a stored seed would no longer repeat its run.
    #[test]
    fn seeds_never_change() {
        let mut rng = Rng::new(1);
        assert_eq!(rng.child(0).0, 0x910a_2dec_8902_5cc1);
        assert_eq!([rng.draw(), rng.draw()], [0x910a_2dec_8902_5cc1, 0xbeeb_8da1_658e_ec67]);

        let mut rng = Rng::of(1, "schedule");
        assert!((0..1_000).all(|_| (5..9).contains(&rng.within(5..9))));
        assert_ne!(Rng::of(1, "a").draw(), Rng::of(1, "b").draw());
        assert_eq!(rng.within(7..7), 7);
    }
}

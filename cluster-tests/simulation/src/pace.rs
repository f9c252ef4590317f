//! [`Pace`] says how much happens in a world per second, and how long the world runs. A *world* is one simulated run of
//! a control plane, determined by a random seed. Short, dense worlds find races. Long worlds find bugs in what takes
//! time, such as the retention of history, the expiry of keys, and clocks that drift apart.

use std::fmt;
use std::str::FromStr;

use quilt_test_support::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pace {
    /// Several requests a second, and a fault every few seconds.
    Busy,
    /// A request every few seconds, a fault every half minute, for ten times as long.
    Usual,
    /// A request now and then, a fault every few minutes, for sixty times as long.
    Quiet,
}

impl Pace {
    /// All paces, the densest first.
    pub const ALL: [Self; 3] = [Self::Busy, Self::Usual, Self::Quiet];

    /// Draws the pace of a seed.
    #[must_use]
    pub fn for_seed(seed: u64) -> Self {
        match Rng::new(seed).child(4).below(100) {
            0..40 => Self::Busy,
            40..75 => Self::Usual,
            _ => Self::Quiet,
        }
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Usual => "usual",
            Self::Quiet => "quiet",
        }
    }

    /// The duration of a world of this pace, as a multiple of the duration at the pace `Busy`.
    #[must_use]
    pub const fn stretch(self) -> u64 {
        match self {
            Self::Busy => 1,
            Self::Usual => 10,
            Self::Quiet => 60,
        }
    }

    /// Bounds of the longest pause of a client between two requests.
    pub(crate) const fn think_ms(self) -> (u64, u64) {
        match self {
            Self::Busy => (20, 400),
            Self::Usual => (500, 6_000),
            Self::Quiet => (5_000, 60_000),
        }
    }

    /// Bounds of the mean time between faults.
    pub(crate) const fn fault_ms(self) -> (u64, u64) {
        match self {
            Self::Busy => (800, 8_000),
            Self::Usual => (5_000, 60_000),
            Self::Quiet => (30_000, 400_000),
        }
    }

    /// Bounds of the mean time between an operator's commands.
    pub(crate) const fn command_ms(self) -> (u64, u64) {
        match self {
            Self::Busy => (1_000, 10_000),
            Self::Usual => (10_000, 90_000),
            Self::Quiet => (60_000, 600_000),
        }
    }

    /// The longest time that a watcher waits for events before it reads the revision that its watch has reached.
    pub(crate) const fn timeout_ms_max(self) -> u64 {
        match self {
            Self::Busy => 1_500,
            Self::Usual => 8_000,
            Self::Quiet => 60_000,
        }
    }

    /// Each kind of fault has a longest duration. For one fault in four, that duration is multiplied by this factor.
    pub(crate) const fn long_fault(self) -> u64 {
        match self {
            Self::Busy => 1,
            Self::Usual => 4,
            Self::Quiet => 20,
        }
    }
}

impl fmt::Display for Pace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Pace {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|pace| pace.name() == text);
        found.ok_or_else(|| format!("{text:?} is not a pace: use busy, usual or quiet"))
    }
}

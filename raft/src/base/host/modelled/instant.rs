//! [`HostInstant`]: a point on the monotonic clock of one host, which may run fast or slow.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use super::executor::now_ns;
use super::host::Host;

/// Clocks start a day after zero, so that a duration, such as a leader's lease, can be subtracted from the first
/// instant.
const HEAD_START_NS: u64 = 86_400 * 1_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostInstant(u64);

fn ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl HostInstant {
    /// Nanoseconds since an arbitrary point.
    #[must_use]
    pub const fn as_ns(self) -> u64 {
        self.0
    }
}

impl Add<Duration> for HostInstant {
    type Output = Self;

    fn add(self, more: Duration) -> Self {
        Self(self.0.saturating_add(ns(more)))
    }
}

impl AddAssign<Duration> for HostInstant {
    fn add_assign(&mut self, more: Duration) {
        *self = *self + more;
    }
}

impl Sub<Duration> for HostInstant {
    type Output = Self;

    fn sub(self, less: Duration) -> Self {
        Self(self.0.saturating_sub(ns(less)))
    }
}

impl SubAssign<Duration> for HostInstant {
    fn sub_assign(&mut self, less: Duration) {
        *self = *self - less;
    }
}

impl Sub for HostInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl openraft_rt::Instant for HostInstant {
    fn now() -> Self {
        let true_ns = now_ns();
        let here = Host::current().map_or(true_ns, |host| host.local_ns(true_ns));
        Self(HEAD_START_NS.saturating_add(here))
    }

    fn checked_add(&self, more: Duration) -> Option<Self> {
        self.0.checked_add(more.as_nanos().try_into().ok()?).map(Self)
    }

    fn checked_sub(&self, less: Duration) -> Option<Self> {
        self.0.checked_sub(less.as_nanos().try_into().ok()?).map(Self)
    }
}

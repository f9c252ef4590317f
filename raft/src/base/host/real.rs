//! The product's host: tokio and the operating system. The only place in this crate that reads a wall clock or draws
//! random numbers.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub(crate) use openraft_rt_tokio::TokioRuntime as Runtime;
pub(crate) use tokio::runtime::Handle;
pub(crate) use tokio::sync::watch;
pub(crate) use tokio::task::{JoinHandle, yield_now};

use crate::base::duration::millis;

/// Milliseconds since the Unix epoch by this host's clock.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// How long a loop that checks something once in each `interval` should sleep: until a multiple of the interval on the
/// monotonic clock, and for at least half an interval. The loops of a thread then wake it together.
#[must_use]
pub fn until_next_check(interval: Duration) -> Duration {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    find_next_check(ORIGIN.elapsed(), interval)
}

fn find_next_check(now: Duration, interval: Duration) -> Duration {
    let elapsed = now.as_nanos().checked_rem(interval.as_nanos()).unwrap_or(0);
    let left = interval.saturating_sub(Duration::from_nanos(u64::try_from(elapsed).unwrap_or(0)));
    if left < interval / 2 { left + interval } else { left }
}

/// A random number: the first half of a version 4 UUID, in which 60 of the 64 bits are random.
pub(crate) fn random_u64() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}

/// Runs long work on a thread of tokio's blocking pool. `TypeConfig::spawn_blocking` would start a new thread each
/// time, whose allocator has no cache yet.
///
/// # Errors
/// The replica is stopping.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// How long this thread has been ready to run without getting a CPU, since it started. Zero if the kernel does not
/// count it.
pub(crate) fn waited_for_cpu() -> Duration {
    // Nanoseconds on a CPU, nanoseconds waiting for one, and the number of time slices.
    let counts = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let waited = counts.split_ascii_whitespace().nth(1).and_then(|waited| waited.parse().ok());
    Duration::from_nanos(waited.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_meet_at_multiples_of_their_interval() {
        let ms = Duration::from_millis;
        let cases = [(7_000, 1_000, 1_000), (7_003, 1_000, 997), (7_999, 1_000, 1_001), (7_003, 250, 247), (7, 0, 0)];

        for (now, interval, left) in cases {
            assert_eq!(find_next_check(ms(now), ms(interval)), ms(left), "at {now} ms");
        }
    }
}

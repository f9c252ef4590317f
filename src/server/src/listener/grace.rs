//! [`Grace`]: how long a connection stays open on a replica without contact to a majority.
//!
//! Such a replica closes its connections, because a client that connects again may get another replica from DNS or a load
//! balancer. But a browser fails a request that has just chosen the closing connection, and a page of the console that
//! lacks one script stays blank. So each request for a file of the console renews the grace.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Long enough to ask for the replica's status, or for the next file.
const GRACE: Duration = Duration::from_secs(2);
/// A connection ends after this many periods of grace in any case, because a proxy may use it for other clients too.
const PERIODS_MAX: usize = 30;

pub(super) struct Grace {
    until: Mutex<Instant>,
}

impl Grace {
    pub(super) fn begin() -> Self {
        Self { until: Mutex::new(Instant::now() + GRACE) }
    }

    pub(super) fn renew(&self) {
        *self.until.lock() = Instant::now() + GRACE;
    }

    /// Completes when the grace has ended and the contact is lost.
    pub(super) async fn wait_for_end<F: Future<Output = ()>>(&self, contact_lost: impl Fn() -> F) {
        for _ in 0..PERIODS_MAX {
            let until = *self.until.lock();
            tokio::time::sleep_until(until).await;
            contact_lost().await;

            if *self.until.lock() == until {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use tokio::time::sleep_until;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_contact_lasts_while_the_console_loads() {
        let endless = Vec::from_iter(1..100);
        let table: [(u64, &[u64], RangeInclusive<u64>); 6] = [
            (0, &[], 2..=2),
            (9, &[], 9..=9),
            (0, &[1, 2, 3, 4], 6..=6),
            (9, &[8], 10..=10),
            (9, &[1], 9..=9),
            (0, &endless, 30..=60),
        ];

        for (lost_at, files_at, closed_at) in table {
            let began = Instant::now();
            let at = |seconds| began + Duration::from_secs(seconds);
            let grace = Grace::begin();

            let load = async {
                for second in files_at {
                    sleep_until(at(*second)).await;
                    grace.renew();
                }
            };
            let close = async {
                grace.wait_for_end(|| sleep_until(at(lost_at))).await;
                began.elapsed().as_secs()
            };

            let ((), closed) = tokio::join!(load, close);
            assert!(closed_at.contains(&closed), "closed at {closed} s: lost at {lost_at} s, files at {files_at:?} s");
        }
    }
}

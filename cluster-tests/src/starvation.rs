//! [`Canary`]: measures how long a host starved the replicas of CPU and disk time. That time is called *withheld*.
//!
//! Tests extend their time limits by the withheld time. So a busy host fails no test, and a control plane that hangs on
//! an idle host is still detected.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::fs::{self, OpenOptions};
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use procfs::FromRead;
use procfs::process::Schedstat;

use crate::cluster::Cluster;

/// The pause between two of the canary's own fsyncs.
const SYNC_INTERVAL: Duration = Duration::from_millis(20);
/// The normal duration of an fsync. Time beyond it counts as withheld.
const NORMAL_SYNC_TIME: Duration = Duration::from_millis(20);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A host that withholds CPU or disk time for this long may cause one more election.
const DELAY_PER_ELECTION: Duration = Duration::from_secs(2);

/// The largest factor by which a shared CPU extends the time limit of an operation that normally takes a moment.
const SHORT_FACTOR_MAX: u32 = 32;
/// The largest factor by which a shared CPU extends a long time limit.
const LONG_FACTOR_MAX: u32 = 4;

/// The CPU and disk time that the host withheld from the observed processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Withheld {
    /// How long their threads ran in total.
    pub(crate) ran: Duration,
    /// How long they were runnable without a CPU.
    pub(crate) waited: Duration,
    /// How long syncs of the canary took beyond the normal time.
    pub(crate) disk: Duration,
}

impl Display for Withheld {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { ran, waited, disk } = self;
        write!(f, "CPUs for {waited:?} beside {ran:?} of running, and the disk for {disk:?}")
    }
}

impl Withheld {
    /// The largest total factor by which a long time limit is extended. A stalled disk multiplies the CPU's factor by
    /// at most four.
    pub(crate) const LONG_FACTOR_TOTAL: u32 = LONG_FACTOR_MAX * 4;

    /// Estimates how long `elapsed` would have been on an idle host.
    ///
    /// The disk's delay is subtracted first, but at most three quarters of `elapsed`. The rest is divided by the CPU's
    /// slowdown: processes that waited three times as long as they ran were four times slower. `factor_max` limits that
    /// slowdown, so that a hang is detected even on the busiest host.
    pub(crate) fn on_idle_host(self, elapsed: Duration, factor_max: u32) -> Duration {
        let slower = (self.ran + self.waited).as_secs_f64() / self.ran.as_secs_f64().max(1e-3);
        let left = elapsed.saturating_sub(self.disk).max(elapsed / 4);
        left.div_f64(slower.clamp(1.0, f64::from(factor_max)))
    }

    /// Estimates the time on an idle host, for an operation that normally takes only a moment.
    pub(crate) fn discount_short(self, elapsed: Duration) -> Duration {
        self.on_idle_host(elapsed, SHORT_FACTOR_MAX)
    }

    /// Estimates the time on an idle host, for a `part` of the measured time `elapsed`.
    pub(crate) fn discount_part(self, part: Duration, elapsed: Duration) -> Duration {
        part.mul_f64(self.discount_long(elapsed).as_secs_f64() / elapsed.as_secs_f64().max(1e-3))
    }

    /// Whether the host withheld more than half of `elapsed`.
    pub(crate) fn starved(self, elapsed: Duration) -> bool {
        self.discount_short(elapsed) < elapsed / 2
    }

    /// Returns how many elections the host may have caused, since a leader without a CPU sends no heartbeats.
    pub(crate) fn elections(self, elapsed: Duration) -> u64 {
        elapsed.saturating_sub(self.discount_long(elapsed)).as_secs() / DELAY_PER_ELECTION.as_secs()
    }

    /// Estimates the time on an idle host, for comparison with a long time limit. This excuses less than
    /// [`Withheld::discount_short`].
    pub(crate) fn discount_long(self, elapsed: Duration) -> Duration {
        self.on_idle_host(elapsed, LONG_FACTOR_MAX)
    }
}

/// The nanoseconds that each thread ran and waited for a CPU, keyed by pid and thread id.
type Waits = BTreeMap<(u32, String), (u64, u64)>;

/// Measures starvation while it lives. It reads the kernel's scheduler statistics, and a thread of its own times
/// fsyncs.
#[derive(Debug)]
pub(crate) struct Canary {
    /// The scheduler statistics at the start.
    before: Waits,
    stop: Arc<AtomicBool>,
    /// The total delay of syncs in microseconds.
    late: Arc<AtomicU64>,
    file: PathBuf,
}

impl Canary {
    /// Starts to observe these processes and the harness itself, and the disk of `directory`.
    pub(crate) fn start(directory: &Path, pids: &[u32]) -> Result<Self> {
        let file = directory.join("canary");
        let mut written = OpenOptions::new().write(true).create(true).truncate(true).open(&file)?;

        let stop = Arc::new(AtomicBool::new(false));
        let late = Arc::new(AtomicU64::new(0));
        let stopped = Arc::clone(&stop);
        let counted = Arc::clone(&late);
        std::thread::Builder::new().name("canary".into()).spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let began = Instant::now();
                let done = written.rewind().and_then(|()| written.write_all(&[1; 4096]));
                if done.and_then(|()| written.sync_data()).is_err() {
                    break;
                }

                let late = began.elapsed().saturating_sub(NORMAL_SYNC_TIME);
                counted.fetch_add(u64::try_from(late.as_micros()).unwrap_or(0), Ordering::Relaxed);
                std::thread::sleep(SYNC_INTERVAL);
            }
        })?;

        Ok(Self { before: read_waits(pids), stop, late, file })
    }

    /// Returns the time that the host has withheld from these processes since the start.
    pub(crate) fn withheld(&self, pids: &[u32]) -> Withheld {
        let mut ran = 0;
        let mut waited = 0;
        for (thread, (ran_now, waited_now)) in read_waits(pids) {
            let (ran_before, waited_before) = self.before.get(&thread).copied().unwrap_or_default();
            ran += ran_now.saturating_sub(ran_before);
            waited += waited_now.saturating_sub(waited_before);
        }

        let ran = Duration::from_nanos(ran);
        let waited = Duration::from_nanos(waited);
        Withheld { ran, waited, disk: Duration::from_micros(self.late.load(Ordering::Relaxed)) }
    }
}

impl Drop for Canary {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _not_there = fs::remove_file(&self.file);
    }
}

/// Polls like [`within`](crate::wait::within), but does not count the time that the host withheld from the replicas.
pub(crate) async fn within<T, F>(
    limit: Duration,
    cluster: &Cluster,
    what: &str,
    mut check: impl FnMut() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let canary = Canary::start(cluster.directory(), &cluster.pids())?;
    let started = Instant::now();
    loop {
        let reason = match check().await {
            Ok(found) => return Ok(found),
            Err(reason) => reason,
        };

        let elapsed = started.elapsed();
        let withheld = canary.withheld(&cluster.pids());
        ensure!(
            withheld.discount_long(elapsed) <= limit,
            "not within {limit:?}: {what}, but not after {elapsed:?}, of which the host withheld {withheld}: {reason:#}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads the scheduler statistics of all threads of these processes and of the harness itself.
fn read_waits(pids: &[u32]) -> Waits {
    let mut waits = Waits::new();
    for pid in pids.iter().copied().chain([std::process::id()]) {
        let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { continue };
        for thread in threads.flatten() {
            // This loop runs very often, and `fs::read` makes one system call less than `Schedstat::from_file`.
            let Ok(bytes) = fs::read(thread.path().join("schedstat")) else { continue };
            let Ok(times) = Schedstat::from_read(bytes.as_slice()) else { continue };

            let thread_id = thread.file_name().to_string_lossy().into_owned();
            waits.insert((pid, thread_id), (times.sum_exec_runtime, times.run_delay));
        }
    }

    waits
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process that waited for a CPU three times as long as it ran was four times slower. The delay of a stalled disk
    /// is subtracted. Both corrections are capped, so that the estimated time never drops to zero.
    #[test]
    fn withheld_time_is_subtracted() {
        let seconds = Duration::from_secs;
        let busy = Withheld { ran: seconds(1), waited: seconds(3), disk: seconds(0) };
        assert_eq!(busy.discount_short(seconds(8)), seconds(2));

        let idle = Withheld { ran: seconds(2), waited: seconds(0), disk: seconds(1) };
        assert_eq!(idle.discount_short(seconds(3)), seconds(2));

        let starved = Withheld { ran: seconds(0), waited: seconds(1_000), disk: seconds(1_000) };
        assert_eq!(starved.discount_short(seconds(128)), seconds(1));
        assert_eq!(starved.discount_long(seconds(128)), seconds(8));

        assert_eq!(busy.discount_part(seconds(2), seconds(8)), Duration::from_millis(500));
        assert_eq!(Withheld::default().discount_part(seconds(2), seconds(8)), seconds(2));
    }

    /// A busy host may have caused an election every two seconds, an idle one none.
    #[test]
    fn elections_are_owed_to_a_busy_host_only() {
        let seconds = Duration::from_secs;
        let busy = Withheld { ran: seconds(1), waited: seconds(3), disk: seconds(0) };
        assert_eq!(busy.elections(seconds(8)), 3);
        assert!(busy.starved(seconds(8)));

        let idle = Withheld { ran: seconds(20), waited: seconds(1), disk: seconds(0) };
        assert_eq!(idle.elections(seconds(8)), 0);
        assert!(!idle.starved(seconds(8)));

        assert_eq!(Withheld::default().elections(seconds(60)), 0);
    }

    /// Threads that share a CPU are seen to wait for it.
    #[test]
    fn waiting_for_a_cpu_is_seen() {
        let directory = tempfile::tempdir().expect("a directory");
        let canary = Canary::start(directory.path(), &[]).expect("it starts");

        // More threads than CPUs, none of which yields: each waits for three quarters of the time.
        let count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get) * 4;
        let stop = AtomicBool::new(false);
        let is_seen = |withheld: Withheld| {
            withheld.waited > withheld.ran && withheld.discount_short(Duration::from_secs(8)) < Duration::from_secs(4)
        };

        // The kernel forgets the times of a thread that has ended, so the threads run until they have been measured.
        let withheld = std::thread::scope(|scope| {
            for _ in 0..count {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                });
            }

            let began = Instant::now();
            loop {
                std::thread::sleep(Duration::from_millis(400));
                let withheld = canary.withheld(&[]);
                if is_seen(withheld) || began.elapsed() > Duration::from_secs(30) {
                    stop.store(true, Ordering::Relaxed);
                    return withheld;
                }
            }
        });

        assert!(is_seen(withheld), "{withheld:?}");
    }
}

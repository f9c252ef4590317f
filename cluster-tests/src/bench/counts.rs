//! Counts what servers do for one operation when nothing else happens: CPU time, wake-ups, messages, syncs and bytes
//! written. All of it is read from the kernel, so it means the same for every program.
//!
//! A thread that ends or a connection that closes during a measurement is not counted. Servers that are calm keep both.

use std::collections::{HashMap, HashSet};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use procfs::process::{FDTarget, Process};

use super::histogram::Histogram;
use super::pairs::Figure;
use super::syncs::{self, Counting, Method};
use super::usage;

/// The time from one lone request to the next, in which servers finish their work and fall asleep.
pub const LONE_PERIOD: Duration = Duration::from_millis(20);

pub const CPU: &str = "ms of server CPU";
/// Voluntary context switches of all threads. Each is a sleep that a wake-up ends.
pub const WAKE_UPS: &str = "wake-ups";
/// TCP segments with data that the servers send, to each other and to clients.
pub const MESSAGES: &str = "messages";
pub const SYNCS: &str = "syncs";
pub const WRITTEN: &str = "kB written";

/// The end of the row's name and the unit of each count.
pub const QUANTITIES: [(&str, &str); 5] =
    [("", CPU), ("/wake-ups", WAKE_UPS), ("/messages", MESSAGES), ("/syncs", SYNCS), ("/written", WRITTEN)];
pub const LATENCY: &str = "/latency";

/// The values of the [`QUANTITIES`]. A value is `None` if this host cannot count it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Counts([Option<f64>; QUANTITIES.len()]);

impl Counts {
    #[must_use]
    pub fn figures(self) -> Vec<Figure> {
        let named = QUANTITIES.into_iter().zip(self.0);
        named.filter_map(|((ending, unit), value)| Some((ending, unit, value?))).collect()
    }

    fn divide(self, by: f64) -> Self {
        Self(self.0.map(|value| value.map(|value| value / by)))
    }

    /// Subtracts what idle servers do in `time`. `idle` is what they do in a second.
    fn subtract_idle(mut self, idle: Self, time: Duration) -> Self {
        for (value, idle) in self.0.iter_mut().zip(idle.0) {
            *value = value.zip(idle).map(|(value, idle)| (value - idle * time.as_secs_f64()).max(0.0));
        }
        self
    }
}

/// Measures the [`Counts`] of processes, with the tools that this host has.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    has_ss: bool,
    /// Syncs are not counted with strace, which would add wake-ups and CPU time.
    has_perf: bool,
}

impl Meter {
    #[must_use]
    pub fn detect() -> Self {
        Self { has_ss: list_sockets().is_ok(), has_perf: syncs::method() == Some(Method::Perf) }
    }

    /// Returns a sentence for each quantity that this host cannot count.
    #[must_use]
    pub fn describe_gaps(self) -> Vec<&'static str> {
        let mut gaps = Vec::new();
        if !self.has_ss {
            gaps.push("messages cannot be counted: install ss (iproute2)");
        }
        if !self.has_perf {
            gaps.push("syncs cannot be counted: install perf, and run as root");
        }
        gaps
    }

    /// Leaves the servers alone for `time`, and returns their counts for one second.
    pub async fn measure_idle(self, pids: &[u32], time: Duration) -> Result<Counts> {
        let wait = async {
            tokio::time::sleep(time).await;
            Ok(())
        };
        let ((), counts, elapsed) = self.count(pids, wait).await?;
        Ok(counts.divide(elapsed.as_secs_f64()))
    }

    /// Runs `operation` `count` times, one at a time and one in each `period`. Returns the counts of one operation less
    /// those of `idle` servers, and its median latency.
    pub async fn measure_lone(
        self,
        pids: &[u32],
        idle: Counts,
        Pace { count, period }: Pace,
        mut operation: impl AsyncFnMut() -> Result<()>,
    ) -> Result<Vec<Figure>> {
        let repeat = async {
            let mut latencies = Histogram::default();
            for _ in 0..count {
                let begun = Instant::now();
                operation().await?;
                latencies.record(begun.elapsed());
                tokio::time::sleep_until((begun + period).into()).await;
            }
            latencies.permille(500).context("no operation has run")
        };
        let (latency, counts, elapsed) = self.count(pids, repeat).await?;

        let mut figures = counts.subtract_idle(idle, elapsed).divide(count as f64).figures();
        figures.insert(1, (LATENCY, "ms", latency.as_secs_f64() * 1e3));
        Ok(figures)
    }

    /// Runs `work`, and returns its result, what the processes did meanwhile, and how long it took.
    async fn count<T>(self, pids: &[u32], work: impl Future<Output = Result<T>>) -> Result<(T, Counts, Duration)> {
        let counting = self.has_perf.then(|| Counting::start(Method::Perf, pids)).transpose()?;
        let segments = self.has_ss.then(|| read_segments(pids)).transpose()?;
        let written = usage::of(pids)?;
        let threads = Threads::read(pids)?;
        let begun = Instant::now();

        let result = work.await?;

        let elapsed = begun.elapsed();
        let threads_after = Threads::read(pids)?;
        let written = (usage::of(pids)? - written).written_bytes;
        let messages = segments.map(|before| read_segments(pids).map(|after| sum_growth(&before, &after)));
        let counts = Counts([
            Some(sum_growth(&threads.cpu_ns, &threads_after.cpu_ns) / 1e6),
            Some(sum_growth(&threads.wake_ups, &threads_after.wake_ups)),
            messages.transpose()?,
            counting.map(Counting::stop).transpose()?.map(|calls| calls as f64),
            Some(written as f64 / 1e3),
        ]);
        Ok((result, counts, elapsed))
    }
}

/// The server that gets a lone request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Through {
    Leader,
    Follower,
}

impl Through {
    /// Returns the number of the server, counted round robin from the index of the `leader`.
    #[must_use]
    pub const fn select(self, leader: usize) -> usize {
        match self {
            Self::Leader => leader,
            Self::Follower => leader + 1,
        }
    }
}

/// How many lone operations are measured, and how far apart they begin.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub count: u64,
    pub period: Duration,
}

impl Pace {
    /// Returns the pace that fills `time` with one operation in each `period`.
    #[must_use]
    pub fn filling(time: Duration, period: Duration) -> Self {
        let count = time.as_nanos() / period.as_nanos().max(1);
        Self { count: u64::try_from(count).unwrap_or(u64::MAX).max(1), period }
    }
}

/// Counters that only grow, keyed by the id of a thread or the inode of a socket.
type Counters = HashMap<u64, u64>;

/// Returns how much the counters have grown together. A counter that is new has grown from zero.
fn sum_growth(before: &Counters, after: &Counters) -> f64 {
    let growth = after.iter().map(|(id, value)| value.saturating_sub(before.get(id).copied().unwrap_or(0)));
    growth.sum::<u64>() as f64
}

#[derive(Default)]
struct Threads {
    /// The CPU time of a whole process has steps of 10 ms, which are too coarse for a few requests.
    cpu_ns: Counters,
    wake_ups: Counters,
}

impl Threads {
    fn read(pids: &[u32]) -> Result<Self> {
        let mut threads = Self::default();
        for pid in pids {
            // A thread may end between the listing and the reading.
            for task in Process::new(i32::try_from(*pid)?)?.tasks()?.flatten() {
                let Ok(status) = task.status() else { continue };
                let Ok(schedule) = task.schedstat() else { continue };
                let id = u64::try_from(task.tid)?;
                threads.cpu_ns.insert(id, schedule.sum_exec_runtime);
                threads.wake_ups.insert(id, status.voluntary_ctxt_switches.context("no count of context switches")?);
            }
        }

        ensure!(!threads.cpu_ns.is_empty(), "the servers' threads have no statistics in /proc");
        Ok(threads)
    }
}

/// Returns how many segments with data each TCP connection of the processes has sent.
fn read_segments(pids: &[u32]) -> Result<Counters> {
    let mut inodes = HashSet::new();
    for pid in pids {
        for file in Process::new(i32::try_from(*pid)?)?.fd()?.flatten() {
            if let FDTarget::Socket(inode) = file.target {
                inodes.insert(inode);
            }
        }
    }

    let mut segments = Counters::new();
    for line in list_sockets()?.lines() {
        let field = |name: &str| line.split_whitespace().find_map(|word| word.strip_prefix(name)?.parse::<u64>().ok());
        if let Some(inode) = field("ino:").filter(|inode| inodes.contains(inode)) {
            // ss leaves out a count of zero.
            segments.insert(inode, field("data_segs_out:").unwrap_or(0));
        }
    }
    Ok(segments)
}

/// Returns a line for each TCP connection of this host.
fn list_sockets() -> Result<String> {
    let flags = ["--tcp", "--info", "--extended", "--numeric", "--oneline"];
    let output = Command::new("ss").args(flags).output().context("ss cannot be started")?;
    ensure!(output.status.success(), "ss has failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Other tests may run in this process, so the counts have only a lower limit.
    #[tokio::test]
    async fn the_work_of_a_process_is_counted() -> Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut sender = TcpStream::connect(listener.local_addr()?)?;
        let (mut receiver, _) = listener.accept()?;
        let file = tempfile::tempfile()?;
        let operation = async || {
            for _ in 0..3 {
                sender.write_all(b"x")?;
                receiver.read_exact(&mut [0])?;
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(file.sync_data()?)
        };

        let meter = Meter::detect();
        let idle = Counts([Some(0.0); QUANTITIES.len()]);
        let pace = Pace { count: 4, period: Duration::ZERO };
        let figures = meter.measure_lone(&[std::process::id()], idle, pace, operation).await?;

        assert_eq!(figures.len() + meter.describe_gaps().len(), 6, "{figures:?}");
        for (ending, least) in [("", 0.001), (LATENCY, 2.9), ("/wake-ups", 2.0), ("/messages", 3.0), ("/syncs", 1.0)] {
            assert!(figures.iter().all(|(name, _, value)| *name != ending || *value >= least), "{figures:?}");
        }
        Ok(())
    }

    #[test]
    fn the_cost_of_idling_is_subtracted() {
        let counts = Counts([Some(50.0), Some(700.0), None, Some(1.0), Some(8.0)]);
        let idle = Counts([Some(10.0), Some(250.0), None, Some(1.0), Some(0.0)]);

        let each = counts.subtract_idle(idle, Duration::from_secs(2)).divide(10.0);
        assert_eq!(each, Counts([Some(3.0), Some(20.0), None, Some(0.0), Some(0.8)]));
    }

    #[test]
    fn new_threads_count_and_ended_ones_take_nothing_away() {
        let before = Counters::from([(1, 100), (2, 900)]);
        let after = Counters::from([(1, 105), (3, 2)]);
        assert_eq!(sum_growth(&before, &after), 7.0);
    }
}

//! Measures the memory and the CPU time that the current thread has used.

use std::cell::Cell;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Reading the CPU time takes a system call, so a span shorter than this is measured in wall-clock time.
pub(super) const CPU_RESOLUTION: Duration = Duration::from_millis(1);

thread_local! {
    /// When this thread last read its CPU time, and the value that it read.
    static LAST_READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// Returns the bytes that the current thread has allocated, less those that it has freed. The number wraps around.
pub type ThreadMemory = fn() -> u64;

/// A span of work on one thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct CpuSpan {
    began: Instant,
    cpu_before: Duration,
}

impl CpuSpan {
    pub(super) fn begin() -> Self {
        let began = Instant::now();
        let recent = LAST_READING.get().filter(|(at, _)| began - *at < CPU_RESOLUTION);
        let cpu_before = recent.map_or_else(|| read_cpu_time(began), |(_, cpu)| cpu);
        Self { began, cpu_before }
    }

    pub(super) fn elapsed(self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the CPU time since the span began. The result is too high by [`CPU_RESOLUTION`] at most.
    pub(super) fn measure(self) -> Duration {
        let elapsed = self.elapsed();
        if elapsed < CPU_RESOLUTION {
            return elapsed;
        }

        let cpu = read_cpu_time(self.began + elapsed).saturating_sub(self.cpu_before);
        elapsed.min(cpu)
    }
}

fn read_cpu_time(now: Instant) -> Duration {
    let cpu = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    LAST_READING.set(Some((now, cpu)));
    cpu
}

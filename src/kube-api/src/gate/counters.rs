//! What the current thread has used: memory by the counters of the allocator, and CPU time.

use std::cell::Cell;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Reading the CPU time takes a system call, so shorter spans count with the time that has passed.
pub(super) const CPU_RESOLUTION: Duration = Duration::from_millis(1);

thread_local! {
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

    /// The CPU time since the span began. It is too high by [`CPU_RESOLUTION`] at most.
    pub(super) fn measure(self) -> Duration {
        let elapsed = self.elapsed();
        if elapsed < CPU_RESOLUTION {
            return elapsed;
        }
        elapsed.min(read_cpu_time(self.began + elapsed).saturating_sub(self.cpu_before))
    }
}

fn read_cpu_time(now: Instant) -> Duration {
    let cpu = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    LAST_READING.set(Some((now, cpu)));
    cpu
}

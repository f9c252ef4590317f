//! Measures the CPU time of the calling thread. Unlike elapsed time, it does not grow while the thread waits for a CPU,
//! so a test can compare two amounts of work on a busy machine.

use std::time::Duration;

/// Runs `work`, and returns the CPU time that this thread has spent on it.
///
/// # Panics
/// Panics if the kernel does not provide `/proc/thread-self/schedstat`.
pub fn measure_cpu_time(work: impl FnOnce()) -> Duration {
    let before = read_cpu_time();
    work();
    read_cpu_time().saturating_sub(before)
}

/// Returns the CPU time that this thread has used since it started.
fn read_cpu_time() -> Duration {
    // Linux updates a thread's CPU time in `schedstat` only at a timer tick or when the thread leaves its CPU. Sleeping
    // makes the thread leave its CPU, so the value that is read next is up to date.
    std::thread::sleep(Duration::from_millis(1));

    // The first field of the file is the time that the thread has run on a CPU, in nanoseconds.
    let counts = std::fs::read_to_string("/proc/thread-self/schedstat").expect("the kernel's scheduler statistics");
    let nanos = counts.split_ascii_whitespace().next().and_then(|field| field.parse().ok());
    Duration::from_nanos(nanos.expect("a number of nanoseconds"))
}

//! The statistics and the arenas of the allocator. Only the binary knows the allocator, so it provides the functions.

use std::sync::OnceLock;

static INSTALLED: OnceLock<AllocatorControl> = OnceLock::new();

#[derive(Clone, Copy, Debug)]
pub struct AllocatorUsage {
    /// What the program has allocated and not freed.
    pub allocated_bytes: usize,
    /// The pages that the allocator holds, also for its own records and for memory that was freed.
    pub resident_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct AllocatorControl {
    pub read_usage: fn() -> Option<AllocatorUsage>,
    /// Returns the bytes that the current thread has allocated, less those that it has freed. The number wraps around.
    pub read_thread_bytes: fn() -> u64,
    /// Moves the current thread from the arena of its CPU to one that all callers share, until the thread ends (decision 33).
    pub use_shared_arena: fn(),
}

impl AllocatorControl {
    /// For a program with another allocator, such as a test.
    const NONE: Self = Self { read_usage: || None, read_thread_bytes: || 0, use_shared_arena: || () };

    /// Only the first call counts.
    pub fn install(self) {
        INSTALLED.get_or_init(|| self);
    }

    #[must_use]
    pub fn get() -> Self {
        INSTALLED.get().copied().unwrap_or(Self::NONE)
    }
}

#[must_use]
pub fn read_usage() -> Option<AllocatorUsage> {
    (AllocatorControl::get().read_usage)()
}

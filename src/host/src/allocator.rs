//! Gives library code access to the statistics and arenas of the memory allocator. Only the binary knows the allocator,
//! so it installs the functions at its start.

use std::sync::OnceLock;

static INSTALLED: OnceLock<AllocatorControl> = OnceLock::new();

#[derive(Clone, Copy, Debug)]
pub struct AllocatorUsage {
    /// The memory that the program has allocated and not freed.
    pub allocated_bytes: usize,
    /// The pages that the allocator holds, including its metadata and freed memory.
    pub resident_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct AllocatorControl {
    pub read_usage: fn() -> Option<AllocatorUsage>,
    /// Returns the bytes that the current thread has allocated, less those that it has freed. The number wraps around.
    pub read_thread_bytes: fn() -> u64,
    /// Moves the current thread, until it ends, from the arena of its CPU to a single arena that all callers of this
    /// function share.
    ///
    /// Large requests on any CPU can then reuse each other's freed memory (decision 33 in `docs/decisions/`).
    pub use_shared_arena: fn(),
}

impl AllocatorControl {
    /// Functions that do nothing, for a program with another allocator, such as a test.
    const NONE: Self = Self { read_usage: || None, read_thread_bytes: || 0, use_shared_arena: || () };

    /// Makes these functions those of the process. Only the first call has an effect.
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

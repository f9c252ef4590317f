//! The statistics and the arenas of the allocator. Only the binary knows the allocator, so it provides the functions.

use std::sync::OnceLock;

static READER: OnceLock<fn() -> Option<AllocatorUsage>> = OnceLock::new();
static THREAD_READER: OnceLock<fn() -> u64> = OnceLock::new();
static ARENA_SWITCH: OnceLock<fn()> = OnceLock::new();

#[derive(Clone, Copy, Debug)]
pub struct AllocatorUsage {
    /// What the program has allocated and not freed.
    pub allocated_bytes: usize,
    /// The pages that the allocator holds, also for its own records and for memory that was freed.
    pub resident_bytes: usize,
}

/// Only the first call counts.
pub fn set_reader(reader: fn() -> Option<AllocatorUsage>) {
    READER.get_or_init(|| reader);
}

#[must_use]
pub fn read_usage() -> Option<AllocatorUsage> {
    READER.get()?()
}

/// Only the first call counts.
pub fn set_thread_reader(reader: fn() -> u64) {
    THREAD_READER.get_or_init(|| reader);
}

/// Returns the bytes that the current thread has allocated, less those that it has freed. The number wraps around.
#[must_use]
pub fn read_thread_bytes() -> u64 {
    THREAD_READER.get().map_or(0, |read| read())
}

/// Only the first call counts.
pub fn set_arena_switch(switch: fn()) {
    ARENA_SWITCH.get_or_init(|| switch);
}

/// Moves the current thread from the arena of its CPU to the one that all callers share, until the thread ends (decision 33).
pub fn use_shared_arena() {
    if let Some(switch) = ARENA_SWITCH.get() {
        switch();
    }
}

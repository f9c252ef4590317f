//! The layout of the control file, through which the test harness controls the fault-injection library (the *shim*)
//! inside a replica. The shim maps the file, and the harness writes it in place. This module is compiled into both.

/// The first word of the file, which identifies this layout.
pub(crate) const MAGIC: u64 = 0x5155_494c_5446_4c04;

/// The indexes of the 64-bit words after the first. Words that the harness does not set are written by the shim, mostly
/// as counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub(crate) enum Word {
    /// The process that loaded the shim last.
    Pid = 1,
    /// Syncs of files in the data directory that were executed.
    Syncs = 2,
    /// Set by the harness: the delay of each sync in microseconds.
    SyncDelayUs = 3,
    /// Delayed syncs.
    SyncsDelayed = 4,
    /// Set by the harness: the n-th sync from now on fails; 0 = none.
    SyncErrorIn = 5,
    /// Failed syncs.
    SyncErrors = 6,
    /// Syncs of a file after one of its syncs failed.
    SyncsRetried = 7,
    /// Set by the harness: bytes that can still be written, or [`UNLIMITED`].
    SpaceLeft = 8,
    /// Writes refused because there was no space.
    WritesRefused = 9,
    /// Set by the harness: a sequence lock, which is odd while the harness changes the words of the clocks.
    ClockTurn = 10,
    /// Set by the harness: added to the wall clock, in nanoseconds, two's complement.
    WallOffsetNs = 11,
    /// Set by the harness: the drift of the wall clock in parts per million, two's complement; -1,000,000 stops it.
    WallDriftPpm = 12,
    /// Set by the harness: added to the monotonic clock, in nanoseconds, two's complement.
    MonotonicOffsetNs = 13,
    /// Set by the harness: the drift of the monotonic clock in parts per million. Never so negative that the clock
    /// would go back.
    MonotonicDriftPpm = 14,
    /// Set by the harness: the real monotonic clock when the drift was set, in nanoseconds.
    MonotonicSinceNs = 15,
    /// Readings of a wrong clock.
    ClockLies = 16,
    /// Files that got no slot in the table of files. The harness does not know how much of them is durable.
    SlotsMissing = 17,
    /// Set by the harness: syncs report success without syncing.
    SyncsLie = 18,
    /// Syncs that reported success without syncing.
    SyncLies = 19,
    /// Set by the harness: the real wall-clock time at which the drift was set, in nanoseconds.
    WallSinceNs = 20,
    /// Set by the harness: file systems report that no space is free, and still take writes.
    LooksFull = 21,
    /// Set by the harness: reads of files in the data directory do not return, and neither does `statvfs`.
    ReadsHang = 22,
    /// Set by the harness: syncs do not return.
    SyncsHang = 23,
    /// Set by the harness: syncs of the table files (`.sst`) of the replica's RocksDB state do not return.
    FlushesHang = 24,
    /// Calls that have hung.
    CallsHung = 25,
}

pub(crate) const UNLIMITED: u64 = u64::MAX;

/// The offset of the table of files.
pub(crate) const SLOTS_AT: usize = 4096;
/// The size of the table. Each slot has two words: the inode (0 = free) and the number of durable bytes.
pub(crate) const SLOTS: usize = 1 << 17;
/// The maximum number of slots that the linear probing for an inode tries.
pub(crate) const PROBES: usize = 256;
/// The length of the file.
pub(crate) const LENGTH: usize = SLOTS_AT + SLOTS * 16;
/// A flag in a slot's second word: a sync of the file has failed, so what was not durable never will be.
pub(crate) const LOST: u64 = 1 << 63;

/// Where the search for an inode's slot starts.
pub(crate) const fn first_slot(inode: u64) -> usize {
    // Inodes of one directory are consecutive. The multiplication spreads them.
    let mixed = inode.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    (mixed as usize) % SLOTS
}

//! Limits of the state machine. They bound how long one entry can block apply.

/// Operations in one transaction: enough for a batch of Pod bindings. A delete-range counts as its limit of keys.
pub const TXN_OPS_MAX: usize = 5_000;

/// Delete-ranges in one transaction. Each adds a key to the outcome, which is stored until it is acknowledged.
pub const TXN_RANGES_MAX: usize = 16;

/// Keys that one delete-range examines. Tombstones count, so that a range full of them cannot block apply.
pub const RANGE_KEYS_SEEN_MAX: usize = 20_000;

/// Bytes of records after which a delete-range stops: deleted records are part of the events. The last record may
/// exceed it.
pub const RANGE_BYTES_MAX: usize = 8 << 20;

/// Compares (preconditions on keys) in one transaction.
pub const TXN_COMPARES_MAX: usize = 5_000;

/// Bytes of the values in one transaction. Applying a manifest of 8 MiB is the largest write; the layers above limit
/// all others to 1 MiB plus one object.
pub const TXN_BYTES_MAX: usize = 8 << 20;

/// Bytes of one stored object, the same limit as in Kubernetes.
pub const VALUE_BYTES_MAX: usize = 3 << 19;

/// Expired keys that one `Expire` command deletes.
pub const EXPIRE_KEYS_MAX: u32 = 1_000;

/// History rows that one `Compact` command removes.
pub const COMPACT_ROWS_MAX: u32 = 5_000;

/// Rows of deleted clusters that one `Sweep` command removes.
pub const SWEEP_ROWS_MAX: u32 = 5_000;

/// Deleted clusters that one `ForgetClusters` command examines. It stops tracking those that have no rows left.
pub const FORGET_CLUSTERS_MAX: usize = 32;

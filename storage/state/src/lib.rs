//! `quilt-state`: the replicated state machine.
//!
//! [`Machine::apply`] is deterministic: its result depends only on the state and the log entry.
//!
//! 1. **Time comes from the entry.** Expiry uses only *cluster time*, which the leader stamps on the entry
//!    ([`quilt_proto::Entry::at_ms`]).
//! 2. **Random values come from the command.** Apply generates none.
//! 3. **Apply has no side effects** besides the batch it writes. It returns outcomes and events; its caller publishes
//!    them.
//! 4. **Iteration order is defined.** Only ordered maps; no floats, and no `usize` in stored data.
//! 5. **A rejection is an outcome** like any other, the same on every replica. A store error stops the replica.
//! 6. **Each apply writes one batch** with changes, applied position, membership, sessions (the outcomes of recent
//!    requests) and hash. Replaying the log from any flushed state gives the same bytes.
//! 7. **Requests take effect once.** A repeated request id returns the first outcome; an expired transaction does
//!    nothing.
//! 8. **Old logs stay readable.** Messages only gain fields.
//! 9. **Outcomes are stored and hashed, texts included.** The text of an invalid transaction must never change.
//!
//! This crate knows nothing of Kubernetes kinds, HTTP, openraft, RocksDB, clocks, randomness, files, threads or async.
//!
//! Read `store` and `row` first (how the state is laid out), then `machine` (the entry point), `pending` and `apply`
//! (how commands change the state), `session` (exactly-once requests), and `view` with `horizon` (reads). The other
//! modules hold limits, a cache, checks, feature levels and the restore of a backup.
//!
//! ```
//! use std::sync::Arc;
//! use quilt_proto::{Compare, Entry, Key, Op, Put, Txn};
//! use quilt_state::{Input, Machine, MemoryStore, Payload, Position};
//!
//! let mut machine = Machine::open(Arc::new(MemoryStore::new()))?;
//! let key = Key::new("default", "", "configmaps", "default", "a")?;
//! let put = Put { key: key.bytes().clone(), value: r#"{"metadata":{"resourceVersion":""}}"#.into(), splice_at: 32, ..Put::default() };
//! let txn = Txn::new(vec![Compare::absent(&key)], vec![put.into()]);
//! let entry = Entry { at_ms: 1, wall_ms: 1, commands: vec![txn.into()] };
//! let applied = machine.apply(&[Input { position: Position { index: 1, term: 1, leader: 1 }, payload: Payload::Entry(entry) }])?;
//! let stored = applied.events[0].record.as_ref().expect("a put has a record");
//! assert_eq!(stored.value, r#"{"metadata":{"resourceVersion":"1"}}"#);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![forbid(unsafe_code)]
#![deny(
    clippy::float_arithmetic,
    clippy::float_cmp,
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::indexing_slicing,
    clippy::iter_over_hash_type
)]

mod apply;
pub mod audit;
pub mod feature;
mod hash;
mod head_cache;
pub mod horizon;
pub mod invariant;
pub mod limits;
mod machine;
mod memory;
mod new_epoch;
mod pending;
pub mod row;
mod session;
pub mod store;
pub mod view;

pub use apply::{SweepCursors, record};
pub use audit::{Audit, AuditReport, AuditStep};
pub use feature::{Feature, Unsupported};
pub use hash::StateHash;
pub use horizon::Horizon;
pub use machine::{Applied, ApplyError, Input, Machine, Payload, Position, RequestOutcome, persisted_position};
pub use memory::MemoryStore;
pub use new_epoch::{EpochOptions, EpochSummary, new_epoch};
pub use store::{Batch, Family, Step, Store, StoreError, Write};
pub use view::{ExpiredKeys, Limit, Page, View, ViewError};

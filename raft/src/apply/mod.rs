//! The end of a write's path: committed entries are applied to the state, and the requests that wait for them are
//! answered. The path begins in [`crate::request`].
//!
//! - [`state_machine`]: applies entries, and notifies everything that waits.
//! - [`requests`]: the open requests of this replica's own clients. [`queue_pools`] limits how many a tenant may have,
//!   and [`gathering`] lets them go to the leader together under overload.
//! - [`outcome_waiters`]: on the leader, the requests that other replicas have forwarded.
//! - [`retention`]: takes snapshots and purges the applied log.
//! - `storage_suite`: openraft's tests of a log and a state machine.

pub(crate) mod gathering;
pub(crate) mod outcome_waiters;
pub(crate) mod queue_pools;
pub(crate) mod requests;
pub(crate) mod retention;
pub(crate) mod state_machine;
#[cfg(any(test, simulated))]
pub(crate) mod storage_suite;

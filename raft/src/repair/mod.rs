//! Finds lost or damaged data, and repairs it.
//!
//! - Finding it: [`scan`] reads all data in the background, and [`log_guard`] notices a data directory that was put
//!   back to an earlier state. [`stopper`] then stops the replica.
//! - Repairing it: at the next start, [`rebuild`] fetches the state of a peer. [`snapshot_transfer`] carries that
//!   state, and also the leader's snapshots.
//! - [`recovery`] works on the data of a stopped replica, and restores backups.
//! - [`removal`] notices that this replica is no longer a member.

pub(crate) mod log_guard;
pub(crate) mod rebuild;
pub(crate) mod recovery;
pub(crate) mod removal;
pub(crate) mod scan;
pub(crate) mod snapshot_transfer;
pub(crate) mod stopper;

//! The tasks that watch whether a replica can serve. They publish what they find in [`crate::request::contact`], and
//! leave it to [`crate::leader::succession`] whether a leader goes on leading.
//!
//! - [`monitor`]: whether linearizable reads succeed.
//! - [`progress`]: whether writes are forwarded, committed and applied.
//! - [`disk_watch`]: whether the disk is slow or has stalled, by the rules of [`disk_policy`].
//! - [`watchdog`]: whether the threads run at all.
//! - [`aside`]: whether the replica steps aside for its full disk.

pub(crate) mod aside;
mod disk_policy;
pub(crate) mod disk_watch;
pub(crate) mod monitor;
pub(crate) mod progress;
pub(crate) mod watchdog;

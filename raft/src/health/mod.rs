//! The layer `health`.

mod disk_policy;
pub(crate) mod disk_watch;
pub(crate) mod monitor;
pub(crate) mod progress;
pub(crate) mod watchdog;

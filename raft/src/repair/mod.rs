//! The layer `repair`.

pub(crate) mod log_guard;
pub(crate) mod rebuild;
pub(crate) mod recovery;
pub(crate) mod removal;
pub(crate) mod scan;
pub(crate) mod snapshot_transfer;
pub(crate) mod stopper;

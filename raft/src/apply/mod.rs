//! The layer `apply`.

pub(crate) mod outcome_waiters;
pub(crate) mod queue_pools;
pub(crate) mod requests;
pub(crate) mod retention;
pub(crate) mod state_machine;
#[cfg(any(test, simulated))]
pub(crate) mod storage_suite;

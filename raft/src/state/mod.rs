//! The layer `state`.

pub(crate) mod applied;
pub(crate) mod clock;
pub(crate) mod hash_consensus;
pub(crate) mod history;
pub(crate) mod hub;
pub(crate) mod meter;
pub(crate) mod recent;
pub(crate) mod view;

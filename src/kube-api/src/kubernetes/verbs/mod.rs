//! The verbs, one implementation each, for every kind.

pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod get;
pub(crate) mod list;
pub(crate) mod patch;
mod strategy;
pub(crate) mod update;
pub(crate) mod watch;

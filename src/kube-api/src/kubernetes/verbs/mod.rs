//! The verbs of the Kubernetes API. Each has one implementation, which serves every kind.

pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod get;
pub(crate) mod list;
pub(crate) mod patch;
mod strategy;
pub(crate) mod update;
pub(crate) mod watch;

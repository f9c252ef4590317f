//! Rolling restarts (decision 53): their rules, which replicas and the command line share, and how a process replaces
//! itself.

pub(crate) mod agents;
pub(crate) mod plan;
pub(crate) mod program;
#[cfg(test)]
mod tests;

//! Rolling restarts (decision 53): their rules, which replicas and the command line share, and how a process replaces
//! itself.

pub mod agents;
pub mod plan;
pub mod program;
#[cfg(test)]
mod tests;

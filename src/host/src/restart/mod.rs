//! The rules of rolling restarts (decision 53), which replicas and the command line share, and the code by which a
//! process executes its installed program again.
//!
//! A *roll* is one rolling restart: first of the replicas, then optionally of the agents. The *feature level* decides
//! which features the replicas may write to their data. A *hold* keeps that level from rising, so that the previous
//! release can still read the data.

pub mod agents;
pub mod plan;
pub mod program;
#[cfg(test)]
mod tests;

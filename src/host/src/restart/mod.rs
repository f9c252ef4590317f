//! The rules of rolling restarts, which replicas and the command line share, and the code by which a process executes
//! its installed program again.
//!
//! A *roll* is one rolling restart: first of the replicas, then optionally of the agents. The *feature level* decides
//! which features the replicas may write to their data. A *hold* keeps that level from rising, so that the previous
//! release of quiltd can still read the data. Decision 53 in `docs/decisions/` gives the reasons for this design.

pub mod agents;
pub mod plan;
pub mod program;
#[cfg(test)]
mod tests;

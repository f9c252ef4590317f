//! Chaos tests: clients use a real control plane while named faults are injected, and an oracle checks what they saw.
//!
//! [`scenario`] has the table of scenarios, [`run`] runs one, and [`report`] sums up the results. The
//! [oracle](crate::oracle) checks the clients' history, and each [fault](crate::fault) reports whether it took effect.
//! A run without load, or without the effect of its faults, is void and proves nothing.

mod bystanders;
pub mod command;
pub mod coverage;
mod judge;
pub mod memory;
pub mod progress;
mod readiness;
pub mod report;
pub mod run;
pub mod scenario;
mod settle;
pub mod soak;
mod timeline;
mod verdict;

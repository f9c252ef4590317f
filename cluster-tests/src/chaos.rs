//! Chaos tests: clients use a real control plane while named faults are injected, and an oracle checks what they saw.
//!
//! [`scenario`] has the table of scenarios, [`run`] runs one, and [`report`] sums up the results. The
//! [oracle](crate::oracle) checks the clients' history, and each [fault](crate::fault) reports whether it took effect.
//! Two rules hold in every scenario: a `majority` that can talk serves, and `health` agrees with service. A run is
//! [void](crate::fault::Void), and proves nothing, only for a cause in the harness.

mod bystanders;
pub mod command;
pub mod coverage;
mod etcd;
mod health;
mod judge;
mod majority;
mod member;
pub mod memory;
mod observer;
pub mod progress;
pub mod report;
pub mod run;
pub mod scenario;
mod settle;
pub mod soak;
pub mod table;
mod timeline;
mod tools;
mod verdict;

//! Chaos tests: clients use a real control plane while named faults are injected, and an oracle checks what they saw.
//!
//! [`scenario`] has the table of scenarios, [`run`] runs one, [`report`] sums up the results, and [`command`] is the
//! command line. The [oracle](crate::oracle) checks the clients' history, and each [fault](crate::fault) reports
//! whether it took effect.
//!
//! Two more rules are checked in every scenario. A majority of replicas that can reach each other must serve (module
//! `majority`), and a replica must report itself as healthy if it serves requests, and not if it cannot (module
//! `health`). A run is [void](crate::fault::Void), which means that it proves nothing, only for a cause in the test
//! harness or on its host. Any other error fails the run.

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

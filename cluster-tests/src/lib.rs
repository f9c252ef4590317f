//! Starts whole clusters of real binaries on loopback, for tests that use them as users do: with kubectl, HTTP and
//! signals.
//!
//! Nothing here depends on the internals of a replica. A test starts a [`cluster::Cluster`] and talks to its replicas
//! through [`client::Client`] and [`kubectl::Kubectl`]. While it kills and restarts replicas, [`writers::Writers`] keep
//! writing and a [`watch::Watch`] collects events. A test waits for conditions with [`wait::until`], never for a fixed
//! time.
//!
//! Read the crate in this order:
//!
//! 1. [`process`], [`cluster`], [`client`], [`kubectl`] and [`wait`] are the basis of most tests.
//! 2. [`proxy`] and [`fault`] break the network, the processes and the disks of a cluster.
//! 3. [`workload`] sends requests, [`history`] records them, and [`oracle`] checks that the record is linearizable.
//! 4. [`chaos`] combines workloads, faults and the oracle into runs.
//! 5. The remaining large modules are independent of each other: [`pages`] and [`reader`] run the manual, [`hosts`]
//!    simulates machines, [`neighbours`] checks the isolation of tenants, [`overload`] offers more than replicas can
//!    serve, [`mod@bench`] measures performance, and [`compare`] compares quiltd with Kubernetes.
#![forbid(unsafe_code)]

pub mod bench;
pub mod binary;
pub mod bucket;
pub mod chaos;
pub mod cli;
pub mod client;
pub mod cluster;
pub mod compare;
pub mod fault;
pub mod files;
pub mod history;
pub mod hosts;
pub mod kubectl;
pub mod loopback;
pub mod mutants;
pub mod neighbours;
pub mod oracle;
pub mod overload;
pub mod pages;
pub mod panics;
pub mod process;
pub mod programs;
pub mod proxy;
pub mod reader;
pub mod rules;
mod starvation;
pub mod tenant;
pub mod transcript;
mod validator;
pub mod wait;
pub mod watch;
pub mod workload;
pub mod writers;

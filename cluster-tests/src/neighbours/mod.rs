//! The noisy-neighbour test. Four tenants, the *offenders*, use every route with slow, huge and frequent requests,
//! while a fifth one, the *quiet tenant*, must get no refusal. The tests and the benchmark differ only in their
//! [`Plan`].
//!
//! The requests, called *cases*, are data in `cluster-tests/neighbours/`. A run has *phases*, such as one for each way
//! in which the offenders misbehave. A phase ends after a number of requests. This module measures latencies, but sets
//! no limit on them.

mod caller;
mod disabling;
mod offender;
mod operator;
mod quiet;
mod routes;
mod run;
mod service;
mod slow;
mod table;
mod template;

use std::time::Duration;

pub use self::quiet::Latencies;
pub use self::run::{Phase, Report, check_cases, run};

const OFFENDERS: usize = 4;
/// The limit on a replica's peak resident memory, including the pages of its executable.
const RESIDENT_MIB_MAX: u64 = 2 << 10;

/// Which number applies where a case has a pair of sizes, such as `4|32`: the first for `Reduced`, the second for
/// `Full`.
#[derive(Clone, Copy, Debug)]
pub enum Sizes {
    Reduced,
    Full,
}

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub replicas: u16,
    pub sizes: Sizes,
    /// How many of the offenders send each huge request, and write each history (a series of changes that is costly to
    /// read).
    pub senders: usize,
    /// How many copies of a huge request each of these offenders sends at once.
    pub huge_at_once: usize,
    /// How many copies of each ordinary request each offender sends at once.
    pub often: usize,
    /// How many times the quiet tenant sends each of its requests in the phase without offenders, and in each phase in
    /// which the offenders keep slow requests open.
    pub quiet_rounds: usize,
    /// The interval at which the quiet tenant repeats each of its requests.
    pub quiet_interval: Duration,
    /// Whether the offenders' node agents and Pods run at the lowest CPU priority. In production they would run on
    /// other hosts and take no CPU time from the replicas.
    pub agents_yield: bool,
    /// How much address space a replica may map beyond what it has mapped after its start. The limit also counts
    /// stacks, and the pages that each arena of the allocator has returned to the system.
    pub address_space_mib: u64,
}

impl Plan {
    pub const SHORT: Self = Self {
        replicas: 1,
        sizes: Sizes::Reduced,
        senders: 1,
        huge_at_once: 1,
        often: 4,
        quiet_rounds: 4,
        quiet_interval: Duration::from_millis(250),
        agents_yield: false,
        address_space_mib: RESIDENT_MIB_MAX,
    };

    pub const LONG: Self = Self {
        replicas: 3,
        sizes: Sizes::Full,
        senders: OFFENDERS,
        huge_at_once: 2,
        often: 64,
        quiet_rounds: 400,
        quiet_interval: Duration::from_millis(100),
        agents_yield: false,
        address_space_mib: 2 * RESIDENT_MIB_MAX,
    };

    /// Returns the share of `items`, which are huge requests or histories, that the offender with this index sends.
    fn select_items<'a, T>(&self, items: &'a [T], offender: usize) -> Vec<&'a T> {
        let own = items.iter().enumerate().filter(|(index, _)| (index + offender) % OFFENDERS < self.senders);
        own.map(|(_, item)| item).collect()
    }
}

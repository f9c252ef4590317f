//! [`Plan`] holds the parameters of a simulated run that are drawn from its seed before it starts: the number of
//! replicas, the network, the disks, and how often faults occur.

use std::time::Duration;

use quilt_proto::ReplicaId;
use quilt_raft_simulated::model::Weather;
use quilt_raft_simulated::{Options, Timing};
use quilt_test_support::Rng;

use crate::pace::Pace;

#[derive(Clone, Debug)]
pub struct Plan {
    pub pace: Pace,
    /// The number of replicas at the start.
    pub replicas: u64,
    /// Clients that write and read keys.
    pub clients: u64,
    /// Clients that compete for limited resources.
    pub claimants: u64,
    pub keys: u64,
    pub reads_percent: u64,
    pub watchers: u64,
    /// The longest pause of a client between two requests.
    pub think_ms_max: u64,
    /// The delays and losses of the network.
    pub weather: Weather,
    /// The shortest and the longest duration of a sync.
    pub sync_us: (u64, u64),
    /// The mean time between faults.
    pub fault_every_ms: u64,
    /// The mean time between the operator's commands.
    pub command_every_ms: u64,
    /// Whether replicas are added and removed.
    pub membership_changes: bool,
    /// How much too fast or too slow monotonic clocks may run, in parts per million.
    pub drift_ppm_max: u64,
    /// Log kept for replicas that lag.
    pub log_keep_bytes: u64,
    /// Events kept in memory for watches.
    pub event_ring_bytes: usize,
    pub timing: Timing,
    /// A replica stops when nothing has become durable on its disk for this long.
    pub disk_stalled: Duration,
}

impl Plan {
    /// Draws the plan of a seed. The pace (how often requests and faults occur) is drawn too, unless it is given.
    #[must_use]
    pub fn for_seed(seed: u64, pace: Option<Pace>) -> Self {
        let pace = pace.unwrap_or_else(|| Pace::for_seed(seed));
        let mut rng = Rng::new(seed).child(2);
        let within = |(least, most): (u64, u64), rng: &mut Rng| rng.between(least, most);

        let replicas = *rng.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 7]).expect("there are some");
        let rough = rng.percent(50);
        let delay_us = if rough { (100, 50_000) } else { (50, 2_000) };
        let weather = Weather {
            delay_us,
            spikes_ppm: if rough { 2_000 } else { 100 },
            spike_us: (50_000, 800_000),
            losses_ppm: if rough { 5_000 } else { 100 },
            resets_ppm: if rng.percent(50) { 200 } else { 0 },
        };
        let sync_us = if rng.percent(30) { (1_000, 20_000) } else { (50, 2_000) };
        let defaults = Options::new(ReplicaId(1), "");

        Self {
            pace,
            replicas,
            clients: rng.between(2, 8),
            claimants: *rng.child(2).pick(&[0, 2, 3, 4]).expect("there are some"),
            reads_percent: rng.child(3).between(15, 70),
            keys: rng.between(3, 24),
            watchers: rng.between(1, 4),
            think_ms_max: within(pace.think_ms(), &mut rng),
            weather,
            sync_us,
            fault_every_ms: within(pace.fault_ms(), &mut rng),
            command_every_ms: within(pace.command_ms(), &mut rng),
            membership_changes: rng.percent(30),
            drift_ppm_max: if rng.percent(30) { 100_000 } else { 200 },
            log_keep_bytes: rng.between(4 << 10, 64 << 10),
            event_ring_bytes: usize::try_from(rng.between(4 << 10, 256 << 10)).unwrap_or(1 << 16),
            timing: defaults.timing,
            disk_stalled: defaults.disk_stalled,
        }
    }

    /// Returns the plan of a seed without a bad network, slow disks or drift, for tests that inject their own fault.
    pub(crate) fn calm(seed: u64, replicas: u64) -> Self {
        Self {
            replicas,
            weather: Weather::calm(),
            sync_us: (50, 2_000),
            drift_ppm_max: 0,
            ..Self::for_seed(seed, Some(Pace::Busy))
        }
    }

    /// A random time around a mean.
    pub(crate) fn around(rng: &mut Rng, mean_ms: u64) -> Duration {
        Duration::from_millis(rng.between(mean_ms / 4, mean_ms * 7 / 4))
    }
}

//! [`Timing`], and the configuration of openraft with the reason for each setting.

use std::time::Duration;

use openraft::SnapshotPolicy;

use crate::base::duration::millis;
use crate::base::error::OpenError;

/// Timing of heartbeats and elections on a host where messages are not delayed. Where they are, leases and elections
/// take longer ([`crate::election`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two heartbeats of the leader.
    pub heartbeat_ms: u64,
    /// Shortest election timeout of a follower.
    pub election_min_ms: u64,
    /// Longest election timeout; also the leader's lease, during which no election can begin.
    pub election_max_ms: u64,
}

impl Default for Timing {
    /// Fails over in well under half a second and still tolerates a slow disk's hiccups. Heartbeats are most of an idle
    /// replica's work (decision 35 in `docs/decisions`).
    fn default() -> Self {
        Self { heartbeat_ms: 60, election_min_ms: 150, election_max_ms: 250 }
    }
}

impl Timing {
    /// The timing for hosts where a process may be paused for tens of milliseconds at a time.
    #[must_use]
    pub const fn relaxed() -> Self {
        Self { heartbeat_ms: 150, election_min_ms: 600, election_max_ms: 1_200 }
    }

    #[must_use]
    pub const fn lease(&self) -> Duration {
        Duration::from_millis(self.election_max_ms)
    }
}

/// Longest wait for the answer to a heartbeat. A shorter limit would gain nothing: a second request on the same
/// connection would arrive no sooner, and a lost connection ends the wait anyway.
const ANSWERED_WITHIN_MS: u64 = 2_000;

/// Longest transfer of one snapshot, including its installation.
const SNAPSHOT_TIMEOUT_MS: u64 = 10 * 60 * 1_000;

/// Builds openraft's configuration. Every deliberate choice is written out, even where it is the default.
pub(crate) fn config(cluster: &str, timing: Timing) -> Result<openraft::Config, OpenError> {
    let config = openraft::Config {
        cluster_name: cluster.to_owned(),
        // The `election` module decides when a leader sends heartbeats and when a follower starts an election.
        // openraft's own timers must not interfere on a slow host, so its lease and its timeouts are long. openraft
        // uses `heartbeat_interval` as the time limit for the answer to a heartbeat.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: ANSWERED_WITHIN_MS,
        // How long a candidate waits for a vote. This includes two syncs to disk: the candidate and the voter each
        // store their vote.
        election_timeout_min: millis(LEASE_MAX),
        election_timeout_max: ANSWERED_WITHIN_MS + millis(LEASE_MAX.max(timing.lease())),
        // A replica that cannot win must not disturb a working leader with a higher term.
        enable_pre_vote: Some(true),
        // A restarted leader may have lost unflushed state: it has to be elected again.
        enable_leader_restore: Some(false),
        // A replica that has lost its log must be repaired first, or join with a new id.
        allow_log_reversion: Some(false),
        // `retention` decides on snapshots and purges by bytes, not by number of entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Only a blocking `add_learner` uses this threshold; `membership` decides when a learner has caught up.
        replication_lag_threshold: u64::MAX,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        max_payload_entries: 1_024,
        // Retry soon at first: a peer that restarts is back within a second. Keep retrying often: the peer is useful
        // only once it has caught up, and an attempt costs little.
        backoff: Some("20ms 40ms 80ms ...200ms".to_owned()),
        ..openraft::Config::default()
    };

    config.validate().map_err(|error| OpenError::Settings(error.to_string()))
}

/// The longest lease. However large the measured delays are, a leader that stays silent for this long is replaced.
pub(crate) const LEASE_MAX: Duration = Duration::from_secs(5);

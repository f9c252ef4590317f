//! Cluster time: the monotonic clock that every expiry counts by.
//!
//! The leader's monotonic clock drives cluster time, so a jump of a wall clock never expires anything. The leader's
//! wall clock may pull cluster time forward, but only slowly. The leader *stamps* each log entry with cluster time.
//! Every heartbeat carries cluster time too, so that the next leader continues from there: the last log entry may be
//! hours old.

use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::base::duration::millis;
use crate::base::host::wall_ms;
use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// Wall time may speed cluster time up by one part in twenty, and never slow it down.
const SLEW_SHARE: u32 = 20;

/// One correction towards wall time covers at most this much elapsed time. A leader that had been a follower for an
/// hour would otherwise jump three minutes at once, and expire everything with a shorter lifetime.
const SLEW_OVER_MAX: Duration = Duration::from_secs(1);

/// The time in a heartbeat is already old on arrival, by the network delay. So a follower whose clock is ahead of that
/// time by no more than this slows down only slightly, and stays close to the time in the least delayed of the recent
/// heartbeats.
const NETWORK_DELAY: Duration = Duration::from_millis(50);
/// Such a follower falls back by the time since the last heartbeat divided by this number.
const SMALL_CORRECTION: u32 = 100;
/// The divisor for a follower that is ahead by more than [`NETWORK_DELAY`], since its clock may run fast.
const LARGE_CORRECTION: u32 = 4;

struct ClockState {
    /// Cluster time at `at`; zero before the first stamp.
    time: Duration,
    at: Instant,
    /// The latest time stamped or returned, so that the clock never goes back.
    latest_ms: u64,
    /// Whether `time` comes from a leader's clock, not only from log entries.
    is_certain: bool,
}

impl ClockState {
    /// This replica's estimate of cluster time at `now`.
    fn estimate(&self, now: Instant) -> Duration {
        self.time.saturating_add(now.saturating_duration_since(self.at))
    }

    /// Moves the clock forward to `time` if it is behind.
    fn raise(&mut self, time: Duration, now: Instant) {
        if time > self.estimate(now) {
            self.time = time;
            self.at = now;
        }
    }

    /// Moves towards `leader`, the leader's time when it sent the message that arrived at `at`.
    fn follow(&mut self, leader: Duration, at: Instant) {
        // Messages may be processed in another order than they arrived.
        let now = self.at.max(at);
        let leader = leader.saturating_add(now.saturating_duration_since(at));

        let passed = now.saturating_duration_since(self.at).min(SLEW_OVER_MAX);
        let estimate = self.estimate(now);
        let share = if estimate <= leader + NETWORK_DELAY { SMALL_CORRECTION } else { LARGE_CORRECTION };

        self.time = leader.max(estimate.saturating_sub(passed / share));
        self.at = now;
        self.is_certain = true;
    }

    /// Advances the clock as leader, while the host's wall clock shows `wall_ms`.
    fn lead(&mut self, now: Instant, wall_ms: u64) -> Duration {
        let passed = now.saturating_duration_since(self.at).min(SLEW_OVER_MAX);
        let estimate = self.estimate(now);
        let lag = Duration::from_millis(wall_ms).saturating_sub(estimate);

        self.time = estimate + lag.min(passed / SLEW_SHARE);
        self.at = self.at.max(now);
        self.is_certain = true;
        self.time
    }
}

/// This replica's estimate of cluster time.
pub(crate) struct Clock {
    state: Mutex<ClockState>,
}

impl Clock {
    /// A clock that continues from the applied cluster time.
    pub(crate) fn new(applied_ms: u64) -> Self {
        let time = Duration::from_millis(applied_ms);
        Self { state: Mutex::new(ClockState { time, at: TypeConfig::now(), latest_ms: applied_ms, is_certain: false }) }
    }

    /// Moves the clock forward to `applied_ms`, the last stamp applied here. That stamp may be old: an entry without a
    /// stamp, such as a new leader's first one, leaves the previous stamp in place.
    pub(crate) fn applied(&self, applied_ms: u64) {
        let mut state = self.state.lock();
        state.raise(Duration::from_millis(applied_ms), TypeConfig::now());
        state.latest_ms = state.latest_ms.max(applied_ms);
    }

    /// Follows `leader_ms`, the leader's time in the heartbeat that arrived at `at`. `leader_ms` is 0, and is ignored,
    /// before the first stamp or if the leader runs an earlier release of quiltd.
    pub(crate) fn follow(&self, leader_ms: u64, at: Instant) {
        if leader_ms > 0 {
            self.state.lock().follow(Duration::from_millis(leader_ms), at);
        }
    }

    /// The time that a leader sends with a heartbeat; 0 before the first stamp.
    pub(crate) fn lead(&self) -> u64 {
        let mut state = self.state.lock();
        if state.time.is_zero() { 0 } else { millis(state.lead(TypeConfig::now(), wall_ms())) }
    }

    /// The time that this replica sends to a candidate; 0 when it has received none from a leader since it started.
    pub(crate) fn certain_ms(&self) -> u64 {
        let state = self.state.lock();
        if state.is_certain { millis(state.estimate(TypeConfig::now())) } else { 0 }
    }

    /// Learns the time from a voter, which sends 0 if it does not know the time. The voter's time counts only when this
    /// replica does not know the time itself: otherwise the fastest clock would prevail at every election.
    pub(crate) fn learn(&self, voter_ms: u64) {
        let mut state = self.state.lock();
        if !state.is_certain {
            state.raise(Duration::from_millis(voter_ms), TypeConfig::now());
        }
    }

    /// The best local estimate.
    ///
    /// Before the first stamp this is wall time, which is where the first stamp starts: if the estimate were zero, a
    /// duration measured across that stamp would come out as all the time since 1970. This wall time is not stored,
    /// because the stamp comes from the leader's host, and a local wall clock that is ahead must not push cluster time
    /// forward.
    pub(crate) fn now_ms(&self) -> u64 {
        let mut state = self.state.lock();
        if state.time.is_zero() {
            return state.latest_ms.max(wall_ms());
        }

        let estimate = state.estimate(TypeConfig::now());
        state.latest_ms = state.latest_ms.max(millis(estimate));
        state.latest_ms
    }

    /// How far this host's wall clock is behind cluster time.
    pub(crate) fn wall_is_behind(&self) -> Duration {
        let state = self.state.lock();
        // Before the first stamp there is no cluster time to compare with.
        if state.time.is_zero() {
            return Duration::ZERO;
        }

        state.estimate(TypeConfig::now()).saturating_sub(Duration::from_millis(wall_ms()))
    }

    /// Returns the leader's stamp for a new entry: cluster time and wall time.
    pub(crate) fn stamp(&self) -> (u64, u64) {
        let wall = wall_ms();
        let mut state = self.state.lock();
        let now = TypeConfig::now();

        if state.time.is_zero() {
            // The first stamp of a new control plane starts at wall time, so that cluster time and wall time show
            // similar values.
            state.time = Duration::from_millis(wall.max(1));
            state.at = now;
        }

        let time = state.lead(now, wall);
        state.latest_ms = state.latest_ms.max(millis(time));
        (state.latest_ms, wall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const HEARTBEAT: Duration = Duration::from_millis(60);

    fn state(time: Duration, at: Instant) -> ClockState {
        ClockState { time, at, latest_ms: 0, is_certain: false }
    }

    /// A duration measured across the very first stamp is right; and when another host stamps first, that host's clock
    /// counts.
    #[test]
    fn the_first_stamp_does_not_jump() {
        let clock = Clock::new(0);
        assert_eq!(clock.lead(), 0, "nothing is known before it");
        assert_eq!(clock.certain_ms(), 0, "nothing is known before it");

        let before = clock.now_ms();
        let (first, _) = clock.stamp();
        assert!(first.saturating_sub(before) < 60_000, "{before} and then {first}");
        assert!(clock.now_ms() >= first);

        let follower = Clock::new(0);
        let ahead = follower.now_ms();
        let stamped = ahead - 3_600_000;
        follower.applied(stamped);
        assert!((stamped..ahead - 3_000_000).contains(&follower.now_ms()));
    }

    /// A hundred leaders die, each after 40 s without an entry. The next leader applies its own first entry, which has
    /// no stamp and so leaves the old stamp in place, and still continues from the previous leader's time.
    #[test]
    fn an_election_loses_nothing() {
        let began = TypeConfig::now();
        let stamped = Duration::from_secs(1_000);
        let mut replicas = [state(stamped, began), state(stamped, began), state(stamped, began)];
        let mut now = began;

        for election in 0..100 {
            let leader = election % 3;
            replicas[leader].raise(stamped, now);
            for round in 0..40_000 / 60 {
                now += HEARTBEAT;
                let said = replicas[leader].lead(now, 0);
                // Messages take 1 ms to 20 ms.
                let late = MS * (1 + (round * 7) % 20);
                (0..3).filter(|id| *id != leader).for_each(|id| replicas[id].follow(said, now + late));
            }
            now += Duration::from_millis(264);
        }

        let truly = now - began;
        let passed = replicas[0].estimate(now) - stamped;
        assert!(passed <= truly, "{passed:?} of {truly:?}: more than 5 ms an election");
        assert!(truly - passed < MS * 500, "{passed:?} of {truly:?}: more than 5 ms an election");
    }

    /// A replica that has just started knows only the last entry's time. It learns the current time from the first
    /// heartbeat or from a voter; a replica that knows the time ignores voters.
    #[test]
    fn a_restarted_replica_learns_the_time() {
        let lived = Clock::new(1_000);
        lived.follow(600_000, TypeConfig::now());
        let started = Clock::new(1_000);
        assert_eq!(started.certain_ms(), 0, "it has no time to send to a candidate");

        started.learn(0);
        assert!(started.now_ms() < 60_000);

        started.learn(lived.certain_ms());
        assert!(started.stamp().0 >= 600_000);

        lived.learn(900_000);
        assert!(lived.now_ms() < 700_000);
    }

    /// A heartbeat that was delayed does not set a follower back, and a follower whose clock runs 10 % fast is held
    /// close to the leader.
    #[test]
    fn a_late_heartbeat_does_not_set_time_back() {
        let began = TypeConfig::now();
        let mut follower = state(Duration::from_secs(10), began);
        follower.follow(Duration::from_secs(10), began);

        follower.follow(Duration::from_secs(10), began + MS * 600);
        assert!(follower.estimate(began + MS * 600) >= Duration::from_secs(10) + MS * 450);

        follower.follow(Duration::from_secs(10) + MS * 650, began + MS * 650);
        assert_eq!(follower.estimate(began + MS * 650), Duration::from_secs(10) + MS * 650);

        let mut fast = state(Duration::from_secs(10), began);
        (1..1_000).for_each(|round| {
            fast.follow(Duration::from_secs(10) + HEARTBEAT * round, began + HEARTBEAT * round * 11 / 10);
        });
        let ahead = fast.estimate(began + HEARTBEAT * 999 * 11 / 10) - (Duration::from_secs(10) + HEARTBEAT * 999);
        assert!(ahead < NETWORK_DELAY + HEARTBEAT, "{ahead:?}");
    }

    /// A leader's wall clock that is ahead speeds cluster time up by a twentieth, even after a long time as follower; a
    /// wall clock that is behind does not slow cluster time down.
    #[test]
    fn wall_time_corrects_slowly() {
        let began = TypeConfig::now();
        let hour = Duration::from_secs(3_600);
        let mut clock = state(hour, began);
        assert_eq!(clock.lead(began + hour, u64::MAX), hour * 2 + MS * 50);

        let before = clock.estimate(began + hour);
        for round in 1..=100 {
            clock.lead(began + hour + HEARTBEAT * round, u64::MAX);
        }
        assert_eq!(clock.estimate(began + hour + HEARTBEAT * 100) - before, MS * 6_300);

        let before = clock.estimate(began + hour * 2);
        assert_eq!(clock.lead(began + hour * 2, 0), before);
    }

    /// Stamps never go back, and an applied stamp that is ahead of the clock moves the clock forward to it.
    #[test]
    fn cluster_time_is_monotonic_and_follows_the_log() {
        let clock = Clock::new(1_000);
        let (first, _) = clock.stamp();
        assert!((1_000..60_000).contains(&first), "a wall clock far ahead must not move it at once: {first}");

        clock.applied(5_000_000_000_000);
        assert!(clock.now_ms() >= 5_000_000_000_000);

        clock.applied(7);
        assert!(clock.stamp().0 >= 5_000_000_000_000);
    }
}

//! [`Pace`]: measures how long log syncs take, including the one under way. [`crate::health::disk_policy`] decides what
//! counts as slow.
//!
//! One thread, the *log writer*, writes and syncs the log, and does one thing at a time. So the time during which any
//! write waits, divided by the number of syncs, is the duration of one sync: queueing for an earlier sync counts once,
//! and so does a group of a thousand entries.
//!
//! On a busy host the log writer also waits for a CPU, before a sync and after it. That is not the disk's fault, so
//! this waiting time is subtracted.

use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use super::Instant;
use crate::base::host;
use crate::base::types::TypeConfig;

/// How often the duration of syncs is sampled.
pub(crate) const SLOT: Duration = Duration::from_millis(500);
/// A shorter sync is not slow, so the wait for a CPU is not looked up for it.
const NOTABLE: Duration = Duration::from_millis(10);

/// Tracks the writes to the log that are not durable yet, and measures their syncs.
#[derive(Default)]
pub(crate) struct Pace {
    state: Mutex<PaceState>,
}

#[derive(Default)]
struct PaceState {
    /// Writes submitted that are not durable yet.
    waiting: u64,
    /// Since when a write has been waiting; restarts whenever a write becomes durable while others wait.
    since: Option<Instant>,
    /// Total duration of the syncs that have finished since the last sample.
    busy: Duration,
    /// Time of the last sample, and the number of syncs by then.
    sampled: Option<(Instant, u64)>,
    /// The log writer's total wait for a CPU when it was last looked up.
    waited: Duration,
}

/// What was measured between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slot {
    /// Duration of one sync, or how long the sync under way has taken so far; `None` if there was no sync.
    pub(crate) sync: Option<Duration>,
    /// How long a write has been waiting with nothing becoming durable.
    pub(crate) stuck: Duration,
}

/// What the last samples say about the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Speed {
    pub(crate) typical_sync: Option<Duration>,
    pub(crate) slowest_sync: Option<Duration>,
    /// Whether the disk has been slow while another voter's was not, and has not recovered yet.
    pub(crate) is_slow: bool,
    /// Set while the disk is slow now: a disk whose slowest sync takes at most this long is clearly faster.
    pub(crate) faster_sync: Option<Duration>,
}

impl Pace {
    /// Records that a write is handed to the log.
    pub(crate) fn begin(&self) {
        self.begin_at(TypeConfig::now());
    }

    /// Records that a write is durable or has failed. Must be called on the log writer's thread.
    pub(crate) fn end(&self) {
        self.end_at(TypeConfig::now(), host::waited_for_cpu);
    }

    pub(crate) fn is_syncing(&self) -> bool {
        self.state.lock().waiting > 0
    }

    fn begin_at(&self, now: Instant) {
        let mut state = self.state.lock();
        if state.waiting == 0 {
            state.since = Some(now);
        }
        state.waiting += 1;
    }

    fn end_at(&self, now: Instant, waited_for_cpu: impl FnOnce() -> Duration) {
        let mut state = self.state.lock();
        if let Some(since) = state.since {
            let mut took = now - since;
            if took >= NOTABLE {
                let waited = waited_for_cpu();
                took = took.saturating_sub(waited.saturating_sub(state.waited));
                state.waited = waited;
            }
            state.busy += took;
        }

        state.waiting = state.waiting.saturating_sub(1);
        state.since = (state.waiting > 0).then_some(now);
    }

    /// Samples the time since the last call; `syncs` is the log's own count of syncs so far.
    pub(crate) fn sample(&self, now: Instant, syncs: u64) -> Slot {
        let mut state = self.state.lock();
        let before = state.sampled.replace((now, syncs));
        let stuck = state.since.map_or(Duration::ZERO, |since| now - since);

        let was_paused = before.is_none_or(|(at, _)| now - at > SLOT * 3);
        if was_paused {
            // The last sample is missing or overdue, as after a pause of the process. Discard the measurements and
            // restart the timing, because the write under way may have finished long ago.
            state.busy = Duration::ZERO;
            state.since = state.since.map(|_| now);
            return Slot::default();
        }

        let busy = std::mem::take(&mut state.busy);
        let syncs = syncs.saturating_sub(before.map_or(0, |(_, syncs)| syncs));
        let sync = if busy.is_zero() {
            stuck
        } else {
            // Divide by at least one: the log may have counted a sync in the previous sample, a moment before the
            // writes of that sync were reported durable.
            (busy / u32::try_from(syncs.max(1)).unwrap_or(u32::MAX)).max(stuck)
        };

        Slot { sync: Some(sync).filter(|sync| !sync.is_zero()), stuck }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Ten consecutive syncs of 20 ms, each with a group of three writes that waited for the previous one, measure as
    /// 20 ms each; a quiet half second gives no measurement.
    #[test]
    fn queueing_and_groups_count_once() {
        let pace = Pace::default();
        let begun = TypeConfig::now();
        pace.sample(begun, 0);

        let mut now = begun;
        (0..3).for_each(|_| pace.begin_at(now));
        for _ in 0..10 {
            now += MS * 20;
            (0..3).for_each(|_| pace.begin_at(now));
            (0..3).for_each(|_| pace.end_at(now, || Duration::ZERO));
        }
        (0..3).for_each(|_| pace.end_at(now, || Duration::ZERO));

        let slot = pace.sample(begun + SLOT, 10);
        assert_eq!(slot, Slot { sync: Some(MS * 20), stuck: Duration::ZERO });
        assert_eq!(pace.sample(begun + SLOT * 2, 10), Slot::default());
    }

    /// A stuck sync shows while it lasts, with its duration so far, and once more when it is done.
    #[test]
    fn a_sync_under_way_is_measured() {
        let pace = Pace::default();
        let begun = TypeConfig::now();
        pace.sample(begun, 0);
        pace.begin_at(begun);

        for half_seconds in 1..20 {
            let slot = pace.sample(begun + SLOT * half_seconds, 0);
            assert_eq!(slot, Slot { sync: Some(SLOT * half_seconds), stuck: SLOT * half_seconds });
        }

        pace.end_at(begun + SLOT * 19 + MS * 100, || Duration::ZERO);
        let slot = pace.sample(begun + SLOT * 20, 1);
        assert_eq!(slot, Slot { sync: Some(SLOT * 19 + MS * 100), stuck: Duration::ZERO });
    }

    /// On a busy host, a sync of 80 ms of which the log writer waited 70 ms for a CPU took 10 ms.
    #[test]
    fn waiting_for_a_cpu_does_not_count() {
        let pace = Pace::default();
        let begun = TypeConfig::now();
        pace.sample(begun, 0);

        pace.begin_at(begun);
        pace.end_at(begun + MS * 80, || MS * 70);
        assert_eq!(pace.sample(begun + SLOT, 1).sync, Some(MS * 10));

        pace.begin_at(begun + SLOT);
        pace.end_at(begun + SLOT + MS * 80, || MS * 75);
        assert_eq!(pace.sample(begun + SLOT * 2, 2).sync, Some(MS * 75), "only what was waited since");
    }

    /// A process that was paused for a minute does not blame its disk.
    #[test]
    fn a_paused_process_is_not_a_stalled_disk() {
        let pace = Pace::default();
        let begun = TypeConfig::now();
        pace.sample(begun, 0);
        pace.begin_at(begun + MS);

        let woken = begun + Duration::from_secs(60);
        assert_eq!(pace.sample(woken, 0), Slot::default());
        assert_eq!(pace.sample(woken + SLOT, 0).stuck, SLOT, "it counts from when the process went on");

        pace.end_at(woken + SLOT + MS, || Duration::ZERO);
        assert_eq!(pace.sample(woken + SLOT * 2, 1).sync, Some(SLOT + MS));
    }
}

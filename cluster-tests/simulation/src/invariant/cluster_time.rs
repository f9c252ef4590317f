//! Invariant: *cluster time*, the clock that leaders stamp on log entries, passes as fast as real time, whatever wall
//! clocks do and whichever replica leads.
//!
//! A key with a TTL is not deleted before it has expired in cluster time. *Real time* here is the simulation's own
//! virtual time, which no fault of a clock affects.

use std::collections::BTreeMap;

use quilt_raft_simulated::model::stamp_ms;
use quilt_storage::LogRecord;

use super::{Facts, Invariant};
use crate::observation::{Mark, Observation};

/// How fast cluster time may pass, in parts of a thousand: a monotonic clock that is 10 % too fast, corrected by
/// another 5 % towards the wall clock.
const FASTEST_PERMILLE: u64 = 1_156;
/// A margin for rounding and for the first entries.
const MARGIN_MS: u64 = 2_000;
/// The largest allowed jump. A replica that was cut off for 200 s with a clock that is 10 % too fast is 20 s ahead, and
/// continues from there when it leads.
const STEP_MS_MAX: u64 = 30_000;

/// How slowly cluster time may pass: a monotonic clock that is 10 % too slow.
const SLOWEST_PERMILLE: u64 = 890;
/// How far a leader's stamp may be behind the last cluster time that it has applied plus the time since then. Another
/// replica that had just started may have led in between.
const LOST_MS_MAX: u64 = 2_000;

#[derive(Default)]
pub(super) struct ClusterTime {
    /// The first cluster time that was seen, and when.
    first: Option<(u64, u64)>,
    /// The newest cluster time, when it was stamped, and how far it has run ahead of real time lately.
    newest: Option<(u64, u64, u64)>,
    /// When an entry first appeared in a log, keyed by index and term. Only for entries that no replica has applied.
    stamped_ms: BTreeMap<(u64, u64), u64>,
    /// The newest cluster time that each replica has applied since it started, and when.
    known: BTreeMap<u64, (u64, u64)>,
    /// For each term, the replica that leads it and has not learned of a later term.
    leaders: BTreeMap<u64, u64>,
}

impl ClusterTime {
    /// Checks that cluster time does not jump ahead. Having lagged behind real time earlier does not excuse a jump.
    fn check_step(&mut self, mark: &Mark) -> Result<(), String> {
        let Some(stamped_ms) = self.stamped_ms.get(&(mark.index, mark.term)).copied() else { return Ok(()) };
        self.stamped_ms = self.stamped_ms.split_off(&(mark.index, mark.term));

        let (before, at, ahead) = self.newest.unwrap_or((mark.cluster_ms, stamped_ms, 0));
        if mark.cluster_ms == 0 || mark.cluster_ms <= before {
            return Ok(());
        }

        let passed = mark.cluster_ms - before;
        let real_ms = stamped_ms.saturating_sub(at);
        let ahead = (ahead + passed).saturating_sub(real_ms * FASTEST_PERMILLE / 1_000);
        self.newest = Some((mark.cluster_ms, stamped_ms, ahead));

        if ahead > STEP_MS_MAX {
            return Err(format!("cluster time jumps by {ahead} ms, to {mark:?}"));
        }
        Ok(())
    }

    /// Checks that a leader continues from the cluster time that it has applied, plus the time that has passed since.
    fn check_continuity(&self, leader: u64, record: &LogRecord, now_ms: u64) -> Result<(), String> {
        let (Some(&(applied_ms, at)), Some(stamp)) = (self.known.get(&leader), stamp_ms(record)) else { return Ok(()) };
        let least = applied_ms + (now_ms - at) * SLOWEST_PERMILLE / 1_000;
        if stamp + LOST_MS_MAX < least {
            let lost = least - stamp;
            let index = record.index;
            return Err(format!("replica {leader} loses {lost} ms of cluster time when it stamps entry {index}"));
        }
        Ok(())
    }

    fn note_applied(&mut self, replica: u64, mark: &Mark, now_ms: u64) {
        let known = self.known.entry(replica).or_insert((0, now_ms));
        if mark.cluster_ms > known.0 {
            *known = (mark.cluster_ms, now_ms);
        }
    }

    /// Checks that cluster time has not passed too fast since the beginning.
    fn check_rate(&mut self, mark: &Mark, now_ms: u64) -> Result<(), String> {
        if mark.cluster_ms == 0 {
            return Ok(());
        }

        let (began, at) = *self.first.get_or_insert((mark.cluster_ms, now_ms));
        let passed = mark.cluster_ms.saturating_sub(began);
        let real_ms = now_ms - at;
        if passed > real_ms * FASTEST_PERMILLE / 1_000 + MARGIN_MS {
            return Err(format!("{passed} ms of cluster time have passed in {real_ms} ms, at {mark:?}"));
        }
        Ok(())
    }
}

impl Invariant for ClusterTime {
    fn name(&self) -> &'static str {
        "cluster time is time"
    }

    fn observe(&mut self, observation: &Observation<'_>, facts: &Facts) -> Result<(), String> {
        match observation {
            Observation::Appended { replica, records, .. } => {
                for record in *records {
                    self.stamped_ms.entry((record.index, record.term)).or_insert(facts.now_ms);
                    if self.leaders.get(&record.term) == Some(replica) {
                        self.check_continuity(*replica, record, facts.now_ms)?;
                    }
                }
            }
            Observation::Voted { replica, candidate, term, leads } => {
                self.leaders.retain(|led, leader| leader != replica || led >= term);
                if *leads && replica == candidate {
                    self.leaders.insert(*term, *replica);
                }
            }
            Observation::Booted { replica, .. } => {
                self.known.remove(replica);
                // A restarted replica no longer counts as a leader. It may now receive entries of its old term that it
                // had stamped itself and lost, and those must not be checked as newly stamped.
                self.leaders.retain(|_, leader| leader != replica);
            }
            Observation::Applied { replica, mark, .. } | Observation::Installed { replica, mark } => {
                self.note_applied(*replica, mark, facts.now_ms);
            }
            _ => {}
        }

        let Observation::Applied { replica, mark, changes, .. } = observation else { return Ok(()) };
        self.check_rate(mark, facts.now_ms)?;
        self.check_step(mark)?;

        for (revision, changed) in changes.iter().filter(|(_, changed)| changed.value.is_none()) {
            let expires_ms = facts.history.changes.get(&changed.previous).map_or(0, |before| before.expires_ms);
            if mark.cluster_ms < expires_ms {
                let now = mark.cluster_ms;
                return Err(format!(
                    "replica {replica} deletes at revision {revision}, at {now} ms, a key that expires at {expires_ms} ms"
                ));
            }
        }
        Ok(())
    }
}

//! [`Choice`] is the leader's decision on which replica holds the floating address (a virtual IP), based on the reports
//! that all replicas send four times a second.
//!
//! Time is counted in the reports of the other replicas, not read from a clock. So a leader that was suspended, or has
//! just been elected, does not mistake the holder for silent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A replica takes over when it has sent this many reports since the holder's last report, which takes a second.
const REPORTS_TO_TAKE_OVER: u32 = 5;

/// What a replica reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum State {
    Holding,
    Able,
    /// The replica is not ready, or is stopping.
    Unready,
    /// The replica cannot hold the address, for a reason that an operator has to remove.
    Unable(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Choice {
    /// The replica that should hold the address.
    pub(super) named: Option<u64>,
    /// Whether the named replica has taken the address.
    pub(super) is_held: bool,
    pub(super) problems: BTreeMap<u64, String>,
    /// Whether the holder has given the address up, so that the next replica need not wait.
    #[serde(skip)]
    is_released: bool,
    /// The number of reports of each replica since the named replica's last report.
    #[serde(skip)]
    reports: BTreeMap<u64, u32>,
}

impl Choice {
    pub(super) fn record(&mut self, replica: u64, state: &State) {
        match state {
            State::Unable(problem) => self.problems.insert(replica, problem.clone()),
            _ => self.problems.remove(&replica),
        };

        let is_named = self.named == Some(replica);
        if matches!(state, State::Unready | State::Unable(_)) {
            if is_named {
                self.named = None;
                self.is_held = false;
                self.is_released = true;
            }
            return;
        }

        let reports = self.reports.entry(replica).or_default();
        *reports += 1;
        let is_holding = *state == State::Holding;
        let was_named_earlier = is_holding && self.named.is_none();

        if is_named || was_named_earlier || self.is_released || *reports >= REPORTS_TO_TAKE_OVER {
            self.named = Some(replica);
            self.is_held = is_holding;
            self.is_released = false;
            self.reports.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_name_a_holder() {
        // A report is a replica's ID and its state: holding, able, unready, or `x` for unable.
        for (case, reports, named) in [
            ("a new leader waits for the holder", "1a 2a 1a 2a 1a 2a 1a 2a", None),
            ("and keeps it", "1a 2a 1a 2a 1a 2a 1a 2a 3h 1a 2a", Some(3)),
            ("but not for ever", "1a 2a 1a 2a 1a 2a 1a 2a 2a 1a", Some(2)),
            ("a slow holder stays", "3h 1a 1a 1a 1a 3h 1a 1a 1a 1a", Some(3)),
            ("a silent one is replaced", "3h 1a 1a 1a 1a 1a", Some(1)),
            ("and does not get it back", "3h 1a 1a 1a 1a 1a 3h 1h 3a", Some(1)),
            ("one that stops is replaced at once", "3h 3u 2a 1a", Some(2)),
            ("so is one that fails", "3h 3x 2a 1a", Some(2)),
            ("others that fail move nothing", "3h 1x 1u 2a", Some(3)),
            ("and are never named", "1x 1x 1x 1x 1x 2u 2u 2u 2u 2u", None),
            ("of two holders the first stays", "1h 2h 1h 2h", Some(1)),
        ] {
            let mut choice = Choice::default();
            for (replica, state) in reports.split(' ').map(|report| report.split_at(1)) {
                let state = match state {
                    "h" => State::Holding,
                    "a" => State::Able,
                    "u" => State::Unready,
                    _ => State::Unable(String::new()),
                };
                choice.record(replica.parse().expect("an ID"), &state);
            }
            assert_eq!(choice.named, named, "{case}");
        }
    }
}

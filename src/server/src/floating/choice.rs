//! [`Choice`]: how the leader names the holder of the floating address.
//!
//! Time is counted in the reports of the other replicas, not read from a clock. So a leader that was suspended, or has
//! just been elected, does not take the holder for silent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A replica takes over when it has reported this often since the holder last did: after a second.
const REPORTS_TO_TAKE_OVER: u32 = 5;

/// What a replica reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum State {
    Holding,
    Able,
    /// It is not ready, or stops.
    Unready,
    /// With the reason, which an operator has to remove.
    Unable(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Choice {
    pub(super) named: Option<u64>,
    /// Whether that replica has taken the address.
    pub(super) is_held: bool,
    pub(super) problems: BTreeMap<u64, String>,
    /// The holder has given the address up, so nobody needs to wait for it.
    #[serde(skip)]
    is_released: bool,
    /// The reports of each replica since the last of the named one.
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
                (self.named, self.is_held, self.is_released) = (None, false, true);
            }
            return;
        }
        let reports = self.reports.entry(replica).or_default();
        *reports += 1;
        let is_holding = *state == State::Holding;
        let was_named_earlier = is_holding && self.named.is_none();
        if is_named || was_named_earlier || self.is_released || *reports >= REPORTS_TO_TAKE_OVER {
            (self.named, self.is_held, self.is_released) = (Some(replica), is_holding, false);
            self.reports.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_name_a_holder() {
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

//! [`Trace`] is a hash of everything that happened in a simulated run. The same seed must give the same hash, which
//! shows that the simulation is deterministic. [`line`] formats an observation as text.

use xxhash_rust::xxh3::xxh3_64;

use crate::observation::{Mark, Observation, Write};

#[derive(Default)]
pub(crate) struct Trace {
    sum: u64,
    lines: u64,
}

impl Trace {
    pub(crate) const fn hash(&self) -> u64 {
        self.sum
    }

    pub(crate) const fn lines(&self) -> u64 {
        self.lines
    }

    fn mix(&mut self, numbers: &[u64]) {
        for number in numbers {
            let mixed = (self.sum.rotate_left(23) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            self.sum = mixed ^ (mixed >> 29);
        }
    }

    fn mark(&mut self, kind: u64, replica: u64, mark: &Mark) {
        let Mark { index, term, revision, cluster_ms, hash } = *mark;
        self.mix(&[kind, replica, index, term, revision, cluster_ms, hash.0, hash.1]);
    }

    /// Adds a line of free text, such as an injected fault or the start of a phase of the run.
    pub(crate) fn note(&mut self, now_ns: u64, what: &str) {
        self.lines += 1;
        self.mix(&[now_ns, 1, xxh3_64(what.as_bytes())]);
    }

    /// Adds an observation.
    pub(crate) fn observe(&mut self, now_ns: u64, observation: &Observation<'_>) {
        self.lines += 1;
        self.mix(&[now_ns]);
        match observation {
            Observation::Booted { replica, vote, bounds, log, mark } => {
                let (term, candidate, leads) = vote.unwrap_or_default();
                let last = bounds.last.unwrap_or_default();
                self.mix(&[2, *replica, term, candidate, u64::from(leads), last.index, last.term, log.len() as u64]);
                if let Some(mark) = mark {
                    self.mark(2, *replica, mark);
                }
            }
            Observation::Voted { replica, term, candidate, leads } => {
                self.mix(&[3, *replica, *term, *candidate, u64::from(*leads)]);
            }
            Observation::Appended { replica, before, records } => {
                let (index, term) = before.unwrap_or_default();
                self.mix(&[4, *replica, index, term]);
                for record in *records {
                    self.mix(&[record.index, record.term, xxh3_64(&record.payload)]);
                }
            }
            Observation::Truncated { replica, after } => {
                self.mix(&[5, *replica, after.unwrap_or(u64::MAX)]);
            }
            Observation::Synced { replica, last } => {
                let (index, term) = last.unwrap_or_default();
                self.mix(&[6, *replica, index, term]);
            }
            Observation::Applied { replica, mark, .. } => self.mark(7, *replica, mark),
            Observation::Installed { replica, mark } => self.mark(8, *replica, mark),
            Observation::Requested { request, writes } => {
                self.mix(&[9, *request]);
                for Write { key, value, expected } in *writes {
                    let value = value.as_ref().map_or(0, |value| xxh3_64(value));
                    self.mix(&[xxh3_64(key), value, expected.unwrap_or(u64::MAX)]);
                }
            }
            Observation::Answered { request, outcome } => {
                let (kind, first, last) = outcome.numbers();
                self.mix(&[10, *request, kind, first, last]);
            }
            Observation::ReadBegan { read } => self.mix(&[11, *read]),
            Observation::ReadEnded { read, replica, revision, .. } => {
                self.mix(&[12, read.unwrap_or_default(), *replica, *revision]);
            }
            Observation::Delivered { replica, from, events, upto, .. } => {
                self.mix(&[13, *replica, *from, events.len() as u64, *upto]);
            }
            Observation::Idle { replica, from, upto, .. } => self.mix(&[14, *replica, *from, *upto]),
            Observation::Promised { replica, term, candidate } => self.mix(&[16, *replica, *term, *candidate]),
            Observation::Compacting { floor } => self.mix(&[17, *floor]),
            Observation::Purged { replica, upto, covered } => {
                self.mix(&[18, *replica, *upto, covered.unwrap_or_default()]);
            }
            Observation::Refused { replica, from, floor } => self.mix(&[15, *replica, *from, *floor]),
        }
    }
}

/// One observation as a line of text.
pub(crate) fn line(observation: &Observation<'_>) -> String {
    match observation {
        // Long lists are shown only by their ends, since the invariants check their content.
        Observation::Appended { replica, before, records } => {
            let last = records.last().map(|record| (record.index, record.term));
            format!("Appended {replica} {before:?} {last:?}")
        }
        Observation::Applied { replica, mark, changes, voters } => {
            let revisions = changes.first().map(|first| first.0).zip(changes.last().map(|last| last.0));
            format!("Applied {replica} {mark:?} {revisions:?} {voters:?}")
        }
        Observation::Delivered { replica, from, events, upto, .. } => {
            format!("Delivered {replica} {from} {upto} {}", events.len())
        }
        Observation::Requested { request, writes } => format!("Requested {request} {}", Writes(writes)),
        Observation::Booted { replica, vote, bounds, mark, .. } => {
            format!("Booted {replica} {vote:?} {bounds:?} {mark:?}")
        }
        Observation::ReadEnded { read, replica, revision, .. } => format!("ReadEnded {read:?} {replica} {revision}"),
        short => format!("{short:?}"),
    }
}

/// The writes of a transaction, in one line.
struct Writes<'a>(&'a [Write]);

impl std::fmt::Display for Writes<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for Write { key, value, expected } in self.0 {
            let key = String::from_utf8_lossy(key).replace('\0', "/");
            let value = value.as_ref().map(|value| String::from_utf8_lossy(&value[..value.len().min(16)]).into_owned());
            write!(f, "{key} = {value:?} at {expected:?}; ")?;
        }
        Ok(())
    }
}

//! [`Sessions`]: outcomes of recent requests, so that a request that is sent again takes effect only once.
//!
//! A session is one process lifetime of a replica. Outcomes are kept until the session acknowledges them, so memory is
//! proportional to the requests in flight, and no clock is needed (Raft dissertation, section 6.3).
//!
//! Outcomes of consecutive requests share a row, and each row is written once per batch of entries: writing and
//! deleting a row for each outcome would cost as much as the object that the request is about. The content of a row
//! depends only on the log up to there, not on how its entries were batched.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quilt_proto::Outcome;
use quilt_proto::state::{NumberedOutcome, Outcomes, Session};

use crate::hash::StateHash;
use crate::machine::{ApplyError, ensure};
use crate::pending::Pending;
use crate::row;
use crate::store::{Family, Step, Store};

/// Number of requests whose outcomes share a row. Never changes, since the rows are on disk.
const CHUNK: u64 = 64;

/// The outcomes of up to [`CHUNK`] consecutive requests, keyed by sequence number.
#[derive(Clone, Debug, Default, PartialEq)]
struct Chunk {
    outcomes: BTreeMap<u64, Outcome>,
    /// Hash of the stored row.
    stored: Option<StateHash>,
}

/// One open session. It has the same content as its rows in the store, once the changed rows are written.
#[derive(Clone, Debug, Default, PartialEq)]
struct OpenSession {
    session: Session,
    /// Hash of the stored row.
    stored: Option<StateHash>,
    chunks: BTreeMap<u64, Chunk>,
}

/// What is known about a request id.
pub(crate) enum Seen<'a> {
    New,
    Answered(&'a Outcome),
    /// The session is closed, or has acknowledged the outcome. Its replica does not send the request any more.
    Closed,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sessions {
    open: BTreeMap<u64, OpenSession>,
    /// Replicas that have a session, which is every replica that has started since the control plane was created or
    /// last restored.
    replicas: Arc<BTreeSet<u64>>,
    /// Rows that have to be written: of sessions (`None`) and of chunks of outcomes.
    changed: BTreeSet<(u64, Option<u64>)>,
}

impl Sessions {
    pub(crate) fn load<S: Store + ?Sized>(store: &S) -> Result<Self, ApplyError> {
        let mut rows = Vec::new();
        store.scan(Family::Sessions, &[], &[0xff; 17], &mut |key, value| {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            Step::Next
        })?;

        let mut sessions = Self::default();
        for (key, value) in rows {
            let stored = Some(StateHash::from_row(Family::Sessions, &key, &value));
            match row::split_session(&key) {
                Some((id, None)) => {
                    let open = sessions.open.entry(id).or_default();
                    open.session = Session::decode(value)?;
                    open.stored = stored;
                }
                Some((id, Some(chunk))) => {
                    let outcomes = Outcomes::decode(value)?.outcomes.into_iter();
                    let outcomes =
                        outcomes.map(|numbered| (numbered.sequence, numbered.outcome.unwrap_or_default())).collect();
                    let open = sessions.open.entry(id).or_default();
                    open.chunks.insert(chunk, Chunk { outcomes, stored });
                }
                None => return Err(ApplyError::Broken("a session row has a malformed key")),
            }
        }

        sessions.replicas = Arc::new(sessions.open.values().map(|open| open.session.replica).collect());
        Ok(sessions)
    }

    pub(crate) const fn replicas(&self) -> &Arc<BTreeSet<u64>> {
        &self.replicas
    }

    pub(crate) fn seen(&self, session: u64, sequence: u64) -> Seen<'_> {
        match self.open.get(&session) {
            Some(open) if sequence >= open.session.answered_below => {
                open.outcome(sequence).map_or(Seen::New, Seen::Answered)
            }
            _ => Seen::Closed,
        }
    }

    /// Records the outcome of a request that is [`Seen::New`].
    pub(crate) fn record(&mut self, session: u64, sequence: u64, outcome: &Outcome) -> Result<(), ApplyError> {
        let open =
            self.open.get_mut(&session).ok_or(ApplyError::Broken("a request of a closed session was applied"))?;
        ensure(sequence >= open.session.answered_below, "an acknowledged request was applied")?;

        let chunk = sequence / CHUNK;
        let earlier = open.chunks.entry(chunk).or_default().outcomes.insert(sequence, outcome.clone());
        self.changed.insert((session, Some(chunk)));
        ensure(earlier.is_none(), "a request was applied twice")
    }

    /// Opens `session` for `replica` and closes earlier sessions of that replica. Does nothing if `session` is open.
    pub(crate) fn register<S: Store + ?Sized>(&mut self, pending: &mut Pending<'_, S>, session: u64, replica: u64) {
        if self.open.contains_key(&session) {
            return;
        }

        let earlier: Vec<u64> =
            self.open.iter().filter(|(_, open)| open.session.replica == replica).map(|(id, _)| *id).collect();
        for id in earlier {
            if let Some(open) = self.open.remove(&id) {
                pending.delete_hashed(Family::Sessions, row::session(id), open.stored);
                for (chunk, Chunk { stored, .. }) in open.chunks {
                    pending.delete_hashed(Family::Sessions, row::outcomes(id, chunk), stored);
                }
            }
        }

        if !self.replicas.contains(&replica) {
            Arc::make_mut(&mut self.replicas).insert(replica);
        }
        let row = Session { replica, answered_below: 0 };
        self.open.insert(session, OpenSession { session: row, ..OpenSession::default() });
        self.changed.insert((session, None));
    }

    /// Records that the replica has answered all requests of `session` with a sequence number below `answered_below`,
    /// and deletes the rows that hold only outcomes of such requests.
    pub(crate) fn acknowledge<S: Store + ?Sized>(
        &mut self,
        pending: &mut Pending<'_, S>,
        session: u64,
        answered_below: u64,
    ) {
        let Some(open) = self.open.get_mut(&session) else { return };
        if answered_below <= open.session.answered_below {
            return;
        }

        open.session.answered_below = answered_below;
        self.changed.insert((session, None));

        let kept = open.chunks.split_off(&(answered_below / CHUNK));
        for (chunk, Chunk { stored, .. }) in std::mem::replace(&mut open.chunks, kept) {
            pending.delete_hashed(Family::Sessions, row::outcomes(session, chunk), stored);
        }
    }

    /// Writes the changed rows.
    pub(crate) fn write<S: Store + ?Sized>(&mut self, pending: &mut Pending<'_, S>) {
        for (session, chunk) in std::mem::take(&mut self.changed) {
            // Skip closed sessions here, and acknowledged chunks further down: their rows have been deleted already.
            let Some(open) = self.open.get_mut(&session) else { continue };
            match chunk {
                None => {
                    let value = open.session.encode_to_vec();
                    pending.put_hashed(Family::Sessions, row::session(session), &mut open.stored, value.into());
                }
                Some(number) => {
                    let Some(chunk) = open.chunks.get_mut(&number) else { continue };
                    let numbered = |(sequence, outcome): (&u64, &Outcome)| NumberedOutcome {
                        sequence: *sequence,
                        outcome: Some(outcome.clone()),
                    };
                    let value = Outcomes { outcomes: chunk.outcomes.iter().map(numbered).collect() }.encode_to_vec();
                    let key = row::outcomes(session, number);
                    pending.put_hashed(Family::Sessions, key, &mut chunk.stored, value.into());
                }
            }
        }
    }

    pub(crate) fn outcome(&self, session: u64, sequence: u64) -> Option<&Outcome> {
        self.open.get(&session).and_then(|open| open.outcome(sequence))
    }

    pub(crate) fn is_open(&self, session: u64) -> bool {
        self.open.contains_key(&session)
    }
}

impl OpenSession {
    fn outcome(&self, sequence: u64) -> Option<&Outcome> {
        self.chunks.get(&(sequence / CHUNK))?.outcomes.get(&sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_outcome_of_a_new_request_is_recorded() {
        let mut sessions = Sessions::default();
        sessions
            .open
            .insert(1, OpenSession { session: Session { replica: 1, answered_below: 5 }, ..OpenSession::default() });
        sessions.record(1, 5, &Outcome::default()).expect("it is new");

        for (session, sequence, violation) in [(1, 5, "twice"), (1, 4, "acknowledged"), (2, 6, "closed")] {
            let error = sessions.record(session, sequence, &Outcome::default()).expect_err(violation).to_string();
            assert!(error.contains(violation), "{error}");
        }
    }
}

//! Repairs a replica whose state and log do not match when it starts. A replica that has lost its state fetches a
//! peer's state. A replica that has lost log entries replaces them by a state that covers them. If the state is ahead
//! of the log, the replica takes a snapshot.
//!
//! Other replicas rely on this replica's vote and on the entries that it has acknowledged. If its vote and its log are
//! intact, this replica rejoins under its own id. It is safe to take a peer's state, because that state holds only
//! committed entries. The state may then be ahead of this replica's log, but that can also happen after an ordinary
//! crash. This repair works without a leader: two replicas of three, one of them without a state, are a quorum again as
//! soon as that replica has fetched the other's state.
//!
//! When it is unknown which entries this replica had acknowledged, this replica first asks the leader for the last
//! index of the leader's log. The leader answers once a quorum of the other replicas has confirmed that it still leads.
//! Until this replica has a state that reaches that index, it takes no part in Raft
//! ([decision 27](../../../docs/decisions)).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use quilt_state::{Machine, Position, Store, persisted_position};
use quilt_storage::{Completion, LogEngine, Loss};
use tokio::sync::oneshot;

use crate::base::codec;
use crate::base::error::OpenError;
use crate::base::peer::control_frame::Body;
use crate::base::peer::{RejoinReply, RejoinRequest, rejoin_reply};
use crate::base::types::{TypeConfig, Vote};
use crate::disk::snapshot::{SnapshotFailed, SnapshotHome, blocking, failed};
use crate::repair::snapshot_transfer::fetch;
use crate::request::read::ROUND_TIMEOUT;
use crate::transport::{Connection, Peers, vote_in};

/// Pause between two rounds through all peers.
const PAUSE: Duration = Duration::from_secs(1);

/// How long a peer without a connection is waited for before the next one is asked. The attempt to connect goes on.
const CONNECTION_WAIT: Duration = Duration::from_secs(2);

/// A replica that cannot fetch the state of a peer logs this as a warning once in this many rounds.
const WARN_EVERY: u32 = 30;

/// What had to be repaired when the replica was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Repaired {
    State,
    /// Entries of the log.
    Log,
}

/// Decodes the result of [`codec::encode_members`], and skips invalid lines.
fn decode_members(text: &[u8]) -> BTreeMap<u64, String> {
    let text = String::from_utf8_lossy(text);
    let line = |line: &str| {
        let (id, address) = line.split_once(' ')?;
        Some((id.parse().ok()?, address.to_owned()))
    };
    text.lines().filter_map(line).collect()
}

/// Makes sure that there is a state, and that it covers whatever the log has lost. Asks the last known members, or else
/// the `given` ones, until one of them sends its state.
pub(crate) async fn repair(
    id: u64,
    given: &BTreeMap<u64, String>,
    peers: &Peers,
    log: &Arc<dyn LogEngine>,
    snapshots: &Arc<dyn SnapshotHome>,
    store: &Arc<dyn Store>,
) -> Result<Vec<Repaired>, OpenError> {
    let missing = snapshots.missing();
    let loss = log.loss();

    let mut repaired = Vec::new();
    if missing.is_some() {
        repaired.push(Repaired::State);
    }
    if loss.is_some() {
        repaired.push(Repaired::Log);
    }

    if missing.is_none() {
        let needs_no_peer = match loss {
            None => {
                truncate_what_was_replaced(log, store).await?;
                true
            }
            Some(Loss::Unknown) => false,
            Some(Loss::Upto(index)) => resume_from_own_state(index, log, store).await?,
        };
        if needs_no_peer {
            return Ok(repaired);
        }
    }

    let reason = missing.unwrap_or_else(|| match loss {
        Some(Loss::Upto(index)) => format!("its log has lost entries up to {index}"),
        Some(Loss::Unknown) | None => "its log has lost an unknown number of entries".to_owned(),
    });
    if peers.conflict.get().is_some() {
        return Err(OpenError::Conflict { reason });
    }

    let noted = snapshots.members().map(|noted| decode_members(&noted)).filter(|noted| !noted.is_empty());
    let mut asked = noted.unwrap_or_else(|| given.clone());
    asked.remove(&id);
    if asked.is_empty() {
        return Err(OpenError::NoState { reason });
    }

    tracing::warn!(reason, peers = asked.len(), "fetching the state of a peer");
    let purged = log.bounds().purged.map_or(0, |purged| purged.index);
    let needed = match loss {
        None => Some(purged),
        Some(Loss::Upto(index)) => Some(purged.max(index)),
        Some(Loss::Unknown) => None,
    };

    let mut search = Search { asked, needed };
    for round in 0_u32.. {
        search.asked.remove(&id);
        for (peer, address) in search.asked.clone() {
            match fetch_state(peer, &address, &mut search, peers, log, snapshots).await {
                Ok(position) => {
                    tracing::warn!(peer, index = position.index, "restored the state from a peer");
                    return Ok(repaired);
                }
                Err(error) if round % WARN_EVERY == 0 => {
                    tracing::warn!(peer, %error, "could not fetch the state of this peer");
                }
                Err(error) => tracing::debug!(peer, %error, "could not fetch the state of this peer"),
            }
        }
        TypeConfig::sleep(PAUSE).await;
    }
    Ok(repaired)
}

/// Removes uncommitted entries in whose place the state has applied others. Releases up to 0.5.0 applied these before
/// the truncation was durable.
async fn truncate_what_was_replaced(log: &Arc<dyn LogEngine>, store: &Arc<dyn Store>) -> Result<(), OpenError> {
    let position = persisted_position(&**store).map_err(|error| OpenError::Storage(error.to_string()))?;
    let Some(position) = position else { return Ok(()) };
    truncate_conflict(log, position).await.map_err(|error| OpenError::Storage(error.to_string()))
}

/// Resumes the log after this replica's own state, if that state covers the entries up to `lost`. Returns whether the
/// state covers them.
async fn resume_from_own_state(lost: u64, log: &Arc<dyn LogEngine>, store: &Arc<dyn Store>) -> Result<bool, OpenError> {
    let position = persisted_position(&**store).map_err(|error| OpenError::Storage(error.to_string()))?;
    let Some(position) = position.filter(|position| position.index >= lost) else { return Ok(false) };

    resume_log_at(log, position).await.map_err(|error| OpenError::Storage(error.to_string()))?;
    tracing::warn!(lost, index = position.index, "the state covers the lost log entries; the log resumes after it");
    Ok(true)
}

/// The search for a peer's state.
struct Search {
    /// The peers to ask, with their addresses.
    asked: BTreeMap<u64, String>,
    /// The entry that the state must reach, once that is known.
    needed: Option<u64>,
}

impl Search {
    /// Returns the entry that the state must reach. If that entry is still unknown, asks `peer`, which can name it only
    /// if it is the leader.
    async fn find_end(&mut self, peer: &Connection, log: &Arc<dyn LogEngine>) -> Result<u64, SnapshotFailed> {
        if let Some(needed) = self.needed {
            return Ok(needed);
        }

        let timeout = if peer.is_connected() { ROUND_TIMEOUT } else { CONNECTION_WAIT };
        let answer = peer.control(Body::Rejoin(RejoinRequest {}), timeout).await.map_err(failed)?;
        let Body::RejoinReply(RejoinReply { result: Some(result), vote, leader_address }) = answer else {
            return Err(failed("it sent an answer that this release does not know"));
        };

        match result {
            rejoin_reply::Result::LastLogIndex(end) => {
                adopt_vote(log, vote_in(vote)).await?;
                tracing::info!(
                    peer = peer.id,
                    end,
                    "the leader named the end of its log: the state must reach that far"
                );
                self.needed = Some(end);
                Ok(end)
            }
            rejoin_reply::Result::NotLeader(leader) => {
                if let Some(address) = leader_address {
                    self.asked.insert(leader, address);
                }
                Err(failed("it is not the leader"))
            }
        }
    }
}

/// Fetches the state of a peer, and installs it if it reaches far enough.
async fn fetch_state(
    peer: u64,
    address: &str,
    search: &mut Search,
    peers: &Peers,
    log: &Arc<dyn LogEngine>,
    snapshots: &Arc<dyn SnapshotHome>,
) -> Result<Position, SnapshotFailed> {
    let connection = peers.connect(peer, address).ok_or_else(|| failed("cannot connect to it"))?;
    let needed = search.find_end(&connection, log).await?;

    let mut sink = fetch(&connection, needed, Arc::clone(snapshots)).await?;
    let position = sink.position();
    if position.index < needed {
        let reason = format!("its state ends at entry {}, but must reach entry {needed}", position.index);
        return Err(SnapshotFailed(reason));
    }

    sink = blocking(move || {
        sink.verify()?;
        Ok(sink)
    })
    .await?;

    if log.loss().is_none() {
        truncate_conflict(log, position).await?;
    }
    blocking(move || sink.install()).await?;
    if log.loss().is_some() {
        resume_log_at(log, position).await?;
    }

    Ok(position)
}

/// Adopts the leader's vote, as a heartbeat would make this replica do. In a data directory that was reverted to an
/// older copy, the stored vote is old too, and would let the replica vote twice in a term, or follow a leader that was
/// replaced.
async fn adopt_vote(log: &Arc<dyn LogEngine>, vote: Vote) -> Result<(), SnapshotFailed> {
    let own = log.vote().map(|bytes| codec::decode_vote(&bytes)).transpose().map_err(failed)?;
    let is_newer = vote.committed && own.is_none_or(|own| vote > own);
    if !is_newer {
        return Ok(());
    }

    write_durably(|done| log.save_vote(codec::encode_vote(&vote), done)).await
}

/// Lets the log resume after `position`, where a durable state covers what the log has lost.
async fn resume_log_at(log: &Arc<dyn LogEngine>, position: Position) -> Result<(), SnapshotFailed> {
    truncate_conflict(log, position).await?;
    write_durably(|done| log.resolve_loss(position, done)).await
}

/// Truncates the log where it conflicts with the state.
async fn truncate_conflict(log: &Arc<dyn LogEngine>, position: Position) -> Result<(), SnapshotFailed> {
    let Some(index) = find_conflict(&**log, position)? else { return Ok(()) };

    tracing::warn!(index, "the log ends with entries that were never committed: truncating them");
    write_durably(|done| log.truncate_after(index.checked_sub(1), done)).await
}

/// Returns the first entry that was never committed, as far as the committed entry at `position` proves it: another
/// entry at that index, one of a later term before it, or one of an earlier term after it.
pub(super) fn find_conflict(log: &dyn LogEngine, position: Position) -> Result<Option<u64>, SnapshotFailed> {
    let bounds = log.bounds();
    let first = bounds.purged.map_or(0, |purged| purged.index + 1);
    let end = bounds.last.map_or(0, |last| last.index + 1);
    let read_term = |index: u64| {
        let records = log.read(index..index + 1).map_err(failed)?;
        records.first().map(|record| record.term).ok_or_else(|| failed("the log has returned no entry"))
    };

    let mut conflict = None;
    if (first..end).contains(&position.index) {
        if read_term(position.index)? == position.term {
            return Ok(None);
        }
        conflict = Some(position.index);
    } else if first == position.index + 1 && first < end && read_term(first)? < position.term {
        conflict = Some(first);
    }

    for index in (first..end.min(position.index)).rev() {
        if read_term(index)? <= position.term {
            break;
        }
        conflict = Some(index);
    }
    Ok(conflict)
}

/// Starts a write to the log, and waits until it is synced.
async fn write_durably(write: impl FnOnce(Completion)) -> Result<(), SnapshotFailed> {
    let (done, durable) = oneshot::channel();
    write(Box::new(move |result| drop(done.send(result))));
    durable.await.map_err(|_| failed("the log has stopped"))?.map_err(failed)
}

/// Takes a snapshot when the state is ahead of the log, as it may be after a power failure. openraft then purges the
/// whole log and relies on a snapshot for the missing entries; without a snapshot, this replica could not bring any
/// other replica up to date. A snapshot is also needed when a state has replaced lost entries and the log starts after
/// that state.
pub(crate) async fn cover(
    machine: &Machine<dyn Store>,
    log: &dyn LogEngine,
    snapshots: &Arc<dyn SnapshotHome>,
) -> Result<(), SnapshotFailed> {
    let Some(applied) = machine.position() else { return Ok(()) };
    let ends = log.bounds().last.map_or(0, |last| last.index);
    let covered = snapshots.newest().map_or(0, |newest| newest.position().index);
    let purged = log.bounds().purged.map_or(0, |purged| purged.index);
    let needed = if ends < applied.index { applied.index } else { purged };
    if covered >= needed {
        return Ok(());
    }

    tracing::info!(applied = applied.index, ends, covered, "the state is ahead of the log");
    let snapshots = Arc::clone(snapshots);
    blocking(move || snapshots.build().map(drop)).await
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quilt_storage::{LogRecord, MemoryLog};

    use super::*;

    /// The stored members are read back; an invalid line is skipped.
    #[test]
    fn members_are_read_back() {
        let noted = codec::encode_members([(1, "10.0.0.1:7443"), (2, "host:1")].into_iter());
        let expected = BTreeMap::from([(1, "10.0.0.1:7443".to_owned()), (2, "host:1".to_owned())]);
        assert_eq!(decode_members(&noted), expected);
        assert_eq!(decode_members(b"x y\n\n3\n"), BTreeMap::new());
    }

    /// The log is truncated only where it conflicts with the fetched state.
    #[tokio::test]
    async fn only_a_conflict_is_truncated() {
        let log: Arc<dyn LogEngine> = Arc::new(MemoryLog::new());
        let records = (1..=9).map(|index| LogRecord { index, term: 1 + index / 5, leader: 1, payload: Bytes::new() });
        log.append(records.collect(), Box::new(|_| ()));
        let at = |index, term| Position { index, term, leader: 0 };

        for position in [at(4, 1), at(9, 2), at(12, 3)] {
            truncate_conflict(&log, position).await.expect("fits");
            assert_eq!(log.bounds().last.expect("held").index, 9, "{position:?}");
        }

        truncate_conflict(&log, at(7, 3)).await.expect("truncated");
        assert_eq!(log.bounds().last.expect("held").index, 6);

        // The state ends at the last purged entry, so the entry after it is checked: it must not be from an older term
        // than the state.
        log.purge(at(4, 1), Box::new(|_| ()));
        truncate_conflict(&log, at(4, 2)).await.expect("fits");
        assert_eq!(log.bounds().last.expect("held").index, 6);
        truncate_conflict(&log, at(4, 3)).await.expect("truncated");
        assert_eq!(log.bounds().last.expect("purged").index, 4);
    }

    /// A leader may commit entries of an earlier term than those that it replaces.
    #[test]
    fn entries_of_a_later_term_before_the_state_conflict() {
        let log = MemoryLog::new();
        let terms = [1, 1, 3, 3, 3];
        let records = (0..).zip(terms).map(|(index, term)| LogRecord { index, term, leader: 1, payload: Bytes::new() });
        log.append(records.collect(), Box::new(|_| ()));

        for index in [2, 4, 9] {
            assert_eq!(find_conflict(&log, Position { index, term: 2, leader: 0 }).expect("readable"), Some(2));
        }
    }
}

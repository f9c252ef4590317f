//! Reads what the Raft layer stores, for the simulation's invariants. Changes nothing.

use std::collections::BTreeSet;

use crate::base::codec;
use crate::base::types::EntryBytes;

/// A stored vote: its term, the replica it is for, and whether that replica was elected.
#[must_use]
pub fn vote(bytes: &[u8]) -> Option<(u64, u64, bool)> {
    let vote = codec::decode_vote(bytes).ok()?;
    Some((vote.leader_id.term, vote.leader_id.voted_for, vote.committed))
}

/// The voters of a stored membership: one set, or two during a change.
#[must_use]
pub fn membership(bytes: &[u8]) -> Option<Vec<BTreeSet<u64>>> {
    let (_, membership) = codec::decode_membership_at(bytes).ok()?;
    Some(membership.get_joint_config().clone())
}

/// The voters of a membership entry in the log; `None` for any other entry.
#[must_use]
pub fn proposed_membership(record: &quilt_storage::LogRecord) -> Option<Vec<BTreeSet<u64>>> {
    let openraft::EntryPayload::Membership(membership) = codec::from_record(record.clone()).ok()?.payload else {
        return None;
    };
    Some(membership.get_joint_config().clone())
}

/// The cluster time in a log entry, which is the time that the leader stamped on it; `None` for an entry without a
/// stamp.
#[must_use]
pub fn stamp_ms(record: &quilt_storage::LogRecord) -> Option<u64> {
    codec::decode_entry(&EntryBytes(record.payload.clone())).ok().map(|entry| entry.at_ms)
}

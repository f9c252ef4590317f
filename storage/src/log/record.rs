//! Keys and encoding of the rows in the log database.

use bytes::Bytes;
use prost::Message;

use super::{LogError, LogPosition, LogRecord, Loss};

/// The replica's Raft vote.
pub(super) const VOTE: &[u8] = b"vote";
/// The last entry that is known to be committed.
pub(super) const COMMITTED: &[u8] = b"committed";
/// The last purged entry.
pub(super) const PURGED: &[u8] = b"purged";
/// Entries that the log has lost through damage. This row is deleted once the replica has restored a state in which
/// those entries are applied.
pub(super) const LOST: &[u8] = b"lost";

pub(super) const fn entry_key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

/// Upper bound of the keys of all entries.
pub(super) const ENTRIES_END: [u8; 9] = [0xff; 9];

pub(super) fn entry_index(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.try_into().ok()?))
}

#[derive(Clone, PartialEq, Message)]
struct StoredEntry {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    leader: u64,
    /// Total size of all entries ever appended up to this one. The difference of two offsets is the size between them.
    #[prost(uint64, tag = "3")]
    end_offset: u64,
    #[prost(bytes = "bytes", tag = "4")]
    payload: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct StoredPurge {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    leader: u64,
    #[prost(uint64, tag = "4")]
    end_offset: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct StoredLoss {
    /// Absent if the lost entries are unknown.
    #[prost(uint64, optional, tag = "1")]
    upto: Option<u64>,
}

/// A record, and the offset at which it ends in the log.
#[derive(Clone, Debug)]
pub(super) struct PlacedRecord {
    pub(super) record: LogRecord,
    pub(super) end_offset: u64,
}

pub(super) fn encode_entry(placed: &PlacedRecord, into: &mut Vec<u8>) {
    into.clear();
    let record = &placed.record;
    StoredEntry {
        term: record.term,
        leader: record.leader,
        end_offset: placed.end_offset,
        payload: record.payload.clone(),
    }
    .encode_raw(into);
}

pub(super) fn decode_entry(index: u64, bytes: &[u8]) -> Result<PlacedRecord, LogError> {
    let stored = StoredEntry::decode(bytes)
        .map_err(|error| LogError::Damaged { what: format!("log entry {index}"), reason: error.to_string() })?;
    let StoredEntry { term, leader, end_offset, payload } = stored;
    Ok(PlacedRecord { record: LogRecord { index, term, leader, payload }, end_offset })
}

pub(super) fn encode_purge(upto: LogPosition, end_offset: u64) -> Vec<u8> {
    StoredPurge { index: upto.index, term: upto.term, leader: upto.leader, end_offset }.encode_to_vec()
}

pub(super) fn decode_purge(bytes: &[u8]) -> Result<(LogPosition, u64), LogError> {
    let stored = StoredPurge::decode(bytes).map_err(|error| LogError::Damaged {
        what: "the purged position of the log".into(),
        reason: error.to_string(),
    })?;
    let upto = LogPosition { index: stored.index, term: stored.term, leader: stored.leader };
    Ok((upto, stored.end_offset))
}

pub(super) fn encode_loss(loss: Loss) -> Vec<u8> {
    let upto = match loss {
        Loss::Upto(index) => Some(index),
        Loss::Unknown => None,
    };
    StoredLoss { upto }.encode_to_vec()
}

pub(super) fn decode_loss(bytes: &[u8]) -> Result<Loss, LogError> {
    let stored = StoredLoss::decode(bytes).map_err(|error| LogError::Damaged {
        what: "the record of lost log entries".into(),
        reason: error.to_string(),
    })?;
    Ok(stored.upto.map_or(Loss::Unknown, Loss::Upto))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A damaged row is an error, or another record, but never a panic.
        #[test]
        fn damaged_rows_do_not_panic(noise in prop::collection::vec(any::<u8>(), 0..200), at: usize, byte: u8) {
            let payload = Bytes::from(noise.clone());
            let placed = PlacedRecord { record: LogRecord { index: 7, term: 3, leader: 0, payload }, end_offset: 99 };
            let mut entry = Vec::new();
            encode_entry(&placed, &mut entry);

            let position = LogPosition { index: 7, term: 3, leader: 0 };
            for mut row in [entry, encode_purge(position, 99), encode_loss(Loss::Upto(7)), noise] {
                let length = row.len().max(1);
                if let Some(changed) = row.get_mut(at % length) {
                    *changed = byte;
                }
                for row in [&row[..], &row[..at % length]] {
                    if let Ok(placed) = decode_entry(7, row) {
                        prop_assert!(placed.record.payload.len() <= row.len());
                    }
                    let _ = decode_purge(row);
                    let _ = decode_loss(row);
                }
            }
        }
    }
}

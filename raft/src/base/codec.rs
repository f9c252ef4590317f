//! Encoding of what this crate itself stores: votes, log ids, memberships, and the framing of log entries.
//!
//! The small fixed records are bincode after a version byte. Nothing else may use bincode, which cannot read a struct
//! that has gained a field. Entries are protobuf after a tag byte, and may be compressed.

use std::fmt::Write as _;

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use prost::Message;
use quilt_state::{Input, Payload, Position};
use quilt_storage::LogRecord;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::compression;
use crate::base::types::{Entry, EntryBytes, LogId, Membership, Vote, log_id};

/// Version of the bincode records.
const VERSION: u8 = 1;

/// No record comes near this size; it bounds what damaged bytes can make the decoder allocate.
const RECORD_BYTES_MAX: usize = 1 << 20;

const TAG_BLANK: u8 = 0;
const TAG_ENTRY: u8 = 1;
const TAG_MEMBERSHIP: u8 = 2;
const TAG_COMPRESSED_ENTRY: u8 = 3;

/// Stored or received bytes that cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    /// Written in another version of the format.
    #[error("record of {what} has version {found}, this release reads version {VERSION}")]
    Version { what: &'static str, found: u8 },
    #[error("record of {what} is damaged: {reason}")]
    Damaged { what: &'static str, reason: String },
}

impl From<CodecError> for std::io::Error {
    fn from(error: CodecError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

const fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<RECORD_BYTES_MAX>()
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = vec![VERSION];
    bincode::serde::encode_into_std_write(value, &mut bytes, config())
        .expect("votes, log ids and memberships are plain data, and writing to a vector cannot fail");
    bytes.into()
}

fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    let damaged = |reason: String| CodecError::Damaged { what, reason };
    let (version, body) = bytes.split_first().ok_or_else(|| damaged("empty".into()))?;
    if *version != VERSION {
        return Err(CodecError::Version { what, found: *version });
    }

    let (value, read) =
        bincode::serde::decode_from_slice(body, config()).map_err(|error| damaged(error.to_string()))?;

    if read == body.len() { Ok(value) } else { Err(damaged(format!("{} trailing bytes", body.len() - read))) }
}

pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    encode(vote)
}

pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, CodecError> {
    decode("vote", bytes)
}

pub(crate) fn encode_log_id(id: &LogId) -> Bytes {
    encode(id)
}

pub(crate) fn decode_log_id(bytes: &[u8]) -> Result<LogId, CodecError> {
    decode("log id", bytes)
}

/// Encodes a membership together with the log id of its entry, as the state stores it.
pub(crate) fn encode_membership_at(id: &LogId, membership: &Membership) -> Bytes {
    encode(&(id, membership))
}

pub(crate) fn decode_membership_at(bytes: &[u8]) -> Result<(LogId, Membership), CodecError> {
    decode("membership", bytes)
}

/// Encodes an entry's commands after the tag byte, as the log stores them.
pub(crate) fn encode_entry(entry: &quilt_proto::Entry) -> EntryBytes {
    let mut bytes = BytesMut::with_capacity(1 + entry.encoded_len());
    bytes.put_u8(TAG_ENTRY);
    entry.encode(&mut bytes).expect("the buffer was sized for the entry");
    EntryBytes(bytes.freeze())
}

/// Like [`encode_entry`], but compresses the entry if that is worth it. It needs `Feature::CompressedEntries`.
pub(crate) fn encode_entry_compressed(entry: &quilt_proto::Entry) -> EntryBytes {
    let plain = encode_entry(entry);
    let Some(compressed) = compression::compress(&plain.0[1..]) else { return plain };
    EntryBytes([&[TAG_COMPRESSED_ENTRY][..], &compressed].concat().into())
}

/// The size of an entry without compression.
pub(crate) fn count_plain_bytes(bytes: &EntryBytes) -> usize {
    match bytes.0.split_first() {
        Some((&TAG_COMPRESSED_ENTRY, compressed)) => compression::read_length(compressed).unwrap_or_default(),
        _ => bytes.0.len(),
    }
}

/// Decodes an entry. Unless it is compressed, keys and values are slices of `bytes`, not copies.
pub(crate) fn decode_entry(bytes: &EntryBytes) -> Result<quilt_proto::Entry, CodecError> {
    let damaged = |reason: String| CodecError::Damaged { what: "entry", reason };
    let plain = match bytes.0.split_first() {
        Some((&TAG_ENTRY, _)) => bytes.0.slice(1..),
        Some((&TAG_COMPRESSED_ENTRY, compressed)) => {
            compression::decompress(compressed).ok_or_else(|| damaged("it cannot be decompressed".into()))?.into()
        }
        _ => return Err(damaged("not tagged as an entry".into())),
    };

    quilt_proto::Entry::decode(plain).map_err(|error| damaged(error.to_string()))
}

/// Encodes the part of an entry that the log stores besides its log id.
pub(crate) fn encode_payload(entry: &Entry) -> Bytes {
    match &entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[TAG_BLANK]),
        EntryPayload::Normal(bytes) => bytes.0.clone(),
        EntryPayload::Membership(membership) => [&[TAG_MEMBERSHIP][..], &encode(membership)].concat().into(),
    }
}

/// Rebuilds an entry from its position and its stored or received payload.
pub(crate) fn decode_payload(term: u64, index: u64, payload: Bytes) -> Result<Entry, CodecError> {
    let payload = match payload.first() {
        Some(&TAG_BLANK) => EntryPayload::Blank,
        Some(&(TAG_ENTRY | TAG_COMPRESSED_ENTRY)) => EntryPayload::Normal(EntryBytes(payload)),
        Some(&TAG_MEMBERSHIP) => EntryPayload::Membership(decode("membership", &payload[1..])?),
        other => return Err(CodecError::Damaged { what: "entry", reason: format!("unknown tag {other:?}") }),
    };

    Ok(Entry { log_id: log_id(term, index), payload })
}

pub(crate) fn to_record(entry: &Entry) -> LogRecord {
    // A term has one leader at most, so the term alone identifies the leader and the field `leader` stays 0.
    LogRecord { index: entry.log_id.index, term: *entry.log_id.leader_id, leader: 0, payload: encode_payload(entry) }
}

pub(crate) fn from_record(record: LogRecord) -> Result<Entry, CodecError> {
    decode_payload(record.term, record.index, record.payload)
}

/// Converts an entry to the state machine's input.
pub(crate) fn input(entry: &Entry) -> Result<Input, CodecError> {
    let payload = match &entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(bytes) => Payload::Entry(decode_entry(bytes)?),
        EntryPayload::Membership(membership) => Payload::Membership(encode_membership_at(&entry.log_id, membership)),
    };

    let position = Position { index: entry.log_id.index, term: entry.log_id.leader_id.term, leader: 0 };
    Ok(Input { position, payload })
}

/// Encodes the members as they are stored beside the state, one per line.
pub(crate) fn encode_members<'a>(members: impl Iterator<Item = (u64, &'a str)>) -> Bytes {
    let mut text = String::new();
    for (id, address) in members {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{id} {address}");
    }

    text.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::base::types::Node;

    /// Whatever bytes a disk or a peer returns, decoding ends, even if a changed length promises gigabytes.
    #[test]
    fn damaged_records_do_not_panic() {
        let id = log_id(4, 99);
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([1, 2])], []);
        let entry = Entry { log_id: id, payload: EntryPayload::Membership(membership.clone()) };
        let records = [
            encode_vote(&Vote::new_committed(7, 3)),
            encode_log_id(&id),
            encode_membership_at(&id, &membership),
            encode_payload(&entry),
            encode_entry(&quilt_proto::Entry { at_ms: 300, ..quilt_proto::Entry::default() }).0,
        ];

        let mut refused = 0;
        for (record, at) in records.iter().flat_map(|record| (0..record.len()).map(move |at| (record, at))) {
            // The values from 0xfb up begin a longer integer in bincode.
            for byte in [0, 1, 0x7f, 0x80, 0xfb, 0xfc, 0xfd, 0xfe, 0xff] {
                let mut changed = record.to_vec();
                changed[at] = byte;
                for bytes in [&changed[..], &changed[..at]] {
                    let owned = Bytes::copy_from_slice(bytes);
                    let decoded = [
                        decode_vote(bytes).is_ok(),
                        decode_log_id(bytes).is_ok(),
                        decode_membership_at(bytes).is_ok(),
                        decode_payload(4, 99, owned.clone()).is_ok(),
                        decode_entry(&EntryBytes(owned)).is_ok(),
                    ];
                    refused += decoded.iter().filter(|is_ok| !**is_ok).count();
                }
            }
        }

        assert!(refused > 0);
    }

    /// Every record survives the round trip, and a foreign version byte is reported instead of misread.
    #[test]
    fn records_round_trip_and_versions_are_checked() {
        let vote = Vote::new_committed(7, 3);
        assert_eq!(decode_vote(&encode_vote(&vote)).expect("own record"), vote);

        let id = log_id(4, 99);
        assert_eq!(decode_log_id(&encode_log_id(&id)).expect("own record"), id);

        let membership = Membership::new_with_defaults(vec![BTreeSet::from([1, 2])], []);
        let bytes = encode_membership_at(&id, &membership);
        assert_eq!(decode_membership_at(&bytes).expect("own record"), (id, membership.clone()));

        let mut foreign = encode_vote(&vote).to_vec();
        foreign[0] = 9;
        assert!(matches!(decode_vote(&foreign), Err(CodecError::Version { found: 9, .. })));
        assert!(decode_vote(&encode_vote(&vote)[..2]).is_err());

        let entry = Entry { log_id: id, payload: EntryPayload::Membership(membership) };
        assert_eq!(from_record(to_record(&entry)).expect("own record"), entry);

        let nodes = Membership::new(
            vec![BTreeSet::from([1])],
            [(1, Node::new("a:1"))].into_iter().collect::<std::collections::BTreeMap<_, _>>(),
        );
        assert!(nodes.is_ok());
    }
}

//! Maps the keys of the key-value API to the replicated key space.

use bytes::Bytes;
use quilt_proto::{Key, KeyPrefix};
use tonic::Status;

/// The cluster ID of all keys. No real cluster can have it: their IDs are UUIDs or `default`.
const CLUSTER: &str = "kv.internal.quilt.sh";
pub(crate) const GROUP: &str = "kv.quilt.sh";
const RESOURCE: &str = "keys";

pub(super) fn key(name: &str) -> Result<Key, Status> {
    if name.is_empty() {
        return Err(Status::invalid_argument("key is empty"));
    }
    Key::new(CLUSTER, GROUP, RESOURCE, "", name).map_err(|error| Status::invalid_argument(format!("key: {error}")))
}

pub(super) fn all() -> KeyPrefix {
    KeyPrefix::resource(CLUSTER, GROUP, RESOURCE).expect("the parts are constants without a zero byte")
}

/// Returns the range of the keys with a prefix: its inclusive start and its exclusive end.
pub(super) fn prefix_range(prefix: &str) -> Result<(Bytes, Bytes), Status> {
    if prefix.is_empty() {
        return Ok((all().bytes().clone(), all().end()));
    }

    // Cut off the zero byte that terminates the name. Incrementing the last byte cannot overflow: 0xff is never part of
    // UTF-8.
    let from = key(prefix)?.bytes().clone();
    let from = from.slice(..from.len() - 1);
    let mut to = from.to_vec();
    if let Some(last) = to.last_mut() {
        *last += 1;
    }
    Ok((from, to.into()))
}

/// Returns the key as the client knows it.
pub(super) fn name(key: &Key) -> &str {
    key.parts().name
}

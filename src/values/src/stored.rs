//! [`StoredObject`]: an object parsed from its *record*, which is its entry in the store, and the functions that build
//! the `Put` that writes an object to the store.

use bytes::Bytes;
use quilt_proto::{Key, Put, Record, Revision};
use serde_json::Value;

use crate::canonical::{self, Canonical};
use crate::field;
use crate::timestamp::Timestamp;

/// How long an Event is kept, measured by the replicated clock of the control plane and not by a wall clock.
const EVENT_TTL_MS: u64 = 3_600_000;
/// A CertificateSigningRequest is deleted this long after its last change: sooner if it was approved or denied, later
/// if it is pending.
const DECIDED_REQUEST_TTL_MS: u64 = 3_600_000;
const PENDING_REQUEST_TTL_MS: u64 = 24 * 3_600_000;

/// Returns the operation that stores `object`, of a built-in kind, under `key`.
///
/// `sealed` holds the object's sensitive fields, encrypted. A writer that does not decrypt them passes on the bytes
/// that it has read.
#[must_use]
pub fn put_built_in(key: &Key, object: &Value, sealed: Bytes) -> Put {
    put_encoded(key, object, canonical::encode(object), sealed)
}

/// Returns the operation that stores an object that is encoded already. `object` determines its index tags and its time
/// to live.
#[must_use]
pub fn put_encoded(key: &Key, object: &Value, encoded: Canonical, sealed: Bytes) -> Put {
    let parts = key.parts();
    let node = field::text_or_empty(object, &["spec", "nodeName"]);
    let (tags, ttl_ms) = match (parts.group, parts.resource) {
        ("", "pods") if !node.is_empty() => (vec![node_tag(node)], 0),
        ("", "events") => (Vec::new(), EVENT_TTL_MS),
        ("certificates.k8s.io", "certificatesigningrequests") => {
            let is_pending = field::items(object, &["status", "conditions"]).is_empty();
            (Vec::new(), if is_pending { PENDING_REQUEST_TTL_MS } else { DECIDED_REQUEST_TTL_MS })
        }
        _ => (Vec::new(), 0),
    };

    Put { key: key.bytes().clone(), value: encoded.bytes, splice_at: encoded.splice_at, sealed, ttl_ms, tags }
}

/// The tag, or secondary index value, of the Pods bound to `node`. The node's agent watches its Pods by this tag.
#[must_use]
pub fn node_tag(node: &str) -> Bytes {
    Bytes::from(format!("n={node}"))
}

#[derive(Clone, Debug)]
pub struct StoredObject {
    pub key: Key,
    /// The version that was read: the precondition of every write based on it.
    pub revision: Revision,
    /// The object without `kind`. Only custom resources have an `apiVersion`, that of their stored version.
    pub value: Value,
    /// The object's sensitive fields, encrypted.
    pub sealed: Bytes,
}

impl StoredObject {
    /// An object that was not read from a record.
    #[must_use]
    pub const fn new(key: Key, value: Value) -> Self {
        Self { key, revision: Revision::ZERO, value, sealed: Bytes::new() }
    }

    /// Parses a record.
    ///
    /// # Errors
    /// The record is corrupt: its value is not JSON.
    pub fn parse(key: Key, record: &Record) -> Result<Self, serde_json::Error> {
        Ok(Self {
            key,
            revision: Revision::new(record.mod_revision),
            value: crate::stored_json::parse(&record.value)?,
            sealed: record.sealed.clone(),
        })
    }

    /// The operation that writes back an object of a built-in kind, sensitive fields included.
    #[must_use]
    pub fn put_built_in(&self) -> Put {
        put_built_in(&self.key, &self.value, self.sealed.clone())
    }

    /// The text at `path`, empty if absent.
    #[must_use]
    pub fn text(&self, path: &[&str]) -> &str {
        field::text_or_empty(&self.value, path)
    }

    #[must_use]
    pub fn uid(&self) -> &str {
        self.text(&["metadata", "uid"])
    }

    #[must_use]
    pub fn name(&self) -> &str {
        self.text(&["metadata", "name"])
    }

    /// Empty for cluster-scoped kinds.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.text(&["metadata", "namespace"])
    }

    #[must_use]
    pub fn annotation(&self, name: &str) -> Option<&str> {
        field::text(&self.value, &["metadata", "annotations", name])
    }

    /// Creation time in unix seconds.
    #[must_use]
    pub fn created_at(&self) -> u64 {
        Timestamp::parse(self.text(&["metadata", "creationTimestamp"])).unwrap_or_default().unix_secs()
    }

    /// Whether the object is being deleted.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        field::get(&self.value, &["metadata", "deletionTimestamp"]).is_some()
    }

    #[must_use]
    pub fn has_finalizers(&self) -> bool {
        !field::items(&self.value, &["metadata", "finalizers"]).is_empty()
    }

    /// The owner that controls the object.
    #[must_use]
    pub fn controller(&self) -> Option<Owner<'_>> {
        let owners = field::items(&self.value, &["metadata", "ownerReferences"]);
        let owner = owners.iter().find(|owner| field::flag(owner, &["controller"]))?;
        let text = |field| field::text_or_empty(owner, &[field]);
        Some(Owner { api_version: text("apiVersion"), kind: text("kind"), name: text("name"), uid: text("uid") })
    }
}

/// Marks an object as being deleted, with a grace period that ends in `grace_secs`.
pub fn mark_deleted(object: &mut Value, now: Timestamp, grace_secs: u64) {
    field::set(object, &["metadata", "deletionTimestamp"], now.plus_secs(grace_secs).rfc3339());
    field::set(object, &["metadata", "deletionGracePeriodSeconds"], grace_secs);

    if let Some(generation) = field::int(object, &["metadata", "generation"]) {
        field::set(object, &["metadata", "generation"], generation + 1);
    }
}

/// A reference to an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner<'a> {
    pub api_version: &'a str,
    pub kind: &'a str,
    pub name: &'a str,
    pub uid: &'a str,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key(resource: &str) -> Key {
        Key::new("c", "", resource, "default", "x").expect("valid")
    }

    /// Bound Pods have the tag of their node, and Events expire.
    #[test]
    fn tags_and_lifetimes_follow_the_resource() {
        let bound = json!({"spec": {"nodeName": "n1"}});
        for (resource, object, tags, ttl_ms) in [
            ("pods", &bound, vec![Bytes::from_static(b"n=n1")], 0),
            ("pods", &json!({"spec": {}}), vec![], 0),
            ("events", &json!({}), vec![], EVENT_TTL_MS),
            ("services", &bound, vec![], 0),
        ] {
            let put = put_built_in(&key(resource), object, Bytes::new());
            assert_eq!(put.tags, tags, "{resource}");
            assert_eq!(put.ttl_ms, ttl_ms, "{resource}");
        }

        let requests =
            Key::new("c", "certificates.k8s.io", "certificatesigningrequests", "", "a").expect("a valid key");
        let decided = json!({"status": {"conditions": [{"type": "Denied"}]}});
        assert_eq!(put_built_in(&requests, &json!({}), Bytes::new()).ttl_ms, PENDING_REQUEST_TTL_MS);
        assert_eq!(put_built_in(&requests, &decided, Bytes::new()).ttl_ms, DECIDED_REQUEST_TTL_MS);
    }
}

//! Stored objects in other versions, as webhooks have converted them.

use bytes::Bytes;
use quilt_proto::{Key, Record, Revision};

use crate::store::cache::Cache;

/// Maximum memory, over all clusters.
const BYTES_MAX: usize = 64 << 20;

/// Memory of an entry besides its texts.
const OVERHEAD_BYTES: usize = 256;

/// One revision of an object in one version. Another spec of its definition may have another webhook.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Id {
    pub(super) key: Key,
    pub(super) revision: u64,
    /// Such as `example.com/v1`.
    pub(super) to: String,
    pub(super) definition_since: Revision,
}

/// The bytes of a record that a converted object replaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) value: Bytes,
    pub(super) splice_at: u32,
}

impl Content {
    pub(super) fn replace(self, record: &mut Record) {
        (record.value, record.splice_at) = (self.value, self.splice_at);
    }
}

pub(crate) struct ConversionCache(pub(super) Cache<Id, Content>);

impl ConversionCache {
    pub(crate) fn used_bytes(&self) -> u64 {
        self.0.weight()
    }
}

impl Default for ConversionCache {
    fn default() -> Self {
        Self(Cache::of_bytes(BYTES_MAX, |id, content| {
            OVERHEAD_BYTES + content.value.len() + id.key.bytes().len() + id.to.len()
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The memory is limited, and what is in use stays.
    #[test]
    fn unused_conversions_are_dropped() {
        let ConversionCache(cache) = ConversionCache::default();
        let id = |revision| Id {
            key: Key::new("c", "example.com", "databases", "n", "a").expect("a key"),
            revision,
            to: "example.com/v1".into(),
            definition_since: Revision::new(1),
        };
        let content = Content { value: vec![b'x'; BYTES_MAX / 20].into(), splice_at: 0 };
        for revision in 0..40 {
            cache.insert(id(revision), content.clone());
            assert!(cache.get(&id(0)).is_some(), "{revision}");
        }
        assert!(cache.get(&id(39)).is_some());
        assert!(cache.len() <= 20);
    }
}

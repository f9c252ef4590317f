//! [`ConversionCache`]: stored custom resources in other API versions, as conversion webhooks have returned them.

use bytes::Bytes;
use quilt_proto::{Key, Record, Revision};

use crate::store::cache::Cache;

/// The most memory that the cache takes, for all clusters together.
const BYTES_MAX: usize = 64 << 20;

/// The memory that an entry takes besides its key, version and object.
const OVERHEAD_BYTES: usize = 256;

/// Identifies one revision of an object in one API version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ConversionKey {
    pub(super) key: Key,
    pub(super) revision: u64,
    /// The API version that the object was converted to, such as `example.com/v1`.
    pub(super) to: String,
    /// The revision since which the CustomResourceDefinition has had its current spec. It is part of the key because
    /// another spec may name another webhook.
    pub(super) definition_since: Revision,
}

/// A converted object, in the form of the corresponding fields of a [`Record`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ConvertedObject {
    pub(super) value: Bytes,
    pub(super) splice_at: u32,
}

impl ConvertedObject {
    /// Replaces the object in `record` with this one.
    pub(super) fn replace(self, record: &mut Record) {
        record.value = self.value;
        record.splice_at = self.splice_at;
    }
}

pub(crate) struct ConversionCache(pub(super) Cache<ConversionKey, ConvertedObject>);

impl ConversionCache {
    pub(crate) fn used_bytes(&self) -> u64 {
        self.0.weight()
    }
}

impl Default for ConversionCache {
    fn default() -> Self {
        Self(Cache::with_max_bytes(BYTES_MAX, |id, content| {
            OVERHEAD_BYTES + content.value.len() + id.key.bytes().len() + id.to.len()
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cache stays within its memory, and keeps the entry that is in use.
    #[test]
    fn unused_conversions_are_dropped() {
        let ConversionCache(cache) = ConversionCache::default();
        let id = |revision| ConversionKey {
            key: Key::new("c", "example.com", "databases", "n", "a").expect("a key"),
            revision,
            to: "example.com/v1".into(),
            definition_since: Revision::new(1),
        };
        let content = ConvertedObject { value: vec![b'x'; BYTES_MAX / 20].into(), splice_at: 0 };

        for revision in 0..40 {
            cache.insert(id(revision), content.clone());
            assert!(cache.get(&id(0)).is_some(), "{revision}");
        }

        assert!(cache.get(&id(39)).is_some());
        assert!(cache.len() <= 20);
    }
}

//! Stored objects in other versions, as webhooks have converted them.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use quilt_proto::{Key, Record, Revision};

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

/// Entries that were not used while half of the memory was filled with others are dropped.
#[derive(Default)]
pub(crate) struct ConversionCache {
    halves: Mutex<Halves>,
}

#[derive(Default)]
struct Halves {
    recent: HashMap<Id, Content>,
    /// Of `recent`.
    bytes: usize,
    older: HashMap<Id, Content>,
}

impl Halves {
    fn put(&mut self, id: Id, content: Content) {
        let size = OVERHEAD_BYTES + content.value.len() + id.key.bytes().len() + id.to.len();
        if self.bytes + size > BYTES_MAX / 2 {
            (self.older, self.bytes) = (std::mem::take(&mut self.recent), 0);
        }
        if self.recent.insert(id, content).is_none() {
            self.bytes += size;
        }
    }
}

impl ConversionCache {
    pub(super) fn get(&self, id: &Id) -> Option<Content> {
        let halves = &mut *self.halves.lock();
        if let Some(content) = halves.recent.get(id) {
            return Some(content.clone());
        }
        let (id, content) = halves.older.remove_entry(id)?;
        halves.put(id, content.clone());
        Some(content)
    }

    pub(super) fn put(&self, id: Id, content: Content) {
        self.halves.lock().put(id, content);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The memory is limited, and what is in use stays.
    #[test]
    fn unused_conversions_are_dropped() {
        let cache = ConversionCache::default();
        let id = |revision| Id {
            key: Key::new("c", "example.com", "databases", "n", "a").expect("a key"),
            revision,
            to: "example.com/v1".into(),
            definition_since: Revision::new(1),
        };
        let content = Content { value: vec![b'x'; BYTES_MAX / 20].into(), splice_at: 0 };
        for revision in 0..40 {
            cache.put(id(revision), content.clone());
            assert!(cache.get(&id(0)).is_some(), "{revision}");
        }
        assert!(cache.get(&id(1)).is_none() && cache.get(&id(39)).is_some());
        let halves = cache.halves.lock();
        assert!(halves.recent.len() + halves.older.len() <= 20);
    }
}

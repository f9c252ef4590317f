//! [`Postings`]: the posting lists of an inverted index. They have the names of the objects of one resource, by the
//! hash of the value of one label or field, which is called the *attribute*.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;

/// The hash of an attribute's value. A collision only makes a lookup return needless names, since the caller checks
/// each object against its selector.
pub(super) type ValueHash = u32;

/// The memory for each object.
const OBJECT_BYTES: usize = 24;
/// The further memory for an object that has the attribute, not counting its name.
const ENTRY_BYTES: usize = 48;

/// The names of objects by value. A name is the part of an object's storage key that follows the resource (namespace
/// and object name), so names are ordered like keys.
#[derive(Default)]
pub(super) struct Postings {
    /// Each entry is the hash of a value followed by a name, so that a page of one namespace is one range.
    entries: BTreeSet<Box<[u8]>>,
    /// The value of every object, by the hash of its name. A collision only leaves a needless entry behind.
    objects: HashMap<u64, Option<ValueHash>>,
    /// The number of entries with each value.
    counts: HashMap<ValueHash, u32>,
    name_bytes: usize,
}

/// The state of an object, as far as the index needs it.
#[derive(Clone, Copy)]
pub(super) enum ObjectState {
    Deleted,
    /// The object exists. Has the hash of its value, if the object has the attribute.
    Live(Option<ValueHash>),
}

fn entry(value: ValueHash, name: &[u8]) -> Box<[u8]> {
    [&value.to_be_bytes()[..], name].concat().into()
}

impl Postings {
    pub(super) fn put(&mut self, name_hash: u64, name: &[u8], state: ObjectState) {
        let (old, new) = match state {
            ObjectState::Deleted => (self.objects.remove(&name_hash).flatten(), None),
            ObjectState::Live(value) => (self.objects.insert(name_hash, value).flatten(), value),
        };

        if let Some(old) = old
            && Some(old) != new
        {
            self.remove_entry(old, name);
        }
        if let Some(new) = new {
            self.insert_entry(new, name);
        }
    }

    fn remove_entry(&mut self, value: ValueHash, name: &[u8]) {
        let was_present = self.entries.remove(&entry(value, name));
        if was_present {
            self.name_bytes -= name.len();
            match self.counts.get_mut(&value) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.counts.remove(&value)),
            }
        }
    }

    fn insert_entry(&mut self, value: ValueHash, name: &[u8]) {
        let is_new = self.entries.insert(entry(value, name));
        if is_new {
            self.name_bytes += name.len();
            *self.counts.entry(value).or_default() += 1;
        }
    }

    /// The number of objects, with the attribute or without.
    pub(super) fn objects(&self) -> usize {
        self.objects.len()
    }

    /// The number of objects with one of `values`.
    pub(super) fn count(&self, values: &[ValueHash]) -> usize {
        values.iter().filter_map(|value| self.counts.get(value)).map(|count| *count as usize).sum()
    }

    /// Estimates the memory of the postings.
    pub(super) fn bytes(&self) -> usize {
        self.objects.capacity() * OBJECT_BYTES + self.entries.len() * ENTRY_BYTES + self.name_bytes
    }

    /// Returns the first `limit` names that have one of `values`, begin with `prefix` and follow `after`, in order.
    pub(super) fn names(&self, values: &[ValueHash], prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<&[u8]> {
        let mut names = Vec::new();
        for value in values {
            let start = entry(*value, prefix);
            let from = match after {
                Some(after) => Bound::Excluded(entry(*value, after)),
                None => Bound::Included(start.clone()),
            };
            let entries = self.entries.range((from, Bound::Unbounded)).take_while(|entry| entry.starts_with(&start));
            names.extend(entries.take(limit).map(|entry| &entry[size_of::<ValueHash>()..]));
        }

        names.sort_unstable();
        names.dedup();
        names.truncate(limit);
        names
    }
}

//! [`Postings`]: the names of the objects of one resource, by the hash of one label or field.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;

/// The hash of a value. Values with the same hash only cause more candidates.
pub(super) type ValueHash = u32;

/// Memory for an object, and for one that has the attribute besides its name.
const OBJECT_BYTES: usize = 24;
const ENTRY_BYTES: usize = 48;

/// A name is the rest of a key after its resource, so names are ordered like keys.
#[derive(Default)]
pub(super) struct Postings {
    /// The hash of a value followed by a name, so that a page of one namespace is one range.
    entries: BTreeSet<Box<[u8]>>,
    /// The value of every object, by the hash of its name. A collision only leaves a needless entry behind.
    objects: HashMap<u64, Option<ValueHash>>,
    counts: HashMap<ValueHash, u32>,
    name_bytes: usize,
}

/// What is known of an object.
#[derive(Clone, Copy)]
pub(super) enum State {
    Deleted,
    /// With the hash of its value, if it has the attribute.
    Live(Option<ValueHash>),
}

fn entry(value: ValueHash, name: &[u8]) -> Box<[u8]> {
    [&value.to_be_bytes()[..], name].concat().into()
}

impl Postings {
    pub(super) fn put(&mut self, name_hash: u64, name: &[u8], state: State) {
        let (old, new) = match state {
            State::Deleted => (self.objects.remove(&name_hash).flatten(), None),
            State::Live(value) => (self.objects.insert(name_hash, value).flatten(), value),
        };
        if let Some(old) = old.filter(|old| Some(*old) != new)
            && self.entries.remove(&entry(old, name))
        {
            self.name_bytes -= name.len();
            match self.counts.get_mut(&old) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.counts.remove(&old)),
            }
        }
        if let Some(new) = new
            && self.entries.insert(entry(new, name))
        {
            self.name_bytes += name.len();
            *self.counts.entry(new).or_default() += 1;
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

    /// An estimate of its memory.
    pub(super) fn bytes(&self) -> usize {
        self.objects.capacity() * OBJECT_BYTES + self.entries.len() * ENTRY_BYTES + self.name_bytes
    }

    /// The first `limit` names that have one of `values`, begin with `prefix` and follow `after`, in order.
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

//! [`Journal`]: a map from names to JSON text that remembers its recent changes.
//!
//! The agent of each node polls for a JSON document that describes its cluster's network. That document has several
//! maps, such as the Services by name, and a journal is kept for each. The agent sends a digest of the content that it
//! has. From that digest the journal finds the entries that have changed since, so the agent can be sent only those: a
//! *delta*.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ring::digest::{SHA256, digest};
use serde::Serialize;

/// The journal remembers this many changes, plus two for each entry. After more changes than that, a delta would be
/// little smaller than the whole map.
const CHANGES_MIN: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Journal {
    entries: BTreeMap<String, Member>,
    /// The sum of the hashes of all entries.
    digest: u128,
    /// For each change: the digest before it, and the name of the changed entry. The newest change is last.
    changes: VecDeque<(u128, String)>,
}

#[derive(Debug, PartialEq)]
struct Member {
    /// The entry as JSON text, `"name":value`.
    text: String,
    hash: u128,
}

pub(super) fn hash(text: &str) -> u128 {
    digest(&SHA256, text.as_bytes()).as_ref().first_chunk().map_or(0, |first| u128::from_be_bytes(*first))
}

/// Serializes a value. That could fail only for a map whose keys are not text, and the document for agents has no such
/// map.
pub(super) fn to_text(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

impl Journal {
    /// Returns a digest of the content, which does not depend on the order of the changes.
    pub(super) const fn digest(&self) -> u128 {
        self.digest
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.entries.keys()
    }

    /// Sets or removes an entry. Returns whether that is a change.
    pub(super) fn set(&mut self, name: &str, value: Option<impl Serialize>) -> bool {
        let text = value.map(|value| format!("{}:{}", to_text(&name), to_text(&value)));
        let new = text.map(|text| Member { hash: hash(&text), text });
        if self.entries.get(name) == new.as_ref() {
            return false;
        }

        self.changes.push_back((self.digest, name.to_owned()));
        let added = new.as_ref().map_or(0, |new| new.hash);
        let old = match new {
            Some(new) => self.entries.insert(name.to_owned(), new),
            None => self.entries.remove(name),
        };
        self.digest = self.digest.wrapping_add(added).wrapping_sub(old.map_or(0, |old| old.hash));

        self.changes.drain(..self.changes.len().saturating_sub(CHANGES_MIN + 2 * self.entries.len()));
        true
    }

    /// Returns the names of the entries that may have changed since the content had this digest; `None` if the journal
    /// does not remember that digest.
    pub(super) fn changed_since(&self, digest: u128) -> Option<BTreeSet<&String>> {
        if digest == self.digest {
            return Some(BTreeSet::new());
        }

        let first = self.changes.iter().rposition(|(before, _)| *before == digest)?;
        Some(self.changes.range(first..).map(|(_, name)| name).collect())
    }

    /// Renders a JSON object with these names. A name without an entry gets null.
    pub(super) fn render<'a>(&self, names: impl Iterator<Item = &'a String>) -> String {
        let member = |name: &String| match self.entries.get(name) {
            Some(member) => Cow::Borrowed(member.text.as_str()),
            None => Cow::Owned(format!("{}:null", to_text(name))),
        };
        format!("{{{}}}", names.map(member).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use quilt_test_support::Rng;

    use super::*;

    /// Applying the delta since any remembered state to that state gives the present content. Old states are forgotten.
    #[test]
    fn deltas_lead_to_the_present_content() {
        let mut rng = Rng::new(1);
        let mut journal = Journal::default();
        let mut present = BTreeMap::<String, u64>::new();
        let mut states = Vec::new();

        for _ in 0..200 {
            states.push((journal.digest(), present.clone()));
            let name = format!("\"{}", rng.below(6));
            let value = rng.percent(70).then(|| rng.below(3));
            let before = match value {
                Some(value) => present.insert(name.clone(), value),
                None => present.remove(&name),
            };
            assert_eq!(journal.set(&name, value), before != value);

            for (digest, state) in states.iter().rev().take(CHANGES_MIN) {
                assert_eq!(*digest == journal.digest(), *state == present);
                let text = journal.render(journal.changed_since(*digest).expect("remembered").into_iter());
                let delta: BTreeMap<String, Option<u64>> = serde_json::from_str(&text).expect("JSON");
                let kept = state.clone().into_iter().filter(|(name, _)| !delta.contains_key(name));
                let set = delta.iter().filter_map(|(name, value)| Some((name.clone(), (*value)?)));
                assert_eq!(kept.chain(set).collect::<BTreeMap<_, _>>(), present);
            }
        }

        assert!(states.iter().any(|(digest, _)| journal.changed_since(*digest).is_none()));
    }
}

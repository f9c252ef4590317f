//! Sets of fields as trees, as `managedFields` stores them (`FieldsV1`).
//!
//! A field can be in the set without its children, and children without the field that holds them.

use std::collections::BTreeMap;

use quilt_values::document::MAX_DEPTH;
use quilt_values::shorten::shortened;
use serde_json::{Map, Value};
use thiserror::Error;

use super::step::Step;

/// The length at which the path of a parent is truncated in messages, since the path of each child repeats it.
const ABOVE_BYTES_MAX: usize = 400;

/// The stored form of a set is not valid.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("not a valid set of fields")]
pub struct Malformed;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// The field itself is in the set.
    pub(super) here: bool,
    /// The sets below the field. No child is empty.
    pub(super) children: BTreeMap<Step, FieldSet>,
}

impl FieldSet {
    /// Returns the set that has only the field itself.
    pub(super) fn leaf() -> Self {
        Self { here: true, children: BTreeMap::new() }
    }

    pub fn is_empty(&self) -> bool {
        !self.here && self.children.is_empty()
    }

    /// Parses the stored form. Unknown kinds of path elements are skipped.
    pub fn parse(value: &Value) -> Result<Self, Malformed> {
        let mut set = Self::parse_below(value, 0)?;
        // No manager owns an object as a whole.
        set.here = false;
        Ok(set)
    }

    fn parse_below(value: &Value, depth: usize) -> Result<Self, Malformed> {
        let empty = Map::new();
        let map = match value {
            Value::Object(map) => map,
            Value::Null => &empty,
            _ => return Err(Malformed),
        };
        if depth > MAX_DEPTH {
            return Err(Malformed);
        }

        let mut set = Self::default();
        for (step, inner) in map {
            if step == "." {
                set.here = true;
            } else if let Some(step) = Step::parse(step)? {
                set.put(step, Self::parse_below(inner, depth + 1)?);
            }
        }

        set.here |= set.children.is_empty();
        Ok(set)
    }

    pub fn to_value(&self) -> Value {
        let mut map: Map<String, Value> =
            self.children.iter().map(|(step, inner)| (step.text(), inner.to_value())).collect();
        if self.here && !map.is_empty() {
            map.insert(".".to_owned(), Value::Object(Map::new()));
        }
        Value::Object(map)
    }

    /// Adds the fields of `child` below `step`.
    pub(super) fn put(&mut self, step: Step, child: FieldSet) {
        if child.is_empty() {
            return;
        }
        match self.children.entry(step) {
            std::collections::btree_map::Entry::Vacant(entry) => {
                entry.insert(child);
            }
            std::collections::btree_map::Entry::Occupied(mut entry) => entry.get_mut().add(&child),
        }
    }

    pub(super) fn add(&mut self, other: &FieldSet) {
        self.here |= other.here;
        for (step, inner) in &other.children {
            match self.children.get_mut(step) {
                Some(mine) => mine.add(inner),
                None => {
                    self.children.insert(step.clone(), inner.clone());
                }
            }
        }
    }

    /// Removes the fields of `other`. Fields below them stay if `other` does not have them too.
    pub(super) fn subtract(&mut self, other: &FieldSet) {
        self.here &= !other.here;
        for (step, inner) in &other.children {
            self.edit(step, |mine| mine.subtract(inner));
        }
    }

    /// Removes the fields of `other` with all that is below them.
    pub(super) fn subtract_trees(&mut self, other: &FieldSet) {
        if other.here {
            *self = Self::default();
        }
        for (step, inner) in &other.children {
            self.edit(step, |mine| mine.subtract_trees(inner));
        }
    }

    /// Changes the child at `step`, if there is one.
    fn edit(&mut self, step: &Step, change: impl FnOnce(&mut FieldSet)) {
        if let Some(child) = self.children.get_mut(step) {
            change(child);
            if child.is_empty() {
                self.children.remove(step);
            }
        }
    }

    pub(super) fn intersection(&self, other: &FieldSet) -> FieldSet {
        let mut both = FieldSet { here: self.here && other.here, children: BTreeMap::new() };
        for (step, inner) in &self.children {
            if let Some(others) = other.children.get(step) {
                both.put(step.clone(), inner.intersection(others));
            }
        }
        both
    }

    pub(super) fn contains(&self, other: &FieldSet) -> bool {
        (self.here || !other.here)
            && other
                .children
                .iter()
                .all(|(step, inner)| self.children.get(step).is_some_and(|mine| mine.contains(inner)))
    }

    /// Adds the field at a path of names.
    pub(super) fn insert(&mut self, path: &[&str]) {
        match path.split_first() {
            Some((first, rest)) => self.children.entry(Step::Field((*first).to_owned())).or_default().insert(rest),
            None => self.here = true,
        }
    }

    /// Returns the fields as messages show them, such as `.spec.containers[name="a"].image`. The fields of each level
    /// come before their children.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect("", &mut paths);
        paths
    }

    fn collect(&self, above: &str, paths: &mut Vec<String>) {
        let here = self.children.iter().filter(|(_, inner)| inner.here);
        paths.extend(here.map(|(step, _)| format!("{above}{step}")));

        for (step, inner) in &self.children {
            inner.collect(&shortened(&format_args!("{above}{step}"), ABOVE_BYTES_MAX), paths);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_do_not_repeat_a_long_key() {
        let set = FieldSet::parse(&json!({format!("f:{}", "x".repeat(10_000)): {"f:a": {}}})).expect("a set");
        assert_eq!(set.paths(), [format!(".{}….a", "x".repeat(ABOVE_BYTES_MAX - 1))]);
    }
}

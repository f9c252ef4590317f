//! [`Table`] counts the references to nftables objects (sets, chains and elements), and turns their changes into one
//! transaction for `nft`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

pub(crate) const TABLE_NAME: &str = "quilt";
/// Succeeds whether the table exists or not.
pub(crate) const DELETE_TABLE: &str = "add table ip quilt\ndelete table ip quilt\n";

/// An object of the table. Sets and chains are immutable: different content gets a different name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    /// A set, or a map.
    Set { name: String, declaration: String },
    /// A chain. `hook` is empty unless it is a base chain.
    Chain { name: String, hook: String, rules: Vec<String> },
    /// An element of a set or, with a value, of a map.
    Element { set: String, key: String, value: Option<String> },
}

impl Object {
    pub(super) fn set(name: impl Display, declaration: impl Display) -> Self {
        Self::Set { name: name.to_string(), declaration: declaration.to_string() }
    }

    pub(super) fn chain(name: impl Display, rules: Vec<String>) -> Self {
        Self::Chain { name: name.to_string(), hook: String::new(), rules }
    }

    pub(super) fn member(set: impl Display, key: impl Display) -> Self {
        Self::Element { set: set.to_string(), key: key.to_string(), value: None }
    }

    pub(super) fn entry(map: impl Display, key: impl Display, value: impl Display) -> Self {
        Self::Element { set: map.to_string(), key: key.to_string(), value: Some(value.to_string()) }
    }
}

/// Adds a chain that is named after the hash of its rules, so that all users of the same rules share it. Returns its
/// name.
pub(super) fn push_chain(objects: &mut Vec<Object>, purpose: &str, rules: Vec<String>) -> String {
    let name = format!("{purpose}_{:016x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(&rules));
    objects.push(Object::chain(&name, rules));
    name
}

/// Formats an anonymous set. `values` must not be empty.
pub(super) fn any_of(values: impl IntoIterator<Item: Display>) -> String {
    format!("{{ {} }}", values.into_iter().map(|value| value.to_string()).collect::<Vec<_>>().join(", "))
}

#[derive(Debug, Default)]
pub(super) struct Table {
    /// The number of references to each set and chain. Elements are not counted here, because each has only one.
    users: BTreeMap<Object, isize>,
    /// The change in the number of references to each object since the last transaction.
    changes: BTreeMap<Object, isize>,
}

impl Table {
    pub(super) fn replace(&mut self, old: Vec<Object>, new: Vec<Object>) {
        for (objects, change) in [(old, -1), (new, 1)] {
            for object in objects {
                *self.changes.entry(object).or_default() += change;
            }
        }
    }

    /// Returns the input for `nft` that applies the changes since the last call. It is empty if nothing has changed.
    pub(super) fn take_transaction(&mut self) -> String {
        let mut deleted = Vec::new();
        let mut added = Vec::new();
        for (object, change) in std::mem::take(&mut self.changes) {
            let (before, after) = if matches!(object, Object::Element { .. }) {
                (-change.min(0), change.max(0))
            } else {
                let before = self.users.remove(&object).unwrap_or(0);
                if before + change > 0 {
                    self.users.insert(object.clone(), before + change);
                }
                (before, before + change)
            };
            match (before > 0, after > 0) {
                (true, false) => deleted.push(object),
                (false, true) => added.push(object),
                _ => {}
            }
        }

        // The kernel refuses a reference to what does not exist, so the order matters.
        let mut steps: [String; 6] = Default::default();
        let [flushes, deletions, declarations, new_rules, old_elements, new_elements] = &mut steps;
        let mut elements = BTreeMap::<_, Vec<_>>::new();

        for object in deleted {
            match object {
                Object::Set { name, .. } => *deletions += &format!("delete set ip quilt {name}\n"),
                Object::Chain { name, .. } => {
                    *flushes += &format!("flush chain ip quilt {name}\n");
                    *deletions += &format!("delete chain ip quilt {name}\n");
                }
                Object::Element { set, key, .. } => elements.entry(set).or_default().push(key),
            }
        }
        for (set, keys) in std::mem::take(&mut elements) {
            *old_elements += &format!("delete element ip quilt {set} {}\n", any_of(keys));
        }

        for object in added {
            match object {
                Object::Set { name, declaration } => {
                    let kind = if declaration.contains(" : ") { "map" } else { "set" };
                    *declarations += &format!("add {kind} ip quilt {name} {{ {declaration}; }}\n");
                }
                Object::Chain { name, hook, rules } => {
                    let hook = if hook.is_empty() { hook } else { format!(" {{ {hook}; }}") };
                    *declarations += &format!("add chain ip quilt {name}{hook}\n");
                    new_rules.extend(rules.iter().map(|rule| format!("add rule ip quilt {name} {rule}\n")));
                }
                Object::Element { set, key, value } => {
                    let value = value.map(|value| format!(" : {value}")).unwrap_or_default();
                    elements.entry(set).or_default().push(key + &value);
                }
            }
        }
        for (set, entries) in elements {
            *new_elements += &format!("add element ip quilt {set} {}\n", any_of(entries));
        }

        [old_elements, flushes, deletions, declarations, new_rules, new_elements].map(|step| step.as_str()).concat()
    }
}

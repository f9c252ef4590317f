//! The *topology* of a value says how field managers own it in a server-side apply: as a whole, key by key, or item by
//! item. It follows from the value's type.

use serde_json::{Map, Value};

use super::fields::FieldSet;
use super::step::Step;
use crate::kinds::schema::{Field, ListType, Node, Shape, Text};

/// The type of a value, with the field that holds it.
#[derive(Clone, Copy)]
pub(super) enum Type<'a> {
    Declared {
        node: Node<'a>,
        field: Option<&'a Field>,
    },
    /// Content that no schema describes: maps are owned key by key, lists as a whole.
    Deduced,
}

/// How a value is owned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Topology<'a> {
    Whole,
    /// Fields of an object, or keys of a map.
    Members,
    /// Items of a list that are identified by these keys.
    Items(&'a [Text]),
    /// Values of a set.
    Values,
}

impl<'a> Type<'a> {
    pub(super) fn root(node: Node<'a>) -> Self {
        Self::Declared { node, field: None }
    }

    pub(super) fn topology(self, value: &Value) -> Topology<'a> {
        let Self::Declared { node, field } = self else {
            return if matches!(value, Value::Object(_) | Value::Null) { Topology::Members } else { Topology::Whole };
        };

        match node.shape() {
            Shape::Object(_) if field.is_some_and(Field::is_granular) => Topology::Members,
            Shape::Object(_) | Shape::Map(_) if node.ty().atomic || field.is_some_and(|field| field.atomic) => {
                Topology::Whole
            }
            Shape::Object(_) | Shape::Map(_) => Topology::Members,
            Shape::List(..) => match field.map(|field| (&field.list_type, &field.patch)) {
                Some((Some(ListType::Map(keys)), _)) => Topology::Items(keys),
                Some((Some(ListType::Set), _)) => Topology::Values,
                // Older lists declare only a patch strategy.
                Some((None, patch)) if patch.merge && patch.merge_key.is_empty() => Topology::Values,
                Some((None, patch)) if patch.merge => Topology::Items(std::slice::from_ref(&patch.merge_key)),
                _ => Topology::Whole,
            },
            Shape::Json | Shape::FieldsV1 | Shape::OrArray(_) | Shape::OrBool(_) | Shape::OrStrings(_) => {
                Self::Deduced.topology(value)
            }
            _ => Topology::Whole,
        }
    }

    pub(super) fn member(self, key: &str) -> Type<'a> {
        let Self::Declared { node, .. } = self else { return Self::Deduced };
        match node.shape() {
            Shape::Object(object) => match object.field(key) {
                Some(field) => Self::Declared { node: node.at(field.ty), field: Some(field) },
                None => Self::Deduced,
            },
            Shape::Map(element) => Self::root(node.at(*element)),
            _ => Self::Deduced,
        }
    }

    pub(super) fn item(self) -> Type<'a> {
        match self {
            Self::Declared { node, .. } => node.element().map_or(Self::Deduced, Self::root),
            Self::Deduced => Self::Deduced,
        }
    }

    /// True for a declared field, false for the key of a map.
    pub(super) fn is_field(self) -> bool {
        matches!(self, Self::Declared { field: Some(_), .. })
    }

    /// Whether the field is always present in Kubernetes' Go type: a struct that is not a pointer, or a field that is
    /// written even if empty.
    ///
    /// Setting such a field counts as a change of its content, not as adding the field.
    pub(super) fn is_implied(self) -> bool {
        let Self::Declared { node, field: Some(field) } = self else { return false };
        let from_go = field.number != 0;
        from_go && !field.pointer && (!field.omitempty || matches!(node.shape(), Shape::Object(_)))
    }

    /// Returns the names of the time fields that Kubernetes' Go type writes as null if they are not set.
    pub(super) fn implied_times(self) -> impl Iterator<Item = &'a str> {
        let object = match self {
            Self::Declared { node, .. } => node.object().map(|object| (node, object)),
            Self::Deduced => None,
        };
        object.into_iter().flat_map(|(node, object)| {
            let is_implied = move |field: &&Field| {
                !field.pointer
                    && field.number != 0
                    && matches!(node.at(field.ty).shape(), Shape::Time | Shape::MicroTime)
                    && field.name != "creationTimestamp"
            };
            object.fields().iter().filter(is_implied).map(|field| &*field.name)
        })
    }

    /// Returns the step that identifies an item of a list. Fails for an item without any key, and for a value that
    /// cannot be in a set.
    pub(super) fn step(self, topology: Topology<'_>, item: &Value) -> Result<Step, String> {
        let keys = match topology {
            Topology::Items(keys) => keys,
            _ => {
                return match item {
                    Value::Object(_) => Err("associative list without keys has an element that's a map type".into()),
                    Value::Array(_) => Err("not supported: associative list with lists as elements".into()),
                    Value::Null => Err("associative list without keys has an element that's an explicit null".into()),
                    scalar => Ok(Step::Value(scalar.into())),
                };
            }
        };

        let Value::Object(map) = item else {
            let what = if item.is_null() { "a null element" } else { "non-map elements" };
            return Err(format!("associative list with keys may not have {what}"));
        };

        let element = self.item();
        let found = keys.iter().filter_map(|key| {
            let default = || match element.member(key) {
                Type::Declared { field: Some(field), .. } => field.default.as_ref(),
                _ => None,
            };
            // Ignore a long default, because it would be copied into the path step of every item that omits the key.
            let is_short = |default: &&Value| {
                key.len() + quilt_values::field::size(default) <= quilt_values::document::PATH_BYTES_MAX
            };
            map.get(&**key).or_else(|| default().filter(is_short)).map(|value| (&**key, value))
        });

        match Step::item(found) {
            Step::Item(found) if found.is_empty() => Err(format!(
                "associative list with keys has an element that omits all key fields {keys:?} (and doesn't have default \
                 values for any key fields)"
            )),
            step => Ok(step),
        }
    }

    /// Returns the fields that a value sets. For items with the same key, the set has only the item, not its fields.
    pub(super) fn owned(self, value: &Value) -> FieldSet {
        let mut set = FieldSet::default();
        match (self.topology(value), value) {
            (Topology::Whole, _) => set.here = true,
            (Topology::Members, Value::Object(map)) => {
                for (key, value) in map {
                    let member = self.member(key);
                    let mut child = member.owned(value);
                    child.here |= value.is_null() || value.as_object().is_some_and(Map::is_empty) || !member.is_field();
                    set.put(Step::Field(key.clone()), child);
                }
            }
            (topology, Value::Array(items)) => {
                for item in items {
                    let Ok(step) = self.step(topology, item) else { continue };
                    let child = if set.children.contains_key(&step) {
                        set.children.remove(&step);
                        FieldSet::leaf()
                    } else {
                        let mut child = self.item().owned(item);
                        child.here = true;
                        child
                    };
                    set.put(step, child);
                }
            }
            _ => {}
        }

        set
    }

    /// Adds the declared parents of each field in the set.
    pub(super) fn with_parents(self, set: &FieldSet) -> FieldSet {
        let children = set.children.iter().map(|(step, inner)| {
            let ty = self.at(step);
            let mut inner = ty.with_parents(inner);
            inner.here |= ty.is_field();
            (step.clone(), inner)
        });
        FieldSet { here: set.here, children: children.collect() }
    }

    pub(super) fn at(self, step: &Step) -> Type<'a> {
        match step {
            Step::Field(name) => self.member(name),
            Step::Item(_) => self.item(),
            Step::Value(_) | Step::Index(_) => Self::Deduced,
        }
    }

    /// Adapts `set` to the current schema. Where it names parts of a list or map that is now owned as a whole, it gets
    /// the whole value instead.
    pub(super) fn reconcile(self, set: &mut FieldSet) {
        let Self::Declared { node, .. } = self else { return };
        let holds_parts = matches!(node.shape(), Shape::Object(_) | Shape::Map(_) | Shape::List(..));
        if !holds_parts || set.children.is_empty() {
            return;
        }
        if self.topology(&Value::Null) == Topology::Whole {
            *set = FieldSet::leaf();
            return;
        }

        for (step, inner) in &mut set.children {
            self.at(step).reconcile(inner);
        }
    }
}

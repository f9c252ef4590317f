//! Extracts the part of an object that some of its field managers own, according to `metadata.managedFields`.

use quilt_values::field;
use serde_json::Value;

use super::fields::FieldSet;
use super::managers::{Manager, Managers};
use super::step::Step;
use super::supersede::as_stored;
use super::topology::{Topology, Type};
use crate::kinds::Kind;

/// Returns `object` with only its name, its type, and the fields of the wanted managers. Returns `None` if the object
/// has no `managedFields`, or if they name the fields of another API version.
pub fn extract(kind: &Kind, object: &Value, is_wanted: impl Fn(&Manager) -> bool) -> Option<Value> {
    let managers = Managers::read(object).ok().filter(|managers| !managers.records.is_empty())?;
    let version = kind.api_version();

    let mut fields = FieldSet::default();
    for record in managers.records.into_iter().filter(|record| is_wanted(&record.manager)) {
        if record.manager.api_version != version || field::text_or_empty(object, &["apiVersion"]) != version {
            return None;
        }
        fields.add(&as_stored(kind, record.fields));
    }

    for path in [&["apiVersion"][..], &["kind"], &["metadata", "name"], &["metadata", "namespace"]] {
        fields.insert(path);
    }
    Type::root(kind.node()).extract(object, &fields)
}

impl Type<'_> {
    /// Returns the part of `value` that is in `set`, or `None` if there is no such part.
    fn extract(self, value: &Value, set: &FieldSet) -> Option<Value> {
        match (self.topology(value), value) {
            _ if set.children.is_empty() => Some(value.clone()),
            (Topology::Members, Value::Object(map)) => {
                let members = map.iter().filter_map(|(key, member)| {
                    let owned = set.children.get(&Step::Field(key.clone()))?;
                    Some((key.clone(), self.member(key).extract(member, owned)?))
                });
                let members: serde_json::Map<String, Value> = members.collect();
                // If none of the owned members is present, return the whole value, including what defaults have put
                // into it. It must not be dropped, because even an empty object can have a meaning, as `emptyDir` does.
                Some(if members.is_empty() { value.clone() } else { members.into() })
            }
            (topology @ (Topology::Items(_) | Topology::Values), Value::Array(items)) => {
                let items: Vec<Value> =
                    items.iter().filter_map(|item| self.extract_item(topology, item, set)).collect();
                (!items.is_empty()).then(|| items.into())
            }
            _ => Some(value.clone()),
        }
    }

    fn extract_item(self, topology: Topology<'_>, item: &Value, set: &FieldSet) -> Option<Value> {
        let step = self.step(topology, item).ok()?;
        let mut extracted = self.item().extract(item, set.children.get(&step)?)?;

        // Copy the item's key fields even if other managers own them, because they identify the item.
        if let Topology::Items(keys) = topology
            && self.step(topology, &extracted) != Ok(step)
        {
            for key in keys {
                field::keep(&mut extracted, item, &[&**key]);
            }
        }

        Some(extracted)
    }
}

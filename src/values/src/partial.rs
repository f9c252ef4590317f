//! [`PartialObject`]: changes a few fields of a stored object without parsing the others.

use std::collections::BTreeMap;

use quilt_proto::{Key, Put, Record};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::canonical::{Canonical, write_entries, write_value};
use crate::field;
use crate::stored::put_encoded;

/// The fields of `metadata`, `spec` and `status`, as they are stored.
type Sections<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a RawValue>>;

/// A partly parsed object of a built-in kind, such as a Pod. If one of its top-level fields is not a JSON object, the
/// whole object is parsed.
#[derive(Debug)]
pub struct PartialObject<'a> {
    key: &'a Key,
    record: &'a Record,
    /// The object with the parsed fields only.
    pub value: Value,
    unparsed: Sections<'a>,
}

enum Field<'a> {
    Parsed(&'a Value),
    Unparsed(&'a RawValue),
    Revision,
}

impl<'a> PartialObject<'a> {
    /// Parses the fields at `paths` of `record`, the store's entry for the object. `paths` must include the fields from
    /// which the record's tags (its indexed values) are derived, because `put` computes the tags from the parsed
    /// fields.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn parse(key: &'a Key, record: &'a Record, paths: &[[&str; 2]]) -> Result<Self, serde_json::Error> {
        let mut unparsed: Sections<'a> = match serde_json::from_slice(&record.value) {
            Ok(sections) => sections,
            // Not every top-level field is an object, so the whole record is parsed.
            Err(_) => {
                let value = serde_json::from_slice(&record.value)?;
                return Ok(Self { key, record, value, unparsed: Sections::new() });
            }
        };

        let mut value = Value::Object(Map::new());
        for [section, name] in paths {
            if let Some(field) = unparsed.get_mut(*section).and_then(|fields| fields.remove(*name)) {
                field::set(&mut value, &[*section, *name], serde_json::from_str::<Value>(field.get())?);
            }
        }

        Ok(Self { key, record, value, unparsed })
    }

    /// Returns the operation that writes the object back.
    #[must_use]
    pub fn put(&self) -> Put {
        let encoded = if self.unparsed.is_empty() { crate::canonical::encode(&self.value) } else { self.encode() };
        put_encoded(self.key, &self.value, encoded, self.record.sealed.clone())
    }

    fn encode(&self) -> Canonical {
        let mut sections: BTreeMap<&str, BTreeMap<&str, Field<'_>>> = BTreeMap::new();
        for (section, fields) in &self.unparsed {
            sections.insert(section, fields.iter().map(|(name, field)| (*name, Field::Unparsed(field))).collect());
        }
        for (section, fields) in self.value.as_object().into_iter().flatten() {
            let fields = fields.as_object().into_iter().flatten();
            sections.entry(section).or_default().extend(fields.map(|(name, field)| (&**name, Field::Parsed(field))));
        }
        sections.entry("metadata").or_default().insert("resourceVersion", Field::Revision);

        let mut out = Vec::with_capacity(self.record.value.len() + 256);
        let mut splice_at = 0;
        write_entries(&mut out, sections, |out, fields| {
            write_entries(out, fields, |out, field| match field {
                Field::Parsed(value) => write_value(out, value),
                Field::Unparsed(raw) => out.extend_from_slice(raw.get().as_bytes()),
                Field::Revision => {
                    splice_at = out.len() + 1;
                    out.extend_from_slice(b"\"\"");
                }
            });
        });

        Canonical { bytes: out.into(), splice_at: u32::try_from(splice_at).expect("an object has a few MiB at most") }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::canonical;
    use crate::stored::StoredObject;

    #[test]
    fn the_same_is_written_as_after_parsing_everything() {
        let key = Key::new("c", "", "pods", "default", "p").expect("valid");
        let paths = [["metadata", "annotations"], ["spec", "nodeName"], ["status", "nominatedNodeName"]];
        let change = |pod: &mut Value| {
            field::set(pod, &["metadata", "annotations", "b"], "\"resourceVersion\":\"\"");
            field::set(pod, &["spec", "nodeName"], "n1");
            field::remove(pod, &["status", "nominatedNodeName"]);
        };

        for pod in [
            json!({"metadata": {"name": "p", "uid": "u", "annotations": {"a": "ä\n", "c": ""}},
                "spec": {"containers": [{"name": "c"}], "priority": 0}, "status": {"nominatedNodeName": "n1"}}),
            json!({"metadata": {}}),
            json!({"metadata": {"name": "p"}, "spec": {}, "status": null}),
            json!({"metadata": {"name": "p"}, "spec": {"odd\"name": 1}}),
        ] {
            let record = Record { mod_revision: 7, value: canonical::encode(&pod).splice(7), ..Record::default() };
            let mut whole = StoredObject::parse(key.clone(), &record).expect("an object");
            let mut partial = PartialObject::parse(&key, &record, &paths).expect("an object");

            change(&mut whole.value);
            change(&mut partial.value);

            assert_eq!(partial.put(), whole.put_built_in(), "{pod}");
        }
    }
}

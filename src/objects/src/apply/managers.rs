//! The records in `metadata.managedFields`: which manager owns which fields, and since when.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use quilt_values::field;
use serde_json::{Value, json};

use super::fields::{FieldSet, Malformed};

/// Maximum number of records with the operation `Update`. Beyond it, the oldest such records of each API version are
/// merged into one, as in Kubernetes.
const MAX_UPDATING: usize = 10;
/// Owner of merged records.
const ANCIENT: &str = "ancient-changes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    Apply,
    /// Any other write.
    Update,
}

/// A field manager. The same name with a different operation or subresource is a different manager. For updates, so is
/// the same name with a different API version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Manager {
    pub name: String,
    pub operation: Operation,
    /// API version of the field names.
    pub api_version: String,
    /// Empty for the main resource.
    pub subresource: String,
}

impl Manager {
    pub(super) fn is(&self, other: &Self) -> bool {
        (&self.name, self.operation, &self.subresource) == (&other.name, other.operation, &other.subresource)
            && (self.operation == Operation::Apply || self.api_version == other.api_version)
    }
}

impl fmt::Display for Manager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.name)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }
        match self.operation {
            Operation::Apply => Ok(()),
            Operation::Update => write!(f, " using {}", self.api_version),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) manager: Manager,
    pub(super) fields: FieldSet,
    /// RFC 3339 with seconds, or empty.
    pub(super) time: String,
}

/// The records of one object, one for each manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Managers {
    pub(super) records: Vec<Record>,
}

impl Managers {
    /// Reads the records of an object.
    pub(super) fn read(object: &Value) -> Result<Self, Malformed> {
        let mut managers = Self::default();
        for entry in field::items(object, &["metadata", "managedFields"]) {
            let text = |name: &str| field::text_or_empty(entry, &[name]).to_owned();
            let operation = match &*text("operation") {
                "Apply" => Operation::Apply,
                "Update" => Operation::Update,
                _ => return Err(Malformed),
            };
            let manager = Manager {
                name: text("manager"),
                operation,
                api_version: text("apiVersion"),
                subresource: text("subresource"),
            };
            if manager.api_version.is_empty() || text("fieldsType") != "FieldsV1" {
                return Err(Malformed);
            }

            let fields = entry.get("fieldsV1").filter(|fields| !fields.is_null());
            let fields = fields.map(FieldSet::parse).transpose()?.unwrap_or_default();
            managers.set(Record { manager, fields, time: text("time") });
        }

        Ok(managers)
    }

    /// Writes the records into the object, or removes the field if there are no records.
    pub(super) fn write(&self, object: &mut Value) {
        if self.records.is_empty() {
            field::remove(object, &["metadata", "managedFields"]);
        } else {
            field::set(object, &["metadata", "managedFields"], self.to_value());
        }
    }

    fn to_value(&self) -> Value {
        let mut records: Vec<&Record> = self.records.iter().collect();
        records.sort_by(|a, b| {
            let key = |record: &Record| (record.manager.operation, record.time.clone());
            key(a).cmp(&key(b)).then_with(|| a.manager.cmp(&b.manager))
        });

        let entry = |record: &&Record| {
            let operation = match record.manager.operation {
                Operation::Apply => "Apply",
                Operation::Update => "Update",
            };
            let mut entry = json!({
                "manager": record.manager.name, "operation": operation, "apiVersion": record.manager.api_version,
                "fieldsType": "FieldsV1",
            });
            // Set outside of `json!`, which would copy the value.
            field::set(&mut entry, &["fieldsV1"], record.fields.to_value());
            for (key, text) in [("time", &record.time), ("subresource", &record.manager.subresource)] {
                if !text.is_empty() {
                    field::set(&mut entry, &[key], text.as_str());
                }
            }
            entry
        };

        records.iter().map(entry).collect()
    }

    pub(super) fn get(&self, manager: &Manager) -> Option<&Record> {
        self.records.iter().find(|record| record.manager.is(manager))
    }

    pub(super) fn take(&mut self, manager: &Manager) -> Option<Record> {
        let at = self.records.iter().position(|record| record.manager.is(manager))?;
        Some(self.records.remove(at))
    }

    /// Replaces the manager's record.
    pub(super) fn set(&mut self, record: Record) {
        self.take(&record.manager);
        self.records.push(record);
    }

    pub(super) fn drop_empty(&mut self) {
        self.records.retain(|record| !record.fields.is_empty());
    }

    /// Limits the number of records with the operation `Update` by merging the oldest records of each API version.
    pub(super) fn merge_oldest(&mut self) {
        let (mut updating, mut others): (Vec<Record>, Vec<Record>) = std::mem::take(&mut self.records)
            .into_iter()
            .partition(|record| record.manager.operation == Operation::Update);
        let mut count = updating.len();

        if count > MAX_UPDATING {
            updating.sort_by(by_age);
            let mut merged: BTreeMap<String, Record> = BTreeMap::new();
            let mut kept = Vec::new();
            for record in updating {
                let version = record.manager.api_version.clone();
                match merged.get_mut(&version) {
                    _ if count <= MAX_UPDATING => kept.push(record),
                    None => {
                        merged.insert(version, record);
                    }
                    Some(oldest) => {
                        let name = ANCIENT.to_owned();
                        oldest.manager = Manager { name, subresource: String::new(), ..record.manager };
                        oldest.fields.add(&record.fields);
                        oldest.time = record.time;
                        count -= 1;
                    }
                }
            }

            // A record that was not merged above may be the `ancient-changes` record of an earlier merge. Add its
            // fields to the new merged record, so that this manager is not listed twice.
            for record in kept {
                let bucket =
                    merged.get_mut(&record.manager.api_version).filter(|bucket| bucket.manager.is(&record.manager));
                match bucket {
                    Some(bucket) => bucket.fields.add(&record.fields),
                    None => others.push(record),
                }
            }
            others.extend(merged.into_values());
        } else {
            others.extend(updating);
        }

        self.records = others;
    }
}

fn by_age(a: &Record, b: &Record) -> Ordering {
    a.time.cmp(&b.time).then_with(|| a.manager.cmp(&b.manager))
}

/// Whether two lists of records differ at most in their times.
pub(super) fn same_but_times(old: &Value, new: &Value) -> bool {
    let mut left: Vec<_> = old.as_array().into_iter().flatten().collect();

    // Match the records in any order, because they are sorted by time and their times may differ.
    for entry in new.as_array().into_iter().flatten() {
        let Some(at) = left.iter().position(|other| field::equal_except(other, entry, &["time"])) else { return false };
        left.swap_remove(at);
    }

    left.is_empty()
}

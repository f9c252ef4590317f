//! Converts between stored records and Kubernetes objects. The fields that a kind's schema marks as sensitive, such as
//! the data of a Secret, are *sealed*: stored encrypted, beside the rest of the object.

use bytes::Bytes;
use quilt_objects::codec::always_written;
use quilt_objects::codec::convert::{self, Conversion};
use quilt_objects::codec::record::{self, put_back};
use quilt_objects::kinds::{Kind, api_version};
use quilt_proto::{Key, Op, Record};
use quilt_values::stored::StoredObject;
use quilt_values::well_known::LAST_APPLIED;
use quilt_values::{canonical, field};
use serde_json::{Map, Value, json};

use crate::http::problem::Problem;
use crate::store::Store;
use crate::store::seal::{self, RootKey};

/// Largest stored object, including its sealed part.
pub const OBJECT_BYTES_MAX: usize = 3 << 19;

/// Parses a record into the served form of `kind` and decrypts its sensitive fields.
pub fn parse(root: &RootKey, kind: &Kind, record: &Record) -> Result<Value, Problem> {
    to_served(root, kind, record, decode(kind, record)?)
}

/// Works like [`parse`], but an object that a webhook would have to convert stays in its stored version, so that a
/// broken webhook does not prevent its deletion.
pub fn parse_any_version(root: &RootKey, kind: &Kind, record: &Record) -> Result<Value, Problem> {
    let object = decode(kind, record)?;
    if is_unconverted(kind, &object) { Ok(object) } else { to_served(root, kind, record, object) }
}

/// Works like [`put`], but does not convert the object if that would take a webhook.
pub(crate) fn put_any_version(store: &Store, kind: &Kind, key: &Key, object: &Value) -> Result<Op, Problem> {
    if kind.has_webhook() {
        Ok(put_back(&StoredObject::new(key.clone(), object.clone())).into())
    } else {
        put(store, kind, key, object)
    }
}

/// Whether an object is still in its stored version, and only a webhook can convert it.
pub(crate) fn is_unconverted(kind: &Kind, object: &Value) -> bool {
    convert::is_for_webhook(kind, object, &kind.api_version())
}

/// Whether a record is in the version in which new objects are stored. If not, even an update without a change writes
/// the record: that is how clients migrate objects to another version.
pub(crate) fn is_in_storage_version(kind: &Kind, record: &Record) -> bool {
    kind.custom.is_none()
        || canonical::is_in_version(&record.value, &api_version(&kind.storage_group, &kind.storage_version))
}

fn corrupt(kind: &Kind, why: &dyn std::fmt::Display) -> Problem {
    Problem::internal(&format!("a stored object of {} is corrupt: {why}", kind.plural))
}

fn decode(kind: &Kind, record: &Record) -> Result<Value, Problem> {
    kind.parse_stored(&record.value).map_err(|error| corrupt(kind, &error))
}

fn to_served(root: &RootKey, kind: &Kind, record: &Record, mut object: Value) -> Result<Value, Problem> {
    convert::to_served(kind, &mut object)?;
    if !record.sealed.is_empty() {
        unseal_into(root, kind, &record.sealed, &mut object)?;
    }
    always_written::fill(kind, &mut object);

    Ok(object)
}

/// Decrypts the sensitive fields and puts them back into `object`.
fn unseal_into(root: &RootKey, kind: &Kind, sealed: &[u8], object: &mut Value) -> Result<(), Problem> {
    let plain =
        seal::open(root, &bound_to(kind, object), sealed).map_err(|error| Problem::internal(&error.to_string()))?;
    let mut fields: Map<String, Value> = serde_json::from_slice(&plain).map_err(|error| corrupt(kind, &error))?;

    if let Some(metadata) = fields.remove("metadata") {
        for path in SENSITIVE_METADATA {
            if let Some(value) = field::get(&metadata, path) {
                field::set(object, &with_metadata(path), value.clone());
            }
        }
    }

    if let Some(map) = object.as_object_mut() {
        map.extend(fields);
    }
    Ok(())
}

/// Returns the operation that stores `object` under `key`, in its storage version and with its sensitive fields
/// sealed.
pub fn put(store: &Store, kind: &Kind, key: &Key, object: &Value) -> Result<Op, Problem> {
    let names = sensitive(kind);
    let put = if names.is_empty() && Conversion::for_kind(kind) == Conversion::None {
        record::put(key, object, Bytes::new())
    } else {
        let mut plain = object.clone();
        convert::to_stored(kind, &mut plain)?;

        let fields = take_sensitive_fields(&mut plain, names);
        let mut sealed = Vec::new();
        if !fields.is_empty() {
            let text = Value::Object(fields).to_string();
            sealed = seal::seal(&store.root_key, &bound_to(kind, object), text.as_bytes())
                .map_err(|error| Problem::internal(&error.to_string()))?;
        }

        record::put(key, &plain, sealed.into())
    };

    if put.count_bytes() > OBJECT_BYTES_MAX {
        return Err(Problem::too_large("the object", OBJECT_BYTES_MAX));
    }
    Ok(put.into())
}

/// Removes the fields `names` from `object`, and the metadata that repeats them. Returns what it has removed.
fn take_sensitive_fields(object: &mut Value, names: Vec<&str>) -> Map<String, Value> {
    let mut fields = Map::new();
    if names.is_empty() {
        return fields;
    }

    if let Some(map) = object.as_object_mut() {
        fields.extend(names.into_iter().filter_map(|name| map.remove_entry(name)));
    }

    let mut metadata = json!({});
    for path in SENSITIVE_METADATA {
        let path_in_object = with_metadata(path);
        if let Some(value) = field::get(object, &path_in_object) {
            field::set(&mut metadata, path, value.clone());
            field::remove(object, &path_in_object);
        }
    }
    if metadata != json!({}) {
        fields.insert("metadata".into(), metadata);
    }

    fields
}

/// Returns the names of the sensitive fields of a kind. They are always top-level fields; a test checks that.
pub fn sensitive(kind: &Kind) -> Vec<&str> {
    let fields = kind.node().object().map(|object| object.fields()).unwrap_or_default();
    fields.iter().filter(|field| field.sensitive).map(|field| &*field.name).collect()
}

/// Metadata that repeats sensitive fields, and is encrypted with them: the manifest that `kubectl apply` stores, and the
/// field managers' records, which name the keys of the data.
const SENSITIVE_METADATA: [&[&str]; 2] = [&["annotations", LAST_APPLIED], MANAGERS];
const MANAGERS: &[&str] = &["managedFields"];

fn with_metadata<'a>(path: &[&'a str]) -> Vec<&'a str> {
    std::iter::once("metadata").chain(path.iter().copied()).collect()
}

/// Returns the identity of an object, which is the associated data in the encryption of its fields.
pub(crate) fn bound_to(kind: &Kind, object: &Value) -> Vec<u8> {
    let metadata = |field: &str| field::text_or_empty(object, &["metadata", field]).to_owned();
    [kind.kind.to_string(), metadata("namespace"), metadata("name"), metadata("uid")].join("\0").into_bytes()
}

/// Whether two objects only differ in their resourceVersion.
pub(crate) fn same(old: &Value, new: &Value) -> bool {
    field::equal_except(old, new, &["metadata"])
        && field::equal_except(&old["metadata"], &new["metadata"], &["resourceVersion"])
}

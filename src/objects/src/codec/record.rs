//! Builds the `Put` operations that write objects to the store, for built-in and custom kinds alike.

use bytes::Bytes;
use quilt_proto::{Key, Put};
use quilt_values::canonical;
use quilt_values::stored::{StoredObject, put_encoded};
use serde_json::Value;

use crate::kinds::registry::registry;

/// Returns the operation that stores `object` under `key`.
///
/// `sealed` holds the object's sensitive fields, encrypted. A writer that does not decrypt them passes on the bytes
/// that it has read.
#[must_use]
pub fn put(key: &Key, object: &Value, sealed: Bytes) -> Put {
    let encoded = if is_custom(key) { canonical::encode_custom(object) } else { canonical::encode(object) };
    put_encoded(key, object, encoded, sealed)
}

/// Returns the operation that writes an object back, sensitive fields included.
#[must_use]
pub fn put_back(object: &StoredObject) -> Put {
    let StoredObject { key, value, sealed, .. } = object;
    // The schema of a custom resource may have changed since the object was stored. So use the encoding that tells
    // readers to prune and default the object by the current schema before they serve it.
    let encoded = if is_custom(key) { canonical::encode_unread(value) } else { canonical::encode(value) };
    put_encoded(key, value, encoded, sealed.clone())
}

/// Whether `key` belongs to a custom resource, which is any resource that the table of built-in kinds lacks.
fn is_custom(key: &Key) -> bool {
    let parts = key.parts();
    registry().stored(parts.group, parts.resource).is_none()
}

#[cfg(test)]
mod tests {
    use quilt_proto::{Record, Revision};
    use quilt_values::canonical::Canonical;
    use quilt_values::field;
    use serde_json::json;

    use super::*;

    /// A change made without decrypting the sensitive fields keeps them.
    #[test]
    fn sealed_fields_are_written_back() {
        let key = Key::new("c", "", "secrets", "default", "x").expect("valid");
        let first = put(&key, &json!({"metadata": {"name": "x"}}), Bytes::from_static(b"sealed"));
        let encoded = Canonical { bytes: first.value, splice_at: first.splice_at };
        let record = Record { mod_revision: 7, value: encoded.splice(7), sealed: first.sealed, ..Record::default() };
        let mut object = StoredObject::parse(key, &record).expect("an object");
        assert_eq!(object.revision, Revision::new(7));

        field::set(&mut object.value, &["metadata", "labels", "a"], "b");
        let second = put_back(&object);

        assert_eq!(second.sealed, "sealed");
        assert_eq!(second.value, r#"{"metadata":{"labels":{"a":"b"},"name":"x","resourceVersion":""}}"#);
    }

    /// A custom resource keeps its stored version when code that does not know the kind writes it back.
    #[test]
    fn custom_resources_keep_their_version() {
        let key = Key::new("c", "example.com", "databases", "default", "x").expect("valid");
        let first =
            put(&key, &json!({"apiVersion": "example.com/v1", "kind": "Database", "metadata": {}}), Bytes::new());
        assert_eq!(first.value, r#"{"apiVersion":"example.com/v1","metadata":{"resourceVersion":""}}"#);

        let encoded = Canonical { bytes: first.value, splice_at: first.splice_at };
        let record = Record { mod_revision: 7, value: encoded.splice(7), ..Record::default() };
        let second = put_back(&StoredObject::parse(key, &record).expect("an object"));
        let encoded = Canonical { bytes: second.value, splice_at: second.splice_at };
        assert_eq!(encoded.splice(8), r#"{"metadata":{"resourceVersion":"8"},"apiVersion":"example.com/v1"}"#);
    }
}

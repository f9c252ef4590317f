//! Stored form of an object: canonical JSON, and the offset at which the Raft state machine inserts the revision, which
//! is the object's `resourceVersion`. A *record* is the store's entry for one object: its bytes and that offset.
//!
//! Canonical means: keys sorted bytewise at every depth, no white space, neither `apiVersion` nor `kind` (the object's
//! key in the store implies them), and `metadata.resourceVersion` as an empty string whose offset is recorded. The
//! offset is taken while writing, never by searching the text, so user data cannot be mistaken for that field.
//!
//! Custom resources keep `apiVersion`, as the first field, because their storage version can change.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde_json::{Map, Value};

/// The initial capacity of the buffer for an object.
const USUAL_BYTES: usize = 1024;

#[derive(Debug, thiserror::Error)]
pub enum CanonicalError {
    #[error("stored object is not JSON")]
    Json(#[from] serde_json::Error),
    #[error("stored object is not a JSON object")]
    NotAnObject,
    /// The revision is not at the offset that the record names.
    #[error("no revision {revision} at offset {splice_at} of the stored object")]
    NoRevision { splice_at: u32, revision: u64 },
}

/// An encoded object without a revision, and the offset at which the revision is to be inserted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canonical {
    /// Canonical JSON with `"resourceVersion":""`.
    pub bytes: Bytes,
    /// Offset between the two quotes of that empty string.
    pub splice_at: u32,
}

/// Encodes `object`.
///
/// The decoder guarantees that an object is a map, and so is its `metadata`; anything else is written as an empty map.
/// An existing `resourceVersion` is ignored.
#[must_use]
pub fn encode(object: &Value) -> Canonical {
    let empty = Map::new();
    let object = object.as_object().unwrap_or(&empty);
    let metadata = object.get("metadata").and_then(Value::as_object).unwrap_or(&empty);

    let mut out = Vec::with_capacity(USUAL_BYTES);
    let mut splice_at = 0;
    write_map(&mut out, object, &["apiVersion", "kind"], "metadata", |out| {
        write_map(out, metadata, &[], "resourceVersion", |out| {
            out.push(b'"');
            splice_at = out.len();
            out.push(b'"');
        });
    });

    let splice_at = u32::try_from(splice_at).expect("a request body is limited to a few MiB");
    Canonical { bytes: out.into(), splice_at }
}

/// Encodes a custom resource like [`encode`], but keeps `apiVersion` as the first field.
#[must_use]
pub fn encode_custom(object: &Value) -> Canonical {
    let Canonical { bytes, splice_at } = encode(object);
    let Some(version) = object.get("apiVersion").and_then(Value::as_str) else { return Canonical { bytes, splice_at } };

    let head = custom_head(version);
    let added = u32::try_from(head.len() - 1).expect("a request body is limited to a few MiB");
    // The object always has `metadata`, so a field follows the comma that ends `head`.
    let bytes = [&head, bytes.get(1..).unwrap_or_default()].concat();
    Canonical { bytes: bytes.into(), splice_at: splice_at + added }
}

/// Encodes a custom resource that has not been pruned and defaulted by its schema, with `apiVersion` as the last field.
/// [`Prefix::serve`] refuses such a record, so it is never served as if it matched the current schema.
#[must_use]
pub fn encode_unread(object: &Value) -> Canonical {
    let Canonical { bytes, splice_at } = encode(object);
    let Some(version) = object.get("apiVersion").and_then(Value::as_str) else { return Canonical { bytes, splice_at } };

    let mut out = bytes.strip_suffix(b"}").unwrap_or_default().to_vec();
    // The object always has `metadata`, so a field precedes this comma.
    out.extend_from_slice(br#","apiVersion":"#);
    write_text(&mut out, version);
    out.push(b'}');

    Canonical { bytes: out.into(), splice_at }
}

/// Returns the first bytes of a custom resource that is stored in this version.
fn custom_head(api_version: &str) -> Vec<u8> {
    let mut head = br#"{"apiVersion":"#.to_vec();
    write_text(&mut head, api_version);
    head.push(b',');
    head
}

/// Whether a custom resource is stored in this version.
#[must_use]
pub fn is_in_version(stored: &[u8], api_version: &str) -> bool {
    // `apiVersion` is the first field, or the last field in objects that `encode_unread` wrote.
    let head = custom_head(api_version);
    let field = head.get(1..head.len() - 1).unwrap_or_default();
    let is_last =
        || stored.strip_suffix(b"}").and_then(|rest| rest.strip_suffix(field)).is_some_and(|rest| rest.ends_with(b","));
    stored.starts_with(&head) || is_last()
}

/// Writes `map` without the keys in `skip`. The key `own` is always written, and `write_own` writes its value.
fn write_map(
    out: &mut Vec<u8>,
    map: &Map<String, Value>,
    skip: &[&str],
    own: &str,
    mut write_own: impl FnMut(&mut Vec<u8>),
) {
    let entries = map.iter().map(|(key, value)| (key.as_str(), Some(value))).filter(|(key, _)| !skip.contains(key));
    let before = entries.clone().take_while(|(key, _)| *key < own);
    let after = entries.skip_while(|(key, _)| *key <= own);

    write_entries(out, before.chain([(own, None)]).chain(after), |out, value| match value {
        Some(value) => write_value(out, value),
        None => write_own(out),
    });
}

/// Writes a map whose entries are sorted already. `write` writes a value.
pub(crate) fn write_entries<'a, T>(
    out: &mut Vec<u8>,
    entries: impl IntoIterator<Item = (&'a str, T)>,
    mut write: impl FnMut(&mut Vec<u8>, T),
) {
    out.push(b'{');
    for (position, (key, value)) in entries.into_iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        write_text(out, key);
        out.push(b':');
        write(out, value);
    }
    out.push(b'}');
}

/// Returns the same bytes as `serde_json::to_vec`, in less time.
#[must_use]
pub fn to_json(value: &Value) -> Vec<u8> {
    let mut out = Vec::with_capacity(USUAL_BYTES);
    write_value(&mut out, value);
    out
}

pub fn write_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        // A `Map` is sorted. The test `form_is_fixed` fails if a dependency switches serde_json to insertion order.
        Value::Object(map) => write_entries(out, map.iter().map(|(key, value)| (key.as_str(), value)), write_value),
        Value::String(text) => write_text(out, text),
        Value::Array(items) => {
            out.push(b'[');
            for (position, item) in items.iter().enumerate() {
                if position > 0 {
                    out.push(b',');
                }
                write_value(out, item);
            }
            out.push(b']');
        }
        scalar => write_scalar(out, scalar),
    }
}

fn write_text(out: &mut Vec<u8>, text: &str) {
    // Without an early exit, the compiler checks many bytes at once.
    let needs_escapes =
        text.bytes().fold(false, |found, byte| found | (byte < b' ') | (byte == b'"') | (byte == b'\\'));
    if needs_escapes {
        return write_scalar(out, &text);
    }

    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

fn write_scalar(out: &mut Vec<u8>, scalar: &impl serde::Serialize) {
    serde_json::to_writer(out, scalar).expect("strings, numbers and booleans always serialize into memory");
}

impl Canonical {
    /// Returns the bytes with `revision` inserted, as the state machine stores them. Dry runs and tests use this.
    #[must_use]
    pub fn splice(&self, revision: u64) -> Bytes {
        replace_with_revision(&self.bytes, self.splice_at as usize, self.splice_at as usize, revision)
    }
}

/// Returns a copy of `bytes` in which the digits of `revision` replace the range `from..to`.
fn replace_with_revision(bytes: &[u8], from: usize, to: usize, revision: u64) -> Bytes {
    let digits = revision.to_string();
    let head = bytes.get(..from).unwrap_or_default();
    let tail = bytes.get(to..).unwrap_or_default();

    let mut out = BytesMut::with_capacity(head.len() + digits.len() + tail.len());
    out.extend_from_slice(head);
    out.extend_from_slice(digits.as_bytes());
    out.extend_from_slice(tail);
    out.freeze()
}

/// Replaces revision `old` in a stored record by `new`: a DELETED event shows the revision of the deletion.
///
/// # Errors
/// [`CanonicalError::NoRevision`] if `old` is not at `splice_at`: the record is corrupt.
pub fn resplice(stored: &[u8], splice_at: u32, old: u64, new: u64) -> Result<Bytes, CanonicalError> {
    let digits = old.to_string();
    let from = splice_at as usize;
    let to = from + digits.len();
    let is_in_place = from > 0
        && stored.get(from - 1) == Some(&b'"')
        && stored.get(from..to) == Some(digits.as_bytes())
        && stored.get(to) == Some(&b'"');

    if is_in_place {
        Ok(replace_with_revision(stored, from, to, new))
    } else {
        Err(CanonicalError::NoRevision { splice_at, revision: old })
    }
}

/// Parses stored bytes as an object, sets its `kind`, and sets its `apiVersion` unless the bytes contain one.
///
/// # Errors
/// Bytes that are not a JSON object: the record is corrupt.
pub fn parse_as(api_version: &str, kind: &str, stored: &[u8]) -> Result<Value, CanonicalError> {
    let mut object: Value = crate::stored_json::parse(stored)?;
    let map = object.as_object_mut().ok_or(CanonicalError::NotAnObject)?;
    map.entry("apiVersion").or_insert_with(|| api_version.into());
    map.insert("kind".to_owned(), kind.into());
    Ok(object)
}

/// The bytes that precede a stored object in a response: `{"kind":"Pod","apiVersion":"v1",`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefix {
    served: Arc<[u8]>,
    /// The first bytes of the stored object, which `served` replaces.
    stored: Arc<[u8]>,
}

impl Prefix {
    /// Builds the prefix of a custom kind, whose objects are stored with their `apiVersion`.
    #[must_use]
    pub fn custom(api_version: &str, kind: &str) -> Self {
        Self { stored: custom_head(api_version).into(), ..Self::new(api_version, kind) }
    }

    /// Builds the prefix of a built-in kind. Build it once per kind and reuse it.
    #[must_use]
    pub fn new(api_version: &str, kind: &str) -> Self {
        let mut out = br#"{"kind":"#.to_vec();
        write_text(&mut out, kind);
        out.extend_from_slice(br#","apiVersion":"#);
        write_text(&mut out, api_version);
        out.push(b',');

        Self { served: out.into(), stored: Arc::from(*b"{") }
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.served
    }

    /// Returns two byte slices that together are the served object, or `None` for a custom resource stored in another
    /// version or by [`encode_unread`]. A stored object always has `metadata`, so it is never an empty map.
    #[must_use]
    pub fn serve<'a>(&'a self, stored: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        Some((&self.served, stored.strip_prefix(&*self.stored)?))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    /// The stored form has sorted keys, no `apiVersion` or `kind`, and an empty `resourceVersion` in its sorted place.
    #[test]
    fn form_is_fixed() {
        let object = json!({"kind": "Pod", "apiVersion": "v1", "spec": {"b": [1, {"z": 1, "a": null}], "a": "é\n"},
            "metadata": {"uid": "u", "name": "x", "resourceVersion": "77"}});

        let canonical = encode(&object);
        assert_eq!(
            std::str::from_utf8(&canonical.bytes).expect("utf-8"),
            r#"{"metadata":{"name":"x","resourceVersion":"","uid":"u"},"spec":{"a":"é\n","b":[1,{"a":null,"z":1}]}}"#
        );

        let stored = canonical.splice(12);
        assert_eq!(
            parse_as("v1", "Pod", &stored).expect("parses").pointer("/metadata/resourceVersion"),
            Some(&json!("12"))
        );

        let prefix = Prefix::new("v1", "Pod");
        let (head, tail) = prefix.serve(&stored).expect("a built-in kind");
        assert_eq!(head, br#"{"kind":"Pod","apiVersion":"v1","#);
        let served: Value = serde_json::from_slice(&[head, tail].concat()).expect("json");
        assert_eq!(served, parse_as("v1", "Pod", &stored).expect("parses"));
    }

    #[test]
    fn every_character_is_written_as_serde_writes_it() {
        for character in ('\0'..='\u{ff}').chain(['\u{2028}', '\u{1f600}']) {
            for padding in [0, 7, 16, 70] {
                let text = format!("{}{character}", "x".repeat(padding));
                let value = json!({text.clone(): [text, 1.5, null, true]});
                assert_eq!(to_json(&value), serde_json::to_vec(&value).expect("JSON"), "{character:?}");
            }
        }
    }

    /// Custom resources keep their version, and the offset of the revision accounts for its length.
    #[test]
    fn custom_resources_keep_their_version() {
        let object = json!({"kind": "Db", "apiVersion": "x.io/v1", "Aa": 1, "metadata": {"name": "x"}});

        let canonical = encode_custom(&object);
        let stored = canonical.splice(12);
        assert_eq!(
            std::str::from_utf8(&stored).expect("utf-8"),
            r#"{"apiVersion":"x.io/v1","Aa":1,"metadata":{"name":"x","resourceVersion":"12"}}"#
        );

        assert_eq!(resplice(&stored, canonical.splice_at, 12, 345).expect("in place"), canonical.splice(345));
        assert_eq!(parse_as("x.io/v2", "Db", &stored).expect("parses")["apiVersion"], json!("x.io/v1"));

        let prefix = Prefix::custom("x.io/v1", "Db");
        assert!(prefix.serve(&stored).is_some());

        let unread = encode_unread(&object).splice(12);
        for record in [&stored, &unread] {
            assert!(is_in_version(record, "x.io/v1"));
            assert!(!is_in_version(record, "x.io/v2"));
        }
        assert_eq!(prefix.serve(&unread), None);
        assert_eq!(parse_as("x.io/v2", "Db", &unread).expect("parses"), parse_as("", "Db", &stored).expect("parses"));

        assert_eq!(
            encode_custom(&json!({"metadata": {}})),
            encode(&json!({})),
            "a version that is not known is left out"
        );
    }

    /// An object without metadata gets it, and the offset is right wherever `metadata` sorts in the map.
    #[test]
    fn metadata_is_added_if_missing() {
        for object in [json!({}), json!({"metadata": null}), json!({"a": 1, "z": 2}), json!("text")] {
            let canonical = encode(&object);
            let stored = canonical.splice(7);
            let parsed = parse_as("v1", "X", &stored).expect("parses");
            assert_eq!(parsed.pointer("/metadata/resourceVersion"), Some(&json!("7")), "{object}");
        }
    }

    /// A revision that is not at the recorded offset is an error; nothing is overwritten.
    #[test]
    fn resplice_checks_the_offset() {
        let canonical = encode(&json!({"metadata": {"name": "x"}}));
        let stored = canonical.splice(99);
        let deleted = resplice(&stored, canonical.splice_at, 99, 100).expect("in place");
        assert_eq!(deleted, canonical.splice(100));

        assert!(resplice(&stored, canonical.splice_at, 9, 100).is_err());
        assert!(resplice(&stored, canonical.splice_at + 1, 99, 100).is_err());
        assert!(resplice(&stored, 0, 99, 100).is_err());
        assert!(resplice(&stored, u32::MAX, 99, 100).is_err());
    }

    fn arbitrary_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            Just(json!("\"resourceVersion\":\"\"")),
            ".{0,8}".prop_map(Value::from),
        ];
        leaf.prop_recursive(3, 24, 5, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                proptest::collection::btree_map("(resourceVersion|metadata|kind|[a-z]{1,3})", inner, 0..4)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        /// Splicing and then parsing gives that revision and an otherwise unchanged object, whatever it contains.
        #[test]
        fn splice_then_parse_gives_that_revision(
            spec in arbitrary_json(), labels in arbitrary_json(), revision in 1_u64..(1 << 53), next in 1_u64..(1 << 53),
        ) {
            let mut object = json!({"spec": spec, "metadata": {"labels": labels, "zone": spec}, "aaa": labels});
            let canonical = encode(&object);
            let stored = canonical.splice(revision);
            let parsed = parse_as("v1", "Thing", &stored).expect("parses");

            object["metadata"]["resourceVersion"] = json!(revision.to_string());
            object["apiVersion"] = json!("v1");
            object["kind"] = json!("Thing");
            prop_assert_eq!(&parsed, &object);
            prop_assert_eq!(&encode(&parsed), &canonical, "canonical form is a fixed point");

            let respliced = resplice(&stored, canonical.splice_at, revision, next).expect("in place");
            prop_assert_eq!(respliced, canonical.splice(next));
        }
    }
}

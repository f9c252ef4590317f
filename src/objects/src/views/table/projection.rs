//! Writes the rows of a Table straight from stored JSON. Only the fields that the columns read are parsed; the rest is
//! copied or skipped.

use std::borrow::Cow;

use quilt_values::canonical::write_value;
use quilt_values::scan::{self, Reader};
use serde_json::{Map, Value};

use super::{IncludeObject, MetaVersion, cells, printers};
use crate::kinds::Kind;

/// The fields that all printers may read.
const METADATA: &str = "metadata.name metadata.creationTimestamp metadata.deletionTimestamp";

/// The limit on nesting. The JSON parser refuses deeper documents too.
const DEPTH_MAX: usize = 128;

/// A tree of the parts of a value that are parsed. The parts of a list apply to each of its items.
#[derive(Clone, Debug)]
enum Parts {
    All,
    Fields(Vec<(String, Parts)>),
}

impl Parts {
    fn add<'a>(&mut self, mut path: impl Iterator<Item = &'a str>) {
        let Self::Fields(fields) = self else { return };
        let Some(name) = path.next() else {
            *self = Self::All;
            return;
        };

        if !fields.iter().any(|(known, _)| known == name) {
            fields.push((name.to_owned(), Self::Fields(Vec::new())));
        }
        if let Some((_, parts)) = fields.iter_mut().find(|(known, _)| known == name) {
            parts.add(path);
        }
    }

    /// Parses these parts of the next JSON value. At `depth` 0, it also sets `metadata` to the raw JSON of that member.
    fn parse<'a>(&self, json: &mut Reader<'a>, depth: usize, metadata: &mut &'a [u8]) -> Option<Value> {
        match (self, json.peek()?) {
            _ if depth > DEPTH_MAX => None,
            (_, b'"') => Some(json.string()?.text()?.into_owned().into()),
            (Self::Fields(fields), b'{') => {
                json.take(b'{');
                let mut map = Map::new();
                while json.has_next(b'}')? {
                    let name = json.name()?;
                    let Some((name, parts)) = fields.iter().find(|(known, _)| name.is(known)) else {
                        json.value()?;
                        continue;
                    };

                    let start = *json;
                    map.insert(name.clone(), parts.parse(json, depth + 1, metadata)?);
                    if depth == 0 && name == "metadata" {
                        *metadata = json.since(start)?;
                    }
                }
                Some(map.into())
            }
            (Self::Fields(_), b'[') => {
                json.take(b'[');
                let mut items = Vec::new();
                while json.has_next(b']')? {
                    items.push(self.parse(json, depth + 1, metadata)?);
                }
                Some(items.into())
            }
            _ => serde_json::from_slice(json.value()?).ok(),
        }
    }
}

/// Writes the rows of one kind.
#[derive(Clone, Debug)]
pub struct Projection {
    parts: Parts,
    include: IncludeObject,
    version: MetaVersion,
}

impl Projection {
    /// Builds the projection for `kind`. Returns `None` if a column of a custom kind may read the object's field
    /// `kind`, which the stored JSON omits.
    #[must_use]
    pub fn new(kind: &Kind, include: IncludeObject, version: MetaVersion) -> Option<Self> {
        let mut parts = Parts::Fields(Vec::new());
        let reads = if kind.custom.is_some() { "" } else { printers::for_kind(kind).reads };
        METADATA.split_whitespace().chain(reads.split_whitespace()).for_each(|path| parts.add(path.split('.')));

        for column in kind.custom.iter().flat_map(|version| version.columns.iter()) {
            column.path.leading_fields().next().filter(|first| *first != "kind")?;
            parts.add(column.path.leading_fields());
        }

        Some(Self { parts, include, version })
    }

    /// Returns the JSON of [`super::row`] for an object that needs no conversion before it is served, or `None` if the
    /// `stored` bytes are corrupt.
    #[must_use]
    pub fn row(&self, kind: &Kind, stored: &[u8], now_ms: u64) -> Option<Vec<u8>> {
        let mut metadata: &[u8] = b"{}";
        let object = self.parts.parse(&mut Reader::new(stored), 0, &mut metadata)?;

        let mut out = Vec::with_capacity(metadata.len() + 256);
        out.extend_from_slice(br#"{"cells":"#);
        write_value(&mut out, &cells(kind, &object, now_ms).into());
        out.extend_from_slice(br#","object":"#);
        match self.include {
            IncludeObject::None => out.extend_from_slice(b"null"),
            IncludeObject::Object => write_typed(&mut out, kind, stored),
            IncludeObject::Metadata => {
                out.extend_from_slice(br#"{"apiVersion":""#);
                out.extend_from_slice(self.version.api_version().as_bytes());
                out.extend_from_slice(br#"","kind":"PartialObjectMetadata","metadata":"#);
                out.extend_from_slice(metadata);
                out.push(b'}');
            }
        }
        out.push(b'}');
        Some(out)
    }
}

/// Writes a stored object, and adds the `apiVersion` and `kind` with which it is served. The members are sorted by
/// name.
fn write_typed(out: &mut Vec<u8>, kind: &Kind, stored: &[u8]) {
    let own = [("apiVersion", kind.api_version()), ("kind", kind.kind.to_string())];
    let own = own.map(|(name, text)| (name.as_bytes(), Cow::<[u8]>::Owned(Value::from(text).to_string().into_bytes())));

    let others = scan::members(stored).filter(|(name, _)| *name != b"apiVersion");
    let mut members: Vec<(&[u8], Cow<'_, [u8]>)> = others.map(|(name, value)| (name, Cow::Borrowed(value))).collect();
    members.extend(own);
    members.sort_by_key(|(name, _)| *name);

    for (at, (name, value)) in members.into_iter().enumerate() {
        out.extend_from_slice(if at == 0 { b"{\"" } else { b",\"" });
        out.extend_from_slice(name);
        out.extend_from_slice(b"\":");
        out.extend_from_slice(&value);
    }
    out.push(b'}');
}

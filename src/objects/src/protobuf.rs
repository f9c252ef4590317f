//! Encodes objects of built-in kinds as protobuf, by the kinds table. Like Go, it writes zeros of fields that are not
//! pointers. [`crate::decode`] reads them.

use base64::Engine as _;
use serde_json::{Map, Value};

use crate::kind::split_api_version;
use crate::registry::registry;
use crate::schema::{Field, ListWire, Node, Object, Shape};
use crate::{duration, place};

/// An object with its envelope; `None` if its `apiVersion` and `kind` name no built-in type.
#[must_use]
pub fn encode(object: &Value) -> Option<Vec<u8>> {
    let (api_version, kind) = (place::text(object, &["apiVersion"])?, place::text(object, &["kind"])?);
    let (group, version) = split_api_version(api_version);
    let node = registry().target(group, version, kind)?.node;
    Some(envelope(api_version, kind, &message(node, node.object()?, &[], object.as_object()?)))
}

/// An event of a watch, after its length.
#[must_use]
pub fn encode_event(event: &Value) -> Option<Vec<u8>> {
    let object = field_bytes(1, &encode(event.get("object")?)?);
    let event = [field_bytes(1, place::text(event, &["type"])?.as_bytes()), field_bytes(2, &object)].concat();
    Some([&u32::try_from(event.len()).ok()?.to_be_bytes(), event.as_slice()].concat())
}

pub(crate) fn envelope(api_version: &str, kind: &str, message: &[u8]) -> Vec<u8> {
    let meta = [field_bytes(1, api_version.as_bytes()), field_bytes(2, kind.as_bytes())].concat();
    [b"k8s\0".to_vec(), field_bytes(1, &meta), field_bytes(2, message), field_bytes(3, b""), field_bytes(4, b"")]
        .concat()
}

pub(crate) fn field_bytes(number: u32, bytes: &[u8]) -> Vec<u8> {
    [&varint(u64::from(number) << 3 | 2), &varint(bytes.len() as u64), bytes].concat()
}

pub(crate) fn field_varint(number: u32, value: u64) -> Vec<u8> {
    [varint(u64::from(number) << 3), varint(value)].concat()
}

fn field_int(number: u32, value: i64) -> Vec<u8> {
    field_varint(number, value.cast_unsigned())
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    loop {
        let [byte, ..] = value.to_le_bytes();
        value >>= 7;
        if value == 0 {
            out.push(byte);
            return out;
        }
        out.push(byte | 0x80);
    }
}

/// The fields of `object` that are in the embedded message at `path`.
fn message(node: Node<'_>, object: &Object, path: &[u32], map: &Map<String, Value>) -> Vec<u8> {
    let mut out = Vec::new();
    let mut embedded = Vec::new();
    for field in object.fields().iter().filter(|field| field.number != 0) {
        match field.embedded_in.strip_prefix(path) {
            Some([]) => out.extend(encode_field(node, field, map.get(&*field.name).filter(|value| !value.is_null()))),
            Some([next, ..]) => embedded.push(*next),
            None => {}
        }
    }
    embedded.sort_unstable();
    embedded.dedup();
    for number in embedded {
        out.extend(field_bytes(number, &message(node, object, &[path, &[number]].concat(), map)));
    }
    out
}

fn encode_field(node: Node<'_>, field: &Field, value: Option<&Value>) -> Vec<u8> {
    let inner = node.at(field.ty);
    match (inner.shape(), value) {
        (Shape::List(element, ListWire::Repeated), Some(items)) => {
            encode_items(inner.at(*element), field.number, items)
        }
        (Shape::Map(element), Some(Value::Object(map))) => {
            let entry = |(key, item): (&String, &Value)| {
                field_bytes(
                    field.number,
                    &[field_bytes(1, key.as_bytes()), encode_value(inner.at(*element), 2, item)].concat(),
                )
            };
            map.iter().flat_map(entry).collect()
        }
        (_, Some(value)) => encode_value(inner, field.number, value),
        (_, None) if field.pointer => Vec::new(),
        (Shape::Bool | Shape::Int32 | Shape::Int64, None) => field_varint(field.number, 0),
        (Shape::String | Shape::Object(_) | Shape::Time | Shape::MicroTime, None) => field_bytes(field.number, b""),
        (Shape::IntOrString, None) => encode_value(inner, field.number, &0.into()),
        (_, None) => Vec::new(),
    }
}

fn encode_items(node: Node<'_>, number: u32, items: &Value) -> Vec<u8> {
    place::items(items, &[]).iter().flat_map(|item| encode_value(node, number, item)).collect()
}

/// Stored objects have the types of their fields. A value of another type becomes zero.
fn encode_value(node: Node<'_>, number: u32, value: &Value) -> Vec<u8> {
    let (text, int) = (value.as_str().unwrap_or_default(), value.as_i64().unwrap_or_default());
    let content = match (node.shape(), value) {
        (Shape::Bool, _) => return field_varint(number, u64::from(*value == true)),
        (Shape::Int32 | Shape::Int64, _) => return field_int(number, int),
        (Shape::Double, _) => {
            return [varint(u64::from(number) << 3 | 1), value.as_f64().unwrap_or_default().to_le_bytes().into()]
                .concat();
        }
        (Shape::String, _) => text.into(),
        (Shape::Bytes, _) => base64::engine::general_purpose::STANDARD.decode(text).unwrap_or_default(),
        (Shape::Quantity, _) => field_bytes(1, text.as_bytes()),
        (Shape::IntOrString, _) => {
            [field_varint(1, value.is_string().into()), field_int(2, int), field_bytes(3, text.as_bytes())].concat()
        }
        (Shape::Time | Shape::MicroTime, _) => {
            let since = text.trim_end_matches('Z').parse::<jiff::civil::DateTime>();
            let since =
                since.map(|time| (time.duration_since(jiff::civil::date(1970, 1, 1).into()), time.subsec_nanosecond()));
            let fields = since.map(|(since, nanos)| {
                [field_int(1, since.as_secs() - i64::from(since.subsec_nanos() < 0)), field_int(2, nanos.into())]
            });
            fields.unwrap_or_default().concat()
        }
        (Shape::Duration, _) => field_int(1, duration::parse(text).unwrap_or_default()),
        (Shape::RawExtension | Shape::Json | Shape::FieldsV1, _) => field_bytes(1, value.to_string().as_bytes()),
        (Shape::OrArray(inner), Value::Array(_)) => encode_items(node.at(*inner), 2, value),
        (Shape::OrStrings(_), Value::Array(items)) => {
            items.iter().filter_map(Value::as_str).flat_map(|item| field_bytes(2, item.as_bytes())).collect()
        }
        (Shape::OrArray(inner) | Shape::OrStrings(inner), _) => encode_value(node.at(*inner), 1, value),
        (Shape::OrBool(_), Value::Bool(allows)) => field_varint(1, u64::from(*allows)),
        (Shape::OrBool(inner), _) => [field_varint(1, 1), encode_value(node.at(*inner), 2, value)].concat(),
        (Shape::List(element, _), _) => encode_items(node.at(*element), 1, value),
        (Shape::Object(object), Value::Object(map)) => message(node, object, &[], map),
        (Shape::Object(_) | Shape::Map(_), _) => Vec::new(),
    };
    field_bytes(number, &content)
}

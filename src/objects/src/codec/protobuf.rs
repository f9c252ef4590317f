//! Transcodes JSON of built-in kinds to protobuf in one pass, with the field numbers from the generated table of those
//! kinds. [`crate::codec::decode`] reads protobuf.
//!
//! A field is written if the JSON has it, zero or not, so pointers in Go are set exactly as they would be by the JSON.
//! Fields come in the order of their names. An embedded message is written once for each of its fields, and decoders
//! merge those. The input must be JSON without white space, as it is stored, because [`quilt_values::scan`] reads it.
//!
//! An *envelope* is the wrapper around a protobuf body in Kubernetes: the bytes `k8s\0`, then a `runtime.Unknown`
//! message with the object's type and its encoded bytes.

use base64::Engine as _;
use quilt_values::duration;
use quilt_values::scan::{self, Reader};

use crate::kinds::registry::registry;
use crate::kinds::schema::{Field, ListWire, Node, Object, Shape};
use crate::kinds::{Target, split_api_version};

/// The limit on nesting, which stored objects never reach. Only the schemas in CustomResourceDefinitions are recursive.
const DEPTH_MAX: usize = 256;

/// The protobuf field numbers of the metadata and the items of every list, and of the content of an envelope.
const LIST_METADATA: u32 = 1;
const LIST_ITEMS: u32 = 2;
const ENVELOPE_RAW: u32 = 2;

/// Returns the type of a response, or `None` if it has no protobuf form.
#[must_use]
pub fn target<'a>(api_version: &'a str, kind: &'a str) -> Option<Target<'a>> {
    let (group, version) = split_api_version(api_version);
    let known = match (api_version, kind) {
        // Use the types of ConfigMaps, because in protobuf partial metadata looks like any object or list that has only
        // its metadata.
        ("meta.k8s.io/v1", "PartialObjectMetadata") => registry().target("", "v1", "ConfigMap"),
        ("meta.k8s.io/v1", "PartialObjectMetadataList") => registry().target("", "v1", "ConfigMapList"),
        _ => registry().target(group, version, kind),
    };
    Some(Target { group, version, kind, node: known?.node, custom: None })
}

/// Encodes an object with its envelope. Returns `None` if its `apiVersion` and `kind` name no built-in type.
#[must_use]
pub fn encode(json: &[u8]) -> Option<Vec<u8>> {
    let text = |name| scan::member(json, name).and_then(scan::text);
    let api_version = text("apiVersion")?;
    let kind = text("kind")?;
    let node = target(&api_version, &kind)?.node;

    let mut writer = Transcoder::new(json);
    writer.begin_envelope(&api_version, &kind);
    writer.value(node, ENVELOPE_RAW)?;
    Some(writer.out)
}

/// Encodes an object of the type `node` as an item of a list.
#[must_use]
pub fn encode_item(node: Node<'_>, json: &[u8]) -> Option<Vec<u8>> {
    let mut writer = Transcoder::new(json);
    writer.value(node, LIST_ITEMS)?;
    Some(writer.out)
}

/// Encodes the bytes that precede the items of a list. `items_bytes` is the total length of the items, which end the
/// response.
#[must_use]
pub fn encode_list_head(api_version: &str, kind: &str, metadata: &[u8], items_bytes: u64) -> Option<Vec<u8>> {
    let mut fields = Transcoder::new(metadata);
    fields.value(target(api_version, kind)?.node.field("metadata")?.1, LIST_METADATA)?;

    let mut head = Transcoder::new(metadata);
    head.begin_envelope(api_version, kind);
    head.header(ENVELOPE_RAW, fields.out.len() as u64 + items_bytes);
    head.out.extend(fields.out);
    Some(head.out)
}

/// Encodes the bytes that precede the object of a watch event. `object_bytes` is the object's length, including its
/// envelope.
#[must_use]
pub fn encode_event_head(event_type: &str, object_bytes: usize) -> Vec<u8> {
    let mut raw = Transcoder::new(&[]);
    let mut event = Transcoder::new(&[]);
    raw.header(1, object_bytes as u64);
    event.bytes(1, event_type.as_bytes());
    event.header(2, (raw.out.len() + object_bytes) as u64);

    let length = u32::try_from(event.out.len() + raw.out.len() + object_bytes).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], &event.out, &raw.out].concat()
}

fn push_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        let [byte, ..] = value.to_le_bytes();
        out.push(byte | 0x80);
        value >>= 7;
    }

    let [byte, ..] = value.to_le_bytes();
    out.push(byte);
}

fn parse_number<T: std::str::FromStr + Default>(json: &[u8]) -> T {
    std::str::from_utf8(json).ok().and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// Reads JSON and appends its protobuf form to `out`. Its methods return `None` if the JSON is malformed.
struct Transcoder<'a> {
    json: Reader<'a>,
    out: Vec<u8>,
    depth: usize,
}

impl<'a> Transcoder<'a> {
    fn new(json: &'a [u8]) -> Self {
        Self { json: Reader::new(json), out: Vec::with_capacity(json.len()), depth: 0 }
    }

    fn begin_envelope(&mut self, api_version: &str, kind: &str) {
        self.out.extend_from_slice(b"k8s\0");
        let start = self.open(1);
        self.bytes(1, api_version.as_bytes());
        self.bytes(2, kind.as_bytes());
        self.close(start);
    }

    fn int(&mut self, number: u32, value: i64) {
        push_varint(&mut self.out, u64::from(number) << 3);
        push_varint(&mut self.out, value.cast_unsigned());
    }

    fn header(&mut self, number: u32, length: u64) {
        push_varint(&mut self.out, u64::from(number) << 3 | 2);
        push_varint(&mut self.out, length);
    }

    #[inline]
    fn bytes(&mut self, number: u32, bytes: &[u8]) {
        self.header(number, bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }

    /// Begins a message, with one byte for its length. Returns where its content starts.
    fn open(&mut self, number: u32) -> usize {
        self.header(number, 0);
        self.out.len()
    }

    /// Ends the message whose content began at `start`, by filling in its length.
    #[inline]
    fn close(&mut self, start: usize) {
        match (u8::try_from(self.out.len() - start), self.out.get_mut(start - 1)) {
            (Ok(length @ ..0x80), Some(byte)) => *byte = length,
            _ => self.close_long(start),
        }
    }

    /// Ends a message whose length needs several bytes. The content is moved to make room for them.
    fn close_long(&mut self, start: usize) {
        let end = self.out.len();
        push_varint(&mut self.out, (end - start) as u64);
        let width = self.out.len() - end;
        let mut length = [0; 10];
        length.iter_mut().zip(self.out.iter().skip(end)).for_each(|(to, from)| *to = *from);

        self.out.copy_within(start..end, start + width - 1);
        self.out.truncate(end + width - 1);
        self.out.iter_mut().skip(start - 1).zip(length).take(width).for_each(|(to, from)| *to = from);
    }

    /// Writes the members of the next JSON object. Members without a protobuf field are left out.
    fn message(&mut self, node: Node<'_>, object: &Object) -> Option<()> {
        self.json.take(b'{');

        // The JSON members and the type's fields are both sorted by name, so each search for a field continues where
        // the last one ended, and starts over only if it fails.
        let mut later = object.fields().iter();
        while self.json.has_next(b'}')? {
            let name = self.json.name()?.bytes()?;
            let is_named = |field: &&Field| {
                // Most names of the same length differ in their last byte, so comparing that byte first usually saves a
                // full comparison.
                let own = field.name.as_bytes();
                own.len() == name.len() && own.last() == name.last() && own == &*name
            };
            let mut field = later.find(is_named);
            if field.is_none() {
                later = object.fields().iter();
                field = later.find(is_named);
            }

            match field {
                Some(field) if field.number != 0 && self.json.peek()? != b'n' => {
                    self.field(node.at(field.ty), &field.embedded_in, field.number)?;
                }
                _ => self.skip()?,
            }
        }
        Some(())
    }

    #[inline]
    fn text(&mut self, number: u32) -> Option<()> {
        let text = self.json.string()?.bytes()?;
        self.bytes(number, &text);
        Some(())
    }

    fn skip(&mut self) -> Option<()> {
        self.json.value().map(|_| ())
    }

    fn field(&mut self, node: Node<'_>, embedded_in: &[u32], number: u32) -> Option<()> {
        if let Some((outer, inner)) = embedded_in.split_first() {
            let start = self.open(*outer);
            self.field(node, inner, number)?;
            self.close(start);
            return Some(());
        }

        match node.shape() {
            Shape::String if self.json.peek()? == b'"' => self.text(number),
            Shape::List(element, ListWire::Repeated) => self.items(node.at(*element), number),
            Shape::Map(element) => self.entries(node.at(*element), number),
            _ => self.value(node, number),
        }
    }

    fn items(&mut self, element: Node<'_>, number: u32) -> Option<()> {
        if !self.json.take(b'[') {
            return self.skip();
        }
        while self.json.has_next(b']')? {
            self.value(element, number)?;
        }
        Some(())
    }

    fn entries(&mut self, element: Node<'_>, number: u32) -> Option<()> {
        if !self.json.take(b'{') {
            return self.skip();
        }
        while self.json.has_next(b'}')? {
            let start = self.open(number);
            let key = self.json.name()?.bytes()?;
            self.bytes(1, &key);
            self.value(element, 2)?;
            self.close(start);
        }
        Some(())
    }

    /// Writes the next JSON value as field `number`. Stored objects match their types; a value of another type becomes
    /// zero.
    fn value(&mut self, node: Node<'_>, number: u32) -> Option<()> {
        match node.shape() {
            Shape::String if self.json.peek()? == b'"' => self.text(number)?,
            Shape::Bool => {
                let is_true = self.json.value()? == b"true";
                self.int(number, is_true.into());
            }
            Shape::Int32 | Shape::Int64 => {
                let int = parse_number(self.json.value()?);
                self.int(number, int);
            }
            Shape::Double => {
                push_varint(&mut self.out, u64::from(number) << 3 | 1);
                self.out.extend(parse_number::<f64>(self.json.value()?).to_le_bytes());
            }
            _ if self.depth == DEPTH_MAX => return None,
            _ => {
                let start = self.open(number);
                self.depth += 1;
                self.content(node)?;
                self.depth -= 1;
                self.close(start);
            }
        }
        Some(())
    }

    /// Writes the content of a length-delimited value.
    fn content(&mut self, node: Node<'_>) -> Option<()> {
        match (node.shape(), self.json.peek()?) {
            (Shape::Object(object), b'{') => self.message(node, object),
            (Shape::List(element, _), _) => self.items(node.at(*element), 1),
            (Shape::OrArray(inner), b'[') => self.items(node.at(*inner), 2),
            (Shape::OrArray(inner) | Shape::OrStrings(inner), b'{') => self.value(node.at(*inner), 1),
            (Shape::OrBool(inner), b'{') => {
                self.int(1, 1);
                self.value(node.at(*inner), 2)
            }
            (shape, _) => {
                let json = self.json.value()?;
                self.leaf(shape, json);
                Some(())
            }
        }
    }

    fn leaf(&mut self, shape: &Shape, json: &[u8]) {
        match (shape, scan::text(json)) {
            (Shape::RawExtension | Shape::Json | Shape::FieldsV1, _) => self.bytes(1, json),
            (Shape::Bytes, Some(text)) => {
                self.out.extend(base64::engine::general_purpose::STANDARD.decode(&*text).unwrap_or_default());
            }
            (Shape::Quantity, Some(text)) => self.bytes(1, text.as_bytes()),
            (Shape::Quantity, None) if json.first().is_some_and(|first| matches!(first, b'-' | b'0'..=b'9')) => {
                self.bytes(1, json);
            }
            (Shape::IntOrString, Some(text)) => {
                self.int(1, 1);
                self.bytes(3, text.as_bytes());
            }
            (Shape::IntOrString, None) => {
                self.int(1, 0);
                self.int(2, parse_number(json));
            }
            (Shape::Time | Shape::MicroTime, Some(text)) => self.time(&text),
            (Shape::Duration, Some(text)) => self.int(1, duration::parse(&text).unwrap_or_default()),
            (Shape::OrBool(_), _) => self.int(1, (json == b"true").into()),
            (Shape::OrStrings(_), _) => {
                scan::elements(json).filter_map(scan::text).for_each(|text| self.bytes(2, text.as_bytes()));
            }
            _ => {}
        }
    }

    /// Writes a time, which is stored in UTC. The seconds are written even if zero, because an empty message means no
    /// time at all.
    fn time(&mut self, text: &str) {
        let Ok(time) = text.trim_end_matches('Z').parse::<jiff::civil::DateTime>() else { return };
        let since = time.duration_since(jiff::civil::date(1970, 1, 1).into());
        self.int(1, since.as_secs() - i64::from(since.subsec_nanos() < 0));
        if time.subsec_nanosecond() != 0 {
            self.int(2, time.subsec_nanosecond().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::codec::decode;

    /// Lists and metadata-only responses are written with fixed field numbers, so all kinds must agree on them.
    #[test]
    fn all_kinds_number_metadata_and_items_alike() {
        let has_wire_form = |group: &str| !matches!(group, "quilt.sh" | "metrics.k8s.io");
        for kind in registry().kinds().iter().filter(|kind| has_wire_form(&kind.group) && !kind.list_kind.is_empty()) {
            let list = registry().target(&kind.group, &kind.version, &kind.list_kind).expect("a list").node;
            let number = |node: Node<'_>, name| node.field(name).expect("a field").0.number;
            let numbers = [number(kind.node(), "metadata"), number(list, "metadata"), number(list, "items")];
            assert_eq!(numbers, [1, LIST_METADATA, LIST_ITEMS], "{}", kind.kind);
        }
    }

    #[test]
    fn lengths_of_any_width_are_written() {
        for length in (100..140).chain(16_360..16_390).chain([2_100_000]) {
            let data = json!({"a\"": "x".repeat(length), "b": "\n"});
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": data});
            let body = encode(object.to_string().as_bytes()).expect("a built-in kind");
            let decoded = decode::protobuf(registry(), target("v1", "ConfigMap").expect("a type"), &body);
            assert!(decoded.expect("protobuf").object["data"] == data, "{length}");
        }
    }

    /// The expected bytes use the field numbers of `core/v1/generated.proto`.
    #[test]
    fn zeros_are_written_and_nulls_are_not() {
        let item = |kind, json: &str| encode_item(target("v1", kind).expect("a type").node, json.as_bytes());
        let cases: [(&str, &str, &[u8]); 5] = [
            ("ConfigMap", r#"{"immutable":false}"#, &[0x12, 2, 0x20, 0]),
            ("ConfigMap", r#"{"immutable":null,"kind":"ConfigMap","unknown":[{}]}"#, &[0x12, 0]),
            ("Pod", r#"{"spec":{"securityContext":{}}}"#, &[0x12, 4, 0x12, 2, 0x72, 0]),
            ("Pod", r#"{"status":{"startTime":"1970-01-01T00:00:00Z"}}"#, &[0x12, 6, 0x1a, 4, 0x3a, 2, 8, 0]),
            ("Pod", r#"{"status":{},"metadata":{}}"#, &[0x12, 4, 0x1a, 0, 0x0a, 0]),
        ];

        for (kind, json, expected) in cases {
            assert_eq!(item(kind, json).as_deref(), Some(expected), "{json}");
        }
        assert_eq!(item("Pod", r#"{"spec":{"#), None);
    }
}

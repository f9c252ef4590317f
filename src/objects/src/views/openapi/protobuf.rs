//! Encodes the JSON document of OpenAPI v2 as protobuf, using tables of field numbers. The message types are those of
//! `openapi.v2` in gnostic, the library with which Kubernetes clients decode the document.

use serde_json::Value;

/// A protobuf message type. Each field has its JSON name, its path and its form. A path is the field numbers of any
/// wrapping messages, followed by the field's own number.
pub(super) struct Message {
    fields: &'static [(&'static str, &'static [u32], Form)],
    /// The number of the field for vendor extensions, whose names begin with `x-`; 0 if the message has none.
    extensions: u32,
}

/// How a JSON value is encoded in protobuf.
enum Form {
    Text,
    Flag,
    Integer,
    Double,
    /// Any JSON value, as text.
    Any,
    /// A list of any JSON values, as text.
    Anys,
    Message(&'static Message),
    /// An object with arbitrary keys: a repeated pair of name and value. The field numbers lead from the pair's value,
    /// through wrapping messages, to the given message.
    Map(&'static [u32], &'static Message),
    /// A parameter of an operation. Its field `in` (body, query or path) determines the message type.
    Parameter,
}

/// Fields of a schema.
pub(super) static SCHEMA: Message = Message {
    extensions: 31,
    fields: &[
        ("$ref", &[1], Form::Text),
        ("format", &[2], Form::Text),
        ("title", &[3], Form::Text),
        ("description", &[4], Form::Text),
        ("default", &[5], Form::Any),
        ("multipleOf", &[6], Form::Double),
        ("maximum", &[7], Form::Double),
        ("exclusiveMaximum", &[8], Form::Flag),
        ("minimum", &[9], Form::Double),
        ("exclusiveMinimum", &[10], Form::Flag),
        ("maxLength", &[11], Form::Integer),
        ("minLength", &[12], Form::Integer),
        ("pattern", &[13], Form::Text),
        ("maxItems", &[14], Form::Integer),
        ("minItems", &[15], Form::Integer),
        ("uniqueItems", &[16], Form::Flag),
        ("maxProperties", &[17], Form::Integer),
        ("minProperties", &[18], Form::Integer),
        ("required", &[19], Form::Text),
        ("enum", &[20], Form::Anys),
        ("additionalProperties", &[21, 1], Form::Message(&SCHEMA)),
        ("additionalProperties", &[21, 2], Form::Flag),
        ("type", &[22, 1], Form::Text),
        ("items", &[23, 1], Form::Message(&SCHEMA)),
        ("properties", &[25, 1], Form::Map(&[], &SCHEMA)),
    ],
};

pub(super) static PATH: Message = Message {
    extensions: 10,
    fields: &[
        ("get", &[2], Form::Message(&OPERATION)),
        ("put", &[3], Form::Message(&OPERATION)),
        ("post", &[4], Form::Message(&OPERATION)),
        ("delete", &[5], Form::Message(&OPERATION)),
        ("patch", &[8], Form::Message(&OPERATION)),
        ("parameters", &[9], Form::Parameter),
    ],
};

static OPERATION: Message = Message {
    extensions: 13,
    fields: &[
        ("tags", &[1], Form::Text),
        ("description", &[3], Form::Text),
        ("operationId", &[5], Form::Text),
        ("produces", &[6], Form::Text),
        ("consumes", &[7], Form::Text),
        ("parameters", &[8], Form::Parameter),
        ("responses", &[9, 1], Form::Map(&[1], &RESPONSE)),
        ("schemes", &[10], Form::Text),
    ],
};

static RESPONSE: Message = Message {
    extensions: 5,
    fields: &[("description", &[1], Form::Text), ("schema", &[2, 1], Form::Message(&SCHEMA))],
};

static BODY_PARAMETER: Message = Message {
    extensions: 6,
    fields: &[
        ("description", &[1], Form::Text),
        ("name", &[2], Form::Text),
        ("in", &[3], Form::Text),
        ("required", &[4], Form::Flag),
        ("schema", &[5], Form::Message(&SCHEMA)),
    ],
};

static QUERY_PARAMETER: Message = Message {
    extensions: 23,
    fields: &[
        ("required", &[1], Form::Flag),
        ("in", &[2], Form::Text),
        ("description", &[3], Form::Text),
        ("name", &[4], Form::Text),
        ("type", &[6], Form::Text),
        ("uniqueItems", &[20], Form::Flag),
    ],
};

static PATH_PARAMETER: Message = Message {
    extensions: 22,
    fields: &[
        ("required", &[1], Form::Flag),
        ("in", &[2], Form::Text),
        ("description", &[3], Form::Text),
        ("name", &[4], Form::Text),
        ("type", &[5], Form::Text),
        ("uniqueItems", &[19], Form::Flag),
    ],
};

/// The fields of the document besides paths and definitions.
pub(super) static DOCUMENT: Message =
    Message { extensions: 0, fields: &[("swagger", &[1], Form::Text), ("info", &[2], Form::Message(&INFO))] };

static INFO: Message = Message { extensions: 7, fields: &[("title", &[1], Form::Text), ("version", &[2], Form::Text)] };

/// Encodes one entry of a map: a field whose message has the name and the value.
pub(super) fn entry(number: u32, name: &str, message: &Message, value: &Value) -> Vec<u8> {
    pair(number, name, &self::message(message, value))
}

pub(super) fn message(message: &Message, value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, path, form) in message.fields {
        let Some((number, around)) = path.split_last() else { continue };
        let Some(value) = value.get(*name) else { continue };
        let mut field = Vec::new();
        form.encode(*number, value, &mut field);
        if !field.is_empty() {
            out.extend(wrap(around, field));
        }
    }

    if message.extensions != 0 {
        let extensions = value.as_object().into_iter().flatten().filter(|(name, _)| name.starts_with("x-"));
        for (name, value) in extensions {
            out.extend(pair(message.extensions, name, &any(value)));
        }
    }

    out
}

impl Form {
    /// Appends a field, or one for each item of a list.
    fn encode(&self, number: u32, value: &Value, out: &mut Vec<u8>) {
        match (self, value) {
            (Self::Anys, Value::Array(items)) => items.iter().for_each(|item| bytes(number, &any(item), out)),
            (Self::Any, value) => bytes(number, &any(value), out),
            (_, Value::Array(items)) => items.iter().for_each(|item| self.encode(number, item, out)),
            (Self::Text, Value::String(text)) => bytes(number, text.as_bytes(), out),
            (Self::Flag, Value::Bool(flag)) => {
                tag(number, 0, out);
                out.push(u8::from(*flag));
            }
            (Self::Integer, value) => {
                if let Some(integer) = value.as_u64() {
                    tag(number, 0, out);
                    varint(integer, out);
                }
            }
            (Self::Double, value) => {
                if let Some(double) = value.as_f64() {
                    tag(number, 1, out);
                    out.extend(double.to_le_bytes());
                }
            }
            (Self::Message(message), Value::Object(_)) => bytes(number, &self::message(message, value), out),
            (Self::Map(path, message), Value::Object(members)) => {
                for (name, value) in members {
                    out.extend(pair(number, name, &wrap(path, self::message(message, value))));
                }
            }
            (Self::Parameter, Value::Object(_)) => {
                let (path, message): (&[u32], _) = match value.get("in").and_then(Value::as_str) {
                    Some("body") => (&[1, 1], &BODY_PARAMETER),
                    Some("query") => (&[1, 2, 3], &QUERY_PARAMETER),
                    _ => (&[1, 2, 4], &PATH_PARAMETER),
                };
                bytes(number, &wrap(path, self::message(message, value)), out);
            }
            _ => {}
        }
    }
}

/// Encodes gnostic's `Any` message, whose second field is YAML. JSON is valid YAML.
fn any(value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    bytes(2, value.to_string().as_bytes(), &mut out);
    out
}

fn pair(number: u32, name: &str, value: &[u8]) -> Vec<u8> {
    let mut inner = Vec::with_capacity(value.len() + name.len() + 16);
    bytes(1, name.as_bytes(), &mut inner);
    bytes(2, value, &mut inner);

    let mut out = Vec::with_capacity(inner.len() + 8);
    bytes(number, &inner, &mut out);
    out
}

/// Wraps a message in others. `around` has their field numbers, outermost first.
fn wrap(around: &[u32], inner: Vec<u8>) -> Vec<u8> {
    around.iter().rev().fold(inner, |inner, number| {
        let mut out = Vec::with_capacity(inner.len() + 8);
        bytes(*number, &inner, &mut out);
        out
    })
}

fn bytes(number: u32, content: &[u8], out: &mut Vec<u8>) {
    header(number, content.len(), out);
    out.extend_from_slice(content);
}

/// Appends the tag and the length of a field with `length` bytes.
pub(super) fn header(number: u32, length: usize, out: &mut Vec<u8>) {
    tag(number, 2, out);
    varint(length as u64, out);
}

fn tag(number: u32, wire_type: u64, out: &mut Vec<u8>) {
    varint(u64::from(number) << 3 | wire_type, out);
}

fn varint(mut value: u64, out: &mut Vec<u8>) {
    loop {
        let [low, ..] = value.to_le_bytes();
        value >>= 7;
        if value == 0 {
            out.push(low & 0x7f);
            return;
        }
        out.push(low | 0x80);
    }
}

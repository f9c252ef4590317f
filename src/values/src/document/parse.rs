//! Parses JSON. Unlike `serde_json`, it reports duplicate keys by path and limits depth and size.

use quilt_shares::allowance::{self, Exceeded};
use serde::de::{DeserializeSeed, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::{DecodeError, MAX_BODY_BYTES, MAX_DEPTH, MAX_FIELD_ERRORS, MAX_VALUES, Place, syntax, text};

/// `serde_json` replaces an object with this key by the JSON in the key's string, so such an object cannot be stored.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// Returns the message for an object that has [`RESERVED_KEY`].
#[must_use]
pub fn describe_reserved_key() -> String {
    format!("the key {RESERVED_KEY:?} is reserved: use another")
}

/// How deep a document may nest, and how many values it may hold.
#[derive(Clone, Copy)]
struct Limits {
    depth_max: usize,
    values_max: usize,
}

/// The limits of a request's body.
const BODY_LIMITS: Limits = Limits { depth_max: MAX_DEPTH, values_max: MAX_VALUES };
/// The limits of a stored object. `serde_json` reads nothing deeper than 128 levels.
const STORED_LIMITS: Limits = Limits { depth_max: 128, values_max: usize::MAX };

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Parsed {
    /// The document. If a key is repeated, its last value wins.
    pub value: Value,
    /// Paths of the duplicate keys.
    pub duplicates: Vec<String>,
    /// For YAML only: a message with the line of each duplicate key, worded as by Kubernetes' parser.
    pub lines: Vec<String>,
}

impl From<Value> for Parsed {
    fn from(value: Value) -> Self {
        Self { value, ..Self::default() }
    }
}

pub fn parse(body: &[u8]) -> Result<Parsed, DecodeError> {
    if body.len() > MAX_BODY_BYTES {
        return Err(DecodeError::TooLarge { bytes: body.len() });
    }
    parse_long(body)
}

/// Like [`parse`], for a caller that limits the length of the body itself.
pub fn parse_long(body: &[u8]) -> Result<Parsed, DecodeError> {
    parse_within(body, Duplicates::Report, BODY_LIMITS)
}

/// Parses a body in which no object may have a key twice. The caller limits its length.
pub fn parse_unique(body: &[u8]) -> Result<Value, DecodeError> {
    parse_within(body, Duplicates::Refuse, BODY_LIMITS).map(|parsed| parsed.value)
}

/// Parses text that may be as large and as deep as a stored object. The caller limits the memory that the result takes,
/// as estimated by [`super::parsed_bytes`]. That estimate is valid because [`RESERVED_KEY`] is an ordinary key here:
/// its string is not expanded into further values.
pub fn parse_large(text: &[u8]) -> Result<Value, DecodeError> {
    parse_within(text, Duplicates::Report, STORED_LIMITS).map(|parsed| parsed.value)
}

pub fn has_reserved_key(value: &Value) -> bool {
    match value {
        Value::Object(map) => map.iter().any(|(key, value)| key == RESERVED_KEY || has_reserved_key(value)),
        Value::Array(items) => items.iter().any(has_reserved_key),
        _ => false,
    }
}

fn parse_within(body: &[u8], on_duplicate: Duplicates, limits: Limits) -> Result<Parsed, DecodeError> {
    let Limits { depth_max, values_max } = limits;
    let body = &*text::utf8(body)?;
    let mut state =
        ParseState { on_duplicate, depth_max, values_max, duplicates: Vec::new(), values: 0, stopped: None };

    let mut deserializer = serde_json::Deserializer::from_slice(body);
    let seed = ValueSeed { state: &mut state, place: &Place::ROOT, depth: 0 };
    let parsed = seed.deserialize(&mut deserializer).and_then(|value| deserializer.end().map(|()| value));

    match (parsed, state.stopped) {
        (_, Some(Stopped::Depth)) => Err(DecodeError::TooDeep),
        (_, Some(Stopped::Values)) => Err(DecodeError::TooMany),
        (_, Some(Stopped::Exceeded(exceeded))) => Err(exceeded.into()),
        (Err(error), Some(Stopped::Duplicate)) => Err(DecodeError::Syntax(syntax::duplicate(body, &error))),
        (Err(error), _) => Err(DecodeError::Syntax(syntax::cause(body, &error))),
        (Ok(value), _) => Ok(Parsed { value, duplicates: state.duplicates, lines: Vec::new() }),
    }
}

/// What to do when a key occurs twice in an object.
#[derive(Clone, Copy, PartialEq)]
enum Duplicates {
    Report,
    Refuse,
}

/// Why parsing stopped early, for causes other than a syntax error.
enum Stopped {
    Depth,
    Values,
    Duplicate,
    Exceeded(Exceeded),
}

struct ParseState {
    on_duplicate: Duplicates,
    depth_max: usize,
    values_max: usize,
    duplicates: Vec<String>,
    values: usize,
    stopped: Option<Stopped>,
}

/// Deserializes one value at `place`, and counts it against the limits.
struct ValueSeed<'s, 'p> {
    state: &'s mut ParseState,
    place: &'p Place<'p>,
    depth: usize,
}

impl ValueSeed<'_, '_> {
    fn enter<E: serde::de::Error>(&mut self) -> Result<(), E> {
        if self.depth >= self.state.depth_max {
            self.state.stopped = Some(Stopped::Depth);
            return Err(E::custom("too deep"));
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_, '_> {
    type Value = Value;

    fn deserialize<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.state.values += 1;
        if self.state.values > self.state.values_max {
            self.state.stopped = Some(Stopped::Values);
            return Err(D::Error::custom("too many values"));
        }
        if let Err(exceeded) = allowance::charge_step() {
            self.state.stopped = Some(Stopped::Exceeded(exceeded));
            return Err(D::Error::custom(exceeded));
        }

        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::String(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::String(value))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Value, A::Error> {
        self.enter()?;

        let mut list = Vec::new();
        loop {
            let place = self.place.index(list.len());
            let seed = ValueSeed { state: &mut *self.state, place: &place, depth: self.depth + 1 };
            match items.next_element_seed(seed)? {
                Some(item) => list.push(item),
                None => return Ok(Value::Array(list)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Value, A::Error> {
        self.enter()?;

        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if self.state.on_duplicate == Duplicates::Refuse && map.contains_key(&key) {
                self.state.stopped = Some(Stopped::Duplicate);
                return Err(A::Error::custom("duplicate key"));
            }

            let place = self.place.key(&key);
            let seed = ValueSeed { state: &mut *self.state, place: &place, depth: self.depth + 1 };
            let value = entries.next_value_seed(seed)?;
            if map.contains_key(&key) && self.state.duplicates.len() < MAX_FIELD_ERRORS {
                let path = place.reported();
                if !self.state.duplicates.contains(&path) {
                    self.state.duplicates.push(path);
                }
            }

            map.insert(key, value);
        }

        Ok(Value::Object(map))
    }
}

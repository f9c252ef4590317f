//! [`Val`]: a value during the evaluation of a CEL expression, and the comparison of such values. The values of
//! variables are referenced instead of copied.

use std::cmp::Ordering;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::declared::{Declared, Shape};
use super::meter::{Failure, Meter};
use super::number;
use super::special::Special;
use super::time::{self, Time};
use super::types::Type;
use crate::kinds::schema::ListType;

#[derive(Clone, Debug)]
pub(crate) enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    /// A string that is borrowed from a variable or from a literal in the expression.
    Text(&'a str),
    /// A string that the evaluation has created.
    OwnedText(Rc<str>),
    Bytes(Arc<[u8]>),
    Timestamp(Time),
    /// A duration in nanoseconds.
    Duration(i64),
    /// An object or map within a variable.
    Object(&'a Map<String, Value>, &'a Declared),
    /// A list within a variable.
    Array(&'a Vec<Value>, &'a Declared),
    List(Rc<Vec<Val<'a>>>),
    /// A map that the evaluation has created. Its entries are sorted by key.
    Map(Rc<Vec<(Val<'a>, Val<'a>)>>),
    Optional(Option<Rc<Val<'a>>>),
    Type(&'a Type),
    /// The result of `type(value)`.
    TypeName(&'static str),
    Special(Rc<Special>),
}

impl From<Special> for Val<'_> {
    fn from(special: Special) -> Self {
        Self::Special(Rc::new(special))
    }
}

/// Converts the JSON of a variable, or of a part of one, to a value of the type `declared`.
pub(crate) fn read<'a>(json: &'a Value, declared: &'a Declared) -> Result<Val<'a>, Failure> {
    let wrong = |expected: &str| Failure::from(format!("invalid data, expected {expected}"));
    Ok(match (&declared.shape, json) {
        (_, Value::Null) if declared.nullable => Val::Null,
        (_, Value::Null) => return Err(Failure::text("invalid data, got null for schema with nullable=false")),
        (Shape::Bool, Value::Bool(value)) => Val::Bool(*value),
        (Shape::Text | Shape::IntOrString, Value::String(text)) => Val::Text(text),
        (Shape::Int | Shape::IntOrString, Value::Number(number)) => {
            Val::Int(number.as_i64().or_else(|| number::whole(number.as_f64()?)).ok_or_else(|| wrong("int"))?)
        }
        (Shape::Double, Value::Number(number)) => Val::Double(number.as_f64().ok_or_else(|| wrong("float"))?),
        (Shape::Object(_) | Shape::Map(_), Value::Object(map)) => Val::Object(map, declared),
        (Shape::List { .. }, Value::Array(items)) => Val::Array(items, declared),
        (Shape::Bytes, Value::String(text)) => {
            use base64::Engine as _;
            let bytes = base64::engine::general_purpose::STANDARD.decode(text);
            Val::Bytes(bytes.map_err(|_| format!("Invalid byte formatted string {text}"))?.into())
        }
        (Shape::Duration, Value::String(text)) => {
            Val::Duration(time::parse_format(text).ok_or_else(|| format!("Invalid duration {text}"))?)
        }
        (Shape::Date, Value::String(text)) => {
            Val::Timestamp(time::parse_date(text).ok_or_else(|| format!("Invalid date formatted string {text}"))?)
        }
        (Shape::DateTime, Value::String(text)) => {
            let parsed = time::parse_timestamp(text);
            Val::Timestamp(parsed.ok_or_else(|| format!("Invalid date-time formatted string {text}"))?)
        }
        (Shape::Bool, _) => return Err(wrong("bool")),
        (Shape::Int, _) => return Err(wrong("int")),
        (Shape::Double, _) => return Err(wrong("float")),
        (Shape::IntOrString, _) => {
            return Err(Failure::text("invalid data, expected XIntOrString value to be either a string or integer"));
        }
        (Shape::Object(_) | Shape::Map(_), _) => {
            return Err(Failure::text("invalid data, expected a map for the provided schema with type=object"));
        }
        (Shape::List { .. }, _) => {
            return Err(Failure::text("invalid data, expected an array for the provided schema with type=array"));
        }
        _ => return Err(wrong("string")),
    })
}

impl<'a> Val<'a> {
    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::OwnedText(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn list(items: Vec<Self>) -> Self {
        Self::List(Rc::new(items))
    }

    pub(crate) fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Rc::new))
    }

    /// The number of items, entries or bytes, on which costs depend.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::OwnedText(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Object(map, _) => map.len(),
            Self::Array(items, _) => items.len(),
            Self::List(items) => items.len(),
            Self::Map(entries) => entries.len(),
            Self::Optional(Some(value)) => value.size(),
            _ => 1,
        }
    }

    /// The number of items, if this is a list.
    pub(crate) fn items(&self) -> Option<usize> {
        matches!(self, Self::Array(..) | Self::List(_)).then(|| self.size())
    }

    /// An item of a list.
    pub(crate) fn item(&self, number: usize) -> Option<Result<Self, Failure>> {
        match self {
            Self::Array(items, declared) => Some(read(items.get(number)?, declared.elements()?)),
            Self::List(items) => Some(Ok(items.get(number)?.clone())),
            _ => None,
        }
    }

    /// The value at a key of a map, or a visible field of an object.
    pub(crate) fn entry(&self, key: &Self) -> Result<Option<Self>, Failure> {
        match self {
            Self::Object(map, declared) => {
                let Some(key) = key.text() else { return Err(Failure::NoOverload) };
                match &declared.shape {
                    Shape::Map(values) => map.get(key).map(|value| read(value, values)).transpose(),
                    Shape::Object(_) => {
                        let Some(field) = declared.field(key) else { return Ok(None) };
                        let value = map.get(&*field.key).filter(|value| !value.is_null());
                        value.map(|value| read(value, &field.value)).transpose()
                    }
                    _ => Ok(None),
                }
            }
            Self::Map(entries) => {
                let found = entries.binary_search_by(|(other, _)| key_order(other, key));
                Ok(found.ok().and_then(|number| entries.get(number)).map(|(_, value)| value.clone()))
            }
            _ => Err(Failure::NoOverload),
        }
    }

    /// The keys of a map, in its order.
    pub(crate) fn keys(&self) -> Option<Vec<Self>> {
        match self {
            Self::Object(map, declared) => match &declared.shape {
                Shape::Object(fields) => {
                    let present = fields.iter().filter(|(_, field)| map.contains_key(&*field.key));
                    Some(present.map(|(name, _)| Val::Text(name)).collect())
                }
                _ => Some(map.keys().map(|key| Val::Text(key)).collect()),
            },
            Self::Map(entries) => Some(entries.iter().map(|(key, _)| key.clone()).collect()),
            _ => None,
        }
    }

    /// The name of its type at run time.
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Text(_) | Self::OwnedText(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Object(..) | Self::Map(_) => "map",
            Self::Array(..) | Self::List(_) => "list",
            Self::Optional(_) => "optional_type",
            Self::Type(_) | Self::TypeName(_) => "type",
            Self::Special(special) => special.type_name(),
        }
    }

    /// The name of the type, if the value is a type itself.
    pub(crate) fn as_type(&self) -> Option<&'static str> {
        Some(match self {
            Self::TypeName(name) => name,
            Self::Type(ty) => match ty {
                Type::Null => "null_type",
                Type::Bool => "bool",
                Type::Int => "int",
                Type::Uint => "uint",
                Type::Double => "double",
                Type::Text => "string",
                Type::Bytes => "bytes",
                Type::Timestamp => "google.protobuf.Timestamp",
                Type::Duration => "google.protobuf.Duration",
                Type::Quantity => "kubernetes.Quantity",
                Type::Url => "kubernetes.URL",
                Type::Ip => "net.IP",
                Type::Cidr => "net.CIDR",
                Type::Semver => "kubernetes.Semver",
                Type::Format => "kubernetes.NamedFormat",
                Type::Authorization(name) => *name,
                Type::List(_) => "list",
                Type::Map(..) | Type::Object(_) => "map",
                Type::Optional(_) => "optional_type",
                Type::Meta(_) => "type",
                Type::Dyn | Type::Unknown(_) => "dyn",
            },
            _ => return None,
        })
    }

    /// Whether this is the zero value of its type.
    pub(crate) fn is_zero(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Bool(value) => !value,
            Self::Int(value) | Self::Duration(value) => *value == 0,
            Self::Uint(value) => *value == 0,
            Self::Double(value) => *value == 0.0,
            Self::Optional(value) => value.is_none(),
            Self::Text(_)
            | Self::OwnedText(_)
            | Self::Bytes(_)
            | Self::Object(..)
            | Self::Array(..)
            | Self::List(_)
            | Self::Map(_) => self.size() == 0,
            _ => false,
        }
    }
}

/// Orders the keys of a map, or the keys of a sort. The order is total: NaN follows the other numbers, which are equal
/// across their types, and values that cannot be compared are equal.
pub(crate) fn key_order(a: &Val<'_>, b: &Val<'_>) -> Ordering {
    const fn rank(key: &Val<'_>) -> u8 {
        match key {
            Val::Bool(_) => 0,
            Val::Double(number) if number.is_nan() => 2,
            Val::Int(_) | Val::Uint(_) | Val::Double(_) => 1,
            Val::Text(_) | Val::OwnedText(_) => 3,
            Val::Bytes(_) => 4,
            Val::Timestamp(_) => 5,
            Val::Duration(_) => 6,
            _ => 7,
        }
    }

    match (a, b) {
        (Val::Int(a), Val::Int(b)) => a.cmp(b),
        _ => rank(a).cmp(&rank(b)).then_with(|| compare(a, b).unwrap_or(Ordering::Equal)),
    }
}

/// Compares two values. `None` if they cannot be compared.
pub(crate) fn compare(a: &Val<'_>, b: &Val<'_>) -> Option<Ordering> {
    Some(match (a, b) {
        (Val::Bool(a), Val::Bool(b)) => a.cmp(b),
        (Val::Int(a), Val::Int(b)) | (Val::Duration(a), Val::Duration(b)) => a.cmp(b),
        (Val::Uint(a), Val::Uint(b)) => a.cmp(b),
        (Val::Int(a), Val::Uint(b)) => i128::from(*a).cmp(&i128::from(*b)),
        (Val::Uint(a), Val::Int(b)) => i128::from(*a).cmp(&i128::from(*b)),
        (Val::Double(a), Val::Double(b)) => return a.partial_cmp(b),
        (Val::Int(a), Val::Double(b)) => return number::compare(i128::from(*a), *b),
        (Val::Uint(a), Val::Double(b)) => return number::compare(i128::from(*a), *b),
        (Val::Double(_), Val::Int(_) | Val::Uint(_)) => return compare(b, a).map(Ordering::reverse),
        (Val::Bytes(a), Val::Bytes(b)) => a.cmp(b),
        (Val::Timestamp(a), Val::Timestamp(b)) => a.cmp(b),
        _ => a.text()?.cmp(b.text()?),
    })
}

/// Whether two values are equal. Values of different types never are, except for numbers.
pub(crate) fn equal(a: &Val<'_>, b: &Val<'_>, meter: &mut Meter) -> Result<bool, Failure> {
    meter.work(1)?;
    Ok(match (a, b) {
        (Val::Null, Val::Null) => true,
        (Val::Optional(a), Val::Optional(b)) => match (a, b) {
            (Some(a), Some(b)) => equal(a, b, meter)?,
            (a, b) => a.is_none() && b.is_none(),
        },
        (Val::Special(a), Val::Special(b)) => a == b,
        (Val::Array(..) | Val::List(_), Val::Array(..) | Val::List(_)) => equal_lists(a, b, meter)?,
        (Val::Object(..) | Val::Map(_), Val::Object(..) | Val::Map(_)) => equal_maps(a, b, meter)?,
        _ => {
            if let (Some(a), Some(b)) = (a.as_type(), b.as_type()) {
                return Ok(a == b);
            }
            if let (Some(a), Some(b)) = (a.text(), b.text()) {
                if a.len() != b.len() {
                    return Ok(false);
                }
                meter.work(a.len() as u64 / 64)?;
            }
            compare(a, b) == Some(Ordering::Equal)
        }
    })
}

fn equal_lists(a: &Val<'_>, b: &Val<'_>, meter: &mut Meter) -> Result<bool, Failure> {
    let count = a.size();
    if count != b.size() {
        return Ok(false);
    }

    // The order of the items does not matter if `a` has the `x-kubernetes-list-type` `set` or `map`.
    let is_ordered = !matches!(a, Val::Array(_, declared)
        if matches!(&declared.shape, Shape::List { kind: ListType::Set | ListType::Map(_), .. }));
    for number in 0..count {
        let Some(item) = a.item(number).transpose()? else { return Ok(false) };
        // Search `b` from the position that the item has in `a`, because the equal item is usually there.
        let mut places = (number..count).chain(0..number).take(if is_ordered { 1 } else { count });
        let found = places.try_fold(false, |found, place| {
            if found {
                return Ok(true);
            }
            match b.item(place).transpose()? {
                Some(other) => equal(&item, &other, meter),
                None => Ok(false),
            }
        });
        if !found? {
            return Ok(false);
        }
    }

    Ok(true)
}

fn equal_maps(a: &Val<'_>, b: &Val<'_>, meter: &mut Meter) -> Result<bool, Failure> {
    if a.size() != b.size() {
        return Ok(false);
    }

    if let (Val::Object(a, declared), Val::Object(b, other)) = (a, b)
        && matches!(declared.shape, Shape::Object(_))
    {
        for (key, value) in *a {
            let Some(other_value) = b.get(key) else { return Ok(false) };
            let same = match (declared.property(key), other.property(key)) {
                (Some(field), Some(other)) if !value.is_null() && !other_value.is_null() => {
                    equal(&read(value, field)?, &read(other_value, other)?, meter)?
                }
                // Compare an undeclared or null field as plain JSON. Expressions cannot see it, but it is part of the
                // value.
                _ => equal_json(value, other_value, meter)?,
            };
            if !same {
                return Ok(false);
            }
        }
        return Ok(true);
    }

    for key in a.keys().unwrap_or_default() {
        meter.work(2)?;
        let (Some(value), Some(other)) = (a.entry(&key)?, b.entry(&key)?) else { return Ok(false) };
        if !equal(&value, &other, meter)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether two JSON values are equal.
pub(crate) fn equal_json(a: &Value, b: &Value, meter: &mut Meter) -> Result<bool, Failure> {
    meter.work(1)?;
    match (a, b) {
        (Value::Object(a), Value::Object(b)) if a.len() == b.len() => {
            for (key, value) in a {
                match b.get(key) {
                    Some(other) if equal_json(value, other, meter)? => {}
                    _ => return Ok(false),
                }
            }
            Ok(true)
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (a, b) in a.iter().zip(b) {
                if !equal_json(a, b, meter)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        (Value::String(a), Value::String(b)) => {
            meter.work(a.len().min(b.len()) as u64 / 64)?;
            Ok(a == b)
        }
        (Value::Object(_), _) | (Value::Array(_), _) => Ok(false),
        (a, b) => Ok(a == b),
    }
}

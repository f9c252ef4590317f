//! Evaluates the CEL operators that have one or two operands.

use std::cmp::Ordering;
use std::rc::Rc;
use std::sync::Arc;

use super::declared::{Declared, Shape};
use super::functions::Call;
use super::meter::{Failure, Meter};
use super::number;
use super::value::{Val, compare, equal, equal_json};
use crate::kinds::schema::ListType;

type Outcome<'a> = Result<Val<'a>, Failure>;

const INT_OVERFLOW: Failure = Failure::text("integer overflow");
const UINT_OVERFLOW: Failure = Failure::text("unsigned integer overflow");
const DURATION_OVERFLOW: Failure = Failure::text("duration overflow");
const TIMESTAMP_OVERFLOW: Failure = Failure::text("timestamp overflow");

pub(super) fn unary<'a>(call: Call, value: &Val<'a>) -> Outcome<'a> {
    Ok(match (call, value) {
        (Call::Not, Val::Bool(value)) => Val::Bool(!value),
        (Call::Negate, Val::Int(value)) => Val::Int(value.checked_neg().ok_or(INT_OVERFLOW)?),
        (Call::Negate, Val::Double(value)) => Val::Double(number::negate(*value)),
        _ => return Err(Failure::NoOverload),
    })
}

pub(super) fn binary<'a>(call: Call, a: &Val<'a>, b: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    let smaller = || a.size().min(b.size());
    let ordering = |meter: &mut Meter| {
        meter.scan(smaller())?;
        compare(a, b).ok_or(Failure::NoOverload)
    };

    Ok(match call {
        Call::Equal | Call::NotEqual => {
            meter.scan(smaller())?;
            let is_equal = match (a.text(), b.text()) {
                (Some(a), Some(b)) => a == b,
                _ => equal(a, b, meter)?,
            };
            Val::Bool(is_equal == (call == Call::Equal))
        }
        Call::Less => Val::Bool(ordering(meter)? == Ordering::Less),
        Call::LessOrEqual => Val::Bool(ordering(meter)? != Ordering::Greater),
        Call::Greater => Val::Bool(ordering(meter)? == Ordering::Greater),
        Call::GreaterOrEqual => Val::Bool(ordering(meter)? != Ordering::Less),
        Call::In => Val::Bool(is_in(a, b, meter)?),
        Call::Index => {
            meter.charge(1)?;
            return index(a, b, false);
        }
        Call::OptionalIndex => {
            meter.charge(1)?;
            return index(a, b, true);
        }
        Call::Add => return add(a, b, meter),
        _ => {
            meter.charge(1)?;
            return arithmetic(call, a, b);
        }
    })
}

fn arithmetic<'a>(call: Call, a: &Val<'a>, b: &Val<'a>) -> Outcome<'a> {
    Ok(match (call, a, b) {
        (Call::Divide, Val::Int(_), Val::Int(0)) | (Call::Divide, Val::Uint(_), Val::Uint(0)) => {
            return Err(Failure::text("division by zero"));
        }
        (Call::Modulo, Val::Int(_), Val::Int(0)) | (Call::Modulo, Val::Uint(_), Val::Uint(0)) => {
            return Err(Failure::text("modulus by zero"));
        }
        (_, Val::Int(a), Val::Int(b)) => Val::Int(
            match call {
                Call::Subtract => a.checked_sub(*b),
                Call::Multiply => a.checked_mul(*b),
                Call::Divide => a.checked_div(*b),
                _ => a.checked_rem(*b),
            }
            .ok_or(INT_OVERFLOW)?,
        ),
        (_, Val::Uint(a), Val::Uint(b)) => Val::Uint(
            match call {
                Call::Subtract => a.checked_sub(*b),
                Call::Multiply => a.checked_mul(*b),
                Call::Divide => a.checked_div(*b),
                _ => a.checked_rem(*b),
            }
            .ok_or(UINT_OVERFLOW)?,
        ),
        (Call::Subtract, Val::Double(a), Val::Double(b)) => Val::Double(number::subtract(*a, *b)),
        (Call::Multiply, Val::Double(a), Val::Double(b)) => Val::Double(number::multiply(*a, *b)),
        (Call::Divide, Val::Double(a), Val::Double(b)) => Val::Double(number::divide(*a, *b)),
        (Call::Subtract, Val::Duration(a), Val::Duration(b)) => {
            Val::Duration(a.checked_sub(*b).ok_or(DURATION_OVERFLOW)?)
        }
        (Call::Subtract, Val::Timestamp(a), Val::Timestamp(b)) => Val::Duration(a.since(*b).ok_or(DURATION_OVERFLOW)?),
        (Call::Subtract, Val::Timestamp(a), Val::Duration(b)) => {
            Val::Timestamp(b.checked_neg().and_then(|b| a.plus(b)).ok_or(TIMESTAMP_OVERFLOW)?)
        }
        _ => return Err(Failure::NoOverload),
    })
}

pub(super) fn add<'a>(a: &Val<'a>, b: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    if let (Some(first), Some(second)) = (a.text(), b.text()) {
        let length = first.len() + second.len();
        meter.scan(length)?;
        meter.allocate(length)?;
        return Ok(Val::OwnedText(Rc::from([first, second].concat())));
    }

    if let (Val::Bytes(first), Val::Bytes(second)) = (a, b) {
        let length = first.len() + second.len();
        meter.scan(length)?;
        meter.allocate(length)?;
        return Ok(Val::Bytes(Arc::from([&**first, &**second].concat())));
    }

    meter.charge(1)?;
    if a.items().is_some() && b.items().is_some() {
        return concatenate(a, b, meter);
    }

    Ok(match (a, b) {
        (Val::Int(a), Val::Int(b)) => Val::Int(a.checked_add(*b).ok_or(INT_OVERFLOW)?),
        (Val::Uint(a), Val::Uint(b)) => Val::Uint(a.checked_add(*b).ok_or(UINT_OVERFLOW)?),
        (Val::Double(a), Val::Double(b)) => Val::Double(number::add(*a, *b)),
        (Val::Duration(a), Val::Duration(b)) => Val::Duration(a.checked_add(*b).ok_or(DURATION_OVERFLOW)?),
        (Val::Timestamp(time), Val::Duration(duration)) | (Val::Duration(duration), Val::Timestamp(time)) => {
            Val::Timestamp(time.plus(*duration).ok_or(TIMESTAMP_OVERFLOW)?)
        }
        _ => return Err(Failure::NoOverload),
    })
}

/// Concatenates two lists. If `a` has the `x-kubernetes-list-type` `set` or `map`, an item of `b` replaces the item of
/// `a` that is equal to it or has the same keys, instead of being appended.
fn concatenate<'a>(a: &Val<'a>, b: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    let count = a.size() + b.size();
    meter.allocate_items(count)?;
    // Charge a little for copying the items. Kubernetes charges nothing, because its new list only refers to the old
    // ones.
    meter.work(count as u64)?;

    let mut items = Vec::with_capacity(count);
    for number in 0..a.size() {
        items.extend(a.item(number).transpose()?);
    }

    let kind = match a {
        Val::Array(_, Declared { shape: Shape::List { kind, .. }, .. }) => Some(kind),
        _ => None,
    };
    let first = items.len();
    for number in 0..b.size() {
        let Some(item) = b.item(number).transpose()? else { continue };
        let mut place = None;
        if let Some(kind @ (ListType::Set | ListType::Map(_))) = kind {
            for (number, other) in items.iter().enumerate().take(first) {
                if is_same_item(kind, other, &item, meter)? {
                    place = Some(number);
                    break;
                }
            }
        }
        match place.and_then(|place| items.get_mut(place)) {
            Some(place) => *place = item,
            None => items.push(item),
        }
    }

    Ok(Val::list(items))
}

fn is_same_item(kind: &ListType, a: &Val<'_>, b: &Val<'_>, meter: &mut Meter) -> Result<bool, Failure> {
    let ListType::Map(keys) = kind else { return equal(a, b, meter) };
    let (Val::Object(a, _), Val::Object(b, _)) = (a, b) else { return Ok(false) };

    for key in keys {
        let same = match (a.get(&**key), b.get(&**key)) {
            (Some(a), Some(b)) => equal_json(a, b, meter)?,
            (a, b) => a.is_none() && b.is_none(),
        };
        if !same {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_in(value: &Val<'_>, container: &Val<'_>, meter: &mut Meter) -> Result<bool, Failure> {
    let Some(count) = container.items() else {
        meter.charge(1)?;
        return Ok(container.entry(value)?.is_some());
    };

    meter.charge(count as u64)?;
    for number in 0..count {
        if let Some(item) = container.item(number).transpose()?
            && equal(&item, value, meter)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Evaluates `container[key]`, or `container[?key]` if `optional`.
fn index<'a>(container: &Val<'a>, key: &Val<'a>, optional: bool) -> Outcome<'a> {
    if let Val::Optional(value) = container {
        return match value {
            Some(container) => match index(container, key, true)? {
                found @ Val::Optional(_) => Ok(found),
                found => Ok(Val::optional(Some(found))),
            },
            None => Ok(Val::Optional(None)),
        };
    }

    let found = if container.items().is_some() {
        let number = match key {
            Val::Int(number) => Some(*number),
            Val::Uint(number) => i64::try_from(*number).ok(),
            Val::Double(number) => number::whole(*number),
            _ => return Err(Failure::NoOverload),
        };
        let item = number.and_then(|number| usize::try_from(number).ok()).and_then(|number| container.item(number));
        item.transpose()?.ok_or_else(|| format!("index out of bounds: {}", shown(key)))
    } else {
        container.entry(key)?.ok_or_else(|| format!("no such key: {}", shown(key)))
    };

    if optional { Ok(Val::optional(found.ok())) } else { Ok(found?) }
}

/// Returns a key as error messages show it.
fn shown(key: &Val<'_>) -> String {
    match key {
        Val::Bool(value) => value.to_string(),
        Val::Int(value) => value.to_string(),
        Val::Uint(value) => value.to_string(),
        Val::Double(value) => number::text(*value),
        _ => key.text().unwrap_or_default().to_owned(),
    }
}

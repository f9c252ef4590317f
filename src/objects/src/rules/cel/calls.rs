//! Evaluates calls of CEL functions: conversions, parts of times, regular expressions, and the functions of the types
//! that Kubernetes adds.
//!
//! Those added types, such as quantities, URLs and IP addresses, are the *special* types. The functions of strings and
//! lists are in the modules `text` and `lists`.
//!
//! The `Meter` limits an evaluation. It counts the cost that Kubernetes defines, any further work, and memory.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use quilt_values::duration;
use quilt_values::quantity::{self, Quantity};

use super::evaluation::{Evaluation, Outcome};
use super::functions::Call;
use super::meter::{Failure, Meter};
use super::program::CallPattern;
use super::special::{self, Amount, Cidr, Format, Semver, Special};
use super::time::{Time, duration_part, parse_timestamp};
use super::url::Url;
use super::value::Val;
use super::{format, lists, number, search, text};

/// Calls a function. The receiver, if any, is the first argument.
pub(super) fn call<'a>(
    evaluation: &mut Evaluation<'a>,
    call: Call,
    arguments: &[Val<'a>],
    pattern: Option<&'a CallPattern>,
) -> Outcome<'a> {
    if let [Val::Special(special), rest @ ..] = arguments
        && let Special::AccessCheck(check) = &**special
        && !rest.is_empty()
    {
        return check.call(evaluation, call, rest);
    }

    let meter = &mut evaluation.meter;
    match (call, arguments) {
        (Call::EscapeKey, [key]) => {
            let key = key.text().ok_or(Failure::NoOverload)?;
            meter.scan(key.len())?;
            meter.allocate(2 * key.len())?;
            Ok(Val::OwnedText(key.replace('~', "~0").replace('/', "~1").into()))
        }
        (Call::Matches | Call::Find | Call::FindAll, _) => search(evaluation, call, arguments, pattern),
        (Call::Size, [value]) => size(value, meter),
        (Call::OptionalNone, []) => {
            meter.charge(1)?;
            Ok(Val::Optional(None))
        }
        (Call::FormatText, [format, arguments]) => {
            format::format(format.text().ok_or(Failure::NoOverload)?, arguments, meter)
        }
        (Call::IndexOf | Call::LastIndexOf, [first, ..]) if first.items().is_some() => {
            lists::call(call, arguments, meter)
        }
        (
            Call::Contains
            | Call::StartsWith
            | Call::EndsWith
            | Call::CharAt
            | Call::IndexOf
            | Call::LastIndexOf
            | Call::LowerAscii
            | Call::UpperAscii
            | Call::Replace
            | Call::Split
            | Call::Substring
            | Call::Trim
            | Call::Quote
            | Call::Join,
            _,
        ) => text::call(call, arguments, meter),
        (Call::Range, [Val::Int(count)]) => {
            let count = usize::try_from(*count).unwrap_or(0);
            meter.charge((count as u64).saturating_add(11))?;
            meter.allocate_items(count)?;
            let numbers = (0..).take(count).map(Val::Int);
            Ok(Val::list(numbers.collect()))
        }
        (
            Call::IsSorted
            | Call::Sum
            | Call::Max
            | Call::Min
            | Call::Slice
            | Call::Flatten
            | Call::Sort
            | Call::Reverse
            | Call::Distinct
            | Call::First
            | Call::Last
            | Call::SetContains
            | Call::SetEquivalent
            | Call::SetIntersects
            | Call::OptionalUnwrap,
            _,
        ) => lists::call(call, arguments, meter),
        (_, [value]) if call.is_conversion() => convert(call, value, meter),
        (
            Call::FullYear
            | Call::Month
            | Call::DayOfYear
            | Call::DayOfMonth
            | Call::Date
            | Call::DayOfWeek
            | Call::Hours
            | Call::Minutes
            | Call::Seconds
            | Call::Milliseconds,
            [time, zone @ ..],
        ) => {
            meter.charge(1)?;
            // Count extra work for a time zone, because looking it up takes longer than Kubernetes' cost suggests.
            meter.work(if zone.is_empty() { 0 } else { 100 })?;
            part(call, time, zone.first())
        }
        (_, [value, rest @ ..]) => {
            optional(call, value, meter).unwrap_or_else(|| special_call(call, value, rest, meter))
        }
        _ => Err(Failure::NoOverload),
    }
}

fn size<'a>(value: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    meter.charge(1)?;
    let size = match value.text() {
        Some(text) => {
            meter.work(text.len() as u64 / 64)?;
            text.chars().count()
        }
        None => value.size(),
    };
    Ok(Val::Int(i64::try_from(size).unwrap_or(i64::MAX)))
}

fn part<'a>(call: Call, time: &Val<'a>, zone: Option<&Val<'a>>) -> Outcome<'a> {
    match time {
        Val::Timestamp(time) => time.part(call, zone.and_then(Val::text)).map(Val::Int),
        Val::Duration(nanos) => Ok(Val::Int(duration_part(*nanos, call))),
        _ => Err(Failure::NoOverload),
    }
}

fn search<'a>(
    evaluation: &mut Evaluation<'a>,
    call: Call,
    arguments: &[Val<'a>],
    known: Option<&'a CallPattern>,
) -> Outcome<'a> {
    let [text, pattern, rest @ ..] = arguments else { return Err(Failure::NoOverload) };
    let (Some(text), Some(pattern)) = (text.text(), pattern.text()) else { return Err(Failure::NoOverload) };
    let meter = &mut evaluation.meter;
    let patterns = &mut evaluation.searches;
    let part = |(start, end): (usize, usize)| text.get(start..end).unwrap_or_default();

    if call == Call::Matches {
        let matches =
            patterns.search(text, pattern, known, meter, |pattern, scratch| pattern.is_match(text, scratch))?;
        return Ok(Val::Bool(matches));
    }

    let limit = match (call, rest) {
        (Call::Find, _) => 1,
        (_, [Val::Int(limit)]) => usize::try_from(*limit).unwrap_or(usize::MAX),
        _ => usize::MAX,
    };

    let mut found = Vec::new();
    let mut from = 0;
    // As in Go, an empty match directly after another match is skipped.
    let mut last_end = None;
    while found.len() < limit && from <= text.len() {
        let rest = text.get(from..).unwrap_or_default();
        let next =
            patterns.search(rest, pattern, known, meter, |pattern, scratch| pattern.find(text, from, scratch))?;
        let Some((start, end)) = next else { break };
        if start < end || last_end != Some(start) {
            meter.allocate_items(2)?;
            found.push(part((start, end)));
        }

        last_end = Some(end);
        let step = text.get(end..).and_then(|rest| rest.chars().next()).map_or(1, char::len_utf8);
        from = if start == end { end + step } else { end };
    }

    if call == Call::FindAll {
        return text::list(found, meter);
    }

    let first = found.first().copied().unwrap_or_default();
    meter.allocate(first.len())?;
    Ok(Val::OwnedText(Rc::from(first)))
}

impl Call {
    const fn is_conversion(self) -> bool {
        matches!(
            self,
            Self::TypeOf
                | Self::ToDyn
                | Self::ToBool
                | Self::ToBytes
                | Self::ToDouble
                | Self::ToInt
                | Self::ToUint
                | Self::ToText
                | Self::ToDuration
                | Self::ToTimestamp
        )
    }
}

fn convert<'a>(call: Call, value: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    meter.charge(1)?;
    let text = value.text();
    if let Some(text) = text
        && !matches!(call, Call::TypeOf | Call::ToDyn | Call::ToText)
    {
        meter.scan(text.len())?;
    }

    match call {
        Call::TypeOf => Ok(Val::TypeName(value.type_name())),
        Call::ToDyn => Ok(value.clone()),
        Call::ToInt => number::to_int(value),
        Call::ToUint => number::to_uint(value),
        Call::ToDouble => number::to_double(value),
        Call::ToBool => match (value, text) {
            (Val::Bool(_), _) => Ok(value.clone()),
            (_, Some("true" | "True" | "TRUE" | "t" | "T" | "1")) => Ok(Val::Bool(true)),
            (_, Some("false" | "False" | "FALSE" | "f" | "F" | "0")) => Ok(Val::Bool(false)),
            _ => Err(Failure::text("type conversion error from 'string' to 'bool'")),
        },
        Call::ToBytes => match (value, text) {
            (Val::Bytes(_), _) => Ok(value.clone()),
            (_, Some(text)) => {
                meter.allocate(text.len())?;
                Ok(Val::Bytes(Arc::from(text.as_bytes())))
            }
            _ => Err(Failure::NoOverload),
        },
        Call::ToDuration => match (value, text) {
            (Val::Duration(_), _) => Ok(value.clone()),
            (Val::Int(nanos), _) => Ok(Val::Duration(*nanos)),
            (_, Some(text)) => duration::parse(text)
                .map(Val::Duration)
                .ok_or(Failure::text("type conversion error from 'string' to 'google.protobuf.Duration'")),
            _ => Err(Failure::NoOverload),
        },
        Call::ToTimestamp => match (value, text) {
            (Val::Timestamp(_), _) => Ok(value.clone()),
            (Val::Int(seconds), _) => {
                Time::from_seconds(*seconds).map(Val::Timestamp).ok_or(Failure::text("timestamp overflow"))
            }
            (_, Some(text)) => parse_timestamp(text)
                .map(Val::Timestamp)
                .ok_or(Failure::text("type conversion error from 'string' to 'google.protobuf.Timestamp'")),
            _ => Err(Failure::NoOverload),
        },
        _ => to_text(value, meter),
    }
}

fn to_text<'a>(value: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    let shown = match value {
        Val::Text(_) | Val::OwnedText(_) => return Ok(value.clone()),
        Val::Special(special) => match &**special {
            Special::Ip(address) => address.to_string(),
            Special::Cidr(cidr) => format!("{}/{}", cidr.address, cidr.prefix),
            _ => return Err(Failure::NoOverload),
        },
        Val::Bytes(bytes) => {
            meter.scan(bytes.len())?;
            meter.allocate(2 * bytes.len())?;
            std::str::from_utf8(bytes)
                .map_err(|_| Failure::text("invalid UTF-8 in bytes, cannot convert to string"))?
                .into()
        }
        Val::Bool(_) | Val::Int(_) | Val::Uint(_) | Val::Double(_) | Val::Timestamp(_) | Val::Duration(_) => {
            let mut shown = String::new();
            format::show(value, &mut shown, meter)?;
            shown
        }
        _ => return Err(Failure::NoOverload),
    };
    Ok(Val::OwnedText(Rc::from(shown)))
}

/// Calls a function of optional values. Returns `None` for any other function.
fn optional<'a>(call: Call, value: &Val<'a>, meter: &mut Meter) -> Option<Outcome<'a>> {
    let outcome = match (call, value) {
        (Call::OptionalOf, value) => Ok(Val::optional(Some(value.clone()))),
        (Call::OptionalOfNonZero, value) => Ok(Val::optional(Some(value.clone()).filter(|value| !value.is_zero()))),
        (Call::HasValue, Val::Optional(value)) => Ok(Val::Bool(value.is_some())),
        (Call::OptionalValue, Val::Optional(Some(value))) => Ok((**value).clone()),
        (Call::OptionalValue, Val::Optional(None)) => Err(Failure::text("optional.none() dereference")),
        _ => return None,
    };
    Some(meter.charge(1).and(outcome))
}

fn special_call<'a>(call: Call, value: &Val<'a>, rest: &[Val<'a>], meter: &mut Meter) -> Outcome<'a> {
    if let Some(text) = value.text() {
        return parse(call, text, rest.first(), meter);
    }

    let Val::Special(value) = value else { return Err(Failure::NoOverload) };
    meter.charge(1)?;
    match &**value {
        Special::Quantity(quantity) => quantity_call(call, *quantity, rest),
        Special::Semver(version) => semver_call(call, version, rest),
        Special::Url(url) => url_call(call, url, meter),
        Special::Ip(address) => ip_call(call, *address),
        Special::Cidr(cidr) => cidr_call(call, *cidr, rest, meter),
        Special::AccessCheck(_) => Err(Failure::NoOverload),
        Special::Decision(decision) => decision.call(call),
        Special::Format(format) => {
            let text = rest.first().and_then(Val::text).ok_or(Failure::NoOverload)?;
            meter.charge(search::cost(text.len(), format.pattern_length()))?;
            let errors = format.errors(text);
            if errors.is_empty() {
                return Ok(Val::Optional(None));
            }
            Ok(Val::optional(Some(text::list(errors.iter().map(String::as_str).collect(), meter)?)))
        }
    }
}

/// Parses a string as a special type, or returns whether it is valid as one.
fn parse<'a>(call: Call, text: &str, option: Option<&Val<'a>>, meter: &mut Meter) -> Outcome<'a> {
    meter.scan(text.len())?;
    meter.charge(1)?;
    // Charge an upper estimate of the memory: a parsed value is not much larger than its text.
    meter.allocate(4 * text.len() + 64)?;

    let semver = || match option {
        Some(Val::Bool(true)) => Semver::parse_tolerant(text),
        _ => Semver::parse(text),
    };
    let quantity = || Amount::parse(text);

    Ok(match call {
        Call::ToQuantity => Val::from(Special::Quantity(quantity().map_err(|error| error.to_string())?)),
        Call::IsQuantity => Val::Bool(quantity().is_ok()),
        Call::ToSemver => Val::from(Special::Semver(semver().map_err(Failure::text)?)),
        Call::IsSemver => Val::Bool(semver().is_ok()),
        Call::ToUrl => {
            let url = Url::parse(text);
            Val::from(Special::Url(
                url.map_err(|error| format!("URL parse error during conversion from string: {error}"))?,
            ))
        }
        Call::IsUrl => Val::Bool(Url::parse(text).is_ok()),
        Call::ToIp => Val::from(Special::Ip(special::parse_ip(text)?)),
        Call::IsIp => Val::Bool(special::parse_ip(text).is_ok()),
        Call::IsCanonicalIp => Val::Bool(special::parse_ip(text)?.to_string() == text),
        Call::ToCidr => Val::from(Special::Cidr(Cidr::parse(text)?)),
        Call::IsCidr => Val::Bool(Cidr::parse(text).is_ok()),
        Call::NamedFormat => Val::optional(Format::named(text).map(|format| Val::from(Special::Format(format)))),
        _ => return Err(Failure::NoOverload),
    })
}

fn order<'a>(call: Call, order: std::cmp::Ordering) -> Outcome<'a> {
    Ok(match call {
        Call::IsGreaterThan => Val::Bool(order.is_gt()),
        Call::IsLessThan => Val::Bool(order.is_lt()),
        Call::CompareTo => Val::Int(order as i64),
        _ => return Err(Failure::NoOverload),
    })
}

fn quantity_call<'a>(call: Call, amount: Amount, rest: &[Val<'a>]) -> Outcome<'a> {
    let other = match rest {
        [Val::Special(other)] => match &**other {
            Special::Quantity(other) => Some(*other),
            _ => None,
        },
        [Val::Int(number)] => {
            Some(Amount { quantity: Quantity::whole(*number, quantity::Format::DecimalExponent), is_integer: true })
        }
        _ => None,
    };

    let Amount { quantity, is_integer } = amount;
    Ok(match (call, other) {
        (Call::Sign, _) => Val::Int(quantity.nano().signum() as i64),
        (Call::IsInteger, _) => Val::Bool(amount.integer().is_some()),
        (Call::AsInteger, _) => Val::Int(amount.integer().ok_or(Failure::text("cannot convert value to integer"))?),
        // Convert through decimal text, because parsing rounds correctly, while dividing by 10^9 might not.
        (Call::AsApproximateFloat, _) => {
            Val::Double(format!("{}e-9", quantity.nano()).parse().map_err(|_| Failure::NoOverload)?)
        }
        (Call::AddQuantity | Call::SubtractQuantity, Some(other)) => {
            let combine = if call == Call::AddQuantity { Quantity::plus } else { Quantity::minus };
            let is_integer = is_integer && other.is_integer;
            Special::Quantity(Amount { quantity: combine(quantity, other.quantity), is_integer }).into()
        }
        (_, Some(other)) => return order(call, quantity.cmp(&other.quantity)),
        _ => return Err(Failure::NoOverload),
    })
}

fn semver_call<'a>(call: Call, version: &Semver, rest: &[Val<'a>]) -> Outcome<'a> {
    let [major, minor, patch] = version.numbers;
    let number = match call {
        Call::Major => major,
        Call::Minor => minor,
        Call::Patch => patch,
        _ => {
            let [Val::Special(other)] = rest else { return Err(Failure::NoOverload) };
            let Special::Semver(other) = &**other else { return Err(Failure::NoOverload) };
            return order(call, version.cmp(other));
        }
    };
    Ok(Val::Int(i64::try_from(number).unwrap_or(i64::MAX)))
}

fn url_call<'a>(call: Call, url: &Url, meter: &mut Meter) -> Outcome<'a> {
    let text = match call {
        Call::Scheme => &url.scheme,
        Call::Host => &url.host,
        Call::Hostname => url.hostname(),
        Call::Port => url.port(),
        Call::EscapedPath => &url.path,
        Call::Query => return query(url, meter),
        _ => return Err(Failure::NoOverload),
    };
    meter.allocate(text.len())?;
    Ok(Val::OwnedText(Rc::from(text)))
}

/// Returns the query parameters of a URL as a map from each name to a list of values.
fn query<'a>(url: &Url, meter: &mut Meter) -> Outcome<'a> {
    meter.scan(url.query.len())?;
    meter.allocate(64 * url.query.len())?;

    let mut parameters = url.parameters();
    parameters.sort_by(|(a, _), (b, _)| a.cmp(b));
    let entries = parameters.chunk_by(|(a, _), (b, _)| a == b).filter_map(|group| {
        let (name, _) = group.first()?;
        let values = group.iter().map(|(_, value)| Val::OwnedText(Rc::from(value.as_str())));
        Some((Val::OwnedText(Rc::from(name.as_str())), Val::list(values.collect())))
    });
    Ok(Val::Map(Rc::new(entries.collect())))
}

fn ip_call<'a>(call: Call, address: IpAddr) -> Outcome<'a> {
    Ok(Val::Bool(match call {
        Call::Family => return Ok(Val::Int(if address.is_ipv4() { 4 } else { 6 })),
        Call::IsUnspecified => address.is_unspecified(),
        Call::IsLoopback => address.is_loopback(),
        Call::IsLinkLocalMulticast => special::is_link_local_multicast(address),
        Call::IsLinkLocalUnicast => special::is_link_local_unicast(address),
        Call::IsGlobalUnicast => special::is_global_unicast(address),
        _ => return Err(Failure::NoOverload),
    }))
}

fn cidr_call<'a>(call: Call, cidr: Cidr, rest: &[Val<'a>], meter: &mut Meter) -> Outcome<'a> {
    let other = rest.first();
    let text = other.and_then(Val::text);
    meter.scan(text.map_or(0, str::len))?;
    let special = match other {
        Some(Val::Special(other)) => Some(&**other),
        _ => None,
    };

    Ok(match (call, special, text) {
        (Call::ToIp, ..) => Val::from(Special::Ip(cidr.address)),
        (Call::PrefixLength, ..) => Val::Int(cidr.prefix.into()),
        (Call::Masked, ..) => Val::from(Special::Cidr(cidr.masked())),
        (Call::ContainsIp, Some(Special::Ip(address)), _) => Val::Bool(cidr.contains(*address)),
        (Call::ContainsIp, _, Some(text)) => Val::Bool(cidr.contains(special::parse_ip(text)?)),
        (Call::ContainsCidr, Some(Special::Cidr(other)), _) => Val::Bool(cidr.contains_cidr(*other)),
        (Call::ContainsCidr, _, Some(text)) => Val::Bool(cidr.contains_cidr(Cidr::parse(text)?)),
        _ => return Err(Failure::NoOverload),
    })
}

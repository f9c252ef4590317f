//! The CEL functions of strings. Positions count characters, as in Kubernetes.

use std::rc::Rc;

use super::evaluation::Outcome;
use super::functions::Call;
use super::meter::{Failure, Meter};
use super::value::Val;

fn new_text<'a>(text: &str, meter: &mut Meter) -> Outcome<'a> {
    meter.allocate(text.len())?;
    Ok(Val::OwnedText(Rc::from(text)))
}

pub(super) fn list<'a>(parts: Vec<&str>, meter: &mut Meter) -> Outcome<'a> {
    meter.allocate_items(parts.len())?;
    let parts: Result<Vec<_>, _> = parts.into_iter().map(|part| new_text(part, meter)).collect();
    Ok(Val::list(parts?))
}

pub(super) fn call<'a>(call: Call, arguments: &[Val<'a>], meter: &mut Meter) -> Outcome<'a> {
    let [first, rest @ ..] = arguments else { return Err(Failure::NoOverload) };
    if call == Call::Join {
        return join(first, rest.first(), meter);
    }

    let text = first.text().ok_or(Failure::NoOverload)?;
    let second = rest.first().and_then(Val::text);
    match (call, rest, second) {
        (Call::Contains, _, Some(part)) => {
            meter.charge((text.len() as u64).div_ceil(10).saturating_mul((part.len() as u64).div_ceil(10)))?;
            // Charges for the call itself: an empty `part` costs nothing above.
            meter.charge(1)?;
            Ok(Val::Bool(text.contains(part)))
        }
        (Call::StartsWith | Call::EndsWith, _, Some(part)) => {
            meter.scan(text.len())?;
            Ok(Val::Bool(if call == Call::StartsWith { text.starts_with(part) } else { text.ends_with(part) }))
        }
        (Call::CharAt, [Val::Int(at)], _) => {
            meter.charge(1)?;
            meter.work(text.len() as u64 / 16)?;
            let at = character(text, *at)?;
            new_text(text.get(at..).and_then(|rest| rest.get(..rest.chars().next()?.len_utf8())).unwrap_or(""), meter)
        }
        (Call::IndexOf | Call::LastIndexOf, [_, from @ ..], Some(part)) => {
            meter.scan(text.len())?;
            meter.charge(1)?;
            let from = match from {
                [Val::Int(from)] => Some(*from),
                _ => None,
            };
            position(call, text, part, from).map(Val::Int)
        }
        (Call::LowerAscii, ..) => {
            meter.scan(text.len())?;
            new_text(&text.to_ascii_lowercase(), meter)
        }
        (Call::UpperAscii, ..) => {
            meter.scan(text.len())?;
            new_text(&text.to_ascii_uppercase(), meter)
        }
        (Call::Trim, ..) => {
            meter.scan(text.len())?;
            new_text(text.trim(), meter)
        }
        (Call::Replace, [_, with, limit @ ..], Some(old)) => {
            replace(text, old, with.text().ok_or(Failure::NoOverload)?, limit.first(), meter)
        }
        (Call::Split, [_, limit @ ..], Some(separator)) => split(text, separator, limit.first(), meter),
        (Call::Substring, [Val::Int(start), end @ ..], _) => {
            meter.scan(text.len())?;
            let end = match end {
                [Val::Int(end)] if start > end => {
                    return Err(format!("invalid substring range. start: {start}, end: {end}").into());
                }
                [Val::Int(end)] => character(text, *end)?,
                _ => text.len(),
            };
            new_text(text.get(character(text, *start)?..end).unwrap_or_default(), meter)
        }
        (Call::Quote, ..) => {
            meter.scan(text.len())?;
            meter.allocate(text.len().saturating_mul(2))?;
            new_text(&quote(text), meter)
        }
        _ => Err(Failure::NoOverload),
    }
}

/// Returns the byte position of the character with the index `number`. The end of the text is valid too.
fn character(text: &str, number: i64) -> Result<usize, Failure> {
    let wrong = || Failure::from(format!("index out of range: {number}"));
    let position = usize::try_from(number).map_err(|_| wrong())?;
    if text.is_ascii() {
        return if position <= text.len() { Ok(position) } else { Err(wrong()) };
    }

    let mut places = text.char_indices().map(|(at, _)| at).chain(Some(text.len()));
    places.nth(position).ok_or_else(wrong)
}

fn position(call: Call, text: &str, part: &str, from: Option<i64>) -> Result<i64, Failure> {
    let count = |text: &str| i64::try_from(text.chars().count()).unwrap_or(i64::MAX);
    let length = count(text);
    if let Some(from) = from.filter(|from| *from < 0) {
        return Err(format!("index out of range: {from}").into());
    }

    if part.is_empty() {
        let default = if call == Call::IndexOf { 0 } else { length };
        return Ok(from.unwrap_or(default).min(length));
    }
    if from.is_some_and(|from| from >= length) {
        return Ok(-1);
    }

    let found = if call == Call::IndexOf {
        let start = character(text, from.unwrap_or(0))?;
        text.get(start..).and_then(|rest| rest.find(part)).map(|at| start + at)
    } else {
        // The match must not begin after `from`.
        let last = character(text, from.map_or(length, |from| from.saturating_add(count(part)).min(length)))?;
        text.get(..last).and_then(|rest| rest.rfind(part))
    };
    Ok(found.and_then(|at| text.get(..at)).map_or(-1, count))
}

/// The maximum number of replacements or parts. `None` if there is no limit.
fn limit(value: Option<&Val<'_>>) -> Result<Option<usize>, Failure> {
    match value {
        None => Ok(None),
        Some(Val::Int(number)) => Ok(usize::try_from(*number).ok()),
        Some(_) => Err(Failure::NoOverload),
    }
}

fn replace<'a>(text: &str, old: &str, with: &str, count: Option<&Val<'_>>, meter: &mut Meter) -> Outcome<'a> {
    meter.charge((2 * text.len() as u64).div_ceil(10))?;
    let count = limit(count)?.unwrap_or(usize::MAX);

    // Calculates the size of the result first: it may be much longer than the text.
    let found = text.matches(old).take(count).count();
    let length = text.len() - found * old.len() + found.saturating_mul(with.len());
    meter.allocate(length)?;
    meter.work(length as u64 / 64)?;
    Ok(Val::OwnedText(Rc::from(text.replacen(old, with, count))))
}

fn split<'a>(text: &str, separator: &str, count: Option<&Val<'_>>, meter: &mut Meter) -> Outcome<'a> {
    meter.charge((2 * text.len() as u64).div_ceil(10))?;
    let count = limit(count)?.unwrap_or(usize::MAX);

    if separator.is_empty() {
        // An empty separator makes each character a part. If `count` limits the parts, the last one has the rest of the
        // text.
        let mut parts = Vec::new();
        let mut rest = text;
        while parts.len() < count
            && let Some(first) = rest.chars().next()
        {
            let length = if parts.len() + 1 == count { rest.len() } else { first.len_utf8() };
            meter.allocate_items(2)?;
            let (part, after) = rest.split_at(length);
            parts.push(part);
            rest = after;
        }
        return list(parts, meter);
    }

    meter.allocate_items(text.matches(separator).take(count).count())?;
    list(text.splitn(count, separator).collect(), meter)
}

fn join<'a>(parts: &Val<'a>, separator: Option<&Val<'a>>, meter: &mut Meter) -> Outcome<'a> {
    let count = parts.items().ok_or(Failure::NoOverload)?;
    let separator = match separator {
        Some(separator) => separator.text().ok_or(Failure::NoOverload)?,
        None => "",
    };

    let mut joined = String::new();
    for number in 0..count {
        let Some(part) = parts.item(number).transpose()? else { break };
        let part = part.text().ok_or(Failure::text("join: invalid input"))?;
        let separator = if number > 0 { separator } else { "" };
        let length = separator.len() + part.len();
        meter.work(2 * length as u64 + 1)?;
        meter.allocate(2 * length)?;
        joined.extend([separator, part]);
    }

    meter.charge(1)?;
    new_text(&joined, meter)
}

fn quote(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for character in text.chars() {
        let escape = match character {
            '\u{7}' => 'a',
            '\u{8}' => 'b',
            '\u{c}' => 'f',
            '\n' => 'n',
            '\r' => 'r',
            '\t' => 't',
            '\u{b}' => 'v',
            '\\' | '"' => character,
            _ => {
                quoted.push(character);
                continue;
            }
        };
        quoted.extend(['\\', escape]);
    }
    quoted.push('"');
    quoted
}

//! The CEL function `string.format([...])`, and the conversion of values to text.

use std::fmt::Write as _;
use std::rc::Rc;

use quilt_values::duration;

use super::evaluation::Outcome;
use super::meter::{Failure, Meter};
use super::number;
use super::value::Val;

const PRECISION_MAX: usize = 100;

pub(super) fn format<'a>(format: &str, arguments: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    meter.scan(format.len())?;

    let mut out = String::new();
    let mut number = 0;
    let mut rest = format;
    while let Some((before, after)) = rest.split_once('%') {
        meter.allocate(2 * before.len())?;
        out.push_str(before);

        if let Some(after) = after.strip_prefix('%') {
            out.push('%');
            rest = after;
            continue;
        }

        let (precision, after) = precision(after)?;
        let clause = after.chars().next().ok_or(Failure::text("unexpected end of string"))?;
        rest = after.get(clause.len_utf8()..).unwrap_or_default();

        let value = arguments.item(number).ok_or_else(|| Failure::from(format!("index {number} out of range")))??;
        number += 1;
        clause_text(clause, precision, &value, &mut out, meter)?;
    }

    meter.allocate(2 * rest.len() + out.len())?;
    out.push_str(rest);
    Ok(Val::OwnedText(Rc::from(out)))
}

/// Parses the precision of a clause such as `%.3f`, and returns it with the text after it. The default is 6.
fn precision(text: &str) -> Result<(usize, &str), Failure> {
    let Some(digits) = text.strip_prefix('.') else { return Ok((6, text)) };
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    let (digits, rest) = digits.split_at(end);
    match digits.parse() {
        Ok(precision) if precision <= PRECISION_MAX => Ok((precision, rest)),
        _ => Err(Failure::text("could not find precision specifier")),
    }
}

fn clause_text(
    clause: char,
    precision: usize,
    value: &Val<'_>,
    out: &mut String,
    meter: &mut Meter,
) -> Result<(), Failure> {
    // Charge 512 bytes of memory, which is enough for any formatted number, whatever its precision.
    meter.allocate(512)?;

    let wrong = || Failure::from(format!("error during formatting: type {} is not for %{clause}", value.type_name()));
    let _ = match (clause, value) {
        ('s', _) => return show(value, out, meter),
        ('d', Val::Int(number)) => write!(out, "{number}"),
        ('d', Val::Uint(number)) => write!(out, "{number}"),
        ('f', Val::Double(_) | Val::Int(_) | Val::Uint(_)) => {
            let Val::Double(number) = number::to_double(value)? else { return Err(wrong()) };
            write!(out, "{number:.precision$}")
        }
        ('e', Val::Double(_) | Val::Int(_) | Val::Uint(_)) => {
            let Val::Double(number) = number::to_double(value)? else { return Err(wrong()) };
            let text = format!("{number:.precision$e}");
            let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
            let sign = if exponent.starts_with('-') { '-' } else { '+' };
            write!(out, "{digits}e{sign}{:0>2}", exponent.trim_start_matches('-'))
        }
        ('b', Val::Int(number)) => write!(out, "{}{:b}", minus(*number), number.unsigned_abs()),
        ('b', Val::Uint(number)) => write!(out, "{number:b}"),
        ('b', Val::Bool(value)) => write!(out, "{}", u8::from(*value)),
        ('o', Val::Int(number)) => write!(out, "{}{:o}", minus(*number), number.unsigned_abs()),
        ('o', Val::Uint(number)) => write!(out, "{number:o}"),
        ('x', Val::Int(number)) => write!(out, "{}{:x}", minus(*number), number.unsigned_abs()),
        ('x', Val::Uint(number)) => write!(out, "{number:x}"),
        ('X', Val::Int(number)) => write!(out, "{}{:X}", minus(*number), number.unsigned_abs()),
        ('X', Val::Uint(number)) => write!(out, "{number:X}"),
        ('x' | 'X', value) => {
            let bytes = match value {
                Val::Bytes(bytes) => &**bytes,
                value => value.text().ok_or_else(wrong)?.as_bytes(),
            };

            meter.scan(bytes.len())?;
            meter.allocate(4 * bytes.len())?;
            for byte in bytes {
                let _ = if clause == 'x' { write!(out, "{byte:02x}") } else { write!(out, "{byte:02X}") };
            }
            Ok(())
        }
        ('d' | 'f' | 'e' | 'b' | 'o', _) => return Err(wrong()),
        _ => return Err(format!("could not parse formatting clause: unrecognized formatting clause {clause:?}").into()),
    };
    Ok(())
}

const fn minus(number: i64) -> &'static str {
    if number < 0 { "-" } else { "" }
}

/// Appends a value as `%s` formats it.
pub(super) fn show(value: &Val<'_>, out: &mut String, meter: &mut Meter) -> Result<(), Failure> {
    meter.work(value.size() as u64 + 1)?;
    let mut push = |text: &str| {
        meter.allocate(2 * text.len())?;
        out.push_str(text);
        Ok(())
    };

    if let Some(text) = value.text() {
        return push(text);
    }
    if let Some(ty) = value.as_type() {
        return push(ty);
    }

    match value {
        Val::Null => push("null"),
        Val::Bool(value) => push(&value.to_string()),
        Val::Int(value) => push(&value.to_string()),
        Val::Uint(value) => push(&value.to_string()),
        Val::Double(value) => push(&number::text(*value)),
        Val::Bytes(bytes) => push(&String::from_utf8_lossy(bytes)),
        Val::Timestamp(time) => push(&time.text()),
        Val::Duration(nanos) => push(&duration::format_seconds(*nanos)),
        Val::Array(..) | Val::List(_) => {
            push("[")?;
            for number in 0..value.size() {
                if number > 0 {
                    out.push_str(", ");
                }
                if let Some(item) = value.item(number).transpose()? {
                    show_literal(&item, out, meter)?;
                }
            }
            out.push(']');
            Ok(())
        }
        Val::Object(..) | Val::Map(_) => {
            push("{")?;
            for (number, key) in value.keys().unwrap_or_default().into_iter().enumerate() {
                if number > 0 {
                    out.push_str(", ");
                }
                show_literal(&key, out, meter)?;
                out.push(':');
                if let Some(value) = value.entry(&key)? {
                    show_literal(&value, out, meter)?;
                }
            }
            out.push('}');
            Ok(())
        }
        other => Err(format!("no formatting function for {}", other.type_name()).into()),
    }
}

/// Appends an item of a list, or a key or value of a map, as it would be written in an expression.
fn show_literal(value: &Val<'_>, out: &mut String, meter: &mut Meter) -> Result<(), Failure> {
    let (before, after) = match value {
        Val::Text(_) | Val::OwnedText(_) => ("", ""),
        Val::Bytes(_) => ("b", ""),
        Val::Timestamp(_) => ("timestamp(", ")"),
        Val::Duration(_) => ("duration(", ")"),
        Val::Double(_) => return clause_text('f', 6, value, out, meter),
        _ => return show(value, out, meter),
    };

    let mut plain = String::new();
    show(value, &mut plain, meter)?;
    let quoted = serde_json::Value::from(plain).to_string();
    meter.allocate(2 * quoted.len())?;
    out.extend([before, &quoted, after]);
    Ok(())
}

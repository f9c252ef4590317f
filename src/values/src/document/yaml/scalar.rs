//! Determines the type of a scalar, by the rules of YAML 1.1 as Kubernetes' own parser applies them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Number, Value};
use serde_saphyr::granit_parser::{ScalarStyle, Tag};

/// Returns the value of a scalar, or the reason why it is invalid.
pub(super) fn value(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, String> {
    let Some(tag) = tag else {
        return if style.is_plain() { parse_plain(text) } else { Ok(text.into()) };
    };

    if tag.suffix_in_namespace("tag:yaml.org,2002:").as_deref() == Some("binary") {
        let packed: String = text.split_whitespace().collect();
        let bytes = STANDARD.decode(packed).map_err(|_| "the value of !!binary is not base64")?;
        return String::from_utf8(bytes).map(Value::String).map_err(|_| "the value of !!binary is not text".into());
    }

    let wanted = tag.core_suffix().unwrap_or("str");
    let found = if wanted == "str" { Value::String(text.to_owned()) } else { parse_plain(text)? };
    let fits = match wanted {
        "null" => found.is_null(),
        "bool" => found.is_boolean(),
        "int" => found.is_i64() || found.is_u64(),
        "float" => found.is_number(),
        _ => found.is_string(),
    };
    if fits { Ok(found) } else { Err(format!("{text:?} is not a value of type !!{wanted}")) }
}

fn parse_plain(text: &str) -> Result<Value, String> {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Ok(Value::Null),
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Ok(true.into()),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Ok(false.into()),
        ".nan" | ".NaN" | ".NAN" | ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" | "-.inf" | "-.Inf"
        | "-.INF" => Err(format!("{text} has no equivalent in JSON: quote it if it is text")),
        _ if text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) => {
            Ok(number(&text.replace('_', "")).map_or_else(|| text.into(), Value::Number))
        }
        _ => Ok(text.into()),
    }
}

fn number(text: &str) -> Option<Number> {
    integer(text).or_else(|| float(text))
}

/// Parses an integer. A leading zero means octal, as in file modes.
fn integer(text: &str) -> Option<Number> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, digits.get(2..)?),
        [b'0', b'o' | b'O', ..] => (8, digits.get(2..)?),
        [b'0', b'b' | b'B', ..] => (2, digits.get(2..)?),
        [b'0', _, ..] => (8, digits.get(1..)?),
        _ => (10, digits),
    };
    if !digits.starts_with(|c: char| c.is_digit(radix)) {
        return None; // `from_str_radix` would accept a second sign
    }

    if let Ok(number) = i64::from_str_radix(&format!("{sign}{digits}"), radix) {
        return Some(number.into());
    }
    if !sign.is_empty() {
        return None;
    }
    u64::from_str_radix(digits, radix).ok().map(Number::from)
}

/// Parses a float. A whole number becomes a JSON integer, so that `1e3` is valid for an integer field.
fn float(text: &str) -> Option<Number> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));

    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let exponent = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    if !digits(whole) || !digits(fraction) || !digits(exponent) || exponent.is_empty() {
        return None;
    }
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    let number: f64 = text.parse().ok()?;
    number.to_string().parse::<i64>().map(Number::from).ok().or_else(|| Number::from_f64(number))
}

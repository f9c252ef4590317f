//! Writes YAML that parsers of YAML 1.1 and of YAML 1.2 read as the same value, in the layout of kubectl.

use std::borrow::Cow;

use serde_json::{Map, Number, Value};

/// Parsers look at most 1,024 characters ahead for the colon after a key.
const KEY_BYTES_MAX: usize = 1_000;

/// The words that YAML 1.1 may read as a boolean or null, compared without regard to case.
const WORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Formats one document. It ends with exactly one line break, and has no space before that.
#[must_use]
pub fn document(value: &Value) -> String {
    let mut out = String::new();
    write_value(&mut out, value, 0);
    out
}

/// Formats text for one line: unquoted if no parser can take it for something else, otherwise quoted.
#[must_use]
pub fn text(text: &str) -> Cow<'_, str> {
    if is_plain(text) {
        return text.into();
    }

    let mut quoted = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' | '\n' | '\r' | '\t' => quoted.extend(letter.escape_default()),
            _ if is_printable(letter) => quoted.push(letter),
            _ => quoted.extend(format!("\\u{:04X}", u32::from(letter)).chars()),
        }
    }
    quoted.push('"');

    quoted.into()
}

/// Appends a value to the current line, and ends the value's last line. Further keys or items begin at column `indent`.
fn write_value(out: &mut String, value: &Value, indent: usize) {
    match value {
        Value::Object(map) if !map.is_empty() => write_members(out, map, indent),
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                begin_line(out, indent);
                out.push_str("- ");
                write_value(out, item, indent + 2);
            }
        }
        Value::String(lines) if is_block(lines) => {
            out.push_str(if lines.ends_with('\n') { "|\n" } else { "|-\n" });
            for line in lines.lines() {
                begin_line(out, if line.is_empty() { 0 } else { indent.max(2) });
                out.extend([line, "\n"]);
            }
        }
        Value::String(line) => out.extend([&*text(line), "\n"]),
        Value::Number(value) => out.extend([number(value).as_str(), "\n"]),
        _ => out.extend([value.to_string().as_str(), "\n"]),
    }
}

fn write_members(out: &mut String, map: &Map<String, Value>, indent: usize) {
    for (key, value) in map {
        begin_line(out, indent);
        let key = text(key);
        if key.len() > KEY_BYTES_MAX {
            out.extend(["? ", &*key, "\n"]);
            begin_line(out, indent);
        } else {
            out.push_str(&key);
        }

        let (colon, indent) = match value {
            Value::Object(map) if !map.is_empty() => (":\n", indent + 2),
            Value::Array(items) if !items.is_empty() => (":\n", indent),
            _ => (": ", indent + 2),
        };
        out.push_str(colon);
        write_value(out, value, indent);
    }
}

/// Indents, unless the line has begun with the dash of an item.
fn begin_line(out: &mut String, indent: usize) {
    if out.ends_with('\n') {
        out.extend(std::iter::repeat_n(' ', indent));
    }
}

/// Formats a number. In YAML 1.1, a number with an exponent needs a decimal point and a signed exponent.
fn number(number: &Number) -> String {
    let text = number.to_string();
    let Some((digits, exponent)) = text.split_once('e') else { return text };
    let point = if digits.contains('.') { "" } else { ".0" };
    let sign = if exponent.starts_with(['+', '-']) { "" } else { "+" };
    format!("{digits}{point}e{sign}{exponent}")
}

/// Whether a character can be written as it is. YAML 1.1 takes some spaces of Unicode for line breaks.
fn is_printable(letter: char) -> bool {
    let is_special =
        letter.is_control() || letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{fffe}' | '\u{ffff}');
    letter == ' ' || !is_special
}

/// Whether text can be written as a block scalar (`|`). Parsers disagree about white space at the ends of a block, and
/// editors and shells remove such white space.
fn is_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with(char::is_whitespace)
        && !text.strip_suffix('\n').unwrap_or(text).ends_with(char::is_whitespace)
        && text.chars().all(|letter| is_printable(letter) || matches!(letter, '\n' | '\t'))
}

fn is_plain(text: &str) -> bool {
    let has_syntax = text.starts_with(|first| "?:,[]{}#&*!|>'\"%@`~=< ".contains(first))
        || ["- ", "---", "...", "//", "/*"].iter().any(|start| text.starts_with(start))
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #");

    !matches!(text, "" | "-")
        && !has_syntax
        && text.chars().all(is_printable)
        && !WORDS.iter().any(|word| word.eq_ignore_ascii_case(text))
        && !may_be_number_or_date(text)
}

/// Whether a parser may read `text` as a number or a date, like `1_000`, `0x1F`, `12:30` and `2026-01-08`, but unlike
/// `1Gi` and `10.0.0.1`.
fn may_be_number_or_date(text: &str) -> bool {
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '.' | '_')) {
        return false;
    }

    let text = text.replace('_', "").to_ascii_lowercase();
    let has_only_digits = |text: &str, others: &str| text.chars().all(|c| c.is_ascii_digit() || others.contains(c));
    text.parse::<f64>().is_ok()
        || ["0x", "0o", "0b", ".inf", ".nan"].iter().any(|start| text.starts_with(start))
        || (has_only_digits(&text, ":,.") && text.matches('.').count() <= 1)
        || text.split_once('-').is_some_and(|(year, _)| year.len() == 4 && has_only_digits(year, ""))
}

#[cfg(test)]
mod tests {
    use quilt_test_support::Rng;
    use serde_json::json;

    use super::*;
    use crate::document;

    /// Each row is a value and the YAML that is written for it. kubectl's parser reads that YAML back as the value.
    #[test]
    fn text_is_quoted_where_parsers_differ() {
        for (value, written) in [
            (json!("\ta\nb\n"), r#""\ta\nb\n""#),
            (json!(" a\nb"), r#"" a\nb""#),
            (json!("a\n\n"), r#""a\n\n""#),
            (json!("a\n\n\tb\n"), "|\n  a\n\n  \tb"),
            (json!("a\u{85}b\u{2028}\u{7f}\u{feff}é"), r#""a\u0085b\u2028\u007F\uFEFFé""#),
            (
                json!(["Y", "oFF", "=", "<<", "1_0", "12:30"]),
                "- \"Y\"\n- \"oFF\"\n- \"=\"\n- \"<<\"\n- \"1_0\"\n- \"12:30\"",
            ),
            (json!(["2026-01-08T10:00:00Z", "0o7", "-.inf"]), "- \"2026-01-08T10:00:00Z\"\n- \"0o7\"\n- \"-.inf\""),
            (json!(["1Gi", "10.0.0.1", "--a=b", "a:1"]), "- 1Gi\n- 10.0.0.1\n- --a=b\n- a:1"),
            (json!([1e300, 1.5e-9, u64::MAX]), "- 1.0e+300\n- 1.5e-9\n- 18446744073709551615"),
            (
                json!({"a": [{"b": {}, "c": [[1, null]]}], "on": {"1": []}}),
                "a:\n- b: {}\n  c:\n  - - 1\n    - null\n\"on\":\n  \"1\": []",
            ),
        ] {
            assert_eq!(document(&value), format!("{written}\n"));
        }
    }

    fn any_text(rng: &mut Rng) -> String {
        const PIECES: &str = "a¦e¦0¦1¦7¦ ¦  ¦\t¦\n¦\n¦\n¦\r¦-¦+¦.¦_¦:¦,¦#¦?¦|¦>¦'¦\"¦\\¦[¦}¦&¦*¦!¦%¦@¦~¦=¦<<¦---¦...¦```¦0x¦no¦Null¦.inf¦\
                              2026-01-08¦//¦é¦\0¦\u{1b}¦\u{7f}¦\u{85}¦\u{a0}¦\u{2028}¦\u{feff}¦\u{ffff}¦\u{1f600}";
        let pieces: Vec<&str> = PIECES.split('¦').collect();
        let text: String = (0..rng.below(6)).map(|_| *rng.one(&pieces)).collect();
        if rng.percent(1) { text.repeat(400) } else { text }
    }

    fn any_value(rng: &mut Rng, depth: u32) -> Value {
        match rng.below(if depth == 0 { 6 } else { 10 }) {
            0 => rng.one(&[json!(null), json!(true), json!(i64::MIN), json!(u64::MAX), json!(0)]).clone(),
            // Use only floats that are fractional or too large for an integer, because other floats are read back as
            // integers.
            1 => Some(f64::from_bits(rng.draw())).filter(|n| n.fract().abs() > 0.0 || n.abs() > 1e20).into(),
            2..6 => any_text(rng).into(),
            6 | 7 => (0..rng.below(4)).map(|_| any_value(rng, depth - 1)).collect(),
            _ => (0..rng.below(4)).map(|_| (any_text(rng), any_value(rng, depth - 1))).collect(),
        }
    }

    #[test]
    fn what_is_written_is_read_back_equal() {
        for seed in 0..5_000 {
            let rng = &mut Rng::new(seed);
            let value = json!({any_text(rng): any_value(rng, 4)});

            let written = document(&value);
            assert_eq!(written.trim_end().len() + 1, written.len(), "{written:?}");
            let read = document::yaml(written.as_bytes()).map(|parsed| parsed.value).map_err(|error| error.to_string());
            assert_eq!(read, Ok(value), "seed {seed}: {written:?}");
        }
    }
}

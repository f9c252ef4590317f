//! Translates regular expressions from Go's syntax to that of the `regex` crate.
//!
//! The two differ in details: in Go, `\d`, `\w`, `\s` and `\b` are ASCII, `{` is a plain character unless it begins a
//! repetition, and classes have no operators. So the translation writes literal characters as code points, such as
//! `\x{2E}`.

use std::fmt::Write as _;
use std::str::Chars;

const REPEAT_MAX: u32 = 1000;

/// The element before a repetition operator.
#[derive(Clone, Copy, PartialEq)]
enum Preceding<'a> {
    /// Nothing that can be repeated.
    None,
    Expression,
    /// A repetition such as `a*`. Holds the pattern from that operator to its end, for the error message if another
    /// repetition operator follows.
    Repetition(&'a str),
}

/// Translates `pattern`, or returns the error that Go would report.
pub(crate) fn translate(pattern: &str) -> Result<String, String> {
    let mut out = String::with_capacity(pattern.len() * 2);
    let mut depth = 0_usize;
    let mut last = Preceding::None;
    let mut rest = pattern;

    while let Some(next) = rest.chars().next() {
        let here = rest;
        let after = rest.strip_prefix(next).unwrap_or_default();
        let mut now = Preceding::Expression;
        rest = after;

        match next {
            '(' if after.starts_with('?') => {
                let (group, tail) = group(here)?;
                rest = tail;
                out.push_str(&group);
                depth += usize::from(!group.ends_with(')'));
                now = Preceding::None;
            }
            '(' => {
                depth += 1;
                out.push_str("(?:");
                now = Preceding::None;
            }
            ')' => {
                depth = depth.checked_sub(1).ok_or_else(|| error("unexpected )", pattern))?;
                out.push(')');
            }
            '|' => {
                out.push('|');
                now = Preceding::None;
            }
            '^' | '$' | '.' => out.push(next),
            '[' => rest = class(here, &mut out)?,
            '*' | '+' | '?' => {
                out.push(next);
                rest = lazy(after, &mut out);
                now = repetition(last, here, rest)?;
            }
            '{' => match repeat(here) {
                Some((low, high, tail)) => {
                    if low > REPEAT_MAX || high.is_some_and(|high| high > REPEAT_MAX || high < low) {
                        return Err(error("invalid repeat count", consumed(here, tail)));
                    }
                    out.push_str(consumed(here, tail));
                    rest = lazy(tail, &mut out);
                    now = repetition(last, here, rest)?;
                }
                None => literal('{', &mut out),
            },
            '\\' => {
                let before = out.len();
                rest = escape(here, &mut out)?;
                if out.len() == before {
                    now = last;
                }
            }
            other => literal(other, &mut out),
        }
        last = now;
    }

    if depth > 0 { Err(error("missing closing )", pattern)) } else { Ok(out) }
}

fn error(problem: &str, at: &str) -> String {
    format!("{problem}: `{at}`")
}

/// Returns the part of `from` before `rest`.
fn consumed<'a>(from: &'a str, rest: &str) -> &'a str {
    from.get(..from.len() - rest.len()).unwrap_or(from)
}

fn literal(c: char, out: &mut String) {
    if c.is_ascii_alphanumeric() {
        out.push(c);
    } else {
        push_code_point(c, out);
    }
}

fn push_code_point(c: char, out: &mut String) {
    let _ = write!(out, "\\x{{{:X}}}", u32::from(c));
}

/// Parses the `?` that makes a repetition lazy.
fn lazy<'a>(rest: &'a str, out: &mut String) -> &'a str {
    let Some(tail) = rest.strip_prefix('?') else { return rest };
    out.push('?');
    tail
}

fn repetition<'a>(last: Preceding<'a>, here: &'a str, rest: &str) -> Result<Preceding<'a>, String> {
    match last {
        Preceding::Expression => Ok(Preceding::Repetition(here)),
        Preceding::Repetition(first) => Err(error("invalid nested repetition operator", consumed(first, rest))),
        Preceding::None => Err(error("missing argument to repetition operator", consumed(here, rest))),
    }
}

/// Parses `{2}`, `{2,}` or `{2,3}`. Returns `None` for anything else, which is plain text.
fn repeat(from: &str) -> Option<(u32, Option<u32>, &str)> {
    fn number(from: &str) -> Option<(u32, &str)> {
        let end = from.find(|c: char| !c.is_ascii_digit())?;
        let (digits, rest) = from.split_at(end);
        let is_plain = !digits.is_empty() && (digits == "0" || !digits.starts_with('0'));
        is_plain.then(|| (digits.parse().unwrap_or(u32::MAX), rest))
    }

    let (low, rest) = number(from.strip_prefix('{')?)?;
    if let Some(rest) = rest.strip_prefix('}') {
        return Some((low, None, rest));
    }

    let rest = rest.strip_prefix(',')?;
    if let Some(rest) = rest.strip_prefix('}') {
        return Some((low, None, rest));
    }

    let (high, rest) = number(rest)?;
    Some((low, Some(high), rest.strip_prefix('}')?))
}

/// Parses what follows `(?`: a name, or flags. Names are dropped, since nothing refers to them.
fn group(from: &str) -> Result<(String, &str), String> {
    let inner = from.strip_prefix("(?").unwrap_or_default();
    if let Some(named) = inner.strip_prefix("P<").or_else(|| inner.strip_prefix('<')) {
        let Some((name, rest)) = named.split_once('>') else { return Err(error("invalid named capture", from)) };
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(error("invalid named capture", consumed(from, rest)));
        }
        return Ok(("(?:".to_owned(), rest));
    }

    let mut rest = inner.chars();
    let mut flags: Vec<(char, bool)> = Vec::new();
    let mut on = true;
    let mut is_complete = true;

    while let Some(c) = rest.next() {
        match c {
            'i' | 'm' | 's' | 'U' => {
                flags.retain(|(flag, _)| *flag != c);
                flags.push((c, on));
                is_complete = true;
            }
            '-' if on => {
                on = false;
                is_complete = false;
            }
            ':' | ')' if is_complete => {
                let with = |value: bool| flags.iter().filter(move |(_, on)| *on == value).map(|(flag, _)| *flag);
                let mut group = String::from("(?");
                group.extend(with(true));
                if with(false).next().is_some() {
                    group.push('-');
                    group.extend(with(false));
                }

                // Write `(?)`, which only Go accepts, as the empty group `(?:)`.
                if flags.is_empty() && c == ')' {
                    group.push(':');
                }
                group.push(c);
                return Ok((group, rest.as_str()));
            }
            _ => break,
        }
    }

    Err(error("invalid or unsupported Perl syntax", consumed(from, rest.as_str())))
}

/// Parses an escape sequence outside of a class, and returns what follows.
fn escape<'a>(from: &'a str, out: &mut String) -> Result<&'a str, String> {
    if let Some(quoted) = from.strip_prefix("\\Q") {
        let (text, rest) = quoted.split_once("\\E").unwrap_or((quoted, ""));
        text.chars().for_each(|c| literal(c, out));
        return Ok(rest);
    }

    for (sequence, translated) in [("\\A", "\\A"), ("\\z", "\\z"), ("\\b", "(?-u:\\b)"), ("\\B", "(?-u:\\B)")] {
        if let Some(rest) = from.strip_prefix(sequence) {
            out.push_str(translated);
            return Ok(rest);
        }
    }

    if let Some(rest) = parse_named_class(from, out)? {
        return Ok(rest);
    }

    let (c, rest) = character(from)?;
    literal(c, out);
    Ok(rest)
}

/// Parses `\d`, `\pL` and the like, in a class or outside.
fn parse_named_class<'a>(from: &'a str, out: &mut String) -> Result<Option<&'a str>, String> {
    for (sequence, translated) in [
        ("\\d", "[0-9]"),
        ("\\D", "[^0-9]"),
        ("\\w", "[0-9A-Za-z_]"),
        ("\\W", "[^0-9A-Za-z_]"),
        ("\\s", "[\\t\\n\\f\\r\\x20]"),
        ("\\S", "[^\\t\\n\\f\\r\\x20]"),
    ] {
        if let Some(rest) = from.strip_prefix(sequence) {
            out.push_str(translated);
            return Ok(Some(rest));
        }
    }

    let Some((mut negated, inner)) = from
        .strip_prefix("\\p")
        .map(|rest| (false, rest))
        .or_else(|| from.strip_prefix("\\P").map(|rest| (true, rest)))
    else {
        return Ok(None);
    };

    let (mut name, rest) = match inner.strip_prefix('{') {
        Some(braced) => braced.split_once('}').ok_or_else(|| error("invalid character class range", from))?,
        None => {
            let letter = inner.chars().next().ok_or_else(|| error("invalid character class range", from))?;
            inner.split_at(letter.len_utf8())
        }
    };
    if let Some(inverse) = name.strip_prefix('^') {
        negated = !negated;
        name = inverse;
    }

    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        return Err(error("invalid character class range", consumed(from, rest)));
    }

    let _ = write!(out, "\\{}{{{name}}}", if negated { 'P' } else { 'p' });
    Ok(Some(rest))
}

/// Parses an escaped character.
fn character(from: &str) -> Result<(char, &str), String> {
    let mut rest = from.strip_prefix('\\').unwrap_or_default().chars();
    let invalid = |rest: &Chars<'_>| error("invalid escape sequence", consumed(from, rest.as_str()));
    let Some(c) = rest.next() else { return Err(error("trailing backslash at end of expression", "")) };

    let found = match c {
        'a' => '\x07',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        '0'..='7' => {
            let is_octal = |c: Option<char>| c.and_then(|c| c.to_digit(8));
            // A single digit other than zero would be a backreference.
            if c != '0' && is_octal(rest.clone().next()).is_none() {
                return Err(invalid(&rest));
            }

            let mut code = c.to_digit(8).unwrap_or_default();
            for _ in 0..2 {
                let Some(digit) = is_octal(rest.clone().next()) else { break };
                code = code * 8 + digit;
                rest.next();
            }
            char::from_u32(code).ok_or_else(|| invalid(&rest))?
        }
        'x' => {
            let braced = rest.as_str().starts_with('{');
            if braced {
                rest.next();
            }

            let mut code = 0_u32;
            let mut digits = 0;
            loop {
                match rest.next() {
                    Some('}') if braced && digits > 0 => break,
                    Some(c) if c.is_ascii_hexdigit() && code <= u32::from(char::MAX) => {
                        code = code * 16 + c.to_digit(16).unwrap_or_default();
                        digits += 1;
                    }
                    _ => return Err(invalid(&rest)),
                }
                if !braced && digits == 2 {
                    break;
                }
            }
            char::from_u32(code).ok_or_else(|| invalid(&rest))?
        }
        other if other.is_ascii() && !other.is_ascii_alphanumeric() => other,
        _ => return Err(invalid(&rest)),
    };
    Ok((found, rest.as_str()))
}

const ASCII_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper", "word",
    "xdigit",
];

/// Parses a class in brackets, and returns what follows.
fn class<'a>(from: &'a str, out: &mut String) -> Result<&'a str, String> {
    let mut rest = from.strip_prefix('[').unwrap_or_default();
    out.push('[');
    if let Some(inner) = rest.strip_prefix('^') {
        out.push('^');
        rest = inner;
    }

    let mut is_first = true;
    loop {
        if !is_first && let Some(tail) = rest.strip_prefix(']') {
            out.push(']');
            return Ok(tail);
        }
        is_first = false;

        if let Some((name, tail)) = rest.strip_prefix("[:").and_then(|inner| inner.split_once(":]")) {
            if !ASCII_CLASSES.contains(&name.strip_prefix('^').unwrap_or(name)) {
                return Err(error("invalid character class range", consumed(rest, tail)));
            }
            let _ = write!(out, "[:{name}:]");
            rest = tail;
            continue;
        }

        if let Some(tail) = parse_named_class(rest, out)? {
            rest = tail;
            continue;
        }

        let start = rest;
        let (low, tail) = member(rest, from)?;
        rest = tail;
        push_code_point(low, out);

        if let Some(tail) = rest.strip_prefix('-').filter(|tail| !tail.starts_with(']')) {
            let (high, tail) = member(tail, from)?;
            rest = tail;
            if high < low {
                return Err(error("invalid character class range", consumed(start, rest)));
            }
            out.push('-');
            push_code_point(high, out);
        }
    }
}

/// Parses one character at the start of `from`, within a class in brackets. `class` is the pattern from the opening
/// bracket on, for the error message.
fn member<'a>(from: &'a str, class: &str) -> Result<(char, &'a str), String> {
    match from.chars().next() {
        Some('\\') => character(from),
        Some(c) => Ok((c, from.strip_prefix(c).unwrap_or_default())),
        None => Err(error("missing closing ]", class)),
    }
}

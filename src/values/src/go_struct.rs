//! Formats a struct, or the diff of two, as Kubernetes' error messages do: as JSON with the field names of the Go type.
//!
//! A *shape* describes the Go type. It lists the fields in their order, separated by spaces:
//!
//! | word | meaning |
//! | --- | --- |
//! | `Name` | shown as `""` if absent |
//! | `Name?` | shown as `null` if absent |
//! | `Name=0` | shown as the given JSON value if absent |
//! | `name` | omitted if absent |
//! | `Name:json` | the field is called `json` in the API |
//! | `{ … }` | the shape of the preceding field's value, or of its items |

use std::fmt::Write;
use std::ops::Range;

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

use crate::field_error::{FieldError, FieldErrorReason, Path};

/// Values with more lines than this get no diff.
const LINES_MAX: usize = 5000;
/// If more than this many lines lie between the first and the last change, all of them count as changed.
const ALIGNED_MAX: usize = 200;
/// The number of unchanged lines shown around a change.
const CONTEXT: usize = 3;

struct Field<'a> {
    name: &'a str,
    api_name: &'a str,
    /// The value shown if the field is absent. `None` omits the field.
    absent: Option<Value>,
    fields: Vec<Self>,
}

fn parse<'a>(words: &mut dyn Iterator<Item = &'a str>) -> Vec<Field<'a>> {
    let mut fields: Vec<Field<'a>> = Vec::new();
    while let Some(word) = words.next().filter(|word| *word != "}") {
        if let ("{", Some(last)) = (word, fields.last_mut()) {
            last.fields = parse(words);
            continue;
        }

        let (names, absent) = match (word.split_once('='), word.strip_suffix('?')) {
            (Some((names, zero)), _) => (names, serde_json::from_str(zero).ok()),
            (None, Some(names)) => (names, Some(Value::Null)),
            (None, None) => (word, word.starts_with(char::is_uppercase).then(|| "".into())),
        };
        let (name, api_name) = names.split_once(':').unwrap_or((names, names));
        fields.push(Field { name, api_name, absent, fields: Vec::new() });
    }

    fields
}

/// A value that serializes with the names and the order of a shape's fields.
struct Shaped<'a>(&'a Value, &'a [Field<'a>]);

impl Serialize for Shaped<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            Self(Value::Array(items), fields) => serializer.collect_seq(items.iter().map(|item| Shaped(item, fields))),
            Self(Value::Object(values), fields) if !fields.is_empty() => {
                let mut map = serializer.serialize_map(None)?;
                for field in fields {
                    let found = values.iter().find(|(key, _)| key.eq_ignore_ascii_case(field.api_name));
                    if let Some(value) = found.map(|(_, value)| value).or(field.absent.as_ref()) {
                        map.serialize_entry(field.name, &Shaped(value, &field.fields))?;
                    }
                }
                map.end()
            }
            Self(value, _) => value.serialize(serializer),
        }
    }
}

/// Formats `value` as JSON of this shape.
pub fn show(value: &Value, shape: &str) -> Option<String> {
    serde_json::to_string(&Shaped(value, &parse(&mut shape.split_whitespace()))).ok()
}

/// [`FieldError::invalid`] for a struct.
pub fn invalid(at: &Path, value: &Value, shape: &str, detail: &str) -> FieldError {
    FieldError::new(FieldErrorReason::Invalid, at, show(value, shape).as_deref(), detail)
}

/// [`FieldError::duplicate`] for a struct.
pub fn duplicate(at: &Path, value: &Value, shape: &str, detail: &str) -> FieldError {
    FieldError::new(FieldErrorReason::Duplicate, at, show(value, shape).as_deref(), detail)
}

/// Returns a unified diff that begins with a line break, or an empty string if there is no diff to show.
pub fn diff(old: &Value, new: &Value, shape: &str) -> String {
    let fields = parse(&mut shape.split_whitespace());
    let [old, new] = [old, new].map(|value| {
        let text = serde_json::to_string_pretty(&Shaped(value, &fields)).unwrap_or_default();
        // Kubernetes indents each level by one space, serde by two.
        let halve = |line: &str| line.split_at((line.len() - line.trim_start().len()) / 2).1.to_owned();
        text.lines().take(LINES_MAX + 1).map(halve).collect::<Vec<_>>()
    });

    let mut lines = Vec::new();
    if old.len().max(new.len()) <= LINES_MAX {
        align_between_ends(&old, &new, &mut lines);
    }

    // Each changed line with its context is a hunk, and hunks that touch are merged.
    let mut hunks: Vec<Range<usize>> = Vec::new();
    for (at, _) in lines.iter().enumerate().filter(|(_, (mark, _))| *mark != ' ') {
        let hunk = at.saturating_sub(CONTEXT)..lines.len().min(at + 1 + CONTEXT);
        match hunks.last_mut() {
            Some(last) if hunk.start <= last.end => last.end = hunk.end,
            _ => hunks.push(hunk),
        }
    }

    let mut text = if hunks.is_empty() { String::new() } else { "\n".to_owned() };
    for hunk in hunks {
        let range = |other: char| {
            let count = |end: usize| lines.iter().take(end).filter(|(mark, _)| *mark != other).count();
            format!("{},{}", count(hunk.start) + 1, count(hunk.end) - count(hunk.start))
        };
        let _ = writeln!(text, "@@ -{} +{} @@", range('+'), range('-'));
        for (mark, line) in lines.get(hunk).unwrap_or_default() {
            let _ = writeln!(text, "{mark}{line}");
        }
    }

    text
}

/// Marks the common prefix and suffix as kept, and aligns the lines between them. If prefix and suffix overlap, the
/// longer one wins.
fn align_between_ends<'a>(old: &'a [String], new: &'a [String], lines: &mut Vec<(char, &'a str)>) {
    let first = old.iter().zip(new).take_while(|(one, other)| one == other).count();
    let last = old.iter().rev().zip(new.iter().rev()).take_while(|(one, other)| one == other).count();
    let both = old.len().min(new.len());
    let (first, last) = if first >= last { (first, last.min(both - first)) } else { (first.min(both - last), last) };
    let [changed, new_changed] = [old, new].map(|text| text.get(first..text.len() - last).unwrap_or_default());

    lines.extend(old.iter().take(first).map(|line| (' ', line.as_str())));
    if changed.len().max(new_changed.len()) <= ALIGNED_MAX {
        align(changed, new_changed, lines);
    } else {
        align(changed, &[], lines);
        align(&[], new_changed, lines);
    }
    lines.extend(old.iter().skip(old.len() - last).map(|line| (' ', line.as_str())));
}

/// Marks each line as kept, removed or added (Ratcliff-Obershelp): keeps the longest common run, and recurses on both
/// sides of it.
fn align<'a>(old: &'a [String], new: &'a [String], lines: &mut Vec<(char, &'a str)>) {
    let mut best = (0, 0, 0);
    for start in 0..old.len() {
        for new_start in 0..new.len() {
            let pairs = old.iter().skip(start).zip(new.iter().skip(new_start));
            let length = pairs.take_while(|(one, other)| one == other).count();
            if length > best.2 {
                best = (start, new_start, length);
            }
        }
    }

    let (start, new_start, length) = best;
    if length == 0 {
        lines.extend(old.iter().map(|line| ('-', line.as_str())));
        lines.extend(new.iter().map(|line| ('+', line.as_str())));
        return;
    }

    let (before, rest) = old.split_at(start);
    let (new_before, new_rest) = new.split_at(new_start);
    let (kept, after) = rest.split_at(length);

    align(before, new_before, lines);
    lines.extend(kept.iter().map(|line| (' ', line.as_str())));
    align(after, new_rest.split_at(length).1, lines);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_diff_has_the_names_and_the_order_of_its_shape() {
        let shape = "First? Size=0 Path:place { Name gone } On=false Last";
        let old = json!({"place": {"name": "a"}});
        let new = json!({"place": {"name": "b"}});
        let expected = "\n@@ -2,7 +2,7 @@\n  \"First\": null,\n  \"Size\": 0,\n  \"Path\": {\n-  \"Name\": \"a\"\n+  \
                        \"Name\": \"b\"\n  },\n  \"On\": false,\n  \"Last\": \"\"\n";

        assert_eq!(diff(&old, &new, shape), expected);
        assert_eq!(diff(&old, &old, shape), "");
    }
}

//! [`JsonPath`]: kubectl's dialect of JSONPath, for printer columns and `-o jsonpath=`.
//!
//! The dialect has fields (`.spec.hosts`, `['a.b']`, `.a\.b`), indexes, slices, `*`, `..`, unions and filters
//! (`.status.conditions[?(@.type=="Ready")].status`).

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde_json::Value;

/// Maximum depth of filters within filters.
const FILTERS_MAX: usize = 4;
/// Maximum number of values that a step may yield, because `..` multiplies them.
const VALUES_MAX: usize = 100_000;

/// A path such as `.members[0].id`, without the braces of a template.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath {
    text: String,
    steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Field(String),
    /// Counts from the end if negative.
    Index(i64),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: usize,
    },
    /// All items of a list, or all values of an object.
    Each,
    /// The value itself, and all objects and lists within it.
    Descend,
    Union(Vec<Step>),
    Filter(Box<Filter>),
}

/// Without a comparison, a filter accepts items in which the left side exists.
#[derive(Clone, Debug, PartialEq)]
struct Filter {
    left: Operand,
    right: Option<(Comparison, Operand)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Debug, PartialEq)]
enum Operand {
    /// A path relative to the item that the filter tests.
    Path(Vec<Step>),
    Literal(Value),
}

impl JsonPath {
    /// Returns all values at this path.
    #[must_use]
    pub fn find<'a>(&'a self, document: &'a Value) -> Vec<&'a Value> {
        walk(&self.steps, document)
    }

    /// Returns the field names with which the path begins. The path reads nothing outside the value that they lead to.
    pub fn leading_fields(&self) -> impl Iterator<Item = &str> {
        self.steps.iter().map_while(|step| if let Step::Field(name) = step { Some(name.as_str()) } else { None })
    }

    /// Returns the first value at this path.
    #[must_use]
    pub fn first<'a>(&'a self, document: &'a Value) -> Option<&'a Value> {
        // Fast path: most paths have only field names.
        let mut value = document;
        for step in &self.steps {
            match step {
                Step::Field(name) => value = value.get(name)?,
                _ => return self.find(document).first().copied(),
            }
        }
        Some(value)
    }
}

impl fmt::Display for JsonPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn walk<'a>(steps: &'a [Step], document: &'a Value) -> Vec<&'a Value> {
    let mut values = vec![document];
    for step in steps {
        let mut next = Vec::new();
        for value in values {
            step.apply(value, &mut next);
            if next.len() > VALUES_MAX {
                return Vec::new();
            }
        }
        values = next;
    }
    values
}

impl Step {
    fn apply<'a>(&'a self, value: &'a Value, found: &mut Vec<&'a Value>) {
        match self {
            Self::Field(name) => found.extend(value.get(name)),
            Self::Index(index) => {
                let items = value.as_array().map(Vec::as_slice).unwrap_or_default();
                found.extend(position(*index, items.len()).and_then(|at| items.get(at)));
            }
            Self::Slice { start, end, step } => {
                let items = value.as_array().map(Vec::as_slice).unwrap_or_default();
                let bound = |bound: Option<i64>, absent| bound.map_or(Some(absent), |at| position(at, items.len()));
                let start = bound(*start, 0);
                let end = bound(*end, items.len());
                if let (Some(start), Some(end)) = (start, end) {
                    found.extend(items.iter().take(end).skip(start).step_by(*step));
                }
            }
            Self::Each => match value {
                Value::Array(items) => found.extend(items),
                Value::Object(map) => found.extend(map.values()),
                _ => {}
            },
            Self::Descend => descend(value, found),
            Self::Union(steps) => {
                for step in steps {
                    if found.len() <= VALUES_MAX {
                        step.apply(value, found);
                    }
                }
            }
            Self::Filter(filter) => {
                found.extend(value.as_array().into_iter().flatten().filter(|item| filter.matches(item)));
            }
        }
    }
}

fn position(index: i64, length: usize) -> Option<usize> {
    match usize::try_from(index) {
        Ok(index) => Some(index),
        Err(_) => length.checked_sub(usize::try_from(index.unsigned_abs()).ok()?),
    }
}

fn descend<'a>(value: &'a Value, found: &mut Vec<&'a Value>) {
    match value {
        Value::Array(items) if !items.is_empty() => {
            found.push(value);
            items.iter().for_each(|item| descend(item, found));
        }
        Value::Object(map) if !map.is_empty() => {
            found.push(value);
            map.values().for_each(|value| descend(value, found));
        }
        _ => {}
    }
}

impl Filter {
    fn matches(&self, item: &Value) -> bool {
        let Some(left) = self.left.value(item) else { return false };
        let Some((comparison, right)) = &self.right else { return true };
        let Some(right) = right.value(item) else { return false };

        let order = match (left, right) {
            (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
            (Value::Number(left), Value::Number(right)) => match (left.as_i64(), right.as_i64()) {
                (Some(left), Some(right)) => Some(left.cmp(&right)),
                _ => left.as_f64().partial_cmp(&right.as_f64()),
            },
            (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
            _ => None,
        };

        order.is_some_and(|order| match comparison {
            Comparison::Equal => order == Ordering::Equal,
            Comparison::NotEqual => order != Ordering::Equal,
            Comparison::Less => order == Ordering::Less,
            Comparison::LessOrEqual => order != Ordering::Greater,
            Comparison::Greater => order == Ordering::Greater,
            Comparison::GreaterOrEqual => order != Ordering::Less,
        })
    }
}

impl Operand {
    fn value<'a>(&'a self, item: &'a Value) -> Option<&'a Value> {
        match self {
            Self::Path(steps) => walk(steps, item).first().copied(),
            Self::Literal(value) => Some(value),
        }
    }
}

impl FromStr for JsonPath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let steps = parse_steps(text, 0).map_err(|problem| format!("invalid JSONPath '{text}': {problem}"))?;
        Ok(Self { text: text.to_owned(), steps })
    }
}

/// Parses a path. `filter_depth` is the number of filters that enclose it.
fn parse_steps(text: &str, filter_depth: usize) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    let mut rest = text.strip_prefix(['$', '@']).unwrap_or(text);
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix("..") {
            steps.push(Step::Descend);
            // `..name` and `..[0]` have no further dot.
            if !after.starts_with('[') {
                rest = parse_field(after, &mut steps)?;
                continue;
            }
            rest = after;
        } else if let Some(after) = rest.strip_prefix('.') {
            if after.is_empty() && steps.is_empty() {
                return Ok(steps);
            }
            rest = parse_field(after, &mut steps)?;
        } else if let Some(after) = rest.strip_prefix('[') {
            let (inner, after) = split_at_closing_bracket(after).ok_or("a '[' is not closed")?;
            steps.push(parse_selection(inner, filter_depth)?);
            rest = after;
        } else {
            return Err(format!("expected '.' or '[' at '{rest}'"));
        }
    }

    Ok(steps)
}

/// Parses a field name or `*` into `steps`, and returns the remaining text. A backslash escapes the next character.
fn parse_field<'a>(text: &'a str, steps: &mut Vec<Step>) -> Result<&'a str, String> {
    if let Some(rest) = text.strip_prefix('*') {
        steps.push(Step::Each);
        return Ok(rest);
    }

    let mut name = String::new();
    let mut letters = text.char_indices();
    let mut end = text.len();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\\' => name.push(letters.next().ok_or("nothing follows the last '\\'")?.1),
            ' ' | '.' | ',' | '[' | ']' | '$' | '@' | '{' | '}' => {
                end = at;
                break;
            }
            letter => name.push(letter),
        }
    }
    if name.is_empty() {
        return Err("a field has no name".to_owned());
    }

    steps.push(Step::Field(name));
    Ok(text.get(end..).unwrap_or_default())
}

/// Splits at the closing bracket. Ignores brackets in quotes and nested ones.
fn split_at_closing_bracket(text: &str) -> Option<(&str, &str)> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut escaped = false;
    for (at, letter) in text.char_indices() {
        match (quote, letter) {
            _ if escaped => escaped = false,
            (_, '\\') => escaped = true,
            (Some(open), _) if open == letter => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(letter),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some((text.get(..at)?, text.get(at + 1..)?)),
            (None, ']') => depth -= 1,
            _ => {}
        }
    }

    None
}

/// Parses the text between brackets.
fn parse_selection(text: &str, filter_depth: usize) -> Result<Step, String> {
    let text = text.trim();
    if let Some(filter) = text.strip_prefix("?(").and_then(|text| text.strip_suffix(')')) {
        if filter_depth >= FILTERS_MAX {
            return Err(format!("filters nest deeper than {FILTERS_MAX} levels"));
        }
        return Ok(Step::Filter(Box::new(parse_filter(filter, filter_depth + 1)?)));
    }

    let parts = split_unquoted(text, ',');
    if parts.len() > 1 {
        return Ok(Step::Union(
            parts.into_iter().map(|part| parse_selection(part, filter_depth)).collect::<Result<_, _>>()?,
        ));
    }

    if text == "*" {
        return Ok(Step::Each);
    }
    if let Some(Value::String(name)) = quoted(text) {
        return Ok(Step::Field(name));
    }

    let number = |text: &str| -> Result<Option<i64>, String> {
        let text = text.trim();
        let wrong = || format!("'{text}' is neither an index nor a quoted name");
        if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(|_| wrong()) }
    };
    let parts: Vec<&str> = text.split(':').collect();
    match parts.as_slice() {
        [index] => Ok(Step::Index(number(index)?.ok_or("the brackets are empty")?)),
        [start, end] => Ok(Step::Slice { start: number(start)?, end: number(end)?, step: 1 }),
        [start, end, step] => {
            let step = usize::try_from(number(step)?.unwrap_or(1)).ok().filter(|step| *step > 0);
            let step = step.ok_or("the step of a slice must be positive")?;
            Ok(Step::Slice { start: number(start)?, end: number(end)?, step })
        }
        _ => Err(format!("'{text}' is not a slice")),
    }
}

fn parse_filter(text: &str, filter_depth: usize) -> Result<Filter, String> {
    const COMPARISONS: [(&str, Comparison); 6] = [
        ("==", Comparison::Equal),
        ("!=", Comparison::NotEqual),
        ("<=", Comparison::LessOrEqual),
        (">=", Comparison::GreaterOrEqual),
        ("<", Comparison::Less),
        (">", Comparison::Greater),
    ];

    let Some(at) = unquoted(text, |letter| matches!(letter, '=' | '!' | '<' | '>')).next() else {
        return Ok(Filter { left: parse_operand(text, filter_depth)?, right: None });
    };

    let (left, rest) = text.split_at_checked(at).unwrap_or((text, ""));
    let found = COMPARISONS.iter().find_map(|(sign, comparison)| Some((rest.strip_prefix(sign)?, *comparison)));
    let (right, comparison) = found.ok_or_else(|| format!("'{text}' has no valid comparison"))?;
    Ok(Filter {
        left: parse_operand(left, filter_depth)?,
        right: Some((comparison, parse_operand(right, filter_depth)?)),
    })
}

fn parse_operand(text: &str, filter_depth: usize) -> Result<Operand, String> {
    let text = text.trim();
    if text.starts_with(['@', '.', '$']) {
        return Ok(Operand::Path(parse_steps(text, filter_depth)?));
    }

    let literal = quoted(text).or_else(|| serde_json::from_str(text).ok().filter(|value: &Value| !value.is_object()));
    literal.map(Operand::Literal).ok_or_else(|| format!("'{text}' is neither a path nor a value"))
}

/// Returns the unescaped content of `text` if it is in single or double quotes.
fn quoted(text: &str) -> Option<Value> {
    let quote = text.chars().next().filter(|quote| matches!(quote, '\'' | '"'))?;
    let inner = text.strip_prefix(quote)?.strip_suffix(quote)?;

    let mut plain = String::new();
    let mut letters = inner.chars();
    while let Some(letter) = letters.next() {
        plain.push(if letter == '\\' { letters.next()? } else { letter });
    }
    Some(Value::String(plain))
}

/// Returns the positions of the wanted characters that are outside of quotes.
fn unquoted(text: &str, is_wanted: impl Fn(char) -> bool) -> impl Iterator<Item = usize> {
    let mut quote = None;
    text.char_indices().filter_map(move |(at, letter)| {
        match quote {
            Some(open) if open == letter => quote = None,
            Some(_) => {}
            None if matches!(letter, '\'' | '"') => quote = Some(letter),
            None => return is_wanted(letter).then_some(at),
        }
        None
    })
}

fn split_unquoted(text: &str, separator: char) -> Vec<&str> {
    let mut start = 0;
    let mut parts = Vec::new();
    for at in unquoted(text, |letter| letter == separator) {
        parts.extend(text.get(start..at));
        start = at + separator.len_utf8();
    }

    parts.extend(text.get(start..));
    parts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_select_values() {
        let document = json!({
            "spec": {"hosts": ["a", "b", "c"], "a.b": 1, "free": {"x": {"id": 1}, "y": {"id": 2}}},
            "status": {"none": null, "conditions": [
                {"type": "Ready", "status": "True", "age": 3}, {"type": "Synced", "status": "False", "age": 10},
            ]},
        });
        let table = [
            (".spec.hosts[0]", json!(["a"])),
            (".spec.hosts[-1]", json!(["c"])),
            (".spec.hosts[3]", json!([])),
            (".spec.hosts[-4]", json!([])),
            (".spec.hosts[*]", json!(["a", "b", "c"])),
            (".spec.hosts[1:]", json!(["b", "c"])),
            (".spec.hosts[0:2]", json!(["a", "b"])),
            (".spec.hosts[::2]", json!(["a", "c"])),
            (".spec.hosts[0,2]", json!(["a", "c"])),
            (r".spec.a\.b", json!([1])),
            (".spec['a.b']", json!([1])),
            ("$.spec['a.b','hosts'][0]", json!(["a"])),
            (".spec.free.*.id", json!([1, 2])),
            ("..id", json!([1, 2])),
            (".missing.deeper", json!([])),
            (".status.none", json!([null])),
            (".spec.hosts.name", json!([])),
            (r#".status.conditions[?(@.type=="Ready")].status"#, json!(["True"])),
            (".status.conditions[?(@.type == 'Synced')].status", json!(["False"])),
            (".status.conditions[?(@.age>=10)].type", json!(["Synced"])),
            (".status.conditions[?(@.age < 10.5)].type", json!(["Ready", "Synced"])),
            (r#".status.conditions[?(@.type!="Ready")].type"#, json!(["Synced"])),
            (".status.conditions[?(@.gone)].type", json!([])),
        ];

        for (text, expected) in table {
            let path: JsonPath = text.parse().unwrap_or_else(|error| panic!("{error}"));
            assert_eq!(json!(path.find(&document)), expected, "{text}");
            assert_eq!(path.first(&document), expected.get(0), "{text}");
        }

        assert_eq!(".".parse::<JsonPath>().expect("the whole").find(&document), [&document]);
    }

    #[test]
    fn invalid_paths_are_refused() {
        let nested = format!("{}.a{}", ".a[?(@".repeat(9), ")]".repeat(9));
        for text in ["a", ".a[", ".a[]", ".a[x]", ".a..", ".a.", ".a b", ".a[?(@.b=1)]", ".a[::0]", r".a\", &nested] {
            assert!(text.parse::<JsonPath>().is_err(), "{text}");
        }
    }

    /// Each `..` yields every nested object again, so several of them multiply the values. The search then stops at
    /// `VALUES_MAX` and finds nothing, instead of exhausting the memory.
    #[test]
    fn repeated_descent_is_bounded() {
        let deep = (0..60).fold(json!({}), |inner, _| json!({"a": inner, "b": [[1], [2], [3]]}));
        let path: JsonPath = "..*..*..*..*..*..*".parse().expect("valid");
        assert_eq!(path.find(&deep).len(), 0);
    }

    proptest! {
        #[test]
        fn no_text_panics(text in r#"[.a\[\]?()@'"=<:*,0-9\\é-]{0,24}"#) {
            if let Ok(path) = text.parse::<JsonPath>() {
                let _ = path.find(&json!({"a": [{"a": 1}, 2], "é": null}));
            }
        }
    }

    #[test]
    fn a_union_ends_at_the_limit() {
        let items = Value::from(vec![0; 1_000]);
        let mut found = Vec::new();
        let union = Step::Union(vec![Step::Each; 1_000]);
        union.apply(&items, &mut found);
        assert_eq!(found.len(), VALUES_MAX + 1_000);
    }
}

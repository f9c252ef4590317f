//! Applies parsed rule tables to an object: checks it, or sets its defaults. A rule table is a text file in which each
//! line names a field and its rules.

use std::collections::HashSet;

use quilt_values::field;
use quilt_values::field_error::{FieldError, FieldErrorReason, Path, count};
use serde_json::Value;

use super::{Condition, Findings, Item, Presence, Rule, Rules, Step, Subject, Tables, Test};
use crate::rules::custom::lazy_path::Place;
use crate::rules::validate::{ERRORS_MAX, IMMUTABLE};

static ABSENT: Value = Value::Null;

/// Applies `items` to the subject. `presence` decides whether the subject's value is *seen* (counts as set); most rules
/// ignore a value that is not.
pub(super) fn check(
    tables: &Tables,
    items: &[Item],
    subject: &Subject<'_>,
    presence: Presence,
    findings: &mut Findings,
) {
    let is_seen = is_seen(subject.value, presence);
    for item in items {
        if findings.errors.len() >= ERRORS_MAX {
            return;
        }

        match item {
            Item::Field { path, presence, own, nested, checks_absent } => {
                visit(path, *checks_absent, subject, &mut |subject| {
                    check(tables, own, subject, *presence, findings);
                    if self::is_seen(subject.value, *presence) {
                        check(tables, nested, subject, *presence, findings);
                    }
                });
            }
            Item::If { conditions, then, otherwise } => {
                let holds = conditions
                    .iter()
                    .all(|condition| condition.holds(subject.value, subject.old, subject.object, subject.rules));
                check(tables, if holds { then } else { otherwise }, subject, presence, findings);
            }
            Item::Use(index) if is_seen => check(tables, tables.set(*index), subject, presence, findings),
            Item::Check { check, since } if is_seen && subject.rules >= *since => check(subject, findings),
            Item::Rule(rule) if subject.rules >= rule.since => rule.check(subject, is_seen, findings),
            Item::Warn(message) if is_seen => findings.warnings.push(match subject.at {
                Place::Root(_) => (*message).to_owned(),
                at => format!("{}: {message}", at.path()),
            }),
            Item::Unchecked => findings.unchecked.push(subject.path().to_string()),
            _ => {}
        }
    }
}

impl Item {
    /// Whether [`check`] may find something in a value that is not seen.
    pub(super) const fn checks_absent(&self) -> bool {
        match self {
            Self::Rule(rule) => {
                matches!(rule.test, Test::Required | Test::NotZero | Test::Immutable | Test::ImmutableOnceSet)
            }
            Self::Field { .. } | Self::If { .. } | Self::Unchecked => true,
            _ => false,
        }
    }
}

fn is_seen(value: &Value, presence: Presence) -> bool {
    match presence {
        Presence::NotEmpty => !value.is_null() && value.as_str() != Some(""),
        Presence::Present => !value.is_null(),
        Presence::Always => true,
    }
}

/// Calls `each` for every value at `path`. With `with_absent`, also calls it for an absent field, unless that would be
/// inside an absent list or map.
fn visit(path: &[Step], with_absent: bool, subject: &Subject<'_>, each: &mut dyn FnMut(&Subject<'_>)) {
    let Some((step, rest)) = path.split_first() else { return each(subject) };
    let mut enter = |value: &Value, old: &dyn Fn(&Value) -> Option<&Value>, at: &Place<'_>| {
        let old = subject.old.map(|before| old(before).unwrap_or(&ABSENT));
        visit(rest, with_absent, &Subject { value, old, at, ..*subject }, each);
    };

    let entries = subject.value.as_object().into_iter().flatten();
    match *step {
        Step::Child(name) => {
            if let Some(value) = subject.value.get(name).or_else(|| with_absent.then_some(&ABSENT)) {
                enter(value, &|old| old.get(name), &Place::Child(subject.at, name));
            }
        }
        Step::Items => {
            for (index, item) in subject.value.as_array().into_iter().flatten().enumerate() {
                enter(item, &|old| old.get(index), &Place::Index(subject.at, index));
            }
        }
        Step::Values => {
            entries.for_each(|(key, value)| enter(value, &|old| old.get(key), &Place::Key(subject.at, key)));
        }
        Step::Keys => entries.for_each(|(key, _)| enter(&key.as_str().into(), &|_| None, &Place::Key(subject.at, key))),
    }
}

/// Whether a Go client would send this for a field that it did not set.
fn is_unset(value: &Value) -> bool {
    value.is_null() || value.as_str() == Some("") || value.as_array().is_some_and(Vec::is_empty)
}

fn is_zero(value: &Value) -> bool {
    is_unset(value) || *value == 0 || *value == false || value.as_object().is_some_and(serde_json::Map::is_empty)
}

/// Whether two values differ. As in Kubernetes, an empty list or text equals an absent one.
fn differs(new: &Value, old: &Value) -> bool {
    new != old && !(is_unset(new) && is_unset(old))
}

impl Condition {
    fn holds(&self, value: &Value, old: Option<&Value>, object: &Value, rules: Rules) -> bool {
        match self {
            Self::Since(since) => rules >= *since,
            Self::Create => old.is_none(),
            Self::Update => old.is_some(),
            Self::Change => old.is_some_and(|old| differs(value, old)),
            Self::Field { is_absolute, path, values, is_negated } => {
                let value = field::get(if *is_absolute { object } else { value }, path).unwrap_or(&ABSENT);
                let is_met = match value {
                    _ if values.is_empty() => !is_unset(value) && *value != false,
                    Value::Null => values.contains(&""),
                    Value::String(text) => values.contains(&text.as_str()),
                    Value::Array(items) => items.iter().any(|item| values.iter().any(|value| item == value)),
                    other => values.contains(&other.to_string().as_str()),
                };
                is_met != *is_negated
            }
        }
    }
}

impl Rule {
    fn check(&self, subject: &Subject<'_>, is_seen: bool, findings: &mut Findings) {
        use FieldErrorReason::{Duplicate, Forbidden, Invalid, NotSupported, Required, TooLong};

        let value = subject.value;
        let mut report = |at: &Place<'_>, reason: FieldErrorReason, shown: &Value, detail: &str| {
            let reason = self.reason.unwrap_or(reason);
            let shown = matches!(reason, Invalid | NotSupported | Duplicate).then(|| shown.to_string());
            let path = self.at.map_or_else(|| at.path(), |relative| resolve(at, relative));
            findings.errors.push(FieldError::new(reason, &path, shown.as_deref(), self.message.unwrap_or(detail)));
            findings.unchecked.push(at.path().to_string());
        };

        let at = subject.at;
        let text = value.as_str().unwrap_or_default();
        match &self.test {
            Test::Required if is_unset(value) => report(at, Required, &text.into(), ""),
            Test::NotZero if is_zero(value) => report(at, Required, value, ""),
            Test::Immutable if subject.old.is_some_and(|old| differs(value, old)) => {
                let is_emptied = is_seen && value.is_null() && subject.old.is_some_and(Value::is_string);
                report(at, Invalid, &if is_emptied { text.into() } else { value.clone() }, IMMUTABLE);
            }
            Test::ImmutableOnceSet if subject.old.is_some_and(|old| !is_unset(old) && differs(value, old)) => {
                report(at, Invalid, value, IMMUTABLE);
            }
            _ if !is_seen => {}
            Test::Forbidden if value.as_array().is_none_or(|items| !items.is_empty()) => {
                report(at, Forbidden, value, "");
            }
            Test::Invalid if value.is_null() => report(at, Invalid, &text.into(), ""),
            Test::Invalid => report(at, Invalid, value, ""),
            Test::OneOf(values) if !values.contains(&text) => {
                let quoted: Vec<String> = values.iter().map(|value| format!("\"{value}\"")).collect();
                report(at, NotSupported, &text.into(), &format!("supported values: {}", quoted.join(", ")));
            }
            Test::Range { min, max } => {
                let Some(number) = value.as_i64().or_else(|| value.is_null().then_some(0)) else { return };
                if min.is_some_and(|min| number < min) || max.is_some_and(|max| number > max) {
                    let detail = match (min, max) {
                        (Some(min), Some(max)) => format!("must be between {min} and {max}, inclusive"),
                        (Some(min), None) => format!("must be greater than or equal to {min}"),
                        (None, max) => format!("must be less than or equal to {}", max.unwrap_or_default()),
                    };
                    report(at, Invalid, &number.into(), &detail);
                }
            }
            Test::MaxLength(max) if text.len() > *max => {
                report(at, TooLong, value, &format!("may not be more than {}", count(*max, "byte")));
            }
            Test::MaxItems(max) => {
                let count = value.as_array().map(Vec::len).or_else(|| value.as_object().map(serde_json::Map::len));
                match count.filter(|count| count > max) {
                    Some(_) if self.reason.is_some() => report(at, Invalid, value, ""),
                    Some(count) => findings.errors.push(FieldError::too_many(&at.path(), count, *max)),
                    None => {}
                }
            }
            Test::Unique(key) => {
                let mut seen = HashSet::new();
                for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                    let id = key.map_or(item, |key| item.get(key).unwrap_or(&ABSENT));
                    if !is_unset(id) && !seen.insert(id) {
                        let at = Place::Index(at, index);
                        match key {
                            Some(key) => report(&Place::Child(&at, key), Duplicate, id, ""),
                            None => report(&at, Duplicate, id, ""),
                        }
                    }
                }
            }
            Test::Format(format) => {
                let count = if self.message.is_some() { 1 } else { usize::MAX };
                format(text).iter().take(count).for_each(|detail| report(at, Invalid, &text.into(), detail));
            }
            _ => {}
        }
    }
}

/// Resolves the path in a rule's `at=` option, such as `../name` or `/spec.ports`.
fn resolve(mut at: &Place<'_>, relative: &str) -> Path {
    if let Some(absolute) = relative.strip_prefix('/') {
        return Path::new(absolute);
    }

    for part in relative.split('/') {
        match (part, at) {
            ("..", Place::Child(parent, _) | Place::Key(parent, _) | Place::Index(parent, _)) => at = parent,
            _ => return at.path().child(part),
        }
    }
    at.path()
}

pub(super) fn set_defaults(tables: &Tables, items: &[Item], value: &mut Value, rules: Rules) {
    for item in items {
        match item {
            Item::Field { path, presence, own, nested, .. } => visit_mut(path, value, &mut |value| {
                for default in own {
                    if let Item::Default(default) = default
                        && (!is_seen(value, *presence) || value.is_null())
                    {
                        *value = default.clone();
                    }
                }

                if !value.is_null() {
                    set_defaults(tables, own, value, rules);
                    set_defaults(tables, nested, value, rules);
                }
            }),
            Item::If { conditions, then, otherwise } => {
                let holds = conditions.iter().all(|condition| condition.holds(value, None, value, rules));
                set_defaults(tables, if holds { then } else { otherwise }, value, rules);
            }
            Item::Use(index) => set_defaults(tables, tables.set(*index), value, rules),
            Item::Set(set) => set(value),
            _ => {}
        }
    }
}

/// Calls `each` for every value at `path`, and with null for an absent field of an object that exists. Inserts that
/// field if `each` sets it.
fn visit_mut(path: &[Step], value: &mut Value, each: &mut dyn FnMut(&mut Value)) {
    let Some((step, rest)) = path.split_first() else { return each(value) };
    match (step, value) {
        (Step::Child(name), Value::Object(map)) => {
            if let Some(child) = map.get_mut(*name) {
                return visit_mut(rest, child, each);
            }

            let mut child = Value::Null;
            visit_mut(rest, &mut child, each);
            if !child.is_null() {
                map.insert((*name).to_owned(), child);
            }
        }
        (Step::Items, Value::Array(items)) => items.iter_mut().for_each(|item| visit_mut(rest, item, each)),
        (Step::Values, Value::Object(map)) => map.values_mut().for_each(|item| visit_mut(rest, item, each)),
        _ => {}
    }
}

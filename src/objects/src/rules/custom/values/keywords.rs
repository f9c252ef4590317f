//! Checks a custom object against the keywords of its schema: types, limits, and `allOf`, `anyOf`, `oneOf` and `not`.

use std::borrow::Cow;
use std::collections::HashSet;

use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use serde_json::{Map, Number, Value};

use super::number::{self, Decimal};
use super::pattern::Pattern;
use super::unchanged::{OldItems, has_same_content, is_unchanged};
use super::{Errors, format, general, shown, whole};
use crate::kinds::crd::structural::{Additional, Bound, JsonType, Limits, Structural};

/// Maximum number of steps of one check. A *step* is a unit of work, such as visiting one value.
///
/// A step takes up to half a microsecond, so a check takes a few seconds at most. An object of 1.5 MiB that matches
/// simple patterns needs two million steps.
const STEPS_MAX: usize = 5_000_000;
/// The largest integer up to which each float stands for a single integer.
const FLOAT_INTEGER_MAX: i64 = (1 << 53) - 1;

/// Checks `new`, whose path is `at`. The field of each error includes `at`, but the text of its message names the field
/// relative to `at`.
pub(super) fn check(
    budget: &mut Budget,
    schema: &Structural,
    new: &Value,
    old: Option<&Value>,
    at: &Path,
    errors: &mut Errors,
) {
    let mut check = KeywordCheck { at, name: String::new(), budget };
    let found = check.value(schema, new, old);

    if budget.steps > 0 {
        errors.extend(found.errors.list);
    } else if !old.is_some_and(|old| has_same_content(new, old)) {
        // The check ran out of steps, so refuse the object. An update of only the metadata is exempt, because the
        // schema may have become more expensive since the object was stored.
        errors.add(general(at, "the object is too large for its schema: checking it would take too much time"));
    }
}

/// The number of steps that a check has left.
pub(in crate::rules::custom) struct Budget {
    steps: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { steps: STEPS_MAX }
    }
}

impl Budget {
    /// Uses up steps, and returns whether any are left.
    pub(super) fn spend(&mut self, steps: usize) -> bool {
        self.steps = self.steps.saturating_sub(steps);
        self.steps > 0
    }
}

/// The result of checking one value.
#[derive(Default)]
struct CheckResult {
    errors: Errors,
    /// A score for how much of the schema matched. If no alternative of `anyOf` or `oneOf` is valid, the errors of the
    /// one with the highest score are reported.
    matches: usize,
    /// The value is known to differ from the old one.
    is_changed: bool,
}

impl CheckResult {
    fn is_valid(&self) -> bool {
        self.errors.is_empty()
    }

    fn merge(&mut self, other: Self) {
        self.errors.extend(other.errors.list);
        self.matches += other.matches;
        self.is_changed |= other.is_changed;
    }
}

struct KeywordCheck<'a> {
    at: &'a Path,
    /// The path of the current value in messages.
    name: String,
    budget: &'a mut Budget,
}

impl KeywordCheck<'_> {
    /// Checks one value. Ignores its errors if it equals `old`.
    fn value(&mut self, schema: &Structural, value: &Value, old: Option<&Value>) -> CheckResult {
        let mut found = self.keywords(schema, value, old);
        if !found.is_valid()
            && !found.is_changed
            && let Some(old) = old
        {
            if is_unchanged(Some(schema), value, old, self.budget) {
                found.errors = Errors::default();
            } else {
                found.is_changed = true;
            }
        }

        found
    }

    fn keywords(&mut self, schema: &Structural, value: &Value, old: Option<&Value>) -> CheckResult {
        let mut found = CheckResult::default();
        let limits = &schema.limits;
        if !self.budget.spend(1 + limits.enumeration.len() + limits.required.len()) {
            return found;
        }

        let types = types(schema);
        let format = format::effective(&limits.format, types);
        if !types.is_empty() || !format.is_empty() || value.is_null() {
            match type_error(schema, types, format, value) {
                Some((expected, actual)) => self.type_error(&expected, actual, &mut found),
                None => found.matches += 1,
            }
            found.matches += usize::from(!value.is_null());
        }

        if value.is_null() {
            self.enumeration(limits, value, &mut found);
            return found;
        }

        self.alternatives(limits, value, &mut found);
        found.matches += 4;
        match value {
            Value::String(text) => self.text(limits, format, text, &mut found),
            Value::Number(number) => self.number(limits, types, format, number, &mut found),
            Value::Array(items) => self.items(schema, items, old, &mut found),
            _ => {}
        }

        self.enumeration(limits, value, &mut found);
        if let Value::Object(map) = value {
            found.matches += 1;
            self.members(schema, map, old.and_then(Value::as_object), &mut found);
        }

        found
    }

    fn alternatives(&mut self, limits: &Limits, value: &Value, found: &mut CheckResult) {
        if !limits.any_of.is_empty() {
            let mut closest: Option<CheckResult> = None;
            for schema in &limits.any_of {
                let result = self.value(schema, value, None);
                if result.is_valid() {
                    closest = Some(result);
                    break;
                }
                if closest.as_ref().is_none_or(|closest| result.matches > closest.matches) {
                    closest = Some(result);
                }
            }

            if closest.as_ref().is_some_and(|closest| !closest.is_valid()) {
                self.general(&format!("{:?} must validate at least one schema (anyOf)", self.name), found);
            }
            if let Some(closest) = closest {
                found.merge(closest);
            }
        }

        if !limits.one_of.is_empty() {
            let mut valid = Vec::new();
            let mut closest: Option<CheckResult> = None;
            for schema in &limits.one_of {
                let result = self.value(schema, value, None);
                if result.is_valid() {
                    valid.push(result);
                } else if closest.as_ref().is_none_or(|closest| result.matches > closest.matches) {
                    closest = Some(result);
                }
            }

            let only = if valid.len() == 1 { valid.pop() } else { None };
            if only.is_none() {
                let problem = match valid.len() {
                    0 => "Found none valid".to_owned(),
                    number => format!("Found {number} valid alternatives"),
                };
                let detail = format!("{:?} must validate one and only one schema (oneOf). {problem}", self.name);
                self.general(&detail, found);
            }

            let reported = if valid.is_empty() { only.or(closest) } else { only };
            if let Some(result) = reported {
                found.merge(result);
            }
        }

        if !limits.all_of.is_empty() {
            let mut valid = 0;
            for schema in &limits.all_of {
                let result = self.value(schema, value, None);
                valid += usize::from(result.is_valid());
                found.merge(result);
            }

            if valid < limits.all_of.len() {
                let none = if valid == 0 { ". None validated" } else { "" };
                self.general(&format!("{:?} must validate all the schemas (allOf){none}", self.name), found);
            }
        }

        if let Some(schema) = &limits.not
            && self.value(schema, value, None).is_valid()
        {
            self.general(&format!("{:?} must not validate the schema (not)", self.name), found);
        }
    }

    fn text(&mut self, limits: &Limits, format: &str, text: &str, found: &mut CheckResult) {
        found.matches += 1;

        // As in Kubernetes, report only the first violation among `maxLength`, `minLength` and `pattern`.
        let length = || text.chars().count() as u64;
        let value = || shown(&Value::String(text.to_owned()));
        self.budget.spend(text.len() / 64);
        if let Some(max) = limits.max_length.filter(|max| length() > *max) {
            let max = usize::try_from(max).unwrap_or(usize::MAX);
            self.report(FieldError::too_long(&self.field(), max), found);
        } else if let Some(min) = limits.min_length.filter(|min| length() < *min) {
            self.invalid(&value(), &format!("should be at least {min} chars long"), found);
        } else if !limits.pattern.is_empty() {
            let (pattern, cost) = Pattern::get(&limits.pattern);
            if self.budget.spend(cost + pattern.cost(text)) && !pattern.is_match(text) {
                let invalid = match &pattern.regex {
                    Ok(_) => String::new(),
                    Err(error) => format!(", but pattern is invalid: {error}"),
                };
                self.invalid(&value(), &format!("should match '{}{invalid}'", limits.pattern), found);
            }
        }

        if let Some(is_valid) = format::check_text(format, text) {
            found.matches += 1;
            self.budget.spend(text.len() / 16);
            if !is_valid {
                self.type_error(format, text, found);
            }
        }
    }

    fn number(&mut self, limits: &Limits, types: &[JsonType], format: &str, number: &Number, found: &mut CheckResult) {
        found.matches += 2;
        if let [ty] = types
            && !format::holds(*ty, format, number)
        {
            let format =
                if format.is_empty() { "(default format)".to_owned() } else { format!("with format {format}") };
            let detail = format!("Checked value must be of type {} {format} in {}", ty.name(), self.name);
            self.general(&detail, found);
        }

        let value = Decimal::new(number);
        if let Some(factor) = &limits.multiple_of {
            if !Decimal::new(factor).is_positive() {
                let factor = number::shown(factor);
                let detail = format!("factor MultipleOf declared for {} must be positive: {factor}", self.name);
                self.report(FieldError::new(FieldErrorReason::Invalid, &self.field(), Some(&factor), &detail), found);
            } else if !value.is_multiple_of(Decimal::new(factor)) {
                let detail = format!("should be a multiple of {}", number::shown_limit(factor, number));
                self.invalid(&number::shown(number), &detail, found);
            }
        }

        let mut bound = |bound: &Option<Bound>, is_low: bool, words: [&str; 2]| {
            let Some(Bound { value: limit, exclusive }) = bound else { return };
            let order = value.cmp(&Decimal::new(limit));
            let is_outside = if is_low { order.is_lt() } else { order.is_gt() };
            if is_outside || (*exclusive && order.is_eq()) {
                let words = words.get(usize::from(*exclusive)).copied().unwrap_or_default();
                let detail = format!("should be {words} {}", number::shown_limit(limit, number));
                self.invalid(&number::shown(number), &detail, found);
            }
        };
        bound(&limits.minimum, true, ["greater than or equal to", "greater than"]);
        bound(&limits.maximum, false, ["less than or equal to", "less than"]);
    }

    fn items(&mut self, schema: &Structural, items: &[Value], old: Option<&Value>, found: &mut CheckResult) {
        found.matches += 2;
        let limits = &schema.limits;
        if let Some(item_schema) = &schema.items {
            let old = old.and_then(|old| OldItems::new(schema, old));
            self.budget.spend(if old.is_some() { items.len() } else { 0 });
            for (index, item) in items.iter().enumerate() {
                let old = old.as_ref().and_then(|old| old.get(item));
                let result = self.within(&format!("[{index}]"), |check| check.value(item_schema, item, old));
                found.merge(result);
            }
        }

        let size = items.len() as u64;
        if let Some(min) = limits.min_items.filter(|min| size < *min) {
            self.invalid(&size.to_string(), &format!("should have at least {min} items"), found);
        }
        if let Some(max) = limits.max_items.filter(|max| size > *max) {
            self.too_many(items.len(), max, found);
        }

        if limits.unique_items {
            let mut seen = HashSet::new();
            if !items.iter().all(|item| seen.insert(item.to_string())) {
                self.invalid("\"\"", "shouldn't contain duplicates", found);
            }
        }
    }

    fn enumeration(&mut self, limits: &Limits, value: &Value, found: &mut CheckResult) {
        let allowed = &limits.enumeration;
        if allowed.is_empty() || allowed.iter().any(|allowed| is_equal(allowed, value)) {
            return;
        }

        let text = |value: &Value| match value {
            Value::String(text) => Value::from(text.as_str()).to_string(),
            other => Value::from(other.to_string()).to_string(),
        };
        let allowed: Vec<String> = allowed.iter().map(text).collect();
        let detail = format!("supported values: {}", allowed.join(", "));
        self.report(
            FieldError::new(FieldErrorReason::NotSupported, &self.field(), Some(&shown(value)), &detail),
            found,
        );
    }

    fn members(
        &mut self,
        schema: &Structural,
        map: &Map<String, Value>,
        old: Option<&Map<String, Value>>,
        found: &mut CheckResult,
    ) {
        let limits = &schema.limits;
        let size = map.len() as u64;
        if let Some(min) = limits.min_properties.filter(|min| size < *min) {
            self.invalid(&size.to_string(), &format!("should have at least {min} properties"), found);
        }
        if let Some(max) = limits.max_properties.filter(|max| size > *max) {
            self.too_many(map.len(), max, found);
        }

        let is_root = self.name.is_empty();
        for (key, value) in map {
            let (member, step) = match (schema.properties.get(key), &schema.additional) {
                (Some(property), _) if is_root => (property, Cow::Borrowed(key.as_str())),
                (Some(property), _) => (property, Cow::Owned(format!(".{key}"))),
                (None, Additional::Schema(values)) => (&**values, Cow::Owned(format!(".{key}"))),
                (None, Additional::None | Additional::Any) => continue,
            };

            // Check `apiVersion` and `kind` even if they seem unchanged. The old object has been converted to the
            // requested version, which hides changes of these two fields.
            let old = if is_root && matches!(key.as_str(), "apiVersion" | "kind") { None } else { old };
            let old = old.and_then(|old| old.get(key));
            let result = self.within(&step, |check| check.value(member, value, old));
            found.merge(result);
        }

        for key in limits.required.iter().filter(|key| !map.contains_key(*key)) {
            let field = self.within(&format!(".{key}"), |check| check.field());
            self.report(FieldError::required(&field, ""), found);
        }
    }

    /// Runs `check` with the path segment `step`, such as `.spec` or `[0]`, appended to `self.name`.
    fn within<T>(&mut self, step: &str, check: impl FnOnce(&mut Self) -> T) -> T {
        self.budget.spend(step.len() / 64);
        let length = self.name.len();
        self.name.push_str(step);
        let result = check(self);
        self.name.truncate(length);
        result
    }

    fn field(&self) -> Path {
        match self.name.strip_prefix('.').unwrap_or(&self.name) {
            "" => whole(self.at),
            name => self.at.child(name),
        }
    }

    fn report(&mut self, error: FieldError, found: &mut CheckResult) {
        self.budget.spend((error.field.len() + error.body.len()) / 256);
        found.errors.add(error);
    }

    /// Reports an invalid value. `value` is the text that the message shows.
    fn invalid(&mut self, value: &str, problem: &str, found: &mut CheckResult) {
        let detail = format!("{} in body {problem}", self.name);
        self.report(FieldError::new(FieldErrorReason::Invalid, &self.field(), Some(value), &detail), found);
    }

    /// Reports an error that Kubernetes assigns to no field.
    fn general(&mut self, detail: &str, found: &mut CheckResult) {
        self.report(general(self.at, detail), found);
    }

    fn type_error(&mut self, expected: &str, actual: &str, found: &mut CheckResult) {
        let actual = shown(&Value::from(actual));
        let detail = format!("{} in body must be of type {expected}: {actual}", self.name);
        self.report(FieldError::new(FieldErrorReason::TypeInvalid, &self.field(), Some(&actual), &detail), found);
    }

    fn too_many(&mut self, size: usize, max: u64, found: &mut CheckResult) {
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        self.report(FieldError::too_many(&self.field(), size, max), found);
    }
}

fn types(schema: &Structural) -> &'static [JsonType] {
    if schema.int_or_string {
        return &[JsonType::Integer, JsonType::String];
    }
    match schema.ty {
        None => &[],
        Some(JsonType::Array) => &[JsonType::Array],
        Some(JsonType::Boolean) => &[JsonType::Boolean],
        Some(JsonType::Integer) => &[JsonType::Integer],
        Some(JsonType::Number) => &[JsonType::Number],
        Some(JsonType::Object) => &[JsonType::Object],
        Some(JsonType::String) => &[JsonType::String],
    }
}

/// Returns the expected and the actual type, as Kubernetes names them, if they differ.
fn type_error(schema: &Structural, types: &[JsonType], format: &str, value: &Value) -> Option<(String, &'static str)> {
    let names = || types.iter().map(|ty| ty.name()).collect::<Vec<_>>().join(",");
    let (actual, actual_format) = match value {
        Value::Null => return (!types.is_empty() && !schema.nullable).then(|| (names(), "null")),
        Value::Bool(_) => (JsonType::Boolean, ""),
        Value::String(_) => (JsonType::String, ""),
        Value::Array(_) => (JsonType::Array, ""),
        Value::Object(_) => (JsonType::Object, ""),
        Value::Number(number) if number.is_i64() => (JsonType::Integer, "int64"),
        Value::Number(_) => (JsonType::Number, "float64"),
    };

    let is_integer = |number: &Number| {
        let number = Decimal::new(number);
        let max = FLOAT_INTEGER_MAX;
        number.is_integer() && (Decimal::new(&(-max).into())..=Decimal::new(&max.into())).contains(&number)
    };

    // Unlike Kubernetes, do not accept a list in place of a string with a format, because no client could read such an
    // object.
    let matches = types.contains(&actual)
        || (actual == JsonType::Integer && types.contains(&JsonType::Number))
        || (types.contains(&JsonType::Integer) && value.as_number().is_some_and(is_integer));
    if matches || (types.is_empty() && matches!(value, Value::String(_) | Value::Array(_))) {
        None
    } else if !format.is_empty() && !matches!(value, Value::String(_) | Value::Array(_)) {
        Some((format.to_owned(), actual_format))
    } else {
        Some((names(), actual.name()))
    }
}

/// Compares JSON values. `1` equals `1.0`.
fn is_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => Decimal::new(a) == Decimal::new(b),
        _ => a == b,
    }
}

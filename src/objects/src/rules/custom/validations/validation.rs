//! [`Rules`]: the compiled CEL rules of a schema, and the walk that runs them on an object.
//!
//! A *transition rule* refers to `oldSelf`, the stored value. *Ratcheting* is Kubernetes' term for ignoring the failure
//! of any other rule if an update leaves the value unchanged.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use quilt_values::shorten::shortened;
use serde_json::Value;

use super::compile::{Compiled, compile};
use super::declare::declare;
use super::report::Report;
use crate::kinds::crd::structural::{Additional, JsonType, Rule, Structural};
use crate::kinds::schema::Text;
use crate::rules::cel::declared::{Declared, escape};
use crate::rules::cel::evaluation::Evaluation;
use crate::rules::cel::meter::{EXPRESSION_LIMIT, Failure, Meter};
use crate::rules::cel::program::Node;
use crate::rules::cel::value::{Val, equal, equal_json, read};
use crate::rules::custom::definition::field_path::{Brackets, resolve};
use crate::rules::custom::lazy_path::Place;
use crate::rules::custom::values::{SHOWN_BYTES_MAX, shown};

/// Maximum cost of all rules for one object.
pub(crate) const OBJECT_LIMIT: u64 = 10_000_000;
/// Maximum size of a message that an expression makes, in bytes.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;
const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// The compiled rules of one version of a CustomResourceDefinition.
#[derive(Debug)]
pub struct Rules {
    root: Option<Site>,
    /// The memory that the regular expressions of the rules take.
    pattern_bytes: usize,
}

/// A node of the schema with rules, or with such nodes below it.
#[derive(Debug, Default)]
struct Site {
    /// `None` if rules cannot see the value.
    declared: Option<Arc<Declared>>,
    ty: Option<JsonType>,
    rules: Vec<SiteRule>,
    properties: BTreeMap<String, Site>,
    /// The node for the items of a list, or for the values of a map.
    elements: Option<Box<Site>>,
    /// Rules in `allOf`, which see the same value.
    all_of: Vec<Site>,
}

#[derive(Debug)]
struct SiteRule {
    rule: Rule,
    compiled: Result<Compiled, String>,
    /// The field that errors name, relative to the node.
    field: String,
}

impl Rules {
    /// Compiles all rules of a schema. An invalid rule refuses every object that it applies to.
    #[must_use]
    pub fn compile(schema: &Structural) -> Self {
        Self::compile_schema(schema, true)
    }

    /// Compiles the rules for a value within an object.
    pub(crate) fn compile_value(schema: &Structural) -> Self {
        Self::compile_schema(schema, schema.embedded_resource)
    }

    fn compile_schema(schema: &Structural, is_resource: bool) -> Self {
        let mut pattern_bytes = 0;
        let root = if has_rules(schema) {
            compile_site(schema, schema, declare(schema, is_resource), &mut pattern_bytes)
        } else {
            None
        };
        Self { root, pattern_bytes }
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// Returns the cost of compiling the rules, in the units of the cost limits.
    pub(crate) const fn cost(&self) -> u64 {
        self.pattern_bytes as u64 / 8
    }

    /// Checks an object. On updates `old` is the stored object. Transition rules compare with it, and the failures of
    /// other rules are ratcheted.
    pub fn check(&self, new: &Value, old: Option<&Value>, at: &Path, errors: &mut Vec<FieldError>) {
        self.check_within(OBJECT_LIMIT, new, old, at, errors);
    }

    /// Checks an object like `check`, but with the cost limit `limit`. Returns how much of the limit is left.
    pub(crate) fn check_within(
        &self,
        limit: u64,
        new: &Value,
        old: Option<&Value>,
        at: &Path,
        errors: &mut Vec<FieldError>,
    ) -> u64 {
        let Some(root) = &self.root else { return limit };
        let mut run = RuleRun { remaining: limit, errors: Report::new(errors) };
        let old = old.filter(|old| !old.is_null());
        let correlated = old.map(|old| Correlated::new(new, old, root.declared.as_deref()));

        // Only a limit ends the walk early, and its error has been reported.
        let _ = run.value(root, new, old, Ratchet { current: correlated.as_ref(), nearest: None }, &Place::Root(at));
        run.remaining
    }
}

pub(crate) fn has_rules(schema: &Structural) -> bool {
    let additional = match &schema.additional {
        Additional::Schema(values) => Some(&**values),
        Additional::None | Additional::Any => None,
    };
    !schema.rules.is_empty()
        || schema.properties.values().chain(schema.items.as_deref()).chain(additional).any(has_rules)
        || schema.limits.all_of.iter().any(has_rules)
}

/// Compiles the rules of a schema and of the schemas below it. Returns `None` if there are none.
///
/// The rules are taken from `rules`, and the structure from `node`. The two differ only within `allOf`, whose schemas
/// have no structure.
fn compile_site(
    rules: &Structural,
    node: &Structural,
    declared: Option<Arc<Declared>>,
    pattern_bytes: &mut usize,
) -> Option<Site> {
    let compiled = rules.rules.iter().filter_map(|rule| {
        let compiled = match &declared {
            Some(declared) => compile(rule, declared, pattern_bytes)?,
            None => Err("failed to convert to declType for CEL validation rules".into()),
        };
        Some(SiteRule { rule: rule.clone(), compiled, field: shown_path(&rule.field_path, node) })
    });
    let mut found = Site { rules: compiled.collect(), ty: node.ty, ..Site::default() };

    if let Some(declared) = &declared {
        for (name, property) in &rules.properties {
            let Some(below) = node.properties.get(name) else { continue };
            // The rules of enclosing objects cannot refer to a field whose name cannot be escaped as a CEL identifier.
            // The field can still have rules itself, so derive its type separately.
            let value = match escape(name) {
                Some(_) => declared.property(name).cloned(),
                None => declare(below, below.embedded_resource),
            };
            if let Some(value) = value
                && let Some(site) = compile_site(property, below, Some(value), pattern_bytes)
            {
                found.properties.insert(name.clone(), site);
            }
        }
    }

    let elements = match (&rules.items, &node.items, &rules.additional, &node.additional) {
        (Some(rules), Some(node), ..) => Some((rules, node)),
        (_, _, Additional::Schema(rules), Additional::Schema(node)) => Some((rules, node)),
        _ => None,
    };
    if let Some((rules, node)) = elements {
        let value = declared.as_ref().and_then(|declared| declared.elements().cloned());
        found.elements = compile_site(rules, node, value, pattern_bytes).map(Box::new);
    }

    let all_of = rules.limits.all_of.iter();
    found.all_of = all_of.filter_map(|rules| compile_site(rules, node, declared.clone(), pattern_bytes)).collect();
    found.declared = declared;

    let is_empty =
        found.rules.is_empty() && found.properties.is_empty() && found.elements.is_none() && found.all_of.is_empty();
    (!is_empty).then_some(found)
}

/// The `fieldPath` of a rule as errors show it. Empty if the rule has none.
fn shown_path(path: &str, schema: &Structural) -> String {
    let Ok((names, _)) = resolve(path, schema, Brackets::Allowed) else { return String::new() };
    let mut shown = Path::new("");
    let mut schema = Some(schema);
    for name in names {
        let is_field = schema.is_none_or(|schema| !schema.properties.is_empty());
        shown = if is_field { shown.child(&name) } else { shown.key(&name) };
        schema = schema.and_then(|schema| schema.member(&name));
    }
    shown.to_string()
}

/// A new value and the old one that it replaces.
struct Correlated<'a> {
    new: &'a Value,
    old: &'a Value,
    declared: Option<&'a Declared>,
    /// Whether both are equal, if already compared.
    unchanged: Cell<Option<bool>>,
}

impl<'a> Correlated<'a> {
    const fn new(new: &'a Value, old: &'a Value, declared: Option<&'a Declared>) -> Self {
        Self { new, old, declared, unchanged: Cell::new(None) }
    }

    fn is_unchanged(&self, remaining: &mut u64) -> bool {
        if let Some(known) = self.unchanged.get() {
            return known;
        }

        let mut meter = Meter::new(*remaining);
        let compared = match self.declared.map(|declared| (read(self.new, declared), read(self.old, declared))) {
            Some((Ok(new), Ok(old))) => equal(&new, &old, &mut meter),
            _ => equal_json(self.new, self.old, &mut meter),
        };
        *remaining = remaining.saturating_sub(meter.cost());

        let unchanged = compared == Ok(true);
        self.unchanged.set(Some(unchanged));
        unchanged
    }
}

/// The pairs of new and old values that decide whether a failure is ratcheted. It is if `current` is unchanged, or if
/// there is no `current` and `nearest` is unchanged.
#[derive(Clone, Copy)]
struct Ratchet<'c> {
    /// The value itself, if it has an old value.
    current: Option<&'c Correlated<'c>>,
    /// The nearest enclosing value that has an old value.
    nearest: Option<&'c Correlated<'c>>,
}

impl<'c> Ratchet<'c> {
    fn forgives(self, remaining: &mut u64) -> bool {
        self.current.or(self.nearest).is_some_and(|correlated| correlated.is_unchanged(remaining))
    }

    /// Returns the ratchet for a child of this value.
    fn below(self, correlated: Option<&'c Correlated<'c>>) -> Self {
        match self.current {
            Some(current) => Self { current: correlated, nearest: Some(current) },
            None => self,
        }
    }
}

/// The cost budget or the room for errors is used up. An error that says so has been reported.
struct Exhausted;

/// The values of a rule's variables `self` and `oldSelf`, and their type.
#[derive(Clone, Copy)]
struct RuleInput<'a> {
    new: &'a Value,
    old: Option<&'a Value>,
    declared: &'a Declared,
}

/// One check of an object, with the cost that remains and the errors so far.
struct RuleRun<'r> {
    remaining: u64,
    errors: Report<'r>,
}

impl RuleRun<'_> {
    fn value(
        &mut self,
        site: &Site,
        new: &Value,
        old: Option<&Value>,
        ratchet: Ratchet<'_>,
        place: &Place<'_>,
    ) -> Result<(), Exhausted> {
        if new.is_null() {
            return Ok(());
        }

        if !site.rules.is_empty() {
            self.rules(site, new, old, ratchet, place)?;
        }
        for all_of in &site.all_of {
            self.value(all_of, new, old, Ratchet { current: None, ..ratchet }, place)?;
        }

        match new {
            Value::Object(new) => {
                let previous = |key: &str| old?.get(key).filter(|old| !old.is_null());
                let below = |key: &str| {
                    site.elements
                        .as_deref()
                        .map(|site| (site, true))
                        .or_else(|| Some((site.properties.get(key)?, false)))
                };
                for (key, value) in new {
                    let Some((below, is_map)) = below(key) else { continue };
                    let old = previous(key);
                    let correlated = old.map(|old| Correlated::new(value, old, below.declared.as_deref()));
                    let place = if is_map { Place::Key(place, key) } else { Place::Child(place, key) };

                    // Do not ratchet `apiVersion` and `kind`. The old object has been converted to the requested
                    // version, which hides changes of these two fields.
                    let is_type = ratchet.nearest.is_none()
                        && ratchet.current.is_some()
                        && (key == "apiVersion" || key == "kind");
                    let ratchet = if is_type {
                        Ratchet { current: None, nearest: None }
                    } else {
                        ratchet.below(correlated.as_ref())
                    };
                    self.value(below, value, old, ratchet, &place)?;
                }
            }
            Value::Array(new) => {
                let Some(below) = &site.elements else { return Ok(()) };
                let keys = site.declared.as_ref().and_then(|declared| declared.list_keys());
                let previous = keys.and_then(|keys| Some(OldItems::new(old?.as_array()?, keys)));
                for (index, value) in new.iter().enumerate() {
                    let old = previous.as_ref().and_then(|items| items.get(value));
                    let correlated = old.map(|old| Correlated::new(value, old, below.declared.as_deref()));
                    self.value(below, value, old, ratchet.below(correlated.as_ref()), &Place::Index(place, index))?;
                }
            }
            _ => {}
        }

        Ok(())
    }

    /// Adds an error. Fails if the report is then full, so that no further rule runs.
    fn report(&mut self, error: FieldError) -> Result<(), Exhausted> {
        self.errors.add(error);
        if self.errors.is_full() { Err(Exhausted) } else { Ok(()) }
    }

    fn invalid(&mut self, site: &Site, place: &Place<'_>, detail: &str) -> Result<(), Exhausted> {
        let ty = Value::from(site.ty.map_or("", JsonType::name));
        self.report(FieldError::invalid(&place.path(), &ty, detail))
    }

    fn rules(
        &mut self,
        site: &Site,
        new: &Value,
        old: Option<&Value>,
        ratchet: Ratchet<'_>,
        place: &Place<'_>,
    ) -> Result<(), Exhausted> {
        for rule in &site.rules {
            if self.remaining == 0 {
                self.invalid(site, place, OUT_OF_BUDGET)?;
                return Err(Exhausted);
            }

            match (&rule.compiled, &site.declared) {
                (Ok(compiled), Some(declared)) => {
                    // A transition rule needs an old value.
                    if !compiled.uses_old_self || old.is_some() || rule.rule.optional_old_self {
                        self.rule(site, rule, compiled, RuleInput { new, old, declared }, ratchet, place)?;
                    }
                }
                (Ok(_), None) => {}
                (Err(error), _) => self.invalid(site, place, &format!("rule compile error: {error}"))?,
            }
        }
        Ok(())
    }

    fn rule<'a>(
        &mut self,
        site: &'a Site,
        rule: &'a SiteRule,
        compiled: &'a Compiled,
        input: RuleInput<'a>,
        ratchet: Ratchet<'_>,
        place: &Place<'_>,
    ) -> Result<(), Exhausted> {
        let RuleInput { new, old, declared } = input;
        let shown = if rule.rule.message.is_empty() { rule.rule.rule.trim() } else { rule.rule.message.trim() };
        let limit = EXPRESSION_LIMIT.min(self.remaining);

        let variables = read(new, declared).and_then(|new| {
            let old = if compiled.uses_old_self || compiled.message.is_some() {
                old.map(|old| read(old, declared)).transpose()?
            } else {
                None
            };
            Ok(vec![new, if rule.rule.optional_old_self { Val::optional(old) } else { old.unwrap_or(Val::Null) }])
        });

        let outcome = variables.and_then(|variables| {
            let mut evaluation = Evaluation::new(variables, limit);
            let outcome = evaluation.run(&compiled.condition);
            self.remaining = self.remaining.saturating_sub(evaluation.meter.cost());
            Ok((outcome?, evaluation))
        });

        let evaluation = match outcome {
            Ok((Val::Bool(true), _)) => return Ok(()),
            Ok((_, evaluation)) => evaluation,
            Err(Failure::Limit) if limit < EXPRESSION_LIMIT => {
                self.invalid(site, place, OUT_OF_BUDGET)?;
                return Err(Exhausted);
            }
            Err(Failure::Limit) => {
                let detail = format!(
                    "'operation cancelled: actual cost limit exceeded': no further validation rules will be run due to call cost exceeds limit for rule: {shown}"
                );
                self.invalid(site, place, &detail)?;
                return Err(Exhausted);
            }
            Err(Failure::NoOverload) => {
                let error = Failure::NO_OVERLOAD_TEXT;
                let detail = format!(
                    "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {shown}"
                );
                return self.invalid(site, place, &detail);
            }
            Err(Failure::Error(error)) => {
                // Shorten the error, because it may contain a whole value.
                let error = shortened(&error, SHOWN_BYTES_MAX);
                return self.invalid(site, place, &format!("{error} evaluating rule: {shown}"));
            }
        };

        if !compiled.uses_old_self && ratchet.forgives(&mut self.remaining) {
            return Ok(());
        }

        let path = if rule.field.is_empty() { place.path() } else { place.path().child(&rule.field) };
        let detail = match &compiled.message {
            Some(Ok(message)) => match self.message(evaluation, message, &rule.rule.message_expression) {
                Ok(message) => message,
                Err(error) => {
                    let ty = Value::from(site.ty.map_or("", JsonType::name));
                    self.report(FieldError::invalid(&path, &ty, &error))?;
                    return Err(Exhausted);
                }
            },
            _ => None,
        };
        let detail = detail.unwrap_or_else(|| {
            if rule.rule.message.is_empty() { format!("failed rule: {shown}") } else { shown.to_owned() }
        });

        self.report(error(&rule.rule.reason, &path, new, &detail))
    }

    /// Evaluates a `messageExpression`. Returns `None` if it fails, or if the message is empty, too long or has a line
    /// break. Returns an error only if a cost limit is exceeded.
    fn message<'a>(
        &mut self,
        mut evaluation: Evaluation<'a>,
        message: &'a Node,
        expression: &str,
    ) -> Result<Option<String>, String> {
        let limit = EXPRESSION_LIMIT.min(self.remaining);
        evaluation.meter = Meter::new(limit);
        let outcome = evaluation.run(message);
        self.remaining = self.remaining.saturating_sub(evaluation.meter.cost());

        match outcome {
            Err(Failure::Limit) if limit < EXPRESSION_LIMIT => Err(
                "messageExpression evaluation failed due to running out of cost budget, no further validation rules will be run".into(),
            ),
            Err(Failure::Limit) => Err(format!(
                "no further validation rules will be run due to call cost exceeds limit for messageExpression: {expression:?}"
            )),
            Err(Failure::Error(_) | Failure::NoOverload) => Ok(None),
            Ok(message) => {
                let message = message.text().unwrap_or_default().trim();
                let is_shown = !message.is_empty() && message.len() <= MESSAGE_BYTES_MAX && !message.contains('\n');
                Ok(is_shown.then(|| message.to_owned()))
            }
        }
    }
}

fn error(reason: &str, path: &Path, value: &Value, detail: &str) -> FieldError {
    let is_large = value.is_object() || value.is_array();
    match reason {
        "FieldValueForbidden" => FieldError::forbidden(path, detail),
        "FieldValueRequired" => FieldError::required(path, detail),
        "FieldValueDuplicate" if is_large => {
            FieldError { reason: FieldErrorReason::Duplicate, field: path.to_string(), body: "Duplicate value".into() }
        }
        "FieldValueDuplicate" => FieldError::new(FieldErrorReason::Duplicate, path, Some(&shown(value)), ""),
        // Leave the value out of the message, because an object or a list would be too long to show.
        _ if is_large => FieldError {
            reason: FieldErrorReason::Invalid,
            field: path.to_string(),
            body: format!("Invalid value: {detail}"),
        },
        _ => FieldError::new(FieldErrorReason::Invalid, path, Some(&shown(value)), detail),
    }
}

/// The old items of a list, by their values of the fields in `x-kubernetes-list-map-keys`.
struct OldItems<'a> {
    keys: &'a [Text],
    items: BTreeMap<String, &'a Value>,
}

impl<'a> OldItems<'a> {
    fn new(old: &'a [Value], keys: &'a [Text]) -> Self {
        let mut items = BTreeMap::new();
        for item in old {
            if let Some(key) = item_key(item, keys) {
                items.entry(key).or_insert(item);
            }
        }
        Self { keys, items }
    }

    fn get(&self, item: &Value) -> Option<&'a Value> {
        self.items.get(&item_key(item, self.keys)?).copied()
    }
}

/// Returns the values of an item's keys as JSON. `None` unless all are present and scalar.
fn item_key(item: &Value, keys: &[Text]) -> Option<String> {
    let mut all = String::new();
    for key in keys {
        match item.get(&**key)? {
            Value::Null | Value::Array(_) | Value::Object(_) => return None,
            scalar => all.push_str(&scalar.to_string()),
        }
        all.push(',');
    }
    Some(all)
}

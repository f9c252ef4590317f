//! Validation, defaults and warnings of the built-in kinds, as tables in `kinds/rules/`.
//!
//! `docs/extend/a-rule.md` describes their format. What relates several fields is a [`Check`] that a table names.

mod apply;
mod parse;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::LazyLock;

use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use quilt_values::go_struct;
use serde_json::Value;

use crate::kinds::Kind;
use crate::rules::custom::lazy_path::Place;

const MODULES: &[&Module] = &[
    &super::shared::RULES,
    &super::pod::RULES,
    &super::storage::RULES,
    &super::network::RULES,
    &super::cluster::RULES,
    &super::core::RULES,
    &super::devices::RULES,
    &super::webhooks::RULES,
    &super::admission_expressions::RULES,
];

static TABLES: LazyLock<Tables> = LazyLock::new(|| parse::parse(MODULES).expect("a test parses the tables"));

/// Tables, and the functions that they name. All modules share one set of names.
pub(super) struct Module {
    pub tables: &'static [&'static str],
    pub formats: &'static [(&'static str, Format)],
    pub checks: &'static [(&'static str, Check)],
    pub setters: &'static [(&'static str, Setter)],
}

/// Returns what is wrong with a text.
pub(super) type Format = fn(&str) -> Vec<String>;
pub(super) type Check = fn(&Subject<'_>, &mut Findings);
/// Sets defaults. It must be idempotent.
pub(super) type Setter = fn(&mut Value);

/// Which rules apply: those of a feature level and of all before it. Replicas of different releases must accept and store
/// the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rules(u32);

impl Rules {
    /// These apply at every level.
    pub const LEVEL_1: Self = Self(1);
    pub const LEVEL_2: Self = Self(2);
    pub const LEVEL_3: Self = Self(3);
    /// All that this release has.
    pub const LATEST: Self = Self(u32::MAX);

    #[must_use]
    pub fn at(feature_level: u32) -> Self {
        Self(feature_level.max(1))
    }
}

/// The value that a rule is about. Absent values are `Null`.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub value: &'a Value,
    /// The stored value; `None` on create. Items of lists are matched by their index.
    pub old: Option<&'a Value>,
    /// The whole object.
    pub object: &'a Value,
    pub old_object: Option<&'a Value>,
    pub rules: Rules,
    at: &'a Place<'a>,
}

impl Subject<'_> {
    /// It allocates: call it only for an error.
    pub(super) fn path(&self) -> Path {
        self.at.path()
    }

    /// The value if it is a text, else the empty text.
    pub(super) fn text(&self) -> &str {
        self.value.as_str().unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub struct Findings {
    pub errors: Vec<FieldError>,
    pub warnings: Vec<String>,
    /// Warnings about what is stored, but ignored.
    pub without_effect: Vec<String>,
    /// Fields for which the tables replace what their type declares.
    pub(super) unchecked: Vec<String>,
}

impl Findings {
    /// Adds an error that shows the value.
    pub(super) fn refuse(&mut self, subject: &Subject<'_>, detail: &str) {
        self.errors.push(FieldError::invalid(&subject.path(), subject.value, detail));
    }

    /// Adds an error that shows the value as a struct of this [shape](go_struct).
    pub(super) fn refuse_struct(&mut self, subject: &Subject<'_>, shape: &str, detail: &str) {
        self.errors.push(go_struct::invalid(&subject.path(), subject.value, shape, detail));
    }
}

/// A part of a table, named by its first word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Section {
    Kind,
    Status,
    Defaults,
}

#[derive(Default)]
struct Tables {
    /// By section and kind: the `apiVersion`, and the index of its set.
    kinds: HashMap<(Section, &'static str), Vec<(&'static str, usize)>>,
    sets: Vec<Vec<Item>>,
}

enum Item {
    /// `own` are the rules on its line, and `nested` those below it.
    Field {
        path: Vec<Step>,
        presence: Presence,
        own: Vec<Item>,
        nested: Vec<Item>,
        /// Whether an absent value can break one of these rules. Most fields are absent, and need no look otherwise.
        checks_absent: bool,
    },
    If {
        conditions: Vec<Condition>,
        then: Vec<Item>,
        otherwise: Vec<Item>,
    },
    Use(usize),
    Check {
        check: Check,
        since: Rules,
    },
    Rule(Rule),
    Warn(&'static str),
    Unchecked,
    Default(Value),
    Set(Setter),
}

#[derive(Clone, Copy)]
enum Step {
    Child(&'static str),
    Items,
    Values,
    Keys,
}

/// Which values the rules about values see.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    NotEmpty,
    /// Also the empty text.
    Present,
    /// Also an absent one, as the empty text or 0.
    Always,
}

enum Condition {
    Field { is_absolute: bool, path: Vec<&'static str>, values: Vec<&'static str>, is_negated: bool },
    Create,
    Update,
    Change,
    Since(Rules),
}

struct Rule {
    test: Test,
    /// Replaces the detail of the error.
    message: Option<&'static str>,
    /// Replaces its field.
    at: Option<&'static str>,
    /// Replaces its reason.
    reason: Option<FieldErrorReason>,
    since: Rules,
}

enum Test {
    Required,
    NotZero,
    Forbidden,
    Invalid,
    OneOf(Vec<&'static str>),
    Range { min: Option<i64>, max: Option<i64> },
    MaxLength(usize),
    MaxItems(usize),
    Unique(Option<&'static str>),
    Format(Format),
    Immutable,
    ImmutableOnceSet,
}

impl Tables {
    fn of(&self, section: Section, kind: &Kind) -> &[Item] {
        let is_same =
            |api_version: &str| crate::kinds::split_api_version(api_version) == (&*kind.group, &*kind.version);
        let name: &str = &kind.kind;
        let kinds: &HashMap<(Section, &str), _> = &self.kinds;
        let versions = kinds.get(&(section, name)).filter(|_| kind.custom.is_none());
        let found = versions.into_iter().flatten().find(|(api_version, _)| is_same(api_version));
        found.map_or(&[], |(_, index)| self.set(*index))
    }

    fn set(&self, index: usize) -> &[Item] {
        self.sets.get(index).map_or(&[], Vec::as_slice)
    }

    fn check(&self, items: &[Item], object: &Value, old: Option<&Value>, rules: Rules, findings: &mut Findings) {
        let root = Path::new("");
        let subject = Subject { value: object, old, object, old_object: old, rules, at: &Place::Root(&root) };
        apply::check(self, items, &subject, Presence::Present, findings);
    }
}

/// Applies a section of the kind's table.
pub(super) fn check(
    section: Section,
    kind: &Kind,
    object: &Value,
    old: Option<&Value>,
    rules: Rules,
    findings: &mut Findings,
) {
    TABLES.check(TABLES.of(section, kind), object, old, rules, findings);
}

/// Sets the defaults of the kind's table, which level 1 lacks. Idempotent.
pub fn set_defaults(kind: &Kind, object: &mut Value, rules: Rules) {
    apply::set_defaults(&TABLES, TABLES.of(Section::Defaults, kind), object, rules);
}

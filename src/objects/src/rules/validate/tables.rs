//! Validation, defaults and warnings of the built-in kinds, as tables in `kinds/rules/`.
//!
//! A rule table is a text file. Each line names a field and its rules, and tabs nest the lines. `docs/extend/a-rule.md`
//! describes the format. A rule that relates several fields is a Rust function, a [`Check`], that a table calls by
//! name.
//!
//! The *feature level* is a replicated number that rises once all control-plane replicas support the next level. Higher
//! levels add rules.
//!
//! This file has the parsed form of the tables. `parse` builds it once, and `apply` runs it on an object.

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

/// A function that returns the problems of a text. Tables call it with `is NAME`.
pub(super) type Format = fn(&str) -> Vec<String>;
/// A function that checks a value. Tables call it with `check NAME`.
pub(super) type Check = fn(&Subject<'_>, &mut Findings);
/// A function that sets defaults, and must be idempotent. Tables call it with `set NAME`.
pub(super) type Setter = fn(&mut Value);

/// The rules that apply: those of one feature level of the cluster and of all earlier levels.
///
/// The level decides, and not the release of quiltd, because replicas of different releases must accept and store the
/// same objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rules(u32);

impl Rules {
    /// The rules that apply at every feature level.
    pub const LEVEL_1: Self = Self(1);
    pub const LEVEL_2: Self = Self(2);
    pub const LEVEL_3: Self = Self(3);
    /// All rules that this release has.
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
    /// Returns the path of the value. This allocates, so call it only for an error.
    pub(super) fn path(&self) -> Path {
        self.at.path()
    }

    /// Returns the value if it is a text, and the empty text otherwise.
    pub(super) fn text(&self) -> &str {
        self.value.as_str().unwrap_or_default()
    }
}

/// The errors and warnings that validation has found in an object.
#[derive(Debug, Default)]
pub struct Findings {
    pub errors: Vec<FieldError>,
    pub warnings: Vec<String>,
    /// Warnings about kinds and fields that are stored, but ignored.
    pub without_effect: Vec<String>,
    /// The paths of the fields that the module `declared` skips, because a rule table has dealt with them. That module
    /// checks the allowed values and bounds that the Kubernetes types declare.
    pub(super) unchecked: Vec<String>,
}

impl Findings {
    /// Adds an error that shows the value.
    pub(super) fn refuse(&mut self, subject: &Subject<'_>, detail: &str) {
        self.errors.push(FieldError::invalid(&subject.path(), subject.value, detail));
    }

    /// Adds an error that prints the value as Kubernetes prints a Go struct. The [shape](go_struct) lists the struct's
    /// fields.
    pub(super) fn refuse_struct(&mut self, subject: &Subject<'_>, shape: &str, detail: &str) {
        self.errors.push(go_struct::invalid(&subject.path(), subject.value, shape, detail));
    }
}

/// A top-level block of a table, named by its first word: the rules for an object (`kind`), the rules for writes to its
/// status (`status`), or its defaults (`defaults`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Section {
    Kind,
    Status,
    Defaults,
}

#[derive(Default)]
struct Tables {
    /// For each section and name of a kind: the kind's `apiVersion`s, each with its index into `sets`.
    kinds: HashMap<(Section, &'static str), Vec<(&'static str, usize)>>,
    /// The top-level blocks of all tables.
    sets: Vec<Vec<Item>>,
}

/// A line of a table, or one rule on a line.
enum Item {
    /// A line about the field at `path`. `own` are the rules on the line, and `nested` are the lines below it.
    Field {
        path: Vec<Step>,
        presence: Presence,
        own: Vec<Item>,
        nested: Vec<Item>,
        /// Whether an absent value can break one of these rules. If not, an absent field is skipped, and most fields
        /// are absent.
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

/// A step of a path: into a field, or into each item of a list, each value of a map or each key of a map.
#[derive(Clone, Copy)]
enum Step {
    Child(&'static str),
    Items,
    Values,
    Keys,
}

/// Which values count as *seen*. Most rules ignore a value that is not seen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// A value is seen unless it is absent or the empty text.
    NotEmpty,
    /// The empty text is also seen.
    Present,
    /// An absent value is also seen, as the empty text or 0.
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
    /// Replaces the path of the error.
    at: Option<&'static str>,
    /// Replaces the reason of the error.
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
    /// Returns the lines of one section of a kind's table. Custom kinds have none.
    fn find_section(&self, section: Section, kind: &Kind) -> &[Item] {
        if kind.custom.is_some() {
            return &[];
        }

        let is_same =
            |api_version: &str| crate::kinds::split_api_version(api_version) == (&*kind.group, &*kind.version);
        let name: &str = &kind.kind;
        let kinds: &HashMap<(Section, &str), _> = &self.kinds;
        let versions = kinds.get(&(section, name));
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
    TABLES.check(TABLES.find_section(section, kind), object, old, rules, findings);
}

/// Sets the defaults of the kind's table. Idempotent. Callers skip this at feature level 1, which has no such defaults.
pub fn set_defaults(kind: &Kind, object: &mut Value, rules: Rules) {
    apply::set_defaults(&TABLES, TABLES.find_section(Section::Defaults, kind), object, rules);
}

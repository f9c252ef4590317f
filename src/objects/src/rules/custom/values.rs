//! Validates custom objects against their schema, with the messages of Kubernetes.
//!
//! Three things are checked: the keywords of the schema, embedded resources, and that lists with the
//! `x-kubernetes-list-type` `set` or `map` have no duplicates. An update may keep invalid values that it does not
//! change, since the schema may have become stricter after the object was written. The work of a check is limited by a
//! `Budget` of steps, since users write both the schema and the object.

mod embedded;
mod format;
mod keywords;
mod number;
pub(super) mod pattern;
mod unchanged;
mod unique;

use std::io;

pub(crate) use format::is_text_format;
pub(super) use keywords::Budget;
use quilt_values::field_error::{FieldError, FieldErrorReason, Path};
use serde_json::Value;

use super::lazy_path::Place;
use crate::kinds::crd::structural::Structural;

/// The most errors that are reported.
pub(super) const ERRORS_MAX: usize = 100;
/// The largest size of all reported errors together.
pub(super) const ERROR_BYTES_MAX: usize = 1 << 20;
/// The length at which values are cut in messages. An object of 3 MiB could otherwise cause a response of 300 MiB.
pub(super) const SHOWN_BYTES_MAX: usize = 4096;

/// Checks `new`, which is at `at`, and adds its errors to `errors`. `old` is the value before an update.
///
/// A part that equals its counterpart in `old` may violate the schema's keywords, and duplicates are accepted if `old`
/// has some too. Embedded resources are always checked.
pub fn check(schema: &Structural, new: &Value, old: Option<&Value>, at: &Path, errors: &mut Vec<FieldError>) {
    check_within(&mut Budget::default(), schema, new, old, at, errors);
}

/// Does what [`check`] does, with a budget that several values share.
pub(super) fn check_within(
    budget: &mut Budget,
    schema: &Structural,
    new: &Value,
    old: Option<&Value>,
    at: &Path,
    errors: &mut Vec<FieldError>,
) {
    let mut found = Errors::default();
    keywords::check(budget, schema, new, old, at, &mut found);
    embedded::check(schema, new, &Place::Root(at), &mut found);
    unique::check(schema, new, old, &Place::Root(at), &mut found);
    found.report(errors);
}

/// Checks an object that was changed through the status subresource: the schema's keywords only for `status`, and
/// duplicates in the whole object. `schema` is the schema of the whole object.
pub fn check_status(schema: &Structural, new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let mut found = Errors::default();
    if let (Some(schema), Some(status)) = (schema.properties.get("status"), new.get("status")) {
        let budget = &mut Budget::default();
        keywords::check(budget, schema, status, old.get("status"), &Path::new("status"), &mut found);
    }
    unique::check(schema, new, Some(old), &Place::Root(&Path::new("")), &mut found);
    found.report(errors);
}

/// Returns the error of an invalid `pattern`, as Go reports it. Also returns an error if `budget` is used up.
pub(super) fn pattern_error(budget: &mut Budget, pattern: &str) -> Option<String> {
    if !budget.spend(1) {
        return Some("the patterns of this schema are too large together".to_owned());
    }

    let (pattern, cost) = pattern::Pattern::get(pattern);
    budget.spend(cost);
    pattern.regex.as_ref().err().cloned()
}

/// Distinct errors, up to a limit.
#[derive(Debug, Default)]
struct Errors {
    list: Vec<FieldError>,
    bytes: usize,
}

impl Errors {
    fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    fn is_full(&self) -> bool {
        self.list.len() >= ERRORS_MAX || self.bytes >= ERROR_BYTES_MAX
    }

    fn add(&mut self, error: FieldError) {
        if !self.is_full() && !self.list.contains(&error) {
            self.bytes += error.field.len() + error.body.len();
            self.list.push(error);
        }
    }

    fn extend(&mut self, errors: impl IntoIterator<Item = FieldError>) {
        errors.into_iter().for_each(|error| self.add(error));
    }

    fn report(self, errors: &mut Vec<FieldError>) {
        let is_full = self.is_full();
        errors.extend(self.list);
        if is_full {
            errors.push(and_more());
        }
    }
}

/// Returns the final error that stands for the errors that are not reported.
pub(super) fn and_more() -> FieldError {
    general(&Path::new(""), "there may be more errors: only the first ones are reported")
}

/// Returns the path for errors about the whole value at `at`. Kubernetes calls the root `<nil>`.
fn whole(at: &Path) -> Path {
    if at.to_string().is_empty() { Path::new("<nil>") } else { at.clone() }
}

/// Returns an error about the whole value at `at`. The message shows `""` in place of the value.
fn general(at: &Path, detail: &str) -> FieldError {
    FieldError::new(FieldErrorReason::Invalid, &whole(at), Some("\"\""), detail)
}

/// Returns `value` as messages show it.
pub(super) fn shown(value: &Value) -> String {
    if let Value::Number(number) = value {
        return number::shown(number);
    }

    let mut text = Shown(Vec::new());
    let is_whole = serde_json::to_writer(&mut text, value).is_ok();
    let mut text = String::from_utf8_lossy(&text.0).into_owned();
    if !is_whole {
        text.push('…');
    }
    text
}

/// JSON text that is truncated at [`SHOWN_BYTES_MAX`].
struct Shown(Vec<u8>);

impl io::Write for Shown {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = SHOWN_BYTES_MAX - self.0.len();
        self.0.extend(bytes.iter().take(room));
        if bytes.len() > room { Err(io::ErrorKind::WriteZero.into()) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;

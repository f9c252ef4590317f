//! Computes the transaction (the *plan*) that changes an existing object: reads the stored version, derives the new
//! version from it, checks the client's preconditions, and passes the new version to admission. Every update, patch and
//! apply goes through here.

use quilt_proto::{Key, Record};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::status::Status;
use serde_json::Value;

use crate::http::problem::Problem;
use crate::store::commit::{WriteOutcome, WritePlan};
use crate::store::records;
use crate::write::ObjectWrite;
use crate::write::admission::{self, Part};

/// Plans a new version of an object; `make` derives it from the stored one.
pub fn plan(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    make: &(dyn Fn(&Value) -> Result<Value, Problem> + Sync),
) -> Result<WritePlan<Value>, Problem> {
    let key = write.key(write.name)?;
    plan_stored(write, view, part, &key, view.get(&key)?, make)
}

/// Plans like [`plan`], for a caller that has already read the record at `key`.
pub(crate) fn plan_stored(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    key: &Key,
    record: Option<Record>,
    make: &(dyn Fn(&Value) -> Result<Value, Problem> + Sync),
) -> Result<WritePlan<Value>, Problem> {
    let record = record.ok_or_else(|| Problem::not_found(write.kind, write.name))?;
    let old = records::parse(&write.store().root_key, write.kind, &record)?;
    let new = make(&old)?;

    check_preconditions(write, &old, &new)?;
    admission::plan(write, view, part, key, Some((&old, &record)), new)
}

/// Checks the uid and the resourceVersion in the new version, if any, against the stored object.
fn check_preconditions(write: &ObjectWrite<'_>, old: &Value, new: &Value) -> Result<(), Problem> {
    let text = |object: &Value, field: &str| field::text_or_empty(object, &["metadata", field]).to_owned();

    let uid = text(new, "uid");
    let stored_uid = text(old, "uid");
    if !uid.is_empty() && uid != stored_uid {
        return Err(Status::uid_precondition(write.kind.into(), write.name, &uid, &stored_uid).into());
    }

    let version = text(new, "resourceVersion");
    if version.is_empty() || version == "0" || version == text(old, "resourceVersion") {
        return Ok(());
    }
    if version.parse::<u64>().is_err() {
        return Err(Problem::bad_request(format!(
            "metadata.resourceVersion is {version:?}, expected a decimal number"
        )));
    }
    Err(Problem::modified(write.kind, write.name))
}

/// Returns the object of a committed write, with the resourceVersion at which it was stored.
pub(crate) fn with_revision(outcome: WriteOutcome<Value>) -> Value {
    let mut object = outcome.answer;
    if let Some(first) = outcome.first {
        field::set(&mut object, &["metadata", "resourceVersion"], first.to_string());
    }
    object
}

//! Server-side apply and field ownership.
//!
//! A *manager* is a named writer, and its *record* is its entry in `metadata.managedFields`, which lists the fields
//! that it owns. An apply merges a manager's configuration into the object, removes the fields that the manager applied
//! before and no longer does, and is refused if it would change fields of other managers, unless forced. Any other
//! write makes its manager the owner of what it changes. The schema of the kind declares whether a list, map or object
//! is owned as a whole or in parts.
//!
//! Objects that controllers created have no records, and neither have those stored by releases of quiltd that did not
//! record ownership. They get none until the first server-side apply.

mod applied;
mod check;
mod compare;
mod controllers;
mod extract;
mod fields;
mod last_applied;
mod managers;
mod merge;
mod owners;
pub mod patch;
mod replay;
mod step;
mod supersede;
mod topology;
mod versions;
mod warnings;

use std::sync::LazyLock;

use quilt_shares::allowance::{self, Exceeded};
use quilt_values::field;
use quilt_values::status::{Cause, Status};
use serde_json::{Map, Value, json};
use thiserror::Error;

use crate::codec::decode::{self, FieldValidation};
use crate::kinds::{Kind, Origin};
use crate::rules::hooks;

pub use applied::decode;
pub use controllers::{lacks_owner_of_rules, own_rules, own_status};
pub use extract::extract;
pub use fields::{FieldSet, Malformed};
use managers::Managers;
pub use managers::{Manager, Operation};
use owners::Change;
pub use replay::replay_owners;
use topology::Type;
pub use warnings::warnings;

/// Owner of fields that were set before ownership was recorded.
pub const BEFORE_FIRST_APPLY: &str = "before-first-apply";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Force {
    /// A change of a field that another manager owns is a conflict.
    #[default]
    Refuse,
    /// The applying manager takes such fields from their owners.
    Take,
    /// Like `Take`, and fields that the manager no longer applies are removed even if an update or `kubectl apply` has
    /// also set them.
    ///
    /// Fields that other managers have applied, or have written through a subresource, stay. If the manager has no
    /// record yet, the last `kubectl apply` counts as its previous apply.
    Supersede,
}

/// Who writes an object, through which subresource, and when.
#[derive(Clone, Copy)]
pub struct Writer<'a> {
    pub manager: &'a str,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// The current time, in RFC 3339 with seconds.
    pub now: &'a str,
}

/// A field that another manager owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub manager: Manager,
    /// Path, such as `.spec.containers[name="a"].image`.
    pub field: String,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum ApplyError {
    #[error("{0}")]
    Malformed(String),
    /// Other managers own fields that would change.
    #[error("{}", conflict_text(.0))]
    Conflicts(Vec<Conflict>),
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
}

impl ApplyError {
    /// Returns the error response. A conflict has one cause for each manager and field.
    pub fn status(&self) -> Status {
        match self {
            Self::Malformed(text) => Status::bad_request(text.clone()),
            Self::Exceeded(exceeded) => (*exceeded).into(),
            Self::Conflicts(conflicts) => {
                let causes = conflicts.iter().map(|conflict| Cause {
                    reason: "FieldManagerConflict".to_owned(),
                    message: format!("conflict with {}", conflict.manager),
                    field: conflict.field.clone(),
                });
                Status::apply_conflict(self.to_string(), causes.collect())
            }
        }
    }
}

fn conflict_text(conflicts: &[Conflict]) -> String {
    if let [Conflict { manager, field }] = conflicts {
        return format!("Apply failed with 1 conflict: conflict with {manager}: {field}");
    }

    let mut lines = Vec::new();
    let mut last = None;
    for Conflict { manager, field } in conflicts {
        if last != Some(manager) {
            lines.push(format!("conflicts with {manager}:"));
        }
        lines.push(format!("- {field}"));
        last = Some(manager);
    }

    format!("Apply failed with {} conflicts: {}", conflicts.len(), lines.join("\n"))
}

/// Merges `parts` into `object` without recording owners, for a mutating admission policy. `parts` may not set a list,
/// map or object that is owned as a whole, since that would drop the rest of that value.
pub(crate) fn merge_parts(kind: &Kind, object: &Value, parts: &Value) -> Result<Value, String> {
    let root = Type::root(kind.node());
    check::check(root, parts)?;
    match check::find_atomic(root, parts) {
        Some(path) => Err(format!("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {path}")),
        None => Ok(root.merged(object, parts)),
    }
}

/// Merges `applied`, a result of [`decode()`], into `current`, or creates an object from it.
///
/// The result has its `managedFields`. It equals `current` if nothing changes.
pub fn apply(
    kind: &Kind,
    current: Option<&Value>,
    applied: &Value,
    writer: Writer<'_>,
    force: Force,
) -> Result<Value, ApplyError> {
    let malformed = |text: String| Err(ApplyError::Malformed(text));
    if writer.manager.is_empty() {
        return malformed("a field manager is required for apply patches".to_owned());
    }
    if field::get(applied, &["metadata", "managedFields"]).is_some() {
        return malformed("metadata.managedFields must be nil".to_owned());
    }
    if let Err(problem) = check::check(Type::root(kind.node()), applied) {
        let text = |field| field::text_or_empty(applied, &["metadata", field]);
        let namespace = text("namespace");
        let name = text("name");
        return malformed(format!(
            "failed to create typed patch object ({namespace}/{name}; {}/{}, Kind={}): {problem}",
            kind.group, kind.version, kind.kind
        ));
    }

    let api_version = kind.api_version();
    let nothing = json!({"apiVersion": api_version, "kind": kind.kind, "metadata": {}});
    let live = current.unwrap_or(&nothing);
    let mut managers = current.and_then(|current| Managers::read(current).ok()).unwrap_or_default();
    let kind_versions = versions::KindVersions(kind);
    let reset = reset_fields(kind, writer.subresource);
    let manager = |name: &str, operation| Manager {
        name: name.to_owned(),
        operation,
        api_version: api_version.clone(),
        subresource: writer.subresource.to_owned(),
    };
    let versions = &kind_versions;

    // An existing object without records first gets one owner for all its fields.
    if managers.records.is_empty() && current.is_some() {
        let owner = if controllers::is_controlled(live) { controllers::CONTROLLERS } else { BEFORE_FIRST_APPLY };
        let before = manager(owner, Operation::Update);
        Change { versions, writer: &before, reset: &reset }.update(&nothing, live, &mut managers, writer.now);
    }

    let me = manager(writer.manager, Operation::Apply);
    let change = Change { versions, writer: &me, reset: &reset };
    if force == Force::Supersede && current.is_some() {
        supersede::prepare(kind, live, applied, &me, &mut managers);
    }
    allowance::charge()?;

    let mut next = managers.clone();
    let merged = match change.apply(live, applied, &mut next, writer.now, force) {
        Ok(merged) => merged,
        Err(mut conflicts) => {
            // kubectl may take over the fields that its client-side apply has set, so those are not conflicts.
            if writer.manager == last_applied::KUBECTL {
                let allowed = last_applied::unchanged_fields(kind, live);
                conflicts.retain_mut(|(_, fields)| {
                    fields.subtract(&allowed);
                    !fields.is_empty()
                });
            }
            if !conflicts.is_empty() {
                return Err(ApplyError::Conflicts(list_conflicts(conflicts, writer.subresource)));
            }

            next = managers;
            change.apply(live, applied, &mut next, writer.now, Force::Take).unwrap_or_else(|_| live.clone())
        }
    };
    allowance::charge()?;

    let mut merged = if kind.origin == Origin::BuiltIn {
        // Drops nulls and zero values, as for any other body.
        decode::value(kind, merged, FieldValidation::Ignore)
            .map_err(|error| ApplyError::Malformed(error.to_string()))?
            .object
    } else {
        merged
    };

    next.write(&mut merged);
    if writer.manager == last_applied::KUBECTL {
        last_applied::refresh(&mut merged, applied);
    }
    keep_times(live, &mut merged);
    Ok(merged)
}

/// Flattens the conflicting fields of each manager into one [`Conflict`] per field.
fn list_conflicts(conflicts: Vec<(Manager, FieldSet)>, subresource: &str) -> Vec<Conflict> {
    let each = conflicts.into_iter().flat_map(|(mut manager, fields)| {
        let mut paths = fields.paths();
        if subresource == "scale" {
            // Report the conflict as `.spec.replicas` of a Scale, because the client sees only the Scale, wherever the
            // object itself stores its replica count.
            "autoscaling/v1".clone_into(&mut manager.api_version);
            paths = vec![".spec.replicas".to_owned()];
        }
        paths.into_iter().map(move |field| Conflict { manager: manager.clone(), field })
    });
    each.collect()
}

/// Updates the `managedFields` of `new` after `writer` made it from `old` by any write except an apply.
///
/// If the client sends `managedFields`, they replace those of `old`. An empty list, or one with an empty entry, removes them.
///
/// Events get no records: there are many of them, and they are never applied.
pub fn track(kind: &Kind, old: Option<&Value>, new: &mut Value, writer: Writer<'_>) {
    if kind.kind == "Event" && kind.origin == Origin::BuiltIn {
        field::remove(new, &["metadata", "managedFields"]);
        return;
    }

    let live = old.and_then(|old| Managers::read(old).ok()).unwrap_or_default();
    let sent = field::get(new, &["metadata", "managedFields"]).and_then(Value::as_array);
    let mut managers = match sent {
        _ if !writer.subresource.is_empty() => live.clone(),
        Some(entries) if entries.iter().all(|entry| entry.as_object().is_some_and(Map::is_empty)) => {
            Managers::default()
        }
        // A client that omits the field, or sends an invalid one, does not remove the records.
        _ => Managers::read(new).ok().filter(|sent| !sent.records.is_empty()).unwrap_or_else(|| live.clone()),
    };

    if old.is_none() || !managers.records.is_empty() {
        let me = Manager {
            name: if writer.manager.is_empty() { "unknown" } else { writer.manager }.to_owned(),
            operation: Operation::Update,
            api_version: kind.api_version(),
            subresource: writer.subresource.to_owned(),
        };
        let kind_versions = versions::KindVersions(kind);
        let reset = reset_fields(kind, writer.subresource);
        let nothing = json!({"metadata": {}});
        let change = Change { versions: &kind_versions, writer: &me, reset: &reset };
        change.update(old.unwrap_or(&nothing), new, &mut managers, writer.now);
        managers.merge_oldest();
    }

    match old {
        Some(old) if managers == live => field::keep(new, old, &["metadata", "managedFields"]),
        _ => managers.write(new),
    }
}

/// Restores the records of `old` in `new` if only their times differ, so that a write that changes nothing is not
/// stored.
pub fn keep_times(old: &Value, new: &mut Value) {
    const RECORDS: [&str; 2] = ["metadata", "managedFields"];
    let (Some(before), Some(after)) = (field::get(old, &RECORDS), field::get(new, &RECORDS)) else { return };
    if before != after && managers::same_but_times(before, after) && same_content(old, new) {
        field::keep(new, old, &RECORDS);
    }
}

/// Whether two objects are equal apart from their records and their resourceVersion.
fn same_content(old: &Value, new: &Value) -> bool {
    let metadata = |value| field::get(value, &["metadata"]).unwrap_or(&Value::Null);
    field::equal_except(old, new, &["metadata"])
        && field::equal_except(metadata(old), metadata(new), &["managedFields", "resourceVersion"])
}

/// Returns the fields that a write through this subresource cannot change.
fn reset_fields(kind: &Kind, subresource: &str) -> FieldSet {
    let mut reset = FieldSet::default();
    if kind.origin == Origin::BuiltIn && kind.kind == "CertificateSigningRequest" {
        reset.insert(&["spec"]);
        match subresource {
            "status" => reset.insert(&["status", "conditions"]),
            "approval" => reset.insert(&["status", "certificate"]),
            _ => reset.insert(&["status"]),
        }
    } else if subresource == "status" {
        reset.insert(&["spec"]);
        for part in hooks::for_kind(kind).status_leaves {
            reset.insert(&["metadata", part]);
        }
    } else if kind.subresource("status").is_some() {
        reset.insert(&["status"]);
    }

    reset
}

/// Removes the fields that no manager owns from `set`: the identity of the object, and the metadata that the control
/// plane writes.
fn drop_identity(set: &mut FieldSet) {
    static IDENTITY: LazyLock<FieldSet> = LazyLock::new(|| {
        let mut set = FieldSet::default();
        for name in ["apiVersion", "kind", "metadata"] {
            set.insert(&[name]);
        }
        for name in [
            "clusterName",
            "creationTimestamp",
            "generation",
            "managedFields",
            "name",
            "namespace",
            "resourceVersion",
            "selfLink",
            "uid",
        ] {
            set.insert(&["metadata", name]);
        }
        set
    });

    set.subtract(&IDENTITY);
}

#[cfg(test)]
mod tests;

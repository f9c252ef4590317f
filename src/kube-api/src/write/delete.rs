//! Computes the transaction (the *plan*) that deletes an object. The object is either removed at once, or only *marked*
//! with a `deletionTimestamp`, and then stays until its grace period has passed and its finalizers are gone.

use quilt_proto::{Compare, Key, Op, Revision};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::status::Status;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::http::problem::Problem;
use crate::store::commit::WritePlan;
use crate::store::records;
use crate::write::ObjectWrite;
use crate::write::admission::reviews::review_deletion;
pub use crate::write::delete_options::DeleteOptions;
use crate::write::delete_options::Propagation;
use crate::write::lifecycle::{self, Deletion, Dependents};
use crate::write::metadata;

/// Finalizer that keeps an object until its dependents are deleted.
const FOREGROUND: &str = "foregroundDeletion";

/// Finalizer that keeps an object until its dependents no longer name it as their owner.
const ORPHAN: &str = "orphan";

#[derive(Clone, Debug)]
pub enum Deleted {
    /// The object was removed.
    Removed(Value),
    /// The object has a deletion timestamp, and is removed later.
    Marked(Value),
}

/// Plans the deletion of one object.
pub fn plan(write: &ObjectWrite<'_>, view: &View, options: &DeleteOptions) -> Result<WritePlan<Deleted>, Problem> {
    plan_with(write, view, options, |_| {})
}

/// Plans the deletion of one object. If the object is only marked, the same write also applies `change` to it.
pub(crate) fn plan_with(
    write: &ObjectWrite<'_>,
    view: &View,
    options: &DeleteOptions,
    change: impl FnOnce(&mut Value),
) -> Result<WritePlan<Deleted>, Problem> {
    let kind = write.kind;
    let root_key = &write.store().root_key;
    let key = write.key(write.name)?;
    let record = view.get(&key)?.ok_or_else(|| Problem::not_found(kind, write.name))?;
    let old = records::parse_any_version(root_key, kind, &record)?;
    check_preconditions(write, options, &old)?;

    let lifecycle = lifecycle::for_kind(kind);
    let allocation = write.allocation(view);
    let mut compares = vec![Compare::at(&key, Revision::new(record.mod_revision))];
    if let Some(guard) = review_deletion(write, view, &old, || describe_options(options))? {
        compares.push(guard);
    }

    let deletion = match running_grace(&old) {
        None => (lifecycle.deletion)(&old, options.grace_seconds)?,
        // The object is being deleted already. Only a request for a shorter grace period changes that.
        Some(running) => match options.grace_seconds.filter(|asked| *asked < running) {
            None => return plan_change_only(write, &key, compares, old, change),
            Some(0) => Deletion::Now,
            Some(grace_seconds) => Deletion::Graceful { grace_seconds },
        },
    };

    let mut new = old.clone();
    let finalizers = finalizers_for(options.propagation, lifecycle.dependents, &old);
    field::set(&mut new, &["metadata", "finalizers"], finalizers.clone());
    if finalizers.is_empty() {
        field::remove(&mut new, &["metadata", "finalizers"]);
    }

    let grace_seconds = match &deletion {
        Deletion::Graceful { grace_seconds } => *grace_seconds,
        Deletion::Now | Deletion::Marked(_) => 0,
    };

    if finalizers.is_empty() && deletion == Deletion::Now {
        let claims = (lifecycle.allocate)(&allocation, Some(&old), None)?;
        compares.extend(claims.compares);
        let mut ops = vec![Op::delete(&key)];
        ops.extend(claims.ops);
        return Ok(WritePlan::commit(compares, ops, Deleted::Removed(old)));
    }

    mark_deleted(write, &old, &mut new, grace_seconds)?;
    if let Deletion::Marked(changes) = deletion {
        merge(&mut new, &changes);
        // For a Namespace or a CRD, Kubernetes sets only the timestamp, and not the grace period or the generation.
        for name in ["deletionGracePeriodSeconds", "generation"] {
            field::keep(&mut new, &old, &["metadata", name]);
        }
    }

    change(&mut new);
    if records::same(&old, &new) {
        return Ok(WritePlan::Unchanged(Deleted::Marked(old)));
    }

    let mut ops = vec![records::put_any_version(write.store(), kind, &key, &new)?];
    if !metadata::is_deleting(&old) {
        let claims = (lifecycle.release_when_marked)(&allocation, &old)?;
        compares.extend(claims.compares);
        ops.extend(claims.ops);
    }

    Ok(WritePlan::commit(compares, ops, Deleted::Marked(new)))
}

/// Applies `change` to an object that is already being deleted, and leaves its deletion as it is.
fn plan_change_only(
    write: &ObjectWrite<'_>,
    key: &Key,
    compares: Vec<Compare>,
    old: Value,
    change: impl FnOnce(&mut Value),
) -> Result<WritePlan<Deleted>, Problem> {
    let mut new = old.clone();
    change(&mut new);
    if records::same(&old, &new) {
        return Ok(WritePlan::Unchanged(Deleted::Marked(old)));
    }

    let put = records::put_any_version(write.store(), write.kind, key, &new)?;
    Ok(WritePlan::commit(compares, vec![put], Deleted::Marked(new)))
}

/// Returns the `DeleteOptions` as admission webhooks and policies see them.
fn describe_options(options: &DeleteOptions) -> Value {
    let propagation = (options.propagation != Propagation::Unset).then(|| format!("{:?}", options.propagation));

    let mut described = json!({"gracePeriodSeconds": options.grace_seconds, "propagationPolicy": propagation});
    for (field, value) in [("uid", &options.uid), ("resourceVersion", &options.resource_version)] {
        if let Some(value) = value {
            field::set(&mut described, &["preconditions", field], value.as_str());
        }
    }
    described
}

fn check_preconditions(write: &ObjectWrite<'_>, options: &DeleteOptions, old: &Value) -> Result<(), Problem> {
    let kind = write.kind.into();
    let name = write.name;
    let stored_uid = field::text_or_empty(old, &["metadata", "uid"]);
    let stored_version = field::text_or_empty(old, &["metadata", "resourceVersion"]);

    if let Some(uid) = options.uid.as_deref()
        && uid != stored_uid
    {
        return Err(Status::uid_precondition(kind, name, uid, stored_uid).into());
    }
    if let Some(version) = options.resource_version.as_deref()
        && version != stored_version
    {
        return Err(Status::version_precondition(kind, name, version, stored_version).into());
    }
    Ok(())
}

/// Returns the finalizers that `old` has once it is deleted with `propagation`. `default` says what its kind does with
/// dependents if the request names no policy.
fn finalizers_for(propagation: Propagation, default: Dependents, old: &Value) -> Vec<String> {
    let mut finalizers = metadata::finalizers(old);
    let has_policy_finalizer = finalizers.iter().any(|own| own == FOREGROUND || own == ORPHAN);

    let wanted = match (propagation, default) {
        (_, Dependents::None) | (Propagation::Background, _) => None,
        (Propagation::Foreground, _) => Some(FOREGROUND),
        (Propagation::Orphan, _) => Some(ORPHAN),
        (Propagation::Unset, Dependents::Orphaned) if !has_policy_finalizer => Some(ORPHAN),
        (Propagation::Unset, _) => return finalizers,
    };

    finalizers
        .retain(|finalizer| Some(finalizer.as_str()) == wanted || (finalizer != FOREGROUND && finalizer != ORPHAN));
    if let Some(wanted) = wanted
        && !finalizers.iter().any(|own| own == wanted)
    {
        finalizers.push(wanted.to_owned());
    }
    finalizers
}

/// Returns the grace period of an object that is being deleted, or `None` if the period is zero or the object is not
/// being deleted.
fn running_grace(object: &Value) -> Option<u64> {
    let seconds = field::int(object, &["metadata", "deletionGracePeriodSeconds"])?;
    u64::try_from(seconds).ok().filter(|seconds| *seconds > 0 && metadata::is_deleting(object))
}

/// Sets the deletion timestamp and the grace period. A shortened grace period is still counted from the first request
/// to delete the object.
fn mark_deleted(write: &ObjectWrite<'_>, old: &Value, new: &mut Value, grace_seconds: u64) -> Result<(), Problem> {
    let deadline = match running_grace(old) {
        Some(running) => {
            let before = field::text_or_empty(old, &["metadata", "deletionTimestamp"]);
            let deadline = Timestamp::parse(before)
                .ok_or_else(|| Problem::internal(&format!("the stored deletionTimestamp {before:?} is not a time")))?;
            deadline.minus_secs(running.saturating_sub(grace_seconds)).rfc3339()
        }
        None if metadata::is_deleting(old) => return Ok(()),
        None => {
            metadata::bump_generation(new);
            Timestamp(write.store().replica.wall_ms()).plus_secs(grace_seconds).rfc3339()
        }
    };

    field::set(new, &["metadata", "deletionTimestamp"], deadline);
    field::set(new, &["metadata", "deletionGracePeriodSeconds"], grace_seconds);
    Ok(())
}

/// Merges `changes` into `target`: maps key by key, and any other value by replacing it.
fn merge(target: &mut Value, changes: &Value) {
    if let (Some(target), Some(changes)) = (target.as_object_mut(), changes.as_object()) {
        for (key, change) in changes {
            merge(target.entry(key.as_str()).or_insert(Value::Null), change);
        }
        return;
    }
    target.clone_from(changes);
}

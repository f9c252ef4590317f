//! What an object would be without some of its writes: all others are applied again to the version before those.

use quilt_proto::state::{Change, ChangeKind};
use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_values::field;
use serde_json::Value;

use super::rules::{self, CLAIMS, FINALIZERS, PODS, UID, resource_of};
use super::source::Source;
use super::{adapt, merge};
use crate::access::author::Author;
use crate::history::page::name_user;
use crate::http::problem::Problem;
use crate::write::metadata;

const PATHS_MAX: usize = 10;

#[derive(Default)]
pub(super) struct Replayed {
    /// `None` if it would be gone.
    pub(super) object: Option<Value>,
    /// `None` if it is gone, or is being deleted.
    pub(super) current: Option<Value>,
    /// Whether the writes that were left out had changed more than its status.
    pub(super) had_effect: bool,
    /// The last revision before they deleted it, and the one at which it was created again.
    pub(super) deleted_after: Option<Revision>,
    pub(super) returned_at: Option<Revision>,
    /// The later writes that do not fit. `object` is without what they changed at the same places.
    pub(super) conflicts: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    LeftOut,
    Automatic,
    Person,
    /// A restore, with the writes before it: those that it has taken back are no conflict.
    Restore,
}

/// Consecutive writes that count as one.
struct Step {
    role: Role,
    first: Revision,
    last: Revision,
    user: String,
}

/// The changes of `key` after a revision, the oldest first.
pub(super) fn read_changes(view: &View, key: &Key, after: Revision) -> Result<Vec<(Revision, Change)>, Problem> {
    let (mut changes, mut upto) = (Vec::new(), view.revision());
    while upto > after
        && let Some((revision, change)) = view.at(upto)?.last_change(key)?.filter(|(revision, _)| *revision > after)
    {
        changes.push((revision, change));
        upto = Revision::new(revision.get() - 1);
    }
    changes.reverse();
    Ok(changes)
}

fn join(changes: &[(Revision, Change)], is_left_out: impl Fn(Revision, Author<'_>) -> bool) -> Vec<Step> {
    let mut steps = Vec::<Step>::new();
    for (revision, change) in changes {
        let author = Author::parse(&change.user);
        let role = match () {
            () if is_left_out(*revision, author) => Role::LeftOut,
            () if author.is_restore() => Role::Restore,
            () if author.is_automatic() => Role::Automatic,
            () => Role::Person,
        };
        let joins = |earlier: &mut Step| match role {
            Role::Restore => earlier.role != Role::LeftOut,
            Role::Automatic => earlier.role == role,
            Role::LeftOut | Role::Person => false,
        };
        let mut first = *revision;
        while let Some(earlier) = steps.pop_if(joins) {
            first = earlier.first;
        }
        steps.push(Step { role, first, last: *revision, user: name_user(change).unwrap_or_else(|| "somebody".into()) });
    }
    steps
}

/// Replays the writes of `key` after a revision up to `view`, except those that are left out.
pub(super) fn replay(
    source: &Source,
    view: &View,
    (key, after): (&Key, Revision),
    is_left_out: impl Fn(Revision, Author<'_>) -> bool,
) -> Result<Replayed, Problem> {
    let read = |at: Revision| {
        let object = source.at(at)?.get(key)?.map(|(object, _)| object);
        Ok::<_, Problem>(object.filter(|object| !metadata::is_deleting(object)))
    };
    let (changes, has_status) = (read_changes(view, key, after)?, source.has_status(key));
    let content = |object: &Option<Value>| object.as_ref().map(|object| written_part(has_status, object));
    let mut old = read(after)?;
    let mut replayed = Replayed { object: old.clone(), ..Replayed::default() };
    let mut is_replaced = false;
    for step in join(&changes, is_left_out) {
        let new = read(step.last)?;
        let is_changed = content(&old) != content(&new);
        if step.role == Role::LeftOut {
            replayed.had_effect |= is_changed;
            if old.is_some() && new.is_none() {
                replayed.deleted_after.get_or_insert_with(|| Revision::new(step.first.get() - 1));
            }
        } else if is_changed && !is_replaced {
            let conflict = replayed.apply(key, has_status, &step, old.as_ref(), new.as_ref());
            // What follows is about another object.
            is_replaced = conflict.is_some() && old.is_none();
            replayed.conflicts.extend(conflict.map(|what| format!("{} {what} (revision {})", step.user, step.last)));
        }
        // It is gone either way.
        if replayed.object.is_none() && new.is_none() {
            replayed.conflicts.clear();
        }
        old = new;
    }
    let is_return = |(revision, change): &&(Revision, Change)| {
        change.kind() == ChangeKind::Create && replayed.deleted_after.is_some_and(|deleted| *revision > deleted)
    };
    replayed.returned_at = changes.iter().find(is_return).map(|(revision, _)| *revision);
    Ok(Replayed { current: old, ..replayed })
}

/// What users and controllers write of an object, other than its status.
pub(super) fn written_part(has_status: bool, object: &Value) -> Value {
    let mut part = adapt::without_bookkeeping(has_status, object);
    if !field::items(object, &FINALIZERS).is_empty() {
        field::keep(&mut part, object, &FINALIZERS);
    }
    part
}

impl Replayed {
    /// Applies a write that stays. Returns what it did, if that does not fit.
    fn apply(
        &mut self,
        key: &Key,
        has_status: bool,
        step: &Step,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Option<String> {
        let part = |object: &Value| written_part(has_status, object);
        let is_same = |one: &Value, other: &Value| field::get(one, &UID) == field::get(other, &UID);
        let is_restore = step.role == Role::Restore;
        match (&mut self.object, old, new) {
            (Some(own), None, Some(new)) => {
                // These get another uid from a restore.
                let is_renewed = is_restore && (matches!(resource_of(key), PODS | CLAIMS) || part(own) == part(new));
                if !is_same(own, new) && !is_renewed && !rules::is_default_account(key) {
                    return Some("has created it again".into());
                }
            }
            (_, Some(old), Some(new)) if !is_restore && !is_same(old, new) => {}
            (None, Some(_), Some(_)) => return (step.role != Role::Automatic).then(|| "has changed it since".into()),
            (Some(own), Some(old), Some(new)) if part(own) != part(old) => {
                if [old, new].iter().any(|other| other["apiVersion"] != own["apiVersion"]) {
                    return Some("has written it in another version of its kind".into());
                }
                let (mut merged, mut paths) = merge::apply(&part(own), &part(old), &part(new));
                for path in [&UID[..], &["metadata", "managedFields"], &["status"]] {
                    if has_status || path != ["status"] {
                        field::keep(&mut merged, own, path);
                    }
                }
                *own = merged;
                if paths.len() > PATHS_MAX {
                    let rest = paths.drain(PATHS_MAX..).count();
                    paths.push(format!("{rest} more fields"));
                }
                return (!paths.is_empty()).then(|| format!("has changed {:.2000} since", paths.join(", ")));
            }
            _ => {}
        }
        self.object = new.cloned();
        None
    }
}

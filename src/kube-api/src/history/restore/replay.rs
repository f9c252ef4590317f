//! Computes what an object would be without some of its writes, for an undo.
//!
//! Like a rebase in Git, it starts from the version before the writes that are *left out*, and applies all other writes
//! again with a three-way merge. A later write that cannot be applied is a *conflict*.
//!
//! A *step* is a run of consecutive writes that are applied again as one. A *claim* is a PersistentVolumeClaim. A
//! *restore* is a request that has written earlier versions of objects back, such as an earlier undo.

use std::rc::Rc;

use quilt_objects::apply;
use quilt_proto::state::{Change, ChangeKind};
use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_shares::allowance::Exceeded;
use quilt_values::field;
use serde_json::{Map, Value};

use super::rules::{self, CLAIMS, PODS, UID, resource_of};
use super::select::ObjectContent;
use super::source::ObjectSource;
use super::{adapt, merge, owners};
use crate::access::author::Author;
use crate::history::page::name_user;
use crate::history::unparsed::CommonParts;
use crate::http::problem::Problem;
use crate::write::metadata;

/// The most conflicts that are listed for one object.
const CONFLICTS_MAX: usize = 100;
/// The most writes of one step that are searched for the cause of a conflict. In a longer step, the last write is
/// reported as the cause.
const BLAMED_WRITES_MAX: usize = 2_000;

/// The result of replaying the writes of one object.
#[derive(Default)]
pub(super) struct Replayed {
    /// The object without the left-out writes, or `None` if it would be gone.
    pub(super) object: Option<ObjectContent>,
    /// Whether the object exists now and is not being deleted.
    pub(super) exists: bool,
    /// Whether the result equals the object as it is now.
    pub(super) is_unchanged: bool,
    /// Whether the left-out writes had changed more than the status.
    pub(super) had_effect: bool,
    /// The last revision before a left-out write deleted the object.
    pub(super) deleted_after: Option<Revision>,
    /// The revision at which the object was created again after that deletion.
    pub(super) returned_at: Option<Revision>,
    /// Descriptions of the later writes that conflict. Their conflicting changes are not in `object`.
    pub(super) conflicts: Vec<String>,
}

/// The part that a write plays in a replay.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteRole {
    /// The write is being undone.
    LeftOut,
    /// A controller, a node or a Kubernetes operator has made the write.
    Automatic,
    Person,
    /// A restore has made the write. It forms one step with the writes before it, so that the writes which that restore
    /// has taken back do not count as conflicts.
    Restore,
}

/// Consecutive writes of one object that are replayed as one.
struct ReplayStep<'a> {
    role: WriteRole,
    first: Revision,
    last: Revision,
    writes: &'a [(Revision, Change)],
}

impl ReplayStep<'_> {
    /// Whether the object counts as the same object after this step, even if it gets another uid. That is so for a
    /// restore, and for a request that gives a claim another volume: both replace an object in one transaction.
    fn keeps_identity(&self) -> bool {
        self.role == WriteRole::Restore || (self.role == WriteRole::Person && self.writes.len() > 1)
    }
}

/// Returns the changes of `key` after a revision, the oldest first.
pub(super) fn read_changes(view: &View, key: &Key, after: Revision) -> Result<Vec<(Revision, Change)>, Problem> {
    let mut changes = Vec::new();
    let mut upto = view.revision();
    while upto > after
        && let Some((revision, change)) = view.at(upto)?.last_change(key)?.filter(|(revision, _)| *revision > after)
    {
        changes.push((revision, change));
        upto = Revision::new(revision.get() - 1);
    }

    changes.reverse();
    Ok(changes)
}

fn group_into_steps(
    changes: &[(Revision, Change)],
    is_left_out: impl Fn(Revision, Author<'_>) -> bool,
) -> Vec<ReplayStep<'_>> {
    let mut steps = Vec::<ReplayStep<'_>>::new();
    for (index, (revision, change)) in changes.iter().enumerate() {
        let author = Author::parse(&change.user);
        let role = if is_left_out(*revision, author) {
            WriteRole::LeftOut
        } else if author.is_restore() {
            WriteRole::Restore
        } else if author.is_automatic() {
            WriteRole::Automatic
        } else {
            WriteRole::Person
        };

        let joins = |earlier: &mut ReplayStep<'_>| match role {
            WriteRole::Restore => earlier.role != WriteRole::LeftOut,
            WriteRole::Automatic => earlier.role == role,
            // A person's writes are joined only within one transaction.
            WriteRole::Person => earlier.role == role && earlier.last.get() + change.txn_offset >= revision.get(),
            WriteRole::LeftOut => false,
        };

        let mut start = index;
        while let Some(earlier) = steps.pop_if(joins) {
            start -= earlier.writes.len();
        }
        steps.push(ReplayStep { role, first: changes[start].0, last: *revision, writes: &changes[start..=index] });
    }
    steps
}

/// Replays the writes of `key` after a revision up to `view`, except those that are left out.
pub(super) fn replay(
    source: &ObjectSource,
    view: &View,
    key: &Key,
    after: Revision,
    is_left_out: impl Fn(Revision, Author<'_>) -> bool,
) -> Result<Replayed, Problem> {
    let changes = read_changes(view, key, after)?;
    let steps = group_into_steps(&changes, is_left_out);

    // Find the large parts that all versions share, so that they are never parsed.
    let mut records = std::iter::once(after)
        .chain(steps.iter().map(|step| step.last))
        .filter_map(|at| view.at(at).and_then(|past| past.get(key)).transpose());

    let first = records.next().transpose()?.unwrap_or_default();
    let mut common = CommonParts::new(&first)?;
    while !common.is_empty()
        && let Some(record) = records.next()
    {
        common.narrow_to(&record?)?;
    }

    let versions = VersionReader { source, view, key, common, has_status: source.has_status(key) };
    let mut replayed = replay_steps(&versions, after, &steps)?;

    let is_return = |(revision, change): &&(Revision, Change)| {
        change.kind() == ChangeKind::Create && replayed.deleted_after.is_some_and(|deleted| *revision > deleted)
    };
    replayed.returned_at = changes.iter().find(is_return).map(|(revision, _)| *revision);
    Ok(replayed)
}

fn replay_steps(versions: &VersionReader<'_>, after: Revision, steps: &[ReplayStep<'_>]) -> Result<Replayed, Problem> {
    // `old` and `new` follow the real history. `own` is the object as it would be without the left-out writes.
    let mut old = versions.read_version(after)?;
    let mut own = old.clone();
    let mut replayed = Replayed::default();
    // The role of the step that has created another object of the same name. Later writes are about that other object.
    let mut replacer = None;
    let is_claim = resource_of(versions.key) == CLAIMS;

    for step in steps {
        let new = versions.read_version(step.last)?;
        let is_changed = !has_same_part(old.as_ref(), new.as_ref());
        if step.role == WriteRole::LeftOut {
            replayed.had_effect |= is_changed;
            if old.is_some() && new.is_none() {
                replayed.deleted_after.get_or_insert_with(|| Revision::new(step.first.get() - 1));
            }
        } else if replacer.is_none() {
            let may_have_several_users = step.role == WriteRole::Automatic && step.writes.len() > 1;
            let before = if may_have_several_users { own.clone() } else { None };
            let conflict = replay_step(&mut own, versions.key, step, old.as_ref(), new.as_ref())?;
            if let Some(what) = conflict {
                replacer = old.is_none().then_some(step.role);
                // A controller creates an empty claim in place of a missing one. That is no conflict: the purpose of
                // the undo is to give the claim its former volume again.
                if !is_claim || replacer != Some(WriteRole::Automatic) {
                    let culprit = find_culprit(versions, step, before, &what)?;
                    replayed.conflicts.push(describe_conflict(culprit, &what));
                }
            }
        } else if is_claim
            && replacer == Some(WriteRole::Automatic)
            && step.role != WriteRole::Automatic
            && is_changed
            && new.is_some()
        {
            replayed
                .conflicts
                .push(describe_conflict(step.writes.last(), "has changed the claim that has its name now"));
        }

        replayed.conflicts.truncate(CONFLICTS_MAX);

        // The object is gone with and without the left-out writes, so earlier conflicts no longer matter.
        if own.is_none() && new.is_none() {
            replayed.conflicts.clear();
        }
        old = new;
    }

    replayed.exists = old.is_some();
    replayed.is_unchanged = has_same_part(own.as_ref(), old.as_ref());
    drop(old);

    replayed.object = own.map(|own| versions.complete_version(own)).transpose()?;
    Ok(replayed)
}

/// Returns the write of a step that has caused the conflict `what`. `own` is the replayed object before the step, and
/// is given only if the step may hold the writes of several controllers.
fn find_culprit<'a>(
    versions: &VersionReader<'_>,
    step: &ReplayStep<'a>,
    mut own: Option<ReducedVersion>,
    what: &str,
) -> Result<Option<&'a (Revision, Change)>, Problem> {
    let last = step.writes.last();
    let has_one_user = step.writes.windows(2).all(|pair| pair[0].1.user == pair[1].1.user);
    if own.is_none() || has_one_user || step.writes.len() > BLAMED_WRITES_MAX {
        return Ok(last);
    }

    let mut old = versions.read_version(Revision::new(step.first.get() - 1))?;
    let mut exact = None;
    let mut any = None;
    for write in step.writes {
        let new = versions.read_version(write.0)?;
        if let Some(found) = replay_step(&mut own, versions.key, step, old.as_ref(), new.as_ref())? {
            any = Some(write);
            if found == what {
                exact = Some(write);
            }
        }
        old = new;
    }
    Ok(exact.or(any).or(last))
}

fn describe_conflict(write: Option<&(Revision, Change)>, what: &str) -> String {
    let user = write.and_then(|(_, change)| name_user(change)).unwrap_or_else(|| "somebody".into());
    format!("{user} {what} (revision {})", write.map_or(Revision::ZERO, |(revision, _)| *revision))
}

/// One version of an object, reduced to the parts that a replay compares and merges.
#[derive(Clone)]
struct ReducedVersion {
    /// The revision from which the parts of the object that this struct omits are read.
    at: Revision,
    uid: Option<Value>,
    /// The part that users and controllers write, without the status and without what all versions have in common.
    part: Rc<Value>,
    /// Whether later writes were merged into `part`.
    is_merged: bool,
    /// An object with only the `managedFields`, as they are stored at the revision `at`.
    stored_owners: Rc<Value>,
    /// The same `managedFields` with the later writes applied.
    owners: Rc<Value>,
}

fn has_same_part(one: Option<&ReducedVersion>, other: Option<&ReducedVersion>) -> bool {
    one.map(|version| &version.part) == other.map(|version| &version.part)
}

/// Reads the versions of one object in reduced form, and turns the result of the replay back into a whole object.
struct VersionReader<'a> {
    source: &'a ObjectSource,
    view: &'a View,
    key: &'a Key,
    common: CommonParts<'a>,
    has_status: bool,
}

impl VersionReader<'_> {
    /// Returns `None` if the object was gone or was being deleted at that revision.
    fn read_version(&self, at: Revision) -> Result<Option<ReducedVersion>, Problem> {
        let Some(record) = self.view.at(at)?.get(self.key)? else { return Ok(None) };
        let object = self.source.parse_record(self.key, &self.common.omit_from(&record)?)?;
        let Some(mut object) = object.filter(|object| !metadata::is_deleting(object)) else { return Ok(None) };

        let uid = field::remove(&mut object, &UID);
        let owners = Rc::new(owners::copy_records(&object));
        adapt::keep_written_part(self.has_status, &mut object);
        Ok(Some(ReducedVersion {
            at,
            uid,
            part: Rc::new(object),
            is_merged: false,
            stored_owners: Rc::clone(&owners),
            owners,
        }))
    }

    fn complete_version(&self, version: ReducedVersion) -> Result<ObjectContent, Problem> {
        let stored = ObjectContent::At(version.at);
        if !version.is_merged && version.owners == version.stored_owners {
            return Ok(stored);
        }

        let mut whole = stored.into_object(self.source, self.key)?;
        let records = owners::combine_records(&version.owners, &whole);
        field::set_or_remove(&mut whole, &owners::RECORDS, records);
        if !version.is_merged {
            return Ok(ObjectContent::Merged(whole));
        }

        let mut object = Rc::unwrap_or_clone(version.part);
        self.common.put_back(&mut object, &mut whole);
        for path in [&UID[..], &["metadata", "managedFields"], &["status"]] {
            if self.has_status || path != ["status"] {
                field::set_or_remove(&mut object, path, field::remove(&mut whole, path));
            }
        }
        Ok(ObjectContent::Merged(object))
    }
}

/// Applies a step that is not left out, from `old` to `new`, to `object` and to its `managedFields`. Returns a
/// description of the conflict, if there is one.
fn replay_step(
    object: &mut Option<ReducedVersion>,
    key: &Key,
    step: &ReplayStep<'_>,
    old: Option<&ReducedVersion>,
    new: Option<&ReducedVersion>,
) -> Result<Option<String>, Exceeded> {
    let mut old = old.cloned();
    let mut owners = None;
    if let (Some(own), Some(old), Some(new)) = (&*object, &mut old, new)
        && (old.uid == new.uid || step.keeps_identity())
    {
        let owners = owners.insert(Rc::clone(&own.owners));
        if own.owners == old.owners && own.part == old.part {
            *owners = Rc::clone(&new.owners);
        } else if old.owners != new.owners {
            let applied = apply::replay_owners(Rc::make_mut(owners), &old.owners, &new.owners);
            // A field manager may have applied a value that the object had already. Without the left-out writes, that
            // apply would have set the value. So the value is removed from `old`, to appear as a change. This is not
            // done for a restore, which only repeats values.
            if step.role != WriteRole::Restore && !applied.is_empty() && own.part != old.part {
                owners::remove_leaves(Rc::make_mut(&mut old.part), &applied.to_value(), &Map::new())?;
            }
        }
    }

    let is_changed = !has_same_part(old.as_ref(), new);
    let conflict = if is_changed { apply_step(object, key, step, old.as_ref(), new)? } else { None };
    if let Some((own, owners)) = object.as_mut().zip(owners) {
        own.owners = owners;
    }
    Ok(conflict)
}

/// Applies the change from `old` to `new` to the content of `object`. Returns a description of the conflict, if there
/// is one.
fn apply_step(
    object: &mut Option<ReducedVersion>,
    key: &Key,
    step: &ReplayStep<'_>,
    old: Option<&ReducedVersion>,
    new: Option<&ReducedVersion>,
) -> Result<Option<String>, Exceeded> {
    let is_restore = step.role == WriteRole::Restore;
    match (&mut *object, old, new) {
        (Some(own), None, Some(new)) => {
            // Another uid is no conflict if a restore has created the object: a restore gives Pods and claims a new
            // uid, and may give a new uid to an otherwise unchanged object.
            let is_renewed = is_restore && (matches!(resource_of(key), PODS | CLAIMS) || own.part == new.part);
            if own.uid != new.uid && !is_renewed && !rules::is_default_account(key) {
                return Ok(Some("has created it again".into()));
            }
        }
        (_, Some(old), Some(new)) if !step.keeps_identity() && old.uid != new.uid => {}
        (None, Some(_), Some(_)) => {
            return Ok((step.role != WriteRole::Automatic).then(|| "has changed it since".into()));
        }
        (Some(own), Some(old), Some(new)) if own.part != old.part => {
            if [old, new].iter().any(|other| other.part["apiVersion"] != own.part["apiVersion"]) {
                return Ok(Some("has written it in another version of its kind".into()));
            }

            let part = Rc::make_mut(&mut own.part);
            let (merged, merge::ConflictingFields { mut paths, more }) =
                merge::apply(part.take(), &old.part, &new.part)?;
            *part = merged;
            own.is_merged = true;

            if more > 0 {
                paths.push(format!("{more} more fields"));
            }
            return Ok((!paths.is_empty()).then(|| format!("has changed {:.2000} since", paths.join(", "))));
        }
        _ => {}
    }

    *object = new.cloned();
    Ok(None)
}

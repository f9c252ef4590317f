//! What an object would be without some of its writes: all others are applied again to the version before those.

use std::rc::Rc;

use quilt_objects::apply;
use quilt_proto::state::{Change, ChangeKind};
use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_shares::allowance::Exceeded;
use quilt_values::field;
use serde_json::{Map, Value};

use super::rules::{self, CLAIMS, PODS, UID, resource_of};
use super::select::Content;
use super::source::Source;
use super::{adapt, merge, owners};
use crate::access::author::Author;
use crate::history::page::name_user;
use crate::history::unparsed::CommonParts;
use crate::http::problem::Problem;
use crate::write::metadata;

/// Further conflicts of one object are not listed.
const CONFLICTS_MAX: usize = 100;
/// In a longer step, the last user is named for its conflict.
const BLAMED_WRITES_MAX: usize = 2_000;

#[derive(Default)]
pub(super) struct Replayed {
    /// `None` if it would be gone.
    pub(super) object: Option<Content>,
    /// False if it is gone now, or is being deleted.
    pub(super) exists: bool,
    /// Whether it would be as it is now.
    pub(super) is_unchanged: bool,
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
struct Step<'a> {
    role: Role,
    first: Revision,
    last: Revision,
    writes: &'a [(Revision, Change)],
}

impl Step<'_> {
    /// Whether an object stays the same one even if it gets another uid: a restore and a switch replace it in one transaction.
    fn keeps_identity(&self) -> bool {
        self.role == Role::Restore || self.role == Role::Person && self.writes.len() > 1
    }
}

/// The changes of `key` after a revision, the oldest first.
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

fn join(changes: &[(Revision, Change)], is_left_out: impl Fn(Revision, Author<'_>) -> bool) -> Vec<Step<'_>> {
    let mut steps = Vec::<Step<'_>>::new();
    for (index, (revision, change)) in changes.iter().enumerate() {
        let author = Author::parse(&change.user);
        let role = match () {
            () if is_left_out(*revision, author) => Role::LeftOut,
            () if author.is_restore() => Role::Restore,
            () if author.is_automatic() => Role::Automatic,
            () => Role::Person,
        };
        let joins = |earlier: &mut Step<'_>| match role {
            Role::Restore => earlier.role != Role::LeftOut,
            Role::Automatic => earlier.role == role,
            Role::Person => earlier.role == role && earlier.last.get() + change.txn_offset >= revision.get(),
            Role::LeftOut => false,
        };
        let mut start = index;
        while let Some(earlier) = steps.pop_if(joins) {
            start -= earlier.writes.len();
        }
        steps.push(Step { role, first: changes[start].0, last: *revision, writes: &changes[start..=index] });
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
    let changes = read_changes(view, key, after)?;
    let steps = join(&changes, is_left_out);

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

fn replay_steps(versions: &VersionReader<'_>, after: Revision, steps: &[Step<'_>]) -> Result<Replayed, Problem> {
    let mut old = versions.read_version(after)?;
    let mut own = old.clone();
    let mut replayed = Replayed::default();
    // From then on, the writes are about another object.
    let mut replacer = None;
    let is_claim = resource_of(versions.key) == CLAIMS;

    for step in steps {
        let new = versions.read_version(step.last)?;
        let is_changed = !has_same_part(old.as_ref(), new.as_ref());
        if step.role == Role::LeftOut {
            replayed.had_effect |= is_changed;
            if old.is_some() && new.is_none() {
                replayed.deleted_after.get_or_insert_with(|| Revision::new(step.first.get() - 1));
            }
        } else if replacer.is_none() {
            let before = own.clone().filter(|_| step.role == Role::Automatic && step.writes.len() > 1);
            if let Some(what) = replay_step(&mut own, versions.key, step, old.as_ref(), new.as_ref())? {
                replacer = old.is_none().then_some(step.role);
                // A controller makes an empty claim in place of a missing one. That is what an undo is there to repair.
                if !is_claim || replacer != Some(Role::Automatic) {
                    let culprit = find_culprit(versions, step, before, &what)?;
                    replayed.conflicts.push(describe_conflict(culprit, &what));
                }
            }
        } else if is_claim
            && replacer == Some(Role::Automatic)
            && step.role != Role::Automatic
            && is_changed
            && new.is_some()
        {
            replayed
                .conflicts
                .push(describe_conflict(step.writes.last(), "has changed the claim that has its name now"));
        }
        replayed.conflicts.truncate(CONFLICTS_MAX);

        // It is gone either way.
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

/// Returns the write of a step that has caused the conflict `what`. `own` is the object before the step, if several controllers
/// may have written in it.
fn find_culprit<'a>(
    versions: &VersionReader<'_>,
    step: &Step<'a>,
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
            exact = any.filter(|_| found == what).or(exact);
        }
        old = new;
    }
    Ok(exact.or(any).or(last))
}

fn describe_conflict(write: Option<&(Revision, Change)>, what: &str) -> String {
    let user = write.and_then(|(_, change)| name_user(change)).unwrap_or_else(|| "somebody".into());
    format!("{user} {what} (revision {})", write.map_or(Revision::ZERO, |(revision, _)| *revision))
}

/// What a replay compares and merges of an object.
#[derive(Clone)]
struct ReducedVersion {
    /// The rest of the object is as it was at this revision.
    at: Revision,
    uid: Option<Value>,
    /// The written part, without what all versions have in common.
    part: Rc<Value>,
    /// Whether later writes were merged into `part`.
    is_merged: bool,
    /// An object with only the `managedFields`: as they are stored at `at`, and with the later writes.
    stored_owners: Rc<Value>,
    owners: Rc<Value>,
}

fn has_same_part(one: Option<&ReducedVersion>, other: Option<&ReducedVersion>) -> bool {
    one.map(|version| &version.part) == other.map(|version| &version.part)
}

struct VersionReader<'a> {
    source: &'a Source,
    view: &'a View,
    key: &'a Key,
    common: CommonParts<'a>,
    has_status: bool,
}

impl VersionReader<'_> {
    /// `None` if the object was gone, or was being deleted.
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

    fn complete_version(&self, version: ReducedVersion) -> Result<Content, Problem> {
        let stored = Content::At(version.at);
        if !version.is_merged && version.owners == version.stored_owners {
            return Ok(stored);
        }

        let mut whole = stored.into_object(self.source, self.key)?;
        let records = owners::combine_records(&version.owners, &whole);
        field::set_or_remove(&mut whole, &owners::RECORDS, records);
        if !version.is_merged {
            return Ok(Content::Merged(whole));
        }

        let mut object = Rc::unwrap_or_clone(version.part);
        self.common.put_back(&mut object, &mut whole);
        for path in [&UID[..], &["metadata", "managedFields"], &["status"]] {
            if self.has_status || path != ["status"] {
                field::set_or_remove(&mut object, path, field::remove(&mut whole, path));
            }
        }
        Ok(Content::Merged(object))
    }
}

/// Applies a write that stays to `object` and to the owners of its fields. Returns what it did, if that does not fit.
fn replay_step(
    object: &mut Option<ReducedVersion>,
    key: &Key,
    step: &Step<'_>,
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
            // A manager that applies a value which is there already would have set it otherwise. A restore only repeats values.
            if step.role != Role::Restore && !applied.is_empty() && own.part != old.part {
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

fn apply_step(
    object: &mut Option<ReducedVersion>,
    key: &Key,
    step: &Step<'_>,
    old: Option<&ReducedVersion>,
    new: Option<&ReducedVersion>,
) -> Result<Option<String>, Exceeded> {
    let is_restore = step.role == Role::Restore;
    match (&mut *object, old, new) {
        (Some(own), None, Some(new)) => {
            // These get another uid from a restore.
            let is_renewed = is_restore && (matches!(resource_of(key), PODS | CLAIMS) || own.part == new.part);
            if own.uid != new.uid && !is_renewed && !rules::is_default_account(key) {
                return Ok(Some("has created it again".into()));
            }
        }
        (_, Some(old), Some(new)) if !step.keeps_identity() && old.uid != new.uid => {}
        (None, Some(_), Some(_)) => return Ok((step.role != Role::Automatic).then(|| "has changed it since".into())),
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

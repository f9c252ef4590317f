//! Selects the objects of an undo, each as it would be without the undone *command*, such as one run of kubectl.
//!
//! These are the objects that the command wrote, and those that were deleted as a consequence, such as the contents of
//! a deleted Namespace. The writes that follow from the command in this way are its [`Cascade`].
//!
//! A *conflict* is a later change that keeps the undo from taking back a write. A *claim* is a PersistentVolumeClaim.

use std::collections::{BTreeMap, BTreeSet};

use quilt_proto::state::ChangeKind;
use quilt_proto::{Key, Revision};
use quilt_raft::View;

use super::consequences::{ConsequenceSearch, Consequences, Suspicion};
use super::replay::{Replayed, read_changes, replay};
use super::rules::{self, DEFINITIONS, NAMESPACES, NODES, PODS, Resource, resource_of};
use super::select::{CallerAccess, Dependencies, ObjectContent, Scope, Selected, Selection, map_dependents};
use super::slot::ObjectsSize;
use super::source::ObjectSource;
use super::{adapt, add_incomplete, not_found};
use crate::history::commands::{FoundCommand, no_such_command};
use crate::http::problem::Problem;
use crate::store::record;

/// The most conflicts that are listed.
const CONFLICTS_MAX: usize = 1_000;
/// The most notes about deletions that followed the command in time, but probably were not caused by it.
const SUSPICIONS_MAX: usize = 20;
/// A write of another object can change the status of these resources as a side effect, even if the writing user has no
/// permission for these resources.
const CHARGED: [Resource<'_>; 2] = [("", "resourcequotas"), ("policy", "poddisruptionbudgets")];

/// A request to undo one command.
pub(super) struct Undo {
    pub(super) found: FoundCommand,
    /// The revision that the request named.
    pub(super) asked: u64,
    /// Whether the undo goes on in spite of conflicts.
    pub(super) force: bool,
}

/// The results of a selection besides the objects to write: those to delete, and the parts of the report.
#[derive(Default)]
pub(super) struct Findings {
    /// The objects to delete. For an undo, these are the objects that the command created.
    pub(super) surplus: Vec<Key>,
    pub(super) conflicts: Vec<String>,
    /// The number of conflicts that even `force` cannot resolve, plus the number of claims that lack their data.
    pub(super) missed: usize,
    /// The objects that are not restored, for a reason other than a conflict.
    pub(super) incomplete: Vec<String>,
    pub(super) unchanged: usize,
    pub(super) notes: Vec<String>,
}

/// The writes to one object that others have made as a consequence of the command, as after the deletion of its owner
/// or its Namespace. They are undone too.
#[derive(Clone, Copy)]
pub(super) struct Cascade {
    /// The writes are those after this revision.
    pub(super) after: Revision,
    /// The writes end before this revision, if it is set.
    pub(super) until: Option<Revision>,
    /// Whether the object would have been deleted in any case. Then the cascade includes the writes of every user, and
    /// not only those of controllers and other automatic writers.
    pub(super) is_total: bool,
}

impl Undo {
    /// Refuses a caller who may read nothing that the command wrote, before any of its objects is read.
    pub(super) fn authorize(&self, scope: &Scope, reader: CallerAccess<'_>) -> Result<(), Problem> {
        for key in self.found.writes.keys().filter(|key| scope.contains(key)) {
            if reader.may_read(key, scope.knows(key), None)? {
                return Ok(());
            }
        }
        Err(no_such_command(self.asked))
    }

    pub(super) fn select<'a>(
        &self,
        source: &'a ObjectSource,
        scope: &'a Scope,
        reader: CallerAccess<'a>,
    ) -> Result<(Selection<'a>, Findings), Problem> {
        let mut selection = Selection::new(source, scope, Some(reader));
        let mut findings = Findings::default();
        let mut objects = BTreeMap::new();

        for key in self.found.writes.keys().filter(|key| scope.contains(key)) {
            if let Some(replayed) = self.replay(&mut selection, reader.view, key, None)? {
                objects.insert(key.clone(), replayed);
            }
        }
        let is_effect_hidden =
            !selection.unreadable.is_empty() && objects.values().all(|replayed| !replayed.had_effect);
        if objects.is_empty() || is_effect_hidden {
            return Err(no_such_command(self.asked));
        }

        let dependents = self.replay_cascades(&mut selection, reader.view, find_cascades(source, &objects)?)?;
        objects.extend(dependents);
        let consequences = ConsequenceSearch { source, view: reader.view, found: &self.found, objects: &objects }
            .find_consequences()?;
        self.follow_consequences(consequences, &mut selection, reader.view, &mut objects, &mut findings)?;

        let mut replaced_pods = 0;

        for (key, replayed) in objects {
            let Replayed { object, exists, is_unchanged, had_effect, deleted_after, conflicts, .. } = replayed;
            let is_own = self.found.writes.contains_key(&key);
            if (is_own && !had_effect) || !scope.is_among_only(&key) {
                continue;
            }

            let name = rules::describe(&key);
            match object {
                None if exists && self.follows_claim(reader.view, &key)? => findings.notes.push(format!(
                    "Volume {} is not deleted: once its claim has left it, it is kept like that of any deleted claim.",
                    key.parts().name
                )),
                None if exists => findings.surplus.push(key),
                None => findings.unchanged += usize::from(is_own),
                Some(content) => {
                    let object = content.read_object(source, &key)?;
                    if rules::is_restorable(&key, &object) {
                        let needs = Dependencies::new(source, &key, &object);
                        selection.objects.insert(key, Selected { content, needs });
                    } else if resource_of(&key) == PODS
                        && deleted_after.is_some()
                        && rules::controller(&object).is_some()
                    {
                        replaced_pods += 1;
                        continue;
                    } else if is_unchanged {
                        findings.unchanged += 1;
                    } else {
                        findings.miss(format!(
                            "{name}: it is a credential, or is made by the cluster, and is never restored"
                        ));
                        continue;
                    }
                }
            }

            findings.add_conflicts(conflicts.iter().map(|conflict| format!("{name}: {conflict}")));
        }

        if selection.objects.is_empty() && findings.surplus.is_empty() && findings.unchanged + findings.missed == 0 {
            return Err(not_found(
                "there is nothing to undo: the command changed only a status, objects that were being deleted, or Pods that \
                 their controller replaces",
            ));
        }

        if replaced_pods > 0 {
            findings
                .notes
                .push(format!("Deleted Pods that their controller replaces do not come back: {replaced_pods}."));
        }

        selection
            .add_needed(Some(reader.view), |key| scope.resource.is_some() || resource_of(key) == rules::VOLUMES)?;

        findings.surplus.sort_by_cached_key(|key| std::cmp::Reverse(rules::rank(key)));
        self.add_remarks(&mut selection, scope, &mut findings);
        Ok((selection, findings))
    }

    fn replay_cascades(
        &self,
        selection: &mut Selection<'_>,
        view: &View,
        cascades: BTreeMap<Key, Cascade>,
    ) -> Result<BTreeMap<Key, Replayed>, Problem> {
        let mut objects = BTreeMap::new();
        for (key, cascade) in cascades {
            if let Some(replayed) = self.replay(selection, view, &key, Some(cascade))? {
                objects.insert(key, replayed);
            }
        }
        Ok(objects)
    }

    /// Adds the objects that were provably deleted as a consequence of the command, and their dependents, to `objects`.
    /// Objects for which that is only suspected are named in the report.
    fn follow_consequences(
        &self,
        consequences: Consequences,
        selection: &mut Selection<'_>,
        view: &View,
        objects: &mut BTreeMap<Key, Replayed>,
        findings: &mut Findings,
    ) -> Result<(), Problem> {
        let proven = self.replay_cascades(selection, view, consequences.proven)?;
        let mut cascades = find_cascades(selection.source, &proven)?;
        objects.extend(proven);
        cascades.retain(|key, _| !objects.contains_key(key));
        objects.extend(self.replay_cascades(selection, view, cascades)?);

        let mut notes = BTreeSet::new();
        for (key, suspicion) in consequences.suspected.iter().filter(|(key, _)| !objects.contains_key(key)) {
            let Suspicion { revision, user, is_serious } = suspicion;
            let why = format!(
                "{user} has deleted it, maybe because of the command; to get it back, undo revision {revision} too"
            );
            match (selection.may_read(selection.source, key)?, *is_serious) {
                (true, true) => findings.add_incomplete(&rules::describe(key), &why),
                (true, false) if notes.len() < SUSPICIONS_MAX => {
                    notes.insert(format!("{}: {why}.", rules::describe(key)));
                }
                (false, true) => {
                    notes
                        .insert("Objects that you may not list were deleted, maybe because of the command.".to_owned());
                }
                (_, false) => {}
            }
        }
        findings.notes.extend(notes);
        Ok(())
    }

    /// Whether `key` is a PersistentVolume of quiltd's built-in volume driver that the command has given to a claim.
    /// The undo must not delete it, since its data may be the only copy by now.
    fn follows_claim(&self, view: &View, key: &Key) -> Result<bool, Problem> {
        if resource_of(key) != rules::VOLUMES {
            return Ok(false);
        }
        let Some((volume, _)) = record(view, key)? else { return Ok(false) };
        let is_given = rules::claim_of(key, &volume).is_some_and(|claim| self.found.writes.contains_key(&claim));
        Ok(is_given && adapt::is_directory(&volume) && rules::is_provisioned(&volume))
    }

    fn add_remarks(&self, selection: &mut Selection<'_>, scope: &Scope, findings: &mut Findings) {
        for resource in std::mem::take(&mut selection.unreadable) {
            findings.miss(format!("{resource}: the command has changed some, and you may not list them"));
        }
        if self.found.is_cut {
            findings.add_conflicts(["the beginning of the command may have left the history".into()]);
        }
        let others = self.found.writes.keys().filter(|key| !scope.contains(key)).count();
        if others > 0 {
            let id = self.found.command.id;
            findings.notes.push(format!("Other objects that command {id} wrote stay as they are: {others}."));
        }
    }

    /// Computes what an object would be without the command's writes and without the `cascade`. Returns `None` if the
    /// caller may not read the object.
    fn replay(
        &self,
        selection: &mut Selection<'_>,
        view: &View,
        key: &Key,
        cascade: Option<Cascade>,
    ) -> Result<Option<Replayed>, Problem> {
        let own = self.found.writes.get(key);
        let first = own.and_then(BTreeSet::first).map(|first| Revision::new(first.get() - 1));
        let Some(after) = first.into_iter().chain(cascade.map(|cascade| cascade.after)).min() else { return Ok(None) };
        let source = selection.source;

        let may_read = selection.may_read(&source.at(after)?, key)?;
        let may_be_charged = cascade.is_none() && CHARGED.contains(&resource_of(key));
        if !may_read && !may_be_charged {
            selection.unreadable.insert(rules::qualify(resource_of(key)));
            return Ok(None);
        }

        // The cascade ends where an object of the same name is created again, because that is another object.
        let later = cascade.map(|cascade| read_changes(view, key, cascade.after)).transpose()?.unwrap_or_default();
        let created =
            later.iter().find(|(_, change)| change.kind() == ChangeKind::Create).map(|(revision, _)| *revision);
        let cascade = cascade.map(|it| Cascade { until: it.until.into_iter().chain(created).min(), ..it });
        let replayed = replay(source, view, key, after, |revision, author| {
            let is_carried_on = |Cascade { after, until, is_total }| {
                revision > after && until.is_none_or(|until| revision < until) && (is_total || author.is_automatic())
            };
            own.is_some_and(|own| own.contains(&revision)) || cascade.is_some_and(is_carried_on)
        })?;

        // There is nothing to undo if the command has changed only the status of this object, as when it has raised the
        // usage of a ResourceQuota.
        if cascade.is_none() && !replayed.had_effect {
            return Ok(Some(Replayed::default()));
        }
        if !may_read {
            selection.unreadable.insert(rules::qualify(resource_of(key)));
            return Ok(None);
        }

        let measure_at =
            |at| Ok::<_, Problem>(view.at(at)?.get(key)?.as_ref().map(ObjectsSize::from_record).unwrap_or_default());
        let size = match &replayed.object {
            Some(ObjectContent::Merged(object)) => ObjectsSize::from_object(object),
            Some(ObjectContent::At(revision)) => measure_at(*revision)?,
            Some(ObjectContent::InSource) | None => measure_at(view.revision())?,
        };
        selection.count_size(size)?;
        Ok(Some(replayed))
    }
}

impl Findings {
    pub(super) fn add_conflicts(&mut self, conflicts: impl IntoIterator<Item = String>) {
        let room = CONFLICTS_MAX - self.conflicts.len();
        self.conflicts.extend(conflicts.into_iter().take(room));
    }

    pub(super) fn add_incomplete(&mut self, object: &str, why: &str) {
        add_incomplete(&mut self.incomplete, object, why);
    }

    /// Adds a conflict that even `force` cannot resolve.
    pub(super) fn miss(&mut self, conflict: String) {
        self.add_conflicts([conflict]);
        self.missed += 1;
    }
}

/// Finds the objects that were deleted together with those of `objects` that the undo brings back, each with its
/// cascade.
fn find_cascades(source: &ObjectSource, objects: &BTreeMap<Key, Replayed>) -> Result<BTreeMap<Key, Cascade>, Problem> {
    // The owners of one namespace are looked up together, so that the namespace is read once.
    let mut groups = BTreeMap::<(Option<&Key>, &str), Vec<(&Key, Cascade)>>::new();
    for (key, replayed) in objects.iter().filter(|(key, it)| it.object.is_some() && resource_of(key) != NODES) {
        let Some(after) = replayed.deleted_after else { continue };
        let is_total = matches!(resource_of(key), NAMESPACES | DEFINITIONS);
        let deleted_namespace = (resource_of(key) == NAMESPACES).then_some(key);
        let group = groups.entry((deleted_namespace, key.parts().namespace)).or_default();
        group.push((key, Cascade { after, until: replayed.returned_at, is_total }));
    }

    let mut cascades = BTreeMap::new();
    for group in groups.into_values() {
        let Some(earliest) = group.iter().map(|(_, cascade)| cascade.after).min() else { continue };
        let roots: Vec<Key> = group.iter().map(|(key, _)| (*key).clone()).collect();
        let mut dependents = map_dependents(&source.at(earliest)?, &roots)?;
        for (root, cascade) in group {
            let mut open = vec![root.clone()];
            while let Some(owner) = open.pop() {
                for key in dependents.remove(&owner).unwrap_or_default() {
                    let known: &mut Cascade = cascades.entry(key.clone()).or_insert(cascade);
                    known.after = known.after.min(cascade.after);
                    known.is_total |= cascade.is_total;
                    open.push(key);
                }
            }
        }
    }
    Ok(cascades)
}

//! An *undo* takes back a *command*: a group of writes by one user, such as one run of kubectl. This file finds the
//! objects that controllers and operators have deleted because of the command, although no owner reference says so. A
//! *claim* is a PersistentVolumeClaim.
//!
//! The history records no causes. A deletion is *proven* to follow from the command in two cases: a StatefulSet has
//! deleted the claims of the ordinals that the command has scaled away, or an operator was finalizing an object that
//! the command had deleted, and has deleted a related object meanwhile. The undo brings those objects back. Other
//! deletions by an operator soon after the command are only *suspected*, and the undo merely names them.
//!
//! An *operator* here is a program that reacts to the cluster, other than the control plane's own controllers and
//! nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;

use quilt_proto::state::{Change, ChangeKind};
use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::field;
use quilt_values::volumes::{belongs_to_pod, stateful_set_ordinals};
use serde_json::Value;

use super::owners::RECORDS;
use super::replay::{Replayed, read_changes};
use super::rules::{self, CLAIMS, OWNERS, SETS, UID, resource_of};
use super::select::is_gone;
use super::sets;
use super::source::ObjectSource;
use super::undo::Cascade;
use crate::access::author::Author;
use crate::history::commands::FoundCommand;
use crate::http::problem::Problem;

/// For this long after the write of a custom resource, a deletion in its namespace may be its operator's reaction.
const REACTION_MS: u64 = 120_000;
const ROWS_PER_READ: usize = 4_096;
const NAME_BYTES_MAX: usize = 253;

/// The most levels of owners above a deleted claim that are searched for an owner that an operator has deleted.
const OWNERS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Consequences {
    pub(super) proven: BTreeMap<Key, Cascade>,
    pub(super) suspected: BTreeMap<Key, Suspicion>,
}

/// An operator's write that has deleted an object, directly or not. Undoing that write brings the object back.
pub(super) struct Suspicion {
    pub(super) revision: Revision,
    pub(super) user: String,
    /// Whether the object is a claim, or the user is known as the operator of an object of the command.
    pub(super) is_serious: bool,
}

/// The operators that may react to the custom resources that the command has changed in one namespace.
#[derive(Default)]
struct Reaction {
    until_ms: u64,
    /// The users who have written such a resource since the command.
    users: HashSet<String>,
    /// The field managers of those resources.
    programs: HashSet<String>,
}

/// The revisions during which an object was being finalized.
#[derive(Clone)]
struct FinalizingPeriod<'a> {
    revisions: RangeInclusive<Revision>,
    /// The namespace in which the period counts. Empty for all namespaces.
    namespace: &'a str,
}

impl FinalizingPeriod<'_> {
    fn covers(&self, namespace: &str, at: Revision) -> bool {
        self.revisions.contains(&at) && (self.namespace.is_empty() || self.namespace == namespace)
    }
}

/// The periods in which one user was finalizing objects that the command has deleted.
#[derive(Default)]
struct Finalizations<'a> {
    periods: Vec<FinalizingPeriod<'a>>,
    /// The periods, keyed by the name and by the uid of the finalized object.
    by_identity: HashMap<String, Vec<FinalizingPeriod<'a>>>,
    /// The periods, keyed by each string in the finalized object's spec that could be a name.
    by_mention: HashMap<String, Vec<FinalizingPeriod<'a>>>,
}

impl<'a> Finalizations<'a> {
    fn add(&mut self, object: &Value, period: &FinalizingPeriod<'a>) {
        self.periods.push(period.clone());
        // Outside of its namespace, only the uid identifies the object.
        for (path, namespace) in [(&["metadata", "name"], period.namespace), (&UID, "")] {
            let periods = self.by_identity.entry(field::text_or_empty(object, path).to_owned()).or_default();
            periods.push(FinalizingPeriod { namespace, ..period.clone() });
        }

        let mut open = vec![field::at(object, &["spec"])];
        while let Some(value) = open.pop() {
            match value {
                Value::Object(members) => open.extend(members.values()),
                Value::Array(items) => open.extend(items),
                Value::String(text) if text.len() <= NAME_BYTES_MAX => {
                    self.by_mention.entry(text.clone()).or_default().push(period.clone());
                }
                _ => {}
            }
        }
    }

    /// Whether `deleted` is related to an object that was being finalized at the revision `at`: that object's spec
    /// mentions it, or that object's name or uid appears in its name, a label or an annotation.
    fn is_related(&self, key: &Key, deleted: &Value, at: Revision) -> bool {
        let namespace = key.parts().namespace;
        let covers_deletion = |periods: Option<&Vec<FinalizingPeriod<'_>>>| {
            periods.is_some_and(|all| all.iter().any(|it| it.covers(namespace, at)))
        };
        let name = field::text_or_empty(deleted, &["metadata", "name"]);
        let name_parts = name.match_indices(['-', '.']).flat_map(|(index, _)| [&name[..index], &name[index + 1..]]);
        let maps = ["labels", "annotations"].into_iter().filter_map(|part| field::map(deleted, &["metadata", part]));
        let values = maps.flatten().filter_map(|(_, value)| value.as_str());

        let mut marks = name_parts.chain([name]).chain(values);
        covers_deletion(self.by_mention.get(name)) || marks.any(|mark| covers_deletion(self.by_identity.get(mark)))
    }

    /// Whether, at the revision `at`, an object was being finalized in the namespace of `key`. If either object is
    /// cluster-scoped, the namespace does not matter.
    fn is_near(&self, key: &Key, at: Revision) -> bool {
        let namespace = key.parts().namespace;
        self.periods
            .iter()
            .any(|period| period.covers(namespace, at) || (namespace.is_empty() && period.revisions.contains(&at)))
    }
}

/// The search for the consequences of one command.
pub(super) struct ConsequenceSearch<'a> {
    pub(super) source: &'a ObjectSource,
    pub(super) view: &'a View,
    pub(super) found: &'a FoundCommand,
    /// The objects of the undo that are known so far.
    pub(super) objects: &'a BTreeMap<Key, Replayed>,
}

impl ConsequenceSearch<'_> {
    pub(super) fn find_consequences(&self) -> Result<Consequences, Problem> {
        let mut consequences = Consequences::default();
        self.add_scaled_claims(&mut consequences)?;
        self.add_deletions_of_operators(&mut consequences)?;
        Ok(consequences)
    }

    /// Lists the objects that the command itself has changed, each with the revisions of the command's first and last
    /// write to it.
    fn list_changed(&self) -> impl Iterator<Item = (&Key, Revision, Revision)> {
        self.objects.iter().filter(|(_, replayed)| replayed.had_effect).filter_map(|(key, _)| {
            let own = self.found.writes.get(key)?;
            Some((key, *own.first()?, *own.last()?))
        })
    }

    /// Adds as proven the claims that StatefulSets have deleted because the command scaled them down.
    fn add_scaled_claims(&self, consequences: &mut Consequences) -> Result<(), Problem> {
        for (key, first, last) in self.list_changed().filter(|(key, ..)| resource_of(key) == SETS) {
            let after = find_previous(first);
            let before = self.source.at(after)?;
            let Some(((old, _), (new, _))) = before.get(key)?.zip(self.source.at(last)?.get(key)?) else { continue };
            if stateful_set_ordinals(&old) == stateful_set_ordinals(&new) {
                continue;
            }

            let mut claims = sets::find_scaled_claims(&before, key, &old, &new)?;
            // If the StatefulSet was scaled down further after the command, an undo that overrides conflicts brings
            // those ordinals back too, so add their claims.
            if let Some((present, _)) = self.source.at(self.view.revision())?.get(key)? {
                for claim in sets::find_scaled_claims(&before, key, &old, &present)? {
                    if sets::is_given_up(self.view, &claim)? {
                        claims.push(claim);
                    }
                }
            }

            let cascade = Cascade { after, until: None, is_total: false };
            consequences.proven.extend(claims.into_iter().map(|claim| (claim, cascade)));
        }
        Ok(())
    }

    /// Scans the history after the command, for as long as an operator may still have been reacting to it.
    fn add_deletions_of_operators(&self, consequences: &mut Consequences) -> Result<(), Problem> {
        let finalizations = self.map_finalizations()?;
        let reactions = self.map_reactions()?;

        let periods = finalizations.values().flat_map(|user| &user.periods);
        let last_finalized = periods.map(|period| *period.revisions.end()).max().unwrap_or(Revision::ZERO);
        let last_ms = reactions.values().map(|reaction| reaction.until_ms).max().unwrap_or(0);
        if last_ms == 0 && finalizations.is_empty() {
            return Ok(());
        }
        let Some((any_key, _)) = self.objects.first_key_value() else { return Ok(()) };

        let mut after = self.found.before;
        loop {
            let rows = self.view.history(any_key.cluster(), after, ROWS_PER_READ)?;
            if rows.is_empty() {
                return Ok(());
            }
            for (revision, change) in rows {
                allowance::charge_step()?;
                if revision > last_finalized && change.wall_ms > last_ms {
                    return Ok(());
                }
                after = revision;

                self.judge_write(consequences, &finalizations, &reactions, revision, &change)?;
            }
        }
    }

    /// Adds the object of one later write to the consequences, if the write has deleted it and may follow from the
    /// command.
    fn judge_write(
        &self,
        consequences: &mut Consequences,
        finalizations: &HashMap<String, Finalizations<'_>>,
        reactions: &HashMap<&str, Reaction>,
        revision: Revision,
        change: &Change,
    ) -> Result<(), Problem> {
        let Ok(key) = Key::from_bytes(change.key.clone()) else { return Ok(()) };
        let author = Author::parse(&change.user);

        // The write matters only if its author was finalizing an object of the command, or may be reacting to one.
        let was_finalizing =
            |user: &&Finalizations<'_>| user.periods.iter().any(|period| period.revisions.contains(&revision));
        let finalizer = finalizations.get(author.user).filter(was_finalizing);
        let near = [key.parts().namespace, ""]
            .map(|namespace| reactions.get(namespace).filter(|reaction| reaction.until_ms >= change.wall_ms));
        let is_reaction = author.is_automatic() && near.iter().any(Option::is_some);
        if (finalizer.is_none() && !is_reaction) || consequences.proven.contains_key(&key) {
            return Ok(());
        }

        if author.is_system() {
            return self.suspect_collected_claim(consequences, key, revision, change);
        }
        if is_reaction && resource_of(&key) == SETS {
            self.suspect_scaled_claims(consequences, &key, revision, author.user)?;
        }

        let Some(object) = self.read_deleted(&key, revision, change)? else { return Ok(()) };
        let is_finalizing = finalizer.is_some_and(|user| user.is_near(&key, revision));
        if finalizer.is_some_and(|user| user.is_related(&key, &object, revision)) {
            let cascade = Cascade { after: find_previous(revision), until: None, is_total: true };
            consequences.proven.insert(key, cascade);
        } else if (is_finalizing || is_reaction) && self.is_still_missing(&key, &object)? {
            let is_known = |reaction: &&Reaction| {
                reaction.users.contains(author.user) || reaction.programs.contains(author.program)
            };
            let is_serious = is_finalizing || resource_of(&key) == CLAIMS || near.iter().flatten().any(is_known);
            let suspicion = Suspicion { revision, user: author.user.to_owned(), is_serious };
            consequences.suspected.entry(key).or_insert(suspicion);
        }
        Ok(())
    }

    /// Suspects the claims that a StatefulSet has given up because `user` has scaled it down at `revision`.
    fn suspect_scaled_claims(
        &self,
        consequences: &mut Consequences,
        key: &Key,
        revision: Revision,
        user: &str,
    ) -> Result<(), Problem> {
        let old = self.source.at(find_previous(revision))?.get(key)?;
        let Some(((old, _), (new, _))) = old.zip(self.source.at(revision)?.get(key)?) else { return Ok(()) };

        for claim in sets::find_scaled_claims(self.source, key, &old, &new)? {
            let Some((earlier, _)) = self.source.restorable(&claim)? else { continue };
            if sets::has_lost_volume(self.view, &claim, &earlier)? {
                let suspicion = Suspicion { revision, user: user.to_owned(), is_serious: true };
                consequences.suspected.entry(claim).or_insert(suspicion);
            }
        }
        Ok(())
    }

    /// Suspects a claim that garbage collection has deleted because an operator had deleted one of its owners. The
    /// suspicion names the operator's deletion of that owner, because the claim would lack its owner if it were
    /// restored alone.
    fn suspect_collected_claim(
        &self,
        consequences: &mut Consequences,
        key: Key,
        revision: Revision,
        change: &Change,
    ) -> Result<(), Problem> {
        if resource_of(&key) != CLAIMS {
            return Ok(());
        }
        let Some(mut object) = self.read_deleted(&key, revision, change)? else { return Ok(()) };
        if !self.is_still_missing(&key, &object)? {
            return Ok(());
        }

        for _ in 0..OWNERS_MAX {
            let reference = rules::controller(&object).or_else(|| field::items(&object, &OWNERS).first());
            let Some(owner) = reference.and_then(|it| self.source.owner_key(&key, it)) else { break };
            let Some((revision, change)) = self.find_deletion(&owner)? else { break };

            let author = Author::parse(&change.user);
            if !author.is_system() {
                if author.is_automatic() {
                    let suspicion = Suspicion { revision, user: author.user.to_owned(), is_serious: true };
                    consequences.suspected.entry(key).or_insert(suspicion);
                }
                break;
            }
            object = self.source.get(&owner)?.unwrap_or_default().0;
        }
        Ok(())
    }

    /// Returns the first write since the command that has deleted an object, or has begun to.
    fn find_deletion(&self, key: &Key) -> Result<Option<(Revision, Change)>, Problem> {
        for (revision, change) in read_changes(self.view, key, self.found.before)? {
            allowance::charge_step()?;
            if is_gone(&self.view.at(revision)?, key)? {
                return Ok(Some((revision, change)));
            }
        }
        Ok(None)
    }

    /// Finds the operators that have written an object between the command's request to delete it and its removal. The
    /// result is keyed by user.
    fn map_finalizations(&self) -> Result<HashMap<String, Finalizations<'_>>, Problem> {
        let mut finalizations = HashMap::<String, Finalizations<'_>>::new();
        for (key, replayed) in self.objects.iter().filter(|(_, replayed)| replayed.object.is_some()) {
            let Some(before) = replayed.deleted_after else { continue };
            let mut changes = read_changes(self.view, key, before)?;
            let end = changes.iter().position(|(_, change)| change.kind() == ChangeKind::Delete);
            changes.truncate(end.map_or(usize::MAX, |end| end + 1));
            let revisions = before..=end.map_or_else(|| self.view.revision(), |end| changes[end].0);
            let period = FinalizingPeriod { revisions, namespace: key.parts().namespace };

            let own = self.found.writes.get(key);
            let later = changes.iter().skip(1).filter(|(revision, _)| own.is_none_or(|own| !own.contains(revision)));
            let authors = later.map(|(_, change)| Author::parse(&change.user));
            let users: BTreeSet<&str> = authors
                .filter(|it| it.is_automatic() && !it.is_system() && !it.is_restore())
                .map(|it| it.user)
                .collect();
            if !users.is_empty()
                && let Some((object, _)) = self.source.at(before)?.get(key)?
            {
                for user in users {
                    allowance::charge()?;
                    finalizations.entry(user.to_owned()).or_default().add(&object, &period);
                }
            }
        }
        Ok(finalizations)
    }

    /// Returns who may react to the command, for each namespace in which it has changed a custom resource.
    fn map_reactions(&self) -> Result<HashMap<&str, Reaction>, Problem> {
        let mut reactions = HashMap::<&str, Reaction>::new();
        for (key, _, last) in self.list_changed().filter(|(key, ..)| rules::is_custom(resource_of(key))) {
            let Some((_, change)) = self.view.at(last)?.last_change(key)? else { continue };
            let reaction = reactions.entry(key.parts().namespace).or_default();
            reaction.until_ms = reaction.until_ms.max(change.wall_ms + REACTION_MS);

            let later = read_changes(self.view, key, last)?;
            reaction.users.extend(later.iter().map(|(_, change)| Author::parse(&change.user).user.to_owned()));
            let (object, _) = self.source.get(key)?.unwrap_or_default();
            let managers = field::items(&object, &RECORDS).iter().filter_map(|it| field::text(it, &["manager"]));
            reaction.programs.extend(managers.filter(|name| !name.is_empty()).map(str::to_owned));
        }
        Ok(reactions)
    }

    /// Returns the object as it was before the command, if `change` has deleted it and it is not yet among the objects
    /// of the undo.
    fn read_deleted(&self, key: &Key, revision: Revision, change: &Change) -> Result<Option<Value>, Problem> {
        let is_known = self.objects.contains_key(key) || self.found.writes.contains_key(key);
        if change.kind() == ChangeKind::Create || is_known || !rules::is_restored(resource_of(key)) {
            return Ok(None);
        }
        if !is_gone(&self.view.at(revision)?, key)? || is_gone(&self.view.at(find_previous(revision))?, key)? {
            return Ok(None);
        }

        let object = self.source.restorable(key)?.map(|(object, _)| object);
        Ok(object.filter(|object| !rules::is_derived(key, object) && !belongs_to_pod(object)))
    }

    /// Whether a deleted object still needs to be brought back. An object with a controller does not, because the
    /// controller creates it again. Claims are the exception, because a new claim lacks the data of the deleted claim.
    fn is_still_missing(&self, key: &Key, object: &Value) -> Result<bool, Problem> {
        if resource_of(key) != CLAIMS {
            return Ok(rules::controller(object).is_none() && is_gone(self.view, key)?);
        }
        let present = self.source.at(self.view.revision())?.restorable(key)?;
        Ok(present.is_none_or(|(present, _)| rules::volume_of(key, &present) != rules::volume_of(key, object)))
    }
}

const fn find_previous(revision: Revision) -> Revision {
    Revision::new(revision.get() - 1)
}

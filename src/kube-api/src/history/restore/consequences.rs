//! Finds what controllers and operators have deleted because of a command, although no owner reference says so.
//!
//! The history records no causes. A deletion is *proven* to follow from the command in two cases: a StatefulSet has deleted the
//! claims of the ordinals that the command has scaled away, or an operator has deleted an object that is related to one which it
//! was finalizing. Other deletions by an operator at that time are only *suspected*, and the undo names them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use quilt_proto::state::{Change, ChangeKind};
use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::field;
use serde_json::Value;

use super::replay::{Replayed, read_changes};
use super::rules::{self, CLAIMS, SETS, UID, resource_of};
use super::select::is_gone;
use super::sets;
use super::source::Source;
use super::undo::Cascade;
use crate::access::author::Author;
use crate::history::commands::Found;
use crate::http::problem::Problem;

/// For so long after the write of a custom resource, a deletion in its namespace may be its operator's reaction.
const REACTION_MS: u64 = 120_000;
const ROWS_PER_READ: usize = 4_096;
const NAME_BYTES_MAX: usize = 253;

type Period = RangeInclusive<Revision>;

#[derive(Default)]
pub(super) struct Consequences {
    pub(super) proven: BTreeMap<Key, Cascade>,
    /// With the revision of the deletion, and its user.
    pub(super) suspected: BTreeMap<Key, (Revision, String)>,
}

/// When one user was finalizing objects that the command has deleted.
#[derive(Default)]
struct Finalizations {
    periods: Vec<Period>,
    /// By the name and by the uid of such an object.
    by_identity: HashMap<String, Vec<Period>>,
    /// By each name that its spec mentions.
    by_mention: HashMap<String, Vec<Period>>,
}

impl Finalizations {
    fn add(&mut self, object: &Value, period: &Period) {
        self.periods.push(period.clone());
        for path in [&["metadata", "name"], &UID] {
            self.by_identity.entry(field::text_or_empty(object, path).to_owned()).or_default().push(period.clone());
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

    /// Whether an object that was being finalized `at` a revision mentions `deleted`, or has given it its name or a label.
    fn is_related(&self, deleted: &Value, at: Revision) -> bool {
        let is_then = |periods: Option<&Vec<Period>>| periods.is_some_and(|all| all.iter().any(|it| it.contains(&at)));
        let name = field::text_or_empty(deleted, &["metadata", "name"]);
        let name_parts = name.match_indices(['-', '.']).flat_map(|(index, _)| [&name[..index], &name[index + 1..]]);
        let maps = ["labels", "annotations"].into_iter().filter_map(|part| field::map(deleted, &["metadata", part]));
        let values = maps.flatten().filter_map(|(_, value)| value.as_str());

        let mut marks = name_parts.chain([name]).chain(values);
        is_then(self.by_mention.get(name)) || marks.any(|mark| is_then(self.by_identity.get(mark)))
    }
}

/// The objects of an undo, as far as they are known.
pub(super) struct Search<'a> {
    pub(super) source: &'a Source,
    pub(super) view: &'a View,
    pub(super) found: &'a Found,
    pub(super) objects: &'a BTreeMap<Key, Replayed>,
}

impl Search<'_> {
    pub(super) fn find_consequences(&self) -> Result<Consequences, Problem> {
        let mut consequences = Consequences::default();
        self.add_scaled_claims(&mut consequences)?;
        self.add_deletions_of_operators(&mut consequences)?;
        Ok(consequences)
    }

    /// The objects that the command itself has changed, each with its first and last revision there.
    fn list_changed(&self) -> impl Iterator<Item = (&Key, Revision, Revision)> {
        self.objects.iter().filter(|(_, replayed)| replayed.had_effect).filter_map(|(key, _)| {
            let own = self.found.writes.get(key)?;
            Some((key, *own.first()?, *own.last()?))
        })
    }

    fn add_scaled_claims(&self, consequences: &mut Consequences) -> Result<(), Problem> {
        for (key, first, last) in self.list_changed().filter(|(key, ..)| resource_of(key) == SETS) {
            let after = find_previous(first);
            let before = self.source.at(after)?;
            let Some(((old, _), (new, _))) = before.get(key)?.zip(self.source.at(last)?.get(key)?) else { continue };
            let left = sets::read_ordinals(&new);
            if !sets::deletes_scaled_claims(&new) || sets::read_ordinals(&old) == left {
                continue;
            }

            for (claim, ordinal) in sets::find_claims(&before, key, &old)? {
                if !left.contains(&ordinal) {
                    consequences.proven.insert(claim, Cascade { after, until: None, is_total: false });
                }
            }
        }
        Ok(())
    }

    fn add_deletions_of_operators(&self, consequences: &mut Consequences) -> Result<(), Problem> {
        let finalizations = self.map_finalizations()?;
        let reactions = self.map_reactions()?;
        let periods = finalizations.values().flat_map(|user| &user.periods);
        let last_finalized = periods.map(|period| *period.end()).max().unwrap_or(Revision::ZERO);
        let last_ms = reactions.values().copied().max().unwrap_or(0);
        let Some((any_key, _)) = self.objects.first_key_value().filter(|_| last_ms > 0 || !finalizations.is_empty())
        else {
            return Ok(());
        };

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

                let Ok(key) = Key::from_bytes(change.key.clone()) else { continue };
                let author = Author::parse(&change.user);
                let is_then = |user: &&Finalizations| user.periods.iter().any(|period| period.contains(&revision));
                let finalizer = finalizations.get(author.user).filter(is_then);
                // An operator also deletes claims by scaling a StatefulSet down.
                let is_reaction = author.is_automatic()
                    && (!author.is_system() || resource_of(&key) == CLAIMS)
                    && [key.parts().namespace, ""].iter().any(|it| reactions.get(it) >= Some(&change.wall_ms));
                if finalizer.is_none() && !is_reaction || consequences.proven.contains_key(&key) {
                    continue;
                }

                let Some(object) = self.read_deleted(&key, revision, &change)? else { continue };
                if finalizer.is_some_and(|user| user.is_related(&object, revision)) {
                    let cascade = Cascade { after: find_previous(revision), until: None, is_total: true };
                    consequences.proven.insert(key, cascade);
                } else if self.is_still_missing(&key, &object)? {
                    consequences.suspected.entry(key).or_insert_with(|| (revision, author.user.to_owned()));
                }
            }
        }
    }

    /// Finds the users who have written an object between the command's request to delete it and its end.
    fn map_finalizations(&self) -> Result<HashMap<String, Finalizations>, Problem> {
        let mut finalizations = HashMap::<String, Finalizations>::new();
        for (key, replayed) in self.objects.iter().filter(|(_, replayed)| replayed.object.is_some()) {
            let Some(before) = replayed.deleted_after else { continue };
            let mut changes = read_changes(self.view, key, before)?;
            let end = changes.iter().position(|(_, change)| change.kind() == ChangeKind::Delete);
            changes.truncate(end.map_or(usize::MAX, |end| end + 1));
            let period = before..=end.map_or_else(|| self.view.revision(), |end| changes[end].0);

            let own = self.found.writes.get(key);
            let later = changes.iter().skip(1).filter(|(revision, _)| own.is_none_or(|own| !own.contains(revision)));
            let authors = later.map(|(_, change)| Author::parse(&change.user));
            let users: BTreeSet<&str> =
                authors.filter(|it| !it.is_system() && !it.is_restore()).map(|it| it.user).collect();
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

    /// For each namespace in which the command has changed a custom resource, the wall time until which operators may react.
    fn map_reactions(&self) -> Result<HashMap<&str, u64>, Problem> {
        let mut reactions = HashMap::<&str, u64>::new();
        for (key, _, last) in self.list_changed().filter(|(key, ..)| rules::is_custom(resource_of(key))) {
            let Some((_, change)) = self.view.at(last)?.last_change(key)? else { continue };
            let end_ms = reactions.entry(key.parts().namespace).or_default();
            *end_ms = (change.wall_ms + REACTION_MS).max(*end_ms);
        }
        Ok(reactions)
    }

    /// Returns the object as it was before the command, if `change` has deleted it, and the undo does not have it yet.
    fn read_deleted(&self, key: &Key, revision: Revision, change: &Change) -> Result<Option<Value>, Problem> {
        let is_known = self.objects.contains_key(key) || self.found.writes.contains_key(key);
        if change.kind() == ChangeKind::Create || is_known || !rules::is_restored(resource_of(key)) {
            return Ok(None);
        }
        if !is_gone(&self.view.at(revision)?, key)? || is_gone(&self.view.at(find_previous(revision))?, key)? {
            return Ok(None);
        }

        let object = self.source.restorable(key)?.map(|(object, _)| object);
        Ok(object.filter(|object| !rules::is_derived(key, object) && !rules::belongs_to_pod(object)))
    }

    /// A controller makes its objects again, but not the data of a claim.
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

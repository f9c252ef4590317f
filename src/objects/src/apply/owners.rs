//! Updates the ownership of fields (`metadata.managedFields`) for one write, which is a server-side apply or any other
//! update. A *record* is one field manager's entry there.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use super::compare::Changes;
use super::fields::FieldSet;
use super::managers::{Manager, Managers, Record};
use super::merge::Emptied;
use super::topology::Type;
use super::versions::Versions;
use super::{Force, Operation, drop_identity};

/// One write: its field manager, and the fields that it cannot change.
pub(super) struct Change<'a> {
    pub(super) versions: &'a dyn Versions,
    pub(super) writer: &'a Manager,
    /// Fields that this write cannot change, with all that is below them.
    pub(super) reset: &'a FieldSet,
}

impl<'a> Change<'a> {
    fn ty(&self, api_version: &str) -> Option<Type<'a>> {
        self.versions.root(api_version).map(Type::root)
    }

    fn convert<'o>(&self, object: &'o Value, from: &str, to: &str) -> Option<Cow<'o, Value>> {
        if from == to { Some(Cow::Borrowed(object)) } else { self.versions.convert(object, from, to) }
    }

    fn compare(&self, ty: Type<'_>, old: &Value, new: &Value) -> Changes {
        let mut changes = ty.compare(Some(old), Some(new));
        changes.set.subtract_trees(self.reset);
        changes.removed.subtract_trees(self.reset);
        changes
    }

    /// Removes the changed fields from the records of other managers. Returns the changes in the writer's API version.
    fn take_from_others(
        &self,
        old: &Value,
        new: &Value,
        managers: &mut Managers,
        force: Force,
    ) -> Result<Changes, Vec<(Manager, FieldSet)>> {
        let own_version = &self.writer.api_version;
        let mut by_version: BTreeMap<String, Option<Changes>> = BTreeMap::new();
        let own = self.ty(own_version).map(|ty| self.compare(ty, old, new)).unwrap_or_default();
        by_version.insert(own_version.clone(), Some(own));

        let mut conflicts = Vec::new();
        for Record { manager, fields, .. } in &managers.records {
            let version = &manager.api_version;
            let changes = by_version.entry(version.clone()).or_insert_with(|| {
                let ty = self.ty(version)?;
                // Request both conversions even if the first is not available, so that one call of the conversion
                // webhook serves both. If the webhook cannot convert the objects, the records of this API version stay
                // as they are.
                let [old, new] = [old, new].map(|object| self.convert(object, own_version, version));
                Some(old.zip(new).map(|(old, new)| self.compare(ty, &old, &new)).unwrap_or_default())
            });

            if self.is_writer(manager) {
                continue;
            }
            let taken = changes.as_ref().map(|changes| fields.intersection(&changes.set)).unwrap_or_default();
            if !taken.is_empty() {
                conflicts.push((manager.clone(), taken));
            }
        }

        if force == Force::Refuse && !conflicts.is_empty() {
            conflicts.sort_by(|(a, _), (b, _)| a.cmp(b));
            return Err(conflicts);
        }

        managers.records.retain_mut(|record| {
            if self.is_writer(&record.manager) {
                return true;
            }
            let Some(Some(changes)) = by_version.get(&record.manager.api_version) else { return false };
            record.fields.subtract(&changes.set);
            record.fields.subtract(&changes.removed);
            !record.fields.is_empty()
        });

        Ok(by_version.remove(own_version).flatten().unwrap_or_default())
    }

    /// Whether `manager` is the applying writer, whose record loses nothing. Always false for an update, which first
    /// takes the changed and removed fields from its own earlier record too, and then adds the changed ones.
    fn is_writer(&self, manager: &Manager) -> bool {
        self.writer.operation == Operation::Apply && self.writer.is(manager)
    }

    /// Records a write that made `new` from `old`.
    pub(super) fn update(&self, old: &Value, new: &Value, managers: &mut Managers, now: &str) {
        self.reconcile(managers);
        let Ok(mut changes) = self.take_from_others(old, new, managers, Force::Take) else { return };
        drop_identity(&mut changes.set);
        if changes.set.is_empty() {
            return;
        }

        if let Some(before) = managers.get(self.writer) {
            changes.set.add(&before.fields);
        }
        managers.set(Record { manager: self.writer.clone(), fields: changes.set, time: now.to_owned() });
    }

    /// Merges `applied` into `live`, removes what the manager applied before and no longer does, and records it as the owner
    /// of what it applied.
    pub(super) fn apply(
        &self,
        live: &Value,
        applied: &Value,
        managers: &mut Managers,
        now: &str,
        force: Force,
    ) -> Result<Value, Vec<(Manager, FieldSet)>> {
        self.reconcile(managers);
        let Some(ty) = self.ty(&self.writer.api_version) else { return Ok(live.clone()) };

        let mut fields = ty.owned(applied);
        fields.subtract_trees(self.reset);
        let last = managers.take(self.writer);
        managers.set(Record { manager: self.writer.clone(), fields, time: now.to_owned() });

        let mut merged = ty.merged(live, applied);
        if let Some(last) = last.filter(|last| self.omits_fields_of(last, managers)) {
            // Merge `applied` again after pruning, to bring back an applied empty list, which pruning may remove
            // because it contains nothing that could be owned.
            merged = ty.merged(&self.prune(merged, managers, &last), applied);
        }

        self.take_from_others(live, &merged, managers, force)?;
        if let Some(mut own) = managers.take(self.writer) {
            drop_identity(&mut own.fields);
            managers.set(own);
        }

        managers.drop_empty();
        Ok(merged)
    }

    /// Adapts each record to the current schema: a list or map that is atomic now may have been owned in parts when the
    /// record was written.
    fn reconcile(&self, managers: &mut Managers) {
        for record in &mut managers.records {
            if let Some(ty) = self.ty(&record.manager.api_version) {
                ty.reconcile(&mut record.fields);
            }
        }
    }

    /// Removes the fields in `last`, the record of the writer's previous apply, that no manager owns any more.
    ///
    /// The fields below a removed field are removed with it, except fields that a manager owns and fields that no
    /// manager ever owned.
    fn prune(&self, merged: Value, managers: &Managers, last: &Record) -> Value {
        let own_version = &self.writer.api_version;
        let last_version = &last.manager.api_version;
        let Some(ty) = self.ty(last_version) else { return merged };
        let Some(whole) = self.convert(&merged, own_version, last_version) else { return merged };

        let last_fields = ty.with_parents(&last.fields);
        let mut pruned = whole.clone().into_owned();
        ty.remove(&mut pruned, &last_fields, Emptied::Null);
        let pruned = self.restore_owned(&whole, pruned, last_version, managers);

        let mut gone = ty.with_parents(&ty.owned(&whole));
        gone.subtract(&ty.with_parents(&ty.owned(&pruned)));
        let mut result = whole.into_owned();
        ty.remove(&mut result, &gone.intersection(&last_fields), Emptied::Empty);

        match self.convert(&result, last_version, own_version) {
            Some(result) => result.into_owned(),
            None => merged,
        }
    }

    /// Whether the writer may have left out a field of its `last` apply.
    fn omits_fields_of(&self, last: &Record, managers: &Managers) -> bool {
        let still_applied = managers.get(self.writer).is_some_and(|own| own.fields.contains(&last.fields));
        !(last.fields.is_empty() || (self.writer.api_version == last.manager.api_version && still_applied))
    }

    /// Returns `pruned` with all fields of `whole` that some manager owns. Both objects are in the API version `at`.
    fn restore_owned(&self, whole: &Value, pruned: Value, at: &str, managers: &Managers) -> Value {
        let mut owned: BTreeMap<&str, FieldSet> = BTreeMap::new();
        for Record { manager, fields, .. } in &managers.records {
            owned.entry(manager.api_version.as_str()).or_default().add(fields);
        }

        // Restore the fields of the version `at` first, because without them a conversion to another version could
        // fail.
        let first = owned.remove_entry(at);
        let mut pruned = pruned;
        for (version, owned) in first.into_iter().chain(owned) {
            let restored = || {
                let ty = self.ty(version)?;
                let whole = self.convert(whole, at, version)?;
                let pruned = self.convert(&pruned, at, version)?;

                let mut gone = ty.with_parents(&ty.owned(&whole));
                gone.subtract(&ty.with_parents(&ty.owned(&pruned)));
                gone.subtract(&ty.with_parents(&owned));
                let mut restored = whole.into_owned();
                ty.remove(&mut restored, &gone, Emptied::Null);
                Some(self.convert(&restored, version, at)?.into_owned())
            };
            if let Some(restored) = restored() {
                pruned = restored;
            }
        }

        pruned
    }
}

//! Plans the return of one object in a restore: decides whether it is written, skipped or left as it is, and records
//! the result.
//!
//! An object is *endangered* if the restore creates its owner, its Namespace or its CustomResourceDefinition again:
//! controllers may be deleting the object right now, as a consequence of the deletion that is undone.
//!
//! The *source* is the earlier state that the restore brings back. The *digest* is a hash of the plan, by which a
//! restore checks that it does what its dry run has shown.
//!
//! An *undo* is a restore that takes back a group of earlier writes. An object's *fingerprint* is a hash of its uid and
//! of what users have written, without its status.

use quilt_api_types::restore::Action;
use quilt_objects::kinds::Kind;
use quilt_proto::{Compare, Key};
use quilt_values::field;
use serde_json::Value;

use super::Planner;
use crate::access::authz::Attributes;
use crate::history::restore::adapt;
use crate::history::restore::note::{Note, join_notes};
use crate::history::restore::rules::{self, NODES, OWNERS, PODS, VOLUMES, resource_of};
use crate::history::restore::select::is_gone;
use crate::history::restore::staged::{Step, fingerprint};
use crate::http::problem::Problem;
use crate::store::Head;
use crate::write::{ObjectWrite, metadata};

impl Planner<'_> {
    /// Plans that the object at `key` becomes `object`, its version in the restore's source.
    pub(super) fn restore(&mut self, write: &ObjectWrite<'_>, key: &Key, mut object: Value) -> Result<(), Problem> {
        let kind = write.kind;
        // For an undo, hash only the fingerprint: the objects of an undo carry their present status, which must not
        // change the digest.
        let source = if self.task.undo.is_some() { fingerprint(kind, &object) } else { object.to_string() };
        self.digest(key, "source", &source);

        let current = self.plan.draft.get(key, kind)?;
        let live = current.as_ref().filter(|current| !metadata::is_deleting(current));
        let mut owners =
            field::items(&object, &OWNERS).iter().filter_map(|owner| self.task.source.owner_key(key, owner));
        let owner_returns = owners.any(|owner| self.created.contains(&owner));
        let is_endangered = owner_returns || rules::parents(key).any(|parent| self.created.contains(&parent));
        let is_asked_for = self.task.scope.names(key) || self.is_undone(key) || !self.task.scope.only.is_empty();

        if let Some(live) = live
            && resource_of(key) == NODES
            && self.task.undo.is_none()
        {
            object = adapt::to_existing_node(&object, live);
        }

        // The ReplicaSets, ControllerRevisions and Jobs that an owner such as a Deployment has created come back only
        // together with that owner.
        if rules::is_derived(key, &object) && !is_asked_for {
            let is_wanted =
                is_endangered && self.reader.may(&Attributes::object("create", kind, write.namespace, ""))?;
            if !is_wanted {
                return Ok(());
            }
        }

        let missing_owner = self.follow_owners(key, &mut object)?;
        let action = match &missing_owner {
            Some(missing) => Some(self.skip(format!("its owner is gone: restore {}", rules::describe(missing)))),
            None => self.write(write, key, object, current.as_ref())?,
        };

        let live_set = if resource_of(key) == rules::SETS { live } else { None };
        let Some(action) = action else {
            self.leave_unchanged(kind, key, current.as_ref().unwrap_or(&Value::Null), is_endangered)?;
            if let Some(set) = live_set {
                self.replace_stuck_pods(write, key, set, set)?;
            }
            return Ok(());
        };

        let lacks_data = self.notes.iter().any(Note::is_missing_data);
        if lacks_data {
            self.findings.add_incomplete(&rules::describe(key), &join_notes(&self.notes));
            // Also count the object in the report's field `missed`, because the clients of quiltd 0.4.0 read only that
            // field, and not `incomplete`.
            if self.task.undo.is_some() {
                self.findings.missed += 1;
            }
        }

        if action == Action::Skip {
            // A PersistentVolume that is gone gets no entry of its own in the report, because the note on its
            // PersistentVolumeClaim says so.
            if resource_of(key) != VOLUMES || current.is_some() || is_asked_for {
                if !lacks_data {
                    self.judge_skip(key, missing_owner.as_ref())?;
                }
                self.report(action, kind, key, None);
            }
            return Ok(());
        }

        if self.notes.contains(&Note::DataIsKept) {
            self.digest(key, "data", "");
        }
        let new = self.plan.draft.get(key, kind)?.unwrap_or_default();
        let version = live.map(|live| fingerprint(kind, live));
        // Leave an endangered object that is gone or being deleted out of the digest, which must stay the same while
        // the deletion that the restore undoes makes progress.
        if version.is_some() || !is_endangered {
            let what = if action == Action::Update { "update" } else { "create" };
            self.digest(key, what, version.as_deref().unwrap_or_default());
        }

        if let Some(set) = live_set {
            self.note_scaled_claims(key, set, &new)?;
        }
        self.report(action, kind, key, live.map(|live| (live, &new)));

        let has_owners = live.is_some_and(|live| !field::items(live, &OWNERS).is_empty());
        let sets_finalizers = live.is_some_and(|live| metadata::finalizers(live) != metadata::finalizers(&new));
        let mut step = Step::new(key, Some(action), version, &new, is_endangered || has_owners);
        step.sets_finalizers = sets_finalizers;
        self.plan.steps.push(step);

        if let Some(set) = live_set {
            self.replace_stuck_pods(write, key, set, &new)?;
        }
        Ok(())
    }

    /// Counts an object that needs no write. If it is endangered, the transaction requires that it has not been deleted
    /// meanwhile.
    fn leave_unchanged(&mut self, kind: &Kind, key: &Key, current: &Value, is_endangered: bool) -> Result<(), Problem> {
        self.plan.report.counts.unchanged += 1;
        if !is_endangered {
            return Ok(());
        }

        let deletion_only_marks = !metadata::finalizers(current).is_empty() || resource_of(key) == PODS;
        self.plan.steps.push(Step::new(key, None, Some(fingerprint(kind, current)), current, true));
        // Requiring only that the object exists is preferred, because its status may change all the time. That is not
        // enough if a deletion would leave the object in place and only set its `deletionTimestamp`.
        if deletion_only_marks {
            self.plan.draft.rely_on(key)
        } else {
            self.plan.draft.add(vec![Compare::exists(key)], Vec::new())
        }
    }

    /// Points the object's owner references at the owners that have those names now. If all of its owners are gone and
    /// the restore brings none back, returns the key of one missing owner.
    fn follow_owners(&self, key: &Key, object: &mut Value) -> Result<Option<Key>, Problem> {
        let view = &self.plan.draft.view;
        let mut missing = None;
        let mut has_owner = false;

        for reference in field::items_mut(object, &OWNERS) {
            if let Some(owner) = self.task.source.owner_key(key, reference) {
                if is_gone(view, &owner)? {
                    if !self.unplanned.contains(&owner) {
                        missing = Some(owner);
                        continue;
                    }
                } else if let Some(record) = view.get(&owner)? {
                    field::set(reference, &["uid"], Head::read(&owner, &record)?.uid);
                }
            }
            has_owner = true;
        }

        Ok(if has_owner { None } else { missing })
    }
}

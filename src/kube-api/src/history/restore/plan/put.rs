//! Plans the write with which a restore brings back one object: an update if the object exists, and otherwise a
//! creation. An object that is being deleted, or whose immutable fields differ, is replaced: removed and created again
//! in one transaction. A *note* is a remark about the object in the report of the restore.

use std::collections::BTreeSet;

use quilt_api_types::restore::Action;
use quilt_objects::codec::convert;
use quilt_objects::codec::decode::{self, FieldValidation};
use quilt_objects::kinds::Kind;
use quilt_proto::Key;
use quilt_values::document::Parsed;
use quilt_values::field;
use serde_json::{Value, json};
use uuid::Uuid;

use super::Planner;
use crate::history::restore::adapt;
use crate::history::restore::note::Note;
use crate::history::restore::rules::{self, DEFINITIONS, FINALIZERS, JOBS, NODES, UID, resource_of};
use crate::http::problem::Problem;
use crate::store::commit::WritePlan;
use crate::write::admission::Part;
use crate::write::admission::reviews::review_deletion;
use crate::write::{ObjectWrite, create, definitions, metadata, update};

const STORED_VERSIONS: [&str; 2] = ["status", "storedVersions"];

impl Planner<'_> {
    /// Plans the write that turns `current` into `object`. Returns `None` if no write is needed.
    pub(super) fn write(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        object: Value,
        current: Option<&Value>,
    ) -> Result<Option<Action>, Problem> {
        let kind = write.kind;
        if let Some(current) = current
            && let Some(action) = self.switch_back(write, key, &object, current)?
        {
            return Ok(Some(action));
        }

        let Some(live) = current.filter(|current| !metadata::is_deleting(current)) else {
            return self.create(write, key, object, current).map(Some);
        };
        if rules::is_left_out(key, live) {
            return Ok(Some(self.skip("a credential or the object of a controller has its name now")));
        }

        let is_change = |object: &Value| !adapt::has_same_written_part(kind, object, live);
        let mut new = object.clone();
        adapt::to_existing(key, &mut new, live);
        let is_same = field::get(&object, &UID) == field::get(live, &UID);
        if self.is_undone(key) && is_same {
            field::keep(&mut new, &object, &FINALIZERS);
        }

        if !is_change(&new) {
            if !self.notes.is_empty() {
                return Ok(Some(Action::Skip));
            }
            // If the restore undoes a user's writes, it reports each change that it cannot take back. A volume's
            // binding is not reported, because it is undone together with the volume's PersistentVolumeClaim.
            let follows_claim = rules::claim_of(key, live).is_some_and(|claim| self.is_undone(&claim));
            let is_missed = self.is_undone(key) && is_same && is_change(&object) && !follows_claim;
            if is_missed {
                return Ok(Some(self.skip("controllers have acted on the change, so it cannot be taken back")));
            }
            return Ok(None);
        }

        self.allow("update", write)?;
        let mut new = self.decode(kind, new)?;
        let update = |new: &Value| update::plan(write, &self.plan.draft.view, Part::Main, &|_| Ok(new.clone()));
        match adapt::with_free_addresses(key, &mut new, &mut self.notes, update) {
            Ok(WritePlan::Commit(change)) if is_change(&change.answer) => {
                self.plan.draft.add(change.compares, change.ops)?;
                Ok(Some(Action::Update))
            }
            Ok(_) if self.is_undone(key) && is_same => Ok(Some(self.skip("admission puts the change back"))),
            Ok(_) => Ok((!self.notes.is_empty()).then_some(Action::Skip)),
            // Validation has refused the update, as for an immutable field, so the object is replaced if that is safe.
            // A refusal by a webhook or a policy is not worked around.
            Err(problem) if problem.code() == 422 && problem.status().decided.is_none() => {
                let causes = problem.status().details.iter().flat_map(|details| &details.causes);
                let fields: BTreeSet<&str> = causes.map(|cause| cause.field.as_str()).collect();
                self.notes.retain(|note| *note == Note::StaysWithoutData);
                self.notes.push(Note::Text(format!("{} cannot be changed back", Vec::from_iter(fields).join(", "))));
                if rules::has_contents(key) || resource_of(key) == NODES || !metadata::finalizers(live).is_empty() {
                    return Ok(Some(self.skip("to replace it, delete it first")));
                }
                self.create(write, key, object, current).map(Some)
            }
            Err(problem) => Err(problem),
        }
    }

    /// Converts an object to the version of `kind` and decodes it. Unknown fields become notes.
    pub(super) fn decode(&mut self, kind: &Kind, mut value: Value) -> Result<Value, Problem> {
        if field::text_or_empty(&value, &["apiVersion"]) != kind.api_version() {
            convert::to_served(kind, &mut value)?;
        }
        let decoded = decode::parsed(kind.target(), Parsed { value, ..Parsed::default() }, FieldValidation::Warn)?;
        self.notes.extend(decoded.warnings.iter().map(|warning| Note::Text(warning.to_string())));
        Ok(decoded.object)
    }

    /// Reserves a uid for a new object. Returns false if it is not a UUID in canonical form, or is taken.
    pub(super) fn take_uid(&mut self, uid: &str) -> bool {
        Uuid::try_parse(uid).is_ok_and(|parsed| parsed.to_string() == uid) && self.uids.insert(uid.to_owned())
    }

    /// Plans the creation of `object`, after removing `current` if there is one.
    fn create(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        object: Value,
        current: Option<&Value>,
    ) -> Result<Action, Problem> {
        if let Some(why) = adapt::reason_to_skip(key, &object, current.is_none()) {
            return Ok(self.skip(why));
        }

        let is_same = current.is_some_and(|current| field::get(current, &UID) == field::get(&object, &UID));
        // Skip a Job or Pod that has ended since the version that is restored, so that it does not run again. A Job
        // that is created with the status of a finished Job does not run, and need not be skipped.
        let stays_finished = resource_of(key) == JOBS && (is_same || adapt::is_finished(&object));
        if !stays_finished && !self.task.scope.names(key) && adapt::has_ended_since(self.reader.view, key, &object)? {
            return Ok(self.skip(Note::HasEnded));
        }

        self.allow("create", write)?;
        let mut object = self.decode(write.kind, object)?;
        let stored_versions = field::items(&object, &STORED_VERSIONS).to_vec();

        // Remove the status of a custom resource that the client has sent, because it may be a copy of a resource that
        // still exists, as in another cluster. With the original's status, the copy's operator would take over what the
        // original's operator has made.
        let is_sent_custom_resource = self.task.source.is_sent() && rules::is_custom(resource_of(key));
        if is_sent_custom_resource && adapt::has_status(write.kind) {
            let status = field::remove(&mut object, &["status"]);
            if status.is_some() {
                self.notes.push(Note::from("its status starts empty, so its operator sees a new object"));
            }
        }

        if let Some(current) = current {
            self.remove_for_replacement(write, current)?;
        }
        let keeps_uid = self.take_uid(field::text_or_empty(&object, &UID));
        if !keeps_uid {
            field::remove(&mut object, &UID);
        }

        let draft = &mut self.plan.draft;
        if let Some(note) = adapt::to_new(draft, write.cluster, key, write.kind, &mut object, current)? {
            self.notes.push(note);
        }

        let create = |object: &Value| create::plan(write, &draft.view, object, field::text(object, &UID));
        if let WritePlan::Commit(change) = adapt::with_free_addresses(key, &mut object, &mut self.notes, create)? {
            draft.add(change.compares, change.ops)?;

            // Admission resets the status of a new object, so a second write sets it.
            let status = if adapt::has_status(write.kind) { field::get(&object, &["status"]) } else { None };
            if status.is_some() || resource_of(key) == DEFINITIONS {
                let mut new = change.answer.clone();
                if let Some(status) = status {
                    field::set(&mut new, &["status"], status.clone());
                } else {
                    definitions::establish(write.store(), &draft.view, &write.cluster.id, &mut new)?;
                    // The custom resources of a CustomResourceDefinition come back in the API versions in which they
                    // were stored.
                    if !stored_versions.is_empty() {
                        field::set(&mut new, &STORED_VERSIONS, stored_versions);
                    }
                }
                draft.put(write, Some(&change.answer), new)?;
            }
        }

        self.created.insert(key.clone());
        Ok(if current.is_some() { Action::Replace } else { Action::Create })
    }

    /// Removes an existing object at once, in spite of its finalizers, so that it can be created again.
    fn remove_for_replacement(&mut self, write: &ObjectWrite<'_>, current: &Value) -> Result<(), Problem> {
        self.allow("delete", write)?;
        if metadata::is_deleting(current) {
            // Require `update` too, as removing the object's finalizers by hand would.
            self.allow("update", write)?;
            self.notes.push(Note::from("its deletion is stopped"));
        }

        let guard = review_deletion(write, &self.plan.draft.view, current, || json!({"gracePeriodSeconds": 0}))?;
        self.plan.draft.add(guard.into_iter().collect(), Vec::new())?;
        self.plan.draft.remove(write, current)?;
        self.uids.remove(field::text_or_empty(current, &UID));
        Ok(())
    }
}

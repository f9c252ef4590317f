//! [`Requests`]: runs admission for one write of a *plan* (the transaction that a reconcile has decided on), in the
//! form of the requests that a controller of Kubernetes would send for that write.
//!
//! A plan stores a whole object at once. Webhooks and policies expect up to three requests for that: an update, an
//! update of the status, and a deletion. A *mutation* is a change that a webhook or a policy makes to the object.

use std::sync::Arc;

use quilt_objects::admission::review::{Action, Operation, Reviews, Subject};
use quilt_objects::admission::{self as chain, Author, Host, Part, Request, Resource, Settings};
use quilt_objects::codec::record::put_back;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_proto::Key;
use quilt_values::canonical::Canonical;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use super::host::{ControllerHost, Stop};
use super::{Decisions, REVIEW_RETRY_SECS, Refusal, mutations};
use crate::plan::{Write, runaway};
use crate::typed;
use crate::view::reviews::Verb;
use crate::view::{LoadError, View};

const ANNOTATIONS: [&str; 2] = ["metadata", "annotations"];
const FINALIZERS: [&str; 2] = ["metadata", "finalizers"];
const GENERATION: [&str; 2] = ["metadata", "generation"];
/// The fields that only a deletion sets.
const DELETION_MARKS: [[&str; 2]; 2] = [["metadata", "deletionTimestamp"], ["metadata", "deletionGracePeriodSeconds"]];
/// The finalizer that a deletion in the foreground adds.
const FOREGROUND: &str = "foregroundDeletion";

/// The outcome of a write's admission. Its refusals are in the [`Decisions`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Store,
    /// The controller has not changed the object.
    Unchanged,
    /// The write is refused, or a mutation has made the object equal to the stored one.
    Drop,
}

/// The sender of the admission requests of one plan.
pub(super) struct Requests<'a> {
    pub(super) view: &'a View<'a>,
    pub(super) now: Timestamp,
    pub(super) decisions: &'a mut Decisions,
}

impl Requests<'_> {
    /// Runs admission for a write, which completes a new object with its defaults and adds it to the usage of its
    /// quotas. Updates and deletions are checked only by webhooks and policies.
    pub(super) fn admit(&mut self, write: &mut Write) -> Result<Verdict, LoadError> {
        let is_stored = match write {
            Write::Create { key, value } => self.admit_creation(key, value)?,
            Write::Update(object) if self.is_unchanged(object)? => return Ok(Verdict::Unchanged),
            Write::Update(StoredObject { key, value, .. }) => {
                self.review_stored(key, |requests, kind, old| requests.admit_change(kind, old, value))?
            }
            Write::Delete { key, .. } => self.review_stored(key, Self::admit_removal)?,
            Write::Claim { .. } | Write::Free { .. } => true,
        };

        Ok(if is_stored { Verdict::Store } else { Verdict::Drop })
    }

    fn is_unchanged(&self, object: &StoredObject) -> Result<bool, LoadError> {
        let Some(record) = self.view.source.record(&object.key)? else { return Ok(false) };

        let put = put_back(object);
        let encoded = Canonical { bytes: put.value, splice_at: put.splice_at };
        Ok(encoded.splice_at > 0 && encoded.splice(record.mod_revision) == record.value)
    }

    fn admit_creation(&mut self, key: &Key, value: &mut Value) -> Result<bool, LoadError> {
        let parts = key.parts();
        let Some(kind) = registry().stored(parts.group, parts.resource) else { return Ok(true) };

        if runaway::is_revision(key) && self.refuse_if_paused() {
            return Ok(false);
        }

        let reviews = self.view.reviews.of_request(key, Verb::Create(value))?;
        let is_reviewed = reviews.are_wanted(Action { operation: Operation::Create, kind, subresource: "" });
        let planned = is_reviewed.then(|| value.clone());
        let outcome = self.run_chain(&reviews, kind, key, None, value);

        let mutators = if is_reviewed { reviews.list_mutators(kind, parts.name) } else { Vec::new() };
        if outcome.is_ok()
            && !mutators.is_empty()
            && let Some(planned) = &planned
            && let Some(change) = mutations::find_estranging_change(self.view, key, planned, value)?
        {
            let message = format!(
                "{} changed {change} of the new {}, so its owner would not recognize it and would create one after another",
                mutators.join(" or "),
                kind.kind,
            );
            self.decisions.has_estranged_object = true;
            return self.conclude(Err(Stop::Refused(Refusal { message, retry_secs: REVIEW_RETRY_SECS })));
        }

        self.decisions.mutators.extend(mutators);
        self.conclude(outcome)
    }

    /// Calls `admit` with the stored object and its kind, if a webhook or a policy may match an update or a deletion of
    /// that object. Otherwise the write is allowed.
    fn review_stored(
        &mut self,
        key: &Key,
        admit: impl FnOnce(&mut Self, &Kind, &StoredObject) -> Result<bool, LoadError>,
    ) -> Result<bool, LoadError> {
        let reviews = self.view.reviews.of_controller()?;
        if !reviews.are_on() {
            return Ok(true);
        }

        let parts = key.parts();
        if let Some(kind) = registry().stored(parts.group, parts.resource) {
            let old = if is_any_change_wanted(&reviews, kind) { self.view.load(key)? } else { None };
            return old.map_or(Ok(true), |old| admit(self, kind, &old));
        }

        // Allow the write if it deletes an object of a deleted CustomResourceDefinition. Kubernetes deletes such
        // objects directly in its storage, without admission, and their webhook is often gone by then.
        let definition = self.view.cluster.definition(parts.group, parts.resource);
        if definition.is_none_or(|definition| self.view.reviews.empties_definition(&definition.key)) {
            return Ok(true);
        }

        let kinds = reviews.find_custom_kinds(Resource::new(parts.group, parts.resource));
        let kinds = kinds.map_err(|status| LoadError::Admission { reason: status.message })?;
        let wanted: Vec<_> = kinds.iter().filter(|kind| is_any_change_wanted(&reviews, kind)).collect();
        let Some(any_version) = wanted.first() else { return Ok(true) };
        let Some(mut old) = self.view.load(key)? else { return Ok(true) };

        let kind = wanted.iter().find(|kind| kind.api_version() == old.text(&["apiVersion"])).unwrap_or(any_version);
        // Add the field `kind`, which is not stored, because the schema of a custom kind may have rules for it.
        field::set(&mut old.value, &["kind"], &*kind.kind);
        admit(self, kind, &old)
    }

    /// Admits an update. Leaves the admitted object in `new`, and returns whether it differs from the stored object.
    fn admit_change(&mut self, kind: &Kind, old: &StoredObject, new: &mut Value) -> Result<bool, LoadError> {
        field::keep(new, &old.value, &["kind"]);

        if DELETION_MARKS.iter().any(|mark| field::get(new, mark) != field::get(&old.value, mark)) {
            return self.admit_graceful_deletion(kind, old, new);
        }

        let refusals = self.decisions.refusals.len();
        let admitted = self.admit_updates(kind, old, new)?;
        if admitted == *new {
            return Ok(true);
        }
        if mutations::has_same_content(&admitted, &old.value) {
            return Ok(false);
        }

        if self.decisions.refusals.len() == refusals && mutations::undoes_all_changes(&old.value, new, &admitted) {
            if self.refuse_if_paused() {
                return Ok(false);
            }
            self.decisions.overridden = Some(old.key.clone());
        }
        *new = admitted;
        Ok(true)
    }

    /// Admits a write that marks an object as deleted. Its other changes, such as a Pod's condition, are dropped if the
    /// deletion is refused.
    fn admit_graceful_deletion(&mut self, kind: &Kind, old: &StoredObject, new: &mut Value) -> Result<bool, LoadError> {
        let is_foreground = |object: &Value| field::items(object, &FINALIZERS).iter().any(|held| held == FOREGROUND);
        let adds_finalizer = is_foreground(new) && !is_foreground(&old.value);
        let mut marks: Vec<&[&str]> = vec![&DELETION_MARKS[0], &DELETION_MARKS[1], &GENERATION];
        if adds_finalizer {
            marks.push(&FINALIZERS);
        }
        if is_namespace(kind) {
            marks.push(&["status"]);
        }

        let mut unmarked = new.clone();
        for mark in &marks {
            field::keep(&mut unmarked, &old.value, mark);
        }

        let refusals = self.decisions.refusals.len();
        let mut admitted = self.admit_updates(kind, old, &unmarked)?;
        if self.decisions.refusals.len() > refusals || !self.send_deletion(kind, old)? {
            return Ok(false);
        }

        for mark in &marks {
            field::keep(&mut admitted, new, mark);
        }
        *new = admitted;
        Ok(true)
    }

    /// Admits the removal of an object. If it has finalizers, admission first sees an update that removes them.
    fn admit_removal(&mut self, kind: &Kind, old: &StoredObject) -> Result<bool, LoadError> {
        let mut released = old.value.clone();
        field::remove(&mut released, &FINALIZERS);
        if is_namespace(kind) {
            field::remove(&mut released, &["spec", "finalizers"]);
        }

        if released != old.value {
            let Some(admitted) = self.send_update(kind, &old.key, &old.value, released)? else { return Ok(false) };
            if !field::items(&admitted, &FINALIZERS).is_empty() {
                let message = format!("a mutation keeps a finalizer of {} {:?}", kind.kind, old.key.parts().name);
                return self.conclude(Err(Stop::Refused(Refusal { message, retry_secs: REVIEW_RETRY_SECS })));
            }
            if typed::Metadata(&old.value).deletion_timestamp().is_some() {
                return Ok(true);
            }
        }

        self.send_deletion(kind, old)
    }

    /// Returns the stored object with the admitted changes: those of its status, those of its other fields, both or
    /// none.
    fn admit_updates(&mut self, kind: &Kind, old: &StoredObject, new: &Value) -> Result<Value, LoadError> {
        let StoredObject { key, value: old, .. } = old;
        // A change of annotations needs an update besides that of the status, except for a Deployment. In Kubernetes,
        // only the Deployment controller sends annotations in a status update.
        let has_annotations =
            kind.plural != "deployments" && field::get(old, &ANNOTATIONS) != field::get(new, &ANNOTATIONS);
        let is_only_status =
            !has_annotations && Reviews::default().update(kind, Part::Whole, old, new).subresource == "status";
        if is_only_status || kind.subresource("status").is_none() {
            return Ok(self.send_update(kind, key, old, new.clone())?.unwrap_or_else(|| old.clone()));
        }

        let mut without_status = new.clone();
        field::keep(&mut without_status, old, &["status"]);
        let updated = self.send_update(kind, key, old, without_status)?.unwrap_or_else(|| old.clone());

        let mut with_status = updated.clone();
        field::keep(&mut with_status, new, &["status"]);
        Ok(self.send_update(kind, key, &updated, with_status)?.unwrap_or(updated))
    }

    /// Returns the admitted object, or `None` if the update is refused.
    fn send_update(&mut self, kind: &Kind, key: &Key, old: &Value, new: Value) -> Result<Option<Value>, LoadError> {
        let reviews = self.view.reviews.of_request(key, Verb::Update { old, new: &new })?;
        let action = reviews.update(kind, Part::Whole, old, &new);
        if mutations::has_same_content(old, &new) || !reviews.are_wanted(action) {
            return Ok(Some(new));
        }

        let mut admitted = new.clone();
        let outcome = self.run_chain(&reviews, kind, key, Some(old), &mut admitted);
        if !self.conclude(outcome)? {
            return Ok(None);
        }
        self.decisions.mutators.extend(reviews.list_mutators(kind, key.parts().name));

        // Discard the mutations outside the request's scope: a status update cannot change the spec, and another update
        // cannot change a status that is a subresource.
        if action.subresource == "status" {
            field::keep(&mut admitted, &new, &["spec"]);
        } else if kind.subresource("status").is_some() {
            field::keep(&mut admitted, &new, &["status"]);
        }

        if admitted.get("spec") != new.get("spec")
            && let Some(generation) = field::int(old, &GENERATION)
        {
            let is_changed = admitted.get("spec") != old.get("spec");
            field::set(&mut admitted, &GENERATION, generation.saturating_add(is_changed.into()));
        }
        Ok(Some(admitted))
    }

    /// Asks the webhooks and policies about the deletion of an object. Returns whether it counts as allowed.
    fn send_deletion(&mut self, kind: &Kind, old: &StoredObject) -> Result<bool, LoadError> {
        // Kubernetes deletes Endpoints together with their Service, directly in its storage and without admission.
        if self.view.reviews.deletes_with_service(&old.key) {
            return Ok(true);
        }

        let parts = old.key.parts();
        let options = json!({"preconditions": {"uid": old.uid()}});
        let subject = Subject {
            action: Action { operation: Operation::Delete, kind, subresource: "" },
            namespace: parts.namespace,
            name: parts.name,
            old: Some(&old.value),
            options: Some(&options),
            is_dry_run: false,
        };

        let host = ControllerHost { view: self.view, quotas: &[] };
        let load_namespace = || {
            let found = host.get(Resource::new("", "namespaces"), "", parts.namespace)?;
            Ok(found.map(|stored| stored.value))
        };
        let reviews = self.view.reviews.of_request(&old.key, Verb::Delete(&old.value))?;
        let outcome = reviews.ask_about_body(&subject, Value::Null, load_namespace, drop);
        self.conclude(outcome.map(|_| Vec::new()))
    }

    /// Runs the admission chain, which completes the object in `value`. Returns the ResourceQuotas to whose usage the
    /// object was added.
    fn run_chain(
        &self,
        reviews: &Reviews,
        kind: &Kind,
        key: &Key,
        old: Option<&Value>,
        value: &mut Value,
    ) -> Result<Vec<StoredObject>, Stop> {
        let view = self.view;

        // Name the subresource explicitly for an update. With `Part::Whole`, the admission chain would derive it from
        // the changed fields again, after a webhook or a policy may have changed others.
        let part = match old {
            None => Part::Whole,
            Some(old) if reviews.update(kind, Part::Whole, old, value).subresource == "status" => Part::Status,
            Some(_) => Part::Subresource,
        };

        let request = Request {
            cluster: view.cluster.id(),
            kind,
            namespace: key.parts().namespace,
            part,
            old,
            author: Author::Controller,
            is_dry_run: false,
            now: self.now,
            settings: Settings {
                pod_checks: true,
                service_account_tokens: true,
                toleration_secs: Some(view.settings.pod_toleration_secs),
                pod_security_floor: Some(view.settings.pod_security_floor),
                rules: view.settings.rules,
            },
            reviews,
        };

        chain::admit(&mut ControllerHost { view, quotas: &self.decisions.quotas }, &request, value)
    }

    /// Notes the outcome of a request, and returns whether the request counts as allowed.
    ///
    /// A request that a webhook has not answered yet counts as allowed, because the plan is then discarded, and the
    /// reconcile runs again with the answer. In the last of these rounds, such a request is refused instead.
    fn conclude(&mut self, outcome: Result<Vec<StoredObject>, Stop>) -> Result<bool, LoadError> {
        let decisions = &mut *self.decisions;
        match outcome {
            Ok(charged) => {
                for quota in charged {
                    decisions.quotas.retain(|known| known.key != quota.key);
                    decisions.quotas.push(Arc::new(quota));
                }
                Ok(true)
            }
            Err(Stop::Unanswered) if self.view.reviews.is_last_round() => {
                let message = "the write is postponed, because objects kept changing during their review".to_owned();
                decisions.refusals.push(Refusal { message, retry_secs: 1 });
                Ok(false)
            }
            Err(Stop::Unanswered) => {
                decisions.unanswered += 1;
                Ok(true)
            }
            Err(Stop::Refused(refusal)) => {
                decisions.refusals.push(refusal);
                Ok(false)
            }
            Err(Stop::Unreadable(error)) => Err(error),
        }
    }

    /// Refuses the write while the reconciled object, such as a ReplicaSet, is backed off because its plans keep
    /// repeating the same work. Returns whether the write is refused.
    fn refuse_if_paused(&mut self) -> bool {
        let Some(pause) = self.view.pause else { return false };
        self.decisions.refusals.push(Refusal::new(pause.message.clone()));
        true
    }
}

fn is_namespace(kind: &Kind) -> bool {
    Resource::from(kind) == Resource::new("", "namespaces")
}

/// Whether a webhook or a policy may match an update or a deletion of an object of this kind.
pub(crate) fn is_any_change_wanted(reviews: &Reviews, kind: &Kind) -> bool {
    let is_wanted = |operation, subresource| reviews.are_wanted(Action { operation, kind, subresource });
    is_wanted(Operation::Delete, "")
        || ["", "status", "scale", "finalize"].into_iter().any(|part| is_wanted(Operation::Update, part))
}

//! The PersistentVolumeClaims of a StatefulSet: one for each template and ordinal. Deleting them is left to garbage
//! collection. So, depending on the retention policy, a claim is owned by the set, or by its Pod if scaling down
//! removes that Pod, or has no owner.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction. Its size is limited.

use std::collections::HashSet;
use std::sync::Arc;

use quilt_objects::admission::check_alone;
use quilt_objects::kinds::registry::registry;
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::cache::object::{Object, Owner};
use crate::plan::admission::Report;
use crate::plan::{EventType, ObjectReference, Plan};
use crate::reconcile::set::{is_barred, try_despite_refusal};
use crate::typed::{self, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

const VOLUMES: [&str; 2] = ["spec", "volumes"];
const OWNERS: [&str; 2] = ["metadata", "ownerReferences"];

/// Whether a Pod has its claims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Supply {
    Complete,
    /// A claim of an earlier Pod is about to be deleted, and the new Pod would lose it.
    Stale,
    /// A claim is being deleted, or cannot be created now.
    Lacking,
}

/// The change that a plan makes to the owners of a Pod's claims.
pub(super) enum OwnerChange {
    None,
    /// A claim that belonged to neither the set nor the Pod gets one of them as its owner.
    Added,
    /// A claim loses the set or the Pod as its owner, or passes from one to the other.
    Replaced,
    /// The plan is full.
    Postponed,
    /// Admission has refused the change, with this message.
    Refused(String),
}

pub(super) struct Claims<'a, 'v> {
    view: &'a View<'v>,
    set: &'a Loaded<kind::StatefulSet>,
    /// The owner reference to the set.
    owner: &'a Value,
    reference: &'a ObjectReference,
    /// The first claim template of each name.
    templates: Vec<&'a Value>,
}

impl<'a, 'v> Claims<'a, 'v> {
    pub(super) fn new(
        view: &'a View<'v>,
        set: &'a Loaded<kind::StatefulSet>,
        owner: &'a Value,
        reference: &'a ObjectReference,
    ) -> Self {
        let mut names = HashSet::new();
        let templates = set.fields().volume_claim_templates().iter();
        let templates = templates.filter(|template| names.insert(template_name(template))).collect();
        Self { view, set, owner, reference, templates }
    }

    /// Returns each template with the key of its claim for this ordinal.
    fn list_claims(&self, ordinal: i64) -> impl Iterator<Item = (&'a Value, Key)> {
        let view = self.view;
        let set = self.set;
        self.templates.iter().filter_map(move |&template| {
            let name = format!("{}-{}-{ordinal}", template_name(template), set.name());
            Some((template, view.cluster.key("", "persistentvolumeclaims", set.namespace(), &name)?))
        })
    }

    /// Creates the claims of a Pod that do not exist. The retention policy applies to them once the Pod exists.
    pub(super) fn create(
        &self,
        plan: &mut Plan,
        ordinal: i64,
        pod: &str,
        context: &mut ReconcileContext,
    ) -> Result<Supply, LoadError> {
        let mut supply = Supply::Complete;
        let mut missing = Vec::new();
        for (template, key) in self.list_claims(ordinal) {
            let Some(claim) = self.view.load(&key)? else {
                missing.push((template, key));
                continue;
            };

            let is_of_earlier_pod = typed::Metadata(&claim.value).owner_references().iter().any(|owner| {
                typed::OwnerReference(owner).kind() == "Pod"
                    && typed::OwnerReference(owner).name() == pod
                    && !self.has_pod(typed::OwnerReference(owner).uid(), pod)
            });
            if is_of_earlier_pod {
                return Ok(Supply::Stale);
            }
            if claim.is_terminating() {
                supply = Supply::Lacking;
                self.report_terminating_claim(plan, pod, claim.name());
            }
        }

        for (template, key) in missing {
            if plan.is_full() || is_barred(plan, self.view) {
                return Ok(Supply::Lacking);
            }

            let name = key.parts().name.to_owned();
            let of_pod = format!("create Claim {name} Pod {pod} in StatefulSet {}", self.set.name());
            let refused = format!("{of_pod} failed error: ");
            let claim = self.new_claim(template, &name, context);
            if let Some(problem) = find_invalid_metadata(&claim) {
                plan.record_event(self.reference.clone(), EventType::Warning, "FailedCreate", refused + &problem);
                return Ok(Supply::Lacking);
            }

            let report = Report { owner: self.reference, created: format!("{of_pod} success"), refused: &refused };
            if !try_despite_refusal(plan, |plan| plan.admit(self.view, key, claim, context.now, report))? {
                supply = Supply::Lacking;
            }
        }
        Ok(supply)
    }

    /// Reports that a claim which is being deleted blocks a new Pod. For a Pod that exists, the scheduler reports that.
    fn report_terminating_claim(&self, plan: &mut Plan, pod: &str, claim: &str) {
        if self.find_pod(pod).is_some() {
            return;
        }

        let set = self.set.name();
        let message = format!("create Pod {pod} in StatefulSet {set} failed error: pvc {claim} is being deleted");
        plan.record_event(self.reference.clone(), EventType::Warning, "FailedCreate", message);
    }

    fn find_pod(&self, name: &str) -> Option<&Arc<Object>> {
        let key = self.view.cluster.key("", "pods", self.set.namespace(), name)?;
        self.view.cluster.get(&key)
    }

    /// Whether the Pod `name` exists and has this uid.
    fn has_pod(&self, uid: &str, name: &str) -> bool {
        self.find_pod(name).is_some_and(|pod| pod.uid == uid)
    }

    fn new_claim(&self, template: &Value, name: &str, context: &mut ReconcileContext) -> Value {
        let mut metadata = context.new_metadata(self.set.namespace(), name);
        let mut labels = typed::Metadata(template).labels().cloned().unwrap_or_default();
        let selected = self.set.fields().selector_match_labels().cloned();
        labels.extend(selected.unwrap_or_default());
        field::set_or_remove(&mut metadata, &["labels"], (!labels.is_empty()).then(|| labels.into()));
        for kept in ["annotations", "finalizers", "ownerReferences"] {
            field::keep(&mut metadata, typed::Metadata(template).metadata().unwrap_or(&Value::Null), &[kept]);
        }

        json!({
            "metadata": metadata, "spec": typed::ClaimTemplate(template).spec().cloned().unwrap_or_default(),
            "status": { "phase": "Pending" },
        })
    }

    /// Puts the claims before the volumes of a Pod template, and in place of those with the same names.
    pub(super) fn mount(&self, template: &mut Value, ordinal: i64) {
        let claims: Vec<Value> = self
            .list_claims(ordinal)
            .map(|(claim, key)| {
                json!({ "name": template_name(claim), "persistentVolumeClaim": { "claimName": key.parts().name } })
            })
            .collect();
        if claims.is_empty() {
            return;
        }

        let names: HashSet<&Value> = claims.iter().map(|claim| &claim["name"]).collect();
        field::retain(template, &VOLUMES, |volume| !names.contains(&volume["name"]));
        if let Some(volumes) = field::ensure_items(template, &VOLUMES) {
            volumes.splice(..0, claims);
        }
    }

    /// Gives the claims of `pod` the owner that the retention policy asks for. `is_wanted` says whether the set's spec
    /// still asks for a Pod with this ordinal.
    pub(super) fn set_owners(
        &self,
        plan: &mut Plan,
        ordinal: i64,
        pod: &Object,
        is_wanted: bool,
        now: Timestamp,
    ) -> Result<OwnerChange, LoadError> {
        let deletes_scaled = self.set.fields().when_scaled() == "Delete";
        let deletes_all = self.set.fields().when_deleted() == "Delete";
        let is_ours = |uid: &str| uid == self.set.uid() || uid == pod.uid;

        let mut change = OwnerChange::None;
        for (_, key) in self.list_claims(ordinal) {
            let Some(cached) = self.view.cluster.get(&key) else { continue };
            if cached.owners.iter().any(|owner| !is_ours(&owner.uid) && self.names_set_or_pod(owner, pod)) {
                // The claim belongs to an earlier set or Pod with the same name, and is deleted together with that
                // owner.
                continue;
            }

            let is_managed_elsewhere = cached.controller().is_some_and(|owner| !is_ours(&owner.uid));
            if is_managed_elsewhere && (deletes_scaled || deletes_all) && plan.events.is_empty() {
                let message = format!(
                    "PersistentVolumeClaim {} has another controller, so the retention policy does not apply to it",
                    cached.name()
                );
                plan.record_event(self.reference.clone(), EventType::Warning, "ConflictingController", message);
            }

            let by_pod = !is_managed_elsewhere && !is_wanted && deletes_scaled;
            let by_set = !is_managed_elsewhere && !by_pod && deletes_all;
            let is_right = |uid: &str, owns: bool| {
                cached.owners.iter().find(|owner| owner.uid == uid).map_or(!owns, |owner| owns && owner.controller)
            };
            if is_right(&pod.uid, by_pod) && is_right(self.set.uid(), by_set) {
                continue;
            }
            if plan.is_full() {
                return Ok(OwnerChange::Postponed);
            }

            let Some(mut claim) = self.view.load(&key)? else { continue };
            field::retain(&mut claim.value, &OWNERS, |owner| !is_ours(typed::OwnerReference(owner).uid()));
            if by_set {
                field::push(&mut claim.value, &OWNERS, self.owner.clone());
            }
            if by_pod {
                let owner = json!({
                    "apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid,
                    "controller": true, "blockOwnerDeletion": true,
                });
                field::push(&mut claim.value, &OWNERS, owner);
            }

            let writes_before = plan.writes.len();
            let group = plan.begin_group();
            plan.update(claim);
            if let Some(refusal) = plan.admit_group(group, self.view, now)? {
                return Ok(OwnerChange::Refused(refusal.message));
            }
            // A mutating webhook or policy may have undone the change, in which case the plan has no new write.
            if plan.writes.len() > writes_before {
                let was_owned = cached.owners.iter().any(|owner| is_ours(&owner.uid));
                change = if was_owned { OwnerChange::Replaced } else { OwnerChange::Added };
            }
        }
        Ok(change)
    }

    pub(super) fn is_any_owned_by(&self, ordinal: i64, pod: &Object) -> bool {
        let mut claims = self.list_claims(ordinal).filter_map(|(_, key)| self.view.cluster.get(&key));
        claims.any(|claim| claim.owners.iter().any(|owner| owner.uid == pod.uid))
    }

    fn names_set_or_pod(&self, owner: &Owner, pod: &Object) -> bool {
        match (owner.api_version.as_str(), owner.kind.as_str()) {
            ("apps/v1", "StatefulSet") => owner.name == self.set.name(),
            ("v1", "Pod") => owner.name == pod.name(),
            _ => false,
        }
    }
}

/// Returns why a claim with owners or finalizers is invalid. The check is needed because the API does not validate
/// these fields of a claim template when it stores the set.
fn find_invalid_metadata(claim: &Value) -> Option<String> {
    if typed::Metadata(claim).owner_references().is_empty() && typed::Metadata(claim).finalizers().is_empty() {
        return None;
    }

    let kind = registry().stored("", "persistentvolumeclaims")?;
    check_alone(kind, &mut claim.clone()).err().map(|status| status.message)
}

fn template_name(template: &Value) -> &str {
    typed::Metadata(template).name()
}

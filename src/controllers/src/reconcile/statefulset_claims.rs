//! The PersistentVolumeClaims of a StatefulSet: one for each template and ordinal. Deleting them is left to garbage
//! collection: as the retention policy says, they belong to the set, to a Pod that is scaled away, or to nobody.

use std::collections::HashSet;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use serde_json::{Value, json};

use crate::admission::Report;
use crate::object::Object;
use crate::plan::{ObjectReference, Plan};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

const VOLUMES: [&str; 2] = ["spec", "volumes"];
const OWNERS: [&str; 2] = ["metadata", "ownerReferences"];

pub(super) struct Claims<'a, 'v> {
    view: &'a View<'v>,
    set: &'a StoredObject,
    /// The owner reference to the set.
    owner: &'a Value,
    reference: &'a ObjectReference,
    /// The first claim template of each name.
    templates: Vec<&'a Value>,
}

impl<'a, 'v> Claims<'a, 'v> {
    pub(super) fn new(
        view: &'a View<'v>,
        set: &'a StoredObject,
        owner: &'a Value,
        reference: &'a ObjectReference,
    ) -> Self {
        let mut names = HashSet::new();
        let templates = typed::StatefulSet(&set.value).volume_claim_templates().iter();
        let templates = templates.filter(|template| names.insert(template_name(template))).collect();
        Self { view, set, owner, reference, templates }
    }

    /// Each template with the key of its claim.
    fn of(&self, ordinal: i64) -> impl Iterator<Item = (&'a Value, Key)> {
        let (view, set) = (self.view, self.set);
        self.templates.iter().filter_map(move |&template| {
            let name = format!("{}-{}-{ordinal}", template_name(template), set.name());
            Some((template, view.cluster.key("", "persistentvolumeclaims", set.namespace(), &name)?))
        })
    }

    /// Creates the claims of a Pod that do not exist. Creates none and returns false while an earlier one is being
    /// deleted: the new Pod would lose it.
    pub(super) fn create(
        &self,
        plan: &mut Plan,
        ordinal: i64,
        pod: &str,
        context: &mut ReconcileContext,
    ) -> Result<bool, LoadError> {
        let mut missing = Vec::new();
        for (template, key) in self.of(ordinal) {
            let Some(claim) = self.view.load(&key)? else {
                missing.push((template, key));
                continue;
            };
            let is_of_earlier_pod = typed::Metadata(&claim.value).owner_references().iter().any(|owner| {
                typed::OwnerReference(owner).kind() == "Pod"
                    && typed::OwnerReference(owner).name() == pod
                    && !self.has_pod(typed::OwnerReference(owner).uid(), pod)
            });
            if claim.is_terminating() || is_of_earlier_pod {
                return Ok(false);
            }
        }
        for (template, key) in missing {
            let name = key.parts().name.to_owned();
            let of_pod = format!("create Claim {name} Pod {pod} in StatefulSet {}", self.set.name());
            let refused = format!("{of_pod} failed error: ");
            let report = Report { owner: self.reference, created: format!("{of_pod} success"), refused: &refused };
            let claim = self.new_claim(template, &name, context);
            if !plan.admit(self.view, key, claim, context.now, report)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the Pod `name` exists and has this uid.
    fn has_pod(&self, uid: &str, name: &str) -> bool {
        let key = self.view.cluster.key("", "pods", self.set.namespace(), name);
        key.and_then(|key| self.view.cluster.get(&key)).is_some_and(|pod| pod.uid == uid)
    }

    fn new_claim(&self, template: &Value, name: &str, context: &mut ReconcileContext) -> Value {
        let mut metadata = context.new_metadata(self.set.namespace(), name);
        let mut labels = typed::Metadata(template).labels().cloned().unwrap_or_default();
        let selected = typed::StatefulSet(&self.set.value).selector_match_labels().cloned();
        labels.extend(selected.unwrap_or_default());
        field::set(&mut metadata, &["labels"], labels);
        if let Some(annotations) = typed::Metadata(template).annotations_json() {
            field::set(&mut metadata, &["annotations"], annotations.clone());
        }
        if typed::StatefulSet(&self.set.value).when_deleted() == "Delete" {
            field::set(&mut metadata, &["ownerReferences"], json!([self.owner]));
        }
        json!({
            "metadata": metadata, "spec": typed::Claim(template).spec().cloned().unwrap_or_default(),
            "status": { "phase": "Pending" },
        })
    }

    /// Adds the claims to the volumes of a Pod template, in place of those with the same names.
    pub(super) fn mount(&self, template: &mut Value, ordinal: i64) {
        let claims: Vec<Value> = self
            .of(ordinal)
            .map(|(claim, key)| {
                json!({ "name": template_name(claim), "persistentVolumeClaim": { "claimName": key.parts().name } })
            })
            .collect();
        if claims.is_empty() {
            return;
        }
        let names: HashSet<&Value> = claims.iter().map(|claim| &claim["name"]).collect();
        field::retain(template, &VOLUMES, |volume| !names.contains(&volume["name"]));
        for claim in claims {
            field::push(template, &VOLUMES, claim);
        }
    }

    /// Makes the claims of `pod` belong to whom the retention policy says. `is_wanted` says whether the set still has the
    /// Pod's ordinal.
    pub(super) fn set_owners(
        &self,
        plan: &mut Plan,
        ordinal: i64,
        pod: &Object,
        is_wanted: bool,
    ) -> Result<(), LoadError> {
        let by_pod = !is_wanted && typed::StatefulSet(&self.set.value).when_scaled() == "Delete";
        let by_set = !by_pod && typed::StatefulSet(&self.set.value).when_deleted() == "Delete";
        for (_, key) in self.of(ordinal) {
            // A claim that is not cached has no owners.
            let owners = self.view.cluster.get(&key).map(|claim| &*claim.owners).unwrap_or_default();
            let is_ours = |uid: &str| uid == self.set.uid() || uid == pod.uid;
            let has = |uid: &str| owners.iter().any(|owner| owner.uid == uid);
            let is_managed_elsewhere = owners.iter().any(|owner| owner.controller && !is_ours(&owner.uid));
            if is_managed_elsewhere || (has(&pod.uid) == by_pod && has(self.set.uid()) == by_set) {
                continue;
            }
            if plan.is_full() {
                break;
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
            plan.update(claim);
        }
        Ok(())
    }
}

fn template_name(template: &Value) -> &str {
    typed::Metadata(template).name()
}

//! The `ReplicaSets` of a Deployment as its history: a set for each new template, revision numbers, and the deletion of old
//! sets.

use std::cmp::Reverse;

use quilt_values::field;
use quilt_values::well_known::LAST_APPLIED;
use serde_json::{Value, json};

use super::status::set_condition;
use super::{DESIRED, HASH, HISTORY, MAX, REVISION, Rollout, Set, annotation};
use crate::plan::EventType;
use crate::view::{Allowance, ReconcileContext, View};
use crate::{pods, typed};

/// Annotations of a Deployment that are not copied to its sets.
const OWN_ANNOTATIONS: [&str; 5] = [LAST_APPLIED, REVISION, HISTORY, DESIRED, MAX];
/// Maximum length of the list of earlier revisions of a set.
const HISTORY_BYTES_MAX: usize = 2000;

/// Adds a revision to a list. Drops the oldest ones if it becomes too long.
fn with_revision(history: &str, number: i64) -> String {
    let mut all: Vec<&str> = history.split(',').filter(|earlier| !earlier.is_empty()).collect();
    let number = number.to_string();
    all.push(&number);
    while all.iter().map(|earlier| earlier.len() + 1).sum::<usize>() > HISTORY_BYTES_MAX + 1 {
        all.remove(0);
    }
    all.join(",")
}

impl Rollout<'_> {
    /// Copies the Deployment's annotations, such as the cause of a change, to the set of the current template. Gives
    /// that set and the Deployment the highest revision number.
    pub(super) fn number_new_set(&mut self) {
        let Some(new) = self.new else { return };
        for (name, value) in self.copied_annotations() {
            self.annotate(new, &name, value.as_str().unwrap_or_default());
        }
        let highest = self.old_sets().into_iter().map(|old| self.sets[old].revision()).max().unwrap_or_default();
        let mut number = self.sets[new].revision();
        if number <= highest {
            if number > 0 {
                // This is a rollback. The set keeps a list of its earlier numbers.
                let history = with_revision(annotation(&self.sets[new].loaded.value, HISTORY), number);
                self.annotate(new, HISTORY, &history);
            }
            number = highest + 1;
            self.annotate(new, REVISION, &number.to_string());
        }
        self.show_revision(number);
    }

    fn copied_annotations(&self) -> serde_json::Map<String, Value> {
        let mut annotations = typed::Metadata(&self.deployment.value).annotations().cloned().unwrap_or_default();
        annotations.retain(|name, _| !OWN_ANNOTATIONS.contains(&name.as_str()));
        annotations
    }

    fn show_revision(&mut self, number: i64) {
        if annotation(&self.deployment.value, REVISION) != number.to_string() {
            field::set(&mut self.deployment.value, &["metadata", "annotations", REVISION], number.to_string());
        }
    }

    pub(super) fn ensure_new_set(&mut self, view: &View<'_>, context: &mut ReconcileContext) {
        if self.new.is_some() {
            self.number_new_set();
            let wait = typed::Deployment(&self.deployment.value).min_ready_seconds().unwrap_or_default();
            if let Some(new) = self.new
                && typed::ReplicaSet(&self.sets[new].loaded.value).min_ready_seconds().unwrap_or_default() != wait
            {
                field::set(&mut self.sets[new].loaded.value, &["spec", "minReadySeconds"], wait);
                self.sets[new].changed = true;
            }
            return;
        }
        let number = self.sets.iter().map(Set::revision).max().unwrap_or_default() + 1;
        let collisions = typed::Deployment(&self.deployment.value).status_collision_count();
        let template = typed::Deployment(&self.deployment.value).template().cloned().unwrap_or_default();
        let hash = pods::hash_of(&template, collisions);
        let parts = self.deployment.key.parts();
        let name = format!("{}-{hash}", &parts.name[..parts.name.floor_char_boundary(240)]);
        let Some(key) = view.cluster.key("apps", "replicasets", parts.namespace, &name) else { return };
        if view.cluster.get(&key).is_some() {
            // The set of that name has another template: the next reconcile tries another name.
            field::set(&mut self.deployment.value, &["status", "collisionCount"], collisions.unwrap_or_default() + 1);
            self.plan.more = true;
            return;
        }
        if let Allowance::Refused(why) = view.allowance {
            let message = format!("Failed to create new replica set \"{name}\": {why}");
            let deployment = &mut self.deployment.value;
            return set_condition(deployment, "Progressing", "False", "ReplicaSetCreateError", &message, context.now);
        }
        let room =
            if self.desired.recreate { self.desired.replicas } else { self.desired.max_pods() - self.possible() };
        let replicas = room.clamp(0, self.desired.replicas);
        let set = self.new_set(&name, &hash, template, replicas, number, context);
        self.plan.create(key, set);
        self.show_revision(number);
        let mut message = format!("Created new replica set \"{name}\"");
        let deployment = &mut self.deployment.value;
        set_condition(deployment, "Progressing", "True", "NewReplicaSetCreated", &message, context.now);
        message = format!("Scaled up replica set {name} from 0 to {replicas}");
        self.plan.record_event(self.reference.clone(), EventType::Normal, "ScalingReplicaSet", message);
    }

    fn new_set(
        &self,
        name: &str,
        hash: &str,
        mut template: Value,
        replicas: i64,
        number: i64,
        context: &mut ReconcileContext,
    ) -> Value {
        let deployment = &self.deployment.value;
        field::set(&mut template, &["metadata", "labels", HASH], hash);
        let mut selector = typed::Deployment(deployment).selector().cloned().unwrap_or_default();
        field::set(&mut selector, &["matchLabels", HASH], hash);
        let mut annotations = self.copied_annotations();
        annotations.insert(REVISION.into(), number.to_string().into());
        annotations.insert(DESIRED.into(), self.desired.replicas.to_string().into());
        annotations.insert(MAX.into(), self.desired.max_pods().to_string().into());
        let labels = typed::Metadata(&template).labels_json().cloned().unwrap_or_default();
        let mut spec = json!({ "replicas": replicas, "selector": selector, "template": template });
        if let Some(wait) = typed::Deployment(deployment).min_ready_seconds().filter(|wait| *wait > 0) {
            field::set(&mut spec, &["minReadySeconds"], wait);
        }
        json!({
            "metadata": {
                "name": name, "namespace": typed::Metadata(deployment).namespace(),
                "uid": context.entropy.uid(), "generation": 1, "creationTimestamp": context.now.rfc3339(),
                "labels": labels, "annotations": annotations,
                "ownerReferences": [pods::controller_reference("apps/v1", "Deployment", deployment)],
            },
            "spec": spec, "status": { "replicas": 0 },
        })
    }

    /// Deletes the oldest empty sets beyond `revisionHistoryLimit`.
    pub(super) fn prune_old_sets(&mut self) {
        let keep = typed::Deployment(&self.deployment.value).revision_history_limit().unwrap_or(10);
        let mut empty = self.old_sets();
        empty.retain(|index| {
            let set = &self.sets[*index];
            set.replicas() == 0
                && set.active == 0
                && set.count("replicas") == 0
                && !set.changed
                && typed::Metadata(&set.loaded.value).deletion_timestamp().is_none()
                && typed::Metadata(&set.loaded.value).finalizers().is_empty()
        });
        empty.sort_by_key(|index| self.sets[*index].revision());
        let surplus = empty.len().saturating_sub(usize::try_from(keep).unwrap_or_default());
        let mut deleted: Vec<usize> = empty.into_iter().take(surplus).collect();
        deleted.sort_unstable_by_key(|index| Reverse(*index));
        for index in deleted {
            if self.plan.is_full() {
                break;
            }
            let mut set = self.sets.remove(index);
            set.folded.restore(&mut set.loaded.value);
            self.plan.delete_loaded(&set.loaded);
            self.new = self.new.map(|new| if new > index { new - 1 } else { new });
        }
    }
}

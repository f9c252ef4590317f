//! The `ReplicaSets` (*sets*) of a Deployment as its history: a set for each new template, revision numbers, and the
//! deletion of old sets.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use quilt_values::well_known::LAST_APPLIED;
use quilt_values::{condition, field};
use serde_json::{Map, Value, json};

use super::status::PROGRESSING;
use super::{DESIRED, HASH, HISTORY, MAX, REVISION, Rollout, Set, Stop, annotate, annotation, raise_generation};
use crate::plan::deletion::delete_object;
use crate::plan::{EventType, pods};
use crate::typed;
use crate::view::Allowance;

/// The annotation that asks for the template of a revision, as `spec.rollbackTo` of older APIs did.
const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";
/// Annotations of a Deployment that are not copied to its sets.
const OWN_ANNOTATIONS: [&str; 6] = [LAST_APPLIED, REVISION, HISTORY, DESIRED, MAX, ROLLBACK_TO];
/// Maximum length of the list of earlier revisions of a set.
const HISTORY_BYTES_MAX: usize = 2000;

/// Appends a revision number to a comma-separated list. Drops the oldest numbers if the list becomes too long.
fn with_revision(history: &str, number: i64) -> String {
    let all = format!("{history},{number}");

    let mut kept = all.trim_start_matches(',');
    while kept.len() > HISTORY_BYTES_MAX
        && let Some((_, later)) = kept.split_once(',')
    {
        kept = later;
    }
    kept.to_owned()
}

/// Returns the annotations that a Deployment and its sets pass on to each other.
fn copy_annotations(object: &Value) -> Map<String, Value> {
    let mut annotations = typed::Metadata(object).annotations().cloned().unwrap_or_default();
    annotations.retain(|name, _| !OWN_ANNOTATIONS.contains(&name.as_str()));
    annotations
}

impl Rollout<'_> {
    fn find_highest_old_revision(&self) -> i64 {
        self.list_old_sets().map(|old| self.sets[old].revision()).fold(0, i64::max)
    }

    /// Copies the Deployment's annotations, such as the cause of a change, to the set of the current template. This
    /// happens only when the set needs no other write, so a webhook that overwrites an annotation cannot keep the set
    /// from being scaled.
    pub(super) fn pass_annotations_on(&mut self) -> Result<(), Stop> {
        let Some(new) = self.new else { return Ok(()) };
        let mut changed = self.sets[new].loaded.value.clone();
        for (name, value) in copy_annotations(&self.before) {
            annotate(&mut changed, &name, value.as_str().unwrap_or_default());
        }
        self.update_set(new, changed)
    }

    /// Gives the set of the current template the Deployment's `minReadySeconds`. Gives that set and the Deployment the
    /// highest revision number.
    pub(super) fn update_new_set(&mut self) -> Result<(), Stop> {
        let Some(new) = self.new else { return Ok(()) };
        let mut changed = self.sets[new].loaded.value.clone();

        let wait = self.before.fields().min_ready_seconds().unwrap_or_default();
        if self.sets[new].loaded.fields().min_ready_seconds().unwrap_or_default() != wait {
            field::set_or_remove(&mut changed, &["spec", "minReadySeconds"], (wait > 0).then(|| wait.into()));
        }

        let number = self.sets[new].revision();
        let next = self.find_highest_old_revision().saturating_add(1);
        if number < next {
            if number > 0 {
                // This is a rollback. The set keeps a list of its earlier numbers.
                let history = with_revision(annotation(&changed, HISTORY), number);
                annotate(&mut changed, HISTORY, &history);
            }
            annotate(&mut changed, REVISION, &next.to_string());
        }
        self.update_set(new, changed)?;

        annotate(&mut self.deployment.value, REVISION, &number.max(next).to_string());
        if condition::get(&self.deployment.value, PROGRESSING).is_none() {
            let message = format!("Found new replica set \"{}\"", self.sets[new].name());
            self.set_progress("True", "FoundNewReplicaSet", &message);
        }
        Ok(())
    }

    /// Creates the ReplicaSet of the current template, as large as `maxSurge` allows.
    pub(super) fn create_new_set(&mut self) -> Result<(), Stop> {
        let collisions = self.before.fields().status_collision_count();
        let template = self.before.fields().template().cloned().unwrap_or_default();
        let hash = pods::hash_of(&template, collisions);
        let parts = self.deployment.key.parts();
        let name = format!("{}-{hash}", &parts.name[..parts.name.floor_char_boundary(240)]);
        let key = self.view.cluster.key("apps", "replicasets", parts.namespace, &name).ok_or(Stop::Postponed)?;

        if self.view.cluster.is_terminating(parts.namespace) {
            return Err(Stop::Postponed);
        }
        if self.view.cluster.get(&key).is_some() {
            // The set of that name has another template or owner: the next reconcile tries another name.
            field::set(&mut self.deployment.value, &["status", "collisionCount"], collisions.unwrap_or_default() + 1);
            return Err(Stop::Postponed);
        }
        if let Allowance::Refused(why) = self.view.allowance {
            self.report_counts();
            return Err(self.report_refused_set(&name, why));
        }

        let number = self.find_highest_old_revision().saturating_add(1);
        let replicas = (self.desired.max_pods() - self.possible()).clamp(0, self.desired.replicas);
        let set = self.build_set(&name, &hash, template, replicas, number);

        let group = self.plan.begin_group();
        self.plan.create(key, set);
        if let Some(refusal) = self.plan.admit_group(group, self.view, self.context.now)? {
            return Err(self.report_refused_set(&name, &refusal.message));
        }

        annotate(&mut self.deployment.value, REVISION, &number.to_string());
        self.set_progress("True", "NewReplicaSetCreated", &format!("Created new replica set \"{name}\""));
        if replicas > 0 {
            let message = format!("Scaled up replica set {name} from 0 to {replicas}");
            self.record_event(EventType::Normal, "ScalingReplicaSet", message);
        }
        Ok(())
    }

    fn report_refused_set(&mut self, name: &str, why: &str) -> Stop {
        let message = format!("Failed to create new replica set \"{name}\": {why}");
        self.set_progress("False", "ReplicaSetCreateError", &message);
        self.record_event(EventType::Warning, "ReplicaSetCreateError", message);
        Stop::Postponed
    }

    fn build_set(&mut self, name: &str, hash: &str, mut template: Value, replicas: i64, number: i64) -> Value {
        let deployment = &self.deployment.value;
        field::set(&mut template, &["metadata", "labels", HASH], hash);
        let mut selector = self.deployment.fields().selector().cloned().unwrap_or_default();
        field::set(&mut selector, &["matchLabels", HASH], hash);

        let mut annotations = copy_annotations(deployment);
        annotations.insert(REVISION.into(), number.to_string().into());
        annotations.insert(DESIRED.into(), self.desired.replicas.to_string().into());
        annotations.insert(MAX.into(), self.desired.max_pods().to_string().into());

        let labels = typed::Metadata(&template).labels_json().cloned().unwrap_or_default();
        let mut spec = json!({ "replicas": replicas, "selector": selector, "template": template });
        if let Some(wait) = self.deployment.fields().min_ready_seconds().filter(|wait| *wait > 0) {
            field::set(&mut spec, &["minReadySeconds"], wait);
        }

        json!({
            "metadata": {
                "name": name, "namespace": typed::Metadata(deployment).namespace(),
                "uid": self.context.entropy.uid(), "generation": 1, "creationTimestamp": self.context.now.rfc3339(),
                "labels": labels, "annotations": annotations,
                "ownerReferences": [pods::controller_reference("apps/v1", "Deployment", deployment)],
            },
            "spec": spec, "status": { "replicas": 0 },
        })
    }

    /// Deletes the oldest sets beyond `revisionHistoryLimit`, as far as they are empty. Unlike in Kubernetes, the
    /// Deployment's status is written even if admission refuses a deletion, because the rollout is complete all the
    /// same.
    pub(super) fn prune_old_sets(&mut self) -> Result<(), Stop> {
        let keep = self.before.fields().revision_history_limit().unwrap_or(10);
        let is_alive = |set: &Set| typed::Metadata(&set.loaded.value).deletion_timestamp().is_none();
        let mut surplus: Vec<usize> = self.list_old_sets().filter(|old| is_alive(&self.sets[*old])).collect();
        surplus.sort_by_key(|old| self.sets[*old].revision());
        surplus.truncate(surplus.len().saturating_sub(usize::try_from(keep).unwrap_or_default()));

        for old in surplus {
            let set = &mut self.sets[old];
            if set.is_written || set.possible() > 0 || set.count("replicas") > 0 {
                continue;
            }
            if self.plan.is_full()
                || delete_object(&mut self.plan, self.view, set.unfold(), self.context.now)?.is_some()
            {
                break;
            }
            set.is_written = true;
        }
        Ok(())
    }

    /// Returns the revision in [`ROLLBACK_TO`], unless the status has already observed the Deployment's generation. In
    /// that case an earlier release of quiltd has ignored the annotation, and acting on it now would make an upgrade of
    /// quiltd replace Pods.
    pub(super) fn find_requested_rollback(&self) -> Option<i64> {
        let is_new = typed::Metadata(&self.before).generation() > self.before.fields().status_observed_generation();
        if !is_new {
            return None;
        }
        annotation(&self.before, ROLLBACK_TO).parse().ok()
    }

    /// Removes a rollback annotation that an earlier release of quiltd has ignored. After the next change of the spec,
    /// the annotation would otherwise look like a new request.
    pub(super) fn drop_ignored_rollback(&mut self) {
        if annotation(&self.before, ROLLBACK_TO).parse::<i64>().is_ok() {
            field::remove(&mut self.deployment.value, &["metadata", "annotations", ROLLBACK_TO]);
        }
    }

    /// Gives the Deployment the template and the annotations of a revision. Revision 0 stands for the previous one.
    pub(super) fn roll_back(&mut self, revision: i64) -> Result<(), Stop> {
        if self.new.is_none() && !self.desired.recreate {
            return self.create_new_set();
        }

        let revision = if revision == 0 { self.find_highest_old_revision() } else { revision };
        let found = self.sets.iter().position(|set| revision > 0 && set.revision() == revision);
        let mut changed = self.deployment.clone();
        field::remove(&mut changed.value, &["metadata", "annotations", ROLLBACK_TO]);
        raise_generation(&mut changed.value);

        let group = self.plan.begin_group();
        if let Some(old) = found
            && found != self.new
        {
            restore_revision(&mut changed.value, &self.sets[old].unfold().value);
            let message = format!("Rolled back deployment \"{}\" to revision {revision}", self.reference.name);
            self.record_event(EventType::Normal, "DeploymentRollback", message);
        } else if found.is_some() {
            let message = format!("Revision {revision} has the current template");
            self.record_event(EventType::Warning, "DeploymentRollbackTemplateUnchanged", message);
        } else {
            let message = "The revision to roll back to does not exist".to_owned();
            self.record_event(EventType::Warning, "DeploymentRollbackRevisionNotFound", message);
        }
        self.plan.update(changed);

        if self.plan.admit_group(group, self.view, self.context.now)?.is_none() {
            // Discard the other changes of the Deployment, so that the plan does not write it a second time.
            self.deployment.value.clone_from(&self.before);
        }
        Ok(())
    }
}

fn restore_revision(deployment: &mut Value, set: &Value) {
    field::keep(deployment, set, &["spec", "template"]);
    field::remove(deployment, &["spec", "template", "metadata", "labels", HASH]);

    if let Some(annotations) = field::ensure_map(deployment, &["metadata", "annotations"]) {
        annotations.retain(|name, _| OWN_ANNOTATIONS.contains(&name.as_str()));
        annotations.extend(copy_annotations(set));
    }
}

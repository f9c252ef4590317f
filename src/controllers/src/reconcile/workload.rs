//! The controller of Workloads, quiltd's own kind for replicated Pods. A Workload has exactly `replicas` numbered
//! *slots*, from index 0 upwards, and each slot is filled by one Pod.
//!
//! A slot has a *placement id*, a uid that its Pods carry in an annotation and that stays the same when its Pod is
//! replaced. To move a slot to another node, this controller creates an unbound replacement Pod that names the Pod it
//! replaces. The scheduler binds the replacement, deletes the old Pod and updates the slot in one transaction. A Pod
//! that may stay on its node is never moved, unless a client has requested a number of moves to *spread* the Pods
//! evenly. Then the Pods move one after the other, and the scheduler refuses a move that would not make the spread more
//! even.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use quilt_objects::rules::hooks::default_tolerations;
use quilt_proto::Key;
use quilt_values::well_known::{
    self, GPU, GPU_IDS, LABELS, MESSAGE, NO_IMAGE, PLACEMENT_ID, REPLACES, REPLICA_INDEX, SPEC_HASH, SPREAD, WORKLOAD,
};
use quilt_values::workload_rebalance::{moves_left, set_moves_left};
use quilt_values::{field, names};
use serde_json::{Value, json};

use crate::cache::object::{Object, Phase, Ready};
use crate::plan::admission::Report;
use crate::plan::deletion::{delete_pod, rely_on_absent_node};
use crate::plan::{EventType, ObjectReference, PendingEvent, Plan, pods};
use crate::reconcile::replicaset::note_refusal;
use crate::reconcile::taint;
use crate::typed::{self, WholeObject, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// Which Pods a plan may create.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    All,
    /// Only the Pods for slots that the Workload's stored status already has. A later plan finds these Pods by the
    /// placement id in their annotation, even if the new status is not stored.
    StoredSlots,
}

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(refusal) = plan_slots(&mut plan, view, key, Reach::All, &mut context.clone())? else { return Ok(plan) };

    // Admission has refused to store the changed Workload, so plan again without the Pods that depend on that change.
    // Otherwise the Pod of a new slot would be deleted again because the status lacks that slot, and a move would be
    // repeated because the number of requested moves was not reduced.
    let mut reduced = Plan::nothing();
    reduced.requeue_at = plan.requeue_at;
    reduced.events.push(refusal);
    plan_slots(&mut reduced, view, key, Reach::StoredSlots, context)?;
    Ok(reduced)
}

/// Fills the plan. If the plan creates Pods that depend on a change of the Workload, and admission refuses that change,
/// it returns an Event about the refusal.
fn plan_slots(
    plan: &mut Plan,
    view: &View<'_>,
    key: &Key,
    reach: Reach,
    context: &mut ReconcileContext,
) -> Result<Option<PendingEvent>, LoadError> {
    let Some(object) = view.cluster.get(key).filter(|object| object.deletion.is_none()) else { return Ok(None) };
    let Some(mut workload) = view.load_current_as::<kind::Workload>(object)? else { return Ok(None) };

    let uid = typed::Metadata(&workload.value).uid().to_owned();
    let replicas = workload.fields().replicas().unwrap_or_default().max(0);
    let moves_left = moves_left(&workload.value);
    let mut reconciler = SlotReconciler {
        view,
        moves_left,
        reference: ObjectReference::from_object("quilt.sh/v1", "Workload", &workload.value),
        hash: spec_hash(&workload.value),
        workload: &workload.value,
        live: HashMap::new(),
        by_placement: HashMap::new(),
        plan,
    };

    for pod in view.cluster.pods_of(&uid) {
        if pod.deletion.is_none() {
            reconciler.live.insert(pod.name().to_owned(), Arc::clone(pod));
            let placement = pod.annotation(PLACEMENT_ID).unwrap_or_default().to_owned();
            reconciler.by_placement.entry(placement).or_default().push(Arc::clone(pod));
        }
    }

    let mut slots: BTreeMap<i64, Slot> =
        workload.fields().status_slots().iter().filter_map(Slot::read).map(|slot| (slot.index, slot)).collect();

    reconciler.delete_surplus_slots(&mut slots, replicas, context)?;
    reconciler.delete_strays(&slots, context)?;
    let stored_slots = slots.len();
    for index in 0..replicas {
        if reconciler.plan.is_full() {
            break;
        }
        match slots.remove(&index) {
            Some(slot) => {
                let slot = reconciler.reconcile_slot(slot, context)?;
                slots.insert(index, slot);
            }
            None if reach == Reach::StoredSlots => {}
            None => {
                if let Some(slot) = reconciler.create_slot(index, context)? {
                    slots.insert(index, slot);
                }
            }
        }
    }

    if reach == Reach::All {
        reconciler.spread(&slots, context)?;
    }

    let mut status = status(workload.fields(), &slots, &reconciler.live);
    let moves = reconciler.moves_left;
    let regarding = reconciler.reference;
    note_refusal(&mut status, plan.refusal.as_deref(), context.now);

    if workload.value.get("status") == Some(&status) && moves == moves_left && !plan.creates_objects() {
        if !plan.writes.is_empty() {
            plan.rely_on(key, workload.revision);
        }
    } else {
        // If only the status's counts of Pods change, let the write be delayed and merged with later ones. The status
        // lists all slots, so a large Workload must not be written again for each Pod that starts.
        let counts = same_but_counts(workload.value.get("status"), &status);
        plan.can_wait = counts && moves == moves_left && plan.writes.is_empty();
        field::set(&mut workload.value, &["status"], status);
        if moves != moves_left {
            set_moves_left(&mut workload.value, moves);
        }

        let group = plan.begin_group();
        plan.update(workload);
        if let Some(refusal) = plan.admit_group(group, view, context.now)?
            && (slots.len() > stored_slots || moves != moves_left)
        {
            let message = format!("Error updating: {}", refusal.message);
            return Ok(Some(PendingEvent { regarding, kind: EventType::Warning, reason: "FailedUpdate", message }));
        }
    }
    Ok(None)
}

/// Whether two statuses differ in nothing but how many Pods are in which state.
fn same_but_counts(before: Option<&Value>, after: &Value) -> bool {
    before.is_some_and(|before| {
        ["replicas", "slots", "observed_generation", "conditions"]
            .iter()
            .all(|field| before.get(field) == after.get(field))
    })
}

/// One slot of `status.slots`.
#[derive(Clone, Debug)]
struct Slot {
    index: i64,
    placement_id: String,
    pod_name: String,
}

impl Slot {
    fn read(value: &Value) -> Option<Self> {
        Some(Self {
            index: typed::WorkloadSlot(value).index()?,
            placement_id: typed::WorkloadSlot(value).placement_id().to_owned(),
            pod_name: typed::WorkloadSlot(value).pod_name().to_owned(),
        })
    }

    fn write(&self) -> Value {
        json!({ "index": self.index, "placementId": self.placement_id, "podName": self.pod_name })
    }
}

/// Returns the hash of the fields that Pods are created from: the spec without `replicas`.
fn spec_hash(workload: &Value) -> String {
    let mut spec = workload.get("spec").cloned().unwrap_or_default();
    field::remove(&mut spec, &["replicas"]);
    pods::hash_of(&spec, None)
}

/// Creates, replaces and deletes the Pods of one Workload.
struct SlotReconciler<'a, 'v> {
    view: &'a View<'v>,
    moves_left: u32,
    reference: ObjectReference,
    hash: String,
    workload: &'a Value,
    /// Pods that are not being deleted, by name.
    live: HashMap<String, Arc<Object>>,
    /// The live Pods, by the placement id of the slot that they fill or are to fill.
    by_placement: HashMap<String, Vec<Arc<Object>>>,
    plan: &'a mut Plan,
}

impl SlotReconciler<'_, '_> {
    fn is_current(&self, pod: &Object) -> bool {
        pod.annotation(SPEC_HASH) == Some(&self.hash)
    }

    /// Returns the Pod that is to replace the slot's present Pod.
    fn replacement(&self, slot: &Slot) -> Option<Arc<Object>> {
        let pods = self.by_placement.get(&slot.placement_id);
        pods.into_iter().flatten().find(|pod| pod.name() != slot.pod_name).cloned()
    }

    /// Deletes the slots beyond `replicas`, from the highest index down. A slot stays until all its Pods are deleted.
    fn delete_surplus_slots(
        &mut self,
        slots: &mut BTreeMap<i64, Slot>,
        replicas: i64,
        context: &ReconcileContext,
    ) -> Result<(), LoadError> {
        for (index, slot) in slots.split_off(&replicas).into_iter().rev() {
            let mut is_empty = true;
            for pod in self.by_placement.remove(&slot.placement_id).unwrap_or_default() {
                let is_deleted = !self.plan.is_full()
                    && pods::delete_owned_pod(self.plan, self.view, &self.reference, &pod, context.now)?;
                is_empty &= is_deleted;
            }
            if !is_empty {
                slots.insert(index, slot);
            }
        }
        Ok(())
    }

    /// Removes a Pod that no node runs. Returns whether admission allows that.
    fn discard_pod(&mut self, pod: &Object, context: &ReconcileContext) -> Result<bool, LoadError> {
        let group = self.plan.begin_group();
        self.plan.delete_cached(pod);
        let Some(refusal) = self.plan.admit_group(group, self.view, context.now)? else { return Ok(true) };

        pods::report_deletion(self.plan, &self.reference, pod, Some(&refusal));
        Ok(false)
    }

    /// Deletes Pods that belong to no slot.
    fn delete_strays(&mut self, slots: &BTreeMap<i64, Slot>, context: &ReconcileContext) -> Result<(), LoadError> {
        let known: HashSet<&str> = slots.values().map(|slot| slot.placement_id.as_str()).collect();
        let strays = self.by_placement.iter().filter(|(placement, _)| !known.contains(placement.as_str()));
        let mut strays: Vec<Arc<Object>> = strays.flat_map(|(_, pods)| pods).cloned().collect();
        strays.sort_by(|a, b| a.key.cmp(&b.key));
        for pod in strays {
            if self.plan.is_full() {
                break;
            }
            delete_pod(self.plan, self.view, &pod, context.now)?;
        }
        Ok(())
    }

    fn create_slot(&mut self, index: i64, context: &mut ReconcileContext) -> Result<Option<Slot>, LoadError> {
        let mut slot = Slot { index, placement_id: context.entropy.uid(), pod_name: String::new() };
        let Some(name) = self.create_pod(&slot, &[], context)? else { return Ok(None) };
        slot.pod_name = name;
        Ok(Some(slot))
    }

    /// Keeps `slot` filled by a Pod of the current spec, on a node that may keep it.
    fn reconcile_slot(&mut self, mut slot: Slot, context: &mut ReconcileContext) -> Result<Slot, LoadError> {
        let replacement = self.replacement(&slot);
        // Check the Pod's placement id too, as `quiltd agent` does on the node. In a Workload that quiltd 0.3.0 has
        // written, two slots may name the same Pod.
        let named = self.live.get(&slot.pod_name);
        let Some(pod) = named.filter(|pod| pod.annotation(PLACEMENT_ID) == Some(&slot.placement_id)).cloned() else {
            // Another client has deleted the Pod: its replacement fills the slot, or a new Pod if there is none.
            match replacement {
                Some(replacement) => replacement.name().clone_into(&mut slot.pod_name),
                None => {
                    let cause = if named.is_some() { "has another placement id" } else { "was removed" };
                    let message = format!("pod {} {cause}", slot.pod_name);
                    if let Some(name) = self.create_pod(&slot, &[(MESSAGE, &message)], context)? {
                        slot.pod_name = name;
                    }
                }
            }
            return Ok(slot);
        };

        let node = pod.pod().map(|facts| facts.node.clone()).unwrap_or_default();
        let node_removed = !node.is_empty() && self.view.cluster.node(&node).is_none();
        if node_removed || (node.is_empty() && !self.is_current(&pod)) {
            rely_on_absent_node(self.plan, self.view.cluster, &node);
            if !self.discard_pod(&pod, context)? {
                return Ok(slot);
            }

            let message = format!("node {node} was removed");
            let message = [(MESSAGE, message.as_str())];
            let waiting = replacement.filter(|replacement| self.is_current(replacement));
            let name = match waiting {
                Some(replacement) => Some(replacement.name().to_owned()),
                None => self.create_pod(&slot, if node_removed { &message } else { &[] }, context)?,
            };
            // If no Pod may be created now, the next reconcile finds that the slot's Pod is gone.
            slot.pod_name = name.unwrap_or(slot.pod_name);
            return Ok(slot);
        }

        let reason = self.reason_to_move(&pod, &node, context);
        let waiting = replacement.filter(|replacement| replacement.pod().is_some_and(|facts| facts.node.is_empty()));
        match (reason, waiting) {
            (Some(reason), None) => {
                self.create_pod(&slot, &[(REPLACES, &pod.uid), (MESSAGE, &reason)], context)?;
            }
            // The Pod has to move, so discard a waiting replacement that has an outdated spec or was only meant to
            // spread the Pods, and create another. The scheduler may never bind a replacement that is meant for
            // spreading.
            (Some(reason), Some(waiting)) if !self.is_current(&waiting) || spreads(&waiting) => {
                if self.discard_pod(&waiting, context)? {
                    self.create_pod(&slot, &[(REPLACES, &pod.uid), (MESSAGE, &reason)], context)?;
                }
            }
            (None, Some(waiting)) if spreads(&waiting) => {
                if waiting.pod().is_some_and(|facts| facts.unschedulable) && self.discard_pod(&waiting, context)? {
                    self.moves_left = 0;
                }
            }
            // There is no longer a reason to move, and the replacement is not bound yet. So discard it, and keep the
            // old Pod.
            (None, Some(waiting)) => {
                self.discard_pod(&waiting, context)?;
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
        Ok(slot)
    }

    /// Returns why `pod` must be replaced, if it must.
    fn reason_to_move(&mut self, pod: &Object, node: &str, context: &ReconcileContext) -> Option<String> {
        if let Some(object) = self.view.cluster.node(node)
            && let Some(facts) = object.node()
        {
            if facts.draining {
                return Some(format!("node {node} is draining"));
            }
            if let Some(since) = facts.unavailable_since {
                let due =
                    self.view.brake.due(self.view, object, since, self.view.settings.placement_grace_secs, context);
                if due <= context.now {
                    return Some(format!("node {node} is not ready"));
                }
                self.plan.requeue(due);
            }
            let reason = pod.pod().and_then(|pod| taint::reason_to_leave(self.plan, self.view, pod, object, context));
            if reason.is_some() {
                return reason;
            }
        }
        (!self.is_current(pod) && !node.is_empty()).then(|| "the workload's spec changed".to_owned())
    }

    /// Moves one Pod off the node that has the most Pods of this Workload, if requested moves are left and the Pod of
    /// the previous move has started.
    fn spread(&mut self, slots: &BTreeMap<i64, Slot>, context: &mut ReconcileContext) -> Result<(), LoadError> {
        if self.moves_left == 0 {
            return Ok(());
        }
        let is_moving = |pod: &Arc<Object>| pod.annotation(REPLACES).is_some() || (spreads(pod) && !has_started(pod));
        if self.plan.creates_objects() || self.plan.is_full() || self.live.values().any(is_moving) {
            return Ok(());
        }

        let mut nodes: BTreeMap<&str, Vec<(&Slot, &Arc<Object>)>> = BTreeMap::new();
        for slot in slots.values() {
            let Some((pod, facts)) = self.live.get(&slot.pod_name).and_then(|pod| Some((pod, pod.pod()?))) else {
                continue;
            };
            let node = self.view.cluster.node(&facts.node).and_then(|node| node.node());
            if node.is_some_and(|node| node.ready == Ready::Yes && !node.draining) {
                nodes.entry(&facts.node).or_default().push((slot, pod));
            }
        }

        let fullest = nodes.into_values().max_by_key(Vec::len).filter(|held| held.len() > 1);
        let Some((slot, uid)) = fullest.and_then(|held| held.last().map(|(slot, pod)| (*slot, pod.uid.clone()))) else {
            self.moves_left = 0;
            return Ok(());
        };

        let message = "moved to spread the workload evenly";
        if self.create_pod(slot, &[(REPLACES, &uid), (SPREAD, "true"), (MESSAGE, message)], context)?.is_some() {
            self.moves_left -= 1;
        }
        Ok(())
    }

    /// Creates a Pod for `slot`, with further annotations. Returns its name, or `None` if its creation is refused or an
    /// earlier creation in this plan was.
    fn create_pod(
        &mut self,
        slot: &Slot,
        annotations: &[(&str, &str)],
        context: &mut ReconcileContext,
    ) -> Result<Option<String>, LoadError> {
        // After one refusal no further Pod is built, since thousands of slots may be left.
        if self.plan.refusal.is_some() {
            return Ok(None);
        }

        let namespace = typed::Metadata(self.workload).namespace();
        let base = typed::Metadata(self.workload).name();
        let base = &base[..base.floor_char_boundary(57)];
        let name = format!("{}-{}", base.trim_end_matches(['-', '.']), context.entropy.suffix());
        let Some(key) = self.view.cluster.key("", "pods", namespace, &name) else { return Ok(None) };

        let owner = pods::controller_reference("quilt.sh/v1", "Workload", self.workload);
        let mut template = template(self.workload);
        let index = slot.index.to_string();
        let own = [
            (PLACEMENT_ID, slot.placement_id.as_str()),
            (REPLICA_INDEX, index.as_str()),
            (SPEC_HASH, self.hash.as_str()),
        ];
        for (annotation, value) in own.iter().chain(annotations) {
            field::set(&mut template, &["metadata", "annotations", *annotation], *value);
        }

        if let Some(spec) = field::get_mut(&mut template, &["spec"]) {
            default_tolerations(spec, self.view.settings.placement_grace_secs);
            // Workloads have no use for the Kubernetes API.
            field::set(spec, &["automountServiceAccountToken"], false);
        }

        let pod = pods::from_template(&template, namespace, &name, &owner, context);
        let report = Report::pod(&self.reference, &name);
        Ok(self.plan.admit(self.view, key, pod, context.now, report)?.then_some(name))
    }
}

/// Whether the Pod was created to spread the Pods of its Workload.
fn spreads(pod: &Object) -> bool {
    pod.annotation(SPREAD).is_some()
}

fn has_started(pod: &Object) -> bool {
    pod.pod().is_some_and(|facts| facts.phase >= Phase::Running && !facts.failing)
}

/// Returns the Pod template of a Workload, which has one container, `main`.
fn template(workload: &Value) -> Value {
    let spec = workload.get("spec").cloned().unwrap_or_default();
    let image = typed::WorkloadSpec(&spec).image();
    let mut container = json!({
        "name": "main",
        "image": if image.is_empty() { NO_IMAGE } else { image },
        "imagePullPolicy": "IfNotPresent",
        "terminationMessagePath": "/dev/termination-log",
        "terminationMessagePolicy": "File",
        "resources": {},
    });

    // Without a command, the image's own one runs.
    let command = typed::WorkloadSpec(&spec).command();
    if !command.is_empty() {
        field::set(&mut container, &["command"], command.to_vec());
    }
    if let Some(environment) = typed::WorkloadSpec(&spec).environment().filter(|environment| !environment.is_empty()) {
        let env: Vec<Value> = environment.iter().map(|(name, value)| json!({ "name": name, "value": value })).collect();
        field::set(&mut container, &["env"], env);
    }

    let mut limits = serde_json::Map::new();
    if let Some(mebibytes) = typed::WorkloadSpec(&spec).memory_limit_mb() {
        limits.insert("memory".into(), format!("{mebibytes}Mi").into());
    }
    if let Some(percent) = spec.get("cpu_limit_percent").and_then(Value::as_f64) {
        // 100 % is one CPU, so 0.1 % is one milli-CPU. Validation has checked that it is positive and finite.
        limits.insert("cpu".into(), format!("{:.0}m", (percent * 10.0).ceil()).into());
    }
    let gpus = typed::WorkloadSpec(&spec).gpu_count().unwrap_or_default();
    if gpus > 0 {
        limits.insert(GPU.into(), gpus.to_string().into());
    }
    if !limits.is_empty() {
        field::set(&mut container, &["resources", "limits"], limits.clone());
        field::set(&mut container, &["resources", "requests"], limits);
    }

    let mut labels = serde_json::Map::new();
    let mut others = serde_json::Map::new();
    for (name, value) in typed::WorkloadSpec(&spec).labels().into_iter().flatten() {
        let text = value.as_str().unwrap_or_default();
        let valid = names::qualified_name(name).is_empty() && names::label_value(text).is_empty();
        let place = if valid && !name.starts_with(well_known::PREFIX) { &mut labels } else { &mut others };
        place.insert(name.clone(), value.clone());
    }
    labels.insert(WORKLOAD.into(), typed::Metadata(workload).uid().into());

    let mut annotations = serde_json::Map::new();
    if !others.is_empty() {
        annotations.insert(LABELS.into(), Value::Object(others).to_string().into());
    }
    let gpu_ids: Vec<&str> = typed::WorkloadSpec(&spec).gpu_ids().iter().filter_map(Value::as_str).collect();
    if !gpu_ids.is_empty() {
        annotations.insert(GPU_IDS.into(), gpu_ids.join(",").into());
    }

    json!({
        "metadata": { "labels": labels, "annotations": annotations },
        "spec": {
            "containers": [container], "serviceAccountName": "default",
        },
    })
}

/// Returns the Workload's status: its slots, and the states of their Pods.
fn status(workload: typed::Workload<'_>, slots: &BTreeMap<i64, Slot>, live: &HashMap<String, Arc<Object>>) -> Value {
    let mut pending = 0;
    let mut assigned = 0;
    let mut running = 0;
    let mut failed = 0;
    for slot in slots.values() {
        match live.get(&slot.pod_name).and_then(|pod| pod.pod()) {
            None => pending += 1,
            Some(facts) if facts.node.is_empty() => pending += 1,
            Some(facts) if facts.phase == Phase::Failed || facts.failing => failed += 1,
            Some(facts) if facts.phase == Phase::Running => running += 1,
            Some(facts) if facts.phase == Phase::Succeeded => {}
            Some(_) => assigned += 1,
        }
    }

    let mut status = json!({
        "replicas": slots.len(), "pending": pending, "assigned": assigned, "running": running, "failed": failed,
        "slots": slots.values().map(Slot::write).collect::<Vec<_>>(),
    });
    let generation = typed::Metadata(workload.json()).generation_json().cloned().unwrap_or_else(|| json!(1));
    field::set(&mut status, &["observed_generation"], generation);
    field::keep(&mut status, workload.status().unwrap_or(&Value::Null), &["conditions"]);
    status
}

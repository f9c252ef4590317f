//! Status of disruption budgets: how many Pods a budget covers, how many of them are healthy, and how many may be
//! evicted now.
//!
//! Each eviction lowers `status.disruptionsAllowed` itself, without waiting for this controller.

mod scale;
mod stale_target;

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::int_or_string::{self, Rounding};
use quilt_values::label_selector::LabelSelector;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Map, Value, json};

use self::scale::{ScaleError, sum_scales};
use crate::cache::object::{Object, Owner, label_selector};
use crate::cache::tally::{Tally, add};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{self, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// How long an allowed eviction counts against the budget while its Pod is not being deleted.
const EVICTION_TIMEOUT_SECS: u64 = 120;
/// The delay before the replica count of a Pod's controller is looked up again, if that count is unknown. The count may
/// become known without any change of a Pod.
const RETRY_SECS: u64 = 30;

/// The Pods that a budget covers: all that it selects, even if they are being deleted or have finished.
struct CoveredPods {
    selector: LabelSelector,
    pods: usize,
    /// The number of Pods that are ready, and not being deleted.
    ready: usize,
    /// The number of Pods of each controller.
    by_controller: HashMap<PodController, usize>,
}

/// The controller of a Pod, as a key of a map. It shares the Pod's list of owners instead of copying it, because such a
/// map stays in memory for each budget.
#[derive(Clone)]
struct PodController(Arc<[Owner]>);

impl PodController {
    fn owner(&self) -> Option<&Owner> {
        self.0.iter().find(|owner| owner.controller)
    }

    fn id(&self) -> Option<[&str; 4]> {
        self.owner().map(|owner| [&owner.uid, &owner.name, &owner.kind, &owner.api_version].map(String::as_str))
    }
}

impl PartialEq for PodController {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

impl Eq for PodController {}

impl Hash for PodController {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id().hash(state);
    }
}

impl CoveredPods {
    /// Takes the counts that the last reconcile of the budget at `key` has left in the cache, or counts its Pods anew.
    fn take(view: &View<'_>, key: &Key, selector: LabelSelector) -> Box<Self> {
        if let Some(kept) = view.cluster.tallies.take::<Self>(key)
            && kept.selector == selector
        {
            return kept;
        }

        let pods = view.cluster.pods_matching(key.parts().namespace, &selector);
        let mut covered = Box::new(Self { selector, pods: 0, ready: 0, by_controller: HashMap::new() });
        for pod in pods {
            covered.note(pod, view.is_ready(pod), 1);
        }
        covered
    }

    /// Returns the controllers in a fixed order, so that an error message names the same controller each time.
    fn list_controllers(&self) -> impl Iterator<Item = &Owner> {
        let mut all: Vec<&PodController> = self.by_controller.keys().collect();
        all.sort_unstable_by_key(|controller| controller.id());
        all.into_iter().filter_map(PodController::owner)
    }

    fn count_unmanaged(&self) -> usize {
        self.pods.saturating_sub(self.by_controller.values().sum())
    }

    fn contains(&self, pod: &Object) -> bool {
        self.selector.matches_labels(&pod.labels)
    }
}

impl Tally for CoveredPods {
    fn note(&mut self, pod: &Object, is_ready: bool, by: isize) {
        if !self.contains(pod) {
            return;
        }

        add(&mut self.pods, by);
        add(&mut self.ready, if is_ready && pod.is_active_pod() { by } else { 0 });

        if pod.controller().is_some() {
            let id = PodController(Arc::clone(&pod.owners));
            let count = self.by_controller.entry(id.clone()).or_default();
            add(count, by);
            if *count == 0 {
                self.by_controller.remove(&id);
            }
        }
    }
}

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    if object.pod().is_some() {
        return stale_target::reconcile(view, object, context.now);
    }

    let Some(mut budget) = view.load_as::<kind::PodDisruptionBudget>(key)? else { return Ok(plan) };
    let before = budget.value.clone();
    let reference = ObjectReference::from_object("policy/v1", "PodDisruptionBudget", &before);

    // Without a selector a budget covers nothing.
    let selector = label_selector(budget.fields().selector());
    let covered = CoveredPods::take(view, key, selector.unwrap_or_else(LabelSelector::nothing));
    if covered.pods == 0 {
        plan.record_event(reference.clone(), EventType::Normal, "NoPods", "No matching pods found".to_owned());
    }

    match count_expected(&mut plan, view, object, budget.fields(), &covered, &reference) {
        Ok(expected) => {
            let evicted = expire_evictions(&mut plan, view, &mut budget, &covered, context.now);
            let healthy = i64::try_from(covered.ready.saturating_sub(evicted)).unwrap_or(i64::MAX);
            write_counts(&mut budget, expected, healthy, context.now);
        }
        Err(ScaleError::Unreadable(error)) => return Err(error),
        Err(error) => {
            field::set(&mut budget.value, &["status", "disruptionsAllowed"], 0);
            set_condition(&mut budget, "False", "SyncFailed", &error.to_string(), context.now);
            let message = format!("Failed to calculate the number of expected pods: {error}");
            plan.record_event(reference, EventType::Warning, "CalculateExpectedPodCountFailed", message);
            plan.requeue(context.now.plus_secs(RETRY_SECS));
        }
    }

    let pods = covered.pods;
    view.cluster.tallies.keep(key, covered, pods);

    if budget.value == before {
        // Drop the Events, because they were already recorded when this same status was written.
        plan.events.clear();
    } else {
        plan.update(budget);
    }
    Ok(plan)
}

/// Returns how many Pods there should be.
fn count_expected(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    budget: typed::PodDisruptionBudget<'_>,
    covered: &CoveredPods,
    reference: &ObjectReference,
) -> Result<i64, ScaleError> {
    match (budget.max_unavailable(), budget.min_available()) {
        (None, None) => return Ok(0),
        (None, Some(Value::Number(_))) => return Ok(i64::try_from(covered.pods).unwrap_or(i64::MAX)),
        _ => {}
    }

    let expected = sum_scales(view, object, covered.list_controllers())?;
    let unmanaged = covered.count_unmanaged();
    if unmanaged > 0 {
        let message = format!(
            "The expected Pods leave out {unmanaged} without a controller; to count them, set minAvailable to a number"
        );
        plan.record_event(reference.clone(), EventType::Warning, "UnmanagedPods", message);
    }
    Ok(expected)
}

/// Keeps in `disruptedPods` only the Pods whose eviction was allowed recently and that are not being deleted yet.
/// Returns how many of them are ready.
fn expire_evictions(
    plan: &mut Plan,
    view: &View<'_>,
    budget: &mut Loaded<kind::PodDisruptionBudget>,
    covered: &CoveredPods,
    now: Timestamp,
) -> usize {
    let parts = budget.key.parts();
    let mut awaited = Map::new();
    let mut ready = 0;

    for (name, since) in budget.fields().status_disrupted_pods().into_iter().flatten() {
        let pod = view.cluster.key("", "pods", parts.namespace, name).and_then(|key| view.cluster.get(&key));
        let Some(pod) = pod.filter(|pod| pod.deletion.is_none() && covered.contains(pod)) else { continue };

        let until = since.as_str().and_then(Timestamp::parse).unwrap_or_default().plus_secs(EVICTION_TIMEOUT_SECS);
        if until > now {
            ready += usize::from(pod.is_active_pod() && view.is_ready(pod));
            plan.requeue(until);
            awaited.insert(name.clone(), since.clone());
        } else {
            let message =
                format!("The disruption budget {} allowed an eviction, but the Pod was not deleted", parts.name);
            plan.record_event(pod.reference(), EventType::Warning, "NotDeleted", message);
        }
    }

    field::set_or_remove(
        &mut budget.value,
        &["status", "disruptedPods"],
        (!awaited.is_empty()).then(|| awaited.into()),
    );
    ready
}

fn write_counts(budget: &mut Loaded<kind::PodDisruptionBudget>, expected: i64, healthy: i64, now: Timestamp) {
    // Validation allows only numbers and percentages.
    let resolve = |bound| int_or_string::resolve(bound, expected, Rounding::Up).unwrap_or_default();
    let desired = match budget.fields().max_unavailable() {
        Some(most) => (expected - resolve(most)).max(0),
        None => budget.fields().min_available().map_or(0, resolve),
    };
    let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };

    for (name, value) in [
        ("currentHealthy", healthy),
        ("desiredHealthy", desired),
        ("expectedPods", expected),
        ("observedGeneration", typed::Metadata(&budget.value).generation().unwrap_or_default()),
    ] {
        field::set(&mut budget.value, &["status", name], value);
    }
    write_allowed(budget, allowed, now);
}

/// Writes how many disruptions a budget allows, as a number and as a condition.
pub(super) fn write_allowed(budget: &mut Loaded<kind::PodDisruptionBudget>, allowed: i64, now: Timestamp) {
    field::set(&mut budget.value, &["status", "disruptionsAllowed"], allowed);
    let (status, reason) = if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    set_condition(budget, status, reason, "", now);
}

fn set_condition(
    budget: &mut Loaded<kind::PodDisruptionBudget>,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let mut allowed = json!({
        "type": "DisruptionAllowed", "status": status, "reason": reason, "message": message, "lastTransitionTime": now,
    });
    let observed = budget.fields().status_observed_generation();
    field::set_or_remove(&mut allowed, &["observedGeneration"], observed.map(Value::from));
    condition::set(&mut budget.value, allowed);
}

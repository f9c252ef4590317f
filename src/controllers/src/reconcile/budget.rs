//! Status of disruption budgets: how many Pods a budget covers, how many of them are healthy, and how many may be
//! evicted now. Evictions reduce that number in the status themselves.

use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::int_or_string::{self, Rounding};
use quilt_values::label_selector::LabelSelector;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Map, Value, json};

use crate::object::{Object, Owner, label_selector};
use crate::plan::Plan;
use crate::tally::{Tally, add};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// How long an allowed eviction counts against the budget while its Pod is not being deleted.
const EVICTION_TIMEOUT_SECS: u64 = 120;
/// Controllers of controllers that are followed. Objects can own each other.
const OWNERS_MAX: usize = 8;

/// The Pods that a budget covers: those that it selects, unless they are being deleted or have finished.
struct Covered {
    selector: LabelSelector,
    pods: usize,
    ready: usize,
    /// How many of them each controller has.
    by_controller: HashMap<ControllerOf, usize>,
}

/// The controller among the owners of a Pod. They are shared with the Pod, because each budget keeps them.
#[derive(Clone)]
struct ControllerOf(Arc<[Owner]>);

impl ControllerOf {
    fn owner(&self) -> Option<&Owner> {
        self.0.iter().find(|owner| owner.controller)
    }

    fn id(&self) -> Option<[&str; 4]> {
        self.owner().map(|owner| [&owner.uid, &owner.name, &owner.kind, &owner.api_version].map(String::as_str))
    }
}

impl PartialEq for ControllerOf {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

impl Eq for ControllerOf {}

impl Hash for ControllerOf {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id().hash(state);
    }
}

impl Covered {
    /// Those that were kept for the budget, or new ones.
    fn take(view: &View<'_>, key: &Key, selector: LabelSelector) -> Box<Self> {
        view.cluster.tallies.take::<Self>(key).filter(|kept| kept.selector == selector).unwrap_or_else(|| {
            let pods = view.cluster.pods_matching(key.parts().namespace, &selector);
            let mut covered = Box::new(Self { selector, pods: 0, ready: 0, by_controller: HashMap::new() });
            for pod in pods {
                covered.note(pod, view.is_ready(pod), 1);
            }
            covered
        })
    }

    fn contains(&self, pod: &Object) -> bool {
        pod.is_active_pod() && self.selector.matches_labels(&pod.labels)
    }
}

impl Tally for Covered {
    fn note(&mut self, pod: &Object, is_ready: bool, by: isize) {
        if !self.contains(pod) {
            return;
        }
        add(&mut self.pods, by);
        add(&mut self.ready, if is_ready { by } else { 0 });
        if pod.controller().is_some() {
            let id = ControllerOf(Arc::clone(&pod.owners));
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
    let Some(mut budget) = view.load(key)? else { return Ok(plan) };
    if typed::Metadata(&budget.value).deletion_timestamp().is_some() {
        return Ok(plan);
    }
    // Without a selector a budget covers nothing.
    let selector = label_selector(typed::PodDisruptionBudget(&budget.value).selector());
    let covered = Covered::take(view, key, selector.unwrap_or_else(LabelSelector::nothing));
    let (evicted, evicted_ready) = being_evicted(&mut plan, view, &budget, &covered, context.now);
    let healthy = i64::try_from(covered.ready.saturating_sub(evicted_ready)).unwrap_or(i64::MAX);
    let (expected, desired) = expected_and_desired(view, &budget, &covered)?;
    let pods = covered.pods;
    view.cluster.tallies.keep(key, covered, pods);
    let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };

    let mut changed = budget.value.clone();
    let generation = typed::Metadata(&changed).generation().unwrap_or_default();
    for (name, value) in [
        ("currentHealthy", healthy),
        ("desiredHealthy", desired),
        ("disruptionsAllowed", allowed),
        ("expectedPods", expected),
        ("observedGeneration", generation),
    ] {
        field::set(&mut changed, &["status", name], value);
    }
    field::set_or_remove(&mut changed, &["status", "disruptedPods"], (!evicted.is_empty()).then(|| evicted.into()));
    let (status, reason) = if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    let condition = json!({
        "type": "DisruptionAllowed", "status": status, "reason": reason, "message": "",
        "observedGeneration": generation, "lastTransitionTime": context.now,
    });
    condition::set(&mut changed, condition);
    if changed != budget.value {
        budget.value = changed;
        plan.update(budget);
    }
    Ok(plan)
}

/// Pods whose eviction was allowed recently and that are not being deleted yet, and how many of them are ready.
fn being_evicted(
    plan: &mut Plan,
    view: &View<'_>,
    budget: &StoredObject,
    covered: &Covered,
    now: Timestamp,
) -> (Map<String, Value>, usize) {
    let (mut evicted, mut ready) = (Map::new(), 0);
    for (name, since) in typed::PodDisruptionBudget(&budget.value).status_disrupted_pods().into_iter().flatten() {
        let until = since.as_str().and_then(Timestamp::parse).map(|since| since.plus_secs(EVICTION_TIMEOUT_SECS));
        let Some(until) = until.filter(|until| *until > now) else { continue };
        let pod = view.cluster.key("", "pods", budget.key.parts().namespace, name);
        if let Some(pod) = pod.and_then(|key| view.cluster.get(&key)).filter(|pod| covered.contains(pod)) {
            ready += usize::from(view.is_ready(pod));
            plan.requeue(until);
            evicted.insert(name.clone(), since.clone());
        }
    }
    (evicted, ready)
}

/// How many Pods there should be, and how many of them have to be healthy.
fn expected_and_desired(view: &View<'_>, budget: &StoredObject, covered: &Covered) -> Result<(i64, i64), LoadError> {
    let count = i64::try_from(covered.pods).unwrap_or(i64::MAX);
    if let Some(most) = typed::PodDisruptionBudget(&budget.value).max_unavailable() {
        let expected = expected_pods(view, &budget.key, covered)?;
        return Ok((expected, (expected - share(most, expected)).max(0)));
    }
    match typed::PodDisruptionBudget(&budget.value).min_available() {
        Some(least) if least.is_string() => {
            let expected = expected_pods(view, &budget.key, covered)?;
            Ok((expected, share(least, expected)))
        }
        Some(least) => Ok((count, share(least, count))),
        None => Ok((count, count)),
    }
}

/// A number, or a percentage of `whole` rounded up. Validation refuses anything else.
fn share(bound: &Value, whole: i64) -> i64 {
    int_or_string::resolve(bound, whole, Rounding::Up).unwrap_or_default()
}

/// The sum of `spec.replicas` of the controllers of these Pods. A Pod without such a controller counts as one.
fn expected_pods(view: &View<'_>, budget: &Key, covered: &Covered) -> Result<i64, LoadError> {
    // It is in the namespace of the Pods, and so their references lead from it to the same objects.
    let Some(budget) = view.cluster.get(budget) else { return Ok(0) };
    let (mut replicas, mut single) = (BTreeMap::new(), covered.pods);
    for (owner, pods) in covered.by_controller.iter().filter_map(|(of, pods)| Some((of.owner()?, pods))) {
        if let Some((uid, count)) = replicas_of(view, budget, owner, OWNERS_MAX)? {
            replicas.insert(uid, count);
            single = single.saturating_sub(*pods);
        }
    }
    let single = i64::try_from(single).unwrap_or(i64::MAX);
    Ok(replicas.into_values().fold(single, i64::saturating_add))
}

/// The topmost of `owner` and at most `above` controllers above it that has `spec.replicas`, and that number.
fn replicas_of(
    view: &View<'_>,
    object: &Object,
    owner: &Owner,
    above: usize,
) -> Result<Option<(String, i64)>, LoadError> {
    let Ok(key) = view.cluster.owner_key(object, owner) else { return Ok(None) };
    if let Some(set) = view.cluster.get(&key).filter(|_| above > 0)
        && let Some(next) = set.controller()
        && let Some(found) = replicas_of(view, set, next, above - 1)?
    {
        return Ok(Some(found));
    }
    let Some(loaded) = view.load(&key)? else { return Ok(None) };
    let replicas = typed::Deployment(&loaded.value).replicas();
    Ok(replicas.filter(|_| typed::Metadata(&loaded.value).uid() == owner.uid).map(|count| (owner.uid.clone(), count)))
}

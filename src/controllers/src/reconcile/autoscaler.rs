//! `HorizontalPodAutoscalers`: set the replicas of their target by the resource usage of its Pods, or by the metrics of
//! *adapters*, the servers of custom and external metrics. The rules, conditions and Events are those of Kubernetes.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

mod adapted;
mod limits;
mod metrics;
mod proposal;

use std::sync::Arc;

use quilt_objects::apply::{self, Writer};
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, split_api_version};
use quilt_objects::rules::custom;
use quilt_objects::rules::hooks::scale;
use quilt_objects::rules::validate::Rules;
use quilt_proto::Key;
use quilt_values::label_selector::LabelSelector;
use quilt_values::stored::StoredObject;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use self::limits::Range;
use self::metrics::{Subject, recommend};
use crate::memory::adapters::Times;
use crate::memory::scaling::{History, HistoryChange};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{self, Document, kind};
use crate::view::{LoadError, ReconcileContext, Urgency, View};

/// How often an autoscaler looks at its metrics.
const INTERVAL_MS: u64 = 15_000;
/// The shortest and the longest interval at which an autoscaler checks for the answer of an adapter. Between these
/// bounds, the interval is a quarter of the time that the autoscaler has waited so far.
const ANSWER_MS: u64 = 250;
const LATE_ANSWER_MS: u64 = 2_000;
/// After this long, a metric without an answer has failed, and the other metrics decide.
const WAIT_MS_MAX: u64 = 15_000;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    view.scaling.adapters.remove_expired(context.cluster_ms);

    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else {
        if !view.scaling.has_others(key) {
            view.scaling.adapters.clear_queues();

            // The cached answers of adapters are freed only when an autoscaler is reconciled. This deleted autoscaler
            // was the last one, so keep reconciling it until the answers have expired.
            if !view.scaling.adapters.is_empty() {
                plan.requeue(context.after_ms(INTERVAL_MS));
            }
        }

        plan.scaling = Some(HistoryChange::Forget(key.clone()));
        return Ok(plan);
    };

    let Some(mut stored) = view.load_current_as::<kind::Autoscaler>(object)? else { return Ok(plan) };

    let spec = stored.fields().spec().cloned().unwrap_or_default();
    let spec_text = spec.to_string();
    let mut history = view.scaling.copy_history(key, context.cluster_ms);
    // An unchanged spec is evaluated only once in each interval.
    if let Some((at, known)) = &history.evaluated
        && *known == spec_text
        && context.cluster_ms < at + INTERVAL_MS
        && history.waiting.is_none()
        && view.urgency == Urgency::Normal
    {
        plan.requeue(context.after_ms(at + INTERVAL_MS - context.cluster_ms));
        return Ok(plan);
    }

    // An earlier wait for adapters continues, unless it is left over from a plan that was not applied.
    let is_same_wait =
        |(since, known): &(u64, String)| *known == spec_text && context.cluster_ms < since + 2 * WAIT_MS_MAX;
    let begun_ms = history.waiting.take().filter(is_same_wait).map_or(context.cluster_ms, |(since, _)| since);
    let waited_ms = context.cluster_ms.saturating_sub(begun_ms);

    let value = stored.clone_document();
    let mut evaluation = Evaluation { view, key, value, context, plan, history, begun_ms, is_waiting: false };
    evaluation.evaluate(&spec)?;
    let Evaluation { mut value, mut plan, mut history, is_waiting, .. } = evaluation;

    // Keep the transition time of `AbleToScale` if its status ends up unchanged. An evaluation that fails to scale sets
    // the condition to true and back to false, which is no transition.
    if let Some(known) = condition::get(&stored.value, "AbleToScale")
        && let Some(able) = condition::get_mut(&mut value, "AbleToScale")
    {
        condition::keep_transition_time(able, known);
    }

    if is_waiting {
        history.waiting = Some((begun_ms, spec_text));
        plan.requeue(context.after_ms((waited_ms / 4).clamp(ANSWER_MS, LATE_ANSWER_MS)));
    } else {
        history.evaluated = Some((context.cluster_ms, spec_text));
        history.timed_out_ms = (waited_ms >= WAIT_MS_MAX).then_some(context.cluster_ms);
        if *value != stored.value {
            stored.value = value.into_json();
            plan.update(stored);
        }
    }

    plan.requeue(context.after_ms(INTERVAL_MS));
    plan.scaling = Some(HistoryChange::Replace(key.clone(), Box::new(history)));
    Ok(plan)
}

/// An autoscaler that is being evaluated.
struct Evaluation<'a> {
    view: &'a View<'a>,
    key: &'a Key,
    value: Document<kind::Autoscaler>,
    context: &'a ReconcileContext,
    plan: Plan,
    history: History,
    /// When this evaluation has begun to wait for adapters.
    begun_ms: u64,
    /// Whether an adapter has yet to answer. Then nothing is written.
    is_waiting: bool,
}

/// The object that an autoscaler scales.
struct ScaleTarget {
    kind: Arc<Kind>,
    object: StoredObject,
    /// The object's `autoscaling/v1` Scale.
    scale: Value,
}

impl Evaluation<'_> {
    /// Decides on the target's replicas, scales it, and updates the autoscaler's status.
    fn evaluate(&mut self, spec: &Value) -> Result<(), LoadError> {
        let target = match find_target(self.view, self.key.parts().namespace, spec)? {
            Ok(target) => target,
            Err(error) => {
                self.history.selector = None;
                let message = format!("the HPA controller was unable to get the target's current scale: {error}");
                self.set("AbleToScale", false, "FailedGetScale", &message);
                self.warn("FailedGetScale", error);
                return Ok(());
            }
        };

        let found = "the HPA controller was able to get the target's current scale";
        self.set("AbleToScale", true, "SucceededGetScale", found);

        let current = typed::Scale(&target.scale).replicas().unwrap_or_default();
        self.history.note_replicas(current, self.context.cluster_ms);
        self.reset_status(current);

        let least = typed::AutoscalerSpec(spec).min_replicas().unwrap_or(1);
        let most = typed::AutoscalerSpec(spec).max_replicas().unwrap_or(least);

        let decision = if current == 0 && least != 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set("ScalingActive", false, "ScalingDisabled", message);
            Some((current, String::new()))
        } else if current > most {
            Some((most, "Current number of replicas above Spec.MaxReplicas".to_owned()))
        } else if current < least {
            Some((least, "Current number of replicas below Spec.MinReplicas".to_owned()))
        } else {
            self.follow_metrics(spec, &target.scale, Range { current, least, most })?
        };

        let Some((desired, reason)) = decision else { return Ok(()) };

        if desired != current {
            let group = self.plan.begin_group();
            self.rescale(target, desired);
            if let Some(refusal) = self.plan.admit_group(group, self.view, self.context.now)? {
                let error = refusal.message;
                let message = format!("the HPA controller was unable to update the target scale: {error}");
                self.set("AbleToScale", false, "FailedUpdateScale", &message);
                self.warn("FailedRescale", format!("New size: {desired}; reason: {reason}; error: {error}"));
                return Ok(());
            }

            self.history.replicas = None;
            if typed::AutoscalerSpec(spec).behavior().is_some() {
                self.history.note_change(desired - current, self.context.cluster_ms);
            }

            let message = format!("the HPA controller was able to update the target scale to {desired}");
            self.set("AbleToScale", true, "SucceededRescale", &message);
            field::set(&mut self.value, &["status", "lastScaleTime"], self.context.now);
            self.record(EventType::Normal, "SuccessfulRescale", format!("New size: {desired}; reason: {reason}"));
        }

        field::set(&mut self.value, &["status", "desiredReplicas"], desired);
        Ok(())
    }

    /// Returns the replicas that the metrics lead to, and the reason. Returns `None` if the metrics allow no decision.
    fn follow_metrics(
        &mut self,
        spec: &Value,
        scale: &Value,
        range: Range,
    ) -> Result<Option<(i64, String)>, LoadError> {
        let Some(selector) = self.read_selector(scale) else { return Ok(None) };
        if !self.is_alone(&selector) {
            return Ok(None);
        }

        let now_ms = self.context.cluster_ms;
        let History { timed_out_ms, scaled_ms, .. } = self.history;
        let subject = Subject {
            view: self.view,
            namespace: self.key.parts().namespace,
            selector: &selector,
            replicas: range.current,
            observed: typed::Scale(scale).status_replicas().unwrap_or_default(),
            times: Times { now_ms, begun_ms: self.begun_ms, timed_out_ms, scaled_ms },
            may_wait: now_ms < self.begun_ms + WAIT_MS_MAX,
        };

        let Some(recommendation) = recommend(&subject, spec, self.context)? else {
            self.is_waiting = true;
            return Ok(None);
        };

        for failure in &recommendation.failures {
            self.warn(failure.reason, failure.message.clone());
        }

        let error = recommendation.error(range.current);
        if !recommendation.statuses.is_empty() {
            field::set(&mut self.value, &["status", "currentMetrics"], recommendation.statuses);
        }

        let highest = if error.is_none() { recommendation.highest } else { None };
        let Some((recommended, metric)) = highest else {
            if let Some(first) = recommendation.failures.first() {
                let message = format!("the HPA was unable to compute the replica count: {}", first.message);
                self.set("ScalingActive", false, first.reason, &message);
            }
            self.warn("FailedComputeMetricsReplicas", error.unwrap_or_default());
            return Ok(None);
        };

        let message = format!("the HPA was able to successfully calculate a replica count from {metric}");
        self.set("ScalingActive", true, "ValidMetricFound", &message);

        let decision = limits::limit(recommended, range, typed::AutoscalerSpec(spec).behavior(), &self.history, now_ms);
        self.history.note_recommendation(recommended, now_ms);
        for (kind, (status, reason, message)) in
            [("AbleToScale", decision.able_to_scale), ("ScalingLimited", decision.limited)]
        {
            self.set(kind, status, reason, message);
        }

        let grows = recommended > range.current;
        let reason = if grows { format!("{metric} above target") } else { "All metrics below target".to_owned() };
        Ok(Some((decision.replicas, reason)))
    }

    /// Returns the selector of the target's Pods, or reports why there is none.
    fn read_selector(&mut self, scale: &Value) -> Option<LabelSelector> {
        let (reason, message) = match LabelSelector::parse(typed::Scale(scale).status_selector()) {
            Ok(selector) if !selector.is_everything() => return Some(selector),
            Ok(_) => ("SelectorRequired", "the HPA target's scale is missing a selector".to_owned()),
            Err(error) => ("InvalidSelector", format!("the HPA target's scale has an invalid selector: {error}")),
        };

        self.set("ScalingActive", false, "InvalidSelector", &message);
        self.warn(reason, message.clone());
        self.warn("FailedComputeMetricsReplicas", message);
        None
    }

    /// Whether no other autoscaler selects one of the target's Pods. Two such autoscalers would undo each other's
    /// changes, so the conflict is reported in a condition and in Events.
    ///
    /// Always true below feature level 2. The *feature level* is a replicated number that the Raft leader raises once
    /// every member supports the new behavior.
    fn is_alone(&mut self, selector: &LabelSelector) -> bool {
        self.history.selector = Some(selector.clone());
        let namespace = self.key.parts().namespace;
        let pods = self.view.cluster.pods_matching(namespace, selector);
        let shares_pods = |other: &LabelSelector| pods.iter().any(|pod| other.matches_labels(&pod.labels));
        let rivals = self.view.scaling.find_rivals(self.key, shares_pods);

        if rivals.is_empty() || self.view.settings.rules < Rules::LEVEL_2 {
            return true;
        }

        let mut all: Vec<String> =
            rivals.iter().chain([self.key]).map(|key| format!("{namespace}/{}", key.parts().name)).collect();
        all.sort();
        let message = format!("pods by selector {selector} are controlled by multiple HPAs: [{}]", all.join(" "));
        self.set("ScalingActive", false, "AmbiguousSelector", &message);
        self.warn("AmbiguousSelector", message.clone());
        self.warn("FailedComputeMetricsReplicas", message);
        false
    }

    fn rescale(&mut self, target: ScaleTarget, replicas: i64) {
        let ScaleTarget { kind, mut object, .. } = target;
        let old = object.value.clone();
        // The autoscaler's range of replicas is validated, so this write does not fail.
        if scale::write(&kind, &mut object.value, &json!({"spec": {"replicas": replicas}})).is_err() {
            return;
        }

        if let Some(generation) = typed::Metadata(&old).generation() {
            field::set(&mut object.value, &["metadata", "generation"], generation + 1);
        }

        let now = self.context.now.rfc3339();
        let writer = Writer { manager: "kube-controller-manager", subresource: "scale", now: &now };
        apply::track(&kind, Some(&old), &mut object.value, writer);
        self.plan.update(object);
    }

    /// Begins a new status. Until there is a decision, the desired replicas are those of the last decision.
    fn reset_status(&mut self, current: i64) {
        let desired = self.value.fields().status_desired_replicas().unwrap_or_default();
        field::set(&mut self.value, &["status", "desiredReplicas"], desired);
        field::set_or_remove(&mut self.value, &["status", "currentReplicas"], (current != 0).then(|| current.into()));
        field::remove(&mut self.value, &["status", "currentMetrics"]);
    }

    fn set(&mut self, kind: &str, status: bool, reason: &str, message: &str) {
        let condition = json!({
            "type": kind, "status": if status { "True" } else { "False" }, "reason": reason, "message": message,
            "lastTransitionTime": self.context.now,
        });
        condition::set(&mut self.value, condition);
    }

    fn warn(&mut self, reason: &'static str, message: String) {
        self.record(EventType::Warning, reason, message);
    }

    fn record(&mut self, kind: EventType, reason: &'static str, message: String) {
        let regarding = ObjectReference::from_object("autoscaling/v2", "HorizontalPodAutoscaler", &self.value);
        self.plan.record_event(regarding, kind, reason, message);
    }
}

/// Finds the object that `spec.scaleTargetRef` refers to, ignoring the API version in that reference. The inner error
/// is a message for the user.
fn find_target(view: &View<'_>, namespace: &str, spec: &Value) -> Result<Result<ScaleTarget, String>, LoadError> {
    let api_version = typed::AutoscalerSpec(spec).scale_target_ref_api_version();
    let kind_name = typed::AutoscalerSpec(spec).scale_target_ref_kind();
    let target = typed::AutoscalerSpec(spec).scale_target_ref_name();
    let (group, _) = split_api_version(api_version);
    let unknown = || Ok(Err(format!("no matches for kind \"{kind_name}\" in group \"{group}\"")));

    let kind = match registry().kinds().iter().find(|known| known.group == group && known.kind == kind_name) {
        Some(kind) => Some(Arc::clone(kind)),
        None => find_custom_kind(view, group, kind_name)?,
    };
    let Some(kind) = kind.filter(|kind| kind.is_namespaced()) else { return unknown() };

    if kind.subresource("scale").is_none() {
        return Ok(Err("the server could not find the requested resource".to_owned()));
    }

    let key = view.cluster.key(&kind.storage_group, &kind.plural, namespace, target);
    let object = match key {
        Some(key) => view.load(&key)?,
        None => None,
    };

    let qualified = if group.is_empty() { kind.plural.to_string() } else { format!("{}.{group}", kind.plural) };
    let Some(object) = object else { return Ok(Err(format!("{qualified} \"{target}\" not found"))) };
    Ok(match scale::read(&kind, &object.value) {
        Ok(scale) => Ok(ScaleTarget { kind, object, scale }),
        Err(status) => Err(status.to_string()),
    })
}

/// Returns the kind of a custom resource, in the version in which its objects are stored.
fn find_custom_kind(view: &View<'_>, group: &str, name: &str) -> Result<Option<Arc<Kind>>, LoadError> {
    let is_named = |definition: &crate::cache::definition::Definition| {
        definition.group == group && definition.accepted.kind == name && definition.is_established()
    };
    let found = view.cluster.definitions().find(|(_, definition)| is_named(definition));
    let Some((object, definition)) = found else { return Ok(None) };

    let Some(loaded) = view.load(&object.key)? else { return Ok(None) };
    let stored = definition.storage_version().unwrap_or_default();
    Ok(custom::kind::kinds(&loaded.value).into_iter().find(|kind| kind.version == stored))
}

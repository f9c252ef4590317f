//! `HorizontalPodAutoscalers`: set the replicas of their target by what its Pods use, or by the metrics of adapters. The
//! rules, conditions and Events are those of upstream.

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
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed;
use crate::view::{LoadError, ReconcileContext, Urgency, View};

/// How often an autoscaler looks at its metrics.
const INTERVAL_MS: u64 = 15_000;
/// How soon it looks again for the answer of an adapter.
const ANSWER_MS: u64 = 250;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key).filter(|object| object.deletion.is_none()) else {
        view.scaling.forget(key);
        return Ok(plan);
    };
    let Some(mut scaler) = view.load_if_current(object)? else { return Ok(plan) };
    let spec = typed::Autoscaler(&scaler.value).spec().cloned().unwrap_or_default();
    let wait = view.scaling.wait_ms(key, &spec.to_string(), INTERVAL_MS, context.cluster_ms);
    let mut next = context.now;
    next.0 += wait.unwrap_or(INTERVAL_MS);
    plan.requeue(next);
    if wait.is_some() && view.urgency == Urgency::Normal {
        return Ok(plan);
    }
    let mut changed = Scaler { value: scaler.value.clone(), context, plan, is_waiting: false };
    changed.evaluate(view, key, &spec)?;
    if changed.is_waiting {
        view.scaling.repeat(key);
        let mut plan = Plan::nothing();
        plan.requeue(context.after_ms(ANSWER_MS));
        return Ok(plan);
    }
    let Scaler { value, mut plan, .. } = changed;
    if value != scaler.value {
        scaler.value = value;
        plan.update(scaler);
    }
    Ok(plan)
}

/// An autoscaler that is being evaluated.
struct Scaler<'a> {
    value: Value,
    context: &'a ReconcileContext,
    plan: Plan,
    /// Whether an adapter has yet to answer. Then nothing is written.
    is_waiting: bool,
}

/// What an autoscaler scales.
struct Target {
    kind: Arc<Kind>,
    object: StoredObject,
    /// Its `autoscaling/v1` Scale.
    scale: Value,
}

impl Scaler<'_> {
    fn evaluate(&mut self, view: &View<'_>, key: &Key, spec: &Value) -> Result<(), LoadError> {
        let namespace = key.parts().namespace;
        view.scaling.select(key, None);
        let target = match find_target(view, namespace, spec)? {
            Ok(target) => target,
            Err(error) => {
                let message = format!("the HPA controller was unable to get the target's current scale: {error}");
                self.set("AbleToScale", false, "FailedGetScale", &message);
                self.warn("FailedGetScale", error);
                return Ok(());
            }
        };
        let found = "the HPA controller was able to get the target's current scale";
        self.set("AbleToScale", true, "SucceededGetScale", found);
        let now_ms = self.context.cluster_ms;
        let current = typed::Scale(&target.scale).replicas().unwrap_or_default();
        let history = view.scaling.of(key, current, now_ms);
        let least = typed::AutoscalerSpec(spec).min_replicas().unwrap_or(1);
        let most = typed::AutoscalerSpec(spec).max_replicas().unwrap_or(least);
        let mut statuses = Vec::new();
        let (desired, reason) = if current == 0 && least != 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set("ScalingActive", false, "ScalingDisabled", message);
            (current, String::new())
        } else if current > most {
            (most, "Current number of replicas above Spec.MaxReplicas".to_owned())
        } else if current < least {
            (least, "Current number of replicas below Spec.MinReplicas".to_owned())
        } else {
            let Some(selector) = self.selector(&target.scale).filter(|own| self.is_alone(view, key, own)) else {
                self.report(current, None, statuses);
                return Ok(());
            };
            let observed = typed::Scale(&target.scale).status_replicas().unwrap_or_default();
            let subject = Subject { view, namespace, selector: &selector, replicas: current, observed };
            let Some(mut recommendation) = recommend(&subject, spec, self.context)? else {
                self.is_waiting = true;
                return Ok(());
            };
            for failure in &recommendation.failures {
                self.warn(failure.reason, failure.message.clone());
            }
            let error = recommendation.error(current);
            statuses = std::mem::take(&mut recommendation.statuses);
            let highest = recommendation.highest.as_ref().filter(|_| error.is_none());
            let Some((recommended, metric)) = highest else {
                if let Some(first) = recommendation.failures.first() {
                    let message = format!("the HPA was unable to compute the replica count: {}", first.message);
                    self.set("ScalingActive", false, first.reason, &message);
                }
                self.warn("FailedComputeMetricsReplicas", error.unwrap_or_default());
                self.report(current, None, statuses);
                return Ok(());
            };
            let message = format!("the HPA was able to successfully calculate a replica count from {metric}");
            self.set("ScalingActive", true, "ValidMetricFound", &message);
            view.scaling.recommend(key, *recommended, now_ms);
            let range = Range { current, least, most };
            let decision = limits::limit(*recommended, range, typed::AutoscalerSpec(spec).behavior(), &history, now_ms);
            for (kind, (status, reason, message)) in
                [("AbleToScale", decision.able_to_scale), ("ScalingLimited", decision.limited)]
            {
                self.set(kind, status, reason, message);
            }
            let grows = *recommended > current;
            let reason = if grows { format!("{metric} above target") } else { "All metrics below target".to_owned() };
            (decision.replicas, reason)
        };
        if desired != current {
            self.rescale(target, desired);
            view.scaling.plan(key, current, desired, now_ms);
            let message = format!("the HPA controller was able to update the target scale to {desired}");
            self.set("AbleToScale", true, "SucceededRescale", &message);
            field::set(&mut self.value, &["status", "lastScaleTime"], self.context.now);
            self.record(EventType::Normal, "SuccessfulRescale", format!("New size: {desired}; reason: {reason}"));
        }
        self.report(current, Some(desired), statuses);
        Ok(())
    }

    /// The selector of the target's Pods.
    fn selector(&mut self, scale: &Value) -> Option<LabelSelector> {
        let text = typed::Scale(scale).status_selector();
        let (error, message) = match LabelSelector::parse(text) {
            Ok(selector) if !selector.is_everything() => return Some(selector),
            Ok(_) => ("selector is required".to_owned(), "the HPA target's scale is missing a selector".to_owned()),
            Err(error) => (error.to_string(), format!("the HPA target's scale has an invalid selector: {error}")),
        };
        self.set("ScalingActive", false, "InvalidSelector", &message);
        self.warn("InvalidSelector", error);
        None
    }

    /// Whether no other autoscaler has one of its Pods. Two would undo each other's changes.
    fn is_alone(&mut self, view: &View<'_>, key: &Key, selector: &LabelSelector) -> bool {
        view.scaling.select(key, Some(selector.clone()));
        let namespace = key.parts().namespace;
        let pods = view.cluster.pods_matching(namespace, selector);
        let all = view.scaling.selecting(namespace, |other| pods.iter().any(|pod| other.matches_labels(&pod.labels)));
        if all.len() < 2 || view.settings.rules < Rules::LEVEL_2 {
            return true;
        }
        let message = format!("pods by selector {selector} are controlled by multiple HPAs: [{}]", all.join(" "));
        self.set("ScalingActive", false, "AmbiguousSelector", &message);
        self.warn("AmbiguousSelector", message);
        false
    }

    fn rescale(&mut self, target: Target, replicas: i64) {
        let Target { kind, mut object, .. } = target;
        let old = object.value.clone();
        // The range of the autoscaler is valid, so its numbers are.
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

    /// Writes the status. Without a decision, the desired replicas are those of the last one.
    fn report(&mut self, current: i64, desired: Option<i64>, metrics: Vec<Value>) {
        let known = typed::Autoscaler(&self.value).status_desired_replicas().unwrap_or_default();
        let current = Some(current).filter(|current| *current != 0).map(Value::from);
        field::set_or_remove(&mut self.value, &["status", "currentReplicas"], current);
        field::set(&mut self.value, &["status", "desiredReplicas"], desired.unwrap_or(known));
        let metrics = (!metrics.is_empty()).then(|| Value::from(metrics));
        field::set_or_remove(&mut self.value, &["status", "currentMetrics"], metrics);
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
        let regarding = ObjectReference::of("autoscaling/v2", "HorizontalPodAutoscaler", &self.value);
        self.plan.record_event(regarding, kind, reason, message);
    }
}

/// Finds `spec.scaleTargetRef`. The inner error is for the user.
fn find_target(view: &View<'_>, namespace: &str, spec: &Value) -> Result<Result<Target, String>, LoadError> {
    let (api_version, name, target) = (
        typed::AutoscalerSpec(spec).scale_target_ref_api_version(),
        typed::AutoscalerSpec(spec).scale_target_ref_kind(),
        typed::AutoscalerSpec(spec).scale_target_ref_name(),
    );
    let (group, version) = split_api_version(api_version);
    let unknown = || Ok(Err(format!("no matches for kind \"{name}\" in group \"{group}\"")));
    let kind = match registry().kind(group, version, name) {
        Some(kind) => registry().resource(group, version, &kind.plural).cloned(),
        None => custom_kind(view, group, version, name)?,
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
        Ok(scale) => Ok(Target { kind, object, scale }),
        Err(status) => Err(status.to_string()),
    })
}

/// The kind of a custom resource, in the version in which its objects are stored.
fn custom_kind(view: &View<'_>, group: &str, version: &str, name: &str) -> Result<Option<Arc<Kind>>, LoadError> {
    let is_named = |definition: &crate::definition::Definition| {
        definition.group == group && definition.accepted.kind == name && definition.serves(version)
    };
    let found = view.cluster.definitions().find(|(_, definition)| is_named(definition));
    let Some((object, definition)) = found else { return Ok(None) };
    let Some(loaded) = view.load(&object.key)? else { return Ok(None) };
    let stored = definition.storage_version().unwrap_or(version);
    Ok(custom::kind::kinds(&loaded.value).into_iter().find(|kind| kind.version == stored))
}

//! Evaluates the metrics of an autoscaler: which number of replicas each of them proposes. Resource metrics are
//! computed here from the usage that nodes report. The other types come from *adapters*, the API servers of custom and
//! external metrics.

use quilt_proto::usage::{Measured, PodUsage};
use quilt_values::amounts::{Amounts, List};
use quilt_values::label_selector::LabelSelector;
use quilt_values::quantity::{Format, Quantity};
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::adapted::{Adapted, Unknown};
use super::proposal::{Measurement, PodState, Proposal, Target, Tolerance, clamp_to_i64, propose};
use crate::memory::adapters::Times;
use crate::typed::{self, WholeObject, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// For this long after a Pod's start, its CPU usage counts only if it was measured while the Pod was ready.
const CPU_INITIALIZATION_SECS: u64 = 300;
/// An unready Pod whose condition `Ready` last changed within this time after its start counts as never having been
/// ready.
const INITIAL_READINESS_SECS: u64 = 30;
/// The maximum number of metrics that are evaluated for one autoscaler, because each may read all Pods of the target.
const METRICS_MAX: usize = 32;
/// The default for how far the usage may differ from its target without any scaling: 10 %, in billionths.
const TOLERANCE: i128 = 100_000_000;

/// The Pods of an autoscaler's target, and the state of the evaluation.
pub(super) struct Subject<'a, 'v> {
    pub(super) view: &'a View<'v>,
    pub(super) namespace: &'a str,
    pub(super) selector: &'a LabelSelector,
    /// The number of Pods that the target's spec asks for.
    pub(super) replicas: i64,
    /// The number of Pods in the target's status.
    pub(super) observed: i64,
    pub(super) times: Times,
    /// Whether the evaluation can still wait for adapters.
    pub(super) may_wait: bool,
}

/// A metric that could not be evaluated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) reason: &'static str,
    pub(super) message: String,
    /// The name of the value that could not be read.
    value: String,
}

#[derive(Debug, Default)]
pub(super) struct Recommendation {
    /// `status.currentMetrics`. Clients find an entry by its position, so a metric that has failed has an empty one.
    pub(super) statuses: Vec<Value>,
    /// The highest number of replicas that a metric proposes, and the name of that metric.
    pub(super) highest: Option<(i64, String)>,
    pub(super) failures: Vec<Failure>,
}

impl Recommendation {
    /// Returns why the metrics allow no decision, if so. While some metrics have failed, replicas may be added, but not
    /// removed.
    pub(super) fn error(&self, replicas: i64) -> Option<String> {
        let first = self.failures.first()?;
        if self.highest.as_ref().is_some_and(|(highest, _)| *highest >= replicas) {
            return None;
        }

        let invalid = self.failures.len();
        let all = self.statuses.len().max(invalid);
        let Failure { value, message, .. } = first;
        Some(format!(
            "invalid metrics ({invalid} invalid out of {all}), first error is: failed to get {value} metric value: {message}"
        ))
    }
}

/// Evaluates `spec.metrics`. `None` while an adapter has yet to answer.
pub(super) fn recommend(
    subject: &Subject<'_, '_>,
    spec: &Value,
    context: &ReconcileContext,
) -> Result<Option<Recommendation>, LoadError> {
    let tolerance = |direction: &str| {
        let own = field::get(spec, &["behavior", direction, "tolerance"]);
        own.and_then(|own| Quantity::from_value(own).ok()).map_or(TOLERANCE, Quantity::nano)
    };
    let tolerance = Tolerance { up: tolerance("scaleUp"), down: tolerance("scaleDown") };

    let mut all = Recommendation::default();
    let mut is_waiting = false;
    let metrics = typed::AutoscalerSpec(spec).metrics();
    for metric in metrics.iter().take(METRICS_MAX) {
        let evaluated = match typed::MetricSpec(metric).r#type() {
            "Resource" | "ContainerResource" => Some(evaluate_resource(subject, metric, tolerance, context)?),
            _ => ask_adapter(subject, metric, tolerance)?,
        };
        let Some(evaluated) = evaluated else {
            is_waiting = true;
            continue;
        };
        match evaluated {
            Ok((replicas, name, status)) => {
                all.statuses.push(status);
                if all.highest.as_ref().is_none_or(|(highest, _)| replicas > *highest) {
                    all.highest = Some((replicas, name));
                }
            }
            Err(failure) => {
                all.statuses.push(json!({"type": ""}));
                all.failures.push(failure);
            }
        }
    }

    if metrics.len() > METRICS_MAX {
        let message = format!("only the first {METRICS_MAX} metrics are evaluated; remove the others");
        all.failures.push(Failure { reason: "TooManyMetrics", message, value: "a further".to_owned() });
    }

    Ok((!is_waiting).then_some(all))
}

/// The proposed replicas, the name by which the autoscaler's conditions refer to the metric, and its entry in
/// `status.currentMetrics`.
type Evaluated = Result<(i64, String, Value), Failure>;

/// Evaluates a metric of the type `Resource` or `ContainerResource`.
fn evaluate_resource(
    subject: &Subject<'_, '_>,
    metric: &Value,
    tolerance: Tolerance,
    context: &ReconcileContext,
) -> Result<Evaluated, LoadError> {
    let (kind, field, reason) = match typed::MetricSpec(metric).r#type() {
        "Resource" => ("resource", "resource", "FailedGetResourceMetric"),
        _ => ("container resource", "containerResource", "FailedGetContainerResourceMetric"),
    };

    let source = &metric[field];
    let resource = typed::ContainerResourceMetricSource(source).name();
    let container = typed::ContainerResourceMetricSource(source).container();
    let average = typed::ContainerResourceMetricSource(source)
        .target_average_value()
        .and_then(|value| Quantity::from_value(value).ok());
    let target = match (average, typed::ContainerResourceMetricSource(source).target_average_utilization()) {
        (Some(average), _) => Target::Average(i128::from(average.milli_value())),
        (None, percent) => Target::Utilization(percent.unwrap_or_default()),
    };

    let failed = |error: String| Failure {
        reason,
        message: format!("failed to get {resource} utilization: {error}"),
        value: format!("{resource} {kind}"),
    };

    let pods = match measure(subject, resource, container, target, context)? {
        Ok(pods) => pods,
        Err(error) => return Ok(Err(failed(error))),
    };
    let Proposal { replicas, utilization, average } = match propose(&pods, subject.replicas, target, tolerance) {
        Ok(proposal) => proposal,
        Err(error) => return Ok(Err(failed(error))),
    };

    let mut current = json!({"name": resource, "current": {"averageValue": format_usage(resource, average)}});
    let mut name = format!("{resource} {kind}");
    if let Some(percent) = utilization {
        field::set(&mut current, &["current", "averageUtilization"], percent);
        name.push_str(" utilization (percentage of request)");
    }
    if let Some(container) = container {
        field::set(&mut current, &["container"], container);
    }

    let status = json!({"type": typed::MetricSpec(metric).type_json(), (field): current});
    Ok(Ok((replicas, name, status)))
}

/// Formats an amount in thousandths. Whole bytes of memory get a binary suffix, such as `Mi`.
fn format_usage(resource: &str, milli: i128) -> String {
    let milli = clamp_to_i64(milli);
    if resource == "memory" && milli % 1_000 == 0 {
        return Quantity::whole(milli / 1_000, Format::BinarySi).to_string();
    }
    Quantity::milli(milli).to_string()
}

/// Evaluates a metric that an adapter serves. Returns `None` until the adapter has answered.
fn ask_adapter(
    subject: &Subject<'_, '_>,
    metric: &Value,
    tolerance: Tolerance,
) -> Result<Option<Evaluated>, LoadError> {
    let kind = typed::MetricSpec(metric).r#type();
    let field = kind.to_lowercase();
    let source = &metric[&field];
    let adapted = Adapted { subject, source, tolerance };

    let (reason, proposed) = match kind {
        "Pods" => ("FailedGetPodsMetric", adapted.pods()),
        "Object" => ("FailedGetObjectMetric", adapted.object()),
        "External" => ("FailedGetExternalMetric", adapted.external()),
        _ => ("InvalidMetricSourceType", Err(format!("unknown metric source type {kind:?}").into())),
    };

    match proposed {
        Ok((replicas, name, current)) => {
            let mut status = json!({"metric": source["metric"], "current": current});
            let described = if kind == "Object" { source.get("describedObject").cloned() } else { None };
            field::set_or_remove(&mut status, &["describedObject"], described);
            Ok(Some(Ok((replicas, name, json!({"type": kind, (field): status})))))
        }
        Err(Unknown::Failed(message)) => {
            let name = typed::ObjectMetricSource(source).metric_name();
            let value = if kind == "External" { format!("{name} external") } else { field };
            Ok(Some(Err(Failure { reason, message, value })))
        }
        Err(Unknown::Waiting) => Ok(None),
        Err(Unknown::Load(error)) => Err(error),
    }
}

/// Returns the usage and the request of a resource for each Pod of the target. The inner error is a message for the
/// user.
fn measure(
    subject: &Subject<'_, '_>,
    resource: &str,
    container: Option<&str>,
    target: Target,
    context: &ReconcileContext,
) -> Result<Result<Vec<Measurement>, String>, LoadError> {
    let Subject { view, namespace, selector, .. } = subject;
    let mut pods = Vec::new();
    let mut has_values = false;
    for pod in view.cluster.pods_matching(namespace, selector) {
        let (Some(facts), Some(loaded)) = (pod.pod(), view.load_as::<kind::Pod>(&pod.key)?) else { continue };
        let usage = view.heartbeats.usage_of_pod(view.cluster.id(), &facts.node, &pod.uid, context.cluster_ms);
        let used = usage.as_ref().and_then(|usage| used(usage, resource, container));
        has_values |= used.is_some();

        let state = match (loaded.fields().status_phase(), used, &usage) {
            _ if pod.deletion.is_some() => PodState::Gone,
            ("Failed", ..) => PodState::Gone,
            ("Pending" | "", ..) => PodState::Unready,
            (_, Some(_), Some(usage)) if resource == "cpu" && is_starting(loaded.fields(), usage, context.now) => {
                PodState::Unready
            }
            (_, Some(used), _) => PodState::Ready(used),
            _ => PodState::Missing,
        };

        let request = match (target, request(&loaded.value, resource, container)) {
            (_, Ok(request)) => request,
            (Target::Average(_), Err(_)) => 0,
            (Target::Utilization(_), Err(error)) => return Ok(Err(error)),
        };
        pods.push(Measurement { state, request });
    }

    if !has_values {
        let error =
            format!("unable to get metrics for resource {resource}: no metrics returned from resource metrics API");
        return Ok(Err(error));
    }
    Ok(Ok(pods))
}

/// Returns the usage of one container or of all, in thousandths.
fn used(usage: &Measured<PodUsage>, resource: &str, container: Option<&str>) -> Option<i128> {
    let containers = usage.usage.containers.iter().filter(|own| container.is_none_or(|name| own.name == name));
    let amounts = containers.map(|own| match resource {
        "cpu" => Some(i128::from(own.cpu_nano).saturating_add(999_999) / 1_000_000),
        "memory" => Some(i128::from(own.memory_kib) * 1024 * 1000),
        _ => None,
    });
    amounts.collect::<Option<Vec<_>>>().filter(|amounts| !amounts.is_empty()).map(|amounts| amounts.iter().sum())
}

/// Returns the request of a Pod, or of `only` one of its containers, in thousandths. Without requests at the Pod level,
/// only containers and sidecars count, and each of them needs a request of its own.
fn request(pod: &Value, resource: &str, only: Option<&str>) -> Result<i128, String> {
    let spec = &pod["spec"];
    let pod = typed::Metadata(pod).name();
    let milli = |amounts: Amounts| amounts.get(resource).map(|amount| i128::from(amount.milli_value()));

    if only.is_none() && !List::Requests.at_pod_level(spec).is_empty() {
        let missing = || format!("missing pod-level request for {resource} in Pod {pod}");
        return milli(List::Requests.with_overhead(spec)).ok_or_else(missing);
    }

    let is_sidecar = |container: &&Value| typed::Container(container).restart_policy() == Some("Always");
    let sidecars = typed::PodSpec(spec).init_containers().iter().filter(is_sidecar);
    let mut sum = 0;
    for container in typed::PodSpec(spec).containers().iter().chain(sidecars) {
        let name = typed::Container(container).name();
        if only.is_none_or(|only| only == name) {
            let missing = || format!("missing request for {resource} in container {name} of Pod {pod}");
            sum += milli(List::Requests.of(container)).ok_or_else(missing)?;
        }
    }

    Ok(sum)
}

/// Whether a Pod is still starting, so that its CPU usage says nothing about its load.
fn is_starting(pod: typed::Pod<'_>, usage: &Measured<PodUsage>, now: Timestamp) -> bool {
    let time = |text: Option<&str>| text.and_then(Timestamp::parse);
    let started = time(pod.status_start_time());
    let (Some(started), Some(ready)) = (started, condition::get(pod.json(), "Ready")) else { return true };
    let since = time(typed::Condition(ready).last_transition_time()).unwrap_or_default();
    let is_unready = typed::Condition(ready).status() == Some("False");

    if started.plus_secs(CPU_INITIALIZATION_SECS) > now {
        return is_unready || usage.at_ms < since.0.saturating_add(usage.window_ms);
    }
    is_unready && started.plus_secs(INITIAL_READINESS_SECS) > since
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_shown_with_binary_suffixes() {
        assert_eq!(format_usage("memory", (96 << 20) * 1_000), "96Mi");
        assert_eq!(format_usage("memory", 1_536_000), "1536");
        assert_eq!(format_usage("memory", 1_365_333), "1365333m");
        assert_eq!(format_usage("cpu", 1_024_000), "1024");
    }

    /// Requests of the Pod level replace those of the containers, unless the metric is that of one container.
    #[test]
    fn requests_of_pods() {
        let main = json!({"name": "main", "resources": {"requests": {"cpu": "1"}}});
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [main, {"name": "bare"}]}});
        assert_eq!(request(&pod, "cpu", None), Err("missing request for cpu in container bare of Pod p".into()));

        pod["spec"]["resources"] = json!({"requests": {"cpu": "2"}});
        assert_eq!(request(&pod, "cpu", None), Ok(2_000));
        assert_eq!(request(&pod, "cpu", Some("main")), Ok(1_000));
        assert_eq!(request(&pod, "memory", None), Err("missing pod-level request for memory in Pod p".into()));
    }
}

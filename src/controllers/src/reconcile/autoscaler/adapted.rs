//! Evaluates an autoscaler's metrics of the types `Pods`, `Object` and `External`. Their values come from *adapters*,
//! which are aggregated API servers.

use std::collections::HashMap;

use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::split_api_version;
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::quantity::Quantity;
use serde_json::{Value, json};

use super::metrics::Subject;
use super::proposal::{Measurement, PodState, Target, Tolerance, clamp_to_i64, propose, propose_for_total};
use crate::typed::{self, kind};
use crate::view::LoadError;

const CUSTOM: &str = "custom.metrics.k8s.io";
const EXTERNAL: &str = "external.metrics.k8s.io";

/// Why a metric proposes no number of replicas.
pub(super) enum Unknown {
    /// The adapter has not answered yet.
    Waiting,
    Failed(String),
    Load(LoadError),
}

impl From<String> for Unknown {
    fn from(message: String) -> Self {
        Self::Failed(message)
    }
}

/// The proposed replicas, the name by which the autoscaler's conditions refer to the metric, and the field `current` of
/// the metric's entry in `status.currentMetrics`.
type Proposed = Result<(i64, String, Value), Unknown>;

/// One metric of an autoscaler.
pub(super) struct Adapted<'a, 'v> {
    pub(super) subject: &'a Subject<'a, 'v>,
    /// The metric's field `pods`, `object` or `external`.
    pub(super) source: &'a Value,
    pub(super) tolerance: Tolerance,
}

impl Adapted<'_, '_> {
    /// Evaluates a metric that has one value for each Pod.
    pub(super) fn pods(&self) -> Proposed {
        let Subject { view, namespace, selector, replicas, .. } = self.subject;
        let name = self.name();
        let failed = |why: String| format!("unable to get metric {name}: {why}");

        let query = [("labelSelector", selector.to_string()), ("metricLabelSelector", self.selector()?)];
        let values = self.read(CUSTOM, &["pods", "*", name], &query, failed)?;
        let values: HashMap<String, i128> = values.into_iter().collect();

        let mut pods = Vec::new();
        for pod in view.cluster.pods_matching(namespace, selector) {
            let Some(loaded) = view.load_as::<kind::Pod>(&pod.key).map_err(Unknown::Load)? else { continue };
            let state = match (loaded.fields().status_phase(), values.get(pod.key.parts().name)) {
                _ if pod.deletion.is_some() => PodState::Gone,
                ("Failed", _) => PodState::Gone,
                ("Pending" | "", _) => PodState::Unready,
                (_, Some(value)) => PodState::Ready(*value),
                (_, None) => PodState::Missing,
            };
            pods.push(Measurement { state, request: 0 });
        }

        let target = self.target("averageValue").ok_or_else(|| "no average value target was set".to_owned())?;
        let proposal = propose(&pods, *replicas, Target::Average(target), self.tolerance)?;
        Ok((proposal.replicas, format!("pods metric {name}"), json!({"averageValue": quantity(proposal.average)})))
    }

    /// Evaluates a metric of one object, such as an Ingress.
    pub(super) fn object(&self) -> Proposed {
        let Subject { view, namespace, .. } = self.subject;
        let name = self.name();
        let kind = typed::ObjectMetricSource(self.source).described_object_kind();
        let object = typed::ObjectMetricSource(self.source).described_object_name();
        let (group, _) = split_api_version(typed::ObjectMetricSource(self.source).described_object_api_version());
        let failed = |why: String| format!("unable to get metric {name}: {kind} on {namespace} {object}/{why}");

        let built_in = registry().kinds().iter().find(|known| known.group == group && known.kind == kind);
        let plural = built_in.map(|known| known.plural.to_string()).or_else(|| {
            let (_, custom) =
                view.cluster.definitions().find(|(_, own)| own.group == group && own.accepted.kind == kind)?;
            Some(custom.accepted.plural.clone())
        });
        let plural = plural.ok_or_else(|| failed(format!("no matches for kind {kind:?} in group {group:?}")))?;
        let resource = if group.is_empty() { plural } else { format!("{plural}.{group}") };

        // A metric of a Namespace is always read for the autoscaler's own namespace, whichever one the spec names.
        let path = if resource == "namespaces" { vec!["metrics", name] } else { vec![resource.as_str(), object, name] };
        let values = self.read(CUSTOM, &path, &[("metricLabelSelector", self.selector()?)], failed)?;
        let [(_, value)] = values[..] else {
            return Err(
                failed(format!("the custom metrics API returned {} values instead of one", values.len())).into()
            );
        };

        let (replicas, current) = self.evaluate_total(value)?;
        Ok((replicas, format!("{kind} metric {name}"), current))
    }

    /// Evaluates a metric from outside the cluster, whose values are added up.
    pub(super) fn external(&self) -> Proposed {
        let name = self.name();
        let selector = self.selector()?;
        let shown = if selector.is_empty() { "nil" } else { selector.as_str() };
        let failed =
            |why: String| format!("unable to get external metric {}/{name}/{shown}: {why}", self.subject.namespace);

        // Convert the metric's name to lower case: it takes the place of a resource name in the URL path, and adapters
        // expect those in lower case.
        let values = self.read(EXTERNAL, &[&name.to_lowercase()], &[("labelSelector", selector.clone())], failed)?;
        let (replicas, current) = self.evaluate_total(values.iter().map(|(_, value)| value).sum())?;
        Ok((replicas, format!("external metric {name}({shown})"), current))
    }

    fn name(&self) -> &str {
        typed::ObjectMetricSource(self.source).metric_name()
    }

    /// Returns the selector of the metric's own labels, which is empty if there is none.
    fn selector(&self) -> Result<String, String> {
        let Some(selector) = typed::ObjectMetricSource(self.source).metric_selector() else { return Ok(String::new()) };
        LabelSelector::from_object(Some(selector)).map(|parsed| parsed.to_string()).map_err(|error| error.to_string())
    }

    /// Returns a field of the metric's target, in thousandths.
    fn target(&self, field: &str) -> Option<i128> {
        milli(field::get(self.source, &["target", field])?)
    }

    /// Returns the replicas and the status for a metric that is one value for all Pods.
    fn evaluate_total(&self, total: i128) -> Result<(i64, Value), String> {
        let Subject { view, namespace, selector, replicas, observed, .. } = self.subject;
        let is_average = typed::ObjectMetricSource(self.source).target_type() == Some("AverageValue");
        if let Some(target) = self.target("averageValue")
            && (is_average || self.target("value").is_none())
        {
            let count = (*observed).max(1);
            let proposed = propose_for_total(total, target * i128::from(count), count, *observed, self.tolerance);
            let average = (total + i128::from(count) - 1).div_euclid(count.into());
            return Ok((proposed, json!({"averageValue": quantity(average)})));
        }

        let target = self.target("value").ok_or("neither a value target nor an average value target was set")?;
        let pods = view.cluster.pods_matching(namespace, selector);
        if pods.is_empty() && *replicas != 0 && !self.tolerance.permits(total, target) {
            return Err(
                "unable to calculate ready pods: no pods returned by selector while calculating replica count".into()
            );
        }

        let ready = pods.into_iter().filter(|pod| view.is_ready(pod)).count();
        let count = if *replicas == 0 { 1 } else { i64::try_from(ready).unwrap_or(i64::MAX) };
        Ok((propose_for_total(total, target, count, *replicas, self.tolerance), json!({"value": quantity(total)})))
    }

    /// Asks the adapter for the values at a path below the namespace. Returns at least one, each with the name of its
    /// object.
    fn read(
        &self,
        group: &'static str,
        path: &[&str],
        query: &[(&str, String)],
        failed: impl Fn(String) -> String,
    ) -> Result<Vec<(String, i128)>, Unknown> {
        let Subject { view, namespace, times, .. } = *self.subject;
        if let Some(wrong) = path.iter().find(|part| matches!(**part, "" | "." | "..") || part.contains(['/', '%'])) {
            return Err(failed(format!("{wrong:?} cannot be a part of a path")).into());
        }

        let path: Vec<String> = path.iter().map(|part| escape(part)).collect();
        let query = query.iter().filter(|(_, value)| !value.is_empty());
        let query: Vec<String> = query.map(|(name, value)| format!("{name}={}", escape(value))).collect();
        let target = format!("/namespaces/{namespace}/{}?{}", path.join("/"), query.join("&"));
        let target = target.trim_end_matches('?');

        let api = group.split('.').next().unwrap_or_default();
        let answer = match view.scaling.adapters.read(view.cluster.id(), group, target, times) {
            Some(answer) => answer,
            None if self.subject.may_wait => return Err(Unknown::Waiting),
            None if view.scaling.adapters.is_outdated(group, target, times) => {
                let why = format!("the replicas of the target have changed before the {api} metrics API answered");
                return Err(failed(why).into());
            }
            None => return Err(failed(format!("too many requests are waiting for the {api} metrics API")).into()),
        };

        let values = (*answer)
            .as_ref()
            .map_err(|why| failed(format!("unable to fetch metrics from {api} metrics API: {why}")))?;

        if values.is_empty() {
            return Err(failed(format!("no metrics returned from {api} metrics API")).into());
        }
        Ok(values.clone())
    }
}

fn milli(amount: &Value) -> Option<i128> {
    Quantity::from_value(amount).ok().map(|amount| i128::from(amount.milli_value()))
}

fn quantity(milli: i128) -> String {
    Quantity::milli(clamp_to_i64(milli)).to_string()
}

/// Percent-encodes a part of a URL.
fn escape(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.*".contains(&byte);
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

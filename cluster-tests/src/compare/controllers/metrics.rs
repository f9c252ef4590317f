//! Serves the metrics that scenarios give to HorizontalPodAutoscalers in the comparison of quiltd's controllers with
//! those of Kubernetes.
//!
//! Both quiltd and Kubernetes ("upstream") read custom and external metrics from aggregated APIs. Upstream also reads
//! CPU and memory from an aggregated API, whereas quiltd reads them from kubelets. A [`Scene`] holds the state of one
//! run of a scenario, including its current metrics.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Value, json};

use super::manifest::format_now;
use super::plane::ControlPlane;
use super::scene::{Scene, Scenes};
use super::selector::Selector;
use super::server::HOST;
use super::stage::Stage;
use crate::cluster::{elements, text};

/// The groups and versions of the aggregated APIs.
const RESOURCE_API: (&str, &str) = ("metrics.k8s.io", "v1beta1");
const CUSTOM_API: (&str, &str) = ("custom.metrics.k8s.io", "v1beta2");
const EXTERNAL_API: (&str, &str) = ("external.metrics.k8s.io", "v1beta1");

/// CPU usage is an average over this time.
const WINDOW_SECS: u32 = 15;
/// quiltd finds a new kubelet within 15 s, and then reads it every 15 s.
const SCRAPE_LIMIT: Duration = Duration::from_secs(150);

/// A value of a metric, as a scenario gives it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Reading {
    /// `cpu` in cores, `memory` in bytes, or the name of a custom or external metric.
    metric: String,
    value: f64,
    /// Selects the objects that have the value, at the time of the step. Without a selector the metric is an external
    /// one.
    of: Option<Selector>,
    /// The container whose CPU or memory is meant. The default is `main`.
    container: Option<String>,
    /// A custom or external metric is served only to requests with this label selector.
    #[serde(default)]
    selector: String,
}

/// A reading applied to one object, or a reading of an external metric.
#[derive(Debug)]
pub(super) struct Sample {
    reading: Reading,
    /// The metadata of the object, or null for an external metric.
    metadata: Value,
}

/// The CPU and memory that a container uses. A resource without a reading counts as zero.
#[derive(Default)]
struct Usage {
    cores: f64,
    bytes: f64,
}

impl Reading {
    fn is_resource(&self) -> bool {
        matches!(self.metric.as_str(), "cpu" | "memory")
    }

    /// Returns the kind of the measured objects, which is empty for an external metric.
    fn object_kind(&self) -> &str {
        self.of.as_ref().map_or("", |of| &of.kind)
    }

    fn container_name(&self) -> &str {
        self.container.as_deref().unwrap_or("main")
    }
}

impl Sample {
    /// Returns whether the object has the labels of a selector such as `a=b,c=d`.
    fn has_labels(&self, selector: &str) -> bool {
        let mut labels = selector.split(',').filter_map(|label| label.split_once('='));
        labels.all(|(key, value)| self.metadata["labels"][key] == value)
    }

    /// Returns whether the measured object still exists. An external metric is always current.
    fn is_current(&self, scene: &Scene) -> bool {
        let kind = self.reading.object_kind();
        kind.is_empty() || scene.mirror.borrow().get(kind, &text(&self.metadata["uid"])).is_some()
    }
}

/// Registers the comparison's own HTTPS server, at `port`, as the aggregated APIs of metrics that a control plane
/// needs.
pub(super) async fn register(plane: &ControlPlane, port: u16) -> Result<()> {
    let client = &plane.client;
    let service = json!({"metadata": {"name": "metrics"}, "spec": {"type": "ExternalName", "externalName": HOST}});
    client.post("/api/v1/namespaces/default/services", &service).await?.expect(201)?;

    let mut apis = vec![CUSTOM_API, EXTERNAL_API];
    if plane.is_upstream() {
        apis.push(RESOURCE_API);
    }

    for (group, version) in apis {
        let collection = "/apis/apiregistration.k8s.io/v1/apiservices";
        let name = format!("{version}.{group}");
        let api = json!({"metadata": {"name": name}, "spec": {
            "group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 100,
            "service": {"namespace": "default", "name": "metrics", "port": port}, "insecureSkipTLSVerify": true}});
        client.post(collection, &api).await?.expect(201)?;

        let is_available = |api: &Value| api["status"]["conditions"][0]["status"] == "True";
        client.wait_until(&format!("{name} is available"), &format!("{collection}/{name}"), is_available).await?;
    }

    Ok(())
}

/// Replaces the metrics of a run. If CPU or memory is among them, waits until the control plane has measured all Pods
/// over a window that began after the change.
pub(super) async fn measure(stage: &Stage, scene: &Scene, readings: &[Reading]) -> Result<()> {
    scene.samples.replace(take_samples(scene, readings)?);
    if !readings.iter().any(Reading::is_resource) {
        return Ok(());
    }

    let begun = Instant::now();
    let window_end = Timestamp::now() + SignedDuration::from_secs(WINDOW_SECS.into());
    let is_new = |pod: &Value| text(&pod["timestamp"]).parse().is_ok_and(|time: Timestamp| time > window_end);
    loop {
        stage.wait_for_pulses(3).await;
        let list = scene.get("/apis/metrics.k8s.io/v1beta1/namespaces/$NS/pods").await?.expect(200)?;
        let new = elements(&list["items"]).filter(|pod| is_new(pod)).count();
        if new == collect_usage(scene, "").len() {
            return Ok(());
        }
        ensure!(begun.elapsed() < SCRAPE_LIMIT, "the control plane has no new metrics of Pods: {list}");
    }
}

fn take_samples(scene: &Scene, readings: &[Reading]) -> Result<Vec<Sample>> {
    let mirror = scene.mirror.borrow();

    let mut samples = Vec::new();
    for reading in readings {
        let Some(of) = &reading.of else {
            samples.push(Sample { reading: reading.clone(), metadata: Value::Null });
            continue;
        };

        let objects = mirror.select(of);
        ensure!(!objects.is_empty(), "nothing matches `{}`", of.text);
        for object in objects {
            samples.push(Sample { reading: reading.clone(), metadata: object["metadata"].clone() });
        }
    }

    Ok(samples)
}

/// Returns the page `/metrics/resource` of a kubelet that has the Pods of all runs.
///
/// Each container claims to have started `WINDOW_SECS` ago, so that quiltd can compute its CPU usage from this page
/// alone, and needs no earlier one.
pub(super) fn format_usage(scenes: &Scenes) -> String {
    let now = Timestamp::now().as_second();
    let mut page = "node_cpu_usage_seconds_total 0\nnode_memory_working_set_bytes 0\n".to_owned();

    for scene in scenes.list_running() {
        for (pod, containers) in collect_usage(&scene, "") {
            for (container, usage) in containers {
                let labels = format!(r#"{{namespace="{}",pod="{pod}",container="{container}"}}"#, scene.namespace);
                for (metric, value) in [
                    ("cpu_usage_seconds_total", (usage.cores * f64::from(WINDOW_SECS)).to_string()),
                    ("memory_working_set_bytes", usage.bytes.to_string()),
                    ("start_time_seconds", (now - i64::from(WINDOW_SECS)).to_string()),
                ] {
                    let _infallible = writeln!(page, "container_{metric}{labels} {value} {now}000");
                }
            }
        }
    }

    page
}

/// Returns the usage of the Pods with these labels, by the names of the Pods and of their containers.
fn collect_usage(scene: &Scene, labels: &str) -> BTreeMap<String, BTreeMap<String, Usage>> {
    let samples = scene.samples.borrow();
    let is_wanted =
        |sample: &&Sample| sample.reading.is_resource() && sample.is_current(scene) && sample.has_labels(labels);

    let mut pods: BTreeMap<String, BTreeMap<String, Usage>> = BTreeMap::new();
    for Sample { reading, metadata } in samples.iter().filter(is_wanted) {
        let containers = pods.entry(text(&metadata["name"])).or_default();
        let usage = containers.entry(reading.container_name().to_owned()).or_default();
        let amount = if reading.metric == "cpu" { &mut usage.cores } else { &mut usage.bytes };
        *amount = reading.value;
    }

    pods
}

/// Answers a request to one of the aggregated APIs.
pub(super) fn answer_query(scenes: &Scenes, url: &Url) -> (StatusCode, Value) {
    let path = url.path().replace("%2A", "*");
    let parts = Vec::from_iter(path.split('/').skip(1));

    let answer = match parts[..] {
        ["apis", group, version] => Some(
            json!({"apiVersion": "v1", "kind": "APIResourceList", "groupVersion": format!("{group}/{version}"), "resources": []}),
        ),
        ["apis", group, version, "namespaces", namespace, ref below @ ..] => {
            let found = scenes.find(namespace).and_then(|scene| list_values(&scene, (group, version), below, url));
            found.map(|(kind, items)| json!({"apiVersion": format!("{group}/{version}"), "kind": kind, "items": items}))
        }
        _ => None,
    };

    let missing = json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404,
        "message": "the server could not find the metric"});
    answer.map_or((StatusCode::NOT_FOUND, missing), |answer| (StatusCode::OK, answer))
}

/// Returns the kind and the items of the list at a path below a namespace, or `None` if there is no such metric.
fn list_values(scene: &Scene, api: (&str, &str), path: &[&str], url: &Url) -> Option<(&'static str, Vec<Value>)> {
    let read_parameter = |name: &str| url.query_pairs().find(|(key, _)| key == name).unwrap_or_default().1;
    let labels = read_parameter("labelSelector");

    // The path of a custom metric names the resource with its group, as in `deployments.apps`.
    let (resource, name, metric) = match (api, path) {
        (RESOURCE_API, ["pods"]) => return Some(("PodMetricsList", list_pod_metrics(scene, &labels))),
        (EXTERNAL_API, [metric]) => ("", "", *metric),
        (CUSTOM_API, ["metrics", metric]) => ("namespaces", "$NS", *metric),
        (CUSTOM_API, [resource, name, metric]) => (resource.split('.').next()?, *name, *metric),
        _ => return None,
    };
    let (kind, labels, metric_labels) = match api {
        EXTERNAL_API => ("ExternalMetricValueList", "".into(), labels),
        _ => ("MetricValueList", labels, read_parameter("metricLabelSelector")),
    };

    let mut items = Vec::new();
    for sample in scene.samples.borrow().iter() {
        let Sample { reading, metadata } = sample;
        let own_name = text(&metadata["name"]);
        let is_metric = reading.metric == metric && reading.selector == metric_labels;
        let is_kind =
            resource.starts_with(&reading.object_kind().to_lowercase()) && reading.of.is_some() == (api == CUSTOM_API);
        let is_object = (name == "*" || name == own_name) && sample.has_labels(&labels) && sample.is_current(scene);

        if is_metric && is_kind && is_object {
            // The item has the fields of both a custom and an external metric's value.
            items.push(
                json!({"describedObject": {"kind": reading.object_kind(), "name": own_name}, "metric": {"name": metric},
                "metricName": metric, "timestamp": format_now(), "value": format_quantity(reading.value)}),
            );
        }
    }

    (!items.is_empty()).then_some((kind, items))
}

fn list_pod_metrics(scene: &Scene, labels: &str) -> Vec<Value> {
    let describe = |(name, usage): (String, Usage)| json!({"name": name, "usage": {"cpu": format_quantity(usage.cores), "memory": format_quantity(usage.bytes)}});

    let mut items = Vec::new();
    for (pod, containers) in collect_usage(scene, labels) {
        items.push(json!({"metadata": {"name": pod, "namespace": scene.namespace}, "timestamp": format_now(),
            "window": format!("{WINDOW_SECS}s"), "containers": Value::from_iter(containers.into_iter().map(describe))}));
    }

    items
}

fn format_quantity(value: f64) -> String {
    format!("{:.0}m", value * 1e3)
}

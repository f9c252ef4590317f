//! Serves the group `metrics.k8s.io`: the CPU and memory usage of nodes and Pods, in the format of metrics-server. The
//! leader keeps the values in memory, and every replica asks it for them. Names and labels come from the stored Node or
//! Pod.

use axum::body::Body;
use http::{Response, StatusCode};
use quilt_objects::kinds::Kind;
use quilt_proto::usage::{Measured, PodOnNode, UsageReply, UsageRequest};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::AskError;
use quilt_values::duration;
use quilt_values::status::{Resource, Status};
use quilt_values::timestamp::Timestamp;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::http::negotiate::{Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::{ListOptions, ReadAt};
use crate::kubernetes::render::{Renderer, include, respond, respond_value};
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::selection::Selection;
use crate::store::leader::{leader_failed, request_leader};
use crate::store::{NODES, PAGE, PODS, ResourceKind, corrupt};

const GROUP: &str = "metrics.k8s.io";
/// The most Nodes or Pods in one request to the leader.
const ASKED_MAX: usize = 5_000;

/// Whether this module serves the kind. Its objects are not stored.
pub(crate) fn is_metrics(kind: &Kind) -> bool {
    kind.group == GROUP
}

/// The fields of a measured Node or Pod that its metrics need.
#[derive(Debug, Deserialize)]
struct Subject {
    metadata: Metadata,
    #[serde(default)]
    spec: Spec,
}

#[derive(Debug, Deserialize)]
struct Metadata {
    name: String,
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    uid: String,
    #[serde(default)]
    labels: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    node_name: String,
}

impl Subject {
    fn read(key: &Key, record: &Record) -> Result<Self, Problem> {
        Ok(serde_json::from_slice(&record.value).map_err(|error| corrupt(key, &error))?)
    }
}

pub(crate) async fn get(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let renderer = Renderer::new(request, form, include(request.query.get("includeObject"))?);

    let view = request.view(ReadAt::Latest).await?;
    let key = measured_kind(&request.kind).key(request.cluster.id.as_str(), &request.namespace, &request.name);
    let subject = match key {
        Some(key) => view.get(&key)?.map(|record| Subject::read(&key, &record)).transpose()?,
        None => None,
    };

    let subjects: Vec<Subject> = subject.into_iter().collect();
    let found = fetch_metrics(request, &subjects).await?.pop().ok_or_else(|| not_found(request))?;
    respond_value(StatusCode::OK, form.encoding, &renderer.value(&found))
}

pub(crate) async fn list(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let form = accept(&request.headers, Shapes::All)?;
    let renderer = Renderer::new(request, form, include(request.query.get("includeObject"))?);
    let selection = Selection::parse(&request.kind, &ListOptions::for_list(&request.query)?)?;

    let view = request.view(ReadAt::Latest).await?;
    let cluster = request.cluster.id.as_str();
    let ResourceKind { group, resource, .. } = measured_kind(&request.kind);
    let prefix = if request.namespace.is_empty() {
        KeyPrefix::resource(cluster, group, resource)
    } else {
        KeyPrefix::namespace(cluster, group, resource, &request.namespace)
    };
    let prefix = prefix.map_err(|error| Problem::bad_request(error.to_string()))?;

    let mut candidates = selection.candidates(request, view, prefix);
    let mut subjects = Vec::new();
    let mut after = None;
    loop {
        let page = candidates.page(after.as_ref(), PAGE).await?;
        for (key, record) in &page.records {
            if selection.matches(key, record)? {
                subjects.push(Subject::read(key, record)?);
            }
        }
        match page.records.last() {
            Some((key, _)) if page.more => after = Some(key.clone()),
            _ => break,
        }
        // Yield, so that a long list does not hold up the other requests on this thread.
        tokio::task::yield_now().await;
    }

    respond(StatusCode::OK, form.encoding, renderer.list_of(fetch_metrics(request, &subjects).await?))
}

/// Returns the kind of the objects that a kind of metrics is about.
fn measured_kind(kind: &Kind) -> ResourceKind {
    if kind.is_namespaced() { PODS } else { NODES }
}

/// Returns a 404 that names the object as metrics-server does.
fn not_found(request: &KubeRequest) -> Problem {
    let kind = &request.kind;
    let namespace = &request.namespace;
    let name = &request.name;
    let (plural, name) = if kind.is_namespaced() {
        ("podmetrics", format!("{namespace}/{name}"))
    } else {
        ("nodemetrics", name.clone())
    };
    Status::not_found(Resource { group: GROUP, plural, kind: &kind.kind }, &name).into()
}

/// Returns the metrics of those Nodes or Pods in `subjects` for which the leader has values.
async fn fetch_metrics(request: &KubeRequest, subjects: &[Subject]) -> Result<Vec<Value>, Problem> {
    let now = Timestamp(request.api.replica.wall_ms()).rfc3339();
    let mut found = Vec::new();
    let mut rest = subjects;

    while !rest.is_empty() {
        let asked = rest.get(..ASKED_MAX).unwrap_or(rest);
        let reply = ask_leader(request, asked).await?;
        let answered = if request.kind.is_namespaced() {
            let pods = asked.iter().zip(&reply.pods);
            found.extend(pods.filter_map(|(pod, measured)| {
                let measured = measured.as_ref()?;
                let containers = measured.usage.containers.iter().map(|container| {
                json!({"name": container.name, "usage": amounts(container.cpu_nano, container.memory_kib)})
                });
                let containers = containers.collect::<Vec<_>>();
                Some(render_metrics(request, pod, &now, measured, "containers", &containers.into()))
            }));
            reply.pods.len()
        } else {
            let nodes = asked.iter().zip(&reply.nodes);
            found.extend(nodes.filter_map(|(node, measured)| {
                let measured = measured.as_ref()?;
                let amounts = amounts(measured.usage.cpu_nano, measured.usage.memory_kib);
                Some(render_metrics(request, node, &now, measured, "usage", &amounts))
            }));
            reply.nodes.len()
        };

        // Continue with the subjects that the reply did not cover. Stop if it covered none, because a leader that runs
        // an earlier release of quiltd does not know this request, which `ask_leader` turns into an empty reply.
        rest = if answered == 0 { &[] } else { rest.get(answered..).unwrap_or_default() };
    }

    Ok(found)
}

async fn ask_leader(request: &KubeRequest, subjects: &[Subject]) -> Result<UsageReply, Problem> {
    let mut question = UsageRequest { cluster: request.cluster.id.as_str().to_owned(), ..UsageRequest::default() };
    if request.kind.is_namespaced() {
        let pod = |pod: &Subject| PodOnNode { node: pod.spec.node_name.clone(), uid: pod.metadata.uid.clone() };
        question.pods = subjects.iter().map(pod).collect();
    } else {
        question.nodes = subjects.iter().map(|node| node.metadata.name.clone()).collect();
    }

    match request_leader(&request.api.replica, &question, request.deadline).await {
        Err(AskError::Unknown(_)) => Ok(UsageReply::default()),
        answer => answer.map_err(leader_failed),
    }
}

/// Builds a NodeMetrics or PodMetrics with the times of `measured`, and with `values` in its member `field`.
fn render_metrics<T>(
    request: &KubeRequest,
    subject: &Subject,
    now: &str,
    measured: &Measured<T>,
    field: &str,
    values: &Value,
) -> Value {
    let Measured { at_ms, window_ms, .. } = *measured;
    let Metadata { name, namespace, labels, .. } = &subject.metadata;

    let mut metadata = json!({"name": name, "creationTimestamp": now});
    if let Some(map) = metadata.as_object_mut() {
        if !namespace.is_empty() {
            map.insert("namespace".to_owned(), json!(namespace));
        }
        if !labels.is_empty() {
            map.insert("labels".to_owned(), json!(labels));
        }
    }

    let window = duration::format(i64::try_from(window_ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX));
    json!({
        "kind": &*request.kind.kind, "apiVersion": request.kind.api_version(), "metadata": metadata,
        "timestamp": Timestamp(at_ms).rfc3339(), "window": window, (field): values,
    })
}

fn amounts(cpu_nano: u64, memory_kib: u64) -> Value {
    json!({"cpu": format!("{cpu_nano}n"), "memory": format!("{memory_kib}Ki")})
}

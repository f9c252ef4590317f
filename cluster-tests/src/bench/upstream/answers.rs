//! Sends the requests of the comparison with upstream Kubernetes, and decodes their answers. JSON and protobuf fill the
//! same types, so that their cost for a client can be compared. The types leave out times, quantities, sources of
//! volumes and sets of managed fields.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use reqwest::Method;
use serde::Deserialize;
use serde_json::Value;

use super::manifests::node_name;
use crate::client::Client;
use crate::wait::LIMIT;

pub(super) const JSON: &str = "application/json";
/// The `Accept` header of client-go. The server chooses between the two types.
pub(super) const PROTOBUF_FIRST: &str = "application/vnd.kubernetes.protobuf,application/json";
pub(super) const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

pub(super) const APPLY: &str = "application/apply-patch+yaml";
pub(super) const MERGE: &str = "application/merge-patch+json";
pub(super) const STRATEGIC: &str = "application/strategic-merge-patch+json";

/// Which Pods a list or a watch asks for.
pub(super) enum Selector {
    /// The Pods whose label `group` has this value.
    Group(String),
    /// The Pods whose label `group` has this value, and that have a node.
    Bound(String),
    /// The Pods on this node.
    Node(String),
}

impl Selector {
    pub(super) fn node(number: usize) -> Self {
        Self::Node(node_name(number))
    }

    pub(super) fn query(&self) -> String {
        match self {
            Self::Group(group) => format!("labelSelector=group%3D{group}"),
            Self::Bound(group) => format!("labelSelector=group%3D{group}&fieldSelector=spec.nodeName!%3D"),
            Self::Node(node) => format!("fieldSelector=spec.nodeName%3D{node}"),
        }
    }

    pub(super) fn selects(&self, pod: &Pod) -> bool {
        let group = pod.metadata.labels.get("group");
        let node = pod.spec.as_ref().map(|spec| &spec.node_name);
        match self {
            Self::Group(wanted) => group == Some(wanted),
            Self::Bound(wanted) => group == Some(wanted) && node.is_some_and(|node| !node.is_empty()),
            Self::Node(wanted) => node == Some(wanted),
        }
    }
}

async fn fetch(client: &Client, path: &str, accept: &str) -> Result<Bytes> {
    let response = client.request(Method::GET, path).header("accept", accept).timeout(LIMIT).send().await?;
    let status = response.status();
    let body = response.bytes().await?;
    ensure!(status.is_success(), "{path}: {status}: {}", String::from_utf8_lossy(&body));
    Ok(body)
}

pub(super) async fn get_pod(client: &Client, path: &str) -> Result<Pod> {
    Ok(serde_json::from_slice(&fetch(client, path, JSON).await?)?)
}

pub(super) async fn list_pods(client: &Client, path: &str, accept: &str) -> Result<Vec<Pod>> {
    let body = fetch(client, path, accept).await?;
    let list: PodList = if body.starts_with(b"k8s\0") {
        PodList::decode(Envelope::decode(body.slice(4..))?.raw)?
    } else {
        serde_json::from_slice(&body)?
    };
    Ok(list.items)
}

pub(super) async fn list_rows(client: &Client, path: &str) -> Result<Vec<TableRow>> {
    Ok(serde_json::from_slice::<Table>(&fetch(client, path, TABLE).await?)?.rows)
}

pub(super) async fn create(client: &Client, path: &str, object: &Value) -> Result<()> {
    let created = client.post(path, object).await?.expect(201)?;
    let metadata = &created["metadata"];
    ensure!(metadata["name"] == object["metadata"]["name"] && metadata["uid"].is_string(), "not created: {created}");
    Ok(())
}

/// Sends a patch, and returns the answer, which must have the patch's value at the JSON pointer `pointer`.
pub(super) async fn patch(client: &Client, path: &str, media: &str, change: &Value, pointer: &str) -> Result<Value> {
    let request = client.request(Method::PATCH, path).header("content-type", media).body(change.to_string());
    let reply = client.send(request).await?;

    let wanted = change.pointer(pointer).context("the patch has nothing to check")?;
    let is_patched = reply.status.is_success() && reply.body.pointer(pointer) == Some(wanted);
    ensure!(is_patched, "{path} is not patched: {}: {}", reply.status, reply.body);
    Ok(reply.body)
}

#[derive(Deserialize)]
struct Table {
    rows: Vec<TableRow>,
}

#[derive(Debug, Deserialize)]
pub(super) struct TableRow {
    pub(super) cells: Vec<Value>,
    pub(super) object: Pod,
}

/// The wrapper `runtime.Unknown` around every protobuf response of Kubernetes.
#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(Message, Deserialize)]
struct PodList {
    #[prost(message, repeated, tag = "2")]
    items: Vec<Pod>,
}

#[derive(Message, Deserialize)]
pub(super) struct Pod {
    #[prost(message, required, tag = "1")]
    pub(super) metadata: Metadata,
    #[prost(message, optional, tag = "2")]
    pub(super) spec: Option<Spec>,
    #[prost(message, optional, tag = "3")]
    pub(super) status: Option<Status>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(string, tag = "6")]
    pub(super) resource_version: String,
    #[prost(int64, optional, tag = "10")]
    pub(super) deletion_grace_period_seconds: Option<i64>,
    #[prost(btree_map = "string, string", tag = "11")]
    pub(super) labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "17")]
    managed_fields: Vec<Manager>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Manager {
    #[prost(string, tag = "1")]
    manager: String,
    #[prost(string, tag = "2")]
    operation: String,
    #[prost(string, tag = "3")]
    api_version: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    #[prost(message, repeated, tag = "2")]
    containers: Vec<Container>,
    #[prost(string, tag = "3")]
    restart_policy: String,
    #[prost(string, tag = "6")]
    dns_policy: String,
    #[prost(string, tag = "8")]
    service_account_name: String,
    #[prost(string, tag = "10")]
    node_name: String,
    #[prost(string, tag = "19")]
    scheduler_name: String,
    #[prost(message, repeated, tag = "22")]
    tolerations: Vec<Toleration>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    image: String,
    #[prost(string, repeated, tag = "3")]
    command: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    ports: Vec<Port>,
    #[prost(message, repeated, tag = "7")]
    env: Vec<Variable>,
    #[prost(message, repeated, tag = "9")]
    volume_mounts: Vec<Mount>,
    #[prost(string, tag = "13")]
    termination_message_path: String,
    #[prost(string, tag = "14")]
    image_pull_policy: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Port {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int32, tag = "3")]
    container_port: i32,
    #[prost(string, tag = "4")]
    protocol: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Variable {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Mount {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    mount_path: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Toleration {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    operator: String,
    #[prost(string, tag = "4")]
    effect: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Status {
    #[prost(string, tag = "1")]
    pub(super) phase: String,
    #[prost(string, tag = "9")]
    qos_class: String,
}

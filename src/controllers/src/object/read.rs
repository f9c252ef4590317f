//! Reads an [`Object`] from its stored bytes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use quilt_objects::admission::priority::Class;
use quilt_objects::node_rules::{Term, Toleration};
use quilt_objects::place;
use quilt_objects::timestamp::Timestamp;
use quilt_objects::volumes::ephemeral_claim_name;
use quilt_objects::well_known::{self, TAINT_DRAINING, TAINT_NOT_READY, TAINT_OUT_OF_SERVICE, TAINT_UNREACHABLE};
use quilt_proto::{Key, Revision};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::{
    AttachmentFacts, Balancer, Facts, Labels, NodeFacts, NodeNetwork, Object, Owner, Phase, PodFacts, Port, QuotaFacts,
    Ready, ServiceFacts, Taint, VolumeFacts, is_cached_annotation, label_selector, map_selector,
};
use crate::definition::{self, Definition};
use crate::reconcile::{aggregation, load_balancer};

impl Object {
    /// Reads the cached part from stored bytes.
    ///
    /// # Errors
    /// The record is corrupt. That must be reported, never skipped silently.
    pub fn read(key: &Key, revision: Revision, bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let raw: Raw<'_> = serde_json::from_slice(bytes)?;
        let parts = key.parts();
        let generation = raw.metadata.as_ref().and_then(|meta| meta.generation).unwrap_or_default();
        let facts = match (parts.group, parts.resource) {
            ("", "pods") => Facts::Pod(pod_facts(parts.name, &raw)?),
            ("", "nodes") => Facts::Node(node_facts(&raw)?),
            ("", "resourcequotas") => {
                Facts::Quota(Box::new(QuotaFacts { spec: document(raw.spec)?, status: document(raw.status)? }))
            }
            ("scheduling.k8s.io", "priorityclasses") => {
                Facts::Priority(Class { name: parts.name.to_owned(), ..serde_json::from_slice(bytes)? })
            }
            ("", "services") => Facts::Service(service_facts(&raw)?),
            ("", "replicationcontrollers") => Facts::Selects(map_selector(selector(&raw)?.as_ref())),
            ("apps", "replicasets" | "statefulsets" | "daemonsets")
            | ("batch", "jobs")
            | ("policy", "poddisruptionbudgets") => Facts::Selects(label_selector(selector(&raw)?.as_ref())),
            ("", "persistentvolumeclaims") => Facts::Claim {
                volume: spec(&raw)?.volume_name.unwrap_or_default().into(),
                is_bound: status(&raw)?.phase.as_deref() == Some("Bound"),
            },
            ("", "persistentvolumes") => Facts::Volume(Box::new(volume_facts(key, &document(raw.spec)?))),
            ("storage.k8s.io", "volumeattachments") => {
                let spec = document(raw.spec)?;
                Facts::Attachment(Box::new(AttachmentFacts {
                    node: place::text_or_empty(&spec, &["nodeName"]).to_owned(),
                    volume: place::text_or_empty(&spec, &["source", "persistentVolumeName"]).to_owned(),
                    is_attached: place::flag(&document(raw.status)?, &["attached"]),
                }))
            }
            (definition::GROUP, definition::RESOURCE) => {
                Facts::Definition(Box::new(Definition::read(generation, raw.spec, raw.status)?))
            }
            (aggregation::GROUP, aggregation::RESOURCE) => match raw.aggregation_rule {
                Some(rule) => Facts::Gathers(aggregation::selectors(&serde_json::from_str(rule.get())?)),
                None => Facts::Plain,
            },
            _ => Facts::Plain,
        };
        let meta = raw.metadata.unwrap_or_default();
        let annotations =
            meta.annotations.unwrap_or_default().into_iter().filter(|(name, _)| is_cached_annotation(name));
        Ok(Self {
            key: key.clone(),
            revision,
            uid: meta.uid.unwrap_or_default(),
            labels: Arc::new(meta.labels.unwrap_or_default()),
            annotations: annotations.map(|(name, value)| (name.into(), value.into())).collect(),
            owners: meta.owner_references.unwrap_or_default().into_iter().map(Owner::from).collect(),
            finalizers: meta.finalizers.unwrap_or_default().into(),
            deletion: meta.deletion_timestamp.as_deref().and_then(Timestamp::parse),
            created: meta.creation_timestamp.as_deref().and_then(Timestamp::parse).unwrap_or_default(),
            facts,
        })
    }
}

#[derive(Deserialize)]
struct Raw<'a> {
    metadata: Option<RawMeta>,
    #[serde(borrow)]
    spec: Option<&'a RawValue>,
    #[serde(borrow)]
    status: Option<&'a RawValue>,
    #[serde(borrow, rename = "aggregationRule")]
    aggregation_rule: Option<&'a RawValue>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawMeta {
    uid: Option<String>,
    generation: Option<i64>,
    labels: Option<Labels>,
    annotations: Option<BTreeMap<String, String>>,
    owner_references: Option<Vec<RawOwner>>,
    finalizers: Option<Vec<String>>,
    deletion_timestamp: Option<String>,
    creation_timestamp: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawOwner {
    api_version: Option<String>,
    kind: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    controller: Option<bool>,
    block_owner_deletion: Option<bool>,
}

impl From<RawOwner> for Owner {
    fn from(raw: RawOwner) -> Self {
        Self {
            api_version: raw.api_version.unwrap_or_default(),
            kind: raw.kind.unwrap_or_default(),
            name: raw.name.unwrap_or_default(),
            uid: raw.uid.unwrap_or_default(),
            controller: raw.controller.unwrap_or_default(),
            blocks: raw.block_owner_deletion.unwrap_or_default(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawSpec {
    node_name: Option<String>,
    unschedulable: Option<bool>,
    taints: Option<Vec<RawTaint>>,
    selector: Option<Value>,
    tolerations: Option<Vec<Toleration>>,
    affinity: Option<RawAffinity>,
    volumes: Option<Vec<RawVolume>>,
    volume_name: Option<String>,
    r#type: Option<String>,
    load_balancer_class: Option<String>,
    external_traffic_policy: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawVolume {
    name: Option<String>,
    persistent_volume_claim: Option<RawClaim>,
    ephemeral: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawClaim {
    claim_name: Option<Box<str>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawAffinity {
    node_affinity: Option<RawNodeAffinity>,
}

#[derive(Deserialize)]
struct RawNodeAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    required: Option<RawNodeSelector>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawNodeSelector {
    node_selector_terms: Option<Vec<Term>>,
}

impl RawAffinity {
    fn only_node(self) -> Option<Box<str>> {
        match self.node_affinity?.required?.node_selector_terms?.as_slice() {
            [term] => term.only_node().map(Box::from),
            _ => None,
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawTaint {
    key: Option<String>,
    value: Option<String>,
    effect: Option<String>,
    time_added: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawStatus {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    conditions: Option<Vec<RawCondition>>,
    container_statuses: Option<Vec<RawContainer>>,
    init_container_statuses: Option<Vec<RawContainer>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawCondition {
    r#type: Option<String>,
    status: Option<String>,
    reason: Option<String>,
    last_transition_time: Option<String>,
    last_heartbeat_time: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawContainer {
    restart_count: Option<u64>,
    state: Option<RawContainerState>,
}

#[derive(Deserialize)]
struct RawContainerState {
    waiting: Option<RawWaiting>,
    terminated: Option<RawTerminated>,
}

#[derive(Deserialize)]
struct RawWaiting {
    reason: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawTerminated {
    exit_code: Option<i64>,
    finished_at: Option<String>,
}

fn spec(raw: &Raw<'_>) -> Result<RawSpec, serde_json::Error> {
    raw.spec.map_or_else(|| Ok(RawSpec::default()), |spec| serde_json::from_str(spec.get()))
}

fn status(raw: &Raw<'_>) -> Result<RawStatus, serde_json::Error> {
    raw.status.map_or_else(|| Ok(RawStatus::default()), |status| serde_json::from_str(status.get()))
}

fn selector(raw: &Raw<'_>) -> Result<Option<Value>, serde_json::Error> {
    Ok(spec(raw)?.selector)
}

fn document(part: Option<&RawValue>) -> Result<Value, serde_json::Error> {
    part.map_or(Ok(Value::Null), |part| serde_json::from_str(part.get()))
}

fn volume_facts(key: &Key, spec: &Value) -> VolumeFacts {
    let text = |holder: &Value, field: &str| place::text_or_empty(holder, &[field]).to_owned();
    let claim = |claim: &Value| {
        Key::new(key.parts().cluster, "", "persistentvolumeclaims", &text(claim, "namespace"), &text(claim, "name"))
            .ok()
    };
    let is_for_many = |mode: &Value| matches!(mode.as_str(), Some("ReadWriteMany" | "ReadOnlyMany"));
    VolumeFacts {
        claim: place::get(spec, &["claimRef"]).and_then(claim),
        claim_uid: place::text_or_empty(spec, &["claimRef", "uid"]).to_owned(),
        csi: place::get(spec, &["csi"]).map(|csi| (text(csi, "driver"), text(csi, "volumeHandle"))),
        is_shared: place::items(spec, &["accessModes"]).iter().any(is_for_many),
    }
}

fn service_facts(raw: &Raw<'_>) -> Result<ServiceFacts, serde_json::Error> {
    let spec = spec(raw)?;
    let is_ours =
        spec.r#type.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.unwrap_or_default().is_empty();
    let balancer = is_ours.then(|| Balancer {
        is_local: spec.external_traffic_policy.as_deref() == Some("Local"),
        is_managed: raw.status.is_some_and(|status| status.get().contains(load_balancer::CONDITION)),
    });
    Ok(ServiceFacts { selector: map_selector(spec.selector.as_ref()), balancer })
}

/// Few Pods have any, and the containers of the others are not parsed.
fn host_ports(raw: &Raw<'_>) -> Result<Box<[Port]>, serde_json::Error> {
    let Some(spec) = raw.spec.filter(|spec| spec.get().contains("\"hostPort\"")) else { return Ok(Box::default()) };
    let spec: Value = serde_json::from_str(spec.get())?;
    let containers = ["containers", "initContainers"].into_iter().flat_map(|list| place::items(&spec, &[list]));
    let ports = containers.flat_map(|container| place::items(container, &["ports"]));
    Ok(ports.filter_map(|port| Port::read(port, "hostPort")).collect())
}

fn node_network(raw: &Raw<'_>) -> Result<Option<Box<NodeNetwork>>, serde_json::Error> {
    let annotation = raw.metadata.as_ref().and_then(|meta| meta.annotations.as_ref()?.get(well_known::POD_NETWORK));
    let Some(status) = raw.status.filter(|_| annotation.is_some_and(|value| value == "true")) else { return Ok(None) };
    let status: Value = serde_json::from_str(status.get())?;
    let listed = place::items(&status, &["addresses"]);
    let addresses = ["ExternalIP", "InternalIP"]
        .into_iter()
        .flat_map(|kind| listed.iter().filter(move |entry| entry["type"] == kind))
        .filter_map(|entry| place::text(entry, &["address"])?.parse::<Ipv4Addr>().ok());
    let agent_port = place::int(&status, &["daemonEndpoints", "kubeletEndpoint", "Port"]).filter(|port| *port != 0);
    let agent_port = agent_port.and_then(|port| u16::try_from(port).ok());
    Ok(Some(Box::new(NodeNetwork { addresses: addresses.collect(), agent_port })))
}

fn pod_facts(name: &str, raw: &Raw<'_>) -> Result<PodFacts, serde_json::Error> {
    let spec = spec(raw)?;
    let status = status(raw)?;
    let conditions = status.conditions.unwrap_or_default();
    let unschedulable = conditions.iter().any(|condition| {
        condition.r#type.as_deref() == Some("PodScheduled") && condition.reason.as_deref() == Some("Unschedulable")
    });
    let is_true = |condition: &RawCondition| condition.status.as_deref() == Some("True");
    let scheduled =
        conditions.iter().find(|condition| condition.r#type.as_deref() == Some("PodScheduled") && is_true(condition));
    let bound = scheduled.and_then(|condition| condition.last_transition_time.as_deref().and_then(Timestamp::parse));
    let ready = conditions
        .into_iter()
        .find(|condition| condition.r#type.as_deref() == Some("Ready") && condition.status.as_deref() == Some("True"));
    let containers = status.container_statuses.unwrap_or_default();
    let init_containers = status.init_container_statuses.unwrap_or_default();
    let all = || containers.iter().chain(&init_containers);
    let ended_at = |container: &RawContainer| {
        Timestamp::parse(container.state.as_ref()?.terminated.as_ref()?.finished_at.as_deref()?)
    };
    let failing = |container: &RawContainer| {
        container.state.as_ref().is_some_and(|state| {
            let failed = state.terminated.as_ref().is_some_and(|end| end.exit_code.unwrap_or_default() != 0);
            let backs_off = state.waiting.as_ref().is_some_and(|waiting| {
                waiting.reason.as_deref().is_some_and(|reason| well_known::FAILING_REASONS.contains(&reason))
            });
            failed || backs_off
        })
    };
    let tolerations = spec.tolerations.unwrap_or_default();
    let volumes = spec.volumes.unwrap_or_default();
    let ephemeral = volumes.iter().filter(|volume| volume.ephemeral.is_some());
    let ephemeral = ephemeral.map(|volume| ephemeral_claim_name(name, volume.name.as_deref().unwrap_or_default()));
    let mut claims: Vec<Box<str>> = ephemeral.map(Box::from).collect();
    let ephemeral_claims = claims.len();
    claims.extend(volumes.into_iter().filter_map(|volume| volume.persistent_volume_claim?.claim_name));
    let phase = match status.phase.as_deref().unwrap_or_default() {
        "Running" => Phase::Running,
        "Succeeded" => Phase::Succeeded,
        "Failed" => Phase::Failed,
        "Unknown" => Phase::Unknown,
        _ => Phase::Pending,
    };
    Ok(PodFacts {
        bound,
        tolerations: tolerations.into_iter().filter(|toleration| toleration.is_about("NoExecute")).collect(),
        only_node: spec.affinity.filter(|_| spec.node_name.is_none()).and_then(RawAffinity::only_node),
        node: spec.node_name.unwrap_or_default(),
        phase,
        ended: if phase >= Phase::Succeeded { all().filter_map(ended_at).max() } else { None },
        ready_since: ready
            .map(|ready| ready.last_transition_time.as_deref().and_then(Timestamp::parse).unwrap_or_default()),
        ip: status.pod_ip.unwrap_or_default(),
        restarts: all().map(|container| container.restart_count.unwrap_or_default()).sum(),
        failing: containers.iter().any(failing),
        unschedulable,
        claims: claims.into(),
        ephemeral_claims,
        generation: raw.metadata.as_ref().and_then(|meta| meta.generation).unwrap_or_default(),
        host_ports: host_ports(raw)?,
    })
}

fn node_facts(raw: &Raw<'_>) -> Result<NodeFacts, serde_json::Error> {
    let spec = spec(raw)?;
    let status = status(raw)?;
    let conditions = status.conditions.unwrap_or_default();
    let ready = conditions.iter().find(|condition| condition.r#type.as_deref() == Some("Ready"));
    let taints = spec.taints.unwrap_or_default();
    let unavailable = taints.iter().find(|taint| {
        taint.effect.as_deref() == Some("NoExecute")
            && taint.key.as_deref().is_some_and(|key| key == TAINT_NOT_READY || key == TAINT_UNREACHABLE)
    });
    Ok(NodeFacts {
        ready: ready.map_or(Ready::Unknown, |ready| match ready.status.as_deref() {
            Some("True") => Ready::Yes,
            Some("False") if ready.reason.as_deref() == Some("NodeRegistered") => Ready::Registered,
            Some("False") => Ready::No,
            _ => Ready::Unknown,
        }),
        heartbeat: ready.and_then(|ready| ready.last_heartbeat_time.as_deref().and_then(Timestamp::parse)),
        cordoned: spec.unschedulable.unwrap_or_default(),
        taints: taints
            .iter()
            .map(|taint| Taint {
                key: taint.key.clone().unwrap_or_default(),
                value: taint.value.clone().unwrap_or_default(),
                effect: taint.effect.clone().unwrap_or_default(),
                since: taint.time_added.as_deref().and_then(Timestamp::parse),
            })
            .filter(|taint| ["NoSchedule", "NoExecute"].contains(&taint.effect.as_str()))
            .collect(),
        draining: taints.iter().any(|taint| taint.key.as_deref() == Some(TAINT_DRAINING)),
        out_of_service: taints.iter().any(|taint| taint.key.as_deref() == Some(TAINT_OUT_OF_SERVICE)),
        unavailable_since: unavailable
            .map(|taint| taint.time_added.as_deref().and_then(Timestamp::parse).unwrap_or_default()),
        network: node_network(raw)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The cached fields of a Pod are read from its stored bytes; nulls and unknown fields do no harm.
    #[test]
    fn a_pod_is_read_from_bytes() {
        let key = Key::new("c", "", "pods", "default", "web").expect("valid");
        let bytes = serde_json::to_vec(&json!({
            "metadata": {"name": "web", "uid": "u1", "labels": {"app": "web"}, "annotations": null,
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "rs", "uid": "o1", "controller": true}],
                "deletionTimestamp": "2026-01-08T10:00:00Z"},
            "spec": {"nodeName": "n1", "containers": [{"name": "main"}]},
            "status": {"phase": "Running", "podIP": "10.0.0.1",
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-08T09:00:00Z"}],
                "containerStatuses": [{"restartCount": 2, "state": {"running": {}}}]}
        }))
        .expect("json");
        let object = Object::read(&key, Revision::new(5), &bytes).expect("an object");
        assert_eq!(object.controller().expect("owned").uid, "o1");
        assert_eq!(object.deletion, Some(Timestamp(1_767_866_400_000)));
        let pod = object.pod().expect("a pod");
        assert_eq!((pod.node.as_str(), pod.phase, pod.restarts), ("n1", Phase::Running, 2));
        assert_eq!(pod.ready_since, Some(Timestamp(1_767_862_800_000)));
        assert!(Object::read(&key, Revision::new(5), b"{").is_err(), "a corrupt record is an error");
    }
}

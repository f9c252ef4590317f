//! Reads an [`Object`], the few fields of a Kubernetes object that controllers cache, from the object's stored JSON.

use std::sync::Arc;

use quilt_objects::admission::priority::Class;
use quilt_proto::{Key, Revision};
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::summary::{Meta, RawMeta, Summary};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::{
    AttachmentFacts, Balancer, Facts, NodeFacts, Object, PodFacts, QuotaFacts, ServiceFacts, VolumeFacts,
    label_selector, map_selector,
};
use crate::cache::definition::{self, Definition};
use crate::cache::markers;
use crate::typed;

impl Object {
    /// Reads the cached part from stored bytes.
    ///
    /// # Errors
    /// The record is corrupt. That must be reported, never skipped silently.
    pub fn read(key: &Key, revision: Revision, bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let parts = key.parts();
        match (parts.group, parts.resource) {
            ("", "pods") => {
                let pod = PodFacts::read(key, revision, bytes)?;
                let may_be_disrupted =
                    str::from_utf8(bytes).is_ok_and(|text| text.contains(markers::DISRUPTION_TARGET));
                Ok(Self {
                    facts: Facts::Pod(Arc::clone(&pod)),
                    summary: pod,
                    stored_bytes: bytes.len(),
                    may_be_disrupted,
                })
            }
            ("", "nodes") => {
                let node = NodeFacts::read(key, revision, bytes)?;
                Ok(Self {
                    facts: Facts::Node(Arc::clone(&node)),
                    summary: node,
                    stored_bytes: bytes.len(),
                    may_be_disrupted: false,
                })
            }
            _ => Self::read_unshared(key, revision, bytes),
        }
    }

    /// Reads an object that is neither a Pod nor a Node. Only for those two kinds is the parsed `Summary` shared with
    /// other parts of the process.
    fn read_unshared(key: &Key, revision: Revision, bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let raw: Raw<'_> = serde_json::from_slice(bytes)?;
        let parts = key.parts();
        let generation = raw.metadata.as_ref().and_then(|meta| meta.generation).unwrap_or_default();

        let facts = match (parts.group, parts.resource) {
            ("", "resourcequotas") => {
                Facts::Quota(Box::new(QuotaFacts { spec: document(raw.spec)?, status: document(raw.status)? }))
            }
            ("scheduling.k8s.io", "priorityclasses") => {
                Facts::Priority(Box::new(Class { name: parts.name.to_owned(), ..serde_json::from_slice(bytes)? }))
            }
            ("", "services") => Facts::Service(Box::new(service_facts(&raw, bytes)?)),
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
                let status = document(raw.status)?;
                Facts::Attachment(Box::new(AttachmentFacts {
                    node: typed::VolumeAttachmentSpec(&spec).node_name().to_owned(),
                    volume: typed::VolumeAttachmentSpec(&spec).source_persistent_volume_name().to_owned(),
                    is_attached: typed::VolumeAttachmentStatus(&status).attached(),
                    error: typed::VolumeAttachmentStatus(&status).attach_error_message().to_owned(),
                }))
            }
            (definition::GROUP, definition::RESOURCE) => {
                Facts::Definition(Box::new(Definition::read(generation, raw.spec, raw.status)?))
            }
            (markers::RBAC_GROUP, markers::CLUSTER_ROLES) => match raw.aggregation_rule {
                Some(rule) => Facts::Gathers(read_aggregation_selectors(&serde_json::from_str(rule.get())?)),
                None => Facts::Plain,
            },
            _ => Facts::Plain,
        };

        let summary = Arc::new(Summary::unshared(Meta::new(key, revision, raw.metadata.unwrap_or_default())));
        Ok(Self { summary, facts, stored_bytes: bytes.len(), may_be_disrupted: false })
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
struct RawSpec {
    selector: Option<Value>,
    volume_name: Option<String>,
    r#type: Option<String>,
    load_balancer_class: Option<String>,
    external_traffic_policy: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawStatus {
    phase: Option<String>,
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

/// Reads the selectors of an `aggregationRule`. Invalid ones match nothing.
fn read_aggregation_selectors(rule: &Value) -> Vec<LabelSelector> {
    let selectors = typed::AggregationRule(rule).cluster_role_selectors().iter();
    selectors.filter_map(|selector| LabelSelector::from_object(Some(selector)).ok()).collect()
}

fn volume_facts(key: &Key, spec: &Value) -> VolumeFacts {
    let claim = |claim: &Value| {
        Key::new(
            key.parts().cluster,
            "",
            "persistentvolumeclaims",
            field::text_or_empty(claim, &["namespace"]),
            field::text_or_empty(claim, &["name"]),
        )
        .ok()
    };
    let is_for_many = |mode: &Value| matches!(mode.as_str(), Some("ReadWriteMany" | "ReadOnlyMany"));

    VolumeFacts {
        claim: typed::PersistentVolumeSpec(spec).claim_ref().and_then(claim),
        claim_uid: typed::PersistentVolumeSpec(spec).claim_ref_uid().to_owned(),
        csi: typed::PersistentVolumeSpec(spec).csi().map(|csi| {
            (field::text_or_empty(csi, &["driver"]).to_owned(), field::text_or_empty(csi, &["volumeHandle"]).to_owned())
        }),
        is_shared: typed::PersistentVolumeSpec(spec).access_modes().iter().any(is_for_many),
    }
}

fn service_facts(raw: &Raw<'_>, bytes: &[u8]) -> Result<ServiceFacts, serde_json::Error> {
    let spec = spec(raw)?;
    let is_ours =
        spec.r#type.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.unwrap_or_default().is_empty();
    let balancer = is_ours.then(|| Balancer {
        is_local: spec.external_traffic_policy.as_deref() == Some("Local"),
        is_managed: raw.status.is_some_and(|status| status.get().contains(markers::LOAD_BALANCER_CONDITION)),
    });

    // The parsed metadata lacks the annotation of the topology mode, so the whole Service has to be parsed for it.
    // Search the text first, which avoids that for most Services.
    let may_have_mode = std::str::from_utf8(bytes).is_ok_and(|text| text.contains("service.kubernetes.io/topology-"));
    let has_zone_shares = may_have_mode && markers::requests_zone_hints(&serde_json::from_slice(bytes)?);
    Ok(ServiceFacts { selector: map_selector(spec.selector.as_ref()), balancer, has_zone_shares })
}

#[cfg(test)]
mod tests {
    use quilt_values::timestamp::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::cache::object::Phase;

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
        assert_eq!(pod.node.as_str(), "n1");
        assert_eq!(pod.phase, Phase::Running);
        assert_eq!(pod.restarts, 2);
        assert_eq!(pod.ready_since, Some(Timestamp(1_767_862_800_000)));

        let shared = PodFacts::find(&key, Revision::new(5), &bytes).expect("others find it");
        assert!(Arc::ptr_eq(&shared.spec, &pod.spec));

        assert!(Object::read(&key, Revision::new(5), b"{").is_err(), "a corrupt record is an error");
    }
}

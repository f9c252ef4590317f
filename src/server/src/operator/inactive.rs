//! Counts objects that are stored but have no effect, because this control plane does not implement their kind. Users
//! may expect an effect, and a later release may suddenly have one.

use quilt_api_types::status::{Inactive, InactiveKind};
use quilt_objects::admission::pod_security::Policy;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::system_objects::is_cluster_object;
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{Feature, Limit, ReadError, Replica, View};
use quilt_values::field;
use serde_json::Value;

/// The group and plural of each kind that may be without effect, and the feature that implements the kind; `None` if
/// this release does not implement it.
///
/// Only kinds on which Kubernetes' own control plane acts belong here. When one is implemented, add its feature. Remove
/// it once all releases that can be members at the same time have the feature.
const KINDS: &[(&str, &str, Option<Feature>)] = &[
    ("", "namespaces", Some(Feature::PodSecurity)),
    ("admissionregistration.k8s.io", "mutatingadmissionpolicies", Some(Feature::AdmissionWebhooks)),
    ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings", Some(Feature::AdmissionWebhooks)),
    ("admissionregistration.k8s.io", "mutatingwebhookconfigurations", Some(Feature::AdmissionWebhooks)),
    ("admissionregistration.k8s.io", "validatingadmissionpolicies", Some(Feature::AdmissionWebhooks)),
    ("admissionregistration.k8s.io", "validatingadmissionpolicybindings", Some(Feature::AdmissionWebhooks)),
    ("admissionregistration.k8s.io", "validatingwebhookconfigurations", Some(Feature::AdmissionWebhooks)),
    ("apiregistration.k8s.io", "apiservices", Some(Feature::Aggregation)),
    ("flowcontrol.apiserver.k8s.io", "flowschemas", None),
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations", None),
    ("networking.k8s.io", "ipaddresses", Some(Feature::UpstreamObjects)),
    ("networking.k8s.io", "servicecidrs", Some(Feature::UpstreamObjects)),
];

/// The count stops after this many objects.
const OBJECTS_MAX: usize = 50_000;
/// The count stops after this many key ranges: there is one for each kind in each cluster.
const RANGES_MAX: usize = 50_000;
const PAGE: Limit = Limit { records: 500, bytes: 1 << 20 };

/// Counts objects without effect at the current feature level. Blocks while it reads the state.
pub(super) fn count(replica: &Replica, view: &View) -> Result<Inactive, ReadError> {
    let kinds: Vec<_> =
        KINDS.iter().filter(|(_, _, feature)| !feature.is_some_and(|feature| replica.is_active(feature))).collect();
    let mut counts = vec![0; kinds.len()];
    let mut objects = 0;
    let mut ranges = 0;

    let clusters =
        KeyPrefix::resource("", "quilt.sh", "clusters").map_err(|error| ReadError::Storage(error.to_string()))?;
    let complete = visit_records(view, &clusters, |cluster, _| {
        for (count, (group, resource, _)) in counts.iter_mut().zip(&kinds) {
            ranges += 1;
            let Ok(prefix) = KeyPrefix::resource(cluster.parts().name, group, resource) else { continue };
            let counted = visit_records(view, &prefix, |key, record| {
                objects += 1;
                *count += usize::from(expects_effect(key, record));
                Ok(objects < OBJECTS_MAX)
            });

            match counted {
                Ok(true) if ranges < RANGES_MAX => {}
                Ok(_) => return Ok(false),
                // The cluster was deleted during the count.
                Err(ReadError::Dropped) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    })?;

    let counted = kinds.into_iter().zip(counts).filter(|(_, objects)| *objects > 0);
    let kinds = counted.map(|((group, resource, feature), objects)| InactiveKind {
        kind: registry().stored(group, resource).map_or(*resource, |kind| &*kind.kind).to_owned(),
        group: (*group).to_owned(),
        objects,
        active_from_level: feature.map(Feature::level),
    });
    Ok(Inactive { kinds: kinds.collect(), complete })
}

/// Whether a user would expect this object to have an effect. Built-in objects do not count, and a Namespace counts
/// only if it has Pod Security labels.
fn expects_effect(key: &Key, record: &Record) -> bool {
    let parts = key.parts();
    if parts.resource != "namespaces" {
        return !is_cluster_object(parts.group, parts.resource, parts.name);
    }

    let namespace: Value = serde_json::from_slice(&record.value).unwrap_or_default();
    Policy::read(|label| field::text(&namespace, &["metadata", "labels", label])).has_effect()
}

/// Visits records until `visit` returns false. Returns whether it has visited all.
fn visit_records(
    view: &View,
    prefix: &KeyPrefix,
    mut visit: impl FnMut(&Key, &Record) -> Result<bool, ReadError>,
) -> Result<bool, ReadError> {
    let mut after: Option<Key> = None;
    loop {
        let page = view.scan(prefix, after.as_ref(), PAGE)?;
        for (key, record) in &page.records {
            if !visit(key, record)? {
                return Ok(false);
            }
        }
        match page.records.into_iter().last() {
            Some((last, _)) if page.more => after = Some(last),
            _ => return Ok(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quilt_proto::{Op, ReplicaId, Txn};
    use quilt_raft::{Consistency, Options, Parts};
    use serde_json::json;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(10);

    /// Every listed kind exists, and is listed once.
    #[test]
    fn the_list_of_kinds_is_valid() {
        for (group, resource, _) in KINDS {
            assert!(registry().stored(group, resource).is_some(), "{group} {resource}");
        }
        assert!(KINDS.is_sorted_by_key(|(group, resource, _)| (group, resource)));
    }

    /// Objects are counted in all clusters. Pods, which have an effect, and objects of a deleted cluster are not.
    #[tokio::test]
    async fn objects_are_counted_by_kind() {
        const FLOWS: &str = "flowcontrol.apiserver.k8s.io";
        let replica = Replica::memory(ReplicaId(1)).await;

        let key = |cluster: &str, group: &str, resource: &str, name: &str| {
            Key::new(cluster, group, resource, "ns", name).expect("valid")
        };
        let cluster = |id: &str| Key::new("", "quilt.sh", "clusters", "", id).expect("valid");
        let keys = [
            vec![cluster("a")],
            vec![cluster("b")],
            (0..600).map(|n| key("a", FLOWS, "flowschemas", &format!("f{n}"))).collect(),
            vec![
                key("b", FLOWS, "flowschemas", "f"),
                key("b", FLOWS, "prioritylevelconfigurations", "n"),
                key("b", "", "pods", "p"),
            ],
            vec![key("elsewhere", "", "limitranges", "l")],
        ];

        for keys in keys {
            let txn = Txn::new(vec![], keys.iter().map(|key| Op::put(key, "{}")).collect());
            replica.propose(txn, DEADLINE).await.expect("applied");
        }

        let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
        let inactive = count(&replica, &view).expect("counted");

        let flows = json!({"kind": "FlowSchema", "group": FLOWS, "objects": 601, "active_from_level": null});
        let levels =
            json!({"kind": "PriorityLevelConfiguration", "group": FLOWS, "objects": 1, "active_from_level": null});
        assert_eq!(json!(inactive), json!({"kinds": [flows, levels], "complete": true}));
        assert_eq!(
            inactive.describe()[1],
            "stored without effect: 1 PriorityLevelConfiguration, not supported by this release"
        );
        replica.shutdown().await;
    }

    /// Before the feature level rises, the count includes APIServices, with the level at which they become active.
    /// After that it does not.
    #[tokio::test]
    async fn kinds_are_announced_before_their_feature_level() {
        let kind = json!({"kind": "APIService", "group": "apiregistration.k8s.io", "objects": 1,
            "active_from_level": 2});
        for (feature_level, expected) in [(1, json!([kind])), (2, json!([]))] {
            let options = Options { feature_level, ..Options::new(ReplicaId(1), "memory") };
            let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
            let members = [(ReplicaId(1), String::new())];
            replica.admin().initialize(members.into()).await.expect("it has no data");

            let service = Key::new("a", "apiregistration.k8s.io", "apiservices", "", "v1.a.b").expect("valid");
            let cluster = Key::new("", "quilt.sh", "clusters", "", "a").expect("valid");
            for key in [cluster, service] {
                replica.propose(Txn::new(vec![], vec![Op::put(&key, "{}")]), DEADLINE).await.expect("applied");
            }
            if feature_level > 1 {
                let active = replica.activation(Feature::Aggregation);
                tokio::time::timeout(DEADLINE, active).await.expect("the only member supports it");
            }

            let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
            assert_eq!(json!(count(&replica, &view).expect("counted"))["kinds"], expected);
            replica.shutdown().await;
        }
    }

    /// Only labels that will have an effect count. An invalid level in `enforce` has one.
    #[tokio::test]
    async fn pod_security_labels_are_announced_before_their_feature_level() {
        let options = Options { feature_level: 1, ..Options::new(ReplicaId(1), "memory") };
        let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
        replica.admin().initialize([(ReplicaId(1), String::new())].into()).await.expect("it has no data");

        let cluster = Op::put(&Key::new("", "quilt.sh", "clusters", "", "a").expect("valid"), "{}");
        let namespaces = ["privileged", "baseline", "nonsense"].map(|level| {
            let namespace = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}});
            Op::put(&Key::new("a", "", "namespaces", "", level).expect("valid"), namespace.to_string())
        });
        for ops in [vec![cluster], namespaces.to_vec()] {
            replica.propose(Txn::new(vec![], ops), DEADLINE).await.expect("applied");
        }

        let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
        let expected = "stored without effect: 2 Namespace with Pod Security labels, active from feature level 2";
        assert_eq!(count(&replica, &view).expect("counted").describe(), [expected]);
        replica.shutdown().await;
    }
}

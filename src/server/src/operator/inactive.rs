//! Counts objects that are stored but have no effect, because this control plane does not implement their kind or a
//! part of them. Users may expect an effect, and after an upgrade of quiltd the objects may suddenly have one. Also
//! lists the features that such an upgrade activates.

use quilt_api_types::status::{Inactive, InactiveFeature, InactiveKind};
use quilt_kube_api::store;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::system_objects::is_cluster_object;
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{Feature, Limit, ReadError, Replica, View};
use quilt_values::{field, k3s};
use serde_json::Value;

/// What has no effect in an object.
#[derive(Clone, Copy)]
enum Part {
    Whole,
    Label(&'static str),
    Provisioner(&'static str),
}

impl Part {
    fn is_in(self, record: &Record) -> bool {
        // Few objects have the text, so only those are parsed.
        let parse_with = |text: &str| {
            let has_text = store::contains(&record.value, text.as_bytes());
            if has_text { serde_json::from_slice(&record.value).unwrap_or_default() } else { Value::Null }
        };

        match self {
            Self::Whole => true,
            Self::Label(name) => field::get(&parse_with(name), &["metadata", "labels", name]).is_some(),
            Self::Provisioner(name) => parse_with(name)["provisioner"] == name,
        }
    }

    fn describe(self) -> Option<String> {
        match self {
            Self::Whole => None,
            Self::Label(name) => Some(format!("the label {name}")),
            Self::Provisioner(name) => Some(format!("the provisioner {name}")),
        }
    }
}

/// The group and plural of each kind that may be without effect, the part that is, and the feature that implements that
/// part; `None` if this release does not implement it.
///
/// Only what the control plane of Kubernetes or k3s acts on belongs here. When it is implemented, add its feature to
/// its entry. Remove the entry once all releases of quiltd that can run together in one control plane have the feature.
const KINDS: &[(&str, &str, Part, Option<Feature>)] = &[
    ("", "nodes", Part::Label(k3s::ENABLE_LB), Some(Feature::K3sConventions)),
    ("", "services", Part::Label(k3s::LB_POOL), Some(Feature::K3sConventions)),
    ("flowcontrol.apiserver.k8s.io", "flowschemas", Part::Whole, None),
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations", Part::Whole, None),
    ("storage.k8s.io", "storageclasses", Part::Provisioner(k3s::LOCAL_PATH), Some(Feature::K3sConventions)),
];

/// The count stops after this many objects.
const OBJECTS_MAX: usize = 50_000;
/// The count stops after this many key ranges: there is one for each kind in each cluster.
const RANGES_MAX: usize = 50_000;
const PAGE: Limit = Limit { records: 500, bytes: 1 << 20 };

/// Counts objects without effect, given the features that are active now. Blocks while it reads the state.
pub(super) fn count(replica: &Replica, view: &View) -> Result<Inactive, ReadError> {
    count_at_level(view, replica.feature_level())
}

fn count_at_level(view: &View, level: u32) -> Result<Inactive, ReadError> {
    let kinds: Vec<_> =
        KINDS.iter().filter(|(.., feature)| !feature.is_some_and(|feature| feature.is_active_at(level))).collect();
    let mut counts = vec![0; kinds.len()];
    let mut objects = 0;
    let mut ranges = 0;

    let clusters =
        KeyPrefix::resource("", "quilt.sh", "clusters").map_err(|error| ReadError::Storage(error.to_string()))?;
    let complete = visit_records(view, &clusters, |cluster, _| {
        for (count, (group, resource, part, _)) in counts.iter_mut().zip(&kinds) {
            ranges += 1;
            let Ok(prefix) = KeyPrefix::resource(cluster.parts().name, group, resource) else { continue };
            let counted = visit_records(view, &prefix, |key, record| {
                objects += 1;

                // Built-in objects do not count, since no user expects an effect from them.
                let parts = key.parts();
                let is_built_in =
                    matches!(part, Part::Whole) && is_cluster_object(parts.group, parts.resource, parts.name);
                *count += usize::from(!is_built_in && part.is_in(record));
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
    let kinds = counted.map(|((group, resource, part, feature), objects)| InactiveKind {
        kind: registry().stored(group, resource).map_or(*resource, |kind| &*kind.kind).to_owned(),
        group: (*group).to_owned(),
        objects,
        part: part.describe(),
        active_from_level: feature.map(Feature::level),
    });
    Ok(Inactive { kinds: kinds.collect(), complete, features: list_waiting_features(level) })
}

fn list_waiting_features(level: u32) -> Vec<InactiveFeature> {
    let waiting = Feature::ALL.into_iter().filter(|feature| !feature.is_active_at(level));
    let describe =
        |feature| InactiveFeature { effect: describe_effect(feature).to_owned(), active_from_level: feature.level() };
    waiting.map(describe).collect()
}

/// Says what an operator will notice when a feature becomes active.
fn describe_effect(feature: Feature) -> &'static str {
    match feature {
        Feature::LevelInData => "the data names its feature level",
        Feature::SharedNames => "backups have the names of the API",
        Feature::EncryptedBackups => "downloaded backups can be encrypted",
        Feature::Authors => "the history names the user of each change",
        Feature::StrictRules => "objects are validated more strictly",
        Feature::Commands => "the history names the command of each change",
        Feature::VolumeBackups => "volumes can be backed up, restored and cloned",
        Feature::ServiceRanges => "a cluster can have its own range for Services",
        Feature::AddOns => "replicas apply their add-ons",
        Feature::ForgottenClusters => "deleted clusters are forgotten",
        Feature::FinishedPods => "finished Pods beyond a limit are deleted",
        Feature::BackupBudgets => "backups of volumes have a budget, and are deleted with their tenant",
        Feature::RevocableJoinTokens => "a join token ends with the key that has created it",
        Feature::WrittenConditions => "the Pods of a lost node are marked as not ready",
        Feature::WireGuard => "a cluster can switch WireGuard on, and nodes report the peers that they cannot reach",
        Feature::K3sConventions => {
            "the labels of k3s choose the nodes of load balancers, and claims for rancher.io/local-path get volumes"
        }
        Feature::ManifestStates => {
            "the subdirectories of --addon-dir are applied too, and quiltd addon list has the files of all replicas"
        }
        Feature::HostRecords => "quiltd setup host records the keys of a host, and gives its replica the vote last",
        Feature::CompressedEntries => "large log entries of the controllers and the scheduler are compressed",
        Feature::ValueCompares => "a controller's new Pod is bound in the log entry that creates it",
    }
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
    use quilt_raft::Consistency;
    use serde_json::json;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(10);

    /// Every listed kind exists, and is listed once.
    #[test]
    fn the_list_of_kinds_is_valid() {
        for (group, resource, ..) in KINDS {
            assert!(registry().stored(group, resource).is_some(), "{group} {resource}");
        }
        assert!(KINDS.is_sorted_by_key(|(group, resource, ..)| (group, resource)));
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
            vec![key("elsewhere", FLOWS, "flowschemas", "f")],
        ];

        for keys in keys {
            let txn = Txn::new(vec![], keys.iter().map(|key| Op::put(key, "{}")).collect());
            replica.propose(txn, DEADLINE).await.expect("applied");
        }

        let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
        let inactive = count(&replica, &view).expect("counted");

        let flows =
            json!({"kind": "FlowSchema", "group": FLOWS, "objects": 601, "part": null, "active_from_level": null});
        let levels = json!({"kind": "PriorityLevelConfiguration", "group": FLOWS, "objects": 1, "part": null, "active_from_level": null});
        assert_eq!(json!(inactive), json!({"kinds": [flows, levels], "complete": true, "features": []}));
        assert_eq!(
            inactive.describe()[1],
            "stored without effect: 1 PriorityLevelConfiguration, not supported by this release"
        );
        replica.shutdown().await;
    }

    #[tokio::test]
    async fn what_waits_for_an_upgrade_is_listed_until_then() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let put = |cluster: &str, group: &str, resource: &str, name: &str, object: Value| {
            Op::put(&Key::new(cluster, group, resource, "", name).expect("valid"), object.to_string())
        };
        let objects = vec![
            put("a", "", "nodes", "labelled", json!({"metadata": {"labels": {(k3s::ENABLE_LB): "true"}}})),
            put("a", "", "nodes", "annotated", json!({"metadata": {"annotations": {(k3s::ENABLE_LB): "true"}}})),
            put("a", "storage.k8s.io", "storageclasses", "local-path", json!({"provisioner": k3s::LOCAL_PATH})),
        ];
        for ops in [vec![put("", "quilt.sh", "clusters", "a", json!({}))], objects] {
            replica.propose(Txn::new(vec![], ops), DEADLINE).await.expect("applied");
        }

        let view = replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
        let expected = [
            "stored without effect: the label svccontroller.k3s.cattle.io/enablelb of 1 Node, active from feature level 4",
            "stored without effect: the provisioner rancher.io/local-path of 1 StorageClass, active from feature level 4",
        ];
        let lines = count_at_level(&view, 3).expect("counted").describe();
        let (objects, features) = lines.split_at(expected.len());
        assert_eq!(objects, expected);
        assert!(features.iter().all(|line| line.starts_with("from feature level 4 on: ")), "{features:?}");
        for word in ["WireGuard", "k3s", "--addon-dir"] {
            assert!(features.iter().any(|line| line.contains(word)), "{word}: {features:?}");
        }

        assert_eq!(count(&replica, &view).expect("counted").describe(), ["stored without effect: none"]);
        replica.shutdown().await;
    }
}

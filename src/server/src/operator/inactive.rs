//! Counts objects that are stored but have no effect, because this control plane does not implement their kind. Users
//! may expect an effect, and after an upgrade of quiltd the objects may suddenly have one.

use quilt_api_types::status::{Inactive, InactiveKind};
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::system_objects::is_cluster_object;
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::{Feature, Limit, ReadError, Replica, View};

/// The group and plural of each kind that may be without effect, and the feature that implements the kind; `None` if
/// this release does not implement it.
///
/// Only kinds on which Kubernetes' own control plane acts belong here. When a kind is implemented, add its feature to
/// its entry. Remove the entry once all releases of quiltd that can run together in one control plane have the feature.
const KINDS: &[(&str, &str, Option<Feature>)] = &[
    ("flowcontrol.apiserver.k8s.io", "flowschemas", None),
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations", None),
];

/// The count stops after this many objects.
const OBJECTS_MAX: usize = 50_000;
/// The count stops after this many key ranges: there is one for each kind in each cluster.
const RANGES_MAX: usize = 50_000;
const PAGE: Limit = Limit { records: 500, bytes: 1 << 20 };

/// Counts objects without effect, given the features that are active now. Blocks while it reads the state.
pub(super) fn count(replica: &Replica, view: &View) -> Result<Inactive, ReadError> {
    let kinds: Vec<_> =
        KINDS.iter().filter(|(_, _, feature)| !feature.is_some_and(|feature| replica.is_active(feature))).collect();
    let mut counts = vec![0; kinds.len()];
    let mut objects = 0;
    let mut ranges = 0;

    let clusters =
        KeyPrefix::resource("", "quilt.sh", "clusters").map_err(|error| ReadError::Storage(error.to_string()))?;
    let complete = visit_records(view, &clusters, |cluster| {
        for (count, (group, resource, _)) in counts.iter_mut().zip(&kinds) {
            ranges += 1;
            let Ok(prefix) = KeyPrefix::resource(cluster.parts().name, group, resource) else { continue };
            let counted = visit_records(view, &prefix, |key| {
                objects += 1;

                // Built-in objects do not count, since no user expects an effect from them.
                let parts = key.parts();
                *count += usize::from(!is_cluster_object(parts.group, parts.resource, parts.name));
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

/// Visits records until `visit` returns false. Returns whether it has visited all.
fn visit_records(
    view: &View,
    prefix: &KeyPrefix,
    mut visit: impl FnMut(&Key) -> Result<bool, ReadError>,
) -> Result<bool, ReadError> {
    let mut after: Option<Key> = None;
    loop {
        let page = view.scan(prefix, after.as_ref(), PAGE)?;
        for (key, _) in &page.records {
            if !visit(key)? {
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
            vec![key("elsewhere", FLOWS, "flowschemas", "f")],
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
}

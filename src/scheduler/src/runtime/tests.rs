//! Tests that the scheduler's snapshot, its in-memory view of a cluster, stays correct through changes of the Raft
//! leader. A *runner* is the scheduler's loop for one cluster, and keeps the snapshot up to date. A *turn* is one round
//! of its decisions and writes.

use bytes::Bytes;
use quilt_proto::{Key, Op, ReplicaId};
use quilt_raft::{Audit, AuditStep};
use quilt_test_support::{Rng, sort_debug};
use quilt_values::stored::put_built_in;
use serde_json::{Value, json};

use super::*;

const KINDS: [(&str, &str); 7] = [
    ("", "pods"),
    ("", "pods"),
    ("", "pods"),
    ("", "nodes"),
    ("", "persistentvolumeclaims"),
    ("apps", "replicasets"),
    ("policy", "poddisruptionbudgets"),
];

/// Returns a random object. Together these objects make Pods compete for few nodes, evict each other, and wait for
/// volumes.
fn draw_object(rng: &mut Rng) -> (Key, Value) {
    let (group, resource) = *rng.one(&KINDS);
    let name = format!("{resource}-{}", rng.below(if resource == "pods" { 8 } else { 2 }));
    let owner = |kind: &str, uid: String| json!([{"kind": kind, "name": uid, "uid": uid, "controller": true}]);
    let mut value = match resource {
        "pods" => {
            let claim = json!({"claimName": format!("persistentvolumeclaims-{}", rng.below(2))});
            let volumes =
                if rng.percent(25) { json!([{"name": "data", "persistentVolumeClaim": claim}]) } else { json!([]) };
            json!({"metadata": {"ownerReferences": owner("ReplicaSet", format!("replicasets-{}", rng.below(2)))},
                "spec": {"priority": rng.below(3), "volumes": volumes,
                    "containers": [{"name": "main", "resources": {"requests": {"cpu": "1"}}}]}})
        }
        "nodes" => json!({"status": {"allocatable": {"cpu": rng.between(1, 2).to_string(), "pods": "9"},
            "conditions": [{"type": "Ready", "status": "True"}]}}),
        "persistentvolumeclaims" => json!({"spec": {"storageClassName": "late", "accessModes": ["ReadWriteOnce"]}}),
        "replicasets" => json!({"metadata": {"ownerReferences": owner("Deployment", rng.below(2).to_string())}}),
        _ => json!({"spec": {"selector": {}}, "status": {"disruptionsAllowed": rng.below(3)}}),
    };

    value["metadata"]["name"] = json!(name);
    value["metadata"]["uid"] = json!(name);
    let namespace = if resource == "nodes" { "" } else { "default" };
    (Key::new("default", group, resource, namespace, &name).expect("valid"), value)
}

/// After any sequence of writes, including the scheduler's own, the snapshot, the disruption budgets and the queue
/// equal those that are built from a fresh list of the objects. That is true at whatever point of a turn the replica
/// stops being the leader.
#[tokio::test]
async fn a_kept_snapshot_equals_a_listed_one() {
    let metrics = Arc::new(Metrics::default());
    let write = |key: &Key, value: &Value| AuditStep::Write(put_built_in(key, value, Bytes::new()).into());
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let replica = Replica::memory(ReplicaId(1)).await;

        let class = json!({"metadata": {"name": "late"}, "provisioner": "example", "volumeBindingMode": "WaitForFirstConsumer"});
        let mut steps =
            vec![write(&Key::new("default", "storage.k8s.io", "storageclasses", "", "late").expect("valid"), &class)];
        steps.extend((0..60).map(|_| match (rng.below(6), draw_object(&mut rng)) {
            (0 | 1, _) => AuditStep::Lead(rng.below(30)),
            (2, (key, _)) => AuditStep::Write(Op::delete(&key)),
            (_, (key, value)) => write(&key, &value),
        }));

        let shared = Shared {
            replica: replica.clone(),
            metrics: Arc::clone(&metrics),
            reviewers: Arc::new(|_| Ok(None)),
            offers: Arc::default(),
        };
        let audit = Audit {
            replica: replica.clone(),
            new: Box::new(move |inbox| Runner::new(shared.clone(), "default", inbox)),
            describe: |Runner { reached, snapshot, preemptor, held, queue, .. }| {
                (*reached, sort_debug(&(snapshot.forget_history(), &preemptor.budgets, held.len(), queue.list_ready())))
            },
        };

        let compared = audit.run(steps).await;
        assert!(compared.len() > 4, "seed {seed}");
        compared.iter().for_each(|[kept, listed]| assert_eq!(kept, listed, "seed {seed}"));
        replica.shutdown().await;
    }

    assert!(metrics.decisions.get() > 100, "{metrics:?}");
}

//! Tests of the *index* (the controllers' cache of one cluster) through changes of the leader, and of the *resync*, in
//! which a new leader queues a reconcile for every cached object.

use std::collections::BTreeSet;

use bytes::Bytes;
use quilt_objects::codec::record::put;
use quilt_proto::{Key, Op, ReplicaId, Revision};
use quilt_raft::{Audit, AuditStep};
use quilt_test_support::{Rng, sort_debug};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::queue::Queue;
use super::resync::Resync;
use super::*;
use crate::cache::object::Object;
use crate::cache::{Change, Cluster};
use crate::route::work_of;

const KINDS: [(&str, &str); 6] =
    [("", "pods"), ("", "pods"), ("", "nodes"), ("", "services"), ("", "configmaps"), ("apps", "replicasets")];

/// Draws one of a few objects that own, select and run each other.
fn draw_object(rng: &mut Rng) -> (Key, Value) {
    let (group, resource) = *rng.one(&KINDS);
    let number = rng.below(3);
    let name = format!("{resource}-{number}");
    let namespace = if resource == "nodes" { "" } else { "default" };
    let labels = json!({"app": rng.below(2).to_string()});
    let mut metadata = json!({"name": name, "namespace": namespace, "uid": name, "labels": labels});

    if resource != "nodes" && rng.percent(50) {
        let set = format!("replicasets-{}", rng.below(3));
        metadata["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set, "controller": true}]);
    }
    if rng.percent(15) {
        metadata["finalizers"] = json!(["foregroundDeletion"]);
        metadata["deletionTimestamp"] = json!("2026-01-08T10:00:00Z");
    }

    let containers = json!([{"name": "main", "image": "web:1"}]);
    let spec = match resource {
        "pods" => json!({"nodeName": format!("nodes-{}", rng.below(3)), "containers": containers}),
        "services" => json!({"selector": labels, "ports": [{"port": 80}]}),
        "replicasets" => json!({"replicas": rng.below(4), "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}}}),
        _ => json!({}),
    };

    (
        Key::new("default", group, resource, namespace, &name).expect("valid"),
        json!({"metadata": metadata, "spec": spec}),
    )
}

/// After any history, in which the controllers write too, and whenever a leadership ends, the index equals one built anew.
#[tokio::test]
async fn a_kept_index_equals_a_listed_one() {
    let mut reconciles = 0;
    for seed in 0..12 {
        let mut rng = Rng::new(seed);
        let replica = Replica::memory(ReplicaId(1)).await;
        let steps = (0..50).map(|_| match (rng.below(4), draw_object(&mut rng)) {
            (0, _) => AuditStep::Lead(rng.below(40)),
            (1, (key, _)) => AuditStep::Write(Op::delete(&key)),
            (_, (key, value)) => AuditStep::Write(put(&key, &value, Bytes::new()).into()),
        });

        let controllers = Controllers::new(replica.clone(), ClusterMemory::unlimited());
        let shared = controllers.share();
        let audit = Audit {
            replica: replica.clone(),
            new: Box::new(move |inbox| Index::new(Arc::clone(&shared), "default", inbox)),
            describe: |index| (index.cache.cluster.revision(), sort_debug(&index.cache.cluster)),
        };

        let compared = audit.run(steps.collect()).await;
        assert!(compared.len() > 4, "seed {seed}");
        for [kept, listed] in &compared {
            assert_eq!(kept, listed, "seed {seed}");
        }

        reconciles += Controller::ALL.iter().map(|one| controllers.metrics.get(*one, Counter::Reconciles)).sum::<u64>();
        replica.shutdown().await;
    }

    assert!(reconciles > 100, "only {reconciles} reconciles");
}

/// Together, the steps of a resync queue the same work as the creation of all objects would. Each step queues only a
/// little, and each key is queued once.
#[test]
fn a_resync_in_steps_queues_everything() {
    let drain =
        |queue: &mut Queue| std::iter::from_fn(|| queue.pop(Instant::now(), Revision::ZERO)).collect::<Vec<_>>();
    for seed in 0..50 {
        let mut rng = Rng::new(seed);
        let mut cluster = Cluster::new("default");
        for _ in 0..seed {
            let (key, value) = draw_object(&mut rng);
            cluster.put(Object::read(&key, Revision::new(1), value.to_string().as_bytes()).expect("an object"));
        }

        let mut whole = BTreeSet::new();
        let mut queue = Queue::default();
        let mut resync = Resync::default();
        for object in cluster.all() {
            let change = Change { key: object.key.clone(), before: None, after: Some(Arc::clone(object)) };
            work_of(&cluster, &change, None, &mut whole);
        }

        let mut found = Vec::new();
        let mut is_done = false;
        while !is_done {
            assert!(resync.is_due(&queue));
            is_done = resync.advance(&cluster, &mut queue);
            assert!(queue.count_ready() <= 2);
            assert!(resync.is_due(&queue) != queue.has_ready());
            found.extend(drain(&mut queue));
        }

        assert!(found.is_sorted_by_key(|work| (work.0 != Controller::Node, work.0 == Controller::Garbage)));
        found.sort();
        assert_eq!(found, Vec::from_iter(whole), "seed {seed}");
    }
}

/// If the queue has other work, a step of a resync adds as many entries as that work has.
#[test]
fn a_resync_keeps_up_with_a_busy_queue() {
    let key = |name: String| Key::new("default", "", "nodes", "", &name).expect("valid");
    let mut cluster = Cluster::new("default");
    let mut queue = Queue::default();
    let mut resync = Resync::default();
    for number in 0..20 {
        let node = Object::read(&key(format!("cached-{number}")), Revision::new(1), br#"{"metadata":{}}"#);
        cluster.put(node.expect("an object"));
    }
    for number in 0..200 {
        queue.push((Controller::Node, key(format!("changed-{number}"))));
    }

    let mut is_done = false;
    while !is_done && queue.count_ready() == 200 {
        is_done = resync.advance(&cluster, &mut queue);
    }

    assert!(is_done, "the first step with work has queued all of it");
    assert!(queue.count_ready() >= 220, "the first step with work has queued all of it");
}

/// A small cluster in which nothing happens is *idle*: it has no index until a change wakes it. A change of the API
/// server's Endpoints does not wake it, but a change of the Endpoints of a user's Service does.
#[test]
fn an_idle_cluster_sleeps_through_the_loss_of_a_replica() {
    use quilt_raft::ClusterRunner;
    let wakes =
        |group, resource, name| Index::is_woken_by(&Key::new("c", group, resource, "default", name).expect("valid"));

    let slices = ["kubernetes", "kubernetes-6443", "kubernetes-v6-6443", "kubernetes-x7b2k", "web"];
    assert_eq!(slices.map(|name| wakes("discovery.k8s.io", "endpointslices", name)), [false, false, false, true, true]);
    assert_eq!(["kubernetes", "kubernetes-1"].map(|name| wakes("", "endpoints", name)), [false, true]);
    assert!(wakes("", "services", "kubernetes"));
    assert!(!wakes("", "events", "web"));
}

/// The controllers need a change at once unless its object is one that none of them reads, before and after.
#[test]
fn only_changes_that_may_cause_work_are_urgent() {
    use quilt_proto::{Event, EventKind, Record};
    use quilt_raft::ClusterRunner;

    const PLAIN: Option<&str> = Some(r#"{"metadata":{}}"#);
    const OWNED: Option<&str> = Some(r#"{"metadata":{"ownerReferences":[]}}"#);
    let cases = [
        (["", "configmaps", "default", "a"], [None, PLAIN], false),
        (["coordination.k8s.io", "leases", "default", "a"], [PLAIN, PLAIN], false),
        (["", "events", "default", "a"], [PLAIN, None], false),
        (["", "configmaps", "default", "a"], [PLAIN, OWNED], true),
        (["", "configmaps", "default", "a"], [OWNED, PLAIN], true),
        (["", "configmaps", "default", "a"], [PLAIN, None], true),
        (["", "configmaps", "default", "kube-root-ca.crt"], [PLAIN, PLAIN], true),
        (["", "serviceaccounts", "default", "a"], [None, PLAIN], true),
        (["coordination.k8s.io", "leases", "kube-node-lease", "a"], [PLAIN, PLAIN], true),
        (["", "pods", "default", "a"], [PLAIN, PLAIN], true),
    ];

    for ([group, resource, namespace, name], versions, is_urgent) in cases {
        let key = Key::new("c", group, resource, namespace, name).expect("valid");
        let make_record = |text: &'static str| Arc::new(Record { value: text.into(), ..Record::default() });
        let [previous, record] = versions.map(|version| version.map(make_record));
        let revision = Revision::new(2);
        let event = Event { revision, txn_end: revision, key, kind: EventKind::Update, record, previous };
        assert_eq!(Index::is_urgent(&event), is_urgent, "{resource} {name} {versions:?}");
    }
}

//! Tests *restores*, which bring objects back to an earlier or exported state, when they take several transactions.
//!
//! The request stores the list of changes, and a `Finisher` on the Raft leader then proposes the transactions that make
//! those changes. Here each transaction is proposed by a new `Finisher`, which, like a new leader, knows only the
//! stored state.

use std::task::Poll;
use std::time::Duration;

use quilt_kube_api::history::restore::Finisher;
use quilt_kube_api::store::tenant_policy::{TenantPolicy, enforcement_key};
use quilt_kube_api::{Api, ApiOptions, RootKey};
use quilt_proto::{Key, KeyPrefix, Op, Txn};

use super::*;

const COUNT: usize = 2_010;
const MAPS: &str = "/api/v1/namespaces/shop/configmaps";

/// Returns a namespace, a Secret, and ConfigMaps in chains of three, each owned by the next in its chain.
fn objects() -> Vec<Value> {
    let uid = |n: usize| format!("00000000-0000-4000-8000-{n:012}");
    let maps = (0..COUNT).map(|n| {
        let mut metadata = json!({"name": format!("m{n:04}"), "namespace": "shop", "uid": uid(n)});
        if n % 3 != 2 {
            metadata["ownerReferences"] =
                json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": format!("m{:04}", n + 1), "uid": uid(n + 1)}]);
        }
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})
    });
    let others = [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}),
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s", "namespace": "shop"}, "data": {"k": "dg=="}}),
    ];
    maps.chain(others).collect()
}

/// Lets a new `Finisher` do one step, with its clock `later_ms` ahead. Returns whether it had work.
async fn advance(plane: &Plane, later_ms: u64) -> bool {
    let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), plane.replica.clone());
    Finisher::default().advance(&api.writer, plane.replica.cluster_time_ms() + later_ms).await.expect("reads")
}

fn count(plane: &Plane, group: &str, resource: &str) -> usize {
    plane
        .replica
        .own_view()
        .revisions(&KeyPrefix::resource("default", group, resource).expect("valid"))
        .expect("reads")
        .len()
}

fn pieces(plane: &Plane) -> usize {
    count(plane, "internal.quilt.sh", "restorepieces")
}

/// The test cancels the restore request after one transaction, then after two, and so on, until the restore has
/// *begun*, which a GET of its progress shows by the status 202.
///
/// A request that is cancelled earlier changes no object, and a restore that has begun is completed by `Finisher`s.
#[tokio::test]
async fn a_restore_that_is_cut_finishes_or_changes_nothing() {
    let plane = Plane::defined().await;
    let mut request = json!({"objects": objects()});
    let before = plane.objects("").await;
    let id = plane.plan(&request).await.id;
    request["plan"] = json!(id);
    let progress = format!("{RESTORE}?plan={id}");

    let revision = || plane.replica.own_view().revision().get();
    let mut cuts = 0;
    loop {
        cuts += 1;
        let end = revision() + cuts;
        let mut sent = Box::pin(plane.post(RESTORE, &request));
        std::future::poll_fn(|cx| if revision() >= end { Poll::Ready(()) } else { sent.as_mut().poll(cx).map(drop) })
            .await;
        drop(sent);

        assert_eq!(plane.objects("").await, before);
        if plane.get(&progress).await.status == 202 {
            break;
        }

        assert!(pieces(&plane) > 0, "its request may still be running");
        assert!(!advance(&plane, 0).await, "its request may still be running");
        assert!(advance(&plane, 3_600_000).await);
        assert_eq!(pieces(&plane), 0);
    }
    assert!(cuts > 5, "{cuts}");

    plane.post(RESTORE, &request).await.expect(202);
    plane.post(RESTORE, &json!({"at": plane.revision()})).await.refusal(409, "Conflict");

    let mut transactions = 0;
    // Run two finishers at once, like an old and a new leader. One clock is an hour ahead, which must make no
    // difference now that the restore has begun.
    while tokio::join!(advance(&plane, 3_600_000), advance(&plane, 0)) != (false, false) {
        transactions += 1;
        assert_eq!(count(&plane, "", "configmaps") % 3, 0, "dependents are in the transaction of their owner");
    }
    assert!(transactions > 3, "{transactions}");

    let done = report(plane.get(&progress).await.expect(200));
    assert_eq!(done.state, State::Done);
    assert_eq!(done.counts.create, COUNT + 2);
    assert_eq!(done.counts.skip, 0);
    assert_eq!(pieces(&plane), 0);
    let after = plane.objects("").await;
    assert_eq!(after["secrets/shop/s"]["data"]["k"], "dg==");
    for (n, map) in objects().iter().take(COUNT).enumerate() {
        assert_eq!(after[&format!("configmaps/shop/m{n:04}")]["metadata"], map["metadata"]);
    }
}

/// What users write during a restore is kept. The restore is not hindered by changes of status or by ports that were
/// taken meanwhile, and it restores a namespace whose deletion is still in progress.
#[tokio::test]
async fn others_write_during_a_restore() {
    let plane = Plane::defined().await;
    plane.fill_shop().await;
    let web = "/apis/apps/v1/namespaces/shop/deployments/web";
    let claim = json!({"metadata": {"name": "c"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "v"}});
    plane.post(&format!("{SHOP}/persistentvolumeclaims"), &claim).await.expect(201);
    let claim = format!("{SHOP}/persistentvolumeclaims/c");
    plane.patch(&format!("{claim}/status"), MERGE, &json!({"status": {"phase": "Bound"}})).await.expect(200);
    let export = plane.get("/quilt/export?namespace=shop").await.expect(200);
    let all = [field::items(&export, &["items"]), &objects()[..COUNT]].concat();

    plane.patch(web, MERGE, &json!({"spec": {"replicas": 9}})).await.expect(200);
    plane.post(MAPS, &config_map("newer")).await.expect(201);
    for path in ["/api/v1/namespaces/shop/services/web", SHOP] {
        plane.remove(path).await;
    }

    let id =
        report(plane.post(RESTORE, &json!({"objects": all, "namespace": "shop", "prune": true})).await.expect(202)).id;
    plane.remove("/apis/example.com/v1/namespaces/shop/databases/web").await;
    plane.remove(&claim).await;
    plane.patch(&claim, MERGE, &json!({"metadata": {"finalizers": null}})).await.expect(200);

    assert!(advance(&plane, 0).await);
    plane.post(MAPS, &config_map("m1998")).await.expect(201);
    plane.post(SERVICES, &service("other", "10.96.0.51")).await.expect(201);
    plane.patch(&format!("{web}/status"), MERGE, &json!({"status": {"replicas": 9}})).await.expect(200);
    while advance(&plane, 0).await {}

    let done = report(plane.get(&format!("{RESTORE}?plan={id}")).await.expect(200));
    let notes = [
        "configmaps shop/m1998: skipped: it was written during the restore",
        "services shop/web: node port 30080 is not free: it gets another one",
        "persistentvolumeclaims shop/c: its volume is gone: it gets another one, without the data",
    ];
    assert_eq!(done.notes[1..], notes);
    assert_eq!(plane.get(&claim).await.expect(200)["status"]["phase"], "Pending");
    let after = plane.objects("").await;
    let web = plane.get(web).await.expect(200);
    assert_eq!(after["configmaps/shop/m1998"]["data"]["a"], "b");
    assert!(after.contains_key("databases/shop/web"));
    assert!(!after.contains_key("configmaps/shop/newer"));
    assert_eq!(web["spec"]["replicas"], 2);
    assert_eq!(web["status"]["replicas"], 9);
}

#[tokio::test]
async fn a_restore_that_could_not_finish_does_not_begin() {
    let plane = Plane::defined().await;
    let policy = Op::put(&TenantPolicy::key("default").expect("a key"), r#"{"budget":{"objects":1500}}"#);
    let txn = Txn::new(Vec::new(), vec![policy, Op::put(&enforcement_key().expect("a key"), "{}")]);
    plane.replica.propose(txn, Duration::from_secs(10)).await.expect("stored");

    let before = plane.revision();
    let mut all = objects();
    assert_refused(plane.post(RESTORE, &json!({"objects": all})).await, 403, "exceeded budget");

    all[COUNT + 1]["data"] = json!({"no key": ""});
    assert_refused(plane.post(RESTORE, &json!({"objects": all})).await, 422, "secrets shop/s");
    assert_eq!(plane.revision(), before);
}

/// The test stores two records that are not JSON, a Pod and an object in another namespace, so a request that reads
/// either fails. A restore of one object succeeds, so it has read neither, and the size of the rest of the cluster
/// cannot matter.
#[tokio::test]
async fn the_undo_of_one_object_reads_neither_pods_nor_other_namespaces() {
    let plane = Plane::defined().await;
    plane.fill_shop().await;
    let traps = [("pods", "shop"), ("configmaps", "default")];
    let ops = traps
        .map(|(resource, namespace)| Op::put(&Key::new("default", "", resource, namespace, "x").expect("a key"), "?"));
    plane.replica.propose(Txn::new(Vec::new(), ops.into()), Duration::from_secs(10)).await.expect("stored");

    let at = plane.revision();
    plane.remove(MAPS).await;
    let done = plane.restore(json!({"at": at, "resource": "cm", "namespace": "shop", "name": "web"})).await;
    assert_eq!(lines(&done), ["Create ConfigMap web"]);

    for (_, namespace) in traps {
        assert_refused(plane.post(RESTORE, &json!({"at": at, "namespace": namespace})).await, 500, "corrupt");
    }
}

#[tokio::test]
async fn only_a_few_large_selections_are_in_memory() {
    let plane = Plane::defined().await;
    for name in ["a", "b", "c", "d"] {
        plane
            .post(CONFIG_MAPS, &json!({"metadata": {"name": name}, "data": {"k": "x".repeat(900_000)}}))
            .await
            .expect(201);
    }

    let export = || {
        plane.send(
            Plane::request(http::Method::GET, "/quilt/export").body(axum::body::Body::empty()).expect("a request"),
        )
    };

    let unread = [export().await, export().await];
    let request = json!({"at": plane.revision()});
    assert_eq!(export().await.status(), 429);
    plane.post(RESTORE, &request).await.expect(429);
    plane.get("/quilt/export?namespace=kube-system").await.expect(200);

    drop(unread);
    plane.post(RESTORE, &request).await.expect(200);
}

//! Tests the *switch*, a request to `/quilt/restore` that gives a PersistentVolumeClaim (*claim*) another volume.

use http::Method;
use quilt_values::volumes::{CREATED, SELECTED_NODE, SOURCE, USED};
use quilt_values::well_known::LOCAL_VOLUMES;

use super::kinds::{owned_by, smallest};
use super::*;
use crate::roles::{bind, by, cluster_role, rule};

pub(super) const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";
const NEW_UID: &str = "5f0c2a00-0000-4000-8000-000000000001";

/// Returns the PersistentVolume `name`, a local directory on the node `n`. Its `claimRef` has the name `claim` and
/// `uid`.
pub(super) fn build_volume(name: &str, claim: &str, uid: &Value) -> Value {
    json!({
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": LOCAL_VOLUMES}},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "persistentVolumeReclaimPolicy": "Delete",
            "csi": {"driver": LOCAL_VOLUMES, "volumeHandle": name, "volumeAttributes": {"node": "n"}},
            "claimRef": {"namespace": "default", "name": claim, "uid": uid},
        },
    })
}

fn switch_request(claim: &str, volume: &str) -> Value {
    json!({"switch": [{"namespace": "default", "claim": claim, "volume": volume}]})
}

impl Plane {
    /// Starts a control plane with the ready node `n`.
    pub(super) async fn switching() -> Self {
        let plane = Self::undoing().await;
        plane.post("/api/v1/nodes", &json!({"metadata": {"name": "n"}})).await.expect(201);
        plane.set_readiness("/api/v1/nodes/n", "True").await;
        plane
    }

    pub(super) async fn set_readiness(&self, path: &str, status: &str) {
        let ready = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
        self.patch(&format!("{path}/status"), MERGE, &ready).await.expect(200);
    }

    pub(super) async fn set_phase(&self, path: &str, phase: &str) {
        self.patch(&format!("{path}/status"), MERGE, &json!({"status": {"phase": phase}})).await.expect(200);
    }

    /// Creates a claim and a volume that are bound to each other. Returns the uid of the claim.
    pub(super) async fn add_bound_claim(&self, name: &str, volume: &str) -> Value {
        let mut claim = smallest("", "persistentvolumeclaims", name);
        claim["spec"]["volumeName"] = json!(volume);
        claim["metadata"]["labels"] = json!({"app": "db"});
        let uid = self.post(CLAIMS, &claim).await.expect(201)["metadata"]["uid"].take();

        self.post(VOLUMES, &build_volume(volume, name, &uid)).await.expect(201);
        self.set_phase(&format!("{CLAIMS}/{name}"), "Bound").await;
        self.set_phase(&format!("{VOLUMES}/{volume}"), "Bound").await;
        uid
    }

    /// Marks the node `n` as no longer ready, and adds the node `m` with the volume `new` for the claim `c`.
    async fn lose_node_and_add_volume(&self) {
        self.set_readiness("/api/v1/nodes/n", "Unknown").await;
        self.post("/api/v1/nodes", &json!({"metadata": {"name": "m"}})).await.expect(201);
        self.set_readiness("/api/v1/nodes/m", "True").await;

        let mut volume = build_volume("new", "c", &json!(NEW_UID));
        volume["spec"]["csi"]["volumeAttributes"]["node"] = json!("m");
        self.post(VOLUMES, &volume).await.expect(201);
    }

    /// Adds a Pod on the node `n` that mounts `claim`.
    pub(super) async fn add_user(&self, mut pod: Value, claim: &str) {
        pod["spec"]["nodeName"] = json!("n");
        pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
        self.post(PODS, &pod).await.expect(201);
    }

    /// Asserts that the claim and the volume are bound to each other. Returns the uid of the claim.
    pub(super) async fn assert_bound(&self, claim: &str, volume: &str) -> Value {
        let mut claim = self.get(&format!("{CLAIMS}/{claim}")).await.expect(200);
        let volume = self.get(&format!("{VOLUMES}/{volume}")).await.expect(200);
        assert_eq!(claim["spec"]["volumeName"], volume["metadata"]["name"]);
        assert_eq!(claim["metadata"]["uid"], volume["spec"]["claimRef"]["uid"]);
        assert_eq!(claim["metadata"]["name"], volume["spec"]["claimRef"]["name"]);
        for object in [&claim, &volume] {
            assert_eq!(object["status"]["phase"], "Bound", "{object}");
            assert_eq!(object["metadata"]["deletionTimestamp"], Value::Null, "{object}");
        }
        claim["metadata"]["uid"].take()
    }
}

#[tokio::test]
async fn a_switch_and_its_undo_exchange_the_volume_and_restart_the_pods() {
    let plane = Plane::switching().await;
    let old_uid = plane.add_bound_claim("c", "old").await;
    let owner = plane.post(DEPLOYMENTS, &deployment("db", 1)).await.expect(201);
    plane.add_user(owned_by(pod("db-0"), &owner), "c").await;
    plane.add_user(pod("other"), "another").await;

    let hard = json!({"persistentvolumeclaims": "1"});
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    plane.post(quotas, &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await.expect(201);
    plane
        .patch(&format!("{quotas}/q/status"), MERGE, &json!({"status": {"hard": hard, "used": hard}}))
        .await
        .expect(200);

    let report_use = async |used: &str| {
        let annotate = |claim: &mut Value| field::set(claim, &["metadata", "annotations", USED], used);
        plane.store_as("quilt:node:n", ["", "persistentvolumeclaims", "default", "c"], annotate).await;
    };
    report_use("1Mi").await;

    let run = plane.run("1");
    let id = run.write(Method::POST, VOLUMES, &build_volume("new", "c", &json!(NEW_UID))).await;
    let done = report(run.send(Method::POST, RESTORE, &switch_request("c", "new")).await.expect(200));

    let kept = "is kept as long as the history, like that of a deleted claim";
    let stopped = "Delete Pod db-0: it uses claim c, which gets another volume";
    let replaced = format!("Replace PersistentVolumeClaim c: it gets the volume new: its former volume old {kept}");
    assert_eq!(lines(&done), [stopped, &replaced]);
    assert_eq!(done.changes[0].former_volume, None);
    assert_eq!(done.changes[1].former_volume, Some(format!("its former volume old {kept}")));
    assert_eq!(plane.assert_bound("c", "new").await, NEW_UID);
    let metadata = plane.get(&format!("{CLAIMS}/c")).await.expect(200)["metadata"].take();
    assert_eq!(metadata["labels"]["app"], "db");
    assert_eq!(metadata["annotations"][SELECTED_NODE], "n");
    assert_eq!(metadata["annotations"][USED], Value::Null);
    assert_eq!(plane.get(&format!("{PODS}/db-0")).await.expect(200)["metadata"]["deletionGracePeriodSeconds"], 30);

    assert_eq!(plane.restore(switch_request("c", "new")).await.counts.written(), 0);
    let listed = plane.get("/quilt/commands").await.expect(200)["commands"][0]["changes"].take();
    assert_eq!(listed[2]["name"], "c", "{listed}");
    assert_eq!(listed[2]["action"], "update", "{listed}");

    plane.store_as("quilt:node:n", ["", "pods", "default", "db-0"], |pod| *pod = Value::Null).await;
    plane.add_user(owned_by(pod("db-0"), &owner), "c").await;
    plane.set_phase(&format!("{VOLUMES}/old"), "Released").await;
    report_use("2Mi").await;

    let undone = plane.restore(json!({"undo": id})).await;
    assert_eq!(lines(&undone).len(), 2, "{undone:?}");
    assert_eq!(lines(&undone)[0].as_str(), stopped, "{undone:?}");
    assert_eq!(plane.assert_bound("c", "old").await, old_uid);
    assert_eq!(plane.get(&format!("{VOLUMES}/new")).await.expect(200)["metadata"]["deletionTimestamp"], Value::Null);

    let undo = plane.get("/quilt/commands").await.expect(200)["commands"][0]["id"].take();
    plane.restore(json!({"undo": undo})).await;
    assert_eq!(plane.assert_bound("c", "new").await, NEW_UID);
}

#[tokio::test]
async fn a_released_volume_goes_to_a_claim_of_another_name() {
    let plane = Plane::switching().await;
    plane.post(VOLUMES, &build_volume("v", "former", &json!(NEW_UID))).await.expect(201);
    cluster_role(&plane, "claims", &json!([rule(&["*"], "", &["persistentvolumeclaims"])])).await;
    bind(&plane, "default", "claims", "jane").await;
    assert_refused(
        by(&plane, "jane", Method::POST, RESTORE, &switch_request("c", "v")).await,
        403,
        "persistentvolumes",
    );

    let done = plane.restore(switch_request("c", "v")).await;
    assert_eq!(lines(&done), ["Update PersistentVolume v", "Create PersistentVolumeClaim c: it gets the volume v"]);
    assert_ne!(plane.assert_bound("c", "v").await, NEW_UID);
}

#[tokio::test]
async fn on_a_lost_node_pods_go_at_once_and_the_former_volume_is_retained() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("c", "old").await;
    plane.add_user(pod("bare"), "c").await;
    plane.remove(&format!("{CLAIMS}/c")).await;
    plane.lose_node_and_add_volume().await;

    let done = lines(&plane.restore(switch_request("c", "new")).await);
    assert!(done[0].contains("removed at once"), "{done:?}");
    assert!(done[0].contains("nothing creates it again"), "{done:?}");
    assert!(done[1].starts_with("Update PersistentVolume old: it gets the policy Retain"), "{done:?}");
    plane.get(&format!("{PODS}/bare")).await.expect(404);
    plane.assert_bound("c", "new").await;
    assert_eq!(
        plane.get(&format!("{VOLUMES}/old")).await.expect(200)["spec"]["persistentVolumeReclaimPolicy"],
        "Retain"
    );
}

#[tokio::test]
async fn no_claim_is_moved_back_to_a_lost_node() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("c", "old").await;
    plane.add_bound_claim("deleted", "kept").await;
    let at = plane.revision();
    plane.lose_node_and_add_volume().await;
    plane.restore(switch_request("c", "new")).await;
    plane.store_as("ann", ["", "persistentvolumeclaims", "default", "deleted"], |it| *it = Value::Null).await;

    assert_refused(
        plane.post(RESTORE, &switch_request("c", "old")).await,
        409,
        "is on node n, which is missing, is not ready",
    );
    let incomplete = plane.restore(json!({"at": at, "namespace": "default"})).await.incomplete;
    assert!(incomplete[0].contains("default/c: it stays as it is"), "{incomplete:?}");
    assert!(incomplete[0].ends_with("node n"), "{incomplete:?}");
    assert!(incomplete[1].contains("default/deleted: it has its volume again, but the node"), "{incomplete:?}");
    plane.assert_bound("c", "new").await;
}

#[tokio::test]
async fn no_claim_is_moved_back_to_a_directory_that_its_node_has_lost() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("c", "old").await;
    let at = plane.revision();
    plane.lose_node_and_add_volume().await;
    plane.restore(switch_request("c", "new")).await;

    plane.set_readiness("/api/v1/nodes/n", "True").await;
    let report = json!({"volumes.quilt.sh/orphans": r#"{"missing": ["old"]}"#});
    plane.store_as("ann", ["", "nodes", "", "n"], |node| node["metadata"]["annotations"] = report.clone()).await;

    let incomplete = plane.restore(json!({"at": at, "namespace": "default"})).await.incomplete;
    assert!(incomplete[0].contains("default/c: it stays as it is"), "{incomplete:?}");
    plane.assert_bound("c", "new").await;
}

#[tokio::test]
async fn one_refusal_stops_the_switch_of_all_claims() {
    let plane = Plane::switching().await;
    plane.add_bound_claim("a", "old-a").await;
    plane.add_bound_claim("b", "old-b").await;
    for name in ["good", "unfilled", "deleted", "cleaned"] {
        let mut volume = build_volume(name, "gone", &json!(NEW_UID));
        volume["metadata"]["annotations"][SOURCE] = json!("{}");
        field::set_or_remove(
            &mut volume,
            &["metadata", "annotations", CREATED],
            (name != "unfilled").then(|| json!("x")),
        );
        plane.post(VOLUMES, &volume).await.expect(201);
    }
    plane.remove(&format!("{VOLUMES}/deleted")).await;
    plane.post("/api/v1/namespaces/kube-system/pods", &pod("delete-cleaned")).await.expect(201);

    let before = plane.revision();
    for (claim, volume, status, text) in [
        ("b", "missing", 404, "default/b: volume missing does not exist"),
        ("b", "unfilled", 409, "default/b: volume unfilled is not filled"),
        ("b", "deleted", 409, "is being deleted"),
        ("b", "cleaned", 409, "is being deleted"),
        ("b", "good", 409, "belongs to persistentvolumeclaims default/a"),
        ("c", "old-b", 409, "belongs to persistentvolumeclaims default/b"),
        ("a", "good", 400, "twice"),
        ("", "good", 400, "switch[1]: expected the names"),
    ] {
        let both =
            json!({"switch": [switch_request("a", "good")["switch"][0], switch_request(claim, volume)["switch"][0]]});
        assert_refused(plane.post(RESTORE, &both).await, status, text);
    }
    assert_eq!(plane.revision(), before);
}

//! Tests the kinds that need special treatment in a restore, which brings objects back to an earlier or exported state.

use quilt_objects::kinds::Verb;
use quilt_objects::kinds::registry::registry;

use quilt_values::well_known::LOCAL_VOLUMES;

use super::*;
use crate::crud::minimal;
use crate::custom::DEFINITIONS;

/// Returns the smallest valid object of a built-in kind.
pub(super) fn smallest(group: &str, plural: &str, name: &str) -> Value {
    let mut object = minimal(registry().stored(group, plural).expect("a kind"));
    object["metadata"] = json!({"name": name});
    object
}

pub(super) fn owned_by(mut object: Value, owner: &Value) -> Value {
    object["metadata"]["ownerReferences"] = json!([{"apiVersion": owner["apiVersion"], "kind": owner["kind"],
        "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"], "controller": true}]);
    object
}

#[tokio::test]
async fn every_kind_is_cloned_or_left_out() {
    let plane = Plane::defined().await;
    let mut missing = std::collections::BTreeSet::new();
    let is_stored = |kind: &&std::sync::Arc<quilt_objects::kinds::Kind>| {
        kind.allows(Verb::Watch) && kind.group == kind.storage_group && kind.version == kind.storage_version
    };
    for kind in registry().kinds().iter().filter(is_stored) {
        let root = if kind.group.is_empty() { "api" } else { "apis" };
        let namespace = if kind.is_namespaced() { "namespaces/default/" } else { "" };
        plane
            .post(&format!("/{root}/{}/{namespace}{}", kind.api_version(), kind.plural), &minimal(kind))
            .await
            .expect(201);
        missing.insert(kind.kind.to_string());
    }

    let request = json!({"objects": plane.get("/quilt/export").await.expect(200)["items"]});
    for change in report(plane.post("/clusters/c1/quilt/restore", &request).await.expect(200)).changes {
        assert_eq!(change.action, Action::Create, "{change:?}");
        missing.remove(&change.kind);
    }

    let left_out = "CSINode CSIStorageCapacity CertificateSigningRequest Event IPAddress Lease Node ResourceSlice VolumeAttachment";
    assert_eq!(Vec::from_iter(missing).join(" "), left_out);
    assert_eq!(lines(&report(plane.post("/clusters/c1/quilt/restore", &request).await.expect(200))), [""; 0]);
}

#[tokio::test]
async fn a_service_keeps_its_addresses_unless_they_are_taken() {
    let plane = Plane::defined().await;
    let path = format!("{SERVICES}/web");
    let before = plane.post(SERVICES, &service("web", "10.96.0.50")).await.expect(201);
    let request = json!({"at": plane.revision(), "resource": "svc", "name": "web"});

    plane.remove(&path).await;
    assert_eq!(lines(&plane.restore(request.clone()).await), ["Create Service web"]);
    let after = plane.get(&path).await.expect(200);
    assert_eq!(after["spec"], before["spec"]);
    assert_eq!(after["status"], before["status"]);

    plane.post(SERVICES, &service("other", "10.96.0.50")).await.expect(422);
    plane.remove(&path).await;
    plane.post(SERVICES, &service("other", "10.96.0.50")).await.expect(201);

    let line = lines(&plane.restore(request).await).concat();
    assert!(line.contains("address 10.96.0.50 is not free"), "{line}");
    assert!(line.contains("port 30080 is not free"), "{line}");
    assert_ne!(plane.get(&path).await.expect(200)["spec"]["clusterIP"], "10.96.0.50");
}

#[tokio::test]
async fn what_had_finished_does_not_run_again() {
    let plane = Plane::defined().await;
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    for name in ["done", "late", "open"] {
        plane.post(jobs, &smallest("batch", "jobs", name)).await.expect(201);
        plane.post(PODS, &pod(name)).await.expect(201);
        let binding = json!({"metadata": {"name": name}, "target": {"name": "node"}});
        plane.post(&format!("{PODS}/{name}/binding"), &binding).await.expect(201);
    }

    let status = json!({"status": {"startTime": "2026-01-01T00:00:00Z", "completionTime": "2026-01-01T00:01:00Z", "succeeded": 1,
        "conditions": [{"type": "SuccessCriteriaMet", "status": "True"}, {"type": "Complete", "status": "True"}]}});
    let done = plane.patch(&format!("{jobs}/done/status"), MERGE, &status).await.expect(200);
    plane.patch(&format!("{PODS}/done/status"), MERGE, &json!({"status": {"phase": "Succeeded"}})).await.expect(200);
    let at = plane.revision();

    plane.patch(&format!("{jobs}/late/status"), MERGE, &status).await.expect(200);
    plane.patch(&format!("{PODS}/late/status"), MERGE, &json!({"status": {"phase": "Succeeded"}})).await.expect(200);
    plane.remove(jobs).await;
    plane.remove(PODS).await;

    let mut watch = plane.watch(&format!("{jobs}?watch=1&resourceVersion={}", plane.revision())).await;
    let expected = [
        "Skip Pod done: it had ended, and would run again",
        "Skip Pod late: it had ended, and would run again",
        "Replace Pod open: its deletion is stopped: it starts anew, with another uid",
        "Create Job done",
        "Skip Job late: it had ended, and would run again",
        "Create Job open: it had not finished, and starts from the beginning",
    ];

    assert_eq!(lines(&plane.restore(json!({"at": at})).await), expected);
    assert_eq!(watch.next().await.expect("an event")["object"]["status"], done["status"], "from its first version on");
    assert_eq!(plane.get(&format!("{PODS}/open")).await.expect(200)["spec"]["nodeName"], Value::Null);
    assert_eq!(plane.plan(&json!({"at": at, "resource": "job", "name": "late"})).await.counts.create, 1);
}

#[tokio::test]
async fn a_claim_gets_back_only_a_volume_that_has_kept_its_data() {
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let volumes = "/api/v1/persistentvolumes";
    for (policy, driver, meanwhile, is_kept) in [
        ("Retain", "example.com", "released", true),
        ("Delete", "example.com", "released", false),
        ("Delete", "example.com", "nothing", true),
        ("Delete", LOCAL_VOLUMES, "released", true),
        ("Retain", LOCAL_VOLUMES, "released", true),
        ("Delete", LOCAL_VOLUMES, "terminating", false),
        ("Delete", LOCAL_VOLUMES, "being cleaned", false),
    ] {
        let plane = Plane::switching().await;
        let path = format!("{claims}/c");
        let mut claim = smallest("", "persistentvolumeclaims", "c");
        claim["spec"]["volumeName"] = json!("v");
        let uid = plane.post(claims, &claim).await.expect(201)["metadata"]["uid"].take();

        let mut volume = smallest("", "persistentvolumes", "v");
        volume["metadata"]["annotations"] = json!({"pv.kubernetes.io/provisioned-by": driver});
        field::remove(&mut volume, &["spec", "hostPath"]);
        volume["spec"]["csi"] = json!({"driver": driver, "volumeHandle": "v", "volumeAttributes": {"node": "n"}});
        volume["spec"]["persistentVolumeReclaimPolicy"] = json!(policy);
        volume["spec"]["claimRef"] = json!({"namespace": "default", "name": "c", "uid": uid});
        plane.post(volumes, &volume).await.expect(201);
        plane.patch(&format!("{path}/status"), MERGE, &json!({"status": {"phase": "Bound"}})).await.expect(200);

        let at = plane.revision();
        let export = plane.get("/quilt/export?namespace=default").await.expect(200);
        plane.remove(&path).await;
        if meanwhile != "nothing" {
            plane.patch(&path, MERGE, &json!({"metadata": {"finalizers": null}})).await.expect(200);
            let released = json!({"status": {"phase": "Released"}});
            plane.patch(&format!("{volumes}/v/status"), MERGE, &released).await.expect(200);
        }
        match meanwhile {
            "terminating" => plane.remove(&format!("{volumes}/v")).await,
            "being cleaned" => {
                plane.post("/api/v1/namespaces/kube-system/pods", &pod("delete-v")).await.expect(201);
            }
            _ => {}
        }

        let done = plane.restore(json!({"at": at, "namespace": "default"})).await;
        let said = if is_kept { "with the data that is on it now" } else { "without the data" };
        assert!(lines(&done).concat().ends_with(said), "{policy}, {driver}, {meanwhile}: {done:?}");
        assert_eq!(done.notes.concat(), if is_kept { "" } else { "The contents of volumes are not restored." });
        if policy == "Delete" && driver == LOCAL_VOLUMES && is_kept {
            assert_eq!(plane.get(&format!("{volumes}/v")).await.expect(200)["status"]["phase"], "Bound");
        }
        let claim = plane.get(&path).await.expect(200);
        assert_eq!(claim["metadata"]["uid"] == uid, is_kept, "{policy}: {claim}");
        assert_eq!(claim["spec"]["volumeName"] == "v", is_kept, "{policy}: {claim}");
        assert_eq!(claim["status"]["phase"] == "Bound", is_kept, "{policy}: {claim}");

        // A cluster that is restored from the export of another cluster must not delete the storage of that original.
        let clone = plane.post("/clusters/c1/quilt/restore", &json!({"objects": export["items"]})).await.expect(200);
        let clone = report(clone);
        let is_noted = lines(&clone).concat().contains("a node that this cluster does not have");
        assert_eq!(clone.counts.skip, 0);
        assert_eq!(is_noted, policy == "Retain" && driver == LOCAL_VOLUMES);
        plane.get(&format!("/clusters/c1{volumes}/v")).await.expect(if policy == "Retain" { 200 } else { 404 });
    }
}

#[tokio::test]
async fn dependents_follow_their_owner() {
    let plane = Plane::defined().await;
    let sets = "/apis/apps/v1/namespaces/default/replicasets";
    let web = plane.post(DEPLOYMENTS, &deployment("web", 1)).await.expect(201);
    let set = plane.post(sets, &owned_by(smallest("apps", "replicasets", "web-1"), &web)).await.expect(201);
    plane.post(PODS, &owned_by(pod("web-1-a"), &set)).await.expect(201);
    plane.post(CONFIG_MAPS, &owned_by(config_map("a"), &web)).await.expect(201);

    let at = plane.revision();
    for collection in [DEPLOYMENTS, sets, PODS, CONFIG_MAPS] {
        plane.remove(collection).await;
    }

    let alone = plane.plan(&json!({"at": at, "resource": "cm", "name": "a"})).await;
    assert_eq!(lines(&alone), ["Skip ConfigMap a: its owner is gone: restore deployments.apps default/web"]);
    let all = plane.plan(&json!({"at": at, "resource": "deploy", "name": "web"})).await;
    assert_eq!(lines(&all), ["Create Deployment web", "Create ConfigMap a", "Create ReplicaSet web-1"]);

    let again = plane.post(DEPLOYMENTS, &deployment("web", 5)).await.expect(201);
    plane.post(sets, &owned_by(smallest("apps", "replicasets", "web-2"), &again)).await.expect(201);
    assert_eq!(
        lines(&plane.restore(json!({"at": at, "prune": true})).await),
        ["Update Deployment web", "Create ConfigMap a"]
    );
    let map = plane.get(&format!("{CONFIG_MAPS}/a")).await.expect(200);
    assert_eq!(map["metadata"]["ownerReferences"][0]["uid"], again["metadata"]["uid"]);
}

#[tokio::test]
async fn a_custom_resource_comes_back_with_its_definition() {
    let plane = Plane::defined().await;
    plane.fill_shop().await;
    let database = "/apis/example.com/v1/namespaces/shop/databases/web";
    plane.patch(&format!("{database}/status"), MERGE, &json!({"status": {"replicas": 7}})).await.expect(200);
    let at = plane.revision();

    let export = plane.get("/quilt/export").await.expect(200);
    let clone = plane.post("/clusters/c1/quilt/restore", &json!({"objects": export["items"]})).await.expect(200);
    assert!(lines(&report(clone)).concat().contains("Database web: its status starts empty"));

    plane.remove(database).await;
    plane.remove(DEFINITIONS).await;

    let expected = ["Create CustomResourceDefinition databases.example.com", "Create Database web"];
    assert_eq!(
        lines(&plane.plan(&json!({"at": at, "resource": "crd", "name": "databases.example.com"})).await),
        expected
    );
    assert_eq!(
        lines(&plane.restore(json!({"at": at, "resource": "database", "namespace": "shop", "name": "web"})).await),
        expected
    );
    assert_eq!(plane.get(database).await.expect(200)["status"]["replicas"], 7);
}

#[tokio::test]
async fn a_revoked_token_stays_revoked() {
    let plane = Plane::defined().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    plane.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "a"}})).await.expect(201);
    let token = json!({"type": "kubernetes.io/service-account-token", "metadata": {"name": "t", "annotations": {"kubernetes.io/service-account.name": "a"}}});
    let token = plane.post(secrets, &token).await.expect(201);
    let at = plane.revision();

    plane.remove(secrets).await;
    assert_eq!(lines(&plane.restore(json!({"at": at})).await), [""; 0]);

    let sent = plane.restore(json!({"objects": [token]})).await;
    assert_eq!(sent.counts.written(), 0, "{sent:?}");
    assert!(sent.notes[0].contains("1 of the objects"), "{sent:?}");
}

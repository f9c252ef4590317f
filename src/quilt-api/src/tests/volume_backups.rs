//! Tests volume backups: which restic repositories a node may access, when it gets a backup task, and what its reports
//! change. The submodules test the other aspects of backups.
//!
//! The backups of each PersistentVolumeClaim are in a *repository* of the backup tool restic, which nodes reach through
//! the Quilt API. A *task* tells a node to work on a repository, for example to take or verify a backup.

mod catalog;
mod customer;
mod lifetime;
mod memory;
mod orphans;
mod overdue;
mod races;
mod restored;
mod transfers;

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use quilt_api_types::volume_backups::{REQUEST, VolumeStatus};
use quilt_kube_api::store::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, StoredObject};
use quilt_values::volumes::{BACKUP_EVERY, SOURCE};
use quilt_values::well_known::LOCAL_VOLUMES;
use serde_json::{Value, json};

use self::memory::Memory;
use super::{Joined, Plane, api};
use crate::server::Quilt;

/// The SHA-256 of `x`.
const HASH: &str = "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881";

async fn start() -> (Plane, Joined) {
    let mut plane = Plane::start().await;
    let backup_store = Some(Arc::new(Memory::default()) as _);
    plane.quilt = Arc::new(Quilt::with_backup_store(api(&plane.replica), backup_store));

    let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&cluster, "n1", json!({})).await;
    (plane, node)
}

/// Stores the claim `name` and its volume `pvc-NAME` on the node `n1`. `annotations` has the annotations of the claim,
/// and then those of the volume.
async fn bind(plane: &Plane, node: &Joined, name: &str, annotations: [Value; 2]) {
    let [of_claim, of_volume] = annotations;
    let volume = format!("pvc-{name}");
    let modes = json!(["ReadWriteOnce"]);
    let size = json!({"storage": "1Gi"});

    let claim = json!({"metadata": {"namespace": "default", "name": name, "uid": name, "annotations": of_claim},
        "spec": {"volumeName": volume, "accessModes": modes, "resources": {"requests": size}, "volumeMode": "Filesystem"}});
    let key = PERSISTENT_VOLUME_CLAIMS.key(&node.cluster, "default", name).expect("a key");
    plane.store(&StoredObject::new(key, claim)).await;

    let object = json!({"metadata": {"name": volume, "uid": volume, "annotations": of_volume}, "spec": {
        "accessModes": modes, "capacity": size, "volumeMode": "Filesystem",
        "claimRef": {"namespace": "default", "name": name, "uid": name},
        "csi": {"driver": LOCAL_VOLUMES, "volumeHandle": volume, "volumeAttributes": {"node": "n1"}}}});
    plane.store(&StoredObject::new(PERSISTENT_VOLUMES.key(&node.cluster, "", &volume).expect("a key"), object)).await;
}

/// Sends the body `x` to a path below the node's `volumes/`. Returns the status and the body of the response.
async fn send(plane: &Plane, node: &Joined, method: &str, path: &str) -> (u16, Bytes) {
    let request = Request::builder().method(method).uri(node.path(&format!("volumes/{path}")));
    let request = request.header("x-quilt-node-token", &node.token).body(Body::from("x")).expect("a request");
    let (parts, body) = plane.quilt.serve(request).await.into_parts();
    (parts.status.as_u16(), body.collect().await.expect("a body").to_bytes())
}

#[tokio::test]
async fn a_node_writes_only_the_repositories_of_its_claims() {
    let (plane, node) = start().await;
    bind(&plane, &node, "data", [json!({BACKUP_EVERY: "1h"}), json!({})]).await;
    bind(&plane, &node, "plain", [json!({}), json!({})]).await;

    let file = format!("pvc-data/restic/own/data/{HASH}");
    for (method, path, status) in [
        ("POST", &*file, 200),
        ("GET", &file, 200),
        ("POST", &file.replace("2d71", "0000"), 400),
        ("POST", "pvc-data/restic/own/config", 200),
        ("POST", "pvc-data/restic/own/config", 409),
        ("DELETE", "pvc-data/restic/own/config", 405),
        ("GET", "pvc-data/restic/own/../plain/config", 404),
        ("GET", "pvc-data/restic/own/data/ab", 404),
        ("GET", "pvc-data/restic/source/config", 409),
        ("POST", "pvc-plain/restic/own/config", 409),
    ] {
        assert_eq!(send(&plane, &node, method, path).await.0, status, "{method} {path}");
    }

    let neighbour = plane.register(&node.cluster, "n2", json!({})).await;
    assert_eq!(send(&plane, &neighbour, "GET", &file).await.0, 409);

    let stranger = plane.register(&plane.cluster("d", "10.43.0.0/16", 24).await, "n1", json!({})).await;
    assert_eq!(send(&plane, &Joined { cluster: node.cluster.clone(), ..stranger }, "GET", &file).await.0, 401);
}

#[tokio::test]
async fn the_lost_end_of_a_file_is_no_outage() {
    let (plane, node) = start().await;
    bind(&plane, &node, "data", [json!({BACKUP_EVERY: "1h"}), json!({})]).await;
    let file = format!("pvc-data/restic/own/data/{HASH}");
    assert_eq!(send(&plane, &node, "POST", &file).await.0, 200);

    for (range, status) in [("bytes=0-0", 206), ("bytes=1-9", 404)] {
        let request = Request::get(node.path(&format!("volumes/{file}"))).header("range", range);
        let request = request.header("x-quilt-node-token", &node.token).body(Body::empty()).expect("a request");
        assert_eq!(plane.quilt.serve(request).await.status(), status, "{range}");
    }
}

#[tokio::test]
async fn another_cluster_reads_a_backup_only_with_a_grant_and_until_it_is_restored() {
    let (plane, node) = start().await;
    for name in ["data", "other"] {
        bind(&plane, &node, name, [json!({BACKUP_EVERY: "1h"}), json!({})]).await;
        send(&plane, &node, "POST", &format!("pvc-{name}/restic/own/snapshots/{HASH}")).await;
    }

    let reader = plane.register(&plane.cluster("d", "10.43.0.0/16", 24).await, "n1", json!({})).await;
    let path = format!("/api/clusters/{}/volume-backups?into={}", node.cluster, reader.cluster);
    let listed = plane.tenant("GET", &path, Value::Null).await.expect(200);
    let file = format!("pvc-copy/restic/source/snapshots/{HASH}");

    let made = plane.operator("POST", "/api/admin/tenants/default/keys", json!({"role": "admin"})).await.expect(201);
    let lesser = [("X-Api-Key", made["api_key"].as_str().expect("a key"))];
    plane.send("GET", &path, &lesser, "").await.refused(403, "FORBIDDEN");

    let tenant = plane.operator("POST", "/api/admin/tenants", json!({"name": "other"})).await.expect(201);
    let stranger = [("X-Api-Key", tenant["api_key"].as_str().expect("a key"))];
    plane.send("GET", &path, &stranger, "").await.refused(404, "NOT_FOUND");

    let [own, other] = [0, 1].map(|n| &listed["backups"][n]["grant"]);
    for (claim, grant, status) in
        [("data", &Value::Null, 403), ("data", other, 403), ("../x", own, 409), ("data", own, 200)]
    {
        let source = json!({"cluster": node.cluster, "claim": claim, "backup": HASH, "grant": grant});
        bind(&plane, &reader, "copy", [json!({}), json!({SOURCE: source.to_string()})]).await;
        assert_eq!(send(&plane, &reader, "GET", &file).await.0, status, "{source}");
    }
    assert_eq!(send(&plane, &reader, "DELETE", &file).await.0, 403);

    let create = async |mark: &str| {
        let body = json!({"mark": mark, "is_found": false});
        plane.agent(&reader, "POST", "volumes/pvc-copy/creation", body).await.expect(200)
    };
    let empty = create("5f0c2a").await;
    assert_eq!(empty["mark"], Value::Null);
    assert_eq!(empty["source"]["claim"], "data");
    assert_eq!(create("filled5f").await["mark"], "filled5f");
    assert_eq!(send(&plane, &reader, "GET", &file).await.0, 409);
}

#[tokio::test]
async fn a_request_wakes_the_node_and_ends_with_its_report() {
    let (plane, node) = start().await;
    bind(&plane, &node, "data", [json!({}), json!({})]).await;
    let poll = async |wait_secs: u64| {
        let path = format!("backup-tasks?volumes=pvc-data,pvc-gone&wait_secs={wait_secs}");
        plane.agent(&node, "GET", &path, Value::Null).await.expect(200)["tasks"].clone()
    };

    tokio::join!(poll(30), bind(&plane, &node, "data", [json!({REQUEST: "verify 1"}), json!({})]));

    for (state, progress) in [("running", Some("half".to_owned())), ("failed", None)] {
        assert_eq!(poll(0).await[0]["verb"], "verify");
        let report = json!({"verb": "verify", "state": state, "message": "half", "request": "verify 1"});
        plane.agent(&node, "POST", "volumes/pvc-data/report", report).await.expect(200);

        let volume = PERSISTENT_VOLUMES.get(&plane.view().await, &node.cluster, "", "pvc-data").expect("read");
        let status = VolumeStatus::read(&volume.expect("the volume").value);
        assert_eq!(status.answer.is_some_and(|(_, outcome)| outcome.is_failed), progress.is_none());
        assert_eq!(status.progress, progress);
    }

    assert_eq!(poll(0).await, json!([]));
}

#[tokio::test]
async fn a_clone_is_copied_only_while_its_source_has_its_volume() {
    let (plane, node) = start().await;
    bind(&plane, &node, "data", [json!({}), json!({})]).await;

    for (claim, status) in [("former", 409), ("data", 200)] {
        let source = json!({"volume": "pvc-data", "original": ["pvc-data", claim]});
        bind(&plane, &node, "copy", [json!({}), json!({SOURCE: source.to_string()})]).await;
        let body = json!({"mark": "filled5f", "is_found": false});
        plane.agent(&node, "POST", "volumes/pvc-copy/creation", body).await.expect(status);
    }
}

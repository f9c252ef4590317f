//! Tests the reports of orphans: volume directories on a node that belong to no PersistentVolume.

use quilt_api_types::volume_backups::{ORPHANS_MAX, Orphans};
use quilt_kube_api::store::NODES;
use quilt_values::volumes::CREATED;
use serde_json::{Value, json};

use super::{bind, start};
use crate::tests::{Joined, Plane};

/// Reports these directories from the node. Returns the orphans that its Node then lists.
async fn report(plane: &Plane, node: &Joined, handles: &[String]) -> Orphans {
    let unknown = Vec::from_iter(
        handles.iter().map(|handle| json!({"handle": handle, "claim": "shop/data", "bytes": 1, "changed_at": 1})),
    );
    plane.agent(node, "POST", "directories", json!({"handles": handles, "unknown": unknown})).await.expect(200);

    let object = NODES.get(&plane.view().await, &node.cluster, "", "n1").expect("read").expect("the Node");
    Orphans::read(&object.value)
}

#[tokio::test]
async fn only_a_directory_without_a_volume_is_an_orphan() {
    let (plane, node) = start().await;
    bind(&plane, &node, "data", [json!({}), json!({})]).await;
    let polled = plane.agent(&node, "GET", "backup-tasks?volumes=pvc-data,pvc-new", Value::Null).await.expect(200);
    assert_eq!(polled["unknown"], json!(["pvc-new"]));

    let orphans = report(&plane, &node, &["pvc-data", "pvc-new", "../pods"].map(str::to_owned)).await;
    let found = Vec::from_iter(orphans.directories.iter().map(|it| (it.handle.as_str(), it.claim.as_deref())));
    assert_eq!(found, [("pvc-new", Some("shop/data"))]);

    assert_eq!(report(&plane, &node, &["pvc-data".to_owned()]).await, Orphans::default());
}

#[tokio::test]
async fn a_long_report_is_cut_and_counted() {
    let (plane, node) = start().await;
    let orphans = report(&plane, &node, &Vec::from_iter((0..ORPHANS_MAX + 5).map(|n| format!("pvc-{n}")))).await;
    assert_eq!(orphans.directories.len(), ORPHANS_MAX);
    assert_eq!(orphans.omitted, 5);
}

#[tokio::test]
async fn a_volume_that_has_lost_its_directory_is_named() {
    let (plane, node) = start().await;
    bind(&plane, &node, "data", [json!({}), json!({CREATED: "5f"})]).await;
    bind(&plane, &node, "unused", [json!({}), json!({})]).await;
    assert_eq!(report(&plane, &node, &[]).await.missing, ["pvc-data"]);
}

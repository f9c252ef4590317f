//! Tests the response to the agent of a node that the control plane does not know, for example because it was removed.

use quilt_kube_api::access::authn::secret::Digest;
use quilt_proto::ReplicaId;
use quilt_raft::{Options, Parts, Replica};
use serde_json::{Value, json};

use super::Plane;

#[tokio::test]
async fn the_refusal_names_the_control_plane_that_has_accepted_the_node() {
    let plane = Plane::start().await;
    for (name, deleted) in [("node", "/nodes/NODE"), ("kept", ""), ("purged", "?now=true")] {
        let cluster = plane.cluster(name, "10.0.0.0/16", 24).await;
        let node = plane.register(&cluster, "n", json!({})).await;
        let accepted = plane.agent(&node, "GET", "revisions", Value::Null).await;
        let path = format!("/api/clusters/{cluster}{}", deleted.replace("NODE", &node.id));
        plane.tenant("DELETE", &path, Value::Null).await.expect(200);

        let expected = json!({
            "control_plane": accepted.headers["x-quilt-control-plane"].to_str().expect("text"),
            "cluster_id": cluster, "node_id": node.id, "token_sha256": Digest::from_plain(&node.token).as_str(),
        });
        for (method, route) in [("GET", "allocation"), ("GET", "revisions"), ("POST", "heartbeat")] {
            // The status must stay 401, because agents of quiltd 0.4.0 look only at the status.
            let refused = plane.other().agent(&node, method, route, Value::Null).await.expect(401);
            assert_eq!(refused["details"]["received"], expected, "{name} {route}");
        }
    }
}

#[tokio::test]
async fn a_restored_control_plane_has_another_id() {
    let mut ids = Vec::new();
    for epoch in [0, 7] {
        let options = Options { epoch, ..Options::new(ReplicaId(1), "memory") };
        let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
        ids.push(super::api(&replica).id_and_epoch.clone());
    }
    assert_ne!(ids[0], ids[1]);
}

//! Tests the setting `wireguard` of a cluster, and the field `peering` of heartbeats: the keys and addresses that reach
//! the other nodes, and the condition `PeersUnreachable`.

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::ConnectInfo;
use http::Request;
use quilt_kube_api::store::NODES;
use quilt_proto::ReplicaId;
use quilt_raft::{Options, Parts, Replica};
use quilt_values::condition;
use serde_json::{Value, json};

use super::{Answer, Joined, Plane};

const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
const NETWORK: &str = "network?wireguard=supported";

fn heartbeat(unreachable: &Value) -> Value {
    let peering = json!({"public_key": KEY, "wireguard_port": 51820, "dns_port": 1053, "unreachable": unreachable});
    json!({"state": "ready", "peering": peering})
}

/// A cluster without WireGuard, whose two nodes have reported a key.
struct Pair {
    plane: Plane,
    one: Joined,
    two: Joined,
}

impl Pair {
    async fn start() -> Self {
        Self::start_on(Plane::start().await).await
    }

    async fn start_on(plane: Plane) -> Self {
        let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
        let one = plane.register(&cluster, "one", json!({})).await;
        let two = plane.register(&cluster, "two", json!({"private_ip": "10.0.0.11"})).await;
        for node in [&one, &two] {
            plane.agent(node, "POST", "heartbeat", heartbeat(&Value::Null)).await.expect(200);
        }
        Self { plane, one, two }
    }

    async fn switch(&self, wireguard: bool) -> Answer {
        let path = format!("/api/admin/clusters/{}", self.one.cluster);
        self.plane.operator("PATCH", &path, json!({"wireguard": wireguard})).await
    }

    /// Sends a heartbeat of the node `two`.
    async fn beat(&self, body: Value) -> Answer {
        self.plane.agent(&self.two, "POST", "heartbeat", body).await
    }

    async fn beat_from(&self, address: &str) {
        let client = SocketAddr::new(address.parse().expect("an address"), 4711);
        let request = Request::post(self.two.path("heartbeat")).header("X-Quilt-Node-Token", &self.two.token);
        let request = request.extension(ConnectInfo(client)).body(heartbeat(&Value::Null).to_string().into());
        let response = Box::pin(self.plane.quilt.serve(request.expect("a request"))).await;
        assert_eq!(response.status(), 200);
    }

    /// Returns what the node `one` is told about `two`.
    async fn contact(&self) -> Value {
        self.plane.agent(&self.one, "GET", NETWORK, Value::Null).await.expect(200)["nodes"]["two"]["contact"].take()
    }

    /// Returns the status and the message of a condition of `two`.
    async fn condition(&self, kind: &str) -> Option<String> {
        let node = NODES.by_uid(&self.plane.view().await, &self.two.cluster, &self.two.id).expect("reads")?;
        let found = condition::get(&node.value, kind)?;
        Some(format!("{}: {}", found["status"].as_str()?, found["message"].as_str()?))
    }
}

#[tokio::test]
async fn peers_get_the_key_and_the_private_address_first() {
    let pair = Pair::start().await;
    pair.beat_from("198.51.100.1").await;
    let expected = json!({"public_key": KEY, "addresses": ["10.0.0.11", "203.0.113.10"], "wireguard_port": 51820,
        "dns_port": 1053, "is_ready": true});
    assert_eq!(pair.contact().await, expected, "only WireGuard needs observed addresses");

    pair.switch(true).await.expect(200);
    // Each is sent twice, so that the replica remembers a heartbeat that changes nothing.
    for address in ["198.51.100.1", "198.51.100.2", "::ffff:198.51.100.3", "198.51.100.4", "10.0.0.11", "127.0.0.1"] {
        pair.beat_from(address).await;
        pair.beat_from(address).await;
    }
    let addresses = json!(["10.0.0.11", "203.0.113.10", "198.51.100.4", "198.51.100.3", "198.51.100.2"]);
    assert_eq!(pair.contact().await["addresses"], addresses);
}

#[tokio::test]
async fn a_stopped_agent_keeps_its_key_and_a_removed_node_loses_it() {
    let pair = Pair::start().await;
    pair.beat(json!({"state": "not_ready"})).await.expect(200);
    assert_eq!(pair.contact().await["public_key"], KEY);
    assert_eq!(pair.contact().await["is_ready"], false);

    let path = format!("/api/clusters/{}/nodes/{}", pair.two.cluster, pair.two.id);
    let removed = pair.plane.tenant("DELETE", &path, Value::Null).await;
    assert!(removed.status < 300, "{removed:?}");
    assert_eq!(pair.contact().await, Value::Null);
}

#[tokio::test]
async fn the_setting_ends_a_waiting_poll() {
    let pair = Pair::start().await;
    let first = pair.plane.agent(&pair.one, "GET", NETWORK, Value::Null).await;
    assert_eq!(first.body["wireguard"], false);

    let tag = first.headers["etag"].to_str().expect("a tag");
    let headers = [("X-Quilt-Node-Token", pair.one.token.as_str()), ("If-None-Match", tag)];
    let path = pair.one.path(&format!("{NETWORK}&wait_secs=30"));
    let switch = async {
        while pair.plane.replica.status().load.watched_prefixes == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        pair.switch(true).await.expect(200)
    };

    let (polled, cluster) = tokio::join!(pair.plane.send("GET", &path, &headers, ""), switch);
    assert_eq!(cluster["wireguard"], true);
    assert_eq!(polled.expect(200)["wireguard"], true);
}

#[tokio::test]
async fn a_node_without_a_key_prevents_the_setting() {
    let pair = Pair::start().await;
    pair.beat(json!({"state": "ready"})).await.expect(200);

    let refused = pair.switch(true).await;
    refused.refused(409, "CONFLICT");
    assert_eq!(refused.body["error"], "nodes have no key for WireGuard (1): two");
}

#[tokio::test]
async fn an_agent_without_wireguard_gets_no_network_and_its_node_says_why() {
    let pair = Pair::start().await;
    pair.switch(true).await.expect(200);

    pair.plane.agent(&pair.two, "GET", "network", Value::Null).await.refused(409, "CONFLICT");
    pair.beat(json!({"state": "ready"})).await.expect(200);
    let problem = pair.condition("NetworkUnavailable").await.expect("a condition");
    assert!(problem.starts_with("True: the cluster uses WireGuard"), "{problem}");
}

#[tokio::test]
async fn only_agents_add_nodes_to_a_cluster_with_wireguard() {
    let pair = Pair::start().await;
    pair.switch(true).await.expect(200);
    pair.plane.register(&pair.one.cluster, "three", json!({})).await;

    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "kubelet"}});
    let request = Request::post(format!("/clusters/{}/api/v1/nodes", pair.one.cluster));
    let request = request.header("authorization", format!("Bearer {}", pair.plane.key));
    let request = request.header("content-type", "application/json").body(node.to_string().into());
    let response = pair.plane.kubernetes().handle(request.expect("a request")).await.expect("a response");
    assert_eq!(response.status(), 403);
}

#[tokio::test]
async fn nothing_is_stored_below_the_feature_level() {
    let options = Options { feature_level: 3, ..Options::new(ReplicaId(1), "memory") };
    let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
    replica.admin().initialize([(ReplicaId(1), String::new())].into()).await.expect("it has no data");
    let pair = Pair::start_on(Plane::start_on(replica).await).await;

    assert_eq!(pair.contact().await, Value::Null);
    assert_eq!(pair.switch(true).await.status, 503);
}

#[tokio::test]
async fn unreachable_peers_become_a_condition() {
    let pair = Pair::start().await;
    pair.beat(heartbeat(&json!({"count": 0, "names": []}))).await.expect(200);
    assert_eq!(pair.condition("PeersUnreachable").await, None);

    pair.beat(heartbeat(&json!({"count": 3, "names": ["a", "b"]}))).await.expect(200);
    // An agent that has restarted does not know yet.
    pair.beat(heartbeat(&Value::Null)).await.expect(200);
    let shown = pair.condition("PeersUnreachable").await.expect("a condition");
    assert!(
        shown.starts_with("True: this node cannot reach the Pods of a, b and 1 more: open UDP port 4789"),
        "{shown}"
    );

    let path = format!("/api/clusters/{}/nodes", pair.two.cluster);
    let nodes = pair.plane.tenant("GET", &path, Value::Null).await.expect(200);
    let two = nodes["nodes"].as_array().expect("a list").iter().find(|node| node["name"] == "two").expect("listed");
    assert_eq!(two["unreachable_peers"], json!({"count": 3, "names": ["a", "b"]}));

    pair.beat(heartbeat(&json!({"count": 0, "names": []}))).await.expect(200);
    let shown = pair.condition("PeersUnreachable").await.expect("a condition");
    assert!(shown.starts_with("False"), "{shown}");
}

#[tokio::test]
async fn invalid_reports_are_refused() {
    let pair = Pair::start().await;
    for (field, value) in [
        ("public_key", json!("AAAA")),
        ("wireguard_port", json!(0)),
        ("dns_port", json!(65_536)),
        ("unreachable", json!({"count": 1, "names": []})),
        ("unreachable", json!({"count": 99, "names": vec!["a"; 11]})),
        ("unreachable", json!({"count": 1, "names": ["a".repeat(254)]})),
        ("unreachable", json!({"count": 1, "names": ["a\nb"]})),
    ] {
        let mut body = heartbeat(&Value::Null);
        body["peering"][field] = value;

        let answer = pair.beat(body).await;
        assert!([400, 422].contains(&answer.status), "{field}: {answer:?}");
        assert!(answer.body.to_string().contains("peering"), "{field}: {answer:?}");
    }
}

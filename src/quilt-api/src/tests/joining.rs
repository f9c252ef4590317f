//! Tests how a kubelet joins a tenant's cluster: what it reads without a credential, its certificates, and its subnet.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use http_body_util::BodyExt;
use quilt_kube_api::leader::joining::Checker;
use quilt_kube_api::store::NODES;
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_objects::rules::system_objects::JOINING_NODES;
use quilt_proto::{Op, ReplicaId, Txn};
use quilt_raft::Replica;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::{Value, json};

use crate::tests::{Answer, LONG, Plane};

const INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
const TOKENS: &str = "/api/v1/namespaces/kube-system/secrets";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const TOKEN: &str = "abcdef.0123456789abcdef";

/// The identity with which a request is sent.
#[derive(Clone, Copy)]
enum Client {
    Admin,
    Anonymous,
    /// A client with the bootstrap token [`TOKEN`].
    Token,
    /// The kubelet of the node `n1`.
    Kubelet,
}

/// A tenant's cluster whose Pod CIDR has room for the subnets of four nodes.
struct World {
    plane: Plane,
    server: Server,
    cluster: String,
}

impl World {
    async fn start() -> Self {
        let plane = Plane::start().await;
        let server = plane.kubernetes();
        let cluster = plane.cluster("c", "10.42.0.0/22", 24).await;
        server.api().options.serving_ca.replace("the CA");
        Self { plane, server, cluster }
    }

    /// Runs the leader's periodic check once. It updates `cluster-info`, deletes expired bootstrap tokens, and gives
    /// subnets to Nodes that have none.
    async fn check(&self) {
        Checker::default().check(&self.server.api().writer).await.expect("checked");
    }

    async fn send(&self, client: Client, method: &str, path: &str, body: Value) -> Answer {
        self.send_to(&self.cluster, client, method, path, body).await
    }

    async fn send_to(&self, cluster: &str, client: Client, method: &str, path: &str, body: Value) -> Answer {
        let content = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder().method(method).uri(format!("/clusters/{cluster}{path}"));
        let request = request.header("host", "api.example:6443").header("content-type", content);
        let admin = format!("Bearer {}", self.plane.admin);
        let request = match client {
            Client::Admin => request.header("authorization", admin),
            Client::Anonymous => request,
            Client::Token => request.header("authorization", format!("Bearer {TOKEN}")),
            Client::Kubelet => request
                .header("authorization", admin)
                .header("impersonate-user", "system:node:n1")
                .header("impersonate-group", "system:nodes"),
        };

        let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
        answer(&self.server, request.body(body).expect("a request")).await
    }

    async fn get(&self, client: Client, path: &str) -> Answer {
        self.send(client, "GET", path, Value::Null).await
    }

    /// Creates a token as `kubeadm token create` does.
    async fn token(&self, id: &str, expiration: &str) {
        let data = json!({
            "token-id": id, "token-secret": "0123456789abcdef", "expiration": expiration,
            "usage-bootstrap-authentication": "true", "usage-bootstrap-signing": "true", "auth-extra-groups": JOINING_NODES,
        });
        let name = format!("bootstrap-token-{id}");
        let secret = json!({"metadata": {"name": name}, "type": "bootstrap.kubernetes.io/token", "stringData": data});
        self.send(Client::Admin, "POST", TOKENS, secret).await.expect(201);
    }

    async fn create_node(&self, client: Client, name: &str, spec: Value) -> Answer {
        self.send(client, "POST", "/api/v1/nodes", json!({"metadata": {"name": name}, "spec": spec})).await
    }

    /// Returns for how long a new Pod tolerates a lost node.
    async fn toleration(&self, cluster: &str) -> Value {
        let pod = json!({"metadata": {"generateName": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let mut pod =
            self.send_to(cluster, Client::Admin, "POST", "/api/v1/namespaces/default/pods", pod).await.expect(201);
        pod["spec"]["tolerations"][0]["tolerationSeconds"].take()
    }

    async fn subnet_of(&self, node: &str) -> Value {
        self.get(Client::Admin, &format!("/api/v1/nodes/{node}")).await.expect(200)["spec"]["podCIDR"].take()
    }
}

async fn answer(server: &Server, request: Request<Body>) -> Answer {
    let (parts, body) = server.handle(request).await.expect("a response").into_parts();
    let body = serde_json::from_slice(&body.collect().await.expect("a body").to_bytes()).unwrap_or_default();
    Answer { status: parts.status.as_u16(), headers: parts.headers, body }
}

fn keys(map: &Value) -> Vec<&str> {
    map["data"].as_object().expect("data").keys().map(String::as_str).collect()
}

const LATER: &str = "2999-01-01T00:00:00Z";

/// `cluster-info` has a signature for each valid token, and the current CA. Expired tokens are deleted.
#[tokio::test]
async fn cluster_info_follows_the_tokens() {
    let world = World::start().await;
    world.token("abcdef", LATER).await;
    world.token("former", "2020-01-01T00:00:00Z").await;

    world.check().await;
    let info = world.get(Client::Admin, INFO).await.expect(200);
    assert_eq!(keys(&info), ["jws-kubeconfig-abcdef", "kubeconfig"]);
    let kubeconfig: Value = serde_saphyr::from_str(info["data"]["kubeconfig"].as_str().expect("text")).expect("YAML");
    let server = format!("https://127.0.0.1:7445/clusters/{}", world.cluster);
    let expected = json!({"server": server, "certificate-authority-data": STANDARD.encode("the CA")});
    assert_eq!(kubeconfig["clusters"], json!([{"name": "", "cluster": expected}]));
    world.get(Client::Admin, &format!("{TOKENS}/bootstrap-token-former")).await.expect(404);

    let before = world.plane.view().await.revision();
    world.check().await;
    assert_eq!(world.plane.view().await.revision(), before, "nothing has changed");

    let asked = world.get(Client::Anonymous, INFO).await.expect(200);
    let direct = info["data"]["kubeconfig"].as_str().expect("text").replace("127.0.0.1:7445", "api.example:6443");
    assert_eq!(asked["data"]["kubeconfig"], direct, "a node keeps the address by which it has asked");
    assert_ne!(asked["data"]["jws-kubeconfig-abcdef"], info["data"]["jws-kubeconfig-abcdef"]);

    let own = json!({"data": {"kubeconfig": "server: https://balancer.example\n"}});
    world.send(Client::Admin, "PATCH", INFO, own.clone()).await.expect(200);
    assert_eq!(world.get(Client::Anonymous, INFO).await.expect(200)["data"]["kubeconfig"], own["data"]["kubeconfig"]);

    world.send(Client::Admin, "DELETE", &format!("{TOKENS}/bootstrap-token-abcdef"), Value::Null).await.expect(200);
    world.check().await;
    assert_eq!(world.get(Client::Admin, INFO).await.expect(200)["data"], own["data"]);

    world.send(Client::Admin, "DELETE", INFO, Value::Null).await.expect(200);
    world.check().await;
    assert_eq!(world.get(Client::Admin, INFO).await.expect(200)["data"]["kubeconfig"], info["data"]["kubeconfig"]);
}

/// RBAC decides whether anonymous clients may read the public documents (`cluster-info` and the OpenID documents), and
/// no binding lets them read anything else. To them, a cluster without a bootstrap token looks like a cluster that does
/// not exist.
#[tokio::test]
async fn anonymous_clients_reach_only_public_documents() {
    let world = World::start().await;
    let missing = world.send_to("nowhere", Client::Anonymous, "GET", INFO, Value::Null).await.expect(401);
    assert_eq!(world.get(Client::Anonymous, INFO).await.expect(401), missing);
    world.send_to("default", Client::Anonymous, "GET", INFO, Value::Null).await.expect(200);

    world.token("abcdef", LATER).await;
    world.get(Client::Anonymous, INFO).await.expect(200);
    assert_eq!(world.get(Client::Anonymous, "/openid/v1/jwks").await.expect(401), missing);

    let binding = format!("{RBAC}/namespaces/kube-public/rolebindings/kubeadm:bootstrap-signer-clusterinfo");
    world.send(Client::Admin, "PATCH", &binding, json!({"subjects": null})).await.expect(200);
    assert_eq!(world.get(Client::Anonymous, INFO).await.expect(401), missing);

    let all = json!({"metadata": {"name": "all"}, "subjects": [{"kind": "User", "name": "system:anonymous"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"}});
    let bound = world.send(Client::Admin, "POST", &format!("{RBAC}/clusterrolebindings"), all).await;
    assert!(bound.headers["warning"].to_str().expect("text").contains("reach only kube-public/cluster-info"));

    for open in [INFO, "/openid/v1/jwks", "/.well-known/openid-configuration"] {
        world.get(Client::Anonymous, open).await.expect(200);
    }
    for closed in [TOKENS, "/api/v1/namespaces/kube-public/configmaps", "/version", "/readyz", "/api"] {
        assert_eq!(world.get(Client::Anonymous, closed).await.expect(401), missing, "{closed}");
    }
    world.send(Client::Anonymous, "DELETE", INFO, Value::Null).await.expect(401);
}

fn signing_request(signer: &str, node: &str, names: &[&str]) -> Value {
    let mut params = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).expect("names");
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
    let request = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
        .expect("a request");
    let usage = if names.is_empty() { "client auth" } else { "server auth" };
    json!({"metadata": {"generateName": "csr-"}, "spec": {"request": STANDARD.encode(request.pem().expect("PEM")),
        "signerName": format!("kubernetes.io/{signer}"), "usages": ["digital signature", usage]}})
}

/// With a bootstrap token, a kubelet reads its configuration and gets a client certificate. With that certificate it
/// gets serving certificates for the addresses of its Node.
#[tokio::test]
async fn a_token_is_enough_to_join() {
    let world = World::start().await;
    world.token("abcdef", LATER).await;

    for (name, key, field, expected) in [
        ("kubeadm-config", "ClusterConfiguration", "/networking/podSubnet", "10.42.0.0/22"),
        ("kubelet-config", "kubelet", "/clusterDNS/0", "10.96.0.10"),
    ] {
        let map =
            world.get(Client::Token, &format!("/api/v1/namespaces/kube-system/configmaps/{name}")).await.expect(200);
        let config: Value = serde_saphyr::from_str(map["data"][key].as_str().expect("text")).expect("YAML");
        assert_eq!(config.pointer(field), Some(&json!(expected)));
    }
    world.get(Client::Token, "/api/v1/nodes/n1").await.expect(404);
    world.get(Client::Token, TOKENS).await.expect(403);

    let is_issued = async |client, request| {
        world.send(client, "POST", REQUESTS, request).await.expect(201)["status"]["certificate"].is_string()
    };
    assert!(is_issued(Client::Token, signing_request("kube-apiserver-client-kubelet", "n1", &[])).await);

    let serving = |node, names: &[&str]| signing_request("kubelet-serving", node, names);
    assert!(!is_issued(Client::Kubelet, serving("n1", &["n1"])).await, "there is no such Node");
    let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "n1"}]);
    world.create_node(Client::Kubelet, "n1", json!({})).await.expect(201);
    let status = json!({"status": {"addresses": addresses}});
    world.send(Client::Kubelet, "PATCH", "/api/v1/nodes/n1/status", status).await.expect(200);

    for _first_and_renewed in 0..2 {
        assert!(is_issued(Client::Kubelet, serving("n1", &["n1", "192.0.2.1"])).await);
    }
    assert!(!is_issued(Client::Kubelet, serving("n1", &["n1", "192.0.2.2"])).await, "another address");
    assert!(!is_issued(Client::Kubelet, serving("n2", &["n1"])).await, "another name");
    assert!(!is_issued(Client::Token, serving("n1", &["n1"])).await, "not by the kubelet");
}

#[tokio::test]
async fn a_kubelet_deletes_only_its_own_resource_slices() {
    const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";
    let world = World::start().await;
    for (name, node) in [("a", "n1"), ("b", "n1"), ("c", "n2")] {
        let spec = json!({"nodeName": node, "driver": "gpu.example", "pool": {"name": node, "resourceSliceCount": 1}});
        world.send(Client::Admin, "POST", SLICES, json!({"metadata": {"name": name}, "spec": spec})).await.expect(201);
    }

    for (rest, status) in [
        ("", 403),
        ("/c", 403),
        ("?fieldSelector=spec.nodeName%3Dn2", 403),
        ("/a", 200),
        ("?fieldSelector=spec.nodeName%3Dn1", 200),
    ] {
        world.send(Client::Kubelet, "DELETE", &format!("{SLICES}{rest}"), Value::Null).await.expect(status);
    }

    let left = world.get(Client::Admin, SLICES).await.expect(200);
    assert_eq!(left["items"][0]["metadata"]["name"], "c");
    assert_eq!(left["items"][1], Value::Null);
}

/// Agents and kubelets take subnets from one range. A Node that finds no free subnet gets the next one that is
/// released.
#[tokio::test]
async fn kubelets_and_agents_share_the_subnets() {
    let world = World::start().await;
    let agent = async |name| world.plane.register(&world.cluster, name, json!({})).await.answer["allocation"].take();
    assert_eq!(agent("a1").await["pod_cidr"], "10.42.0.0/24");

    world.create_node(Client::Kubelet, "n1", json!({"podCIDR": "10.42.3.0/24"})).await.expect(403);
    let node = world.create_node(Client::Kubelet, "n1", json!({})).await.expect(201);
    let taints = json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]);
    assert_eq!(node["spec"], json!({"podCIDR": "10.42.1.0/24", "podCIDRs": ["10.42.1.0/24"], "taints": taints}));

    for (spec, why) in [
        (json!({"podCIDR": "10.42.0.0/24"}), "node \"a1\" has this subnet"),
        (json!({"podCIDRs": ["10.42.1.0/24"]}), "node \"n1\" has this subnet"),
        (json!({"podCIDR": "10.42.2.0/23"}), "must be a /24 subnet of 10.42.0.0/22"),
        (json!({"podCIDR": "10.0.0.0/8"}), "must be a /24 subnet of 10.42.0.0/22"),
        (json!({"podCIDR": "wrong"}), "must be a valid CIDR value"),
        (json!({"podCIDRs": ["fd00::/64", "10.42.1.0/24"]}), "node \"n1\" has this subnet"),
        (json!({"podCIDRs": ["10.42.2.0/24", "10.42.3.0/24"]}), "no more than one CIDR for each IP family"),
    ] {
        let refused = world.create_node(Client::Admin, "n2", spec).await.expect(422);
        assert!(refused["message"].as_str().expect("text").contains(why), "{refused}");
    }

    let foreign = world.create_node(Client::Admin, "far", json!({"podCIDR": "10.43.0.0/16"})).await.expect(201);
    assert_eq!(foreign["spec"]["podCIDRs"], json!(["10.43.0.0/16"]));
    let chosen = world.create_node(Client::Admin, "n2", json!({"podCIDR": "10.42.2.0/24"})).await.expect(201);
    assert_eq!(chosen["spec"]["podCIDRs"], json!(["10.42.2.0/24"]));
    assert_eq!(agent("a2").await["pod_cidr"], "10.42.3.0/24");

    world.create_node(Client::Admin, "n3", json!({})).await.expect(201);
    assert_eq!(world.subnet_of("n3").await, Value::Null);
    world.send(Client::Admin, "DELETE", "/api/v1/nodes/n1", Value::Null).await.expect(200);
    world.check().await;
    assert_eq!(world.subnet_of("n3").await, "10.42.1.0/24");

    world.send(Client::Admin, "DELETE", "/api/v1/nodes/n2", Value::Null).await.expect(200);
    assert_eq!(agent("a3").await["pod_cidr"], "10.42.2.0/24");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_join_at_once_get_different_subnets() {
    let world = World::start().await;
    let create = async |number: u32| {
        let node = json!({"metadata": {"name": format!("n{number}")}});
        let node = world.send_to("default", Client::Admin, "POST", "/api/v1/nodes", node).await.expect(201);
        node["spec"]["podCIDR"].as_str().expect("a subnet").to_owned()
    };

    let subnets: BTreeSet<String> = futures::future::join_all((0..100).map(create)).await.into_iter().collect();
    assert_eq!(subnets.len(), 100);
}

/// The leader gives a subnet to a Node that an earlier release has stored without one. It may reuse the subnet of a
/// Node that was deleted directly in the store. Controllers delete objects in that way, without going through the API.
#[tokio::test]
async fn the_leader_corrects_subnets() {
    let world = World::start().await;
    world.create_node(Client::Admin, "owned", json!({})).await.expect(201);
    let removal = Op::delete(&NODES.key(&world.cluster, "", "owned").expect("a key"));
    world.plane.replica.propose(Txn::new(vec![], vec![removal]), LONG).await.expect("proposed");
    world.plane.make(NODES, &world.cluster, json!({"metadata": {"name": "old"}, "spec": {}})).await;

    world.check().await;
    assert_eq!(world.subnet_of("old").await, "10.42.0.0/24");
}

#[tokio::test]
async fn pods_in_new_clusters_tolerate_a_lost_node_for_five_minutes() {
    let world = World::start().await;
    assert_eq!([world.toleration("default").await, world.toleration(&world.cluster).await], [300, 300]);

    let path = format!("/api/admin/clusters/{}", world.cluster);
    let set = world.plane.operator("PATCH", &path, json!({"pod_toleration_secs": 7})).await.expect(200);
    assert_eq!(set["placement_grace_secs"], 30);
    assert_eq!(world.toleration(&world.cluster).await, json!(7));
}

/// Until a new control plane has stored its first admin and API keys, both APIs answer 503, so that the client retries,
/// instead of refusing the client's key.
#[tokio::test]
async fn a_starting_control_plane_refuses_no_key() {
    let api = Api::new(ApiOptions::new("test", RootKey::new([7; 32])), Replica::memory(ReplicaId(1)).await);
    let server = Server::new(Arc::clone(&api), vec![crate::server::mount(api, None)]);

    for path in ["/api/v1/nodes", "/api/clusters", "/api/admin/tenants"] {
        let request = Request::get(path).header("authorization", "Bearer qa_first").body(Body::empty());
        answer(&server, request.expect("a request")).await.expect(503);
    }
}

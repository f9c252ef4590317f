//! Tests the route `network`, from which the agent of a node learns the other nodes' addresses and subnets, the
//! Services with their endpoints, and the NetworkPolicy rules for its Pods.
//!
//! The agent sends the `ETag` of its last response in `If-None-Match`, and may wait for a change (a long poll). It gets
//! either all of that data, or only what has changed since that response (`is_delta`).
//!
//! The file also tests related behaviour of the control plane: the addresses of load balancers, warnings about objects
//! that have no effect on the network, the Service CIDR of a new cluster, and the registry logins that an agent gets
//! for its Pods' images.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use http_body_util::BodyExt;
use quilt_kube_api::store::{
    CONFIG_MAPS, ENDPOINT_SLICES, NETWORK_POLICIES, NODES, PODS, ResourceKind, SERVICES, StoredObject, parsed_objects,
};
use quilt_proto::{Op, Txn};
use quilt_values::well_known::POD_NETWORK;
use serde_json::{Value, json};

use super::{Answer, Joined, LONG, Plane};

/// A cluster with the node `n1`, and the entity tag of the last response to that node's agent.
struct Agent {
    plane: Plane,
    node: Joined,
    tag: String,
}

impl Agent {
    async fn start() -> Self {
        let plane = Plane::start().await;
        let cluster = plane.cluster("c", "10.42.0.0/16", 24).await;
        let node = plane.register(&cluster, "n1", json!({})).await;
        Self { plane, node, tag: "\"none\"".to_owned() }
    }

    async fn request_network(&self, plane: &Plane, node: &Joined, wait_secs: u64) -> Answer {
        let headers = [("X-Quilt-Node-Token", node.token.as_str()), ("If-None-Match", &self.tag)];
        plane.send("GET", &node.path(&format!("network?wait_secs={wait_secs}")), &headers, "").await
    }

    fn receive(&mut self, answer: Answer) -> Value {
        answer.headers["etag"].to_str().expect("a tag").clone_into(&mut self.tag);
        answer.expect(200)
    }

    async fn poll(&mut self) -> Value {
        let answer = self.request_network(&self.plane, &self.node, 0).await;
        self.receive(answer)
    }

    /// Returns the response to a long poll during which `change` runs.
    async fn poll_during(&mut self, change: impl AsyncFnOnce(&Self)) -> Value {
        let change = async {
            self.wait_for_poll().await;
            change(self).await;
        };
        let (answer, ()) = tokio::join!(self.request_network(&self.plane, &self.node, 30), change);
        self.receive(answer)
    }

    /// Waits until a long poll is waiting for changes.
    async fn wait_for_poll(&self) {
        while self.plane.replica.status().load.watched_prefixes == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Writes an object of the namespace `default` without validation. Its uid is its name.
    async fn put(&self, kind: ResourceKind, name: &str, mut object: Value) {
        let namespace = if kind == NODES { "" } else { "default" };
        object["metadata"]["name"] = json!(name);
        object["metadata"]["uid"] = json!(name);

        self.plane
            .store(&StoredObject::new(kind.key(&self.node.cluster, namespace, name).expect("a key"), object))
            .await;
    }

    async fn delete(&self, kind: ResourceKind, name: &str) {
        let key = kind.key(&self.node.cluster, "default", name).expect("a key");
        self.plane.replica.propose(Txn::new(vec![], vec![Op::delete(&key)]), LONG).await.expect("proposed");
    }

    /// Creates an object through the Kubernetes API. Returns the status, the warnings and the body.
    async fn create(&self, api: &str, resource: &str, object: Value) -> (u16, String, Value) {
        let request = Request::post(format!("/clusters/{}/{api}/namespaces/default/{resource}", self.node.cluster));
        let request = request.header("authorization", format!("Bearer {}", self.plane.key));
        let request = request.header("content-type", "application/json").body(object.to_string().into());
        let response = self.plane.kubernetes().handle(request.expect("a request")).await.expect("a response");

        let (parts, body) = response.into_parts();
        let warnings = parts.headers.get_all("warning").iter();
        let warning: String = warnings.map(|warning| warning.to_str().expect("text")).collect();
        let body = body.collect().await.expect("a body").to_bytes();
        (parts.status.as_u16(), warning, serde_json::from_slice(&body).expect("JSON"))
    }

    async fn add_node_with_network(&self) {
        self.put(NODES, "n9", json!({"metadata": {"annotations": {POD_NETWORK: "true"}}})).await;
    }
}

fn service(address: &str) -> Value {
    json!({"spec": {"clusterIP": address, "ports": [{"name": "web", "port": 80}]}})
}

fn slice(service: &str, address: &str) -> Value {
    json!({"metadata": {"labels": {"kubernetes.io/service-name": service}}, "addressType": "IPv4",
        "ports": [{"name": "web", "port": 8080}], "endpoints": [{"addresses": [address]}]})
}

fn pod(node: &str, app: &str, status: &Value) -> Value {
    json!({"metadata": {"labels": {"app": app}}, "spec": {"nodeName": node, "containers": [{"name": "main"}]},
        "status": status})
}

fn names(map: &Value) -> Vec<&str> {
    map.as_object().expect("a map").keys().map(String::as_str).collect()
}

#[tokio::test]
async fn nodes_get_the_other_nodes_of_their_cluster() {
    let mut agent = Agent::start().await;
    agent.plane.register(&agent.node.cluster, "n2", json!({"private_ip": "10.0.0.11"})).await;
    let kubelet = |address: &str, subnet: Option<&str>| {
        let addresses = [json!({"type": "InternalIP", "address": address})];
        json!({"spec": {"podCIDR": subnet}, "status": {"addresses": addresses}})
    };
    agent.put(NODES, "kubelet", kubelet("10.0.0.12", Some("10.42.7.0/24"))).await;
    agent.put(NODES, "no-subnet", kubelet("10.0.0.13", None)).await;
    agent.put(NODES, "loopback", kubelet("127.0.0.1", Some("10.42.8.0/24"))).await;

    let other = agent.plane.cluster("other", "10.43.0.0/16", 24).await;
    let stranger = agent.plane.register(&other, "n3", json!({})).await;
    agent.plane.make(SERVICES, &other, json!({"metadata": {"name": "theirs", "namespace": "default"}})).await;

    let network = agent.poll().await;
    let nodes = json!({"kubelet": {"address": "10.0.0.12", "subnet": "10.42.7.0/24"},
        "n2": {"address": "10.0.0.11", "subnet": "10.42.1.0/24"}});
    assert_eq!(network["nodes"], nodes);
    assert_eq!(names(&network["services"]), vec!["default/kubernetes"]);
    assert_eq!(network["pod_cidr"], "10.42.0.0/16");
    assert_eq!(network["service_cidr"], "10.96.0.0/12");

    let intruder = Joined { token: stranger.token, ..agent.node.clone() };
    agent.request_network(&agent.plane, &intruder, 0).await.refused(401, "UNAUTHORIZED");
}

#[tokio::test]
async fn nodes_learn_their_zone_and_the_hints() {
    let mut agent = Agent::start().await;
    agent.put(SERVICES, "web", service("10.96.1.1")).await;
    let mut hinted = slice("web", "10.42.0.2");
    hinted["endpoints"][0]["hints"] = json!({"forZones": [{"name": "a"}], "forNodes": [{"name": "n2"}]});
    agent.put(ENDPOINT_SLICES, "web-1", hinted).await;

    let network = agent.poll().await;
    let endpoint = &network["services"]["default/web"]["endpoints"][0];
    assert_eq!(network["zone"], Value::Null);
    assert_eq!(endpoint["for_zones"], json!(["a"]));
    assert_eq!(endpoint["for_nodes"], json!(["n2"]));

    let label = async |agent: &Agent| {
        let view = agent.plane.replica.read(quilt_raft::Consistency::Linearizable, LONG).await.expect("a view");
        let mut node = NODES.get(&view, &agent.node.cluster, "", "n1").expect("readable").expect("a node");
        node.value["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!("a");
        agent.plane.store(&node).await;
    };
    assert_eq!(agent.poll_during(label).await["zone"], "a");
}

#[tokio::test]
async fn services_are_joined_with_their_slices() {
    let mut agent = Agent::start().await;
    let ports = json!([{"name": "web", "port": 80, "nodePort": 30080}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.1.1", "ports": ports, "sessionAffinity": "ClientIP",
        "externalIPs": ["192.0.2.1", "127.0.0.1", "::1"], "externalTrafficPolicy": "Local", "healthCheckNodePort": 30001,
        "loadBalancerSourceRanges": [" 10.1.2.3/8", "; flush ruleset"]});
    let ingress = json!([{"ip": "10.0.0.10"}, {"ip": "10.0.0.11", "ipMode": "Proxy"}, {"hostname": "lb"},
        {"ip": "10.0.0.12", "ports": [{"port": 80, "protocol": "TCP"}]}]);
    agent.put(SERVICES, "web", json!({"spec": spec, "status": {"loadBalancer": {"ingress": ingress}}})).await;

    let endpoint = |address: &str, conditions: Value| json!({"addresses": [address], "conditions": conditions});
    let mut first = slice("web", "");
    first["endpoints"] = json!([
        {"addresses": ["10.42.0.2"], "nodeName": "n1", "hostname": "web-0"},
        endpoint("10.42.0.3", json!({"ready": false, "serving": true, "terminating": true})),
        endpoint("10.42.0.4", json!({"ready": false, "serving": false, "terminating": true})),
        endpoint("10.42.0.5", json!({"ready": false})),
        endpoint("10.42.0.6", json!({"ready": false, "terminating": true})),
        endpoint("127.0.0.1", json!({})), endpoint("169.254.169.254", json!({})), endpoint("nonsense", json!({})),
    ]);
    agent.put(ENDPOINT_SLICES, "web-1", first).await;
    agent.put(ENDPOINT_SLICES, "web-2", slice("web", "10.42.0.6")).await;
    let mut other_ports = slice("web", "10.42.0.7");
    other_ports["ports"] =
        json!([{"name": "web", "port": 1, "protocol": "UDP"}, {"name": "dns", "port": 5353, "protocol": "UDP"}]);
    agent.put(ENDPOINT_SLICES, "web-3", other_ports).await;

    agent.put(SERVICES, "alias", json!({"spec": {"type": "ExternalName", "externalName": "example.com"}})).await;
    agent.put(SERVICES, "headless", service("None")).await;
    let closed = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ["office"]});
    agent.put(SERVICES, "closed", json!({"spec": closed})).await;

    let services = agent.poll().await["services"].take();
    let expected = json!({
        "cluster_ip": "10.96.1.1", "external_ips": ["192.0.2.1"], "load_balancer_ips": ["10.0.0.10"],
        "source_ranges": ["10.0.0.0/8"], "internal_local": false, "external_local": true,
        "health_check_node_port": 30001, "affinity_secs": 10800,
        "ports": [{"name": "web", "protocol": "TCP", "port": 80, "node_port": 30080},
            {"name": "dns", "protocol": "UDP", "port": 53}],
        "endpoints": [
            {"address": "10.42.0.2", "ports": [8080, null], "ready": true, "node": "n1", "hostname": "web-0"},
            {"address": "10.42.0.3", "ports": [8080, null], "ready": false},
            {"address": "10.42.0.6", "ports": [8080, null], "ready": true},
            {"address": "10.42.0.7", "ports": [null, 5353], "ready": true},
        ],
    });
    assert_eq!(services["default/web"], expected);
    assert_eq!(services["default/alias"]["external_name"], "example.com");
    assert_eq!(services["default/headless"].get("cluster_ip"), None);
    assert_eq!(services["default/closed"]["source_ranges"], json!(["0.0.0.0/32"]));
}

/// A change of one Service ends a waiting poll. Neither the response nor the work for it depends on the other Services.
#[tokio::test]
async fn polls_get_only_what_has_changed() {
    let mut agent = Agent::start().await;
    for number in 0..50 {
        let name = format!("s{number}");
        agent.put(SERVICES, &name, service(&format!("10.96.1.{number}"))).await;
        agent.put(ENDPOINT_SLICES, &name, slice(&name, "10.42.0.2")).await;
    }

    let whole = agent.poll().await;
    assert_eq!(whole["is_delta"], false);
    assert_eq!(names(&whole["services"]).len(), 51);

    parsed_objects::take();
    let delta = agent.poll_during(async |agent| agent.put(ENDPOINT_SLICES, "s7", slice("s7", "10.42.0.3")).await).await;
    assert_eq!(parsed_objects::take(), 3, "the slice, and the Node before and after the wait");
    assert_eq!(delta["is_delta"], true);
    assert_eq!(names(&delta["services"]), vec!["default/s7"]);
    assert_eq!(delta["services"]["default/s7"]["endpoints"][0]["address"], "10.42.0.3");

    let moved = agent.poll_during(async |agent| agent.put(ENDPOINT_SLICES, "s7", slice("s8", "10.42.0.3")).await).await;
    let count = |name: &str| moved["services"][name]["endpoints"].as_array().map(Vec::len);
    assert_eq!(count("default/s7"), Some(0));
    assert_eq!(count("default/s8"), Some(2));

    let deleted = agent.poll_during(async |agent| agent.delete(SERVICES, "s9").await).await;
    assert_eq!(deleted["services"], json!({"default/s9": null}));
    assert_eq!(agent.request_network(&agent.plane, &agent.node, 0).await.status, 304);
}

/// An `ETag` is a digest of one node's network data, so a replica answers 304 to the current `ETag` even if another
/// replica has issued it. If the `ETag` stands for data that the replica has never had, it sends all data instead of
/// the changes.
#[tokio::test]
async fn tags_are_valid_on_every_replica() {
    let mut agent = Agent::start().await;
    let other = agent.plane.other();
    agent.poll().await;
    assert_eq!(agent.request_network(&other, &agent.node, 0).await.status, 304);

    agent.put(SERVICES, "brief", service("10.96.1.1")).await;
    let answer = agent.request_network(&other, &agent.node, 0).await;
    assert_eq!(agent.receive(answer)["is_delta"], true);

    agent.delete(SERVICES, "brief").await;
    let network = agent.poll().await;
    assert_eq!(network["is_delta"], false);
    assert_eq!(names(&network["services"]), vec!["default/kubernetes"]);

    let next = agent.plane.register(&agent.node.cluster, "n2", json!({})).await;
    assert_eq!(
        agent.request_network(&agent.plane, &next, 0).await.expect(200)["is_delta"],
        false,
        "the tag is another node's"
    );
}

#[tokio::test]
async fn pods_come_with_their_policies() {
    let mut agent = Agent::start().await;
    assert_eq!(agent.poll().await["pods"], json!({}));

    let bound = agent.poll_during(async |agent| {
        agent.put(PODS, "elsewhere", pod("n2", "client", &json!({}))).await;
        agent.put(PODS, "db", pod("n1", "db", &json!({}))).await;
    });
    assert_eq!(bound.await["pods"], json!({"db": {}}));

    let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "client"}}}], "ports": [{"port": 5432}]});
    let policy = json!({"spec": {"policyTypes": ["Ingress"], "ingress": [rule]}});
    let closed = agent.poll_during(async |agent| agent.put(NETWORK_POLICIES, "db", policy).await).await;
    assert_eq!(closed["pods"], json!({"db": {"ingress": []}}));

    let client = pod("n2", "client", &json!({"podIP": "10.42.1.2"}));
    let opened = agent.poll_during(async |agent| agent.put(PODS, "elsewhere", client).await).await;
    let rule =
        json!({"peers": [["10.42.1.2", "10.42.1.2"]], "ports": [{"protocol": "TCP", "first": 5432, "last": 5432}]});
    assert_eq!(opened["pods"], json!({"db": {"ingress": [rule]}}));

    let ended = pod("n1", "db", &json!({"phase": "Succeeded"}));
    let ended = agent.poll_during(async |agent| agent.put(PODS, "db", ended).await).await;
    assert_eq!(ended["is_delta"], true);
    assert_eq!(ended["pods"], json!({"db": null}));
}

/// Of a cluster's waiting long polls, one watches the store on behalf of all. Here that poll ends first, so another
/// poll has to take over the watch.
#[tokio::test]
async fn every_waiting_node_is_woken() {
    let mut agent = Agent::start().await;
    let second = agent.plane.register(&agent.node.cluster, "n2", json!({})).await;
    agent.poll().await;
    let tag = agent.plane.agent(&second, "GET", "network", Value::Null).await.headers["etag"].clone();
    let headers = [("X-Quilt-Node-Token", second.token.as_str()), ("If-None-Match", tag.to_str().expect("a tag"))];

    let first = async {
        let answer = agent.request_network(&agent.plane, &agent.node, 30).await;
        agent.wait_for_poll().await;
        agent.put(PODS, "two", pod("n2", "a", &json!({}))).await;
        answer
    };
    let other = async {
        agent.wait_for_poll().await;
        let path = second.path("network?wait_secs=30");
        tokio::join!(agent.plane.send("GET", &path, &headers, ""), agent.put(PODS, "one", pod("n1", "a", &json!({})))).0
    };
    let (first, other) = tokio::join!(first, other);

    assert_eq!(first.expect(200)["pods"], json!({"one": {}}));
    assert_eq!(other.expect(200)["pods"], json!({"two": {}}));
}

/// A LoadBalancer Service gets an address from the placeholder range `203.0.113.0/24` only as long as no node runs a
/// real Pod network. On a real network, nothing would answer at such an address.
#[tokio::test]
async fn load_balancers_wait_for_the_addresses_of_nodes() {
    let agent = Agent::start().await;
    let create = async |name: &str| {
        let service = json!({"metadata": {"name": name}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
        let (status, _, created) = agent.create("api/v1", "services", service).await;
        assert_eq!(status, 201, "{created}");
        created["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::to_owned)
    };

    assert!(create("before").await.is_some_and(|address| address.starts_with("203.0.113.")));

    agent.add_node_with_network().await;
    assert_eq!(create("after").await, None);
}

#[tokio::test]
async fn authors_of_policies_learn_where_they_have_no_effect() {
    let agent = Agent::start().await;
    let create = async |spec: Value| {
        let policy = json!({"metadata": {"generateName": "p-"}, "spec": spec});
        agent.create("apis/networking.k8s.io/v1", "networkpolicies", policy).await
    };

    assert!(create(json!({})).await.1.contains("NetworkPolicy has no effect here yet"));

    agent.add_node_with_network().await;
    assert!(create(json!({})).await.1.contains("NetworkPolicy has no effect on 1 node(s)"));

    agent.plane.agent(&agent.node, "POST", "deregister", Value::Null).await.expect(200);
    let (status, warning, _) = create(json!({})).await;
    assert_eq!(status, 201);
    assert_eq!(warning.as_str(), "");

    let (status, _, refusal) = create(json!({"ingress": [{"from": [{"ipBlock": {"cidr": "10.0.0.1"}}]}]})).await;
    assert_eq!(status, 422);
    assert_eq!(refusal["details"]["causes"][0]["field"], "spec.ingress[0].from[0].ipBlock.cidr");
}

#[tokio::test]
async fn authors_of_endpoints_learn_which_are_left_out() {
    let agent = Agent::start().await;
    let create = async |name: &str| {
        let endpoints = json!({"metadata": {"name": name}, "subsets": [{"addresses": [{"ip": "2001:db8::1"}]}]});
        let (status, warning, _) = agent.create("api/v1", "endpoints", endpoints).await;
        assert!(warning.contains("v1 Endpoints is deprecated"), "{warning}");
        (status, warning.contains("2001:db8::1"))
    };

    assert_eq!(create("before").await, (201, false));

    agent.add_node_with_network().await;
    assert_eq!(create("after").await, (201, true));
}

/// The Pod's pull secret is named by its service account, and is created only after the Pod, while the agent's poll
/// waits.
#[tokio::test]
async fn pods_get_the_logins_of_their_pull_secrets() {
    let agent = Agent::start().await;
    let account = json!({"metadata": {"name": "puller"}, "imagePullSecrets": [{"name": "login"}]});
    assert_eq!(agent.create("api/v1", "serviceaccounts", account).await.0, 201);
    let container = json!({"name": "main", "image": "i", "envFrom": [{"configMapRef": {"name": "absent"}}]});
    let spec = json!({"nodeName": "n1", "serviceAccountName": "puller", "automountServiceAccountToken": false,
        "containers": [container]});
    assert_eq!(agent.create("api/v1", "pods", json!({"metadata": {"name": "p"}, "spec": spec})).await.0, 201);

    let list = agent.plane.agent(&agent.node, "GET", "placements", Value::Null).await;
    let materials = &list.body["assignments"][0]["materials"];
    assert_eq!(materials["missing_pull_secrets"], json!(["login"]));
    assert_eq!(materials["missing_sources"], json!(["configmap/absent"]));

    let headers = [
        ("X-Quilt-Node-Token", agent.node.token.as_str()),
        ("If-None-Match", list.headers["etag"].to_str().expect("a tag")),
    ];
    let create = async {
        agent.wait_for_poll().await;
        let file =
            STANDARD.encode(json!({"auths": {"example.com": {"auth": STANDARD.encode("me:secret")}}}).to_string());
        let secret = json!({"metadata": {"name": "login"}, "type": "kubernetes.io/dockerconfigjson",
            "data": {".dockerconfigjson": file}});
        assert_eq!(agent.create("api/v1", "secrets", secret).await.0, 201);
    };
    let path = agent.node.path("placements?wait_secs=30");
    let (answer, ()) = tokio::join!(agent.plane.send("GET", &path, &headers, ""), create);
    let materials = answer.expect(200)["assignments"][0]["materials"].take();

    assert_eq!(
        materials["registry_logins"],
        json!([{"registry": "example.com", "username": "me", "password": "secret"}])
    );
    assert_eq!(materials.get("missing_pull_secrets"), None);
}

#[tokio::test]
async fn placements_show_the_address_of_their_pod() {
    let agent = Agent::start().await;
    agent.put(PODS, "p", pod("n1", "a", &json!({"podIP": "10.42.0.2", "hostIP": "10.0.0.10"}))).await;
    let path = format!("/api/clusters/{}/placements", agent.node.cluster);
    assert_eq!(agent.plane.tenant("GET", &path, Value::Null).await.expect(200)["placements"][0]["pod_ip"], "10.42.0.2");
}

#[tokio::test]
async fn a_change_of_the_dns_settings_brings_the_whole_network() {
    let mut agent = Agent::start().await;
    let key = CONFIG_MAPS.key(&agent.node.cluster, "kube-system", "coredns-custom").expect("a key");
    let map = StoredObject::new(key.clone(), json!({"metadata": {}, "data": {"a.override": "rewrite name a b"}}));
    assert!(agent.poll().await["dns"].is_null());

    let whole = agent.poll_during(async |agent| agent.plane.store(&map).await).await;
    assert_eq!(whole["is_delta"], false);
    assert_eq!(whole["dns"]["rewrites"], json!({"a": "b"}));

    agent.put(SERVICES, "web", service("10.96.0.5")).await;
    let delta = agent.poll().await;
    assert_eq!(delta["is_delta"], true);
    assert_eq!(delta["dns"], Value::Null);

    agent.plane.replica.propose(Txn::new(vec![], vec![Op::delete(&key)]), LONG).await.expect("proposed");
    let whole = agent.poll().await;
    assert_eq!(whole["is_delta"], false);
    assert_eq!(whole["dns"], Value::Null);
}

#[tokio::test]
async fn the_default_range_of_services_avoids_that_of_pods() {
    let plane = Plane::start().await;
    for (pods, services) in
        [("10.42.0.0/16", "10.96.0.0/12"), ("10.96.0.0/16", "10.43.0.0/16"), ("10.0.0.0/8", "172.30.0.0/16")]
    {
        let created = plane.tenant("POST", "/api/clusters", json!({"name": pods, "pod_cidr": pods})).await;
        assert_eq!(created.expect(201)["service_cidr"], services, "{pods}");
    }
}

#[tokio::test]
async fn ranges_of_services_are_checked_and_counted() {
    let plane = Plane::start().await;
    let create = async |name: &str, range: &str| {
        plane
            .tenant("POST", "/api/clusters", json!({"name": name, "pod_cidr": "10.42.0.0/16", "service_cidr": range}))
            .await
    };

    for wrong in ["", "10.42.1.0/24", "10.32.0.0/12", "10.43.0.1/16", "10.43.0.0/28", "169.240.0.0/12", "fd00::/112"] {
        assert_eq!(create("wrong", wrong).await.expect(400)["details"]["field"], "service_cidr", "{wrong}");
    }

    for range in (0..16).map(|n| format!("10.43.{n}.0/24")) {
        assert_eq!(create(&range, &range).await.expect(201)["service_cidr"], range);
    }

    create("further", "10.44.0.0/24").await.expect(400);
    create("shared", "10.43.0.0/24").await.expect(201);
}

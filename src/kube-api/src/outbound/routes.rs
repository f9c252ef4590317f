//! [`Route`]: finds the ways from a replica to a Service, a Pod or a host.
//!
//! Tenants can write every object that is read here, so an address in such an object is not trusted. An *agent* is this
//! project's alternative to the kubelet. A Pod on an agent's node is reached through that agent, by the Pod's uid. Any
//! other address is reached through the cluster's own nodes. It is dialed directly only if the operator has allowed its
//! network.

use std::cell::OnceCell;
use std::error::Error;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use quilt_proto::{ClusterId, KeyPrefix};
use quilt_raft::{ReadError, View};
use quilt_values::field;
use serde_json::Value;

use super::allow::{self, authority, normalize_host};
use super::exits::Exits;
use super::{KubeletEndpoint, Reach, may_connect};
use crate::store::directory::{self, Cluster};
use crate::store::{self, ENDPOINT_SLICES, ENDPOINTS, NODES, PODS, SERVICES, StoredObject};

/// The most endpoints of a Service that are tried.
const ENDPOINTS_MAX: usize = 3;
/// The most endpoints of a Service that are looked at.
const CANDIDATES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServicePort {
    pub namespace: String,
    pub name: String,
    pub port: u16,
}

/// Where a server is, as a user names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Service(ServicePort),
    Pod { namespace: String, name: String, port: u16 },
    Url { host: String, port: u16 },
}

#[derive(Debug)]
pub(super) enum Route {
    /// Through the agent of the Pod's node, which forwards the port. `pod` is `namespace/name/uid`.
    Agent { node: Box<KubeletEndpoint>, pod: String, port: u16 },
    /// Through the tunnel of a node of the cluster, whose agent connects to the address.
    Node { node: Box<KubeletEndpoint>, address: SocketAddr },
    /// An address in a network that the operator has allowed.
    Address(SocketAddr),
    /// The address of a Pod in an allowed network. It is tried only after the route through the Pod's agent.
    Fallback(SocketAddr),
    /// A host that the operator has allowed.
    Host(String, u16),
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent { pod, port, .. } => write!(f, "{pod}:{port}"),
            Self::Node { node, address } => write!(f, "{address}@{}", node.name()),
            Self::Address(address) | Self::Fallback(address) => write!(f, "{address}"),
            Self::Host(host, port) => f.write_str(&authority(host, *port)),
        }
    }
}

/// A ready address of a Service.
pub(crate) struct Endpoint {
    pub ip: String,
    port: u16,
    /// The name of the Pod. Empty unless the address is that of a Pod.
    pod: String,
}

impl Endpoint {
    /// Returns the endpoint for an `entry` of an Endpoints object or an EndpointSlice, which has the `targetRef`.
    fn new(ip: &str, port: u16, entry: &Value) -> Self {
        let is_pod = field::text_or_empty(entry, &["targetRef", "kind"]) == "Pod";
        let pod = if is_pod { field::text_or_empty(entry, &["targetRef", "name"]) } else { "" };
        Self { ip: ip.to_owned(), port, pod: pod.to_owned() }
    }
}

impl Place {
    /// Returns the routes to this place, in the order in which they are tried. There is at least one.
    pub(super) fn routes(&self, reach: &Reach, view: &View, cluster: &str) -> Result<Vec<Route>, String> {
        let found = || -> Result<Vec<Route>, Box<dyn Error>> {
            let cluster = directory::find(view, cluster)?.ok_or("the cluster was deleted")?.cluster;
            let finder = RouteFinder::new(reach, view, &cluster);
            match self {
                Self::Service(service) => finder.service(service),
                Self::Pod { namespace, name, port } => finder.pod(namespace, name, *port),
                Self::Url { host, port } => finder.host(host, *port),
            }
        };
        found().map_err(|error| error.to_string())
    }
}

struct RouteFinder<'a> {
    reach: &'a Reach,
    view: &'a View,
    cluster: &'a Cluster,
    /// Read when the first endpoint needs them.
    exits: OnceCell<Result<Exits, ReadError>>,
}

impl<'a> RouteFinder<'a> {
    const fn new(reach: &'a Reach, view: &'a View, cluster: &'a Cluster) -> Self {
        Self { reach, view, cluster, exits: OnceCell::new() }
    }

    fn is_built_in(&self) -> bool {
        self.cluster.id == ClusterId::built_in().as_str()
    }

    fn host(&self, host: &str, port: u16) -> Result<Vec<Route>, Box<dyn Error>> {
        allow::check_host(&self.reach.webhook_allow, host, port)?;
        Ok(vec![Route::Host(host.to_owned(), port)])
    }

    fn pod(&self, namespace: &str, name: &str, port: u16) -> Result<Vec<Route>, Box<dyn Error>> {
        let pod = PODS.get(self.view, &self.cluster.id, namespace, name)?;
        let ip = pod.map(|pod| pod.text(&["status", "podIP"]).to_owned()).filter(|ip| !ip.is_empty());
        let ip = ip.ok_or_else(|| format!("pod {name:?} has no address"))?;
        self.endpoint(namespace, &Endpoint { ip, port, pod: name.to_owned() })
    }

    /// Returns the routes to a few ready endpoints of a Service, which are chosen at random.
    fn service(&self, service: &ServicePort) -> Result<Vec<Route>, Box<dyn Error>> {
        let ServicePort { namespace, name, port } = service;
        let found = SERVICES.get(self.view, &self.cluster.id, namespace, name)?;
        let found = found.ok_or_else(|| format!("service {name:?} not found"))?;
        if found.text(&["spec", "type"]) == "ExternalName" {
            return self.host(&normalize_host(found.text(&["spec", "externalName"])), *port);
        }

        let port_name = service.port_name(&found.value);
        let port_name = port_name.ok_or_else(|| format!("no service port {port} found for service {name:?}"))?;
        let mut ready = service.ready(self.view, &self.cluster.id, port_name)?;
        if ready.is_empty() {
            return Err(format!("no endpoints available for service {name:?}").into());
        }

        let start = usize::try_from(uuid::Uuid::new_v4().as_fields().0)? % ready.len();
        ready.rotate_left(start);

        let mut routes = Vec::new();
        let mut reached = 0;
        let mut refusal = String::new();
        for endpoint in ready.iter().take(CANDIDATES_MAX) {
            match self.endpoint(namespace, endpoint) {
                Ok(more) => {
                    routes.extend(more);
                    reached += 1;
                }
                Err(why) => refusal = why.to_string(),
            }
            if reached == ENDPOINTS_MAX {
                break;
            }
        }

        if routes.is_empty() {
            return Err(format!("service {name:?} has no endpoint that this control plane may call: {refusal}").into());
        }
        routes.sort_by_key(|route| matches!(route, Route::Fallback(_)));
        Ok(routes)
    }

    /// Returns the routes to one endpoint. A Pod on an agent's node is reached through that agent, and its address may
    /// follow as a fallback.
    fn endpoint(&self, namespace: &str, endpoint: &Endpoint) -> Result<Vec<Route>, Box<dyn Error>> {
        let view = self.view;
        let cluster = self.cluster.id.as_str();
        let Endpoint { ip, port, pod } = endpoint;
        let pod = if pod.is_empty() { None } else { PODS.get(view, cluster, namespace, pod)? };
        let pod = pod.filter(|pod| pod.text(&["status", "podIP"]) == ip);
        let node = pod.as_ref().map(|pod| pod.text(&["spec", "nodeName"])).filter(|name| !name.is_empty());
        let node = node.map(|name| NODES.get(view, cluster, "", name)).transpose()?.flatten();

        let address = self.address(ip, pod.as_ref(), node.as_ref()).map(|address| SocketAddr::new(address, *port));
        let agent =
            node.and_then(|node| KubeletEndpoint::for_node(view, &ClusterId(cluster.to_owned()), &node.value).ok());
        let is_on_kubelet = agent.as_ref().is_some_and(KubeletEndpoint::is_kubelet);
        let Some((agent, pod)) = agent.filter(|agent| !agent.is_kubelet()).zip(pod) else {
            // The same private address may be another tenant's in a network of `--node-allow`. So a tenant's own nodes
            // come first, except for Pods on kubelets, to whose network an agent need not have a route.
            let prefers_address = address.is_ok() && (is_on_kubelet || self.is_built_in());
            let through_nodes = if prefers_address { Vec::new() } else { self.route_through_nodes(ip, *port)? };
            return Ok(if through_nodes.is_empty() { vec![Route::Address(address?)] } else { through_nodes });
        };

        let pod = format!("{namespace}/{}/{}", pod.name(), pod.uid());
        let mut routes = vec![Route::Agent { node: Box::new(agent), pod, port: *port }];

        // An address in a network of `--node-allow` is not tried as a fallback. Pods that run as plain
        // processes share the address of their node, and only the agent knows which Pod a port belongs to.
        if let Ok(address) = address
            && !self.reach.lists(address.ip())
        {
            routes.push(Route::Fallback(address));
        }
        Ok(routes)
    }

    /// Returns the routes to an address through the nodes of the cluster. There are none if no node has a tunnel, or if the
    /// address is special, such as a node's loopback.
    fn route_through_nodes(&self, ip: &str, port: u16) -> Result<Vec<Route>, ReadError> {
        let Some(ip) = ip.parse().ok().filter(|ip| may_connect(*ip, false)) else { return Ok(Vec::new()) };
        let exits = self.exits.get_or_init(|| Exits::read(self.view, &self.cluster.id));

        let address = SocketAddr::new(ip, port);
        let nearest = exits.as_ref().map_err(Clone::clone)?.find_nearest(ip);
        Ok(nearest.into_iter().map(|node| Route::Node { node: Box::new(node.clone()), address }).collect())
    }

    /// Parses `ip`, and checks that a replica may connect to it. `pod` has that address, and is on `node`.
    fn address(&self, ip: &str, pod: Option<&StoredObject>, node: Option<&StoredObject>) -> Result<IpAddr, String> {
        let may_be_local = self.is_built_in() || self.reach.is_on_one_host;
        let address = ip.parse::<IpAddr>().ok().filter(|address| may_connect(*address, may_be_local));
        let address = address.ok_or_else(|| format!("{ip:?} is not an address of a host"))?;

        if self.reach.lists(address) {
            return Ok(address);
        }

        let refusal = |why: &str| format!("{ip} is in no network of --node-allow, and {why}");
        let network = allow::pod_network(&self.reach.webhook_allow, self.cluster).map_err(|why| refusal(&why))?;
        if !matches!(address, IpAddr::V4(address) if network.contains(address) && !address.is_loopback()) {
            return Err(refusal(&format!("is not in the Pod network {network} of the cluster")));
        }

        let pod = pod.ok_or_else(|| refusal("is not the address of a Pod"))?;
        let node_addresses = node.map(|node| field::items(&node.value, &["status", "addresses"])).unwrap_or_default();
        let is_node = node_addresses.iter().any(|own| field::text_or_empty(own, &["address"]) == ip);
        if is_node || pod.text(&["status", "hostIP"]) == ip || field::flag(&pod.value, &["spec", "hostNetwork"]) {
            return Err(refusal("is the address of a node"));
        }

        Ok(address)
    }
}

impl ServicePort {
    /// Returns the name that the port has in this Service, and so in its endpoints.
    pub(crate) fn port_name<'a>(&self, service: &'a Value) -> Option<&'a str> {
        let is_wanted = |own: &&Value| field::int(own, &["port"]) == Some(i64::from(self.port)) && is_tcp(own);
        let port = field::items(service, &["spec", "ports"]).iter().find(is_wanted);
        port.map(|own| field::text_or_empty(own, &["name"]))
    }

    /// Returns the ready endpoints, from the Endpoints of the Service or else from its EndpointSlices. Some Services
    /// without a selector have only EndpointSlices.
    pub(crate) fn ready(&self, view: &View, cluster: &str, port_name: &str) -> Result<Vec<Endpoint>, ReadError> {
        let number = |group: &Value| {
            let is_wanted = |port: &&Value| field::text_or_empty(port, &["name"]) == port_name && is_tcp(port);
            u16::try_from(field::int(field::items(group, &["ports"]).iter().find(is_wanted)?, &["port"])?).ok()
        };

        let mut ready = Vec::new();
        let endpoints = ENDPOINTS.get(view, cluster, &self.namespace, &self.name)?;
        for subset in endpoints.iter().flat_map(|endpoints| field::items(&endpoints.value, &["subsets"])) {
            let Some(port) = number(subset) else { continue };
            let addresses = field::items(subset, &["addresses"]).iter();
            ready.extend(addresses.map(|entry| Endpoint::new(field::text_or_empty(entry, &["ip"]), port, entry)));
        }

        if !ready.is_empty() {
            return Ok(ready);
        }

        for slice in self.slices(view, cluster)? {
            let Some(port) = number(&slice.value) else { continue };
            for entry in field::items(&slice.value, &["endpoints"]) {
                let is_ready = field::get(entry, &["conditions", "ready"]) != Some(&Value::Bool(false));
                let ip = field::items(entry, &["addresses"]).first().and_then(Value::as_str);
                if is_ready && let Some(ip) = ip {
                    ready.push(Endpoint::new(ip, port, entry));
                }
            }
        }

        Ok(ready)
    }

    pub(crate) fn slices(&self, view: &View, cluster: &str) -> Result<Vec<StoredObject>, ReadError> {
        let prefix = KeyPrefix::namespace(cluster, ENDPOINT_SLICES.group, ENDPOINT_SLICES.resource, &self.namespace);
        let mut slices = store::list(view, prefix.ok(), |record| store::contains(&record.value, self.name.as_bytes()))?;
        slices.retain(|slice| slice.text(&["metadata", "labels", "kubernetes.io/service-name"]) == self.name);
        Ok(slices)
    }
}

fn is_tcp(port: &Value) -> bool {
    matches!(field::text_or_empty(port, &["protocol"]), "" | "TCP")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quilt_objects::codec::record;
    use quilt_proto::{Op, ReplicaId, Txn};
    use quilt_raft::{Consistency, Replica};

    use quilt_values::well_known::AGENT;
    use serde_json::json;

    use super::*;
    use crate::store::ResourceKind;

    fn cluster(pod_cidr: &str) -> Cluster {
        serde_json::from_value(json!({
            "id": "c", "tenant_id": "t", "name": "c", "pod_cidr": pod_cidr, "node_cidr_prefix": 24, "node_timeout_secs": 40,
            "placement_grace_secs": 30, "service_cidr": "10.96.0.0/12", "load_balancer_cidr": "203.0.113.0/24", "created_at": 0,
        }))
        .expect("a cluster")
    }

    /// Returns a view with the Services `hook` and `sliced`, whose endpoint is `pod` with the address `ip`. The nodes
    /// `kubelet` and `agent` have the address `10.9.9.9`.
    async fn view(ip: &str, pod: &Value, more_nodes: &[Value]) -> View {
        let put = |kind: ResourceKind, namespace: &str, name: &str, value: Value| -> Op {
            let key = kind.key("c", namespace, name).expect("a key");
            record::put(&key, &value, bytes::Bytes::new()).into()
        };

        let target = json!({"kind": "Pod", "name": "p"});
        let service = json!({"metadata": {}, "spec": {"ports": [{"port": 443, "name": "https"}]}});
        let ports = json!([{"name": "metrics", "port": 1}, {"name": "https", "port": 9443}]);
        let node = |is_agent: &str| {
            json!({"metadata": {"labels": {AGENT: is_agent}}, "status": {
                "addresses": [{"type": "InternalIP", "address": "10.9.9.9"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}})
        };
        let endpoints =
            json!({"metadata": {}, "subsets": [{"addresses": [{"ip": ip, "targetRef": target}], "ports": ports}]});
        let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "sliced"}}, "ports": ports,
            "endpoints": [{"addresses": [ip]}, {"addresses": ["10.1.0.9"], "conditions": {"ready": false}}]});

        let mut ops = vec![
            put(SERVICES, "n", "hook", service.clone()),
            put(SERVICES, "n", "sliced", service),
            put(ENDPOINTS, "n", "hook", endpoints),
            put(ENDPOINT_SLICES, "n", "slice", slice),
            put(PODS, "n", "p", pod.clone()),
            put(NODES, "", "kubelet", node("false")),
            put(NODES, "", "agent", node("true")),
        ];
        for node in more_nodes {
            ops.push(put(NODES, "", field::text_or_empty(node, &["metadata", "name"]), node.clone()));
        }

        let replica = Replica::memory(ReplicaId(1)).await;
        replica.propose(Txn::new(Vec::new(), ops), Duration::from_secs(10)).await.expect("stored");
        replica.read(Consistency::Linearizable, Duration::from_secs(10)).await.expect("a view")
    }

    fn pod(node: &str, ip: &str) -> Value {
        json!({"metadata": {"name": "p", "uid": "u"}, "spec": {"nodeName": node}, "status": {"podIP": ip, "hostIP": "10.9.9.9"}})
    }

    /// Returns the routes to a Service, or the refusal, as text. `network` is the allowed Pod network; `--node-allow`
    /// has 10.1.0.0/24.
    async fn resolve(network: &str, name: &str, port: u16, ip: &str, pod: &Value) -> String {
        resolve_in(&view(ip, pod, &[]).await, network, name, port)
    }

    fn resolve_in(view: &View, network: &str, name: &str, port: u16) -> String {
        let pods = network.parse().expect("a network");
        let nodes = "10.1.0.0/24".parse().expect("a network");
        let reach = Reach::new(vec![pods], vec![nodes], None, None);
        let cluster = cluster(network);

        let service = ServicePort { namespace: "n".into(), name: name.into(), port };
        match RouteFinder::new(&reach, view, &cluster).service(&service) {
            Ok(routes) => routes.iter().map(Route::to_string).collect::<Vec<_>>().join(" "),
            Err(why) => why.to_string(),
        }
    }

    /// A route has the port of the Pod, not the port of the Service.
    #[tokio::test]
    async fn services_lead_to_agents_and_allowed_addresses() {
        for (name, port, node, ip, expected) in [
            ("hook", 443, "agent", "192.168.0.1", "n/p/u:9443"),
            ("hook", 443, "agent", "10.244.1.2", "n/p/u:9443 10.244.1.2:9443"),
            ("hook", 443, "kubelet", "10.244.1.2", "10.244.1.2:9443"),
            ("hook", 443, "kubelet", "10.1.0.2", "10.1.0.2:9443"),
            ("sliced", 443, "", "10.1.0.2", "10.1.0.2:9443"),
            ("hook", 80, "agent", "10.244.1.2", "no service port 80 found for service \"hook\""),
        ] {
            assert_eq!(resolve("10.244.0.0/16", name, port, ip, &pod(node, ip)).await, expected);
        }
    }

    /// Returns a Node whose agent opens a tunnel, and whose condition of this type is true.
    fn node_with_tunnel(name: &str, address: &str, condition: &str) -> Value {
        let annotations = json!({quilt_api_types::tunnel::ANNOTATION: "true"});
        json!({"metadata": {"name": name, "labels": {AGENT: "true"}, "annotations": annotations}, "status": {
            "conditions": [{"type": condition, "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}}})
    }

    /// 10.1.0.0/24 is in `--node-allow`, and may be the network of another tenant.
    #[tokio::test]
    async fn a_tenants_addresses_are_reached_only_through_its_nearest_nodes() {
        let nodes = [
            node_with_tunnel("far", "172.16.0.1", "Ready"),
            node_with_tunnel("lost", "192.168.1.11", "DiskPressure"),
            node_with_tunnel("office", "192.168.7.1", "Ready"),
            node_with_tunnel("shop", "192.168.1.20", "Ready"),
        ];

        for (name, node, ip, expected) in [
            ("sliced", "", "192.168.1.10", "192.168.1.10:9443@shop 192.168.1.10:9443@office"),
            ("sliced", "", "10.1.0.2", "10.1.0.2:9443@far 10.1.0.2:9443@office"),
            ("hook", "kubelet", "10.1.0.2", "10.1.0.2:9443"),
            ("hook", "kubelet", "192.168.7.9", "192.168.7.9:9443@office 192.168.7.9:9443@shop"),
        ] {
            let view = view(ip, &pod(node, ip), &nodes).await;
            assert_eq!(resolve_in(&view, "10.244.0.0/16", name, 443), expected);
        }

        for special in ["127.0.0.1", "169.254.169.254"] {
            let view = view(special, &pod("", special), &nodes).await;
            let refused = resolve_in(&view, "10.244.0.0/16", "sliced", 443);
            assert!(refused.contains("is not an address of a host"), "{refused}");
        }
    }

    /// Whatever a tenant's objects say, only Pods in the Pod network are called, even if that network has other hosts
    /// too.
    #[tokio::test]
    async fn other_addresses_are_refused() {
        let everything = "0.0.0.0/0";
        let pod = |ip| pod("kubelet", ip);
        let mut shares_host = pod("10.1.2.3");
        shares_host["spec"]["hostNetwork"] = json!(true);
        let table = [
            ("10.244.0.0/16", "10.245.0.1", pod("10.245.0.1"), "is not in the Pod network"),
            (everything, "127.0.0.1", pod("127.0.0.1"), "is not an address of a host"),
            (everything, "169.254.169.254", pod("169.254.169.254"), "is not an address of a host"),
            (everything, "100.100.100.200", pod("100.100.100.200"), "is not an address of a host"),
            (everything, "0.0.0.0", pod("0.0.0.0"), "is not an address of a host"),
            (everything, "::1", pod("::1"), "is not an address of a host"),
            (everything, "10.1.2.3", pod("10.1.2.4"), "is not the address of a Pod"),
            (everything, "10.9.9.9", pod("10.9.9.9"), "is the address of a node"),
            (everything, "10.1.2.3", shares_host, "is the address of a node"),
        ];

        for (network, ip, pod, why) in table {
            let refused = resolve(network, "hook", 443, ip, &pod).await;
            assert!(refused.contains(why), "{ip}: {refused}");
            assert!(refused.contains("may call"), "{ip}: {refused}");
        }
    }
}

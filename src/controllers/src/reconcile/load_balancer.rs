//! Gives Services of type `LoadBalancer` the addresses of the nodes that carry their traffic. All Services of a cluster
//! share the ports of its nodes, so they are reconciled together.
//!
//! This controller sets the condition [`CONDITION`] on a Service, and lists the addresses that it has written in that
//! condition's message. Any other address was written by another controller, and the Service is left to that
//! controller.

pub(crate) mod labels;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use quilt_objects::rules::system_objects::API_PORT;
use quilt_proto::Key;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{API_SERVICE, INTERNAL_GROUP};
use quilt_values::{condition, field};
use serde_json::{Value, json};

use self::labels::NodeChoice;
use crate::cache::Cluster;
pub(crate) use crate::cache::markers::LOAD_BALANCER_CONDITION as CONDITION;
use crate::cache::object::{NodeNetwork, Object, Port, Ready};
use crate::plan::{EventType, ObjectReference, Plan, Write};
use crate::typed::{self, Loaded, WholeObject, kind};
use crate::view::{LoadError, ReconcileContext, View};

const INGRESS: [&str; 3] = ["status", "loadBalancer", "ingress"];
/// The maximum number of nodes whose addresses one Service gets. The list of addresses is sent to every node whenever
/// an endpoint changes, so it must not grow with the cluster.
const NODES_MAX: usize = 100;
/// The maximum number of port entries in the status of a Service, where all ports are repeated for each address. More
/// would exceed the size limit of a stored object.
const LISTED_PORTS_MAX: usize = 40_000;
/// The ports that no Service gets, each with what uses it. If a Service took one, hosts could not be reached or could
/// not reach each other.
const RESERVED: [(&str, u16, &str); 4] =
    [("TCP", 22, "SSH"), ("TCP", API_PORT, "the API"), ("TCP", 7443, "Raft"), ("UDP", 4789, "the Pod network")];
const NODE_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// The reasons that `CONDITION` can have.
const ASSIGNED: &str = "Assigned";
const PORT_TAKEN: &str = "PortTaken";
const NO_NODE: &str = "NoNode";
const OTHER_CONTROLLER: &str = "OtherController";

/// Returns the key under which this controller's work is queued. It has only this one, since it reconciles all Services
/// together.
pub(crate) fn key(cluster: &Cluster) -> Option<Key> {
    cluster.key("", "services", "", "load-balancers")
}

/// A node that carries the traffic of Services. Only nodes with an *agent* can do that: `quiltd agent`, which runs Pods
/// in place of a kubelet.
struct Carrier<'a> {
    node: &'a Object,
    ready: Ready,
    network: &'a NodeNetwork,
}

impl Carrier<'_> {
    fn is_among(&self, addresses: &BTreeSet<Ipv4Addr>) -> bool {
        self.network.addresses.iter().any(|own| addresses.contains(own))
    }
}

/// The Services that hold each port, by their pool. A Service without a pool holds the port in all pools.
#[derive(Default)]
struct Holders<'a>(BTreeMap<Port, BTreeMap<Option<&'a str>, &'a Object>>);

impl<'a> Holders<'a> {
    fn add(&mut self, ports: &BTreeSet<Port>, choice: NodeChoice<'a>, service: &'a Object) {
        for port in ports {
            self.0.entry(port.clone()).or_default().entry(choice.pool()).or_insert(service);
        }
    }

    /// Names the Service that holds the port on some of the chosen nodes.
    fn find(&self, port: &Port, choice: NodeChoice<'a>) -> Option<String> {
        let pools = self.0.get(port)?;
        let holder = match choice.pool() {
            None => pools.values().next()?,
            pool => pools.get(&None).or_else(|| pools.get(&pool))?,
        };
        Some(format!("Service {}/{}", holder.namespace(), holder.name()))
    }
}

/// The addresses of a Service, or the reason and the message for why it has none.
type Outcome = Result<Vec<Ipv4Addr>, (&'static str, String)>;

pub fn reconcile(view: &View<'_>, context: &ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();

    let nodes = view.cluster.resource("", "nodes", "").filter(|node| node.deletion.is_none());
    let carriers: Vec<Carrier<'_>> = nodes
        .filter_map(|node| Some(Carrier { node, ready: node.node()?.ready, network: node.node()?.network.as_deref()? }))
        .collect();

    let cluster_choice = NodeChoice::of_cluster(view);
    let mut services = Vec::new();
    for object in view.cluster.resource("", "services", "") {
        let balancer = object.service().and_then(|service| service.balancer);
        if balancer.is_some_and(|balancer| balancer.is_managed || !carriers.is_empty()) {
            let Some(service) = view.load_current_as::<kind::Service>(object)? else { return Ok(plan) };
            services.push((object, cluster_choice.for_service(object), service));
        }
    }

    // Sort by precedence for ports: a Service that already has its ports keeps them, and among the other Services the
    // oldest comes first. A Service that has left its pool does not take a port from one that is served in another.
    services.sort_by_cached_key(|(object, choice, service)| {
        (!has_its_ports(service.fields()), !is_served_in_pool(&carriers, *choice, service.fields()), object.created)
    });

    let api = view.load_named::<kind::Endpoints>(API_SERVICE.0, API_SERVICE.1)?;
    let api_subsets = api.as_ref().map(|api| api.fields().subsets()).unwrap_or_default();

    let mut holders = Holders::default();
    for (object, choice, mut service) in services {
        if plan.is_full() {
            break;
        }

        let before = service.value["status"].clone();
        let placeholder = placeholder(view, &service)?;
        let is_foreign = placeholder.is_none() && has_foreign_address(service.fields());
        let served_ports = list_served_ports(service.fields());

        let group = plan.begin_group();
        if carriers.is_empty() {
            condition::remove(&mut service.value, CONDITION);
            if !is_foreign {
                field::remove(&mut service.value, &INGRESS);
            }
        } else if is_foreign {
            if condition::get(&service.value, CONDITION).is_some() {
                set_condition(
                    &mut service.value,
                    OTHER_CONTROLLER,
                    "Another controller sets the addresses",
                    context.now,
                );
            }
        } else {
            let ports = ports_of(service.fields());
            let outcome = match check_ports(service.fields(), &ports, choice, &holders) {
                Ok(()) => {
                    // The Service holds its ports also while it waits for a node, so that a rollout does not give them to
                    // another Service.
                    holders.add(&ports, choice, object);
                    choose_addresses(view, &carriers, choice, object, service.fields(), &ports, api_subsets)
                }
                Err(conflict) => Err(conflict),
            };
            write_status(&mut plan, &mut service, &ports, outcome, choice.check_pool(view, object), context.now);
        }

        if service.value["status"] != before {
            plan.update(service);
            if let Some(key) = placeholder {
                plan.writes.push(Write::Free { key });
            }
        }

        if plan.admit_group(group, view, context.now)?.is_some() && !is_foreign {
            // Admission has refused the new status. Keep the ports of the stored status reserved, because the nodes go
            // on serving them.
            holders.add(&served_ports, choice, object);
        }
    }

    Ok(plan)
}

fn ports_of(service: typed::Service<'_>) -> BTreeSet<Port> {
    service.ports().iter().filter_map(|port| Port::read(port, "port")).collect()
}

fn ingress_addresses(service: typed::Service<'_>) -> impl Iterator<Item = &str> {
    service.status_load_balancer_ingress().iter().map(|entry| typed::LoadBalancerIngress(entry).ip())
}

/// Whether the last reconcile gave the Service the ports that it wants now.
fn has_its_ports(service: typed::Service<'_>) -> bool {
    if service.status_load_balancer_ingress().is_empty() {
        return condition::get(service.json(), CONDITION).is_some_and(|condition| condition["reason"] == NO_NODE);
    }
    ports_of(service).is_subset(&list_served_ports(service))
}

/// Whether the Service has a pool, and an address of a node in it.
fn is_served_in_pool(carriers: &[Carrier<'_>], choice: NodeChoice<'_>, service: typed::Service<'_>) -> bool {
    if !matches!(choice, NodeChoice::Pool(_)) {
        return false;
    }

    let listed = list_addresses(service);
    carriers.iter().any(|carrier| choice.allows(carrier.node) && carrier.is_among(&listed))
}

fn list_addresses(service: typed::Service<'_>) -> BTreeSet<Ipv4Addr> {
    ingress_addresses(service).filter_map(|ip| ip.parse().ok()).collect()
}

fn list_served_ports(service: typed::Service<'_>) -> BTreeSet<Port> {
    let Some(entry) = service.status_load_balancer_ingress().first() else { return BTreeSet::new() };
    typed::LoadBalancerIngress(entry).ports().iter().filter_map(|port| Port::read(port, "port")).collect()
}

/// Returns the key of the record that allocates the Service's placeholder address, if it has one. The API assigns such
/// an address while no node can carry the Service's traffic, and nothing answers at it.
fn placeholder(view: &View<'_>, service: &Loaded<kind::Service>) -> Result<Option<Key>, LoadError> {
    let ([entry], None) = (service.fields().status_load_balancer_ingress(), condition::get(&service.value, CONDITION))
    else {
        return Ok(None);
    };

    let address = typed::LoadBalancerIngress(entry).ip();
    let Some(key) = view.cluster.key(INTERNAL_GROUP, "loadbalancerips", "", address) else { return Ok(None) };
    let holder = view.source.record(&key)?.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
    Ok((holder == Some(json!({"namespace": service.namespace(), "name": service.name()}))).then_some(key))
}

/// Whether the Service has an address that another controller has written.
fn has_foreign_address(service: typed::Service<'_>) -> bool {
    let own = condition::get(service.json(), CONDITION).filter(|condition| condition["reason"] == ASSIGNED);
    let message = own.map_or("", |condition| typed::Condition(condition).message());
    let written: BTreeSet<&str> = message.split([' ', ',']).filter(|word| !word.is_empty()).collect();
    ingress_addresses(service).any(|address| !written.contains(address))
}

/// Checks that no port is reserved, held by another Service, or in the range of node ports without being its own
/// `nodePort`. The error has the condition's reason and message.
fn check_ports<'a>(
    service: typed::Service<'_>,
    ports: &BTreeSet<Port>,
    choice: NodeChoice<'a>,
    holders: &Holders<'a>,
) -> Result<(), (&'static str, String)> {
    let is_own_node_port =
        |number: u16| service.ports().iter().any(|port| port["port"] == number && port["nodePort"] == number);

    for port in ports {
        let reserved = RESERVED.iter().find(|(protocol, number, _)| port.is(protocol, *number)).map(|(.., user)| *user);
        let node_ports = (NODE_PORTS.contains(&port.number) && !is_own_node_port(port.number)).then_some("node ports");
        if let Some(user) = reserved.or(node_ports).map(str::to_owned).or_else(|| holders.find(port, choice)) {
            return Err((PORT_TAKEN, format!("Port {port} of the nodes is taken by {user}; choose another port")));
        }
    }
    Ok(())
}

/// Chooses the addresses of the nodes that serve a Service. `api_subsets` are the subsets of the Endpoints
/// `default/kubernetes`, which list the API servers.
fn choose_addresses(
    view: &View<'_>,
    carriers: &[Carrier<'_>],
    choice: NodeChoice<'_>,
    object: &Object,
    service: typed::Service<'_>,
    ports: &BTreeSet<Port>,
    api_subsets: &[Value],
) -> Outcome {
    let allowed = carriers.iter().filter(|carrier| choice.allows(carrier.node));
    let is_free = |carrier: &&Carrier<'_>| !ports.iter().any(|port| uses_port(view, carrier, port, api_subsets));
    let with_endpoints = nodes_with_endpoints(view, object, service);
    let ready = allowed.clone().filter(|carrier| carrier.ready == Ready::Yes);
    let serving =
        ready.clone().filter(|carrier| with_endpoints.as_ref().is_none_or(|nodes| nodes.contains(carrier.node.name())));

    let mut chosen: Vec<&Carrier<'_>> = serving.clone().filter(is_free).take(NODES_MAX).collect();
    if chosen.is_empty() {
        // Fall back to the nodes in the Service's status that send no heartbeats. They may only be cut off from the
        // control plane, and go on serving.
        let listed = list_addresses(service);
        let is_listed = |carrier: &&Carrier<'_>| carrier.is_among(&listed);
        chosen = allowed.filter(|carrier| carrier.ready == Ready::Unknown).filter(is_listed).filter(is_free).collect();
    }

    let mut seen = BTreeSet::new();
    let most = (LISTED_PORTS_MAX / ports.len().max(1)).max(1);
    let addresses = chosen.iter().flat_map(|carrier| carrier.network.addresses.iter().copied());
    let addresses: Vec<Ipv4Addr> = addresses.filter(|address| seen.insert(*address)).take(most).collect();
    if !addresses.is_empty() {
        return Ok(addresses);
    }

    let why = match (ready.count(), serving.count()) {
        (0, _) => choice.describe_lack(),
        (_, 0) => "No node has a ready endpoint, and externalTrafficPolicy is Local".to_owned(),
        _ => {
            let wireguard = if view.settings.wireguard { "WireGuard, " } else { "" };
            format!(
                "On every node, one of the ports is taken by {wireguard}the API, the agent, or the hostPort of a Pod"
            )
        }
    };
    Err((NO_NODE, why))
}

/// Returns the nodes with ready endpoints, if `externalTrafficPolicy` is `Local`. Returns `None` if every node will do.
fn nodes_with_endpoints<'a>(
    view: &View<'a>,
    object: &Object,
    service: typed::Service<'_>,
) -> Option<BTreeSet<&'a str>> {
    let facts = object.service().filter(|facts| facts.balancer.is_some_and(|balancer| balancer.is_local))?;
    let publishes_all = service.publish_not_ready_addresses();
    let pods = view.cluster.pods_matching(object.namespace(), facts.selector.as_ref()?).into_iter();
    let serving = pods.filter(|pod| pod.is_active_pod() && (publishes_all || view.is_ready(pod)));
    Some(serving.filter_map(|pod| Some(pod.pod()?.node.as_str())).collect())
}

/// Whether an API server, the agent, WireGuard or the `hostPort` of a Pod already uses this port of the node.
fn uses_port(view: &View<'_>, carrier: &Carrier<'_>, port: &Port, api_subsets: &[Value]) -> bool {
    let is_own = |entry: &Value| {
        typed::LoadBalancerIngress(entry).ip().parse().is_ok_and(|ip| carrier.network.addresses.contains(&ip))
    };
    let serves_api = api_subsets.iter().any(|subset| {
        typed::EndpointSubset(subset).ports().iter().any(|own| Port::read(own, "port").as_ref() == Some(port))
            && typed::EndpointSubset(subset).addresses().iter().any(is_own)
    });

    let wireguard_port = carrier.network.wireguard_port.filter(|_| view.settings.wireguard);
    let mut pods = view.cluster.on_node(carrier.node.name()).filter(|pod| pod.is_active_pod());
    serves_api
        || carrier.network.agent_port.is_some_and(|number| port.is("TCP", number))
        || wireguard_port.is_some_and(|number| port.is("UDP", number))
        || pods.any(|pod| pod.pod().is_some_and(|pod| pod.host_ports.contains(port)))
}

/// Sets this controller's condition. Returns whether that changes the Service.
fn set_condition(service: &mut Value, reason: &str, message: &str, now: Timestamp) -> bool {
    let status = if reason == ASSIGNED { "True" } else { "False" };
    let new =
        json!({"type": CONDITION, "status": status, "reason": reason, "message": message, "lastTransitionTime": now});
    condition::set(service, new)
}

/// Writes the addresses and the condition. `pool_warning` says why the pool of the Service is ignored, if it is.
fn write_status(
    plan: &mut Plan,
    service: &mut Loaded<kind::Service>,
    ports: &BTreeSet<Port>,
    outcome: Outcome,
    pool_warning: Option<String>,
    now: Timestamp,
) {
    let reference = ObjectReference::from_object("v1", "Service", &service.value);
    let addresses = match outcome {
        Ok(addresses) => addresses,
        Err((reason, message)) => {
            field::remove(&mut service.value, &INGRESS);
            if set_condition(&mut service.value, reason, &message, now) {
                plan.record_event(reference, EventType::Warning, "SyncLoadBalancerFailed", message);
            }
            return;
        }
    };

    // List the ports with each address. Nodes serve an address only on these ports, so they never serve a port that was
    // just added to the spec and that this controller has not checked yet.
    let ports: Vec<Value> = ports.iter().map(|port| json!({"port": port.number, "protocol": port.protocol})).collect();
    let ingress = addresses.iter().map(|address| json!({"ip": address, "ipMode": "VIP", "ports": ports}));
    field::set(&mut service.value, &INGRESS, ingress.collect::<Vec<_>>());

    let mut message = format!("Served at {}", addresses.iter().map(Ipv4Addr::to_string).collect::<Vec<_>>().join(", "));
    if !condition::is_true(&service.value, CONDITION) {
        if !service.fields().load_balancer_ip().is_empty() {
            let ignored = "spec.loadBalancerIP has no effect; use spec.externalIPs for another address".to_owned();
            plan.record_event(reference.clone(), EventType::Warning, "LoadBalancerIPIgnored", ignored);
        }
        plan.record_event(reference.clone(), EventType::Normal, "EnsuredLoadBalancer", message.clone());
    }

    // The condition repeats the warning, so that its Event is recorded only when something has changed.
    if let Some(warning) = &pool_warning {
        message += &format!(" ({warning})");
    }
    let is_changed = set_condition(&mut service.value, ASSIGNED, &message, now);
    if is_changed && let Some(warning) = pool_warning {
        plan.record_event(reference, EventType::Warning, "PoolIgnored", warning);
    }
}

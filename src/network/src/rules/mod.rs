//! [`Rules`] computes the nftables table `ip quilt` from the cluster's network and the node's Pods. It does no IO.
//!
//! The *agent* is the program that runs the node's Pods and serves DNS and the Kubernetes API to them. A *replica* is a
//! server of the control plane.
//!
//! A *frontend* is an address, protocol and port that clients connect to. Services, host ports and the agent make
//! *claims* on frontends, each with a *target* that says where the connections go. If claims collide, their *rank*
//! decides. From the strongest to the weakest, the ranks are: the address of the Kubernetes API, a cluster IP, the
//! address of the cluster's DNS, a host port, a node port, a load balancer's address, an external IP, and a host port
//! on an address that the host may not have.
//!
//! The cost of a change grows only with the Services and Pods that it touches. Only addresses, numbers and the
//! validated name of the bridge become text for `nft`.

mod base;
mod policies;
mod services;
mod standby;
mod table;
#[cfg(test)]
mod tests;
mod wireguard;

pub(crate) use base::MAIN_CHAIN;
pub(crate) use services::CLIENTS_PREFIX;
pub(crate) use table::{DELETE_TABLE, TABLE_NAME};

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use quilt_api_types::network::{ClusterNetwork, PodPolicy, Protocol};

use self::services::{Claim, Frontend, Rank, Target};
use self::table::{Object, Table};
use crate::layout::{DEFAULT_PEER_PORT, Layout};
use crate::stored::{LocalPod, LocalPods};

#[derive(Debug)]
pub(crate) struct Rules {
    layout: Layout,
    /// The node's topology zone at the time when the claims of Services were computed.
    zone: String,
    table: Table,
    /// Whether the next transaction replaces the table.
    is_new: bool,
    /// All claims, keyed by frontend, rank, and the Service's name or the Pod's uid. The first claim on a frontend is
    /// in force.
    claims: BTreeMap<(Frontend, Rank, String), Target>,
    /// The claims and the table objects of each Pod, keyed by its uid.
    pods: BTreeMap<String, (Vec<Claim>, Vec<Object>)>,
    peers: Vec<Object>,
    /// Whether the table has the objects for WireGuard.
    has_wireguard: bool,
    /// How many claims each cluster IP in the range of Services has.
    cluster_ips: BTreeMap<Ipv4Addr, isize>,
    replicas: Vec<Object>,
    /// The name servers of other nodes, which answer this node's Pods while this agent is down.
    name_servers: Vec<SocketAddrV4>,
    /// The table objects that redirect DNS queries to other nodes, and API connections to the replicas, while the agent
    /// is down.
    standby: Vec<Object>,
    /// The UDP frontends that have changed since the kernel's tracked flows were last checked with `is_stale_flow`.
    changed_udp: BTreeSet<Frontend>,
}

impl Rules {
    /// Creates the rules of a node without Services and Pods.
    pub(crate) fn new(layout: Layout) -> Self {
        let mut rules = Self {
            layout,
            zone: String::new(),
            table: Table::default(),
            is_new: true,
            claims: BTreeMap::new(),
            pods: BTreeMap::new(),
            peers: Vec::new(),
            has_wireguard: false,
            cluster_ips: BTreeMap::new(),
            replicas: Vec::new(),
            name_servers: Vec::new(),
            standby: Vec::new(),
            changed_udp: BTreeSet::new(),
        };

        rules.table.replace(Vec::new(), base::objects(&rules.layout));
        rules.replace_claims("", Vec::new(), services::claims_of_agent(&rules.layout));
        rules
    }

    /// Computes all rules from scratch, so that the next transaction replaces whatever the kernel has.
    pub(crate) fn rebuild(&mut self, cluster: &ClusterNetwork, pods: &LocalPods) {
        let old = std::mem::replace(self, Self::new(self.layout.clone()));
        self.changed_udp.extend(old.changed_udp);
        self.replicas = old.replicas;
        self.name_servers = old.name_servers;
        self.zone.clone_from(&cluster.zone);

        self.table.replace(Vec::new(), self.replicas.clone());
        self.set_peers(cluster);
        self.has_wireguard = cluster.wireguard;
        if cluster.wireguard {
            self.table.replace(Vec::new(), wireguard::objects(&self.layout));
        }
        for (name, service) in &cluster.services {
            let claims =
                service.iter().flat_map(|service| services::claims_of_service(service, &self.layout, &self.zone));
            self.replace_claims(name, Vec::new(), claims.collect());
        }
        self.update_standby(cluster);
        for (uid, pod) in pods {
            self.set_pod(uid, Some(pod), cluster);
        }
    }

    /// Updates the rules after a change of the cluster. `replaced` has the previous values of the entries that have
    /// changed.
    pub(crate) fn update(&mut self, replaced: &ClusterNetwork, cluster: &ClusterNetwork, pods: &LocalPods) {
        if self.zone != cluster.zone || self.has_wireguard != cluster.wireguard {
            return self.rebuild(cluster, pods);
        }

        for (name, old) in &replaced.services {
            let [old, new] = [old.as_ref(), cluster.services.get(name).and_then(Option::as_ref)]
                .map(|service| service.map(|service| services::claims_of_service(service, &self.layout, &self.zone)));
            self.replace_claims(name, old.unwrap_or_default(), new.unwrap_or_default());
        }

        if !replaced.nodes.is_empty() {
            self.set_peers(cluster);
        }
        if !replaced.services.is_empty() {
            self.update_standby(cluster);
        }

        let has_other_replicas = replaced.services.contains_key(standby::API_SERVICE);
        for (uid, pod) in pods.iter().filter(|(uid, _)| has_other_replicas || replaced.pods.contains_key(*uid)) {
            self.set_pod(uid, Some(pod), cluster);
        }
    }

    /// Adds, changes or removes the rules of a Pod. No two Pods may have the same address. If a Pod's network policy is
    /// unknown, the Pod gets a policy that allows nothing.
    pub(crate) fn set_pod(&mut self, uid: &str, pod: Option<&LocalPod>, cluster: &ClusterNetwork) {
        let (old_claims, old_objects) = self.pods.remove(uid).unwrap_or_default();
        let mut claims = Vec::new();
        let mut objects = Vec::new();
        if let Some(pod) = pod {
            let closed = PodPolicy { ingress: Some(Vec::new()), egress: Some(Vec::new()) };
            let policy = cluster.pods.get(uid).and_then(Option::as_ref).or(pod.last_policy.as_ref()).unwrap_or(&closed);
            claims = services::claims_of_pod(pod, &self.layout);
            objects = policies::objects(pod.address, policy, &self.layout, cluster);
            self.pods.insert(uid.to_owned(), (claims.clone(), objects.clone()));
        }

        self.replace_claims(uid, old_claims, claims);
        self.table.replace(old_objects, objects);
    }

    /// Keeps Services from taking these addresses of replicas. On each of their hosts, also protects the default port
    /// at which replicas talk to each other.
    pub(crate) fn set_replicas(&mut self, addresses: &[SocketAddrV4]) {
        let keys =
            addresses.iter().flat_map(|at| [at.port(), DEFAULT_PEER_PORT].map(|port| format!("{} . {port}", at.ip())));
        replace_members(&mut self.table, &mut self.replicas, "replicas", keys);
    }

    /// Sets the name servers of other nodes that get the queries of Pods while the agent is down.
    pub(crate) fn set_name_servers(&mut self, servers: Vec<SocketAddrV4>, cluster: &ClusterNetwork) {
        self.name_servers = servers;
        self.update_standby(cluster);
        self.changed_udp.insert(standby::frontend(self.layout.dns_address(), Protocol::Udp));
    }

    fn update_standby(&mut self, cluster: &ClusterNetwork) {
        let replicas = standby::list_replicas(cluster);
        let mut servers = vec![(standby::frontend(self.layout.api_address(), Protocol::Tcp), &*replicas)];
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let frontend = standby::frontend(self.layout.dns_address(), protocol);
            // Add fallback servers only if no Service has claimed the address of the name server. If one has, DNS does
            // not depend on the agent.
            let stronger_claims = (frontend, Rank::Api, String::new())..(frontend, Rank::Dns, String::new());
            if self.claims.range(stronger_claims).next().is_none() {
                servers.push((frontend, &self.name_servers));
            }
        }

        let new = standby::objects(&servers);
        self.table.replace(std::mem::replace(&mut self.standby, new.clone()), new);
    }

    fn set_peers(&mut self, cluster: &ClusterNetwork) {
        let addresses = cluster.nodes.values().flatten().map(|node| node.address);
        let others = addresses.filter(|address| *address != self.layout.node.address && !address.is_loopback());
        replace_members(&mut self.table, &mut self.peers, "peers", others.map(|address| address.to_string()));
    }

    /// Adds `change` to the reference count of each claimed cluster IP, and keeps the set `cluster_ips` in step.
    fn count_cluster_ips(&mut self, claims: &[Claim], change: isize) {
        let addresses = claims.iter().filter(|(_, rank, _)| *rank <= Rank::Dns).filter_map(|(at, ..)| at.address);
        for address in addresses.filter(|address| self.layout.service_cidr.contains(address)) {
            let before = self.cluster_ips.remove(&address).unwrap_or(0);
            let after = before + change;
            if after > 0 {
                self.cluster_ips.insert(address, after);
            }

            let members =
                |count: isize| if count > 0 { vec![Object::member("cluster_ips", address)] } else { Vec::new() };
            self.table.replace(members(before), members(after));
        }
    }

    /// Replaces the claims of a Service or Pod, and updates the table for each frontend whose winning target changes.
    fn replace_claims(&mut self, owner: &str, old: Vec<Claim>, new: Vec<Claim>) {
        self.count_cluster_ips(&old, -1);
        self.count_cluster_ips(&new, 1);

        let frontends = old.iter().chain(&new).map(|(frontend, ..)| *frontend);
        let before: BTreeMap<_, _> = frontends.map(|frontend| (frontend, self.target(frontend).cloned())).collect();

        for (frontend, rank, _) in old {
            self.claims.remove(&(frontend, rank, owner.to_owned()));
        }
        for (frontend, rank, target) in new {
            self.claims.entry((frontend, rank, owner.to_owned())).or_insert(target);
        }

        for (frontend, before) in before {
            let after = self.target(frontend);
            if before.as_ref() != after {
                let [old, new] = [before.as_ref(), after]
                    .map(|target| target.map(|target| target.objects(frontend, &self.layout)).unwrap_or_default());
                self.table.replace(old, new);
                if frontend.protocol == Protocol::Udp {
                    self.changed_udp.insert(frontend);
                }
            }
        }
    }

    fn target(&self, frontend: Frontend) -> Option<&Target> {
        let ((first, ..), target) = self.claims.range((frontend, Rank::Api, String::new())..).next()?;
        (*first == frontend).then_some(target)
    }

    /// Returns the input for `nft -f` that makes the changes since the last call. It is empty if there are none.
    pub(crate) fn take_transaction(&mut self) -> String {
        let changes = self.table.take_transaction();
        let is_new = std::mem::take(&mut self.is_new);
        if !is_new {
            return changes;
        }

        format!("{DELETE_TABLE}add table ip quilt\n{changes}{}", standby::first_elements(&self.layout))
    }

    pub(crate) fn may_have_stale_flows(&self) -> bool {
        !self.changed_udp.is_empty()
    }

    /// Whether the kernel sends a UDP flow for `frontend` to an `endpoint` that the rules would not choose any more.
    /// Such a flow lasts for as long as its client sends. `is_own` says whether a given address belongs to this node.
    pub(crate) fn is_stale_flow(
        &self,
        frontend: SocketAddrV4,
        endpoint: SocketAddrV4,
        is_own: impl Fn(Ipv4Addr) -> bool,
    ) -> bool {
        let is_translated = frontend != endpoint;
        let mut key = Frontend { address: Some(*frontend.ip()), protocol: Protocol::Udp, port: frontend.port() };
        let is_known = self.changed_udp.contains(&key) || self.target(key).is_some();
        let has_changed_everywhere = self.changed_udp.contains(&Frontend { address: None, ..key });
        if !is_known && has_changed_everywhere && (is_translated || is_own(*frontend.ip())) {
            key.address = None;
        }

        self.changed_udp.contains(&key) && self.target(key).map_or(is_translated, |target| !target.leads_to(endpoint))
    }

    pub(crate) fn mark_flows_checked(&mut self) {
        self.changed_udp.clear();
    }
}

fn replace_members(table: &mut Table, members: &mut Vec<Object>, set: &str, keys: impl Iterator<Item = String>) {
    let new: Vec<Object> = keys.collect::<BTreeSet<_>>().iter().map(|key| Object::member(set, key)).collect();
    table.replace(std::mem::replace(members, new.clone()), new);
}

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

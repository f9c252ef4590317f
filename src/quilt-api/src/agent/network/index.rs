//! [`Network`]: the in-memory index of a cluster's nodes, Services and NetworkPolicies, from which the polls of all its
//! nodes are answered.
//!
//! A *poll* is a request in which a node's agent waits for a change of the network. The answer is a JSON *document*
//! with the whole state, or with a *delta*: the changes since the state whose entity tag the agent has sent. While
//! polls wait, one of them watches the store and keeps the index up to date.
//!
//! A *journal* is a map that has a digest of its content and remembers its recent changes. The entity tag consists of
//! the digests of three journals: the nodes, the Services, and the policies of the polling node's Pods.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use http::HeaderMap;
use http::header::IF_NONE_MATCH;
use quilt_api_types::dns::{self, DnsSettings};
use quilt_api_types::network::{NodeRoute, PodPolicy};
use quilt_kube_api::store::cidr::{Ipv4Block, routable};
use quilt_kube_api::store::directory::Cluster;
use quilt_kube_api::store::index::Index;
use quilt_kube_api::store::{
    self, CONFIG_MAPS, ENDPOINT_SLICES, NAMESPACES, NETWORK_POLICIES, NODES, PODS, ResourceKind, SERVICES, StoredObject,
};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::ReadError;
use quilt_values::field;
use serde_json::Value;
use tokio::sync::{Mutex, watch};

use super::journal::{Journal, hash, to_text};
use super::policies::{Affected, Policies};
use super::services::Services;
use crate::agent::peering;
use crate::agent::peers::reachable;
use crate::request::call::Agent;
use crate::response::reply::is_known;

const ZONE: &str = "topology.kubernetes.io/zone";

/// The kinds in the index, in the order in which they are read to build it.
///
/// A Service is rendered again for each of its EndpointSlices that is added after it, so the EndpointSlices come before
/// the Services.
const KINDS: [ResourceKind; 6] = [NODES, ENDPOINT_SLICES, SERVICES, NAMESPACES, PODS, NETWORK_POLICIES];

#[derive(Debug, Default)]
pub(crate) struct Network {
    nodes: Journal,
    services: Services,
    policies: Policies,
    /// The policies of the Pods of each node that has polled this replica, by node name.
    pods: HashMap<String, NodePods>,
    /// The zone of each node that has one, by node name.
    zones: HashMap<String, String>,
    /// The field `dns` of the JSON document that answers a poll, and the hash of that field.
    dns: Option<(String, u128)>,
    /// The fields of that document that come from the settings of the cluster, as they were last seen.
    settings: String,
    /// Signals a change that concerns all nodes: of nodes, Services, DNS settings or the cluster's settings.
    changed: watch::Sender<()>,
    /// The lock of the one poll that keeps the index up to date.
    follower: Arc<Mutex<()>>,
}

#[derive(Debug, Default)]
struct NodePods {
    /// The hash of each Pod's policy, by uid. The rules themselves are not kept, since those of all nodes together can
    /// be very large.
    journal: Journal,
    is_current: bool,
    changed: watch::Sender<()>,
}

impl NodePods {
    fn replace(&mut self, pods: &BTreeMap<String, PodPolicy>) {
        let ended: Vec<String> = self.journal.names().filter(|uid| !pods.contains_key(*uid)).cloned().collect();
        for uid in ended {
            self.journal.set(&uid, None::<u128>);
        }
        for (uid, policy) in pods {
            self.journal.set(uid, Some(hash(&to_text(policy))));
        }
        self.is_current = true;
    }
}

pub(super) struct Answer {
    pub(super) tag: String,
    /// `None` if the agent has the current document.
    pub(super) document: Option<String>,
    pub(super) changes: Changes,
}

/// Signals the changes after an answer, as long as some poll keeps the index up to date.
pub(super) struct Changes {
    pub(super) of_cluster: watch::Receiver<()>,
    pub(super) of_node: watch::Receiver<()>,
    /// The lock of the one poll that keeps the index up to date.
    pub(super) follower: Arc<Mutex<()>>,
}

impl Network {
    /// Wakes all polls if the settings of the cluster have changed. They are not among the objects of the index.
    pub(super) fn note_settings(&mut self, cluster: &Cluster) {
        let settings = render_settings(cluster);
        if self.settings != settings {
            self.settings = settings;
            self.changed.send_replace(());
        }
    }

    /// Answers one poll: with nothing, with a delta since the tag in `headers`, or with the whole document.
    pub(super) fn answer(&mut self, agent: &Agent, headers: &HeaderMap) -> Answer {
        let node = agent.node.name();
        let cluster = &agent.entry.cluster;
        self.note_settings(cluster);
        let own = self.pods.entry(node.to_owned()).or_default();

        let mut compute = || self.policies.for_node(node, &cluster.pod_cidr, &cluster.service_cidr);
        let mut computed = None;
        if !own.is_current {
            let pods = compute();
            own.replace(&pods);
            computed = Some(pods);
        }

        let follower = Arc::clone(&self.follower);
        let changes = Changes { of_cluster: self.changed.subscribe(), of_node: own.changed.subscribe(), follower };

        let journals = [&self.nodes, &self.services.journal, &own.journal];
        // The tag is salted with the node's uid, its zone and the settings of DNS and of the cluster. So an agent gets
        // the whole document if one of them has changed since its last poll. The uid changes when the agent registers
        // again as a new node.
        let zone = self.zones.get(node).map_or("", String::as_str);
        let settings = &self.settings;
        let salt =
            hash(&format!("{}{zone}{settings}", agent.node.uid())) ^ self.dns.as_ref().map_or(0, |(_, hash)| *hash);
        let zone = if zone.is_empty() { String::new() } else { format!(r#""zone":{},"#, Value::from(zone)) };
        let tag = format!("\"{}\"", journals.map(|journal| format!("{:x}", journal.digest() ^ salt)).join("-"));
        if is_known(headers, &tag) {
            return Answer { tag, document: None, changes };
        }

        let delta = known_digests(headers).and_then(|digests| {
            let since = |index: usize| journals[index].changed_since(digests[index] ^ salt);
            Some([since(0)?, since(1)?, since(2)?])
        });
        let is_delta = delta.is_some();
        let [nodes, services, uids] = delta.unwrap_or_else(|| journals.map(|journal| journal.names().collect()));

        let policies = match computed {
            Some(policies) => policies,
            None if uids.is_empty() => BTreeMap::new(),
            None => compute(),
        };
        let pods: BTreeMap<_, _> = uids.into_iter().map(|uid| (uid, policies.get(uid))).collect();
        let dns = if is_delta { "" } else { self.dns.as_ref().map_or("", |(text, _)| text) };

        let document = format!(
            r#"{{"is_delta":{is_delta},{settings}{zone}{dns}"pod_cidr":{},"service_cidr":{},"nodes":{},"services":{},"pods":{}}}"#,
            to_text(&cluster.pod_cidr),
            to_text(&cluster.service_cidr),
            self.nodes.render(nodes.into_iter().filter(|name| *name != node)),
            self.services.journal.render(services.into_iter()),
            to_text(&pods),
        );
        Answer { tag, document: Some(document), changes }
    }

    fn outdate_pods(&mut self, nodes: &Affected) {
        for node in nodes {
            if let Some(pods) = self.pods.get_mut(node) {
                pods.is_current = false;
                pods.changed.send_replace(());
            }
        }
    }
}

fn render_settings(cluster: &Cluster) -> String {
    format!(r#""wireguard":{},"node_timeout_secs":{},"#, cluster.wireguard, cluster.node_timeout_secs)
}

/// Parses the digests of nodes, Services and Pods from the tag in `If-None-Match`.
fn known_digests(headers: &HeaderMap) -> Option<[u128; 3]> {
    let tag = headers.get(IF_NONE_MATCH)?.to_str().ok()?.trim_start_matches("W/").trim_matches('"');
    let digests: Option<Vec<u128>> = tag.split('-').map(|digest| u128::from_str_radix(digest, 16).ok()).collect();
    digests?.try_into().ok()
}

impl Index for Network {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        let dns = CONFIG_MAPS.key(cluster, dns::CONFIG_MAP.0, dns::CONFIG_MAP.1).map(|key| KeyPrefix::exact(&key));
        KINDS.iter().filter_map(|kind| kind.prefix(cluster)).chain(dns)
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        let object = record.map(|record| store::parse(&key, record)).transpose()?;
        let value = object.as_ref().map(|object| &object.value);
        let parts = key.parts();

        let mut is_changed = false;
        let mut affected = Affected::new();
        match KINDS.into_iter().find(|kind| kind.resource == parts.resource) {
            Some(NODES) => {
                is_changed = self.nodes.set(parts.name, object.as_ref().and_then(route));
                let zone = value.and_then(|node| field::text(node, &["metadata", "labels", ZONE]));
                let before = match zone {
                    Some(zone) => self.zones.insert(parts.name.to_owned(), zone.to_owned()),
                    None => self.zones.remove(parts.name),
                };
                is_changed |= before.as_deref() != zone;
                if object.is_none() {
                    self.pods.remove(parts.name);
                }
            }
            Some(SERVICES) => is_changed = self.services.put_service(&key, value),
            Some(ENDPOINT_SLICES) => is_changed = self.services.put_slice(key.clone(), value),
            Some(NAMESPACES) => affected = self.policies.put_namespace(parts.name, value),
            Some(PODS) => affected = self.policies.put_pod(parts.namespace, parts.name, value),
            Some(NETWORK_POLICIES) => affected = self.policies.put_policy(parts.namespace, parts.name, value),
            None if (parts.namespace, parts.name) == dns::CONFIG_MAP => {
                let text = value.map(|map| format!(r#""dns":{},"#, to_text(&DnsSettings::read(map).0)));
                let digest = text.as_deref().map(hash);
                self.dns = text.zip(digest);
                is_changed = true;
            }
            _ => {}
        }

        if is_changed {
            self.changed.send_replace(());
        }
        self.outdate_pods(&affected);
        Ok(())
    }
}

/// Returns the route to a node's Pods. `None` for a node that is being deleted, since its subnet is free and may be
/// given to another node.
fn route(node: &StoredObject) -> Option<NodeRoute> {
    if node.is_terminating() {
        return None;
    }

    let address = routable(reachable(node)?)?;
    let subnet = Ipv4Block::parse_leniently(node.text(&["spec", "podCIDR"]))?.to_string();
    Some(NodeRoute { address, subnet, contact: peering::contact(node) })
}

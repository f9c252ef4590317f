//! [`Members`]: the Pods that a Service selects (its *members*). They stay in memory between reconciles, so that the
//! change of one Pod requires loading and writing only one EndpointSlice.
//!
//! A slice is *settled* if it is known to list its members correctly. Members that no settled slice lists are *loose*.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use quilt_proto::{Key, Revision};
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use serde_json::{Value, json};

use super::legacy::Addresses;
use super::resolve;
use super::zones::ZoneShares;
use crate::cache::markers::requests_zone_hints;
use crate::cache::object::{Object, Phase};
use crate::cache::tally::{self, Tally};
use crate::typed::{Loaded, kind};
use crate::view::{LoadError, View};

/// The maximum total size of the distinct lists of ports among one Service's Pods. With named target ports each Pod can
/// have its own list, and a Pod whose list does not fit is left out.
const PORT_LISTS_BYTES_MAX: usize = 2 << 20;

/// The data of one Pod in Endpoints and slices, which list members in the order of these fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    /// The ports that the Pod serves, as JSON: named target ports may differ from Pod to Pod.
    pub(super) ports: Arc<str>,
    ip: Box<str>,
    pub(super) key: Key,
    uid: Box<str>,
    pub(super) node: Box<str>,
    /// The Pod's Node does not exist, and the Service does not have `publishNotReadyAddresses`.
    pub(super) lacks_node: bool,
    hostname: Option<Box<str>>,
    /// The zone of the Pod's node, empty if the node has no zone. `None` if the Node does not exist.
    pub(super) zone: Option<Box<str>>,
    pub(super) ready: bool,
    serving: bool,
    pub(super) terminating: bool,
}

/// A slice that needs no write as long as it has this revision and none of its members changes.
struct Settled {
    revision: Revision,
    members: Vec<Arc<Member>>,
}

pub(super) struct Members {
    /// The revision of the Service for which the members were collected.
    made_for: Revision,
    selector: LabelSelector,
    /// Pods that may have changed since the last reconcile.
    changed: BTreeSet<Key>,
    /// Each member by the key of its Pod, with the settled slice that lists it, if any does.
    all: HashMap<Key, (Arc<Member>, Option<Key>)>,
    /// The members that no settled slice lists.
    loose: BTreeSet<Arc<Member>>,
    settled: BTreeMap<Key, Settled>,
    pub(super) addresses: Addresses,
    /// Which zone each endpoint is to serve, if the Service has the topology mode `Auto`.
    pub(super) zones: Option<ZoneShares>,
    /// The distinct lists of ports, which members with the same ports share.
    port_lists: BTreeSet<Arc<str>>,
}

impl Tally for Members {
    fn note(&mut self, pod: &Object, _: bool, _: isize) {
        if has_address(pod) && self.selector.matches_labels(&pod.labels) {
            self.changed.insert(pod.key.clone());
        }
    }
}

fn has_address(pod: &Object) -> bool {
    pod.pod().is_some_and(|facts| !facts.ip.is_empty() && facts.phase < Phase::Succeeded)
}

impl Members {
    /// Updates the members that the previous reconcile has left in `kept`. After any change of the Service, they are
    /// collected anew.
    pub(super) fn update(
        kept: Option<Box<Self>>,
        view: &View<'_>,
        service: &Loaded<kind::Service>,
        selector: LabelSelector,
    ) -> Result<Box<Self>, LoadError> {
        let made_for = service.revision;
        let mut members = kept.filter(|kept| kept.made_for == made_for).unwrap_or_else(|| {
            let pods = view.cluster.pods_matching(service.key.parts().namespace, &selector);
            Box::new(Self {
                made_for,
                changed: pods.into_iter().map(|pod| pod.key.clone()).collect(),
                selector,
                all: HashMap::new(),
                loose: BTreeSet::new(),
                settled: BTreeMap::new(),
                addresses: Addresses::new(service),
                zones: requests_zone_hints(&service.value).then(ZoneShares::new),
                port_lists: BTreeSet::new(),
            })
        });

        members.port_lists.retain(|list| Arc::strong_count(list) > 1);
        let mut bytes = members.port_lists.iter().map(|list| list.len()).sum();
        let mut reader = MemberReader::new(service);
        for key in std::mem::take(&mut members.changed) {
            let pod =
                view.cluster.get(&key).filter(|pod| has_address(pod) && members.selector.matches_labels(&pod.labels));
            let member = match pod {
                Some(pod) => reader.read(view, pod)?,
                None => None,
            };
            let member = member.and_then(|member| members.share_ports(member, &mut bytes));
            members.replace(&key, member);
        }

        Ok(members)
    }

    /// Makes a member share its list of ports with others. `bytes` is the size of all lists. Returns `None` if the
    /// member has a new list that does not fit.
    fn share_ports(&mut self, member: Member, bytes: &mut usize) -> Option<Member> {
        if !self.port_lists.contains(&member.ports) {
            let total = *bytes + member.ports.len();
            if total > PORT_LISTS_BYTES_MAX {
                return None;
            }
            *bytes = total;
            self.port_lists.insert(Arc::clone(&member.ports));
        }
        Some(Member { ports: Arc::clone(self.port_lists.get(&member.ports)?), ..member })
    }

    fn replace(&mut self, key: &Key, new: Option<Member>) {
        if self.all.get(key).map(|(old, _)| &**old) == new.as_ref() {
            return;
        }

        if let Some((old, slice)) = self.all.remove(key) {
            if let Some(slice) = slice {
                self.unsettle(&slice);
            }
            self.loose.remove(&old);
            self.addresses.remove(&old);
            if let Some(zones) = &mut self.zones {
                zones.remove(&old);
            }
        }

        if let Some(new) = new.map(Arc::new) {
            self.addresses.insert(&new);
            if let Some(zones) = &mut self.zones {
                zones.insert(&new);
            }
            self.loose.insert(Arc::clone(&new));
            self.all.insert(new.key.clone(), (new, None));
        }
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Returns the members that no settled slice lists, in the order of their ports.
    pub(super) fn loose(&self) -> Vec<Arc<Member>> {
        self.loose.iter().cloned().collect()
    }

    /// Recomputes which zone each endpoint is to serve, and unsettles the slices in which a zone hint changes.
    pub(super) fn share_among_zones(&mut self, view: &View<'_>) {
        let Some(zones) = &mut self.zones else { return };
        for key in zones.share(view) {
            if let Some(slice) = self.all.get(&key).and_then(|(_, slice)| slice.clone()) {
                self.unsettle(&slice);
            }
        }
    }

    pub(super) fn is_settled(&self, slice: &Key) -> bool {
        self.settled.contains_key(slice)
    }

    /// Notes that this version of a slice lists exactly these members, with the right data.
    pub(super) fn settle(&mut self, slice: Key, revision: Revision, members: Vec<Arc<Member>>) {
        for member in &members {
            self.loose.remove(member);
            if let Some((_, listed_in)) = self.all.get_mut(&member.key) {
                *listed_in = Some(slice.clone());
            }
        }
        self.settled.insert(slice, Settled { revision, members });
    }

    fn unsettle(&mut self, slice: &Key) {
        for member in self.settled.remove(slice).into_iter().flat_map(|settled| settled.members) {
            if let Some((_, listed_in)) = self.all.get_mut(&member.key) {
                *listed_in = None;
            }
            self.loose.insert(member);
        }
    }

    /// Unsettles the slices that a client has changed or deleted. `slices` are the present ones, in the order of their
    /// keys.
    pub(super) fn unsettle_changed(&mut self, slices: &[&Object]) {
        let is_same = |key: &Key, settled: &Settled| {
            let found = slices.binary_search_by(|slice| slice.key.cmp(key));
            found.is_ok_and(|at| slices[at].revision == settled.revision)
        };
        let changed = self.settled.iter().filter(|(key, settled)| !is_same(key, settled));
        let changed: Vec<Key> = changed.map(|(key, _)| key.clone()).collect();
        for slice in &changed {
            self.unsettle(slice);
        }
    }

    /// Unsettles slices that have these ports and free room, until their room is enough for `wanted` further members.
    /// Returns whether it has unsettled any.
    pub(super) fn make_room(&mut self, ports: &str, mut wanted: usize, capacity: usize) -> bool {
        let mut found = Vec::new();
        for (key, Settled { members, .. }) in &self.settled {
            if wanted > 0 && members.len() < capacity && members.first().is_some_and(|first| *first.ports == *ports) {
                wanted = wanted.saturating_sub(capacity - members.len());
                found.push(key.clone());
            }
        }
        for slice in &found {
            self.unsettle(slice);
        }
        !found.is_empty()
    }
}

/// Builds the [`Member`] of each Pod of one Service.
struct MemberReader<'a> {
    service: &'a Loaded<kind::Service>,
    ports: &'a [Value],
    /// The resolved ports of the previous member, which the next one shares. They differ only if a target port has a
    /// name.
    resolved: Arc<str>,
    by_name: bool,
    publish_all: bool,
}

impl<'a> MemberReader<'a> {
    fn new(service: &'a Loaded<kind::Service>) -> Self {
        let ports = service.fields().ports();
        Self {
            service,
            ports,
            resolved: resolve(ports, None).to_string().into(),
            by_name: ports.iter().any(|port| port.get("targetPort").is_some_and(Value::is_string)),
            publish_all: service.fields().publish_not_ready_addresses(),
        }
    }

    fn read(&mut self, view: &View<'_>, pod: &Object) -> Result<Option<Member>, LoadError> {
        let Some(facts) = pod.pod() else { return Ok(None) };
        let is_named = facts.subdomain.as_deref() == Some(self.service.name());
        let is_ipv6 = facts.ip.contains(':');
        let loaded = if self.by_name || is_named || is_ipv6 { view.load_as::<kind::Pod>(&pod.key)? } else { None };

        // If the Pod's first address is IPv6, look for its IPv4 address, because Services have only IPv4.
        let ip = if is_ipv6 { loaded.as_ref().and_then(find_ipv4_address) } else { Some(&*facts.ip) };
        let Some(ip) = ip else { return Ok(None) };

        if self.by_name {
            let Some(loaded) = &loaded else { return Ok(None) };
            let resolved = resolve(self.ports, Some(loaded.fields())).to_string();
            if *self.resolved != *resolved {
                self.resolved = resolved.into();
            }
        }

        let hostname = match &loaded {
            Some(pod) if is_named && !pod.fields().hostname().is_empty() => Some(pod.fields().hostname().into()),
            _ => None,
        };

        let node = view.cluster.node(&facts.node);
        let zone = node.map(|node| tally::zone(node).into());
        let serving = view.is_ready(pod);
        let terminating = pod.deletion.is_some();

        Ok(Some(Member {
            ports: Arc::clone(&self.resolved),
            ip: ip.into(),
            key: pod.key.clone(),
            uid: Box::from(&*pod.uid),
            node: Box::from(&*facts.node),
            hostname,
            lacks_node: node.is_none() && !self.publish_all,
            zone,
            ready: (serving && !terminating) || self.publish_all,
            serving,
            terminating,
        }))
    }
}

fn find_ipv4_address(pod: &Loaded<kind::Pod>) -> Option<&str> {
    let entries = field::items(&pod.value, &["status", "podIPs"]);
    entries.iter().filter_map(|entry| entry["ip"].as_str()).find(|ip| !ip.contains(':'))
}

impl Member {
    pub(super) fn conditions(&self) -> Value {
        json!({ "ready": self.ready, "serving": self.serving, "terminating": self.terminating })
    }

    pub(super) fn port_list(&self) -> Value {
        serde_json::from_str(&self.ports).unwrap_or_default()
    }

    /// Adds what an address of Endpoints and an endpoint of a slice have in common.
    fn describe(&self, mut entry: Value) -> Value {
        let parts = self.key.parts();
        let target = json!({ "kind": "Pod", "namespace": parts.namespace, "name": parts.name, "uid": self.uid });
        field::set(&mut entry, &["targetRef"], target);
        if !self.node.is_empty() {
            field::set(&mut entry, &["nodeName"], &*self.node);
        }
        if let Some(hostname) = self.hostname.as_deref() {
            field::set(&mut entry, &["hostname"], hostname);
        }
        entry
    }

    pub(super) fn address(&self) -> Value {
        self.describe(json!({ "ip": self.ip }))
    }

    /// Returns the member's entry in a slice, with its zone and the hints that the Service's `trafficDistribution` asks
    /// for.
    pub(super) fn endpoint(&self, distribution: &str) -> Value {
        let mut endpoint = self.describe(json!({ "addresses": [self.ip] }));
        field::set(&mut endpoint, &["conditions"], self.conditions());

        let Some(zone) = self.zone.as_deref() else { return endpoint };
        let has_hints = self.ready && matches!(distribution, "PreferClose" | "PreferSameZone" | "PreferSameNode");
        if !zone.is_empty() {
            field::set(&mut endpoint, &["zone"], zone);
            if has_hints {
                field::set(&mut endpoint, &["hints", "forZones"], json!([{"name": zone}]));
            }
        }
        if has_hints && distribution == "PreferSameNode" {
            field::set(&mut endpoint, &["hints", "forNodes"], json!([{"name": self.node}]));
        }
        endpoint
    }
}

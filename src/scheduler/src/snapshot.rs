//! [`Snapshot`] is the scheduler's in-memory view of one cluster: nodes, Pods, and what the Pods use on each node. It
//! is kept up to date change by change.
//!
//! A Pod has *ended* when all its containers have ended. An *owner* is a Pod's managing controller.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use foldhash::HashMap;
use quilt_proto::Key;
use serde_json::Value;

use crate::indexes::Indexes;
use crate::node::Node;
use crate::order::{GroupVisit, LabelFilter, NodeGroup, Order};
use crate::peers::PeerIndex;
use crate::pod::{Owner, Pod};
use crate::resources::{Footprint, Resources};
use crate::rules::Peers;
use crate::volumes::VolumeIndex;
use quilt_values::labels::Labels;

/// What the Pods bound to one node use, whether the node exists or not.
#[derive(Clone, Debug, Default)]
pub struct NodeLedger {
    /// Requests of Pods that have not ended.
    pub requested: Resources,
    /// The CPU and memory that the scoring of nodes counts for those Pods, with defaults for what they do not request.
    pub footprint: Footprint,
    /// Pods that have not ended.
    pub pods: i64,
    /// The number of Pods that are not being deleted, including those that have ended.
    pub placements: u32,
    /// The number of Pods of each owner that are not being deleted, keyed by the owner's uid.
    pub by_owner: HashMap<Arc<str>, u32>,
    /// The ids of the GPUs in use, each with the uid of its Pod.
    pub gpus: BTreeMap<String, String>,
    /// The number of GPUs in use whose ids are not known.
    pub gpus_unnamed: usize,
    /// Host ports in use: protocol, address, port.
    pub ports: Vec<(String, String, i64)>,
}

/// The cluster as the scheduler sees it.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    nodes: HashMap<Arc<str>, Node>,
    order: Order,
    /// The counts of Pods that affinity rules and spread constraints need.
    peers: PeerIndex,
    volumes: VolumeIndex,
    /// The nodes, keyed by the sequence number of their last change.
    by_change: BTreeMap<u64, Arc<str>>,
    /// The number of each node's last change.
    changes: HashMap<Arc<str>, u64>,
    last_change: u64,
    /// How many nodes have been removed.
    removed: u64,
    pods: HashMap<Arc<Key>, Box<Pod>>,
    /// The Pod that was most recently added or updated.
    recent: Option<Arc<Key>>,
    by_uid: HashMap<Arc<str>, Arc<Key>>,
    by_owner: HashMap<Arc<str>, BTreeSet<Arc<Key>>>,
    /// The *replica indexes* in use, by the owner's uid. They are the numbers from 0 that the scheduler gives to the
    /// Pods of an owner.
    indexes: HashMap<Arc<str>, Indexes>,
    /// The Pods that are bound to each node.
    by_node: HashMap<String, BTreeSet<Arc<Key>>>,
    /// The pending Pods for which other Pods were evicted, keyed by their nominated node.
    nominated: HashMap<String, BTreeSet<Arc<Key>>>,
    /// How many of the nominated Pods have required anti-affinity.
    repelling_nominees: usize,
    /// The number of bound Pods of each priority, without ended ones.
    priorities: BTreeMap<i64, usize>,
    ledgers: HashMap<String, NodeLedger>,
    /// The uid of each `ReplicaSet`'s Deployment. All Pods of a Deployment share one sequence of replica indexes.
    parents: HashMap<String, String>,
    /// The uids of each Deployment's `ReplicaSet`s.
    children: HashMap<String, BTreeSet<String>>,
}

static EMPTY: LazyLock<NodeLedger> = LazyLock::new(NodeLedger::default);

impl Snapshot {
    pub fn put_node(&mut self, node: Node) {
        let (name, known) = match self.nodes.remove_entry(node.name.as_str()) {
            Some((name, known)) => (name, Some(known)),
            None => (node.name.as_str().into(), None),
        };

        self.note_change(&name);
        self.order.put(&name, &node, self.ledgers.get(node.name.as_str()).unwrap_or(&EMPTY));
        self.count_peers_again(&name, known.as_ref(), Some(&node));
        self.nodes.insert(name, node);
    }

    /// Removes a node. What its Pods use is kept as long as they exist.
    pub fn remove_node(&mut self, name: &str) {
        let Some((name, node)) = self.nodes.remove_entry(name) else { return };
        self.order.remove(&name);
        self.count_peers_again(&name, Some(&node), None);

        self.removed += 1;
        if let Some(change) = self.changes.remove(&name) {
            self.by_change.remove(&change);
        }
    }

    /// Moves the Pods of a changed node from the counts of its `old` topology domains, such as its zone, to the counts
    /// of its `new` ones.
    fn count_peers_again(&mut self, name: &Arc<str>, old: Option<&Node>, new: Option<&Node>) {
        if old.zip(new).is_some_and(|(old, new)| old.labels == new.labels && old.taints == new.taints) {
            return;
        }

        self.peers.change_node(old, new);
        let pods = self.by_node.get(&**name).into_iter().flatten().filter_map(|key| self.pods.get(key));
        for pod in pods.filter(|pod| !pod.ended) {
            if let Some(old) = old {
                self.peers.remove(pod, name, old);
            }
            if let Some(new) = new {
                self.peers.add(pod, name, new);
            }
        }
    }

    /// Sets the labels of a namespace. Returns whether they have changed.
    pub fn put_namespace(&mut self, name: &str, labels: Option<Labels>) -> bool {
        if self.peers.namespace(name) == labels.as_ref() {
            return false;
        }

        let counted = self.pods.values().filter(|pod| !pod.ended && pod.namespace() == name);
        let counted = counted.filter_map(|pod| Some((pod, self.nodes.get_key_value(pod.node.as_str())?)));
        let counted: Vec<_> = counted.collect();

        for (pod, (node_name, node)) in &counted {
            self.peers.remove(pod, node_name, node);
        }
        self.peers.set_namespace(name, labels);
        for (pod, (node_name, node)) in &counted {
            self.peers.add(pod, node_name, node);
        }

        self.last_change += 1;
        true
    }

    /// Adds or updates a storage object, such as a PersistentVolumeClaim, or removes it if `object` is `None`. Returns
    /// whether anything that the scheduler uses has changed.
    pub fn put_storage(&mut self, key: &Key, object: Option<&Value>) -> bool {
        let is_changed = self.volumes.put(key, object);
        self.last_change += u64::from(is_changed);
        is_changed
    }

    /// Returns a copy without the fields that depend on the order of the changes, so that tests can compare snapshots.
    #[cfg(test)]
    pub(crate) fn forget_history(&self) -> Self {
        Self {
            by_change: BTreeMap::new(),
            changes: HashMap::default(),
            last_change: 0,
            removed: 0,
            recent: None,
            ..self.clone()
        }
    }

    /// Records that a node, or what Pods use there, has changed.
    fn note_change(&mut self, node: &Arc<str>) {
        self.last_change += 1;
        if let Some(before) = self.changes.insert(Arc::clone(node), self.last_change) {
            self.by_change.remove(&before);
        }
        self.by_change.insert(self.last_change, Arc::clone(node));
    }

    /// The sequence number of the last change of a node, of what Pods use there, of a namespace's labels or of a
    /// storage object.
    #[must_use]
    pub const fn last_change(&self) -> u64 {
        self.last_change
    }

    /// The nodes that changed after the change with this number, except those that were removed.
    pub fn changed_nodes(&self, after: u64) -> impl Iterator<Item = &Arc<str>> {
        self.by_change.range(after + 1..).map(|(_, name)| name)
    }

    /// How many nodes have been removed so far.
    #[must_use]
    pub const fn removed_nodes(&self) -> u64 {
        self.removed
    }

    #[must_use]
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn zones(&self) -> impl ExactSizeIterator<Item = &str> {
        self.order.zones()
    }

    /// Returns the Pod that most likely has the same template as the Pod at `key`, whose owner has the uid `owner`.
    pub(crate) fn similar_pod(&self, key: &Key, owner: Option<&str>) -> Option<&Pod> {
        let sibling = || self.pods_of(owner?).next();
        self.pod(key).or_else(sibling).or_else(|| self.pod(self.recent.as_ref()?))
    }

    pub fn put_pod(&mut self, key: &Key, pod: Pod) {
        self.remove_pod(key);
        let handle = &pod.summary.meta.handle;
        let key = if **handle == *key { Arc::clone(handle) } else { Arc::new(key.clone()) };

        self.by_uid.insert(Arc::clone(&pod.uid), Arc::clone(&key));
        self.recent = Some(Arc::clone(&key));
        if let Some(owner) = &pod.owner {
            self.by_owner.entry(Arc::clone(&owner.uid)).or_default().insert(Arc::clone(&key));
            if let Some(index) = held_index(&pod) {
                self.indexes.entry(Arc::clone(&owner.uid)).or_default().hold(index);
            }
        }

        if !pod.node.is_empty() {
            insert(&mut self.by_node, &pod.node, &key);
            if !pod.ended {
                *self.priorities.entry(pod.priority).or_default() += 1;
            }
            self.change_ledger(&pod.node, |ledger| ledger.add(&pod));
        } else if let Some(node) = pod.nomination() {
            insert(&mut self.nominated, node, &key);
            self.repelling_nominees += usize::from(!pod.rules.anti_affinity.is_empty());
            self.note_change_of(node);
        }

        self.peers.register(&pod.rules);
        if !pod.ended
            && let Some((name, node)) = self.nodes.get_key_value(pod.node.as_str())
        {
            self.peers.add(&pod, name, node);
        }
        if !pod.node.is_empty() && !pod.ended {
            self.volumes.add(&pod);
        }

        self.pods.insert(key, Box::new(pod));
    }

    /// Removes a Pod, and what it uses on its node.
    pub fn remove_pod(&mut self, key: &Key) -> Option<Pod> {
        let pod = *self.pods.remove(key)?;
        self.by_uid.remove(&pod.uid);

        if let Some(owner) = &pod.owner
            && let Some(keys) = self.by_owner.get_mut(&owner.uid)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.by_owner.remove(&owner.uid);
            }
        }
        if let Some((owner, index)) = pod.owner.as_ref().zip(held_index(&pod))
            && let Some(indexes) = self.indexes.get_mut(&owner.uid)
        {
            indexes.release(index);
            if indexes.is_empty() {
                self.indexes.remove(&owner.uid);
            }
        }

        if !pod.node.is_empty() {
            remove(&mut self.by_node, &pod.node, key);
            if !pod.ended
                && let Some(count) = self.priorities.get_mut(&pod.priority)
            {
                *count -= 1;
                if *count == 0 {
                    self.priorities.remove(&pod.priority);
                }
            }
            self.change_ledger(&pod.node, |ledger| ledger.remove(&pod));
        } else if let Some(node) = pod.nomination() {
            remove(&mut self.nominated, node, key);
            self.repelling_nominees -= usize::from(!pod.rules.anti_affinity.is_empty());
            self.note_change_of(node);
        }

        if !pod.ended
            && let Some((name, node)) = self.nodes.get_key_value(pod.node.as_str())
        {
            self.peers.remove(&pod, name, node);
        }
        if !pod.node.is_empty() && !pod.ended {
            self.volumes.remove(&pod);
        }

        self.peers.release(&pod.rules);
        Some(pod)
    }

    fn note_change_of(&mut self, node: &str) {
        if let Some((name, _)) = self.nodes.get_key_value(node) {
            let name = Arc::clone(name);
            self.note_change(&name);
        }
    }

    /// Changes what Pods use on a node, and updates the node's position in the order in which nodes are examined.
    fn change_ledger(&mut self, node: &str, change: impl FnOnce(&mut NodeLedger)) {
        let ledger = self.ledgers.entry(node.to_owned()).or_default();
        change(ledger);
        if let Some((name, node)) = self.nodes.get_key_value(node) {
            self.order.put(name, node, ledger);
        }

        if ledger.pods == 0 && ledger.placements == 0 && ledger.by_owner.is_empty() {
            self.ledgers.remove(node);
        }
        self.note_change_of(node);
    }

    /// Records that `ReplicaSet` `set` belongs to `deployment`, or to none.
    pub fn put_parent(&mut self, set: &str, deployment: Option<&str>) {
        if let Some(known) = self.parents.remove(set)
            && let Some(sets) = self.children.get_mut(&known)
        {
            sets.remove(set);
            if sets.is_empty() {
                self.children.remove(&known);
            }
        }
        if let Some(deployment) = deployment {
            self.parents.insert(set.to_owned(), deployment.to_owned());
            self.children.entry(deployment.to_owned()).or_default().insert(set.to_owned());
        }
    }

    #[must_use]
    pub fn pod(&self, key: &Key) -> Option<&Pod> {
        self.pods.get(key).map(|pod| &**pod)
    }

    /// The Pods whose managing controller is `uid`.
    pub fn pods_of<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Pod> + use<'a> {
        self.by_owner.get(uid).into_iter().flatten().filter_map(|key| self.pod(key))
    }

    #[must_use]
    pub fn pod_by_uid(&self, uid: &str) -> Option<&Pod> {
        self.pod(self.by_uid.get(uid)?)
    }

    pub fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.values().map(|pod| &**pod)
    }

    /// All nodes: those with the fewest Pods first, and among equals the oldest first.
    pub fn nodes_by_load(&self) -> impl Iterator<Item = &Node> {
        self.order.by_load().filter_map(|name| self.nodes.get(name))
    }

    /// Returns nodes round-robin from the groups of similar nodes, the least used first. `turn` says whether a group
    /// comes first, last or never. Nodes that the Pod's `nodeSelector` does not match may be left out.
    pub fn nodes_in_turns(&self, pod: &Pod, turn: impl Fn(&NodeGroup) -> GroupVisit) -> impl Iterator<Item = &Node> {
        self.order
            .in_turns(turn, LabelFilter::from_labels(&pod.node_selector), self.last_change)
            .filter_map(|name| self.nodes.get(name))
    }

    pub(crate) const fn nodes_by_name(&self) -> &HashMap<Arc<str>, Node> {
        &self.nodes
    }

    pub(crate) const fn peers(&self) -> &PeerIndex {
        &self.peers
    }

    pub(crate) const fn volumes(&self) -> &VolumeIndex {
        &self.volumes
    }

    /// Whether `pod` is one of the Pods that `peers` selects.
    pub(crate) fn is_peer(&self, pod: &Pod, peers: &Peers) -> bool {
        peers.include(pod.namespace(), self.peers.namespace(pod.namespace()), &pod.labels)
    }

    #[must_use]
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.get(name)
    }

    /// All nodes, oldest first.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        let mut nodes: Vec<&Node> = self.nodes.values().collect();
        nodes.sort_by_key(|node| (node.created, &node.name));
        nodes.into_iter()
    }

    /// What Pods use on the node named `name`.
    #[must_use]
    pub fn ledger(&self, name: &str) -> &NodeLedger {
        self.ledgers.get(name).unwrap_or(&EMPTY)
    }

    /// Returns what `pod` cannot use on the node named `name`: what the node's Pods use, and what its nominated Pods
    /// will use, unless their priority is lower than that of `pod`.
    #[must_use]
    pub fn ledger_for(&self, pod: &Pod, name: &str) -> Cow<'_, NodeLedger> {
        let mut ledger = Cow::Borrowed(self.ledger(name));
        for other in self.nominated_on(name) {
            if other.uid != pod.uid && other.priority >= pod.priority {
                ledger.to_mut().add(other);
            }
        }
        ledger
    }

    /// The Pods that are bound to the node named `name`, ended ones included.
    pub fn pods_on(&self, name: &str) -> impl Iterator<Item = &Pod> {
        self.by_node.get(name).into_iter().flatten().filter_map(|key| self.pod(key))
    }

    /// The lowest priority among the Pods that are bound and have not ended.
    #[must_use]
    pub fn lowest_priority(&self) -> Option<i64> {
        self.priorities.first_key_value().map(|(priority, _)| *priority)
    }

    /// The pending Pods for which other Pods were evicted from the node named `name`.
    pub fn nominated_on(&self, name: &str) -> impl Iterator<Item = &Pod> {
        self.nominated.get(name).into_iter().flatten().filter_map(|key| self.pod(key))
    }

    /// Whether anti-affinity may keep `pod` apart from a nominated Pod.
    pub(crate) fn may_clash_with_nominees(&self, pod: &Pod) -> bool {
        self.repelling_nominees > 0 || (!self.nominated.is_empty() && !pod.rules.anti_affinity.is_empty())
    }

    /// The lowest replica index that no other Pod of the same owner has. For Pods of a Deployment the owner is the
    /// Deployment, not the `ReplicaSet`. A `StatefulSet`'s Pod has the ordinal in its name as its index. Ended Pods of
    /// a Job continue to exist beside the Pods that replace them, so they keep their indexes.
    #[must_use]
    pub fn free_index(&self, pod: &Pod) -> u32 {
        let Some(owner) = &pod.owner else { return 0 };
        if owner.kind == "StatefulSet"
            && let Some(ordinal) = ordinal(pod)
        {
            return ordinal;
        }

        let owners = self.owner_uids(owner);
        Indexes::lowest_free(&owners.iter().filter_map(|uid| self.indexes.get(*uid)))
    }

    /// Returns the uids of all owners whose Pods share a sequence of indexes with the Pods of `owner`.
    fn owner_uids<'a>(&'a self, owner: &'a Owner) -> Vec<&'a str> {
        let sets = self.parents.get(&*owner.uid).and_then(|deployment| self.children.get(deployment));
        sets.map_or_else(|| vec![&*owner.uid], |sets| sets.iter().map(String::as_str).collect())
    }
}

fn insert(index: &mut HashMap<String, BTreeSet<Arc<Key>>>, node: &str, key: &Arc<Key>) {
    index.entry(node.to_owned()).or_default().insert(Arc::clone(key));
}

fn remove(index: &mut HashMap<String, BTreeSet<Arc<Key>>>, node: &str, key: &Key) {
    if let Some(keys) = index.get_mut(node) {
        keys.remove(key);
        if keys.is_empty() {
            index.remove(node);
        }
    }
}

/// The replica index that a Pod occupies, so that no other Pod of its owner can get it.
fn held_index(pod: &Pod) -> Option<u32> {
    let index = pod.replica_index?;
    let is_of_job = || pod.owner.as_ref().is_some_and(|owner| owner.kind == "Job");
    let keeps_index = !pod.terminating && (!pod.ended || is_of_job());
    keeps_index.then_some(index)
}

/// The number at the end of a Pod's name.
fn ordinal(pod: &Pod) -> Option<u32> {
    pod.key.parts().name.rsplit_once('-')?.1.parse().ok()
}

impl NodeLedger {
    /// How many Pods of the owner `uid` the node holds.
    #[must_use]
    pub fn held(&self, uid: &str) -> u32 {
        self.by_owner.get(uid).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, pod: &Pod) {
        if !pod.ended {
            self.requested.add(&pod.requests);
            self.footprint = self.footprint.plus(pod.footprint);
            self.pods += 1;
            if pod.gpus() > 0 {
                for id in &pod.gpu_ids {
                    self.gpus.insert(id.clone(), pod.uid.to_string());
                }
            }
            self.gpus_unnamed += pod.gpus().saturating_sub(pod.gpu_ids.len());
            self.ports.extend(pod.host_ports.iter().cloned());
        }

        if !pod.terminating {
            self.placements += 1;
            if let Some(owner) = &pod.owner {
                *self.by_owner.entry(Arc::clone(&owner.uid)).or_default() += 1;
            }
        }
    }

    pub fn remove(&mut self, pod: &Pod) {
        if !pod.ended {
            self.requested.subtract(&pod.requests);
            self.footprint = self.footprint.minus(pod.footprint);
            self.pods -= 1;
            self.gpus.retain(|_, holder| **holder != *pod.uid);
            self.gpus_unnamed -= pod.gpus().saturating_sub(pod.gpu_ids.len()).min(self.gpus_unnamed);
            for port in &pod.host_ports {
                if let Some(at) = self.ports.iter().position(|held| held == port) {
                    self.ports.swap_remove(at);
                }
            }
        }

        if !pod.terminating {
            self.placements = self.placements.saturating_sub(1);
            if let Some(owner) = &pod.owner
                && let Some(count) = self.by_owner.get_mut(&owner.uid)
            {
                *count = count.saturating_sub(1);
                if *count == 0 {
                    self.by_owner.remove(&owner.uid);
                }
            }
        }
    }
}

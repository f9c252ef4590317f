//! [`PeerIndex`] counts Pods by topology domain, for the affinity, anti-affinity and spread rules of all known Pods.
//!
//! A *domain* is the set of nodes with the same value of a topology label, such as a zone. The *peers* of a rule are
//! the Pods that it selects; they form a *group*. The *holders* of a rule are the Pods that have that rule in their
//! spec. A group is counted once, when a Pod with such a rule is first scheduled, and then kept up to date Pod by Pod.

mod tally;

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use foldhash::HashMap;
use quilt_values::label_selector::LabelSelector;
use quilt_values::labels::Labels;

use crate::node::Node;
use crate::pod::Pod;
use crate::rules::{Hashed, Peers, PodTerm, Rules, Topology};

pub(crate) use tally::Tally;

/// The label by which nodes are divided into zones.
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

type Nodes = HashMap<Arc<str>, Node>;
type Groups = Vec<Arc<Hashed<Peers>>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct PeerIndex {
    lookup: GroupLookup,
    /// Pods on existing nodes, by namespace and labels.
    classes: HashMap<String, HashMap<Arc<Labels>, LabelClass>>,
    /// The rules of known Pods, each with the number of Pods that have it.
    rules: HashMap<Arc<Hashed<Rules>>, usize>,
    groups: HashMap<Arc<Hashed<Peers>>, PeerGroup>,
    /// For each topology of a spread constraint: how many rules refer to it, and the number of nodes in each domain.
    topologies: HashMap<Arc<Hashed<Topology>>, (usize, OnceLock<Tally>)>,
    /// The number of Pods in each zone, keyed by the uid of their owner. Only owners such as ReplicaSets are listed,
    /// whose Pods are spread even without a spread constraint.
    zones_of_owners: HashMap<String, Tally>,
}

/// Finds the groups to which a Pod belongs.
#[derive(Clone, Debug, Default)]
struct GroupLookup {
    /// The labels of each namespace.
    namespaces: HashMap<String, Labels>,
    /// Groups whose selector requires one value of a label, keyed by that label and value.
    pinned: HashMap<String, HashMap<String, Groups>>,
    /// All other groups.
    unpinned: Groups,
}

/// The Pods with the same namespace and labels.
#[derive(Clone, Debug, Default)]
struct LabelClass {
    /// For each node: the number of these Pods, and how many of them are being deleted.
    nodes: HashMap<Arc<str>, (u32, u32)>,
}

/// The counts of the Pods that one selector matches, and of the Pods with rules about them.
#[derive(Clone, Debug, Default)]
struct PeerGroup {
    counts: Vec<GroupCount>,
    holders: Vec<RuleHolders>,
}

/// The number of a group's Pods in each domain of one topology.
#[derive(Clone, Debug)]
struct GroupCount {
    topology: Arc<Hashed<Topology>>,
    /// Whether Pods that are being deleted count.
    terminating: bool,
    /// The number of registered rules that need this count.
    users: usize,
    pods: OnceLock<Tally>,
}

/// The number of Pods in each domain that have a rule about a group.
#[derive(Clone, Debug)]
pub(crate) struct RuleHolders {
    pub(crate) topology: Arc<Hashed<Topology>>,
    /// `None` for required anti-affinity. Otherwise the weight with which the holders attract the group's Pods.
    pub(crate) weight: Option<i64>,
    users: usize,
    pub(crate) pods: Tally,
}

impl GroupLookup {
    fn add(&mut self, peers: &Arc<Hashed<Peers>>) {
        self.list(peers).push(Arc::clone(peers));
    }

    fn remove(&mut self, peers: &Arc<Hashed<Peers>>) {
        self.list(peers).retain(|one| one != peers);
        if let Some((key, value)) = peers.pinned()
            && let Some(values) = self.pinned.get_mut(key)
            && values.get(value).is_some_and(Vec::is_empty)
        {
            values.remove(value);
            if values.is_empty() {
                self.pinned.remove(key);
            }
        }
    }

    /// Returns the list in which a group belongs.
    fn list(&mut self, peers: &Peers) -> &mut Groups {
        match peers.pinned() {
            Some((key, value)) => self.pinned.entry(key.to_owned()).or_default().entry(value.to_owned()).or_default(),
            None => &mut self.unpinned,
        }
    }

    /// Returns the groups to which a Pod with these labels in this namespace belongs.
    fn matching<'a>(&'a self, namespace: &'a str, labels: &'a Labels) -> impl Iterator<Item = &'a Arc<Hashed<Peers>>> {
        let namespace_labels = self.namespaces.get(namespace);
        let pinned = labels.iter().filter_map(|(key, value)| self.pinned.get(key)?.get(value)).flatten();
        pinned.chain(&self.unpinned).filter(move |peers| peers.include(namespace, namespace_labels, labels))
    }
}

impl PeerIndex {
    /// Registers the rules of a Pod, so that the counts that they need are kept up to date from now on.
    pub(crate) fn register(&mut self, rules: &Arc<Hashed<Rules>>) {
        if rules.are_about_nodes_only() {
            return;
        }

        let users = self.rules.entry(Arc::clone(rules)).or_default();
        *users += 1;
        if *users > 1 {
            return;
        }

        for (term, terminating) in rules.counted() {
            let counts = &mut self.group(&term.peers).counts;
            match counts.iter_mut().find(|count| count.is_for_term(term, terminating)) {
                Some(count) => count.users += 1,
                None => counts.push(GroupCount {
                    topology: Arc::clone(&term.topology),
                    terminating,
                    users: 1,
                    pods: OnceLock::new(),
                }),
            }
        }

        for (weight, term) in rules.held() {
            let holders = &mut self.group(&term.peers).holders;
            match holders.iter_mut().find(|holders| holders.is_for_term(weight, term)) {
                Some(holders) => holders.users += 1,
                None => holders.push(RuleHolders {
                    topology: Arc::clone(&term.topology),
                    weight,
                    users: 1,
                    pods: Tally::default(),
                }),
            }
        }

        for constraint in &rules.spread {
            self.topologies.entry(Arc::clone(&constraint.on.topology)).or_default().0 += 1;
        }
    }

    /// Undoes one [`PeerIndex::register`].
    pub(crate) fn release(&mut self, rules: &Arc<Hashed<Rules>>) {
        let Some(users) = self.rules.get_mut(rules) else { return };
        *users -= 1;
        if *users > 0 {
            return;
        }

        self.rules.remove(rules);
        for (term, terminating) in rules.counted() {
            if let Some(group) = self.groups.get_mut(&term.peers)
                && let Some(place) = group.counts.iter().position(|count| count.is_for_term(term, terminating))
                && let Some(count) = group.counts.get_mut(place)
            {
                count.users -= 1;
                if count.users == 0 {
                    group.counts.swap_remove(place);
                }
            }
            self.drop_unused(&term.peers);
        }

        for (weight, term) in rules.held() {
            if let Some(group) = self.groups.get_mut(&term.peers)
                && let Some(place) = group.holders.iter().position(|holders| holders.is_for_term(weight, term))
                && let Some(holders) = group.holders.get_mut(place)
            {
                holders.users -= 1;
                if holders.users == 0 {
                    group.holders.swap_remove(place);
                }
            }
            self.drop_unused(&term.peers);
        }

        for constraint in &rules.spread {
            if let Some((users, _)) = self.topologies.get_mut(&constraint.on.topology) {
                *users -= 1;
                if *users == 0 {
                    self.topologies.remove(&constraint.on.topology);
                }
            }
        }
    }

    fn group(&mut self, peers: &Arc<Hashed<Peers>>) -> &mut PeerGroup {
        if !self.groups.contains_key(peers) {
            self.lookup.add(peers);
        }
        self.groups.entry(Arc::clone(peers)).or_default()
    }

    fn drop_unused(&mut self, peers: &Arc<Hashed<Peers>>) {
        if self.groups.get(peers).is_some_and(|group| group.counts.is_empty() && group.holders.is_empty()) {
            self.groups.remove(peers);
            self.lookup.remove(peers);
        }
    }

    /// Counts a Pod on the node `name`. The Pod's rules must be registered.
    pub(crate) fn add(&mut self, pod: &Pod, name: &Arc<str>, node: &Node) {
        let namespace = pod.namespace();
        let labels = &pod.labels;
        if !self.classes.contains_key(namespace) {
            self.classes.insert(namespace.to_owned(), HashMap::default());
        }
        if let Some(classes) = self.classes.get_mut(namespace) {
            let class = classes.entry(Arc::clone(labels)).or_default();
            let (all, terminating) = class.nodes.entry(Arc::clone(name)).or_default();
            *all += 1;
            *terminating += u32::from(pod.terminating);
        }

        self.change(pod, node, Tally::add);
    }

    /// Undoes [`PeerIndex::add`].
    pub(crate) fn remove(&mut self, pod: &Pod, name: &str, node: &Node) {
        let namespace = pod.namespace();
        let labels = &pod.labels;
        if let Some(classes) = self.classes.get_mut(namespace)
            && let Some(class) = classes.get_mut(labels)
            && let Some((all, terminating)) = class.nodes.get_mut(name)
        {
            *all = all.saturating_sub(1);
            *terminating = terminating.saturating_sub(u32::from(pod.terminating));
            if *all == 0 {
                class.nodes.remove(name);
            }
            if class.nodes.is_empty() {
                classes.remove(labels);
            }
            if classes.is_empty() {
                self.classes.remove(namespace);
            }
        }

        self.change(pod, node, Tally::remove);
    }

    /// Adds a Pod to all counts that include it, or removes it from them, depending on `change`.
    fn change(&mut self, pod: &Pod, node: &Node, change: fn(&mut Tally, &str, u32)) {
        for peers in self.lookup.matching(pod.namespace(), &pod.labels) {
            let Some(group) = self.groups.get_mut(peers) else { continue };
            for count in group.counts.iter_mut().filter(|count| count.terminating || !pod.terminating) {
                if let Some(pods) = count.pods.get_mut()
                    && let Some(domain) = count.topology.domain(node)
                {
                    change(pods, domain, 1);
                }
            }
        }

        for (weight, term) in pod.rules.held() {
            let Some(group) = self.groups.get_mut(&term.peers) else { continue };
            if let Some(holders) = group.holders.iter_mut().find(|holders| holders.is_for_term(weight, term))
                && let Some(domain) = term.topology.domain(node)
            {
                change(&mut holders.pods, domain, 1);
            }
        }

        if !pod.terminating
            && let Some(owner) = pod.spread_owner()
            && let Some(zone) = node.labels.get(ZONE)
        {
            if !self.zones_of_owners.contains_key(owner) {
                self.zones_of_owners.insert(owner.to_owned(), Tally::default());
            }
            if let Some(pods) = self.zones_of_owners.get_mut(owner) {
                change(pods, zone, 1);
                if pods.is_empty() {
                    self.zones_of_owners.remove(owner);
                }
            }
        }
    }

    /// Moves a changed node to its new domains. The caller has to count the node's Pods again.
    pub(crate) fn change_node(&mut self, old: Option<&Node>, new: Option<&Node>) {
        for (topology, (_, nodes)) in &mut self.topologies {
            let Some(nodes) = nodes.get_mut() else { continue };
            if let Some(domain) = old.and_then(|node| topology.domain(node)) {
                nodes.remove(domain, 1);
            }
            if let Some(domain) = new.and_then(|node| topology.domain(node)) {
                nodes.add(domain, 1);
            }
        }
    }

    pub(crate) fn namespace(&self, name: &str) -> Option<&Labels> {
        self.lookup.namespaces.get(name)
    }

    /// Sets the labels of a namespace. The caller must `remove` the namespace's Pods before and `add` them again
    /// afterwards, because these labels decide to which groups the Pods belong.
    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        match labels {
            Some(labels) => self.lookup.namespaces.insert(name.to_owned(), labels),
            None => self.lookup.namespaces.remove(name),
        };
    }

    /// Returns the number of Pods that match a term in each domain. `terminating` says whether Pods that are being
    /// deleted count.
    pub(crate) fn count(&self, nodes: &Nodes, term: &PodTerm, terminating: bool) -> Cow<'_, Tally> {
        let group = self.groups.get(&term.peers);
        match group.and_then(|group| group.counts.iter().find(|count| count.is_for_term(term, terminating))) {
            Some(count) => Cow::Borrowed(count.pods.get_or_init(|| self.count_anew(nodes, term, terminating))),
            None => Cow::Owned(self.count_anew(nodes, term, terminating)),
        }
    }

    /// Counts the Pods that match a term from scratch.
    pub(crate) fn count_anew(&self, nodes: &Nodes, term: &PodTerm, terminating: bool) -> Tally {
        let mut pods = Tally::default();
        let mut add = |namespace: &str, classes: &HashMap<Arc<Labels>, LabelClass>| {
            let namespace_labels = self.namespace(namespace);
            let matching = classes.iter().filter(|(labels, _)| term.peers.include(namespace, namespace_labels, labels));
            for (name, (all, being_deleted)) in matching.flat_map(|(_, class)| &class.nodes) {
                let number = if terminating { *all } else { all.saturating_sub(*being_deleted) };
                if let Some(domain) = nodes.get(name).and_then(|node| term.topology.domain(node)) {
                    pods.add(domain, number);
                }
            }
        };

        let nowhere_else = LabelSelector::nothing();
        // A peer must match every *scope* of the term: a label selector with the namespaces in which it applies. If one
        // scope names its namespaces and selects no further ones, only those namespaces have to be searched.
        match term.peers.scopes.iter().find(|scope| scope.namespace_selector == nowhere_else) {
            Some(scope) => {
                for namespace in &scope.namespaces {
                    if let Some(classes) = self.classes.get(namespace) {
                        add(namespace, classes);
                    }
                }
            }
            None => self.classes.iter().for_each(|(namespace, classes)| add(namespace, classes)),
        }

        pods
    }

    /// The number of domains that have nodes.
    pub(crate) fn domains(&self, nodes: &Nodes, topology: &Arc<Hashed<Topology>>) -> usize {
        let count = || {
            let mut domains = Tally::default();
            for domain in nodes.values().filter_map(|node| topology.domain(node)) {
                domains.add(domain, 1);
            }
            domains
        };

        match self.topologies.get(topology) {
            Some((_, known)) => known.get_or_init(count).domains(),
            None => count().domains(),
        }
    }

    /// Returns the holders of all rules that select `pod`, each with the rule's selector.
    pub(crate) fn concerning<'a>(
        &'a self,
        pod: &'a Pod,
    ) -> impl Iterator<Item = (&'a Arc<Hashed<Peers>>, &'a RuleHolders)> {
        let groups = self.lookup.matching(pod.namespace(), &pod.labels);
        let holders = groups.filter_map(|peers| Some((peers, self.groups.get(peers)?)));
        let holders = holders.flat_map(|(peers, group)| group.holders.iter().map(move |holders| (peers, holders)));
        holders.filter(|(_, holders)| !holders.pods.is_empty())
    }

    /// The Pods of an owner by zone, if there are any in zones.
    pub(crate) fn zones_of(&self, owner: &str) -> Option<&Tally> {
        self.zones_of_owners.get(owner)
    }
}

#[cfg(test)]
impl PeerIndex {
    /// Whether the index has forgotten all Pods and their rules.
    pub(crate) fn keeps_nothing(&self) -> bool {
        let Self { lookup, classes, rules, groups, topologies, zones_of_owners } = self;
        lookup.pinned.is_empty()
            && lookup.unpinned.is_empty()
            && classes.is_empty()
            && rules.is_empty()
            && groups.is_empty()
            && topologies.is_empty()
            && zones_of_owners.is_empty()
    }
}

impl GroupCount {
    fn is_for_term(&self, term: &PodTerm, terminating: bool) -> bool {
        self.terminating == terminating && self.topology == term.topology
    }
}

impl RuleHolders {
    fn is_for_term(&self, weight: Option<i64>, term: &PodTerm) -> bool {
        self.weight == weight && self.topology == term.topology
    }
}

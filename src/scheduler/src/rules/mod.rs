//! [`Rules`] holds a Pod's affinity and anti-affinity to other Pods, its topology spread constraints, and its preferred
//! node affinity. Selectors are parsed once, when the Pod is read.
//!
//! The *peers* of a rule are the Pods that it selects. A *domain* is the set of nodes with the same value of a topology
//! label, such as a zone.

mod read;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use quilt_values::label_selector::LabelSelector;
use quilt_values::labels::Labels;
use quilt_values::node_rules::{Term, Toleration};

use crate::node::Node;

pub(crate) use read::{RawAffinity, RawConstraint, RulesReader};

/// A value with its hash, so that looking it up costs the same whatever its size.
#[derive(Clone, Debug)]
pub struct Hashed<T> {
    hash: u64,
    value: T,
}

impl<T: Hash> Hashed<T> {
    pub fn new(value: T) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Self { hash: hasher.finish(), value }
    }
}

impl<T: Hash + Default> Default for Hashed<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Deref for Hashed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: PartialEq> PartialEq for Hashed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash && self.value == other.value
    }
}

impl<T: Eq> Eq for Hashed<T> {}

impl<T> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rules {
    /// Required affinity. All terms have the same peers: the Pods that match every term.
    pub affinity: Vec<PodTerm>,
    /// Required anti-affinity.
    pub anti_affinity: Vec<PodTerm>,
    /// Preferred affinity with its weight, which is negative for anti-affinity.
    pub preferred: Vec<(i64, PodTerm)>,
    /// The terms of required affinity again, each with only its own peers. Once this Pod is on a node, a peer that is
    /// scheduled later prefers this Pod's domain, with a weight of 1.
    pub attracts: Vec<PodTerm>,
    pub spread: Vec<Constraint>,
    /// Preferred node affinity with its weight.
    pub nodes: Vec<(i64, Term)>,
}

/// A selection of Pods, and the topology by which they are counted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PodTerm {
    pub peers: Arc<Hashed<Peers>>,
    pub topology: Arc<Hashed<Topology>>,
}

/// One of `topologySpreadConstraints`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Constraint {
    pub max_skew: i64,
    pub min_domains: usize,
    /// Whether `whenUnsatisfiable` is `DoNotSchedule`.
    pub required: bool,
    pub on: PodTerm,
}

impl Rules {
    #[must_use]
    pub const fn are_about_nodes_only(&self) -> bool {
        self.affinity.is_empty() && self.anti_affinity.is_empty() && self.preferred.is_empty() && self.spread.is_empty()
    }

    /// Whether binding other Pods can make a node fit a Pod with these rules.
    #[must_use]
    pub fn wait_for_others(&self) -> bool {
        !self.affinity.is_empty() || self.spread.iter().any(|constraint| constraint.required)
    }

    /// The terms that also affect Pods that are scheduled later. Required anti-affinity has no weight. A positive
    /// weight attracts those Pods, and a negative weight makes them avoid this Pod.
    pub(crate) fn held(&self) -> impl Iterator<Item = (Option<i64>, &PodTerm)> {
        let anti_affinity = self.anti_affinity.iter().map(|term| (None, term));
        let attracts = self.attracts.iter().map(|term| (Some(1), term));
        anti_affinity.chain(attracts).chain(self.preferred.iter().map(|(weight, term)| (Some(*weight), term)))
    }

    /// The terms whose peers have to be counted to schedule a Pod with these rules, each with whether Pods that are
    /// being deleted count.
    pub(crate) fn counted(&self) -> impl Iterator<Item = (&PodTerm, bool)> {
        let terms = self.affinity.iter().chain(&self.anti_affinity).chain(self.preferred.iter().map(|(_, term)| term));
        terms.map(|term| (term, true)).chain(self.spread.iter().map(|constraint| (&constraint.on, false)))
    }
}

/// The Pods that a rule selects: those that match every scope.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Peers {
    pub scopes: Vec<Scope>,
}

/// A label selector, and the namespaces in which it applies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scope {
    pub namespaces: Vec<String>,
    /// Further namespaces, by their labels.
    pub namespace_selector: LabelSelector,
    pub selector: LabelSelector,
}

impl Peers {
    /// Whether a Pod with these labels is one of the peers. `namespace_labels` are the labels of its namespace.
    #[must_use]
    pub fn include(&self, namespace: &str, namespace_labels: Option<&Labels>, labels: &Labels) -> bool {
        let label = |key: &str| match namespace_labels.and_then(|labels| labels.get(key)) {
            Some(value) => Some(value.as_str()),
            // Every namespace has the label with its name.
            None => (key == "kubernetes.io/metadata.name").then_some(namespace),
        };
        self.scopes.iter().all(|scope| {
            scope.selector.matches_labels(labels)
                && (scope.namespaces.iter().any(|name| name == namespace)
                    || scope.namespace_selector.matches_with(label))
        })
    }

    /// A label and its value that all peers must have, if the selectors require one.
    pub(crate) fn pinned(&self) -> Option<(&str, &str)> {
        self.scopes.iter().find_map(|scope| scope.selector.pinned())
    }
}

/// Divides nodes into domains: sets of nodes with the same value of the label `key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Topology {
    pub key: String,
    /// Further labels that a node must have to count.
    pub also: Vec<String>,
    pub nodes: Arc<Hashed<NodeFilter>>,
}

/// Selects the nodes that a spread constraint counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct NodeFilter {
    pub selector: Arc<Labels>,
    /// Terms of node affinity. If there are any, one of them must hold.
    pub terms: Option<Arc<[Term]>>,
    /// If set, nodes with a taint that these tolerations do not tolerate do not count.
    pub tolerations: Option<Arc<[Toleration]>>,
}

impl Topology {
    /// Returns the topology that divides all nodes by the values of one label.
    #[must_use]
    pub fn by(key: &str) -> Self {
        Self { key: key.to_owned(), ..Self::default() }
    }

    /// The domain in which Pods on this node count.
    #[must_use]
    pub fn domain<'a>(&self, node: &'a Node) -> Option<&'a str> {
        let value = node.labels.get(&self.key)?;
        let counts = self.also.iter().all(|key| node.labels.contains_key(key)) && self.nodes.admits(node);
        counts.then_some(value)
    }
}

impl NodeFilter {
    fn admits(&self, node: &Node) -> bool {
        self.selector.iter().all(|(label, value)| node.labels.get(label) == Some(value))
            && self.terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.holds(&node.name, &node.labels)))
            && self.tolerations.as_ref().is_none_or(|tolerations| node.untolerated_taint(tolerations).is_none())
    }
}

//! [`Order`] keeps the nodes sorted in the orders in which the scheduler examines them. The most promising nodes come
//! first, so that most decisions examine only a few.
//!
//! A node's *placements* are its Pods that are not being deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use quilt_proto::Revision;

use crate::node::{Node, Taint};
use crate::peers::ZONE;
use crate::resources::Resources;
use crate::score::{balanced_allocation, least_allocated};
use crate::snapshot::NodeLedger;
use quilt_values::labels::Labels;

/// With more node groups than this, a decision does not examine all groups, so the group to start with varies.
const MANY_GROUPS: usize = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct Order {
    /// The current position of each node, by its name.
    ranks: HashMap<Arc<str>, NodeRank>,
    /// The nodes, sorted by the number of placements and then by creation.
    by_load: BTreeSet<(u32, Revision, Arc<str>)>,
    /// The nodes of each group: the least used and most evenly used first, then by placements and creation.
    by_group: BTreeMap<NodeGroup, BTreeMap<SortKey, LabelFilter>>,
    /// The number of nodes in each zone.
    zones: BTreeMap<Arc<str>, usize>,
}

/// A group of nodes with the same zone, readiness and taints. These properties may exclude many Pods from a node. Such
/// a node stays empty, so if all nodes were in a single order by usage, every decision would examine it first, in vain.
/// The nodes of a group also have a similar size, since a large Pod changes the usage of a small node more.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeGroup {
    /// Empty for nodes without a zone.
    pub(crate) zone: Arc<str>,
    /// Whether the nodes are cordoned or not ready.
    pub(crate) closed: bool,
    pub(crate) taints: Vec<Taint>,
    /// The binary logarithm of the nodes' allocatable CPU, rounded down.
    size: u32,
}

/// When a decision examines the nodes of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupVisit {
    First,
    /// Only if the other groups do not have enough suitable nodes.
    Last,
    Never,
}

/// The sort key of a node within its group: its usage, its placements, its creation and its name.
type SortKey = (i64, u32, Revision, Arc<str>);

/// A Bloom filter of labels with their values. Nodes that match the `nodeSelector` of many Pods fill up faster than the
/// rest, and so come late in the order. The filter lets a search skip most of the other nodes without reading their
/// labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LabelFilter(u128);

impl LabelFilter {
    pub(crate) fn from_labels(labels: &Labels) -> Self {
        let bits = |hash: u64| 1_u128 << (hash % 128) | 1 << (hash / 128 % 128);
        Self(labels.iter().fold(0, |all, label| all | bits(FixedState::default().hash_one(label))))
    }

    const fn may_include(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeRank {
    group: NodeGroup,
    /// The node's usage: 0 for an empty node, and higher the more, and the more unevenly, its CPU and memory are
    /// requested.
    used: i64,
    placements: u32,
    created: Revision,
}

impl Order {
    /// Inserts a node, or moves it to the position that its current state and usage give it.
    pub(crate) fn put(&mut self, name: &Arc<str>, node: &Node, ledger: &NodeLedger) {
        let zone = node.labels.get(ZONE).map_or("", String::as_str);
        let size = node.has("cpu").and_then(i64::checked_ilog2).unwrap_or_default();
        let closed = node.cordoned || !node.ready;
        let free = least_allocated::free_percent(node, ledger.footprint);
        let used = 200 - free - balanced_allocation::balance(node, ledger, &Resources::default());
        let placements = ledger.placements;
        let created = node.created;
        let labels = LabelFilter::from_labels(&node.labels);

        if let Some(rank) = self.ranks.get_mut(name) {
            let group = &rank.group;
            let is_in_group =
                *group.zone == *zone && group.closed == closed && group.size == size && group.taints == node.taints;
            if is_in_group && let Some(nodes) = self.by_group.get_mut(group) {
                self.by_load.remove(&(rank.placements, rank.created, Arc::clone(name)));
                self.by_load.insert((placements, created, Arc::clone(name)));
                nodes.remove(&(rank.used, rank.placements, rank.created, Arc::clone(name)));
                nodes.insert((used, placements, created, Arc::clone(name)), labels);
                rank.used = used;
                rank.placements = placements;
                rank.created = created;
                return;
            }
            self.remove(name);
        }

        let zone = self.zones.get_key_value(zone).map_or_else(|| zone.into(), |(zone, _)| Arc::clone(zone));
        *self.zones.entry(Arc::clone(&zone)).or_default() += 1;
        self.by_load.insert((placements, created, Arc::clone(name)));
        let group = NodeGroup { zone, closed, taints: node.taints.clone(), size };
        let nodes = self.by_group.entry(group.clone()).or_default();
        nodes.insert((used, placements, created, Arc::clone(name)), labels);
        self.ranks.insert(Arc::clone(name), NodeRank { group, used, placements, created });
    }

    pub(crate) fn remove(&mut self, name: &Arc<str>) {
        let Some(NodeRank { group, used, placements, created }) = self.ranks.remove(name) else { return };

        self.by_load.remove(&(placements, created, Arc::clone(name)));
        if let Some(nodes) = self.by_group.get_mut(&group) {
            nodes.remove(&(used, placements, created, Arc::clone(name)));
            if nodes.is_empty() {
                self.by_group.remove(&group);
            }
        }
        if let Some(nodes) = self.zones.get_mut(&group.zone) {
            *nodes -= 1;
            if *nodes == 0 {
                self.zones.remove(&group.zone);
            }
        }
    }

    pub(crate) fn zones(&self) -> impl ExactSizeIterator<Item = &str> {
        self.zones.keys().map(|zone| &**zone)
    }

    /// The names of the nodes: those with the fewest placements first, and among equals the oldest first.
    pub(crate) fn by_load(&self) -> impl Iterator<Item = &Arc<str>> {
        self.by_load.iter().map(|(_, _, name)| name)
    }

    /// Returns node names round-robin from the groups, the least used node of each group first. If there are many
    /// groups, a decision does not reach all of them, so `seed` chooses the group to start with. `turn` says when each
    /// group is visited. Most nodes without the labels of `selector` are left out.
    pub(crate) fn in_turns(
        &self,
        turn: impl Fn(&NodeGroup) -> GroupVisit,
        selector: LabelFilter,
        seed: u64,
    ) -> impl Iterator<Item = &Arc<str>> {
        let groups = self.by_group.len();
        let start = if groups > MANY_GROUPS { usize::try_from(seed).unwrap_or_default() % groups } else { 0 };
        let groups = self.by_group.iter().skip(start).chain(self.by_group.iter().take(start));
        let mut last = Vec::new();
        let mut first = Vec::with_capacity(self.by_group.len());

        for (group, nodes) in groups {
            let nodes =
                nodes.iter().filter(move |(_, labels)| labels.may_include(selector)).map(|((.., name), _)| name);
            match turn(group) {
                GroupVisit::First => first.push(nodes),
                GroupVisit::Last => last.push(nodes),
                GroupVisit::Never => {}
            }
        }

        alternate(first).chain(alternate(last))
    }
}

/// Takes items from the lists round-robin, until all lists have ended.
fn alternate<I: Iterator>(mut lists: Vec<I>) -> impl Iterator<Item = I::Item> {
    let mut turn = 0;
    std::iter::from_fn(move || {
        while !lists.is_empty() {
            turn %= lists.len();
            if let Some(name) = lists.get_mut(turn).and_then(Iterator::next) {
                turn += 1;
                return Some(name);
            }
            let _ended = lists.remove(turn);
        }
        None
    })
}

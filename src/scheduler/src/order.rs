//! [`Order`]: the nodes in the orders in which decisions look at them, so that most need to look at few.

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
use crate::snapshot::Ledger;
use quilt_values::labels::Labels;

/// More groups than a decision looks at.
const MANY_GROUPS: usize = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct Order {
    ranks: HashMap<Arc<str>, Rank>,
    /// By the number of placements and then by creation, which decides between equal nodes.
    by_load: BTreeSet<(u32, Revision, Arc<str>)>,
    /// Of each group, the least used and most evenly used nodes first, then as above.
    by_group: BTreeMap<Group, BTreeMap<Place, LabelFilter>>,
    /// The number of nodes in each zone.
    zones: BTreeMap<Arc<str>, usize>,
}

/// Nodes that are alike in what keeps many Pods away, of which the least used ones would otherwise always come first. They
/// also have a similar size, as a large Pod changes more on a small node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// Empty for nodes without one.
    pub(crate) zone: Arc<str>,
    /// They are cordoned, or not ready.
    pub(crate) closed: bool,
    pub(crate) taints: Vec<Taint>,
    /// The binary logarithm of their CPU.
    size: u32,
}

/// When a decision looks at the nodes of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    First,
    /// If there are not enough others.
    Last,
    Never,
}

/// What is in use, the placements and the creation of a node, and its name.
type Place = (i64, u32, Revision, Arc<str>);

/// A Bloom filter of labels with their values. Nodes that a selector is about fill up faster than others and so come late:
/// this skips most of the others without looking at them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LabelFilter(u128);

impl LabelFilter {
    pub(crate) fn of(labels: &Labels) -> Self {
        let bits = |hash: u64| 1_u128 << (hash % 128) | 1 << (hash / 128 % 128);
        Self(labels.iter().fold(0, |all, label| all | bits(FixedState::default().hash_one(label))))
    }

    const fn may_include(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rank {
    group: Group,
    /// From 0 for an empty node to 200.
    used: i64,
    placements: u32,
    created: Revision,
}

impl Order {
    /// Gives a node its place, or another one.
    pub(crate) fn put(&mut self, name: &Arc<str>, node: &Node, ledger: &Ledger) {
        let zone = node.labels.get(ZONE).map_or("", String::as_str);
        let size = node.has("cpu").and_then(i64::checked_ilog2).unwrap_or_default();
        let closed = node.cordoned || !node.ready;
        let free = least_allocated::free_percent(node, ledger.footprint);
        let used = 200 - free - balanced_allocation::balance(node, ledger, &Resources::default());
        let placements = ledger.placements;
        let created = node.created;
        let labels = LabelFilter::of(&node.labels);
        if let Some(rank) = self.ranks.get_mut(name) {
            let group = &rank.group;
            let is_in_group =
                *group.zone == *zone && (group.closed, group.size) == (closed, size) && group.taints == node.taints;
            if is_in_group && let Some(nodes) = self.by_group.get_mut(group) {
                self.by_load.remove(&(rank.placements, rank.created, Arc::clone(name)));
                self.by_load.insert((placements, created, Arc::clone(name)));
                nodes.remove(&(rank.used, rank.placements, rank.created, Arc::clone(name)));
                nodes.insert((used, placements, created, Arc::clone(name)), labels);
                (rank.used, rank.placements, rank.created) = (used, placements, created);
                return;
            }
            self.remove(name);
        }
        let zone = self.zones.get_key_value(zone).map_or_else(|| zone.into(), |(zone, _)| Arc::clone(zone));
        *self.zones.entry(Arc::clone(&zone)).or_default() += 1;
        self.by_load.insert((placements, created, Arc::clone(name)));
        let group = Group { zone, closed, taints: node.taints.clone(), size };
        let nodes = self.by_group.entry(group.clone()).or_default();
        nodes.insert((used, placements, created, Arc::clone(name)), labels);
        self.ranks.insert(Arc::clone(name), Rank { group, used, placements, created });
    }

    pub(crate) fn remove(&mut self, name: &Arc<str>) {
        let Some(Rank { group, used, placements, created }) = self.ranks.remove(name) else { return };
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

    /// Those with the fewest placements first, and the oldest first of those.
    pub(crate) fn by_load(&self) -> impl Iterator<Item = &Arc<str>> {
        self.by_load.iter().map(|(_, _, name)| name)
    }

    /// One node of each group after the other, the least used first. `seed` chooses the first group if there are many: a
    /// decision does not look at all of them then, and not always at the same ones. Most nodes without the labels of
    /// `selector` are left out.
    pub(crate) fn in_turns(
        &self,
        turn: impl Fn(&Group) -> Turn,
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
                Turn::First => first.push(nodes),
                Turn::Last => last.push(nodes),
                Turn::Never => {}
            }
        }
        alternate(first).chain(alternate(last))
    }
}

/// One node of each list after the other.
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

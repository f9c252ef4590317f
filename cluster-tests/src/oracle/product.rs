//! Checks the invariants of Pods, Nodes, ReplicaSets and Deployments, which must hold at every revision and across
//! changes of the leader. A Pod is bound once, no node is overcommitted, subnets do not overlap, and controllers create
//! no more Pods than are desired.

use std::collections::{BTreeMap, BTreeSet};

use super::replay::{Life, Replay, Version};
use super::{Findings, Promise, Violation};
use crate::history::{Facts, History, Revision};

/// Applies the changes of each cluster in the order of their revisions, and checks the invariants after each.
pub(super) fn check(history: &History, replay: &Replay, findings: &mut Findings) {
    // One control plane serves several clusters. The part of a collection's path before `/api` names its cluster.
    let mut clusters: BTreeMap<&str, Vec<(Revision, &str, &Version)>> = BTreeMap::new();
    for (collection, timeline) in history.collections.iter().zip(replay.timelines()) {
        let Some(cluster) = collection.path.find("/api").map(|at| &collection.path[..at]) else { continue };
        for (name, track) in &timeline.tracks {
            for version in track.iter().filter(|version| version.facts.is_some()) {
                clusters.entry(cluster).or_default().push((version.revision, name, version));
            }
        }
    }

    for (_, mut changes) in clusters {
        changes.sort_by_key(|(revision, ..)| *revision);
        let mut state = ClusterState::default();
        for (revision, name, version) in changes {
            state.apply(revision, name, version, findings);
            findings.counts().invariants += 1;
        }
    }
}

#[derive(Debug, Clone)]
struct Pod {
    name: String,
    node: Option<String>,
    cpu_millis: u64,
    memory_bytes: u64,
    finished: bool,
    terminating: bool,
    owner: Option<String>,
    replaces: Option<String>,
}

#[derive(Debug, Clone)]
struct Node {
    cpu_millis: Option<u64>,
    memory_bytes: Option<u64>,
    pods: Option<u64>,
    subnet: Option<String>,
}

/// The number of Pods that a ReplicaSet or a Deployment may have. After a scale-down, the old limit applies until the
/// count has dropped to the new one.
#[derive(Debug, Clone, Copy, Default)]
struct PodLimit {
    /// The number that the spec allows now.
    wanted: u64,
    /// The limit in force, which is at least `wanted`.
    ceiling: u64,
}

impl PodLimit {
    fn want(&mut self, wanted: u64) {
        self.wanted = wanted;
        self.ceiling = self.ceiling.max(wanted);
    }

    /// Whether `count` exceeds the limit. A count within `wanted` lowers the limit to `wanted`.
    fn is_broken_by(&mut self, count: u64) -> bool {
        if count <= self.wanted {
            self.ceiling = self.wanted;
        }
        count > self.ceiling
    }
}

#[derive(Debug, Clone)]
struct ReplicaSet {
    owner: Option<String>,
    replicas: u64,
    pods: PodLimit,
}

/// The objects of one cluster at one revision. Nodes are keyed by name, and all others by uid.
#[derive(Debug, Default)]
struct ClusterState {
    pods: BTreeMap<String, Pod>,
    nodes: BTreeMap<String, Node>,
    sets: BTreeMap<String, ReplicaSet>,
    deployments: BTreeMap<String, PodLimit>,
}

impl ClusterState {
    fn apply(&mut self, revision: Revision, name: &str, version: &Version, findings: &mut Findings) {
        let uid = version.uid.clone();
        let gone = version.life == Life::Gone;

        match &version.facts {
            Some(Facts::Pod { .. }) if gone => drop(self.pods.remove(&uid)),
            Some(Facts::Node { .. }) if gone => drop(self.nodes.remove(name)),
            Some(Facts::ReplicaSet { .. }) if gone => drop(self.sets.remove(&uid)),
            Some(Facts::Deployment { .. }) if gone => drop(self.deployments.remove(&uid)),
            Some(Facts::Pod { node, cpu_millis, memory_bytes, finished, terminating, owner, replaces }) => {
                let pod = Pod {
                    name: name.to_owned(),
                    node: node.clone(),
                    cpu_millis: *cpu_millis,
                    memory_bytes: *memory_bytes,
                    finished: *finished,
                    terminating: *terminating,
                    owner: owner.clone(),
                    replaces: replaces.clone(),
                };
                self.update_pod(revision, uid, &pod, findings);
            }
            Some(Facts::Node { cpu_millis, memory_bytes, pods, subnet }) => {
                let node =
                    Node { cpu_millis: *cpu_millis, memory_bytes: *memory_bytes, pods: *pods, subnet: subnet.clone() };
                self.update_node(revision, name, node, findings);
            }
            Some(Facts::ReplicaSet { owner, replicas }) => {
                let set = self.sets.entry(uid).or_insert_with(|| ReplicaSet {
                    owner: owner.clone(),
                    replicas: 0,
                    pods: PodLimit::default(),
                });
                let grew = *replicas > set.replicas;
                set.replicas = *replicas;
                set.pods.want(*replicas);
                if grew {
                    self.check_surge(revision, owner.as_deref(), name, findings);
                }
            }
            Some(Facts::Deployment { replicas, surge }) => {
                self.deployments.entry(uid).or_default().want(replicas + surge);
            }
            None => {}
        }
    }

    fn update_pod(&mut self, revision: Revision, uid: String, pod: &Pod, findings: &mut Findings) {
        // `replaces` comes from the annotation `quilt.sh/replaces`, which has the uid of the Pod that this Pod
        // replaces. Binding removes the annotation, so the value from before the binding is kept.
        let known = self.pods.get(&uid).and_then(|known| known.replaces.clone());
        let replaces = pod.replaces.clone().or(known);
        let before = self.pods.insert(uid, Pod { replaces, ..pod.clone() });

        let old_node = before.as_ref().and_then(|before| before.node.as_deref());
        if let Some(old) = old_node
            && pod.node.as_deref() != Some(old)
        {
            let explanation =
                format!("pod {} was bound to {old} and is bound to {:?} at revision {revision}", pod.name, pod.node);
            findings.add(Violation::new(Promise::G7, "BoundOnce", explanation).at(revision));
        }

        if let (None, Some(node)) = (old_node, &pod.node) {
            findings.counts().bindings += 1;
            self.check_capacity(revision, node, pod, findings);
        }

        if before.is_none()
            && let Some(owner) = &pod.owner
            && let Some(set) = self.sets.get_mut(owner)
        {
            let live =
                self.pods.values().filter(|pod| pod.owner.as_ref() == Some(owner) && !pod.terminating && !pod.finished);
            let live = live.count() as u64;
            if set.pods.is_broken_by(live) {
                let explanation = format!(
                    "pod {} is number {live} of its ReplicaSet at revision {revision}, which wants {}",
                    pod.name, set.replicas
                );
                findings.add(Violation::new(Promise::G8, "CreatedWithinDesired", explanation).at(revision));
            }
        }
    }

    /// Checks that a node's Pods fit its capacity after `pod` was bound to it.
    fn check_capacity(&self, revision: Revision, node: &str, pod: &Pod, findings: &mut Findings) {
        let Some(limits) = self.nodes.get(node) else { return };
        let bound = || self.pods.iter().filter(|(_, pod)| pod.node.as_deref() == Some(node) && !pod.finished);
        // If a Pod and the Pod that it replaces are both on this node, only the new Pod counts.
        let replaced: BTreeSet<&str> = bound().filter_map(|(_, pod)| pod.replaces.as_deref()).collect();
        let counted = bound().filter(|(uid, _)| !replaced.contains(uid.as_str())).map(|(_, pod)| pod);

        let mut count = 0_u64;
        let mut cpu = 0_u64;
        let mut memory = 0_u64;
        for pod in counted {
            count += 1;
            cpu += pod.cpu_millis;
            memory += pod.memory_bytes;
        }

        for (what, used, limit) in [
            ("thousandths of a CPU", cpu, limits.cpu_millis),
            ("bytes of memory", memory, limits.memory_bytes),
            ("pods", count, limits.pods),
        ] {
            if let Some(limit) = limit.filter(|limit| used > *limit) {
                let explanation = format!(
                    "with pod {} bound at revision {revision}, node {node} holds {used} {what} of {limit}",
                    pod.name
                );
                findings.add(Violation::new(Promise::G7, "Capacity", explanation).at(revision));
            }
        }
    }

    fn update_node(&mut self, revision: Revision, name: &str, node: Node, findings: &mut Findings) {
        let own = node.subnet.as_deref().and_then(parse_subnet);
        for (other, known) in self.nodes.iter().filter(|(other, _)| other.as_str() != name) {
            let theirs = known.subnet.as_deref().and_then(parse_subnet);
            if let (Some((own_first, own_last)), Some((their_first, their_last))) = (own, theirs)
                && own_first <= their_last
                && their_first <= own_last
            {
                let explanation = format!(
                    "at revision {revision} nodes {name} and {other} have the subnets {:?} and {:?}",
                    node.subnet, known.subnet
                );
                findings.add(Violation::new(Promise::G7, "Subnets", explanation).at(revision));
            }
        }

        self.nodes.insert(name.to_owned(), node);
    }

    /// Checks, after the ReplicaSet `name` grew, that all ReplicaSets of its Deployment together stay within replicas
    /// plus surge.
    fn check_surge(&mut self, revision: Revision, deployment: Option<&str>, name: &str, findings: &mut Findings) {
        let Some(deployment) = deployment else { return };
        let total = self.sets.values().filter(|set| set.owner.as_deref() == Some(deployment));
        let total = total.map(|set| set.replicas).sum();

        let Some(ceiling) = self.deployments.get_mut(deployment) else { return };
        if ceiling.is_broken_by(total) {
            let explanation = format!(
                "at revision {revision} ReplicaSet {name} grew, and all of its Deployment want {total} pods, where {} are \
                 wanted with the surge",
                ceiling.wanted
            );
            findings.add(Violation::new(Promise::G8, "CreatedWithinDesired", explanation).at(revision));
        }
    }
}

/// Returns the first and the last address of an IPv4 subnet in CIDR notation.
fn parse_subnet(text: &str) -> Option<(u32, u32)> {
    let (address, length) = text.split_once('/')?;
    let address = u32::from(address.parse::<std::net::Ipv4Addr>().ok()?);
    let length: u32 = length.parse().ok().filter(|length| *length <= 32)?;
    let host = u32::MAX.checked_shr(length).unwrap_or(0);
    Some((address & !host, address | host))
}

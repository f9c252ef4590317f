//! [`Tallies`]: a *tally* is a count over many Pods that a controller keeps between two reconciles, so that one changed
//! Pod costs the same however many other Pods there are.
//!
//! A tally is derived from the cached objects alone. A controller that finds no tally, as after a change of the leader,
//! builds it by passing each Pod to `Tally::note`, which also handles the later changes.
//!
//! `Tallies` also tracks the objects whose deletion waits for garbage collection, and the Pods whose Node is missing.

mod orphans;

use std::any::Any;
use std::collections::{BTreeSet, HashMap};
use std::fmt;

use parking_lot::Mutex;
use quilt_proto::Key;
use quilt_values::well_known::AGENT;

pub(crate) use self::orphans::NodeAbsence;
use self::orphans::Orphans;
use crate::cache::object::{Object, Ready};
use crate::cache::{Change, Cluster, markers};

const ZONE: &str = "topology.kubernetes.io/zone";
/// A tally of fewer Pods is not kept, but counted anew each time. The limit is lower in tests, which have few Pods and
/// should still exercise tallies.
pub(crate) const PODS_MIN: usize = if cfg!(test) { 2 } else { 32 };
/// All tallies together count at most this many Pods for each cached object. That bounds their memory.
const TALLIES_PER_OBJECT: usize = 8;

/// A result that is derived from the Pods of one namespace, and updated for each changed Pod.
pub(crate) trait Tally: Any + Send {
    /// Notes that a version of a Pod was added to the cache (`by` is 1) or removed from it (-1). It may be any Pod of
    /// the namespace. `is_ready` says whether that version is ready, on a node for which `is_available` holds.
    fn note(&mut self, pod: &Object, is_ready: bool, by: isize);
}

/// The tallies of one cluster, each under the key of the object whose Pods it counts.
#[derive(Default)]
pub(crate) struct Tallies(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    by_namespace: HashMap<String, HashMap<Key, Entry>>,
    /// The number of Pods in all entries.
    pods: usize,
    /// The number of cached objects.
    objects: usize,
    /// Objects whose deletion waits for garbage collection, by the uids of their owners.
    finalizing: HashMap<String, BTreeSet<Key>>,
    orphans: Orphans,
}

struct Entry {
    tally: Box<dyn Tally>,
    pods: usize,
}

impl fmt::Debug for Tallies {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Kept { objects, finalizing, .. } = &*self.0.lock();
        formatter
            .debug_struct("Tallies")
            .field("objects", objects)
            .field("finalizing", finalizing)
            .finish_non_exhaustive()
    }
}

impl Tallies {
    /// Removes the tally for `key` and returns it. If the caller puts it back with [`Tallies::keep`], it must do so
    /// before the cluster changes.
    pub(crate) fn take<T: Tally>(&self, key: &Key) -> Option<Box<T>> {
        let tally: Box<dyn Any> = self.0.lock().remove(key)?;
        tally.downcast().ok()
    }

    /// Reads the tally for `key`.
    pub(crate) fn read<T: Tally, R>(&self, key: &Key, read: impl FnOnce(&T) -> R) -> Option<R> {
        let kept = self.0.lock();
        let tally: &dyn Any = &*kept.by_namespace.get(key.parts().namespace)?.get(key)?.tally;
        tally.downcast_ref().map(read)
    }

    /// Keeps a tally of this many Pods up to date until the object at `key` is deleted. The tally is dropped instead if
    /// it has fewer than `PODS_MIN` Pods, or would exceed `TALLIES_PER_OBJECT`.
    pub(crate) fn keep(&self, key: &Key, tally: Box<dyn Tally>, pods: usize) {
        let mut kept = self.0.lock();
        kept.remove(key);
        if pods >= PODS_MIN && kept.pods + pods <= kept.objects * TALLIES_PER_OBJECT {
            kept.pods += pods;
            let entries = kept.by_namespace.entry(key.parts().namespace.to_owned()).or_default();
            entries.insert(key.clone(), Entry { tally, pods });
        }
    }

    /// Drops all tallies. Controllers make those that they need again.
    pub(crate) fn clear(&self) {
        let mut kept = self.0.lock();
        kept.by_namespace = HashMap::new();
        kept.pods = 0;
    }

    /// Returns the dependents of the owner `uid` whose deletion waits for garbage collection.
    pub(crate) fn finalizing(&self, uid: &str) -> Vec<Key> {
        self.0.lock().finalizing.get(uid).into_iter().flatten().cloned().collect()
    }

    /// Returns since when the Node of a Pod is missing. The first call for a Pod records `now_ms` as that time.
    pub(crate) fn note_orphan(&self, pod: &Key, now_ms: u64) -> NodeAbsence {
        self.0.lock().orphans.note_pod(pod, now_ms)
    }

    /// Updates all tallies for a change that `cluster` already includes.
    pub(crate) fn note(&self, cluster: &Cluster, change: &Change) {
        let mut kept = self.0.lock();
        let before = change.before.as_deref();
        let after = change.after.as_deref();

        kept.objects = (kept.objects + usize::from(after.is_some())).saturating_sub(usize::from(before.is_some()));
        kept.note_finalizing(before, after);
        kept.orphans.note_change(cluster, change);

        if kept.by_namespace.is_empty() {
            return;
        }

        let Some(object) = after.or(before) else { return };
        if object.pod().is_some() {
            for (pod, by) in [(before, -1), (after, 1)] {
                let Some(pod) = pod else { continue };
                kept.note_pod(
                    pod,
                    || is_available(pod.pod().and_then(|facts| cluster.node(&facts.node)).map(|node| &**node)),
                    by,
                );
            }
        } else if object.node().is_some() {
            if node_traits(before) != node_traits(after) {
                // Each Pod leaves the tallies with the node's old state, and enters them with the new one.
                for pod in cluster.on_node(object.name()) {
                    kept.note_pod(pod, || is_available(before), -1);
                    kept.note_pod(pod, || is_available(after), 1);
                }
            }
        } else if after.is_none() {
            kept.remove(&change.key);
        }
    }
}

impl Kept {
    fn remove(&mut self, key: &Key) -> Option<Box<dyn Tally>> {
        let namespace = key.parts().namespace;
        let entries = self.by_namespace.get_mut(namespace)?;
        let entry = entries.remove(key)?;
        if entries.is_empty() {
            self.by_namespace.remove(namespace);
        }
        self.pods -= entry.pods;
        Some(entry.tally)
    }

    fn note_pod(&mut self, pod: &Object, has_available_node: impl FnOnce() -> bool, by: isize) {
        let Some(entries) = self.by_namespace.get_mut(pod.namespace()) else { return };
        let is_ready = pod.pod().is_some_and(|facts| facts.ready_since.is_some()) && has_available_node();
        for entry in entries.values_mut() {
            entry.tally.note(pod, is_ready, by);
        }
    }

    fn note_finalizing(&mut self, before: Option<&Object>, after: Option<&Object>) {
        let is_finalizing = |object: &&Object| markers::is_finalizing(object);
        if let Some(before) = before.filter(is_finalizing) {
            for owner in before.owners.iter() {
                let Some(keys) = self.finalizing.get_mut(&owner.uid) else { continue };
                keys.remove(&before.key);
                if keys.is_empty() {
                    self.finalizing.remove(&owner.uid);
                }
            }
        }

        if let Some(after) = after.filter(is_finalizing) {
            for owner in after.owners.iter() {
                self.finalizing.entry(owner.uid.clone()).or_default().insert(after.key.clone());
            }
        }
    }
}

/// Whether the condition Ready of the Pods on a node can be trusted. It cannot if the node's own condition Ready is
/// Unknown, or if the node is a Quilt agent that is not ready. It is trusted while the Node object is missing. It is
/// also trusted for a kubelet that is not ready, because such a kubelet still reports on each Pod.
pub(crate) fn is_available(node: Option<&Object>) -> bool {
    let Some(node) = node else { return true };
    match node.node().map(|facts| facts.ready) {
        Some(Ready::Unknown) => false,
        Some(Ready::No) => !node.labels.contains_key(AGENT),
        _ => true,
    }
}

/// Returns the zone of a node, which is empty if it has none.
pub(crate) fn zone(node: &Object) -> &str {
    node.labels.get(ZONE).map_or("", String::as_str)
}

/// Returns the properties of a node that a tally may depend on.
fn node_traits(node: Option<&Object>) -> (bool, Option<&str>) {
    (is_available(node), node.map(zone))
}

/// Adds `by` to a count.
pub(crate) const fn add(count: &mut usize, by: isize) {
    *count = count.saturating_add_signed(by);
}

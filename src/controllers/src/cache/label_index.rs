//! [`LabelIndex`]: finds the Pods of a namespace that have a label. Every replica updates it once for each label of
//! each Pod, so updates have to be cheap: they use hashes and addresses, and neither copy nor compare text.

use std::cmp::Ordering;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

use quilt_proto::Key;
use quilt_values::labels::Labels;

/// The hasher of labels. Its seed is secret, so that no client can choose labels whose hashes collide.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The keys of Pods by the hash of namespace, label and value.
#[derive(Debug, Default)]
pub(crate) struct LabelIndex(HashMap<u64, BTreeSet<ByAddress>>);

/// A key that is compared by its address in memory.
#[derive(Debug)]
struct ByAddress(Arc<Key>);

impl Ord for ByAddress {
    fn cmp(&self, other: &Self) -> Ordering {
        Arc::as_ptr(&self.0).cmp(&Arc::as_ptr(&other.0))
    }
}

impl PartialOrd for ByAddress {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByAddress {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for ByAddress {}

fn hash_label(namespace: &str, label: &str, value: &str) -> u64 {
    HASHER.hash_one((namespace, label, value))
}

impl LabelIndex {
    pub(crate) fn add_pod(&mut self, key: &Arc<Key>, labels: &Labels) {
        let namespace = key.parts().namespace;
        for (label, value) in labels.iter() {
            self.0.entry(hash_label(namespace, label, value)).or_default().insert(ByAddress(Arc::clone(key)));
        }
    }

    /// Removes a Pod from the index. `key` must be a clone of the `Arc` that was added.
    pub(crate) fn remove_pod(&mut self, key: &Arc<Key>, labels: &Labels) {
        let namespace = key.parts().namespace;
        let pod = ByAddress(Arc::clone(key));
        for (label, value) in labels.iter() {
            if let Entry::Occupied(mut pods) = self.0.entry(hash_label(namespace, label, value)) {
                pods.get_mut().remove(&pod);
                if pods.get().is_empty() {
                    pods.remove();
                }
            }
        }
    }

    /// Returns the sorted keys of the Pods of `namespace` that may have this label, or `None` if they are more than
    /// `limit`. Labels with the same hash are not distinguished.
    pub(crate) fn find_pods(&self, namespace: &str, label: &str, value: &str, limit: usize) -> Option<Vec<&Key>> {
        let pods = self.0.get(&hash_label(namespace, label, value));
        if pods.is_some_and(|pods| pods.len() > limit) {
            return None;
        }

        let keys = pods.into_iter().flatten().map(|pod| &*pod.0);
        let mut keys: Vec<&Key> = keys.filter(|key| key.parts().namespace == namespace).collect();
        keys.sort_unstable();
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::Revision;
    use quilt_test_support::{Rng, sort_debug};
    use quilt_values::label_selector::LabelSelector;
    use serde_json::json;

    use super::*;
    use crate::cache::Cluster;
    use crate::cache::object::Object;

    /// After any sequence of changes, a selector finds the same Pods through the index as by a scan, in the same order.
    /// Deleted Pods leave nothing in the index.
    #[test]
    fn the_index_finds_what_a_scan_finds() {
        for seed in 0..10 {
            let mut rng = Rng::new(seed);
            let mut cluster = Cluster::new("labels");
            for _ in 0..400 {
                let namespace = *rng.one(&["a", "b"]);
                let key = cluster.key("", "pods", namespace, &format!("pod-{}", rng.below(40))).expect("valid");
                let rare = rng.below(8).to_string();
                let common = rng.below(2).to_string();
                let pod = json!({"metadata": {"labels": {"rare": rare, "common": common}}}).to_string();

                if rng.percent(20) {
                    cluster.remove(&key);
                } else {
                    // Use a random revision, so that two versions of a Pod may have their keys at different addresses,
                    // as happens when versions are read out of order.
                    cluster.put(Object::read(&key, Revision::new(rng.draw() % 100), pod.as_bytes()).expect("a Pod"));
                }

                for text in [format!("rare={rare}"), format!("common={common}"), format!("rare={rare},common!=0")] {
                    let selector = LabelSelector::parse(&text).expect("valid");
                    let scanned = cluster.resource("", "pods", namespace);
                    let scanned = scanned.filter(|pod| selector.matches_labels(&pod.labels)).map(|pod| &pod.key);
                    let found = cluster.pods_matching(namespace, &selector);
                    assert!(found.iter().map(|pod| &pod.key).eq(scanned), "seed {seed}: {text}");
                }
            }

            let keys: Vec<Key> = cluster.all().map(|pod| pod.key.clone()).collect();
            for key in &keys {
                cluster.remove(key);
            }
            assert_eq!(sort_debug(&cluster), sort_debug(&Cluster::new("labels")), "seed {seed}");
        }
    }
}

//! [`PodUsage`]: how much of one quota the Pods of a namespace use. It is kept between reconciles, and only the Pods
//! that have changed are read again.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quilt_objects::admission::{Resource, scopes, usage};
use quilt_proto::Key;
use quilt_values::amounts::Amounts;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::cache::object::Object;
use crate::cache::tally::{PODS_MIN, Tally};
use crate::plan::Plan;
use crate::view::{LoadError, View};

pub(super) const PODS: Resource<'_> = Resource::new("", "pods");

#[derive(Default)]
struct PodUsage {
    /// The spec of the quota.
    spec: Value,
    /// The Pods whose usage may have changed since the last count.
    changed: BTreeSet<Key>,
    /// The usage of each Pod in the scope of the quota, as text.
    pods: HashMap<Key, Arc<str>>,
    /// Each distinct usage with the Pods that have it, by that text.
    alike: HashMap<Arc<str>, (Amounts, BTreeSet<Key>)>,
}

impl Tally for PodUsage {
    fn note(&mut self, pod: &Object, _: bool, by: isize) {
        if by > 0 || self.pods.contains_key(&pod.key) {
            self.changed.insert(pod.key.clone());
        } else {
            self.changed.remove(&pod.key);
        }
    }
}

/// Returns the total usage of the Pods in the scope of the quota at `key`.
pub(super) fn count(
    plan: &mut Plan,
    view: &View<'_>,
    key: &Key,
    spec: &Value,
    now: Timestamp,
) -> Result<Amounts, LoadError> {
    let kept = view.cluster.tallies.take::<PodUsage>(key).filter(|kept| kept.spec == *spec);
    let mut tally = kept.unwrap_or_else(|| {
        let changed = view.cluster.resource("", "pods", key.parts().namespace).map(|pod| pod.key.clone()).collect();
        Box::new(PodUsage { spec: spec.clone(), changed, ..PodUsage::default() })
    });

    for key in std::mem::take(&mut tally.changed) {
        tally.remove(&key);
        let Some(record) = view.source.record(&key)? else { continue };
        let pod: Value =
            serde_json::from_slice(&record.value).map_err(|source| LoadError::Corrupt { key: key.clone(), source })?;

        if let Some(released) = usage::released_at(&pod).filter(|released| *released >= now) {
            plan.requeue(released.plus_secs(1));
            tally.changed.insert(key.clone());
        }
        if scopes::select(spec, PODS, &pod) {
            // Each quota has its own copy of this data, so it keeps only the resources that it limits.
            let limited = usage::of(PODS, &pod, now).filtered(|name, _| field::get(spec, &["hard", name]).is_some());
            tally.insert(key, limited);
        }
    }

    // `keep` stores the `PodUsage` for the next reconcile only if the number of Pods passed to it is at least
    // `PODS_MIN`. Include the Pods outside the quota's scope in that number, because a stored `PodUsage` also saves
    // reading them.
    let some = view.cluster.resource("", "pods", key.parts().namespace).take(PODS_MIN).count();
    let sum = tally.sum();
    let pods = tally.pods.len().max(some);
    view.cluster.tallies.keep(key, tally, pods);
    Ok(sum)
}

impl PodUsage {
    fn insert(&mut self, key: Key, usage: Amounts) {
        // Group by the debug text instead of by the amounts, because the text includes the format of each quantity
        // (such as `1Gi` or `1073741824`), which comparisons of amounts ignore.
        let entry = self.alike.entry(format!("{usage:?}").into());
        self.pods.insert(key.clone(), Arc::clone(entry.key()));
        entry.or_insert_with(|| (usage, BTreeSet::new())).1.insert(key);
    }

    fn remove(&mut self, key: &Key) {
        if let Some(text) = self.pods.remove(key)
            && let Some((_, keys)) = self.alike.get_mut(&text)
            && keys.remove(key)
            && keys.is_empty()
        {
            self.alike.remove(&text);
        }
    }

    fn sum(&self) -> Amounts {
        // Sort by the first Pod's key. A sum has the format of its first amount, so the order must not depend on the
        // order of earlier changes.
        let mut alike: Vec<_> = self.alike.values().collect();
        alike.sort_unstable_by(|(_, one), (_, other)| one.first().cmp(&other.first()));

        let mut sum = Amounts::default();
        for (usage, keys) in alike {
            sum.add(&multiply(usage, keys.len()));
        }
        sum
    }
}

/// Multiplies amounts by repeated doubling, since they can only be added.
fn multiply(amounts: &Amounts, factor: usize) -> Amounts {
    let mut product = Amounts::default();
    if factor > 1 {
        let half = multiply(amounts, factor / 2);
        product.add(&half);
        product.add(&half);
    }
    if !factor.is_multiple_of(2) {
        product.add(amounts);
    }
    product
}

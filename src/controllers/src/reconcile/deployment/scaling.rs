//! Sizes a Deployment's `ReplicaSets` (*sets*): in a rolling update, and when `replicas` changes during one. A set is
//! *active* if its `replicas` is above 0.
//!
//! The *new* set has the Deployment's current template, and all other sets are *old*.

use std::cmp::Reverse;

use quilt_values::field;

use super::{DESIRED, MAX, Rollout, Set, Stop, annotate, annotation};
use crate::plan::EventType;

impl Rollout<'_> {
    /// Whether `spec.replicas` has changed since the sets were last scaled.
    pub(super) fn was_scaled(&self) -> bool {
        let is_outdated = |set: &Set| set.scaled_for().is_some_and(|replicas| replicas != self.desired.replicas);
        self.sets.iter().any(|set| set.replicas() > 0 && is_outdated(set))
    }

    /// Scales a set, unless it has that size.
    pub(super) fn scale_set(&mut self, index: usize, replicas: i64) -> Result<(), Stop> {
        if self.sets[index].replicas() == replicas { Ok(()) } else { self.write_size(index, replicas) }
    }

    /// Writes the size of a set, and annotates the set with the Deployment's `replicas` and with `replicas + maxSurge`.
    fn write_size(&mut self, index: usize, replicas: i64) -> Result<(), Stop> {
        let before = self.sets[index].replicas();
        let mut changed = self.sets[index].loaded.value.clone();
        field::set(&mut changed, &["spec", "replicas"], replicas);
        annotate(&mut changed, DESIRED, &self.desired.replicas.to_string());
        annotate(&mut changed, MAX, &self.desired.max_pods().to_string());
        self.update_set(index, changed)?;

        if before != replicas {
            let direction = if replicas > before { "up" } else { "down" };
            let name = self.sets[index].name();
            let message = format!("Scaled {direction} replica set {name} from {before} to {replicas}");
            self.record_event(EventType::Normal, "ScalingReplicaSet", message);
        }
        Ok(())
    }

    /// Applies a change of `replicas` without going on with a rollout.
    pub(super) fn scale(&mut self) -> Result<(), Stop> {
        let sizes = self.choose_sizes();

        // No set grows while surplus Pods still count against the maximum of `replicas + maxSurge`. The deletion of
        // these Pods causes another reconcile, which then grows the sets.
        let growth = sizes.iter().map(|(index, size)| {
            let set = &self.sets[*index];
            set.active.max(*size) - set.possible()
        });
        let has_room = self.possible() + growth.sum::<i64>() <= self.desired.max_pods();

        for (index, size) in sizes {
            if has_room || size <= self.sets[index].possible() {
                self.write_size(index, size)?;
            }
        }
        Ok(())
    }

    /// Returns the sets that a change of `replicas` concerns, with their new sizes.
    fn choose_sizes(&self) -> Vec<(usize, i64)> {
        let wanted = self.desired.replicas;
        let active: Vec<usize> = (0..self.sets.len()).filter(|index| self.sets[*index].replicas() > 0).collect();
        if active.len() <= 1 {
            // A paused Deployment may have no set for its template. If no set is active either, scale the youngest set.
            let only = active.first().copied().or(self.new).or_else(|| self.sets.len().checked_sub(1));
            let outdated = only.filter(|index| self.sets[*index].replicas() != wanted || self.was_scaled());
            return outdated.map(|index| (index, wanted)).into_iter().collect();
        }

        let is_saturated = |set: &Set| {
            set.replicas() == wanted && set.scaled_for() == Some(wanted) && set.count("availableReplicas") == wanted
        };
        if let Some(new) = self.new_set().filter(|set| is_saturated(set)) {
            // The new set is complete, so the old sets are scaled to 0, with one exception. quiltd 0.4.0 kept the old
            // Pods of a paused rollout, and upgrading quiltd must not delete them. That release's Pods are recognised
            // by having no `metadata.generation`.
            let mut pods = self.view.cluster.pods_of(new.loaded.uid()).filter_map(|pod| pod.pod());
            if !self.was_scaled() && pods.any(|facts| facts.generation == 0) {
                return Vec::new();
            }
            return self.list_active_old_sets().into_iter().map(|old| (old, 0)).collect();
        }

        if self.desired.recreate { Vec::new() } else { self.share_replicas(active) }
    }

    /// Shares the replicas and the surge among several active sets, in proportion to their sizes.
    fn share_replicas(&self, mut active: Vec<usize>) -> Vec<(usize, i64)> {
        let allowed = if self.desired.replicas > 0 { self.desired.max_pods() } else { 0 };
        let mut left = allowed - self.sets.iter().map(Set::replicas).sum::<i64>();

        // The largest set gets its share first; of equal ones the newest when growing, the oldest when shrinking.
        if left > 0 {
            active.reverse();
        }
        active.sort_by_key(|index| Reverse(self.sets[*index].replicas()));

        let mut sizes = Vec::new();
        for index in active {
            let share = match left {
                0 => 0,
                1.. => self.share(index).min(left),
                _ => self.share(index).max(left),
            };
            left -= share;
            sizes.push((index, self.sets[index].replicas() + share));
        }

        if let Some((_, largest)) = sizes.first_mut() {
            *largest += left;
        }
        sizes.into_iter().map(|(index, size)| (index, size.clamp(0, i32::MAX.into()))).collect()
    }

    /// Returns by how much a set grows or shrinks to keep its share of the Deployment, rounded.
    fn share(&self, index: usize) -> i64 {
        let set = &self.sets[index];
        let size = set.replicas();
        if self.desired.replicas == 0 {
            return -size;
        }

        let before = annotation(&set.loaded.value, MAX).parse::<i64>().ok().filter(|before| *before > 0);
        let before = before.or_else(|| self.deployment.fields().status_replicas());
        let before = i128::from(before.unwrap_or_default());
        let pods = i128::from(size) * i128::from(self.desired.max_pods());
        let part = (2 * pods + before).checked_div(2 * before);
        part.and_then(|part| u32::try_from(part).ok()).map_or(0, |part| i64::from(part) - size)
    }

    /// Grows the set of the current template as far as `maxSurge` allows.
    pub(super) fn grow_new_set(&mut self, new: usize) -> Result<(), Stop> {
        let room = (self.desired.max_pods() - self.possible()).max(0);
        self.scale_set(new, (self.sets[new].replicas() + room).min(self.desired.replicas))
    }

    /// Shrinks the old sets as far as `maxUnavailable` allows.
    pub(super) fn shrink_old_sets(&mut self, new: usize) -> Result<(), Stop> {
        let old = self.list_active_old_sets();
        let old_replicas: i64 = old.iter().map(|index| self.sets[*index].replicas()).sum();
        let mut surplus = old_replicas + self.sets[new].available() - self.desired.min_available();

        // The old Pods that are not available go first: deleting them does not reduce availability.
        let mut sizes = Vec::new();
        for index in old {
            let set = &self.sets[index];
            if set.count("availableReplicas") > set.replicas() {
                // Shrink no further, because the set has yet to delete the Pods of the last step.
                surplus = 0;
            }
            let idle = (set.replicas() - set.available()).min(surplus).max(0);
            surplus -= idle;
            sizes.push((index, set.replicas() - idle));
        }

        for (index, size) in sizes {
            let removed = size.min(surplus).max(0);
            surplus -= removed;
            self.scale_set(index, size - removed)?;
        }
        Ok(())
    }
}

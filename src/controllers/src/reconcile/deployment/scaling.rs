//! The sizes of a Deployment's `ReplicaSets`: in a rolling update, and when `replicas` changes during one.

use std::cmp::Reverse;

use quilt_values::field;

use super::{DESIRED, MAX, Rollout, Set, annotation};
use crate::plan::EventType;
use crate::typed;

impl Rollout<'_> {
    /// Whether `spec.replicas` has changed since the sets were last scaled.
    pub(super) fn was_scaled(&self) -> bool {
        self.sets.iter().filter(|set| set.replicas() > 0).any(|set| {
            let desired = annotation(&set.loaded.value, DESIRED).parse::<i64>();
            desired.is_ok_and(|desired| desired != self.desired.replicas)
        })
    }

    /// Scales a set, and notes the Deployment's size in it.
    pub(super) fn scale_set(&mut self, index: usize, replicas: i64) {
        let (desired, max_pods) = (self.desired.replicas.to_string(), self.desired.max_pods().to_string());
        let before = self.sets[index].replicas();
        if before == replicas && before == 0 {
            return;
        }
        self.annotate(index, DESIRED, &desired);
        self.annotate(index, MAX, &max_pods);
        if before == replicas {
            return;
        }
        let set = &mut self.sets[index];
        set.changed = true;
        field::set(&mut set.loaded.value, &["spec", "replicas"], replicas);
        let generation = typed::Metadata(&set.loaded.value).generation().unwrap_or_default();
        field::set(&mut set.loaded.value, &["metadata", "generation"], generation + 1);
        let direction = if replicas > before { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {} from {before} to {replicas}", set.name());
        self.plan.record_event(self.reference.clone(), EventType::Normal, "ScalingReplicaSet", message);
    }

    /// Applies a change of `replicas` alone: several active sets share it in proportion to their sizes.
    pub(super) fn scale(&mut self) {
        let active: Vec<usize> = (0..self.sets.len()).filter(|index| self.sets[*index].replicas() > 0).collect();
        if let [only] = *active {
            let others: i64 = self.possible() - self.sets[only].possible();
            let room = (self.desired.max_pods() - others).max(0);
            self.scale_set(only, self.desired.replicas.min(room));
            return;
        }
        if active.is_empty() {
            if let Some(new) = self.new {
                let room = (self.desired.max_pods() - self.possible()).max(0);
                self.scale_set(new, self.desired.replicas.min(room));
            }
            return;
        }
        if self.desired.recreate {
            return;
        }
        let total: i64 = active.iter().map(|index| self.sets[*index].replicas()).sum();
        let allowed = if self.desired.replicas > 0 { self.desired.max_pods() } else { 0 };
        let mut left = allowed - total;
        // The largest set gets its share first; of equal ones the newest when growing, the oldest when shrinking.
        let mut order = active;
        order.sort_by_key(|index| (Reverse(self.sets[*index].replicas()), *index));
        if left > 0 {
            left = left.min(allowed - self.possible()).max(0);
            order.sort_by_key(|index| (Reverse(self.sets[*index].replicas()), Reverse(*index)));
        }
        let mut sizes: Vec<(usize, i64)> = Vec::new();
        for index in &order {
            let size = self.sets[*index].replicas();
            let share = self.share(*index).clamp(left.min(0), left.max(0));
            left -= share;
            sizes.push((*index, (size + share).max(0)));
        }
        if let Some(first) = sizes.first_mut() {
            first.1 = (first.1 + left).max(0);
        }
        for (index, size) in sizes {
            self.scale_set(index, size);
        }
    }

    /// By how much a set grows or shrinks to keep its share of the Deployment, rounded.
    fn share(&self, index: usize) -> i64 {
        let set = &self.sets[index];
        let size = set.replicas();
        if self.desired.replicas == 0 {
            return -size;
        }
        let before = annotation(&set.loaded.value, MAX).parse::<i64>().ok().filter(|before| *before > 0);
        let before = before.or_else(|| typed::Deployment(&self.deployment.value).status_replicas()).unwrap_or_default();
        let (pods, before) = (i128::from(size) * i128::from(self.desired.max_pods()), i128::from(before));
        let part = (2 * pods + before).checked_div(2 * before);
        part.and_then(|part| i64::try_from(part).ok()).map_or(0, |part| part - size)
    }

    pub(super) fn grow_new_set(&mut self) {
        let Some(new) = self.new else { return };
        let has = self.sets[new].replicas();
        if has > self.desired.replicas {
            self.scale_set(new, self.desired.replicas);
            return;
        }
        let room = (self.desired.max_pods() - self.possible()).max(0);
        self.scale_set(new, has + room.min(self.desired.replicas - has));
    }

    pub(super) fn shrink_old_sets(&mut self) {
        let Some(new) = self.new else { return };
        let old = self.old_sets();
        let total: i64 = self.sets.iter().map(Set::replicas).sum();
        let new_unavailable = self.sets[new].replicas() - self.sets[new].available();
        let mut surplus = total - self.desired.min_available() - new_unavailable;
        // First the old Pods that are not available: deleting them does not reduce availability.
        for index in &old {
            let set = &self.sets[*index];
            let idle = (set.replicas() - set.available()).min(surplus).max(0);
            if idle > 0 {
                let size = set.replicas() - idle;
                self.scale_set(*index, size);
                surplus -= idle;
            }
        }
        let available: i64 = self.sets.iter().map(Set::available).sum();
        let mut surplus = surplus.min(available - self.desired.min_available());
        for index in old {
            let removed = self.sets[index].replicas().min(surplus).max(0);
            if removed > 0 {
                let size = self.sets[index].replicas() - removed;
                self.scale_set(index, size);
                surplus -= removed;
            }
        }
    }
}

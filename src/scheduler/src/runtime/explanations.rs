//! [`Explanations`] remembers the reason in the condition of each pending Pod, so that the Pod is not read again while
//! its reason is unchanged. It also limits how fast reasons are rewritten.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use quilt_proto::Key;
use tokio::time::Instant;

/// The number of reasons that are rewritten per second. With thousands of pending Pods, every change of a node would
/// otherwise rewrite all of them. The remaining Pods are updated when they are decided the next time.
const REPLACED_MAX: usize = 200;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Explanations {
    /// A hash of the reason in each Pod.
    known: HashMap<Key, u64>,
    hasher: RandomState,
    /// The beginning of the current second, and how many reasons were due to be replaced in it.
    replaced: Option<(Instant, usize)>,
}

impl Explanations {
    /// Whether this reason is to be written into the Pod now.
    pub(super) fn is_due(&mut self, key: &Key, reason: &str, now: Instant) -> bool {
        let Some(known) = self.known.get(key) else { return true };
        if *known == self.hasher.hash_one(reason) {
            return false;
        }

        let (since, count) = self.replaced.filter(|(since, _)| *since + SECOND > now).unwrap_or((now, 0));
        self.replaced = Some((since, count + 1));
        count < REPLACED_MAX
    }

    /// Records that the Pod's condition has this reason.
    pub(super) fn note(&mut self, key: Key, reason: &str) {
        self.known.insert(key, self.hasher.hash_one(reason));
    }

    /// Forgets a Pod that is no longer pending.
    pub(super) fn forget(&mut self, key: &Key) {
        self.known.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every Pod gets its first reason at once. The number of Pods that get a new reason in one second is limited.
    #[test]
    fn reasons_are_not_replaced_all_at_once() {
        let mut explanations = Explanations::default();
        let now = Instant::now();
        let keys: Vec<Key> =
            (0..500).map(|name| Key::new("c", "", "pods", "n", &format!("p{name}")).expect("valid")).collect();
        let mut due = |reason: &str, at: Instant| {
            let due: Vec<&Key> = keys.iter().filter(|key| explanations.is_due(key, reason, at)).collect();
            due.iter().for_each(|key| explanations.note((*key).clone(), reason));
            due.len()
        };

        assert_eq!([due("a", now), due("a", now), due("b", now), due("b", now)], [500, 0, REPLACED_MAX, 0]);
        assert_eq!(due("b", now + SECOND), REPLACED_MAX);

        explanations.forget(&keys[0]);
        assert!(explanations.is_due(&keys[0], "b", now + SECOND));
    }
}

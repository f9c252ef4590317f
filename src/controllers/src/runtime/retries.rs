//! [`Retries`]: counts the writes that the admission webhooks of a cluster have refused, and that wait to be retried.
//! The more there are, the longer each waits. They are counted by *work*: a controller with the key that it reconciles.

use std::collections::HashMap;

use crate::view::work::Work;

#[derive(Debug, Default)]
pub(super) struct Retries {
    by_work: HashMap<Work, usize>,
    total: usize,
}

impl Retries {
    /// Notes how many writes were refused in the last reconcile of this work.
    pub(super) fn note_refused(&mut self, work: &Work, writes: usize) {
        let before = if writes == 0 { self.by_work.remove(work) } else { self.by_work.insert(work.clone(), writes) };
        self.total = self.total + writes - before.unwrap_or_default();
    }

    /// Counts the refused writes of all other work.
    pub(super) fn count_others(&self, work: &Work) -> usize {
        self.total - self.by_work.get(work).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::work::Controller;
    use crate::world::World;

    #[test]
    fn only_the_last_plans_of_others_count() {
        let [own, other] = ["a", "b"].map(|name| (Controller::Garbage, World::key("", "secrets", "default", name)));
        let mut retries = Retries::default();
        retries.note_refused(&own, 100);

        for writes in [7, 3, 0] {
            retries.note_refused(&other, writes);
            assert_eq!(retries.count_others(&own), writes);
        }
    }
}

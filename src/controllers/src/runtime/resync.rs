//! [`Resync`]: queues the work of every cached object, in steps so small that new changes do not wait behind it.

use std::collections::BTreeSet;
use std::time::Duration;

use quilt_proto::Key;
use tokio::time::Instant;

use crate::cache::Cluster;
use crate::route::work_of_cached;
use crate::runtime::queue::Queue;
use crate::view::work::{Controller, Work};

/// For how long one step collects work, and how much one adds to an empty queue.
const STEP: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_millis(1) };
const WORK_MAX: usize = if cfg!(test) { 2 } else { 32 };

/// All work is collected before any is queued, so that an owner is not reconciled again for each part of its Pods.
#[derive(Debug, Default)]
pub(super) struct Resync {
    /// The last object whose work was collected.
    after: Option<Key>,
    /// With its [`rank`].
    work: BTreeSet<(u8, Work)>,
    is_collected: bool,
    /// When this much has been taken from the queue, it is past the last step.
    taken: u64,
}

/// What has a deadline comes first. Garbage collection, which looks at every owned Pod, comes last.
const fn rank(controller: Controller) -> u8 {
    match controller {
        Controller::Node | Controller::CronJob => 0,
        Controller::Garbage => 2,
        _ => 1,
    }
}

impl Resync {
    /// Does all steps at once.
    pub(super) fn queue_everything(cluster: &Cluster, queue: &mut Queue) {
        let mut resync = Self::default();
        while !resync.advance(cluster, queue) {}
    }

    /// Whether the queue has room for the next step.
    pub(super) const fn is_due(&self, queue: &Queue) -> bool {
        queue.count_taken() >= self.taken
    }

    /// Does one step. Returns whether it was the last.
    pub(super) fn advance(&mut self, cluster: &Cluster, queue: &mut Queue) -> bool {
        if !self.is_collected {
            let begun = Instant::now();
            let last = cluster.after(self.after.as_ref()).find(|object| {
                let mut work = BTreeSet::new();
                work_of_cached(cluster, object, &mut work);
                self.work.extend(work.into_iter().map(|work| (rank(work.0), work)));
                begun.elapsed() >= STEP
            });
            (self.after, self.is_collected) = (last.map(|object| object.key.clone()), last.is_none());
        }
        if self.is_collected {
            // A busy queue gets as much as it has, so that the resync ends under load too.
            let count = WORK_MAX.max(queue.count_ready());
            std::iter::from_fn(|| self.work.pop_first()).take(count).for_each(|(_, work)| queue.push(work));
            self.taken = queue.count_taken() + queue.count_ready() as u64;
        }
        self.is_collected && self.work.is_empty()
    }
}

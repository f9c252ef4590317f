//! [`Resync`]: queues the *work* (a controller with a key to reconcile) of every cached object, in steps so small that
//! new changes do not wait behind it. A new leader does such a *resync*, because it does not know which work is left.

use std::collections::BTreeSet;
use std::time::Duration;

use quilt_proto::Key;
use tokio::time::Instant;

use crate::cache::Cluster;
use crate::route::work_of_cached;
use crate::runtime::queue::Queue;
use crate::view::work::{Controller, Work};

/// The time for which one step of a resync collects work.
const STEP: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_millis(1) };
/// The most entries that one step of a resync adds to an empty queue.
const WORK_MAX: usize = if cfg!(test) { 2 } else { 32 };

/// The progress of a resync. All work is collected before any is queued. Otherwise an owner, such as a ReplicaSet,
/// would be reconciled again after each step that visits some of its Pods.
#[derive(Debug, Default)]
pub(super) struct Resync {
    /// The last object whose work was collected.
    after: Option<Key>,
    /// The collected work, each with its [`rank`].
    work: BTreeSet<(u8, Work)>,
    is_collected: bool,
    /// The value of [`Queue::count_taken`] at which the queue has handed out the work of the last step.
    taken: u64,
}

/// Returns the position of a controller's work in the resync. Nodes and CronJobs, which have deadlines, come first.
/// Garbage collection, which looks at every owned Pod, comes last.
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

    /// Whether the next step may be done, because the queue has handed out the work of the last one.
    pub(super) const fn is_due(&self, queue: &Queue) -> bool {
        queue.count_taken() >= self.taken
    }

    /// Does one step. Returns whether it was the last.
    pub(super) fn advance(&mut self, cluster: &Cluster, queue: &mut Queue) -> bool {
        if !self.is_collected {
            self.collect_work(cluster);
        }

        if self.is_collected {
            // A step adds at least as many entries as are waiting in the queue already, so that the resync ends under
            // load too.
            let count = WORK_MAX.max(queue.count_ready());
            for _ in 0..count {
                let Some((_, work)) = self.work.pop_first() else { break };
                queue.push(work);
            }
            self.taken = queue.count_taken() + queue.count_ready() as u64;
        }

        self.is_collected && self.work.is_empty()
    }

    /// Collects the work of the next objects, for one [`STEP`].
    fn collect_work(&mut self, cluster: &Cluster) {
        let begun = Instant::now();
        for object in cluster.after(self.after.as_ref()) {
            let mut work = BTreeSet::new();
            work_of_cached(cluster, object, &mut work);
            self.work.extend(work.into_iter().map(|work| (rank(work.0), work)));

            if begun.elapsed() >= STEP {
                self.after = Some(object.key.clone());
                return;
            }
        }

        self.after = None;
        self.is_collected = true;
    }
}

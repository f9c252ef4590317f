//! Simulated watchers. Each follows a key prefix through one random replica after the other, and resumes where its last
//! watch ended. A watcher's *position* is the revision up to which it has received all events.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{Either, select};
use quilt_proto::{KeyPrefix, Revision};
use quilt_raft_simulated::model::sleep;
use quilt_raft_simulated::{Replica, WatchError};
use quilt_test_support::Rng;

use crate::node::run_on;
use crate::observation::Observation;
use crate::world::{CLUSTER, Simulation};

/// The number of earlier positions that a watcher remembers.
const PAST_MAX: usize = 16;

pub(crate) struct Watcher {
    pub(crate) sim: Arc<Simulation>,
    pub(crate) rng: Rng,
}

impl Watcher {
    pub(crate) async fn run(mut self) {
        let prefix = if self.rng.percent(50) {
            KeyPrefix::cluster(CLUSTER)
        } else {
            KeyPrefix::namespace(CLUSTER, "", "things", "n1")
        };
        let prefix = prefix.expect("a valid prefix");
        let position = Arc::new(AtomicU64::new(0));
        let mut past = VecDeque::new();

        while self.sim.is_watching() {
            sleep(Duration::from_millis(self.rng.between(1, 200))).await;
            let nodes = self.sim.nodes();
            let Some((host, replica)) = self.rng.pick(&nodes).and_then(|node| node.replica()) else { continue };

            // A client that returns after a while resumes from an old position.
            if self.rng.percent(20)
                && let Some(old) = self.rng.pick(past.make_contiguous())
            {
                position.store(*old, Ordering::Relaxed);
            }
            past.push_back(position.load(Ordering::Relaxed));
            if past.len() > PAST_MAX {
                past.pop_front();
            }

            let sim = Arc::clone(&self.sim);
            let rng = self.rng.child(self.sim.next_number());
            let following = follow(sim, rng, replica, prefix.clone(), Arc::clone(&position));
            // Ignore a crash of the replica's host: the next watch resumes from `position`.
            let _ = run_on(&host, following).await;
        }
    }
}

/// Watches through one replica for a random number of rounds, reports what arrives, and keeps `position` up to date.
async fn follow(sim: Arc<Simulation>, mut rng: Rng, replica: Replica, prefix: KeyPrefix, position: Arc<AtomicU64>) {
    let id = replica.id().0;
    let mut from = position.load(Ordering::Relaxed);
    let mut stream = replica.watch(prefix.clone(), Revision::new(from));
    let prefix = prefix.bytes().clone();

    let rounds = rng.between(1, 30);
    for _ in 0..rounds {
        if !sim.is_watching() {
            return;
        }

        if rng.percent(15) {
            sleep(Duration::from_millis(rng.between(10, 4_000))).await;
        }

        if rng.percent(30) {
            // Read the position while events may be on their way. Sometimes resume from it on another replica.
            let upto = stream.position().get();
            sim.checker.observe(&Observation::Idle { prefix: &prefix, replica: id, from, upto });
            from = from.max(upto);
            position.store(from, Ordering::Relaxed);
            if rng.percent(20) {
                return;
            }
        }

        let timeout = Duration::from_millis(rng.between(5, sim.plan.pace.timeout_ms_max()));
        let next = {
            let next = std::pin::pin!(stream.next());
            let late = std::pin::pin!(sleep(timeout));
            match select(next, late).await {
                Either::Left((next, _)) => Some(next),
                Either::Right(_) => None,
            }
        };

        match next {
            Some(Ok(batch)) => {
                let upto = batch.upto.get();
                let events = &batch.events;
                sim.checker.observe(&Observation::Delivered { prefix: &prefix, replica: id, from, events, upto });
                from = upto;
            }
            None => {
                let upto = stream.position().get();
                sim.checker.observe(&Observation::Idle { prefix: &prefix, replica: id, from, upto });
                from = from.max(upto);
            }
            Some(Err(WatchError::Compacted { floor })) => {
                let floor = floor.get();
                sim.checker.observe(&Observation::Refused { replica: id, from, floor });
                position.store(floor.max(from), Ordering::Relaxed);
                return;
            }
            Some(Err(WatchError::Stopped)) => return,
            Some(Err(error)) => {
                sim.checker.fail("a watch ends for a reason", format!("replica {id}: {error}"));
                return;
            }
        }
        position.store(from, Ordering::Relaxed);
    }
}

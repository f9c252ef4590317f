//! Probes whether a simulated replica serves requests, with one write and one read.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use quilt_raft_simulated::Consistency;
use quilt_raft_simulated::model::sleep;

use crate::client::{Client, ClientKind, PlannedWrite, key, read_keys};
use crate::node::Node;
use crate::observation::Outcome;
use crate::world::Simulation;

/// How long a client waits for an answer.
const DEADLINE: Duration = Duration::from_secs(10);

/// Whether a write of `bytes` through the replica succeeds in time, and then a linearizable read.
pub(crate) async fn write_and_read(sim: &Arc<Simulation>, node: &Node, bytes: usize) -> bool {
    let Some((host, replica)) = node.replica() else { return false };
    let number = 1_000_000 + sim.next_number();
    let mut client =
        Client { rng: sim.rng.child(number), sim: Arc::clone(sim), number, made: 0, kind: ClientKind::Keys };

    let value = client.unique() + &"x".repeat(bytes);
    let write = PlannedWrite { key: key(0), value: Some(value.into()), ttl_ms: 0, expected: None };
    // Run the write in its own task, which reports the outcome to the invariant checks even after the deadline.
    let serving = sim.spawn(async move {
        let outcome = client.propose_within(DEADLINE, &host, &replica, vec![write]).await;
        matches!(outcome, Outcome::Applied(..))
            && read_keys(&host, &replica, Consistency::Linearizable, Vec::new()).await.is_some()
    });

    matches!(select(Box::pin(serving), Box::pin(sleep(DEADLINE))).await, Either::Left((Some(true), _)))
}

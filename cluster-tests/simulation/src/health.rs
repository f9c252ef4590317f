//! Checks that a simulated replica's readiness is truthful: a replica that reports ready serves requests, and a replica
//! that serves requests reports ready.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use quilt_raft_simulated::Contact;
use quilt_raft_simulated::model::sleep;

use crate::node::Node;
use crate::plan::Plan;
use crate::probe::write_and_read;
use crate::world::Simulation;

pub(crate) const RULE: &str = "health agrees with service";
/// How long readiness may be wrong.
pub(crate) const BOUND: Duration = Duration::from_secs(15);
const STEP: Duration = Duration::from_millis(500);

/// Checks the readiness of a random replica, about as often as faults begin.
pub(crate) async fn watch(sim: Arc<Simulation>) {
    let mut rng = sim.rng.child(3_003);
    while sim.injects_faults() {
        if let Some(node) = rng.pick(&sim.nodes()) {
            check(&sim, node).await;
        }
        sleep(Plan::around(&mut rng, sim.plan.fault_every_ms)).await;
    }
}

pub(crate) fn is_ready(node: &Node) -> bool {
    node.replica().is_some_and(|(_, replica)| replica.contact() == Contact::Held && *replica.ready().borrow())
}

/// Sends a request at each step. Fails if the replica is ready all the time and serves no request, or is never ready
/// and serves every request.
async fn check(sim: &Arc<Simulation>, node: &Node) {
    let Some(host) = node.host() else { return };
    let was_ready = is_ready(node);

    let mut probes = futures::stream::FuturesUnordered::new();
    let mut waited = Duration::ZERO;
    while waited < BOUND {
        probes.push(write_and_read(sim, node, 0));
        while let Some(Some(has_served)) = futures::StreamExt::next(&mut probes).now_or_never() {
            if has_served == was_ready {
                return;
            }
        }

        sleep(STEP).await;
        waited += STEP;
        // Give up if the readiness has changed, or if the process is dead or paused and so can answer no request.
        if is_ready(node) != was_ready || host.is_dead() || host.is_paused() {
            return;
        }
    }

    let what = if was_ready { "was ready and served nothing" } else { "served and was not ready" };
    sim.checker.fail(RULE, format!("replica {} {what} for {BOUND:?}", node.id));
}

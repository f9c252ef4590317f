//! [`Outages`]: simulated faults of the control plane itself, and the rule that no Pod is evicted because of them. A
//! node is *silent* while it sends no heartbeats.

use std::collections::BTreeMap;

use super::Random;
use super::environment::Environment;
use super::invariants::Violation;
use crate::plan::Plan;
use crate::view::Settings;
use crate::world::World;

pub(super) const RULE: &str = "no Pod is evicted because of the control plane's own fault";
/// After an outage the nodes reconnect one after another, within this many seconds.
const RETURN_SECS: usize = 30;

#[derive(Default)]
pub(super) struct Outages {
    /// Seconds until each node reaches the control plane again.
    cut_off: BTreeMap<String, u64>,
    /// The seconds for which each node has been silent because it has failed itself. The count starts again when the
    /// control plane hears from the node.
    own_fault: BTreeMap<String, u64>,
}

impl Outages {
    pub(super) fn is_over(&self) -> bool {
        self.cut_off.is_empty()
    }

    /// Cuts all nodes off from the control plane for `seconds`, plus a random time of up to `RETURN_SECS` for each
    /// node.
    pub(super) fn begin(&mut self, seconds: u64, environment: &mut Environment, random: &mut Random) {
        let until = |node: &String| (node.clone(), seconds + random.below(RETURN_SECS) as u64);
        self.cut_off = environment.nodes.iter().map(until).collect();
        environment.cut_off = self.cut_off.keys().cloned().collect();
    }

    /// Lets time pass while the control plane runs. The caller then sends the heartbeats of the nodes that have neither
    /// failed nor been cut off.
    pub(super) fn pass(&mut self, seconds: u64, environment: &mut Environment) {
        self.cut_off.retain(|_, left| {
            *left = left.saturating_sub(seconds);
            *left > 0
        });
        environment.cut_off = self.cut_off.keys().cloned().collect();

        for node in &environment.silent {
            *self.own_fault.entry(node.clone()).or_default() += seconds;
        }
        for node in environment.living_nodes() {
            self.own_fault.remove(node);
        }
    }

    /// Checks that a plan (the result of one reconcile), just made on `state`, evicts Pods only from nodes that have
    /// failed themselves. Returns how many Pods it evicts.
    pub(super) fn check(&self, state: &World, plan: &Plan) -> Result<u32, Violation> {
        let mut evicted = 0;
        for event in plan.events.iter().filter(|event| event.reason == "TaintManagerEviction") {
            // Skip the Events of cancelled evictions, which have the same `reason`, and those of other namespaces,
            // whose Pods are not on nodes that fail.
            if !event.message.starts_with("Marking") || event.regarding.namespace != "default" {
                continue;
            }

            let pod = state.cluster.get(&World::key("", "pods", "default", &event.regarding.name));
            let node = &pod.and_then(|pod| pod.pod()).expect("a Pod").node;
            let seconds = self.own_fault.get(node.as_str()).copied().unwrap_or_default();
            // Require the node's own fault to have lasted only half of the heartbeat timeout, not all of it. The
            // control plane needs half a timeout without any heartbeat to recognize an outage. So if an outage directly
            // follows the node's own fault, that much of the outage can count towards the node's timeout.
            if seconds < Settings::default().node_timeout_secs / 2 {
                let detail = format!("{} leaves {node}, which has failed for {seconds} s", event.regarding.name);
                return Err(Violation { rule: RULE, detail });
            }
            evicted += 1;
        }

        Ok(evicted)
    }
}

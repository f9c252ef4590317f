//! Checks the end of a simulation, after all faults have ended. The check adds a ReplicaSet that cannot converge,
//! because its Pods are evicted at once. That ReplicaSet must be slowed down by growing pauses, and nothing else may be
//! written any more.

use quilt_values::condition;
use serde_json::json;

use super::Simulation;
use super::invariants::{Violation, require};
use crate::world::World;

const RULE: &str = "every owner comes to rest or is braked";
/// The name of the node, the namespace and the ReplicaSet of the Pods that are evicted as soon as they exist.
const PINNED: &str = "pinned";
/// The Pods that one leader may create for that ReplicaSet within `LEADER_SECS`: five at once, and one after each pause
/// of 1, 2, 4, 8 and 16 s.
const PODS_PER_LEADER: usize = 10;
const LEADER_SECS: u64 = 40;
const LEADERS: usize = 2;
/// If more reconciles than these happen without any simulated time passing, the controllers count as never stopping.
const RECONCILES_MAX: usize = 2_000;

impl Simulation<'_> {
    pub(super) fn check_rest(&mut self) -> Result<(), Violation> {
        self.environment.register_tainted(&mut self.state, PINNED);
        // Let 150 s pass, which is longer than any retry, back-off or grace period that is left over from the faults.
        for _ in 0..15 {
            self.pass(10);
            self.work_until_idle()?;
        }

        let start = self.state.history.len();
        let set = World::key("apps", "replicasets", PINNED, PINNED);
        let labels = json!({"app": PINNED});
        let pod = json!({"nodeName": PINNED, "containers": [{"name": "main", "image": "app:0"}]});
        let template = json!({"metadata": {"labels": labels}, "spec": pod});
        self.state.put(&set, json!({"spec": {"selector": {"matchLabels": labels}, "template": template}}));
        self.check()?;

        for _ in 0..LEADERS {
            self.replace_leader();
            for _ in 0..LEADER_SECS {
                self.pass(1);
                self.work_until_idle()?;
            }
        }

        let other = self.state.history[start..].iter().find(|(key, _)| key.parts().namespace != PINNED);
        require(other.is_none(), RULE, || format!("{other:?} is still written"))?;

        let pods = self.state.cluster.resource("", "pods", PINNED).count();
        require(pods <= LEADERS * PODS_PER_LEADER, RULE, || format!("{pods} Pods were created"))?;

        let set = self.state.get(&set).expect("nobody deletes it");
        let message = condition::get(&set, "ReplicaFailure").and_then(|failure| failure["message"].as_str());
        require(message.is_some_and(|message| message.contains("taint")), RULE, || set["status"].to_string())
    }

    /// Lets the controllers and the nodes work without any delay, until they have nothing left to do.
    fn work_until_idle(&mut self) -> Result<(), Violation> {
        for _ in 0..RECONCILES_MAX {
            let revisions = self.state.history.len();
            self.environment.work(&mut self.state, &mut self.random);
            self.check()?;

            self.leader.watch(&self.state, &self.log, usize::MAX);
            self.reconcile()?;
            self.commit_proposal();
            self.check()?;

            if self.state.history.len() == revisions && self.leader.is_idle() {
                return Ok(());
            }
        }
        require(false, RULE, || format!("{:?} is written again and again", self.state.history.last()))
    }
}

//! A simulated operator, who transfers leadership, builds snapshots, truncates logs, compacts history and replaces
//! replicas at random. A command may be refused or time out, but must break nothing.

use std::sync::Arc;
use std::time::Duration;

use quilt_proto::{ClusterId, ReplicaId, Revision};
use quilt_raft_simulated::model::sleep;
use quilt_raft_simulated::{AdminError, Replica};
use quilt_test_support::Rng;

use crate::disk::CrashKind;
use crate::node::{Node, run_on};
use crate::observation::Observation;
use crate::plan::Plan;
use crate::world::{CLUSTER, Simulation};

/// The most machines that one simulated run ever has, including the removed ones.
pub(crate) const NODES_MAX: usize = 12;

pub(crate) struct Operator {
    pub(crate) sim: Arc<Simulation>,
    pub(crate) rng: Rng,
}

/// Adds a machine that runs as a learner, and promotes it.
pub(crate) async fn join(through: Replica, node: Arc<Node>) -> Result<(), AdminError> {
    let admin = through.admin();
    let id = ReplicaId(node.id);
    admin.add_learner(id, node.address.clone()).await?;
    admin.promote(id, Duration::from_secs(20)).await
}

impl Operator {
    pub(crate) async fn run(mut self) {
        while self.sim.injects_faults() {
            let pause = Plan::around(&mut self.rng, self.sim.plan.command_every_ms);
            sleep(pause).await;
            if !self.sim.injects_faults() {
                return;
            }

            let nodes = self.sim.nodes();
            let Some(node) = self.rng.pick(&nodes).cloned() else { continue };
            match self.rng.below(100) {
                0..25 => self.transfer(&node).await,
                25..45 => self.snapshot(&node).await,
                45..65 => self.cut_log(&node).await,
                65..80 => self.compact().await,
                _ if self.sim.plan.membership_changes => self.change_members(&nodes).await,
                _ => {}
            }
        }
    }

    fn record(&self, what: &str, result: &impl std::fmt::Debug) {
        self.sim.checker.count(|tally| tally.commands += 1);
        self.sim.checker.note(&format!("operator: {what}: {result:?}"));
    }

    async fn transfer(&mut self, node: &Node) {
        let Some((host, replica)) = node.replica() else { return };
        let nodes = self.sim.nodes();
        let picked = self.rng.pick(&nodes).map(|node| ReplicaId(node.id));
        // Without a target, the leader chooses its successor.
        let to = if picked.is_some() && self.rng.percent(70) { picked } else { None };
        let done = run_on(&host, async move { replica.admin().transfer_leadership(to).await }).await;
        self.record("transfer", &done);
    }

    async fn snapshot(&mut self, node: &Node) {
        let Some((host, replica)) = node.replica() else { return };
        let done = run_on(&host, async move { replica.admin().snapshot().await }).await;
        self.record("snapshot", &done);
    }

    async fn cut_log(&mut self, node: &Node) {
        let Some((host, replica)) = node.replica() else { return };
        let keep = self.rng.between(0, 8 << 10);
        let done = run_on(&host, async move { replica.admin().purge_log(keep).await }).await;
        self.record("cut log", &done);
    }

    async fn compact(&mut self) {
        let Some((host, replica)) = self.sim.leader().and_then(|node| node.replica()) else { return };
        let keep = self.rng.between(0, 200);
        let checker = Arc::clone(&self.sim.checker);
        let done = run_on(&host, async move {
            // History can only be compacted up to a revision that can be read. The latest revision always can be, so it
            // is sometimes used instead of an older one.
            let view = replica.read(quilt_raft_simulated::Consistency::Stale, Duration::from_secs(1)).await.ok()?;
            let floor = Revision::new(view.revision().get().saturating_sub(keep));
            let floor = if keep < 50 { view.revision() } else { floor };
            let cluster = ClusterId(CLUSTER.into());
            checker.observe(&Observation::Compacting { floor: floor.get() });
            Some((floor, replica.admin().compact(&cluster, floor).await))
        });
        let done = done.await;
        self.record("compact", &done);
    }

    async fn change_members(&mut self, nodes: &[Arc<Node>]) {
        let Some((host, replica)) = self.rng.pick(nodes).and_then(|node| node.replica()) else { return };
        if self.rng.percent(50) && self.sim.all_nodes().len() < NODES_MAX {
            let node = self.sim.add_node();
            node.start(&self.sim);
            let done = run_on(&host, join(replica, node)).await;
            self.record("add", &done);
            return;
        }

        let asked = replica.clone();
        let Some(status) = run_on(&host, async move { asked.status() }).await else { return };
        let voters: Vec<u64> = status.members.iter().filter(|member| member.voter).map(|member| member.id.0).collect();
        if voters.len() <= 2 {
            return;
        }

        let Some(gone) = self.rng.pick(&voters).copied() else { return };
        let demotes = self.rng.percent(30);
        let done = run_on(&host, async move {
            let admin = replica.admin();
            if demotes { admin.demote(ReplicaId(gone)).await } else { admin.remove(ReplicaId(gone)).await }
        });
        let done = done.await;
        self.record(if demotes { "demote" } else { "remove" }, &(gone, &done));

        if !demotes
            && matches!(done, Some(Ok(())))
            && let Some(node) = self.sim.all_nodes().into_iter().find(|node| node.id == gone)
        {
            node.crash(CrashKind::Process, &self.sim);
            self.sim.retire(gone);
        }
    }
}

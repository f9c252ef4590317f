//! Simulated runs of a control plane with one fault that never heals. They check which replicas still serve requests
//! under that fault, and that the replicas' readiness says the same.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use quilt_raft_simulated::Status;
use quilt_raft_simulated::model::LinkLimits;

use crate::disk::CrashKind;
use crate::node::{Node, run_on};
use crate::plan::Plan;
use crate::probe::write_and_read;
use crate::world::{Simulation, status};
use crate::{health, majority};

const GOOD: LinkLimits = LinkLimits { delay: Duration::ZERO, bits_per_second: None, packet_bytes_max: None };
const WRONG_MTU: LinkLimits = LinkLimits { packet_bytes_max: Some(8_000), ..GOOD };
const LARGE_BYTES: usize = 900_000;
/// The size of a write that exceeds the packet size of `WRONG_MTU`, and is large enough that a replica applies it on a
/// blocking thread.
const MEDIUM_BYTES: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Lasting {
    /// All round trips take 300 ms.
    Delay,
    /// The leader's round trips grow to 400 ms.
    SlowLeader,
    /// The leader's round trips grow to 2 s.
    DistantLeader,
    /// All links carry 3 Mbit/s.
    LittleBandwidth,
    /// One follower's links are worse than what is supported, and still work.
    UnsupportedLink,
    LeaderDropsLargePackets,
    FollowerDropsLargePackets,
    AllDropLargePackets,
    /// The leader drops large packets, and the replicas that could replace it die as it gives up the leadership.
    NoSuccessor,
    /// A majority exists only once a follower has received a snapshot, which takes long on that follower's links.
    SlowSnapshot,
    /// The reads of the leader's disk hang.
    ReadsHang,
    /// The leader's RocksDB stalls.
    StateStalls,
    /// A follower that a write depends on starts from an older copy of its disk.
    RevertedDirectory,
}

/// Limits both directions of all links of a replica.
pub(crate) fn limit_links(sim: &Simulation, node: &Node, limits: LinkLimits) {
    sim.checker.note(&format!("links of {}: {limits:?}", node.id));
    for other in sim.nodes() {
        sim.net.limit(node.id, other.id, limits);
        sim.net.limit(other.id, node.id, limits);
    }
}

const fn round_trip(ms: u64) -> LinkLimits {
    LinkLimits { delay: Duration::from_millis(ms / 2), ..GOOD }
}

impl Lasting {
    /// Odd seeds have three replicas, and even ones five.
    pub(crate) fn plan(seed: u64) -> Plan {
        let replicas = if seed % 2 == 1 { 3 } else { 5 };
        Plan { think_ms_max: 3_000, log_keep_bytes: 16 << 20, ..Plan::calm(seed, replicas) }
    }

    /// Injects the fault and checks the replicas. Returns `None` if a check has failed.
    pub(crate) async fn run(self, sim: &Arc<Simulation>) -> Option<()> {
        let world = LastingWorld { sim };
        world.wait(Duration::from_secs(3)).await?;
        let leader = world.find_leader().await?;
        let followers: Vec<_> = sim.nodes().into_iter().filter(|node| node.id != leader.id).collect();
        let follower = &followers[0];

        match self {
            Self::Delay => world.operate_on(round_trip(300)).await,
            Self::LittleBandwidth => world.operate_on(LinkLimits { bits_per_second: Some(3_000_000), ..GOOD }).await,
            Self::SlowLeader => {
                world.slow_down(&leader, 400).await?;
                world.expect_service_without(&[]).await
            }
            Self::DistantLeader => {
                world.slow_down(&leader, 2_000).await?;
                world.wait(health::BOUND).await?;
                world.expect(majority::RULE, !leader.leads(), "the distant leader stays")?;
                world.expect_alarm("a round trip takes").await
            }
            Self::UnsupportedLink => {
                limit_links(sim, follower, LinkLimits { bits_per_second: Some(1_000_000), ..GOOD });
                write_and_read(sim, &leader, LARGE_BYTES).await;
                world.expect_service_without(&[]).await?;
                world.expect_alarm("kbit/s").await
            }
            Self::LeaderDropsLargePackets => world.drop_large_packets(&[leader], follower).await,
            Self::FollowerDropsLargePackets => world.drop_large_packets(&followers[..1], &leader).await,
            Self::AllDropLargePackets => world.drop_all_large_packets().await,
            Self::NoSuccessor => world.lose_successors(&leader, &followers).await,
            Self::SlowSnapshot => world.send_slow_snapshot(&leader, &followers).await,
            Self::ReadsHang => world.hang_reads(leader).await,
            Self::StateStalls => {
                leader.host()?.stall();
                write_and_read(sim, follower, MEDIUM_BYTES).await;
                world.expect_service_without(&[leader]).await
            }
            Self::RevertedDirectory => world.revert_directory(&leader, &followers).await,
        }
    }
}

struct LastingWorld<'a> {
    sim: &'a Arc<Simulation>,
}

impl LastingWorld<'_> {
    /// Restarts all replicas on links with these limits. Checks that they take a large write through a follower, and
    /// survive both a crash and a power cut of the leader.
    async fn operate_on(&self, limits: LinkLimits) -> Option<()> {
        let sim = self.sim;
        for node in sim.nodes() {
            limit_links(sim, &node, limits);
            node.crash(CrashKind::Process, sim);
        }
        sim.nodes().iter().for_each(|node| node.start(sim));
        self.expect_service_without(&[]).await?;

        let elections = sim.checker.tally().elections;
        let follower = sim.nodes().into_iter().find(|node| !node.leads())?;
        for _ in 0..2 {
            let has_served = write_and_read(sim, &follower, LARGE_BYTES).await;
            self.expect(majority::RULE, has_served, "a large write through a follower has failed")?;
        }
        self.expect(majority::RULE, sim.checker.tally().elections == elections, "a large write cost an election")?;
        let alarms = self.read_status().await?.alarms;
        self.expect(health::RULE, !alarms.iter().any(|it| it.contains("link")), "a supported link has an alarm")?;

        for kind in [CrashKind::Process, CrashKind::Power] {
            let leader = self.find_leader().await?;
            leader.crash(kind, sim);
            self.expect_service_without(std::slice::from_ref(&leader)).await?;
            leader.start(sim);
            self.wait(Duration::from_secs(5)).await?;
        }
        Some(())
    }

    /// Raises the leader's round trip in small steps. The leader's lease grows with the measured delay, so no election
    /// happens.
    async fn slow_down(&self, leader: &Node, round_trip_ms: u64) -> Option<()> {
        let mut ms = 70;
        while ms < round_trip_ms {
            ms = round_trip_ms.min(ms * 3 / 2);
            limit_links(self.sim, leader, round_trip(ms));
            self.wait(Duration::from_secs(5)).await?;
        }
        Some(())
    }

    async fn drop_large_packets(&self, victim: &[Arc<Node>], other: &Node) -> Option<()> {
        limit_links(self.sim, &victim[0], WRONG_MTU);
        join_all([&victim[0], other].map(|node| write_and_read(self.sim, node, MEDIUM_BYTES))).await;

        let has_served = write_and_read(self.sim, other, MEDIUM_BYTES).await;
        self.expect(majority::RULE, has_served, "a large write fails although a majority has good links")?;
        self.expect_service_without(victim).await
    }

    /// Drops large packets on all links, and checks that no replica serves after a large write. Only a bare majority
    /// runs, so no leader can be elected that lacks the large entry.
    async fn drop_all_large_packets(&self) -> Option<()> {
        let nodes = self.sim.nodes();
        let leader = self.find_leader().await?;

        nodes.iter().for_each(|node| limit_links(self.sim, node, WRONG_MTU));
        for node in nodes.iter().filter(|node| !node.leads()).take(nodes.len() / 2) {
            node.crash(CrashKind::Process, self.sim);
        }

        write_and_read(self.sim, &leader, MEDIUM_BYTES).await;
        self.expect_service_without(&nodes).await
    }

    async fn lose_successors(&self, leader: &Node, followers: &[Arc<Node>]) -> Option<()> {
        let sim = self.sim;
        limit_links(sim, leader, WRONG_MTU);
        write_and_read(sim, leader, MEDIUM_BYTES).now_or_never();

        let gives_way = async || if leader.leads() { Err("the leader stays".to_owned()) } else { Ok(()) };
        sim.within(majority::RULE, health::BOUND, gives_way).await?;
        followers.iter().take(followers.len() / 2).for_each(|node| node.crash(CrashKind::Process, sim));

        let next = self.find_leader().await?;
        self.expect(majority::RULE, next.id == leader.id, "a minority has elected a leader")
    }

    async fn send_slow_snapshot(&self, leader: &Node, followers: &[Arc<Node>]) -> Option<()> {
        let sim = self.sim;
        let (absent, present) = followers.split_at(followers.len() / 2);
        absent.iter().for_each(|node| node.crash(CrashKind::Process, sim));

        for _ in 0..5 {
            write_and_read(sim, leader, LARGE_BYTES).await;
        }

        let (host, replica) = leader.replica()?;
        let purged = run_on(&host, async move { replica.admin().purge_log(0).await }).await;
        self.expect(majority::RULE, matches!(purged, Some(Ok(Some(_)))), &format!("no purge: {purged:?}"))?;

        for node in absent {
            limit_links(sim, node, LinkLimits { bits_per_second: Some(3_000_000), ..GOOD });
            node.start(sim);
        }
        self.wait(Duration::from_secs(2)).await?;
        present[0].crash(CrashKind::Process, sim);

        let elections = sim.checker.tally().elections;
        // The snapshot arrives after ten more seconds, and readiness has its time from then on.
        let serves = async || write_and_read(sim, leader, 0).await.then_some(()).ok_or_else(|| "no write".to_owned());
        sim.within(majority::RULE, health::BOUND, serves).await?;
        self.expect_service_without(&present[..1]).await?;
        self.expect(majority::RULE, sim.checker.tally().elections == elections, "an election interrupted the snapshot")
    }

    async fn hang_reads(&self, leader: Arc<Node>) -> Option<()> {
        let (host, replica) = leader.replica()?;
        host.hang();
        self.sim.net.looked_at();

        self.wait(Duration::from_secs(8)).await?;
        self.expect(health::RULE, !health::is_ready(&leader), "a replica that hangs is ready after 8 s")?;
        self.expect_service_without(&[leader]).await?;
        self.expect(health::RULE, replica.stopped().now_or_never().is_some(), "a replica that hangs does not stop")
    }

    /// Reverts a follower's disk to before a write, and lets the leader contact it once. Then only the replicas that
    /// lack the write run, and they are a majority.
    async fn revert_directory(&self, leader: &Arc<Node>, followers: &[Arc<Node>]) -> Option<()> {
        let sim = self.sim;
        let (absent, present) = followers.split_at(followers.len() / 2);
        let reverted = &present[0];
        let copy = reverted.disk.copy();

        absent.iter().for_each(|node| node.crash(CrashKind::Process, sim));
        self.expect(majority::RULE, write_and_read(sim, leader, 0).await, "a bare majority takes no write")?;

        reverted.crash(CrashKind::Power, sim);
        reverted.disk.revert(copy);
        reverted.start(sim);
        self.wait(Duration::from_secs(1)).await?;

        sim.nodes().iter().for_each(|node| node.crash(CrashKind::Process, sim));
        absent.iter().chain([reverted]).for_each(|node| node.start(sim));
        self.wait(health::BOUND).await?;

        sim.nodes().iter().for_each(|node| node.start(sim));
        self.expect_service_without(&[]).await
    }

    /// Waits for the time that readiness may take to become correct. Then checks that exactly the replicas not in `out`
    /// serve and are ready, and that the leader derives the number of tolerated failures from them.
    async fn expect_service_without(&self, out: &[Arc<Node>]) -> Option<()> {
        self.wait(health::BOUND).await?;
        let nodes = self.sim.nodes();
        let expected: BTreeSet<u64> =
            nodes.iter().map(|node| node.id).filter(|id| out.iter().all(|node| node.id != *id)).collect();

        let ready: BTreeSet<u64> = nodes.iter().filter(|node| health::is_ready(node)).map(|node| node.id).collect();
        let probes = nodes.iter().map(async |node| write_and_read(self.sim, node, 0).await.then_some(node.id));
        let serving: BTreeSet<u64> = join_all(probes).await.into_iter().flatten().collect();
        self.expect(majority::RULE, serving == expected, &format!("{serving:?} serve instead of {expected:?}"))?;
        self.expect(health::RULE, ready == serving, &format!("{ready:?} are ready, and {serving:?} serve"))?;

        let tolerated = self.read_status().await?.failures_tolerated;
        let spare = serving.len().saturating_sub(nodes.len() / 2 + 1) as u64;
        self.expect(health::RULE, tolerated == spare, &format!("{tolerated} failures tolerated, and {serving:?} serve"))
    }

    async fn expect_alarm(&self, text: &str) -> Option<()> {
        let alarms = self.read_status().await?.alarms;
        self.expect(health::RULE, alarms.iter().any(|it| it.contains(text)), &format!("no {text:?} in {alarms:?}"))
    }

    fn expect(&self, rule: &'static str, holds: bool, otherwise: &str) -> Option<()> {
        if !holds {
            self.sim.checker.fail(rule, otherwise);
        }
        holds.then_some(())
    }

    async fn wait(&self, span: Duration) -> Option<()> {
        self.sim.run_for(span).await.then_some(())
    }

    /// Waits for a leader. Skips a paused replica, which still considers itself the leader.
    async fn find_leader(&self) -> Option<Arc<Node>> {
        let leads = |node: &Arc<Node>| node.leads() && node.host().is_some_and(|host| !host.is_paused());
        let find = async || self.sim.nodes().into_iter().find(leads).ok_or_else(|| "nobody leads".to_owned());
        self.sim.within(majority::RULE, health::BOUND, find).await
    }

    async fn read_status(&self) -> Option<Status> {
        let (host, replica) = self.find_leader().await?.replica()?;
        status(&host, &replica).await.ok()
    }
}

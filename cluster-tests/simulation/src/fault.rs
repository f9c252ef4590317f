//! [`FaultInjector`] decides what breaks in a world, when, and for how long. A *world* is one simulated run of a
//! control plane, in which everything is drawn from a random seed.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use quilt_proto::ReplicaId;
use quilt_raft_simulated::model::{LinkLimits, sleep};
use quilt_test_support::Rng;

use crate::disk::{CrashKind, SyncModel};
use crate::lasting::{self, Lasting};
use crate::majority;
use crate::node::{Node, run_on};
use crate::operator::{NODES_MAX, join};
use crate::plan::Plan;
use crate::world::Simulation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A process or a machine ends, for a short or a long time.
    Crash,
    /// All processes or machines end.
    CrashAll,
    /// Some links to and from one replica are cut, each in one direction.
    Cut,
    /// The network is partitioned in two.
    Partition,
    /// A leader receives nothing and soon sends nothing either, for long enough that another replica can be elected.
    /// Then the peers' delayed messages arrive one peer after the other.
    IsolateLeader,
    /// Some connections to or from one replica cannot be opened. Open connections keep working.
    Firewall,
    /// A replica gets another address: no peer can dial it, but it can dial its peers. In half of all cases all
    /// replicas lose power, and it comes back first, with the new address.
    ChangeAddress,
    /// A replica with a full or a slow disk joins, and is removed again.
    UnfitJoiner,
    /// A host is paused.
    Pause,
    /// All hosts have many more runnable threads than CPUs.
    Starve,
    SlowDisk,
    /// A replica loses power while its state is ahead of its own log, since the log was slow and the state was flushed.
    StateAheadOfLog,
    FailSync,
    /// Delays, lost messages and resets everywhere.
    BadNetwork,
    /// The next replica that votes loses power right after it.
    CrashVoter,
    ClockJump,
    /// A process restarts quickly.
    Restart,
    /// The links of one replica get a delay of 20 to 100 ms, which quiltd must tolerate, and keep it.
    SlowLinks,
    /// A fault that never heals. It is never drawn at random: a world with such a fault has no other.
    Lasting(Lasting),
}

impl Fault {
    /// Maps a random number below 100 to a fault.
    const fn from_percentile(drawn: u64) -> Self {
        match drawn {
            0..16 => Self::Crash,
            16..19 => Self::Firewall,
            19..21 => Self::ChangeAddress,
            21 => Self::UnfitJoiner,
            22..27 => Self::CrashAll,
            27..40 => Self::Cut,
            40..46 => Self::Partition,
            46..50 => Self::IsolateLeader,
            50..57 => Self::Pause,
            57..60 => Self::Starve,
            60..69 => Self::SlowDisk,
            69..72 => Self::StateAheadOfLog,
            72..77 => Self::FailSync,
            77..83 => Self::BadNetwork,
            83..85 => Self::SlowLinks,
            85..88 => Self::CrashVoter,
            88..93 => Self::ClockJump,
            _ => Self::Restart,
        }
    }
}

pub(crate) struct FaultInjector {
    pub(crate) sim: Arc<Simulation>,
    pub(crate) rng: Rng,
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl FaultInjector {
    pub(crate) async fn run(mut self) {
        while self.sim.injects_faults() {
            let pause = Plan::around(&mut self.rng, self.sim.plan.fault_every_ms);
            sleep(pause).await;
            if self.sim.injects_faults() {
                self.inject().await;
            }
        }
    }

    fn pick_node(&mut self) -> Option<Arc<Node>> {
        let nodes = self.sim.nodes();
        self.rng.pick(&nodes).cloned()
    }

    /// Draws how long a fault lasts. In worlds that run for long, one fault in four may last several times as long.
    fn draw_duration_ms(&mut self, least_ms: u64, most_ms: u64) -> u64 {
        let times = self.sim.plan.pace.long_fault();
        let most_ms = if times > 1 && self.rng.percent(25) { most_ms * times } else { most_ms };
        self.rng.between(least_ms, most_ms)
    }

    /// Picks the leader in half of all cases, and otherwise any replica.
    fn victim(&mut self) -> Option<Arc<Node>> {
        if self.rng.percent(50)
            && let Some(leader) = self.sim.leader()
        {
            return Some(leader);
        }
        self.pick_node()
    }

    async fn inject(&mut self) {
        let Some(victim) = self.victim() else { return };
        self.sim.checker.count(|tally| tally.faults += 1);
        let kind = if self.rng.percent(60) { CrashKind::Power } else { CrashKind::Process };
        let drawn = Fault::from_percentile(self.rng.below(100));

        match self.sim.only.unwrap_or(drawn) {
            Fault::Crash => {
                victim.crash(kind, &self.sim);
                let down = if self.rng.percent(20) {
                    self.draw_duration_ms(5_000, 40_000)
                } else {
                    self.rng.between(20, 3_000)
                };
                self.restart_later(victim, down);
            }
            Fault::CrashAll => {
                let apart = self.rng.between(0, 30);
                for node in self.sim.nodes() {
                    sleep(ms(self.rng.between(0, apart))).await;
                    node.crash(kind, &self.sim);
                }
                for node in self.sim.nodes() {
                    let down = self.rng.between(50, 2_000);
                    self.restart_later(node, down);
                }
            }
            Fault::Cut => self.cut(&victim),
            Fault::Partition => self.partition(),
            Fault::IsolateLeader => self.isolate_leader().await,
            Fault::Firewall => self.firewall(&victim).await,
            Fault::ChangeAddress => self.change_address(victim).await,
            Fault::UnfitJoiner => self.unfit_joiner().await,
            Fault::Pause => self.pause(&victim),
            Fault::Starve => self.starve(),
            Fault::SlowDisk => self.slow_disk(&victim),
            Fault::StateAheadOfLog => self.state_ahead_of_log(&victim).await,
            Fault::FailSync => {
                let sync_model = SyncModel { sync_us: self.sim.plan.sync_us, fail_next: true };
                self.sim.checker.note(&format!("fail a sync of {}", victim.id));
                victim.disk.set_sync_model(sync_model);
            }
            Fault::BadNetwork => self.bad_network(),
            Fault::SlowLinks => {
                let limits = LinkLimits { delay: ms(self.rng.between(20, 100)), ..LinkLimits::default() };
                lasting::limit_links(&self.sim, &victim, limits);
            }
            Fault::Lasting(_) => unreachable!("such a world has no injector"),
            Fault::CrashVoter => self.crash_voter(&victim),
            Fault::ClockJump => {
                if let Some(host) = victim.host() {
                    let day = 86_400_000;
                    let offset = i64::try_from(self.rng.between(0, 2 * day)).unwrap_or(0) - day as i64;
                    self.sim.checker.note(&format!("wall clock of {} by {offset} ms", victim.id));
                    host.set_wall_offset_ms(offset);
                }
            }
            Fault::Restart => {
                // The restart is so quick that peers hardly notice.
                victim.crash(CrashKind::Process, &self.sim);
                let down = self.rng.between(1, 50);
                self.restart_later(victim, down);
            }
        }
    }

    /// Crashes `victim`. The next replica that votes for another one then loses power right after its vote, and is back
    /// before the election is over.
    fn crash_voter(&mut self, victim: &Arc<Node>) {
        self.sim.checker.note(&format!("crash {}, and the next voter", victim.id));
        let mut votes = self.sim.checker.votes();
        let after_us = self.rng.between(0, 3_000);
        let down_ms = self.rng.between(1, 30);

        let sim = Arc::clone(&self.sim);
        drop(self.sim.spawn(async move {
            let voted = {
                let voted = std::pin::pin!(votes.changed());
                let late = std::pin::pin!(sleep(ms(30_000)));
                matches!(select(voted, late).await, Either::Left((Ok(()), _)))
            };
            if !voted {
                return;
            }

            let voter = votes.borrow().1;
            sleep(Duration::from_micros(after_us)).await;
            let Some(node) = sim.nodes().into_iter().find(|node| node.id == voter) else { return };
            if sim.injects_faults() {
                node.crash(CrashKind::Power, &sim);
                sleep(ms(down_ms)).await;
                node.start(&sim);
            }
        }));

        victim.crash(CrashKind::Process, &self.sim);
        let down = self.rng.between(20, 2_000);
        self.restart_later(Arc::clone(victim), down);
    }

    fn restart_later(&mut self, node: Arc<Node>, down_ms: u64) {
        let sim = Arc::clone(&self.sim);
        drop(self.sim.spawn(async move {
            sleep(ms(down_ms)).await;
            node.start(&sim);
        }));
    }

    fn run_later(&mut self, after_ms: u64, what: impl FnOnce(&Simulation) + Send + 'static) {
        let sim = Arc::clone(&self.sim);
        drop(self.sim.spawn(async move {
            sleep(ms(after_ms)).await;
            what(&sim);
        }));
    }

    fn cut(&mut self, victim: &Node) {
        let mut cut = Vec::new();
        for other in self.sim.nodes().iter().filter(|other| other.id != victim.id) {
            if self.rng.percent(70) {
                cut.push((victim.id, other.id));
            }
            if self.rng.percent(70) {
                cut.push((other.id, victim.id));
            }
        }
        self.cut_all(cut);
    }

    fn partition(&mut self) {
        let mut one = Vec::new();
        let mut other = Vec::new();
        for node in self.sim.nodes() {
            if self.rng.percent(50) { one.push(node.id) } else { other.push(node.id) }
        }

        let both = one.iter().flat_map(|here| other.iter().flat_map(|there| [(*here, *there), (*there, *here)]));
        let cut = both.collect();
        self.cut_all(cut);
    }

    async fn firewall(&mut self, victim: &Node) {
        let (inbound, outbound) = *self.rng.one(&[(100, 0), (0, 100), (70, 70)]);
        let mut blocked = Vec::new();
        for other in self.sim.nodes().iter().filter(|other| other.id != victim.id) {
            if self.rng.percent(inbound) {
                blocked.push((other.id, victim.id));
            }
            if self.rng.percent(outbound) {
                blocked.push((victim.id, other.id));
            }
        }
        self.block_all(blocked).await;
    }

    async fn change_address(&mut self, victim: Arc<Node>) {
        let others: Vec<_> = self.sim.nodes().into_iter().filter(|other| other.id != victim.id).collect();
        let blocked = others.iter().map(|other| (other.id, victim.id)).collect();

        if self.rng.percent(50) {
            self.sim.nodes().iter().for_each(|node| node.crash(CrashKind::Power, &self.sim));
            self.restart_later(victim, 100);
            for other in others {
                let down = self.rng.between(100, 2_000);
                self.restart_later(other, down);
            }
        } else if let Some(host) = victim.host() {
            self.sim.net.reset(&host);
        }
        self.block_all(blocked).await;
    }

    /// Blocks new connections until a majority of the replicas has shown that it serves requests. The connections stay
    /// blocked for a while after that, during the next faults.
    async fn block_all(&mut self, blocked: Vec<(u64, u64)>) {
        self.sim.checker.note(&format!("block {blocked:?}"));
        blocked.iter().for_each(|(from, to)| self.sim.net.block(*from, *to));

        sleep(ms(self.rng.between(0, 4_000))).await;
        majority::check(&self.sim).await;

        let lasts = self.draw_duration_ms(100, 10_000);
        self.run_later(lasts, move |sim| {
            sim.checker.note(&format!("unblock {blocked:?}"));
            blocked.into_iter().for_each(|(from, to)| sim.net.unblock(from, to));
        });
    }

    async fn unfit_joiner(&mut self) {
        let leader = self.sim.leader().and_then(|node| node.replica());
        let Some((host, replica)) = leader else { return };
        if self.sim.all_nodes().len() >= NODES_MAX {
            return;
        }

        let node = self.sim.add_node();
        let is_full = self.rng.percent(60);
        if is_full {
            node.disk.set_full(true);
        } else {
            node.disk.set_sync_model(SyncModel { sync_us: (500_000, 3_000_000), fail_next: false });
        }

        node.start(&self.sim);
        let joined = run_on(&host, join(replica.clone(), Arc::clone(&node))).await;
        self.sim.checker.note(&format!("join {}, full: {is_full}: {joined:?}", node.id));
        // Such a voter would step aside, so the others would serve, and only miss it at the next failure.
        if is_full && joined == Some(Ok(())) && self.sim.injects_faults() {
            self.sim.checker.fail("a replica with a full disk gets no vote", format!("replica {} votes", node.id));
        }

        sleep(ms(2_000)).await;
        majority::check(&self.sim).await;

        let id = ReplicaId(node.id);
        let removed = run_on(&host, async move { replica.admin().remove(id).await }).await;
        if removed == Some(Ok(())) {
            node.crash(CrashKind::Process, &self.sim);
            self.sim.retire(node.id);
        }

        node.disk.set_full(false);
        node.disk.set_sync_model(SyncModel { sync_us: self.sim.plan.sync_us, fail_next: false });
    }

    /// Isolates a leader, at first only for incoming messages, and then fully for 1 to 3 s, in which another replica
    /// can be elected. Then the old leader receives what its peers had sent, from one peer after the other, and from
    /// the new leader last.
    async fn isolate_leader(&mut self) {
        let Some(leader) = self.sim.leader() else { return };
        let id = leader.id;
        let mut peers: Vec<_> = self.sim.nodes().iter().map(|node| node.id).filter(|peer| *peer != id).collect();

        self.sim.checker.note(&format!("isolate leader {id}"));
        for peer in &peers {
            self.sim.net.cut(*peer, id);
        }
        sleep(ms(self.rng.between(5, 300))).await;
        for peer in &peers {
            self.sim.net.cut(id, *peer);
        }

        // The isolation is shorter than the timeout after which a connection is given up.
        let lasts = self.rng.between(1_000, 3_000);
        let apart = self.rng.between(1, 100);
        let first = usize::try_from(self.rng.below(1 + peers.len() as u64)).unwrap_or(0);

        let sim = Arc::clone(&self.sim);
        drop(self.sim.spawn(async move {
            sleep(ms(lasts)).await;
            let leads = sim.nodes().into_iter().find(|node| node.id != id && node.leads()).map(|node| node.id);
            let middle = first.min(peers.len());
            peers.rotate_left(middle);
            peers.sort_by_key(|peer| Some(*peer) == leads);

            sim.checker.note(&format!("{id} receives from {peers:?}"));
            for peer in &peers {
                sim.net.heal(*peer, id);
                sleep(ms(apart)).await;
            }
            for peer in &peers {
                sim.net.heal(id, *peer);
            }
        }));
    }

    /// Lets a replica apply entries that only other replicas have synced, so that its state is ahead of its own log,
    /// and cuts the power.
    async fn state_ahead_of_log(&mut self, victim: &Arc<Node>) {
        let sync_us = self.rng.between(100_000, 1_000_000);
        self.sim.checker.note(&format!("slow log of {}: {sync_us} us", victim.id));
        victim.disk.set_sync_model(SyncModel { sync_us: (sync_us, sync_us), fail_next: false });

        sleep(ms(self.rng.between(20, 900))).await;
        victim.disk.flush_state();
        victim.crash(CrashKind::Power, &self.sim);
        victim.disk.set_sync_model(SyncModel { sync_us: self.sim.plan.sync_us, fail_next: false });
        let down = self.rng.between(20, 3_000);
        self.restart_later(Arc::clone(victim), down);
    }

    fn cut_all(&mut self, cut: Vec<(u64, u64)>) {
        self.sim.checker.note(&format!("cut {cut:?}"));
        for (from, to) in &cut {
            self.sim.net.cut(*from, *to);
        }

        let lasts = self.draw_duration_ms(100, 10_000);
        self.run_later(lasts, move |sim| {
            sim.checker.note(&format!("heal {cut:?}"));
            for (from, to) in cut {
                sim.net.heal(from, to);
            }
        });
    }

    fn pause(&mut self, victim: &Node) {
        let Some(host) = victim.host() else { return };
        self.sim.checker.note(&format!("pause {}", victim.id));
        host.pause();
        self.sim.net.looked_at();

        let lasts = self.draw_duration_ms(50, 6_000);
        let id = victim.id;
        self.run_later(lasts, move |sim| {
            sim.checker.note(&format!("resume {id}"));
            host.resume();
            sim.net.looked_at();
        });
    }

    fn starve(&mut self) {
        let most = ms(self.rng.between(20, 600));
        self.sim.checker.note(&format!("starve all by up to {most:?}"));
        let hosts: Vec<_> = self.sim.nodes().iter().filter_map(|node| node.host()).collect();
        hosts.iter().for_each(|host| host.starve(most));

        let lasts = self.draw_duration_ms(1_000, 20_000);
        self.run_later(lasts, move |_| hosts.iter().for_each(|host| host.starve(Duration::ZERO)));
    }

    fn slow_disk(&mut self, victim: &Arc<Node>) {
        let least = self.rng.between(10_000, 300_000);
        let sync_us = (least, least * self.rng.between(1, 8));
        self.sim.checker.note(&format!("slow disk of {}: {sync_us:?} us", victim.id));
        victim.disk.set_sync_model(SyncModel { sync_us, fail_next: false });

        let victim = Arc::clone(victim);
        let lasts = self.draw_duration_ms(500, 10_000);
        self.run_later(lasts, move |sim| {
            if sim.injects_faults() {
                victim.disk.set_sync_model(SyncModel { sync_us: sim.plan.sync_us, fail_next: false });
            }
        });
    }

    fn bad_network(&mut self) {
        let mut weather = self.sim.plan.weather;
        weather.spikes_ppm = self.rng.between(5_000, 100_000);
        weather.spike_us = (50_000, 800_000);
        weather.losses_ppm = self.rng.between(0, 50_000);
        weather.resets_ppm = self.rng.between(0, 5_000);

        self.sim.checker.note(&format!("bad network {weather:?}"));
        self.sim.net.set_weather(weather);

        let lasts = self.draw_duration_ms(500, 8_000);
        self.run_later(lasts, |sim| {
            // Restore the usual delays and losses, unless the simulation has ended all faults and the network must stay
            // free of them.
            if sim.injects_faults() {
                sim.net.set_weather(sim.plan.weather);
            }
        });
    }
}

/// Restarts replicas whose disk has failed, as an operator would.
pub(crate) async fn supervise(sim: Arc<Simulation>) {
    while sim.is_watching() {
        sleep(ms(250)).await;
        for node in sim.nodes() {
            if node.has_failed() {
                node.crash(CrashKind::Process, &sim);
                sleep(ms(100)).await;
                node.start(&sim);
            }
        }
    }
}

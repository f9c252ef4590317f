//! Runs one *world*, which is the simulation of one seed: it starts a control plane, injects faults under load, removes
//! all faults, and checks that the control plane works again.
//!
//! A world's *pace* (busy, usual or quiet) says how often requests and faults occur. Its *trace* lists everything that
//! happened. A *violation* is a broken invariant or a failed check.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quilt_proto::{Op, ReplicaId, Txn};
use quilt_raft_simulated::model::{Host, Net, Weather, World, now_ns, sleep};
use quilt_raft_simulated::{Consistency, Replica, Status};
use quilt_test_support::Rng;

use crate::campaign::Verdict;
use crate::checker::Checker;
use crate::client::{Client, ClientKind, ReadResult, key, read_keys};
use crate::disk::SyncModel;
use crate::fault::{Fault, FaultInjector, supervise};
use crate::lasting::Lasting;
use crate::node::{Node, run_on};
use crate::observation::Observation;
use crate::operator::Operator;
use crate::pace::Pace;
use crate::plan::Plan;
use crate::watcher::Watcher;

/// The cluster of all keys.
pub(crate) const CLUSTER: &str = "sim";
/// After all faults are removed, the control plane must work and its replicas must agree within this time.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);
/// How often to check for a violation.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How often a pausing client checks whether the load has ended.
const THINK_STEP: Duration = Duration::from_secs(5);
/// After the load has ended, every client must have its answer within this.
const ANSWERED_WITHIN: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Options {
    /// Virtual seconds under faults at `Pace::Busy`. At a slower pace the world runs for a multiple of this.
    pub seconds: u64,
    /// Overrides the seed's own pace.
    pub pace: Option<Pace>,
    /// Injects only this fault.
    pub only: Option<Fault>,
    /// Where the trace is written.
    pub trace: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Self {
        Self { seconds: 60, pace: None, only: None, trace: None }
    }
}

/// The shared state of one world.
pub(crate) struct Simulation {
    pub(crate) plan: Plan,
    pub(crate) rng: Rng,
    pub(crate) checker: Arc<Checker>,
    pub(crate) net: Arc<Net>,
    pub(crate) only: Option<Fault>,
    nodes: Mutex<BTreeMap<u64, Arc<Node>>>,
    /// The ids of the machines that were removed from the control plane.
    retired: Mutex<BTreeSet<u64>>,
    /// The host of the tasks that belong to no machine.
    harness: Host,
    /// The source of unique numbers.
    numbers: AtomicU64,
    /// Whether faults are still injected.
    faults: AtomicBool,
    /// Whether clients still send requests.
    load: AtomicBool,
    /// Whether watchers still run.
    watching: AtomicBool,
}

impl Simulation {
    pub(crate) fn new(seed: u64, plan: Plan, only: Option<Fault>, checker: Arc<Checker>) -> Arc<Self> {
        let rng = Rng::new(seed).child(3);
        let net = Net::new(rng.child(1), plan.weather);
        Arc::new(Self {
            plan,
            rng,
            checker,
            net,
            only,
            nodes: Mutex::default(),
            retired: Mutex::default(),
            harness: Host::new(0),
            numbers: AtomicU64::new(1),
            faults: AtomicBool::new(true),
            load: AtomicBool::new(true),
            watching: AtomicBool::new(true),
        })
    }

    pub(crate) fn injects_faults(&self) -> bool {
        self.faults.load(Ordering::Relaxed)
    }

    pub(crate) fn has_load(&self) -> bool {
        self.load.load(Ordering::Relaxed)
    }

    pub(crate) fn is_watching(&self) -> bool {
        self.watching.load(Ordering::Relaxed)
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Starts a task that belongs to no machine.
    pub(crate) fn spawn<F>(&self, task: F) -> impl Future<Output = Option<F::Output>> + Send + use<F>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let handle = self.harness.spawn(task);
        async move { handle.await.ok() }
    }

    /// All machines except the removed ones.
    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        let retired = self.retired.lock();
        self.nodes.lock().values().filter(|node| !retired.contains(&node.id)).cloned().collect()
    }

    /// All machines, including the removed ones.
    pub(crate) fn all_nodes(&self) -> Vec<Arc<Node>> {
        self.nodes.lock().values().cloned().collect()
    }

    pub(crate) fn add_node(&self) -> Arc<Node> {
        let id = self.nodes.lock().len() as u64 + 1;
        let node = Node::new(id, self);
        self.nodes.lock().insert(id, Arc::clone(&node));
        node
    }

    pub(crate) fn retire(&self, id: u64) {
        self.retired.lock().insert(id);
    }

    /// The machine that considers itself the leader.
    pub(crate) fn leader(&self) -> Option<Arc<Node>> {
        self.nodes().into_iter().find(|node| node.leads())
    }

    pub(crate) fn end(&self) {
        for host in self.all_nodes().iter().filter_map(|node| node.host()) {
            host.kill();
        }
        self.harness.kill();
    }

    /// Lets a client pause for `span`, but ends soon after the load has ended.
    pub(crate) async fn think(&self, span: Duration) {
        let mut left = span;
        while self.has_load() && !left.is_zero() {
            let step = left.min(THINK_STEP);
            sleep(step).await;
            left -= step;
        }
    }

    /// Waits until the time is over or there is a violation. Returns whether there is no violation.
    pub(crate) async fn run_for(&self, span: Duration) -> bool {
        let end = now_ns() + u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        while now_ns() < end {
            sleep(CHECK_EVERY).await;
            if !self.is_fine() {
                return false;
            }
        }
        true
    }

    fn is_fine(&self) -> bool {
        for panic in World::panics() {
            self.checker.fail("nothing panics", panic);
        }
        self.checker.is_clean()
    }

    /// Polls until `look` succeeds. If that takes longer than `span`, records a violation of `rule`. Returns `None`
    /// after any violation.
    pub(crate) async fn within<T>(
        &self,
        rule: &'static str,
        span: Duration,
        mut look: impl AsyncFnMut() -> Result<T, String>,
    ) -> Option<T> {
        let end = now_ns() + u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        loop {
            if !self.is_fine() {
                return None;
            }
            match look().await {
                Ok(found) => return Some(found),
                Err(why) if now_ns() >= end => {
                    self.checker.fail(rule, why);
                    return None;
                }
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Runs all phases of the world. Returns `None` if a violation ends it early.
    async fn run(self: &Arc<Self>, seconds: u64) -> Option<()> {
        self.start_cluster().await?;

        let mut clients = Vec::new();
        for number in 0..self.plan.clients {
            let sim = Arc::clone(self);
            let rng = self.rng.child(1_000 + number);
            clients.push(Box::pin(self.spawn(Client { sim, number, rng, made: 0, kind: ClientKind::Keys }.run())));
        }
        for number in self.plan.clients..self.plan.clients + self.plan.claimants {
            let sim = Arc::clone(self);
            let rng = self.rng.child(1_000 + number);
            clients.push(Box::pin(self.spawn(Client { sim, number, rng, made: 0, kind: ClientKind::Claims }.run())));
        }
        for number in 0..self.plan.watchers {
            let sim = Arc::clone(self);
            let rng = self.rng.child(2_000 + number);
            drop(self.spawn(Watcher { sim, rng }.run()));
        }

        drop(self.spawn(supervise(Arc::clone(self))));
        if let Some(Fault::Lasting(fault)) = self.only {
            let has_finished = fault.run(self).await.is_some();
            if !has_finished && self.is_fine() {
                self.checker.fail("a lasting fault is judged", "a replica that it needs does not run");
            }
            return Some(());
        }

        drop(self.spawn(crate::health::watch(Arc::clone(self))));
        drop(self.spawn(FaultInjector { sim: Arc::clone(self), rng: self.rng.child(3_000) }.run()));
        drop(self.spawn(crate::majority::watch(Arc::clone(self))));
        drop(self.spawn(Operator { sim: Arc::clone(self), rng: self.rng.child(3_001) }.run()));
        if !self.run_for(Duration::from_secs(seconds * self.plan.pace.stretch())).await {
            return None;
        }

        self.checker.note("heal everything");
        self.faults.store(false, Ordering::Relaxed);
        // Wait for the restarts, the pauses of hosts and the cuts of links that are under way to end.
        if !self.run_for(Duration::from_secs(12)).await {
            return None;
        }

        self.heal();
        // The healed control plane runs first under load, then without.
        if !self.run_for(Duration::from_secs(5)).await {
            return None;
        }

        self.load.store(false, Ordering::Relaxed);
        let mut answered = Box::pin(futures::future::join_all(clients));
        let waited = async {
            let mut left = ANSWERED_WITHIN;
            loop {
                let step = Duration::from_millis(500);
                let done = &mut answered;
                let late = Box::pin(sleep(step));
                match futures::future::select(done, late).await {
                    futures::future::Either::Left(_) => return true,
                    futures::future::Either::Right(_) if left.is_zero() || !self.is_fine() => return false,
                    futures::future::Either::Right(_) => left = left.saturating_sub(step),
                }
            }
        };

        if !waited.await {
            self.checker.fail("every request is answered", "a client still waits");
            return None;
        }

        self.check_recovery().await?;
        self.watching.store(false, Ordering::Relaxed);
        self.checker.close();
        self.is_fine().then_some(())
    }

    pub(crate) async fn start_cluster(self: &Arc<Self>) -> Option<()> {
        for _ in 0..self.plan.replicas {
            self.add_node().start(self);
        }

        let nodes = self.nodes();
        let members: BTreeMap<_, _> = nodes.iter().map(|node| (ReplicaId(node.id), node.address.clone())).collect();
        let first = Arc::clone(nodes.first()?);
        let found = async || first.replica().ok_or_else(|| "replica 1 does not open".to_owned());
        let (host, replica) = self.within("a control plane is founded", RECOVERS_WITHIN, found).await?;
        let founded = run_on(&host, async move { replica.admin().initialize(members).await }).await;
        if !matches!(founded, Some(Ok(()))) {
            self.checker.fail("a control plane is founded", format!("{founded:?}"));
            return None;
        }

        let ready = async || {
            let waiting =
                nodes.iter().find(|node| !node.replica().is_some_and(|(_, replica)| *replica.ready().borrow()));
            waiting.map_or(Ok(()), |node| Err(format!("replica {} is not ready", node.id)))
        };
        self.within("a control plane is founded", RECOVERS_WITHIN, ready).await
    }

    /// Removes all faults, and starts all machines that are down.
    fn heal(self: &Arc<Self>) {
        self.net.heal_all();
        self.net.set_weather(Weather::calm());
        for node in self.nodes() {
            node.disk.set_full(false);
            node.disk.set_sync_model(SyncModel { sync_us: (50, 500), fail_next: false });
            if let Some(host) = node.host() {
                host.resume();
                host.starve(Duration::ZERO);
            }
            node.start(self);
        }
        self.net.looked_at();
    }

    /// Returns all members with their status, provided that there is one leader that all of them follow.
    async fn members(&self) -> Result<Vec<(Host, Replica, Status)>, String> {
        let (leader_host, leader) = self.leader().and_then(|node| node.replica()).ok_or("nobody leads")?;
        let leader_status = status(&leader_host, &leader).await?;
        if leader_status.membership_changing {
            return Err("the membership is still changing".into());
        }

        let mut members = Vec::new();
        for member in &leader_status.members {
            let node = self.all_nodes().into_iter().find(|node| node.id == member.id.0);
            let (host, replica) =
                node.and_then(|node| node.replica()).ok_or_else(|| format!("replica {} is not up", member.id))?;
            let member_status = status(&host, &replica).await?;
            if member_status.leader != Some(leader.id()) {
                return Err(format!("replica {} follows {:?}, not {}", member.id, member_status.leader, leader.id()));
            }
            members.push((host, replica, member_status));
        }
        Ok(members)
    }

    /// Checks that the control plane works again: there is one leader, all replicas take writes, and all states are
    /// equal.
    async fn check_recovery(self: &Arc<Self>) -> Option<()> {
        let members =
            self.within("one leads after everything is healed", RECOVERS_WITHIN, async || self.members().await).await?;

        for (host, replica, _) in members {
            let id = replica.id();
            let writing = run_on(&host, async move {
                let key = quilt_proto::Key::new(CLUSTER, "", "things", "last", "word").expect("a valid key");
                replica.propose(Txn::new(vec![], vec![Op::delete(&key)]), Duration::from_secs(10)).await
            });
            let written = writing.await;
            if !matches!(written, Some(Ok(_))) {
                self.checker.fail("writes are taken after everything is healed", format!("replica {id}: {written:?}"));
                return None;
            }
        }

        let same = async || {
            let members = self.members().await?;
            let marks: Vec<_> = members
                .iter()
                .map(|(_, _, status)| (status.applied_index, status.revision, status.state_hash.clone()))
                .collect();
            if marks.windows(2).all(|pair| pair[0] == pair[1]) { Ok(members) } else { Err(format!("{marks:?}")) }
        };
        let members = self.within("all replicas agree after everything is healed", RECOVERS_WITHIN, same).await?;

        for (host, replica, _) in members {
            let keys = (0..self.plan.keys).map(key).collect();
            let read = self.next_number();
            self.checker.observe(&Observation::ReadBegan { read });
            let seen = read_keys(&host, &replica, Consistency::Linearizable, keys).await;
            let Some(ReadResult { revision, found, written }) = seen else {
                self.checker.fail("reads are answered after everything is healed", format!("replica {}", replica.id()));
                return None;
            };
            let replica = replica.id().0;
            self.checker.observe(&Observation::ReadEnded {
                read: Some(read),
                replica,
                revision,
                found: &found,
                written: &written,
            });
        }

        self.is_fine().then_some(())
    }
}

/// Reads the status of a replica on its own host, and so by that host's clock.
pub(crate) async fn status(host: &Host, replica: &Replica) -> Result<Status, String> {
    let asked = replica.clone();
    let answer = run_on(host, async move { asked.status() }).await;
    answer.ok_or_else(|| format!("replica {} is not there", replica.id()))
}

/// Simulates the world of one seed.
#[must_use]
pub fn simulate(seed: u64, options: &Options) -> Verdict {
    let dump = options.trace.as_ref().and_then(|path| std::fs::File::create(path).ok());
    let checker = Arc::new(Checker::new(dump));
    let mut world = World::new(seed);

    let plan = match options.only {
        Some(Fault::Lasting(_)) => Lasting::plan(seed),
        _ => Plan::for_seed(seed, options.pace),
    };
    let sim = Simulation::new(seed, plan, options.only, Arc::clone(&checker));
    checker.note(&format!("{:?}", sim.plan));

    let simulated_ns = world.run(async {
        sim.run(options.seconds).await;
        now_ns()
    });
    sim.end();

    let (trace_hash, lines) = checker.trace();
    Verdict {
        seed,
        pace: sim.plan.pace,
        violation: checker.violation(),
        trace_hash,
        lines,
        simulated: Duration::from_nanos(simulated_ns),
        tally: checker.tally(),
    }
}

//! Tests of the tasks of clusters on a single replica, with runners that report what happens to them.
//!
//! A *runner* is the controllers or the scheduler of one cluster, and its *index* is its in-memory view of that
//! cluster. The runner of an idle cluster is dropped. After an election, each cluster is loaded once to see whether
//! work is left; this is its *check*.

use futures::FutureExt;
use futures::future::select;
use quilt_proto::{Op, ReplicaId, Txn};

use super::*;
use crate::base::host::yield_now;
use crate::replica::shares::runner_pools::CONTROLLER_THREADS;

const DEADLINE: Duration = Duration::from_secs(30);
const LEADER: LeaderId = LeaderId { term: 1, replica: ReplicaId(1) };

/// A runner that reports its life to the test. Its index is the number of ConfigMaps. A Secret stands for an object
/// that needs work at a later time.
struct Echo {
    cluster: String,
    inbox: RunnerInbox<&'static str>,
    log: mpsc::UnboundedSender<String>,
    unchanged: Arc<Notify>,
    records: usize,
    is_timed: bool,
}

impl Echo {
    fn say(&self, what: &str) {
        if self.cluster == "c" {
            let _ = self.log.send(format!("{what} {}", self.records));
        }
    }
}

impl ClusterRunner for Echo {
    type Message = &'static str;

    const TIMED_RESOURCES: &[(&str, &str)] = &[("", "secrets")];

    fn list_prefixes(cluster: &str) -> Result<Vec<KeyPrefix>, KeyError> {
        Ok(vec![KeyPrefix::cluster(cluster)?])
    }

    fn is_woken_by(key: &Key) -> bool {
        key.parts().resource != "events"
    }

    fn add_record(&mut self, key: &Key, _: &Record) {
        self.records += usize::from(key.parts().resource == "configmaps");
        self.is_timed |= key.parts().resource == "secrets";
    }

    fn follow(&mut self, batch: &Batch) {
        for event in &batch.events {
            if event.record.is_some() {
                self.add_record(&event.key, &Record::default());
            } else {
                self.say("sees a deletion with");
            }
        }
    }

    fn has_timed_objects(&self) -> bool {
        if self.cluster == "c" {
            self.unchanged.notify_one();
        }
        self.is_timed
    }

    async fn lead(&mut self, _: LeaderId, changes: &mut Changes) -> Result<(), RunnerError> {
        self.say("leads with");
        while !changes.is_idle() || self.is_timed {
            let message = self.inbox.messages.recv();
            let request = self.inbox.run_requests.recv();
            let next =
                TypeConfig::select4(pin!(message), pin!(request), pin!(changes.next()), pin!(pending::<()>())).await;
            match next {
                Select4::First(_) => return Err(RunnerError::OutcomeUnknown),
                Select4::Second(request) => drop(request.expect("the cluster exists").send(())),
                Select4::Third(batch) => self.follow(&batch?),
                Select4::Fourth(()) => {}
            }
        }
        Ok(())
    }

    fn stand_down(&mut self) -> Result<(), RunnerError> {
        self.say("stands down with");
        Ok(())
    }

    fn inbox(&mut self) -> &mut RunnerInbox<&'static str> {
        &mut self.inbox
    }

    fn into_inbox(self) -> RunnerInbox<&'static str> {
        self.say("dropped with");
        self.inbox
    }
}

/// The runners of a replica with the cluster `c`.
struct Scene {
    replica: Replica,
    runners: Arc<ClusterRunners<&'static str>>,
    log: mpsc::UnboundedReceiver<String>,
    /// Notified when a follower has found that the cluster has no recent changes.
    unchanged: Arc<Notify>,
}

impl Scene {
    /// Starts the runners. The cluster has these records before its task starts.
    async fn start(records: Vec<Op>) -> Self {
        Self::start_with_check_after(records, Duration::ZERO).await
    }

    async fn start_with_check_after(records: Vec<Op>, check_after: Duration) -> Self {
        let replica = Replica::memory(ReplicaId(1)).await;
        let runners = ClusterRunners::new("echo", 8, ClusterMemory::unlimited());
        let runners = runners.with_delays(Duration::from_millis(20), check_after);
        let (sender, log) = mpsc::unbounded_channel();
        let unchanged = Arc::new(Notify::new());
        let scene =
            Self { replica: replica.clone(), runners: Arc::new(runners), log, unchanged: Arc::clone(&unchanged) };

        for op in records.into_iter().chain([Op::put(&Self::record(), "{}")]) {
            scene.write(op).await;
        }

        let runners = Arc::clone(&scene.runners);
        let stops = sender.clone();
        let new = move |cluster: &str, inbox| {
            let log = sender.clone();
            let unchanged = Arc::clone(&unchanged);
            let echo = Echo { cluster: cluster.to_owned(), inbox, log, unchanged, records: 0, is_timed: false };
            echo.say("made with");
            echo
        };
        let stopped = move |cluster: &str| drop(stops.send(format!("stopped {cluster}")));
        TypeConfig::spawn(async move { runners.keep_running(&replica, new, stopped).await });
        scene
    }

    fn record() -> Key {
        Key::new("", "quilt.sh", "clusters", "", "c").expect("valid")
    }

    /// Waits until the replica no longer counts as loading.
    async fn loaded(&self) {
        let loaded = async {
            while self.runners.memory.loading().is_loading() {
                yield_now().await;
            }
        };
        TypeConfig::timeout(DEADLINE, loaded).await.expect("the loading ends");
    }

    async fn write(&self, op: Op) {
        self.replica.propose(Txn::new(vec![], vec![op]), DEADLINE).await.expect("applied");
    }

    async fn expect(&mut self, lines: &[&str]) {
        for line in lines {
            let found = TypeConfig::timeout(DEADLINE, self.log.recv()).await.ok().flatten();
            assert_eq!(found.as_deref(), Some(*line), "of {lines:?}");
        }
    }

    /// Leads from now until the sender is dropped.
    fn lead(&self) -> oneshot::Sender<()> {
        let runners = Arc::clone(&self.runners);
        let (end, ended) = oneshot::channel();
        let mut leading = Box::pin(async move { drop(select(ended, pin!(runners.lead(LEADER))).await) });
        assert!(leading.as_mut().now_or_never().is_none());
        TypeConfig::spawn(leading);
        end
    }
}

fn put(resource: &str, name: &str, bytes: usize) -> Op {
    Op::put(&Key::new("c", "", resource, "n", name).expect("valid"), vec![b'x'; bytes])
}

/// A follower keeps its index current, and acts on the same index when it leads, also after an error.
#[tokio::test]
async fn the_index_outlives_leaderships() {
    let mut scene = Scene::start(vec![put("secrets", "timed", 1)]).await;
    scene.expect(&["made with 0"]).await;

    scene.write(put("configmaps", "a", 1)).await;
    let refused = scene.runners.run_now("c", DEADLINE).await.expect_err("a follower");
    assert_eq!(refused.to_string(), "cluster 'c' has no running echo on this replica");

    let leading = scene.lead();
    scene.expect(&["leads with 1"]).await;
    scene.runners.run_now("c", DEADLINE).await.expect("answered");

    scene.runners.messages("c").expect("running").send("fail").await.expect("received");
    scene.expect(&["leads with 1"]).await;

    drop(leading);
    scene.expect(&["stands down with 1"]).await;

    scene.write(put("configmaps", "b", 1)).await;
    let _leading = scene.lead();
    scene.expect(&["leads with 2"]).await;

    scene.write(Op::delete(&Scene::record())).await;
    scene.expect(&["stopped c"]).await;
    assert!(scene.runners.messages("c").is_err());
    assert!(scene.runners.messages("default").is_ok());
    scene.replica.shutdown().await;
}

/// An idle cluster has a runner only for a check, after a change that matters, and for a request.
#[tokio::test]
async fn an_idle_cluster_has_no_runner() {
    let mut scene = Scene::start(Vec::new()).await;
    scene.loaded().await;
    assert!(scene.log.is_empty(), "a follower does not load it at its start");

    scene.write(put("events", "ignored", 1)).await;
    scene.write(put("configmaps", "a", 1)).await;
    scene.expect(&["made with 0", "dropped with 1"]).await;

    let led = ["made with 0", "leads with 1", "dropped with 1"];
    let _leading = scene.lead();
    scene.expect(&led).await;

    scene.write(Op::put(&Scene::record(), r#"{"node_timeout_secs": 5}"#)).await;
    scene.expect(&led).await;

    scene.runners.run_now("c", DEADLINE).await.expect("answered");
    scene.expect(&led).await;

    // The change that wakes the runner reaches it as an event.
    scene.write(Op::delete(&Key::new("c", "", "configmaps", "n", "a").expect("valid"))).await;
    scene.expect(&["made with 0", "sees a deletion with 1", "leads with 1", "dropped with 1"]).await;
    scene.replica.shutdown().await;
}

/// The index of a large cluster stays in memory, since loading it takes long.
#[tokio::test]
async fn a_large_cluster_is_never_idle() {
    let mut scene = Scene::start(["a", "b", "c"].map(|name| put("configmaps", name, 1 << 20)).into()).await;
    scene.expect(&["made with 0"]).await;

    let _leading = scene.lead();
    scene.expect(&["leads with 3"]).await;

    for name in ["a", "b"] {
        scene.write(put("configmaps", name, 1)).await;
    }
    scene.expect(&["dropped with 5"]).await;
    scene.replica.shutdown().await;
}

/// A new leader leaves a cluster without changes alone until its check, unless it changes or a request needs its
/// runner.
#[tokio::test]
async fn an_election_does_not_wake_a_cluster_without_changes() {
    for (has_index, is_requested) in [(false, false), (false, true), (true, false), (true, true)] {
        let timed = has_index.then(|| put("secrets", "timed", 1));
        let mut scene = Scene::start_with_check_after(timed.into_iter().collect(), 100 * DEADLINE).await;
        scene.loaded().await;
        if has_index {
            scene.expect(&["made with 0"]).await;
            scene.unchanged.notified().await;
        }

        let _leading = scene.lead();
        yield_now().await;
        // Give the runner time with a write to another cluster. If the election had woken the runner, the linearizable
        // read with which it begins would finish during this write, and it would report that it leads.
        scene.write(Op::put(&Key::new("other", "", "events", "n", "a").expect("valid"), "{}")).await;
        assert!(scene.log.is_empty(), "has an index: {has_index}");

        if is_requested {
            scene.runners.run_now("c", DEADLINE).await.expect("answered");
        } else {
            scene.write(put("configmaps", "a", 1)).await;
        }
        if !has_index {
            scene.expect(&["made with 0"]).await;
        }
        scene.expect(&[if is_requested { "leads with 0" } else { "leads with 1" }]).await;
        scene.replica.shutdown().await;
    }
}

/// A cluster that has begun to act before the check of all clusters is not loaded again for that check.
#[tokio::test]
async fn a_leader_checks_a_cluster_once() {
    let large = ["a", "b", "c"].map(|name| put("configmaps", name, 1 << 20));
    let mut scene = Scene::start_with_check_after(large.into(), 100 * DEADLINE).await;
    let _leading = scene.lead();
    scene.expect(&["made with 0", "leads with 3"]).await;

    scene.runners.check_due.send_replace(());
    for name in ["a", "b"] {
        scene.write(put("configmaps", name, 1)).await;
    }
    scene.expect(&["dropped with 5"]).await;

    yield_now().await;
    assert!(scene.log.is_empty());
    scene.replica.shutdown().await;
}

/// A replica that leads before it has examined an idle cluster still checks that cluster.
#[tokio::test]
async fn a_leader_that_has_just_started_checks_idle_clusters() {
    let mut scene = Scene::start_with_check_after(Vec::new(), 100 * DEADLINE).await;
    let _leading = scene.lead();
    scene.expect(&["made with 0", "leads with 0", "dropped with 0"]).await;
    scene.replica.shutdown().await;
}

/// A replica is loading until a cluster that it has found at its start is loaded or gone. A change lets that cluster
/// pass the other preloads, and reaches its runner as an event.
#[tokio::test]
async fn a_replica_is_loading_until_it_has_its_indexes() {
    for is_deleted in [false, true] {
        let mut scene = Scene::start(vec![put("secrets", "timed", 1), put("configmaps", "a", 1)]).await;
        let steps = &scene.replica.runner_pools().preload_steps;
        let _other_preloads = steps.try_take(&Holder::tenant("c"), steps.spec().size.most()).expect("it is free");

        scene.expect(&["made with 0"]).await;
        scene.write(put("events", "ignored", 1)).await;
        assert!(scene.runners.memory.loading().is_loading());

        if is_deleted {
            scene.write(Op::delete(&Scene::record())).await;
            scene.expect(&["stopped c"]).await;
        } else {
            scene.write(Op::delete(&Key::new("c", "", "configmaps", "n", "a").expect("valid"))).await;
            scene.expect(&["sees a deletion with 1"]).await;
        }
        scene.loaded().await;
        scene.replica.shutdown().await;
    }
}

/// A runner that always has work, and reports each step with the id of its cluster.
struct Busy {
    cluster: String,
    inbox: RunnerInbox<()>,
    steps: mpsc::UnboundedSender<String>,
}

impl ClusterRunner for Busy {
    type Message = ();

    fn list_prefixes(_: &str) -> Result<Vec<KeyPrefix>, KeyError> {
        Ok(Vec::new())
    }

    fn is_woken_by(_: &Key) -> bool {
        true
    }

    fn add_record(&mut self, _: &Key, _: &Record) {}

    fn follow(&mut self, _: &Batch) {}

    fn has_timed_objects(&self) -> bool {
        true
    }

    async fn lead(&mut self, _: LeaderId, _: &mut Changes) -> Result<(), RunnerError> {
        while self.steps.send(self.cluster.clone()).is_ok() {
            yield_now().await;
        }
        Ok(())
    }

    fn stand_down(&mut self) -> Result<(), RunnerError> {
        Ok(())
    }

    fn inbox(&mut self) -> &mut RunnerInbox<()> {
        &mut self.inbox
    }

    fn into_inbox(self) -> RunnerInbox<()> {
        self.inbox
    }
}

/// The test counts steps, so it needs a runtime with a single thread. On any other, each step moves the other tasks to
/// a new thread, and those can take any number of steps while the kernel keeps the first thread waiting.
#[tokio::test]
async fn more_clusters_give_a_tenant_no_more_time() {
    let replica = Replica::memory(ReplicaId(1)).await;
    let threads = replica.pools().measure().into_iter().find(|pool| pool.spec.name == CONTROLLER_THREADS.name);
    let claims_max = threads.expect("the pool is open").spec.size.most();
    let runners = ClusterRunners::new("busy", 1, ClusterMemory::unlimited());
    let (sender, mut steps) = mpsc::unbounded_channel();
    let new = move |cluster: &str, inbox| Busy { cluster: cluster.to_owned(), inbox, steps: sender.clone() };

    let counting = async {
        let clusters = 50 * claims_max;
        let key = |number| Key::new("", "quilt.sh", "clusters", "", &format!("c{number}")).expect("valid");
        let records = (0..clusters).map(|number| Op::put(&key(number), r#"{"tenant_id":"greedy"}"#));
        replica.propose(Txn::new(Vec::new(), records.collect()), DEADLINE).await.expect("applied");

        let mut started = HashSet::new();
        while started.len() <= clusters {
            started.insert(steps.recv().await);
        }

        let mut of_quiet = 0;
        for _ in 0..1_000 * claims_max {
            of_quiet += usize::from(steps.recv().await.as_deref() == Some("default"));
        }
        assert!(of_quiet > 200, "{of_quiet} steps; an equal part for each cluster would be 20");
    };

    let running = futures::future::join(runners.lead(LEADER), runners.keep_running(&replica, new, |_| {}));
    select(pin!(running), pin!(counting)).await;
    replica.shutdown().await;
}

//! [`Cluster`]: a control plane of several replicas in one test process, each with its own directory, port and
//! certificate.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quilt_proto::{Compare, Key, Op, ReplicaId, Revision, Txn};
use quilt_raft::{
    Decision, FEATURE_LEVEL_SUPPORTED, OpenError, Options, Parts, Replica, ScanPace, Status, Timing, TransportOptions,
};
use quilt_storage::{Home, HomeError, Identity};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use crate::authority::Authority;
use crate::full_disk::{DISK_BYTES, FillableDisk};
use crate::throttled_log::{Throttle, ThrottledLog};

pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

pub(crate) fn key(name: &str) -> Key {
    Key::new("default", "", "configmaps", "default", name).expect("valid key")
}

pub(crate) fn put(name: &str) -> Op {
    Op::put(&key(name), "{}")
}

/// Creates a key that must not exist, so that a second application is rejected.
pub(crate) fn create(name: &str) -> Txn {
    Txn::new(vec![Compare::absent(&key(name))], vec![put(name)])
}

/// A value that cannot be compressed, different for each seed.
pub(crate) fn noise(seed: u32, bytes: usize) -> Vec<u8> {
    quilt_test_support::Rng::new(seed.into()).bytes(bytes)
}

/// The last revision of a transaction. Panics if it was rejected.
#[allow(clippy::needless_pass_by_value, reason = "it takes the result of a proposal")]
pub(crate) fn last_revision(decision: Decision) -> Revision {
    match decision {
        Decision::Applied { last, .. } => last,
        Decision::Rejected { .. } => panic!("{decision:?}"),
    }
}

/// An address where no replica answers. The listener keeps the port and never accepts.
pub(crate) fn silent_address() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    (listener, address)
}

struct Node {
    dir: TempDir,
    throttle: Arc<Throttle>,
    free_bytes: Arc<AtomicU64>,
    address: SocketAddr,
    feature_level: u32,
    running: Option<(Replica, Home)>,
}

pub(crate) struct Cluster {
    authority: Authority,
    timing: Timing,
    /// A replica stops if no write to its log becomes durable for this long.
    stalled: Duration,
    nodes: BTreeMap<u64, Node>,
}

fn is_locked(error: &HomeError) -> bool {
    matches!(error, HomeError::InUse(_)) || format!("{error:?}").contains("lock hold by current process")
}

/// Opens the data of a replica. The last tasks of one that was shut down may still be ending and hold the lock of its
/// directory or database; a real replica is a process of its own, which releases everything when it ends.
async fn open_home(data: &Path, replica: u64) -> Home {
    let open = async {
        loop {
            match Home::open(data, Identity { cluster: "test".into(), replica }) {
                Ok(home) => return home,
                Err(error) if is_locked(&error) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Err(error) => panic!("the directory does not open: {error:?}"),
            }
        }
    };
    tokio::time::timeout(DEADLINE, open).await.expect("the lock is released in time")
}

impl Cluster {
    /// Starts replicas and initializes a control plane.
    pub(crate) async fn start(size: u64) -> Self {
        Self::start_with(size, Timing::relaxed()).await
    }

    /// Like [`Self::start`], with another timing of heartbeats and elections.
    pub(crate) async fn start_with(size: u64, timing: Timing) -> Self {
        Self::uninitialized(size, timing).await.initialized().await
    }

    /// Sets how long a replica's log may stall before the replica stops, for the replicas that start from now on.
    pub(crate) fn limit_stalls(&mut self, stalled: Duration) {
        self.stalled = stalled;
    }

    async fn initialized(self) -> Self {
        let cluster = self;
        cluster.get(1).admin().initialize(cluster.members()).await.expect("initialized");
        for id in cluster.ids() {
            cluster.until(id, |status| status.ready).await;
        }
        cluster
    }

    /// Starts a control plane of a release that supports this feature level (version of commands and formats).
    pub(crate) async fn start_supporting(size: u64, feature_level: u32) -> Self {
        let mut cluster = Self::uninitialized(0, Timing::relaxed()).await;
        for _ in 0..size {
            cluster.add_supporting(feature_level).await;
        }
        cluster.initialized().await
    }

    /// Starts replicas without data.
    pub(crate) async fn uninitialized(size: u64, timing: Timing) -> Self {
        let stalled = Options::new(ReplicaId(1), "").disk_stalled;
        let mut cluster = Self { authority: Authority::new(), timing, stalled, nodes: BTreeMap::new() };
        for _ in 0..size {
            cluster.add().await;
        }
        cluster
    }

    /// All replicas with their addresses.
    pub(crate) fn members(&self) -> BTreeMap<ReplicaId, String> {
        self.nodes.iter().map(|(id, node)| (ReplicaId(*id), node.address.to_string())).collect()
    }

    /// Starts another replica with an empty directory.
    pub(crate) async fn add(&mut self) -> (u64, String) {
        self.add_supporting(FEATURE_LEVEL_SUPPORTED).await
    }

    /// Like [`Self::add`], for a release that supports no higher feature level.
    pub(crate) async fn add_supporting(&mut self, feature_level: u32) -> (u64, String) {
        let id = self.nodes.len() as u64 + 1;
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let dir = tempfile::tempdir().expect("a directory");
        let throttle = Arc::default();
        let free_bytes = Arc::new(DISK_BYTES.into());

        self.nodes.insert(id, Node { dir, throttle, free_bytes, address, feature_level, running: None });
        self.open(id, listener).await;
        (id, address.to_string())
    }

    async fn open(&mut self, id: u64, listener: TcpListener) {
        self.try_open(id, listener).await.expect("opens");
    }

    async fn try_open(&mut self, id: u64, listener: TcpListener) -> Result<(), OpenError> {
        let opened = self.opening(id, listener).await?;
        self.nodes.get_mut(&id).expect("known").running = Some(opened);
        Ok(())
    }

    fn opening(
        &self,
        id: u64,
        listener: TcpListener,
    ) -> impl Future<Output = Result<(Replica, Home), OpenError>> + Send + use<> {
        let timing = self.timing;
        let disk_stalled = self.stalled;
        let feature_level = self.nodes[&id].feature_level;
        let identity = self.authority.identity(ReplicaId(id));
        let data = self.data(id);
        let throttle = Arc::clone(&self.nodes[&id].throttle);
        let free_bytes = Arc::clone(&self.nodes[&id].free_bytes);

        async move {
            let home = open_home(&data, id).await;
            // The replica scans its stored rows all the time, so that they are always compared with the state hash that
            // it maintains.
            let scan = ScanPace {
                page_bytes: 64 << 10,
                page_pause: Duration::from_millis(2),
                pause: Duration::from_millis(200),
            };
            let options = Options { timing, scan, disk_stalled, feature_level, ..Options::new(ReplicaId(id), "test") };

            let transport = TransportOptions { listener, identity };
            let log = Arc::new(ThrottledLog::new(home.log.clone(), throttle));
            let snapshots = Arc::new(FillableDisk::new(Arc::new(home.snapshots.clone()), free_bytes));
            let parts = Parts { log, snapshots, ..Parts::from_home(&home) };
            let replica = Replica::open(options, parts, Some(transport)).await?;
            Ok((replica, home))
        }
    }

    /// Starts a replica that may be unable to open before others run. See [`Cluster::finish_restart`].
    pub(crate) fn begin_restart(&self, id: u64) -> JoinHandle<Result<(Replica, Home), OpenError>> {
        let listener = TcpListener::bind(self.nodes[&id].address).expect("its port is free again");
        tokio::spawn(self.opening(id, listener))
    }

    /// Waits until a replica has opened that [`Cluster::begin_restart`] started.
    pub(crate) async fn finish_restart(&mut self, id: u64, starting: JoinHandle<Result<(Replica, Home), OpenError>>) {
        let opened = tokio::time::timeout(DEADLINE, starting).await.expect("opens in time").expect("no panic");
        self.nodes.get_mut(&id).expect("known").running = Some(opened.expect("opens"));
    }

    /// The data directory of a replica.
    pub(crate) fn data(&self, id: u64) -> PathBuf {
        self.nodes[&id].dir.path().join("data")
    }

    /// Controls the speed of a replica's disk.
    pub(crate) fn throttle(&self, id: u64) -> &Throttle {
        &self.nodes[&id].throttle
    }

    /// Sets the free space that a replica measures.
    pub(crate) fn leave_free(&self, id: u64, bytes: u64) {
        self.nodes[&id].free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The data of a running replica.
    pub(crate) fn home(&self, id: u64) -> &Home {
        &self.nodes[&id].running.as_ref().expect("running").1
    }

    /// Starts a stopped replica, or returns why it does not start.
    pub(crate) async fn try_restart(&mut self, id: u64) -> Result<(), OpenError> {
        let address = self.nodes[&id].address;
        self.try_open(id, TcpListener::bind(address).expect("its port is free again")).await
    }

    /// Waits until a replica has stopped by itself, shuts it down, and returns the reason.
    pub(crate) async fn stopped(&mut self, id: u64) -> String {
        let why = tokio::time::timeout(DEADLINE, self.get(id).stopped()).await.expect("stops in time");
        self.shut_down(id).await;
        why
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn get(&self, id: u64) -> &Replica {
        &self.nodes[&id].running.as_ref().expect("running").0
    }

    fn running(&self) -> impl Iterator<Item = (u64, &Replica)> {
        self.nodes.iter().filter_map(|(id, node)| Some((*id, &node.running.as_ref()?.0)))
    }

    pub(crate) async fn shut_down(&mut self, id: u64) {
        let (replica, home) = self.nodes.get_mut(&id).expect("known").running.take().expect("running");
        replica.shutdown().await;
        drop(replica);
        drop(home);
    }

    /// Stops a replica like a killed process: nothing is flushed, its peers get no notice, and its sockets close. There
    /// must be no other clone of the replica.
    pub(crate) fn kill(&mut self, id: u64) {
        drop(self.nodes.get_mut(&id).expect("known").running.take().expect("running"));
    }

    /// Makes two stopped replicas start at each other's address. Their peers are not informed.
    pub(crate) fn swap_addresses(&mut self, one: u64, other: u64) {
        let here = self.nodes[&one].address;
        let there = self.nodes[&other].address;
        self.nodes.get_mut(&one).expect("known").address = there;
        self.nodes.get_mut(&other).expect("known").address = here;
    }

    /// Deletes all data of a stopped replica.
    pub(crate) fn wipe(&self, id: u64) {
        std::fs::remove_dir_all(self.nodes[&id].dir.path().join("data")).expect("its directory exists");
    }

    /// Installs another release for a stopped replica: one that supports this feature level.
    pub(crate) fn install(&mut self, id: u64, feature_level: u32) {
        self.nodes.get_mut(&id).expect("known").feature_level = feature_level;
    }

    /// The address at which its peers reach a replica.
    pub(crate) fn address(&self, id: u64) -> SocketAddr {
        self.nodes[&id].address
    }

    /// Starts a stopped replica with a listener other than the one at its address.
    pub(crate) async fn restart_at(&mut self, id: u64, listener: TcpListener) {
        self.open(id, listener).await;
    }

    pub(crate) async fn restart(&mut self, id: u64) {
        let address = self.nodes[&id].address;
        let listener = TcpListener::bind(address).expect("its port is free again");
        self.open(id, listener).await;
    }

    /// The replica that leads, once there is one.
    pub(crate) async fn leader(&self) -> u64 {
        let found = async {
            loop {
                for (id, replica) in self.running() {
                    if replica.leadership().borrow().held().is_some() {
                        return id;
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(DEADLINE, found).await.expect("a leader in time")
    }

    pub(crate) async fn until(&self, id: u64, wanted: impl Fn(&Status) -> bool) {
        let reached = async {
            while !wanted(&self.get(id).status()) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        if tokio::time::timeout(DEADLINE, reached).await.is_err() {
            panic!("replica {id} did not reach the expected state: {:#?}", self.get(id).status());
        }
    }

    pub(crate) async fn wait_for_revision(&self, revision: u64) {
        for (id, _) in self.running() {
            self.until(id, |status| status.revision >= revision).await;
        }
    }

    /// Waits until all running replicas have applied the same index, and checks that their hashes are equal. Returns
    /// the revision there.
    pub(crate) async fn same_state(&self) -> u64 {
        let same = async {
            loop {
                let states: Vec<_> = self
                    .running()
                    .map(|(_, replica)| replica.status())
                    .map(|status| (status.applied_index, status.revision, status.state_hash))
                    .collect();
                if states.windows(2).all(|pair| pair[0].0 == pair[1].0) {
                    assert!(states.windows(2).all(|pair| pair[0] == pair[1]), "states differ: {states:?}");
                    return states[0].1;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(DEADLINE, same).await.expect("equal in time")
    }

    pub(crate) async fn stop(mut self) {
        for id in self.ids() {
            if self.nodes[&id].running.is_some() {
                self.shut_down(id).await;
            }
        }
    }
}

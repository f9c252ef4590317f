//! Tests for bugs that were fixed in openraft and must stay fixed, or that this crate works around. A number such as
//! #1802 names an issue or a pull request of openraft.
//!
//! Each test brings our replicas, with our settings, log and state machine, into the situation in which the bug showed.
//! This crate's deterministic simulation finds only one of the bugs (#1802): the others are too rare for it.
//!
//! The following bugs have tests elsewhere:
//! - #1892: besides the test below, in openraft's own test suite, which `storage_suite` runs.
//! - #1960: `tests/raft/memory.rs`.
//! - A leader still counted the acknowledgements that a follower had sent before it lost its log. openraft's fix needs
//!   `allow_log_reversion`, which is never set here. Instead `rpc::network` stops a peer that contradicts what it has
//!   acknowledged, before openraft learns of the contradiction. The test is
//!   `a_replica_that_lost_its_log_does_not_count`.
//! - A restarted replica counted as recovered too early. This crate does not use openraft's wait for recovery: a
//!   replica is ready once it has served a linearizable read. The test is
//!   `a_replica_is_not_ready_before_the_read_index_is_applied`.

mod replication;

use std::net::TcpListener;

use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::entry::RaftEntry as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::ProgressResponder;
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{ChangeMembers, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use quilt_state::Machine;

use super::leaks::{DEADLINE, create, leader, trio};
use super::*;
use crate::apply::state_machine::{self, Builder, Listeners, SnapshotData, StateMachine};
use crate::apply::storage_suite::transfer;
use crate::base::settings::{self, Timing};
use crate::base::types::{Entry, LogId, Metrics, Node, SnapshotMeta, StoredMembership, Vote, log_id};
use crate::disk::log_store::LogStore;
use crate::disk::snapshot::SnapshotHome;
use crate::election::{Delays, Lease};
use crate::replica::status::Role;
use crate::request::read;
use crate::rpc::Network;
use crate::state::history::Written;
use crate::transport::authority::Authority;

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The only voter of its own control plane, without a network.
struct Alone {
    replica: Replica,
    log: Arc<dyn LogEngine>,
    snapshots: Arc<dyn SnapshotHome>,
}

impl Alone {
    async fn start(id: u64) -> Self {
        let alone = Self::open(id, Parts::memory()).await;
        alone.replica.admin().initialize(BTreeMap::from([(ReplicaId(id), String::new())])).await.expect("initialized");
        alone.replica.ready().wait_for(|ready| *ready).await.expect("becomes ready");
        alone
    }

    async fn open(id: u64, parts: Parts) -> Self {
        let log = Arc::clone(&parts.log);
        let snapshots = Arc::clone(&parts.snapshots);
        let options = Options { timing: Timing::relaxed(), ..Options::new(ReplicaId(id), "regressions") };
        let replica = Replica::open(options, parts, None).await.expect("opens");
        Self { replica, log, snapshots }
    }

    /// Restarts the replica with only its log, so that it is elected again.
    async fn restarted(self) -> Self {
        self.replica.shutdown().await;
        let again = Self::open(self.replica.id().0, Parts { log: self.log, ..Parts::memory() }).await;
        again.replica.ready().wait_for(|ready| *ready).await.expect("becomes ready");
        again
    }

    fn metrics(&self) -> Metrics {
        self.replica.raft().metrics().borrow_watched().clone()
    }

    /// The index of the last entry of the replica's log.
    fn last(&self) -> u64 {
        self.metrics().last_log_index.expect("initialized")
    }

    /// Writes until the log has reached an index and everything is applied.
    async fn write_up_to(&self, index: u64) {
        while self.last() < index {
            let name = format!("of-{}-{}", self.replica.id(), self.last());
            self.replica.propose(create(&name), DEADLINE).await.expect("applied");
        }
        until("all is applied", || self.replica.status().applied_index == self.last()).await;
    }

    /// Adds a learner that never runs.
    async fn add_learner(&self, id: u64) {
        self.replica.raft().add_learner(id, Node::new(""), false).await.expect("added");
    }

    /// Receives a snapshot of another replica's state.
    fn receive(&self, from: &Self) -> Snapshot {
        let source = from.snapshots.build().expect("a state");
        let sink = transfer(&*source, &*self.snapshots).expect("received");
        let meta = state_machine::meta(sink.position(), &sink.membership()).expect("valid");
        Snapshot { meta, snapshot: SnapshotData::Received(sink) }
    }
}

/// Waits until a condition holds.
async fn until(what: &str, holds: impl Fn() -> bool + Sync) {
    let waiting = async {
        while !holds() {
            TypeConfig::sleep(Duration::from_millis(5)).await;
        }
    };
    TypeConfig::timeout(DEADLINE, waiting).await.unwrap_or_else(|_| panic!("in time: {what}"));
}

/// A leader that does not know that it was deposed, and its successor.
struct Deposed {
    deposed: Alone,
    next: Alone,
    /// A membership change that the deposed leader has in its log.
    asked: JoinHandle<bool>,
}

impl Deposed {
    /// Builds the two replicas. The deposed leader's membership change cannot commit, because it needs a second voter,
    /// which the deposed leader cannot reach. The new leader's log ends after the change, and its own membership, a
    /// different one, is at an earlier index than the change.
    async fn begin() -> Self {
        let deposed = Alone::start(1).await;
        let next = Alone::start(2).await;
        next.add_learner(1).await;
        deposed.write_up_to(next.last() + 5).await;
        deposed.add_learner(2).await;

        let raft = deposed.replica.raft().clone();
        let before = deposed.last();
        let asked = deposed.replica.on_runtime(async move {
            raft.change_membership(ChangeMembers::AddVoterIds([2].into()), true).await.is_ok()
        });
        until("the change is in the log", || deposed.last() > before).await;

        next.write_up_to(deposed.last() + 5).await;
        assert!(deposed.metrics().membership_config.log_id() > next.metrics().membership_config.log_id());
        Self { deposed, next, asked }
    }

    /// Installs the new leader's snapshot on the deposed one.
    async fn install(&self) -> (Vote, LogId) {
        let snapshot = self.deposed.receive(&self.next);
        let vote = Vote::new_committed(self.deposed.metrics().current_term + 1, 2);
        let covered = snapshot.meta.last_log_id;
        let raft = self.deposed.replica.raft();
        raft.install_full_snapshot(vote, snapshot).await.expect("installed");
        (vote, covered.expect("something"))
    }
}

/// openraft #1761: a leader is deposed with requests pending. The entries of these requests are not truncated, but
/// covered by a snapshot that ends after the leader's log. The requests are answered, and the replica becomes a
/// follower. With the bug, openraft looked for the entry of a waiting request in the log when it applied the next
/// entry, which stopped the replica for good.
#[tokio::test]
async fn a_snapshot_that_covers_pending_requests_answers_them() {
    let scene = Deposed::begin().await;
    let (vote, covered) = scene.install().await;

    let next = log_id(vote.leader_id.term, covered.index + 1);
    let append = AppendEntriesRequest {
        vote,
        prev_log_id: Some(covered),
        entries: vec![Entry::new_blank(next)],
        leader_commit: Some(next),
    };
    let replica = &scene.deposed.replica;
    replica.raft().append_entries(append).await.expect("it runs").expect("appended");

    until("the next entry is applied", || replica.status().applied_index == next.index).await;
    assert_eq!(replica.status().error, None);
    let asked = TypeConfig::timeout(DEADLINE, scene.asked).await.expect("the wait ends");
    assert!(!asked.expect("no panic"), "it was never committed");
}

/// openraft #1808: an uncommitted membership change disappears with the entry that a snapshot covers, even if the
/// snapshot's own membership is at an earlier index. A replica that kept the change would count majorities among voters
/// that no other replica knows.
#[tokio::test]
async fn an_installed_snapshot_sets_the_members() {
    let scene = Deposed::begin().await;
    let voters = |alone: &Alone| alone.metrics().membership_config.voter_ids().collect::<Vec<_>>();
    assert_eq!(voters(&scene.deposed), [1, 2]);
    assert_eq!(voters(&scene.next), [2]);

    scene.install().await;
    let members = |alone: &Alone| alone.metrics().membership_config;
    until("it has the members of the snapshot", || members(&scene.deposed) == members(&scene.next)).await;

    let status = scene.deposed.replica.status();
    let members: Vec<_> = status.members.iter().map(|member| (member.id.0, member.voter)).collect();
    assert_eq!(members, [(1, false), (2, true)]);
    assert!(!status.membership_changing);
    assert_eq!(status.role, Role::Learner, "it was a voter only by the uncommitted change");
}

/// openraft #1892: a snapshot that ends at this replica's last committed index, but with another term there, belongs to
/// another history. It is not installed: the replica stops and keeps its state.
#[tokio::test]
async fn a_snapshot_of_another_history_is_not_installed() {
    let here = Alone::start(1).await;
    let other = Alone::start(2).await.restarted().await;
    // Write once on each replica first. After that write a replica appends no entries by itself, so the two logs can be
    // brought to the same length.
    for alone in [&here, &other] {
        alone.write_up_to(alone.last() + 1).await;
    }
    let end = here.last().max(other.last());
    here.write_up_to(end).await;
    other.write_up_to(end).await;

    let before = here.replica.status();
    let snapshot = here.receive(&other);
    let ours = here.replica.applied().mark();
    let theirs = snapshot.meta.last_log_id.expect("something");
    assert!(theirs.index == ours.index, "{ours:?} {theirs}");
    assert!(*theirs.leader_id > ours.term, "{ours:?} {theirs}");

    let installed = here.replica.raft().install_full_snapshot(Vote::new_committed(3, 2), snapshot).await;
    let reason = TypeConfig::timeout(DEADLINE, here.replica.stopped()).await.expect("it stops");
    assert!(installed.is_err(), "{installed:?} {reason}");
    assert!(!reason.is_empty(), "{installed:?} {reason}");

    let after = here.replica.status();
    assert_eq!(after.revision, before.revision);
    assert_eq!(after.state_hash, before.state_hash);
}

/// openraft #1828: a learner is added while it cannot be reached, and the whole log is purged before the learner
/// becomes reachable. Although the leader has no entry to probe the learner's log with, and no new entry is written,
/// the learner receives a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_catches_up_after_the_whole_log_was_purged() {
    let authority = Authority::new();
    let begin = |id: u64| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let options = Options { timing: Timing::relaxed(), ..Options::new(ReplicaId(id), "regressions") };
        let transport = TransportOptions { listener, identity: authority.identity(ReplicaId(id)) };
        (address, options, transport)
    };

    let (address, options, transport) = begin(1);
    let first = Replica::open(options, Parts::memory(), Some(transport)).await.expect("opens");
    first.admin().initialize(BTreeMap::from([(ReplicaId(1), address)])).await.expect("initialized");
    first.ready().wait_for(|ready| *ready).await.expect("becomes ready");
    first.propose(create("a"), DEADLINE).await.expect("applied");

    // The learner does not run yet.
    let (address, options, transport) = begin(2);
    first.admin().add_learner(ReplicaId(2), address).await.expect("it need not run yet");

    let is_purged = || {
        let status = first.status();
        status.purged_index == Some(status.last_log_index)
    };
    let purging = async {
        while !is_purged() {
            first.admin().purge_log(0).await.expect("purged");
            TypeConfig::sleep(Duration::from_millis(20)).await;
        }
    };
    TypeConfig::timeout(DEADLINE, purging).await.expect("the whole log is purged in time");

    let learner = Replica::open(options, Parts::memory(), Some(transport)).await.expect("opens");
    let holds_all = || {
        let learner = learner.status();
        let first = first.status();
        learner.snapshot_index.is_some() && learner.applied_index >= first.applied_index
    };
    until("the learner has caught up by snapshot", holds_all).await;

    for replica in [learner, first] {
        replica.shutdown().await;
    }
}

/// openraft #1747: a leader that was asked to transfer leadership to a replica that has just stopped confirms no more
/// reads. Each confirmation would show the followers that this leader is alive, and there would be no new leader as
/// long as a client reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_do_not_block_a_leadership_transfer() {
    let mut replicas = trio().await;
    let old = replicas.remove(leader(&replicas).await);
    let term = old.status().term;
    let lost = replicas.pop().expect("two followers");
    lost.shutdown().await;

    // Ask openraft directly. An operator's request would be refused once the target is known to be down; this call
    // stands for a request that arrives before that is known.
    old.raft().trigger().transfer_leader(lost.id().0).await.expect("runs");
    let reading = {
        let old = old.clone();
        TypeConfig::spawn(async move {
            loop {
                let confirmed = read::confirm(old.raft()).await.is_ok();
                if confirmed && old.status().term == term {
                    return "a leader that has handed over confirmed a read";
                }
                TypeConfig::sleep(Duration::from_millis(10)).await;
            }
        })
    };

    let other = &replicas[0];
    until("there is a new leader", || [&old, other].iter().any(|it| it.status().term > term && it.is_led())).await;
    let written = other.propose(create("a"), DEADLINE).await;
    assert!(written.is_ok(), "{written:?}");
    assert!(!reading.is_finished(), "a read was confirmed");
    reading.abort();

    for replica in [&old, other] {
        replica.shutdown().await;
    }
}

/// openraft does not answer a read that still waits for a voter when the removal of that voter leaves the leader as the
/// only one. `request::destination` works around that. Otherwise all reads would wait until openraft's lease has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_does_not_wait_for_a_removed_voter() {
    let mut replicas = trio().await;
    let last = replicas.remove(leader(&replicas).await);
    last.admin().remove(replicas[0].id()).await.expect("removed");
    for replica in &replicas {
        replica.shutdown().await;
    }

    let unconfirmed = last.read(Consistency::Linearizable, Duration::from_millis(50)).await;
    assert!(unconfirmed.is_err(), "one of two voters is no quorum");

    // Ask openraft directly: `admin().remove` needs this replica's own lease, which may have ended by now.
    let removal = ChangeMembers::RemoveVoters([replicas[1].id().0].into());
    last.raft().change_membership(removal, false).await.expect("removed");

    // openraft's lease is longer than this deadline.
    last.read(Consistency::Linearizable, settings::LEASE_MAX).await.expect("the only voter is its own quorum");
    last.shutdown().await;
}

/// The state machine, log and network of a replica, in memory and without peers.
fn machine() -> (StateMachine, LogStore, Network) {
    let Parts { store, log, snapshots } = Parts::memory();
    let machine: Machine<dyn Store> = Machine::open(Arc::clone(&store)).expect("an empty state opens");
    let applied = Arc::new(Applied::new(store, machine.horizon(), 0, (0, 0)));
    let listeners = Listeners {
        hub: Arc::new(Hub::new(Arc::clone(&applied), 1 << 20)),
        requests: Arc::new(Requests::new(applied.mark())),
        waiters: Arc::default(),
        clock: Arc::new(Clock::new(0)),
        applied: Arc::clone(&applied),
        written: Arc::<Written>::default(),
    };
    let network = Network {
        id: 1,
        peers: Arc::default(),
        applied,
        clock: Arc::new(Clock::new(0)),
        lease: Arc::new(Lease::new(Arc::new(Delays::new(Timing::relaxed())))),
        disk: Arc::default(),
        snapshots: Arc::clone(&snapshots),
        outgoing: Arc::default(),
        is_routine: |_| false,
    };
    (StateMachine::new(machine, snapshots, listeners), LogStore::new(log, Arc::default()), network)
}

/// Peers for which a test sets how much of the log each has stored. They grant every vote.
#[derive(Clone)]
struct Scripted {
    stored: Arc<BTreeMap<u64, watch::Sender<u64>>>,
}

impl RaftNetworkFactory<TypeConfig> for Scripted {
    type Network = ScriptedPeer;

    async fn new_client(&mut self, target: u64, _node: &Node) -> ScriptedPeer {
        ScriptedPeer { stored: self.stored[&target].subscribe() }
    }
}

struct ScriptedPeer {
    stored: watch::Receiver<u64>,
}

impl RaftNetworkV2<TypeConfig> for ScriptedPeer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let end = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        let stored = self.stored.wait_for(|stored| *stored >= end.map_or(0, |id| id.index)).await;
        stored.map_err(|gone| Unreachable::new(&gone))?;
        Ok(Ok(end))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(VoteResponse::new(rpc.vote, rpc.last_log_id, true))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.vote(rpc, option).await
    }

    async fn full_snapshot(
        &mut self,
        _vote: Vote,
        _snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(Unreachable::from_string("no snapshot is needed").into())
    }
}

/// openraft #1802: two of seven voters have stored an uncommitted entry, and the second of these voters stores another
/// entry. The leader's list of stored indexes is then out of order and must be sorted again; otherwise the next answer
/// makes an entry that three voters have stored count as stored by four.
#[tokio::test]
async fn an_entry_on_three_of_seven_is_not_committed() {
    let everything = (2..=7).map(|id| (id, watch::Sender::new(u64::MAX)));
    let peers = Scripted { stored: Arc::new(everything.collect()) };
    let (machine, log, _) = machine();
    let config = Arc::new(settings::config("regressions", Timing::relaxed()).expect("valid"));
    let raft = Raft::new(1, config, peers.clone(), log, machine).await.expect("opens");
    raft.initialize((1..=7).map(|id| (id, Node::new(""))).collect::<BTreeMap<_, _>>()).await.expect("initialized");

    let leads = |now: &Metrics| {
        let stored = |matched: &Option<LogId>| matched.map(|id| id.index) == now.last_log_index;
        now.last_applied.map(|id| id.index) == now.last_log_index
            && now.replication.as_ref().is_some_and(|peers| peers.len() >= 6 && peers.values().all(stored))
    };
    let metrics = raft.wait(Some(DEADLINE)).metrics(leads, "all have stored everything").await.expect("it leads");
    let base = metrics.last_log_index.expect("initialized");

    for stored in peers.stored.values() {
        stored.send_replace(base);
    }

    let mut waiting = Vec::new();
    for (write, who) in [(1, 2), (1, 3), (2, 3), (2, 4)] {
        while waiting.len() < write {
            let (responder, result) = ProgressResponder::complete_only();
            let entry = crate::base::codec::encode_entry(&quilt_proto::Entry::default());
            raft.write(entry).responder(responder).await.expect("accepted");
            waiting.push(result);
        }
        let index = base + write as u64;
        let written = |now: &Metrics| now.last_log_index == Some(index);
        raft.wait(Some(DEADLINE)).metrics(written, "it is in the log").await.expect("written");
        peers.stored[&who].send_replace(index);
        let stored = |now: &Metrics| {
            let matched = now.replication.as_ref().and_then(|peers| peers[&who]);
            matched.map(|id| id.index) == Some(index)
        };
        raft.wait(Some(DEADLINE)).metrics(stored, "the leader knows that it is stored").await.expect("stored");
    }

    let committed = || raft.metrics().borrow_watched().cluster_committed.map(|id| id.index);
    assert_eq!(committed(), Some(base + 1), "four have stored this, and three of them one more");

    peers.stored[&5].send_replace(base + 2);
    let committed = TypeConfig::timeout(DEADLINE, waiting.pop().expect("the last one")).await;
    assert!(matches!(committed, Ok(Ok(Ok(_)))), "the fourth has stored it");
    raft.shutdown().await.expect("stops");
}

/// The real state machine, except that it drops the responder of each entry, and so never answers a proposer.
struct Mute(StateMachine);

impl RaftStateMachine<TypeConfig> for Mute {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), std::io::Error> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), std::io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, std::io::Error>> + Unpin + OptionalSend,
    {
        self.0.apply(entries.map(|entry| entry.map(|(entry, _responder)| (entry, None)))).await
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), std::io::Error> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, std::io::Error> {
        self.0.get_current_snapshot().await
    }
}

/// openraft #1816: if the state machine drops the answer to an entry, the caller gets an error instead of waiting
/// forever. A membership change waits inside openraft; a write waits on a channel, as in `request::proposer`.
#[tokio::test]
async fn a_lost_answer_ends_the_wait() {
    let (machine, log, network) = machine();
    let config = Arc::new(settings::config("regressions", Timing::relaxed()).expect("valid"));
    let raft = openraft::Raft::<TypeConfig, Mute>::new(1, config, network, log, Mute(machine)).await.expect("opens");
    raft.initialize(BTreeMap::from([(1, Node::new(""))])).await.expect("initialized");
    let leads = |now: &Metrics| now.current_leader == Some(1) && now.last_applied >= Some(log_id(1, 1));
    raft.wait(Some(DEADLINE)).metrics(leads, "it leads").await.expect("the only voter leads");

    let changed = TypeConfig::timeout(DEADLINE, raft.add_learner(2, Node::new(""), false)).await;
    assert!(matches!(&changed, Ok(Err(_))), "{changed:?}");

    let (responder, result) = ProgressResponder::complete_only();
    let entry = crate::base::codec::encode_entry(&quilt_proto::Entry::default());
    raft.write(entry).responder(responder).await.expect("accepted");
    let written = TypeConfig::timeout(DEADLINE, result).await;
    assert!(matches!(written, Ok(Err(_))), "it ends without a result");

    assert!(raft.metrics().borrow_watched().running_state.is_ok(), "the replica keeps running");
    raft.shutdown().await.expect("stops");
}

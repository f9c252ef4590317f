//! Tests for bugs of replication that openraft fixed in its version 0.10.2, and that must stay fixed.

#[expect(dead_code, reason = "the integration tests use the rest")]
#[path = "../../../tests/raft/throttled_log.rs"]
mod throttled_log;

use futures::FutureExt;
use openraft::RaftLogReader;
use openraft::base::{BoxFuture, BoxStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use self::throttled_log::{Throttle, ThrottledLog};
use super::*;

/// A follower knows that entries are committed before they are on its own disk. It must not acknowledge a snapshot that
/// covers these entries until they are durable: after a crash the follower would lack entries that the leader counts as
/// stored there.
#[tokio::test]
async fn a_snapshot_of_committed_entries_is_acknowledged_once_they_are_durable() {
    let leader = Alone::start(2).await;
    leader.add_learner(1).await;
    leader.write_up_to(leader.last() + 2).await;

    let throttle = Arc::<Throttle>::default();
    let parts = Parts::memory();
    let log = Arc::new(ThrottledLog::new(parts.log, Arc::clone(&throttle)));
    let follower = Alone::open(1, Parts { log, ..parts }).await;
    let raft = follower.replica.raft();

    let vote = leader.metrics().vote;
    let snapshot = follower.receive(&leader);
    let covered = snapshot.meta.last_log_id.expect("something");
    let append = |prev_log_id, entries| {
        raft.append_entries(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: Some(covered) })
    };

    throttle.swap_next_two();
    let mut leader_log = LogStore::new(Arc::clone(&leader.log), Arc::default());
    let entries = leader_log.try_get_log_entries(..=covered.index).await.expect("readable");
    let mut appending = std::pin::pin!(append(None, entries));
    assert!(appending.as_mut().now_or_never().is_none());
    until("they are applied", || follower.replica.status().applied_index == covered.index).await;
    assert!(appending.now_or_never().is_none(), "the entries are not durable");

    let mut installing = std::pin::pin!(raft.install_full_snapshot(vote, snapshot));
    assert!(installing.as_mut().now_or_never().is_none());
    // Let openraft's main loop run a few times, so that it sees the snapshot: the loop receives snapshots on a separate
    // channel, one in each iteration.
    for _round in 0..3 {
        raft.with_raft_state(|_| ()).await.expect("runs");
    }
    assert!(installing.as_mut().now_or_never().is_none(), "it is acknowledged before the entries are durable");

    // The throttled log holds the first append back until a second one arrives, so this append makes the first one
    // durable.
    let next = Entry::new_blank(log_id(vote.leader_id.term, covered.index + 1));
    append(Some(covered), vec![next]).await.expect("it runs").expect("appended");
    let acknowledged = TypeConfig::timeout(DEADLINE, installing).await.expect("in time");
    assert_eq!(acknowledged.expect("installed").vote, vote);
}

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// The requests of one append stream, and where its answers go.
type AppendStream =
    (BoxStream<'static, AppendEntriesRequest<TypeConfig>>, mpsc::UnboundedSender<Rpc<AppendResult<TypeConfig>>>);

/// A peer that grants every vote, and whose append streams go to the test. As with HTTP/2, a task other than openraft's takes the requests.
#[derive(Clone)]
struct Detached(mpsc::UnboundedSender<AppendStream>);

impl RaftNetworkFactory<TypeConfig> for Detached {
    type Network = Self;

    async fn new_client(&mut self, _target: u64, _node: &Node) -> Self {
        self.clone()
    }
}

impl RaftNetworkV2<TypeConfig> for Detached {
    type SnapshotData = SnapshotData;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let (answers, answered) = mpsc::unbounded_channel();
        let sent = self.0.send((input.boxed(), answers)).map_err(|gone| Unreachable::from_string(gone).into());
        std::future::ready(sent.map(|()| UnboundedReceiverStream::new(answered).boxed())).boxed()
    }

    async fn append_entries(
        &mut self,
        _rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        unreachable!("appends go in streams")
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, _option: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        Ok(VoteResponse::new(rpc.vote, None, true))
    }

    async fn full_snapshot(
        &mut self,
        _vote: Vote,
        _snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(cancel.await.into())
    }
}

/// Acknowledges all requests, and returns the stream that then waits for new entries.
async fn catch_up(streams: &mut mpsc::UnboundedReceiver<AppendStream>) -> AppendStream {
    loop {
        let (mut requests, answers) = streams.recv().await.expect("a stream");
        loop {
            let Some(next) = requests.next().now_or_never() else { return (requests, answers) };
            let Some(request) = next else { break };
            let end = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            answers.send(Ok(Ok(end))).expect("openraft waits for it");
        }
    }
}

/// A purge of the log waits for an append stream that has not sent the entries yet, but only until that stream fails.
/// The transport may still poll the stream for requests after that. The stream must not read the purged entries then:
/// the failed read would count as a failed disk, which stops the leader.
#[tokio::test]
async fn a_failed_stream_reads_no_purged_entries() {
    let (machine, log, _) = machine();
    let (network, mut streams) = mpsc::unbounded_channel();
    let config = Arc::new(settings::config("regressions", Timing::relaxed()).expect("valid"));
    let raft = Raft::new(1, config, Detached(network), log, machine).await.expect("opens");
    let wait = raft.wait(Some(DEADLINE));
    let write = || raft.client_write(crate::base::codec::encode_entry(&quilt_proto::Entry::default()));

    raft.initialize(BTreeMap::from([(1, Node::new(""))])).await.expect("initialized");
    wait.metrics(|now| now.last_applied >= Some(log_id(1, 1)), "it leads").await.expect("the only voter leads");
    raft.add_learner(2, Node::new(""), false).await.expect("added");
    let (mut requests, answers) = TypeConfig::timeout(DEADLINE, catch_up(&mut streams)).await.expect("in time");

    let unsent = write().await.expect("applied").log_id;
    raft.trigger().snapshot().await.expect("runs");
    wait.metrics(|now| now.snapshot >= Some(unsent), "a snapshot").await.expect("built");
    raft.trigger().purge_log(unsent.index).await.expect("runs");
    write().await.expect("applied");
    assert_eq!(raft.metrics().borrow_watched().purged, None, "the stream holds the purge back");

    answers.send(Err(Unreachable::from_string("the connection was reset").into())).expect("openraft waits for it");
    wait.metrics(|now| now.purged == Some(unsent), "the purge").await.expect("the failed stream holds nothing back");

    let late = requests.next().await;
    write().await.expect("the leader goes on");
    assert!(late.is_none(), "the failed stream has not ended");
    drop(requests);
    raft.shutdown().await.expect("stops");
}

/// An answer shows that the peer followed when its own request was sent. A later request that only carries a commit
/// index ends at the same entry. If the answer were credited to that request, a leader that was replaced meanwhile
/// would serve stale reads.
#[tokio::test]
async fn an_answer_is_not_credited_to_a_later_request() {
    let (machine, log, _) = machine();
    let (network, mut streams) = mpsc::unbounded_channel();
    let config = Arc::new(settings::config("regressions", Timing::relaxed()).expect("valid"));
    let raft = Raft::new(1, config, Detached(network), log, machine).await.expect("opens");
    let wait = raft.wait(Some(DEADLINE));

    raft.initialize(BTreeMap::from([(1, Node::new("")), (2, Node::new(""))])).await.expect("initialized");
    let (mut requests, answers) = TypeConfig::timeout(DEADLINE, catch_up(&mut streams)).await.expect("in time");
    wait.metrics(|now| now.last_applied == Some(log_id(1, 1)), "it leads").await.expect("elected");

    for index in [2, 3] {
        raft.write(crate::base::codec::encode_entry(&quilt_proto::Entry::default())).await.expect("accepted");
        let mut entries = requests.by_ref().flat_map(|request| futures::stream::iter(request.entries));
        assert_eq!(entries.next().await.map(|entry| entry.log_id.index), Some(index));
    }
    let sent_before = TypeConfig::now();

    answers.send(Ok(Ok(Some(log_id(1, 2))))).expect("openraft waits for it");
    let notice = requests.next().await.expect("the stream is open");
    assert_eq!((notice.prev_log_id, notice.leader_commit), (Some(log_id(1, 3)), Some(log_id(1, 2))));

    answers.send(Ok(Ok(Some(log_id(1, 3))))).expect("openraft waits for it");
    let answered = wait.metrics(|now| now.last_applied == Some(log_id(1, 3)), "the commit").await.expect("committed");
    assert!(answered.last_quorum_acked.is_some_and(|at| *at <= sent_before));

    drop(requests);
    raft.shutdown().await.expect("stops");
}

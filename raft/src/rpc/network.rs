//! [`Network`]: openraft's network on top of the connections to peers. Votes and heartbeats go on the control
//! connection, the log on the data connection, and snapshots on a connection of their own.

use std::future::Future;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::poll_fn;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use quilt_proto::Key;

use super::commit_index::{Notices, Requested};
use crate::apply::retention::OutgoingSnapshots;
use crate::apply::state_machine::SnapshotData;
use crate::base::host;
use crate::base::peer::control_frame::Body;
use crate::base::peer::{AppendReply, AppendRequest, VoteReply};
use crate::base::types::{Node, TypeConfig, Vote};
use crate::disk::Disk;
use crate::disk::snapshot::SnapshotHome;
use crate::election::Lease;
use crate::repair::snapshot_transfer;
use crate::state::applied::Applied;
use crate::state::clock::Clock;
use crate::transport::connection::Connection;
use crate::transport::promise::Promise;
use crate::transport::{PeerError, Peers, convert};

/// A replica that has stepped aside for its full disk is offered a snapshot only this often.
const OFFER_WHILE_ASIDE_EVERY: Duration = Duration::from_secs(30);
const ASIDE_CHECK: Duration = Duration::from_millis(500);

/// Creates openraft's clients.
pub(crate) struct Network {
    pub(crate) id: u64,
    pub(crate) peers: Arc<Peers>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) snapshots: Arc<dyn SnapshotHome>,
    pub(crate) outgoing: Arc<OutgoingSnapshots>,
    pub(crate) is_routine: fn(&Key) -> bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientRole {
    Log,
    Heartbeat,
}

/// A client for one peer, used by one of openraft's workers.
pub(crate) struct Client {
    id: u64,
    target: u64,
    address: String,
    role: ClientRole,
    peers: Arc<Peers>,
    applied: Arc<Applied>,
    clock: Arc<Clock>,
    lease: Arc<Lease>,
    disk: Arc<Disk>,
    snapshots: Arc<dyn SnapshotHome>,
    outgoing: Arc<OutgoingSnapshots>,
    is_routine: fn(&Key) -> bool,
}

impl Network {
    fn client(&self, target: u64, node: &Node, role: ClientRole) -> Client {
        Client {
            id: self.id,
            target,
            address: node.addr.clone(),
            role,
            peers: Arc::clone(&self.peers),
            applied: Arc::clone(&self.applied),
            clock: Arc::clone(&self.clock),
            lease: Arc::clone(&self.lease),
            disk: Arc::clone(&self.disk),
            snapshots: Arc::clone(&self.snapshots),
            outgoing: Arc::clone(&self.outgoing),
            is_routine: self.is_routine,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Node) -> Client {
        self.client(target, node, ClientRole::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Node) -> Client {
        self.client(target, node, ClientRole::Heartbeat)
    }
}

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

impl Client {
    fn connection(&self) -> Rpc<Arc<Connection>> {
        self.peers
            .connect(self.target, &self.address)
            .ok_or_else(|| Unreachable::from_string(PeerError::Unknown(self.target)).into())
    }

    /// Waits until the peer reports that it is back, or until another offer of a snapshot is due.
    async fn wait_while_aside(&self) {
        let due = TypeConfig::now() + OFFER_WHILE_ASIDE_EVERY;
        while TypeConfig::now() < due && self.peers.fresh_report(self.target).is_some_and(|report| report.is_aside()) {
            TypeConfig::sleep(host::until_next_check(ASIDE_CHECK)).await;
        }
    }

    /// Sends a request on the control connection.
    async fn control(&self, question: Body, action: RPCTypes, timeout: Duration) -> Rpc<Body> {
        let asked = self.connection()?.control(question, timeout).await;
        asked.map_err(|error| self.failed(action, timeout, &error))
    }

    fn vote_request(&self, rpc: &VoteRequest<TypeConfig>) -> crate::base::peer::VoteRequest {
        // Once this replica has applied any entry, the request says so. A target with an empty log then refuses its
        // vote, because the target may have lost entries that it had acknowledged. The request says so for every
        // target, not only for one whose process is registered in the log, because a target may have acknowledged
        // entries before that registration.
        convert::vote_request_out(rpc, self.applied.mark().index > 0)
    }

    fn read_vote_reply(&self, asked: &VoteRequest<TypeConfig>, reply: VoteReply) -> VoteResponse<TypeConfig> {
        self.clock.learn(reply.cluster_time_ms);
        let reply = convert::vote_reply_in(reply);
        if reply.last_log_id > asked.last_log_id {
            self.lease.note_incomplete_log();
        }
        reply
    }

    fn failed(&self, action: RPCTypes, timeout: Duration, error: &PeerError) -> RPCError<TypeConfig> {
        match error {
            PeerError::Timeout(_) => Timeout { action, id: self.id, target: self.target, timeout }.into(),
            other => Unreachable::new(other).into(),
        }
    }

    fn status(&self, status: &tonic::Status) -> RPCError<TypeConfig> {
        match status.code() {
            // The peer is down, or is not the expected replica: an immediate retry is useless.
            tonic::Code::Unavailable | tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => {
                Unreachable::new(status).into()
            }
            _ => NetworkError::new(status).into(),
        }
    }
}

/// Returns the error for a peer that has lost entries that it had acknowledged. To openraft the peer is unreachable
/// until it has repaired itself.
fn lost_log(connection: &Connection) -> RPCError<TypeConfig> {
    connection.note_lost_log();
    Unreachable::from_string(format!("replica {} has lost its log", connection.id)).into()
}

fn unexpected() -> RPCError<TypeConfig> {
    NetworkError::from_string("this release does not know the reply").into()
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    /// Sends a heartbeat. Entries go through [`Self::stream_append`].
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let connection = self.connection()?;
        let term = rpc.vote.leader_id.term;
        let end = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);

        if self.lease.is_silent() {
            return Err(Unreachable::from_string("no quorum follows this leader, so it sends no heartbeats").into());
        }

        let cluster_time_ms = self.clock.lead();
        let sent = TypeConfig::now();
        let request = Body::Heartbeat(AppendRequest { cluster_time_ms, ..convert::append_out(&rpc) });
        let timeout = option.hard_ttl();
        let (lease_ms, reply) = match self.control(request, RPCTypes::AppendEntries, timeout).await? {
            Body::AppendReply(reply) => (reply.lease_ms, convert::append_reply_in(reply)),
            _ => (0, None),
        };

        match reply {
            Some(Ok(_)) => {
                if lease_ms > 0 {
                    connection.note_promise(Promise { term, sent, lease: Duration::from_millis(lease_ms) });
                }
                if let Some(end) = end {
                    connection.note_acknowledged(term, end.index);
                }
                Ok(Ok(end))
            }
            Some(Err(AppendError::Conflict { log_id, .. })) if connection.has_acknowledged(term, log_id.index) => {
                Err(lost_log(&connection))
            }
            Some(Err(refusal)) => Ok(Err(refusal)),
            None => Err(unexpected()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: futures::Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.role == ClientRole::Heartbeat {
            return stream_append_sequential(self, input, option);
        }

        Box::pin(async move {
            let mut input = input;
            // Wait for the first request before opening the stream. openraft's backoff after a failure only delays that
            // request, so opening the stream first would retry a dead peer without pause.
            let Some(first) = input.next().await else { return Ok(futures::stream::empty().boxed()) };

            let connection = self.connection()?;
            let mut client = connection.data();

            // End the stream of requests once this replica has stored a later vote. openraft reads the log before it
            // checks whether it still leads, and by then a new leader may have truncated the log or replaced it with a
            // snapshot.
            let vote = first.vote;
            let disk = Arc::clone(&self.disk);
            let input = poll_fn(move |cx| {
                if disk.has_voted_beyond(&vote) {
                    return Poll::Ready(None);
                }
                input.poll_next_unpin(cx)
            });

            let notices = Notices::new(self.is_routine);
            let follower = Arc::clone(&connection);
            let requests = Arc::clone(&notices).select_requests(first, input, move |waker| Requested {
                session: follower.session(),
                read_index: follower.watch_read_index(waker),
            });
            let requests = requests.then(|request| async move {
                // A request without entries only carries a new commit index. Yield before sending it, so that the newly
                // committed writes of this replica's own clients finish first.
                if request.entries.is_empty() {
                    host::yield_now().await;
                }
                AppendRequest { may_omit_replies: true, ..convert::append_out(&request) }
            });

            // The stream needs no deadline: it fails with its connection, and a connection is closed when no data
            // arrives.
            let replies = client.append(requests).await.map_err(|status| self.status(&status))?.into_inner();
            let this = &*self;

            let results = replies.map(move |reply: Result<AppendReply, tonic::Status>| {
                let reply = reply.map_err(|status| this.status(&status))?;
                connection.note_received();
                let result = notices.read_reply(reply).ok_or_else(unexpected)?;
                let term = vote.leader_id.term;
                match &result {
                    Ok(Some(matched)) => connection.note_acknowledged(term, matched.index),
                    // The peer lacks an entry that it has acknowledged, which openraft considers impossible. Report an
                    // error instead of the conflict, so that the leader does not count on this peer.
                    Err(AppendError::Conflict { log_id: at, .. }) if connection.has_acknowledged(term, at.index) => {
                        return Err(lost_log(&connection));
                    }
                    _ => {}
                }
                Ok(result)
            });

            Ok(results.boxed())
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        let question = Body::Vote(self.vote_request(&rpc));
        // Wait for openraft's full time limit (`hard_ttl`), because the voter has to sync its vote to disk before it
        // answers. The long wait does not delay the next election, which starts even while this call is open.
        match self.control(question, RPCTypes::Vote, option.hard_ttl()).await? {
            Body::VoteReply(reply) => Ok(self.read_vote_reply(&rpc, reply)),
            _ => Err(unexpected()),
        }
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        let question = Body::PreVote(self.vote_request(&rpc));
        // Wait for openraft's full time limit (`hard_ttl`), because a late answer is still useful: if this replica has
        // begun another pre-vote by then, openraft counts the answer for the newer pre-vote.
        match self.control(question, RPCTypes::Vote, option.hard_ttl()).await? {
            Body::VoteReply(reply) => Ok(self.read_vote_reply(&rpc, reply)),
            _ => Err(unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Own(source) = snapshot.snapshot else {
            return Err(NetworkError::from_string("a snapshot that is being received cannot be sent").into());
        };

        let connection = self.connection()?;
        let timeout = option.hard_ttl();
        let covered = snapshot.meta.last_log_id.as_ref().map_or(0, |id| id.index);
        let keep_log = || self.outgoing.begin(self.target, covered);

        let sending = async {
            self.wait_while_aside().await;
            let sending = snapshot_transfer::send(&connection, vote, source, &self.snapshots, keep_log);
            TypeConfig::timeout(timeout, sending).await
        };
        let cancel = std::pin::pin!(cancel);
        let sending = std::pin::pin!(sending);
        match futures::future::select(cancel, sending).await {
            futures::future::Either::Left((closed, _)) => Err(closed.into()),
            futures::future::Either::Right((Ok(Ok(vote)), _)) => Ok(SnapshotResponse::new(vote)),
            futures::future::Either::Right((Ok(Err(error)), _)) => {
                tracing::warn!(%error, target = self.target, "sending a snapshot failed; the next attempt resumes it");
                Err(match error {
                    snapshot_transfer::SendError::Status(status) => self.status(&status).into(),
                    other => NetworkError::new(&other).into(),
                })
            }
            futures::future::Either::Right((Err(_), _)) => {
                let action = RPCTypes::InstallSnapshot;
                Err(Timeout { action, id: self.id, target: self.target, timeout }.into())
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let question = Body::Transfer(convert::transfer_out(&request, self.disk.is_handing_over()));
        let Body::TransferReply(reply) = self.control(question, RPCTypes::TransferLeader, option.hard_ttl()).await?
        else {
            return Err(unexpected());
        };

        if reply.refused.is_empty() {
            return Ok(Ok(()));
        }

        tracing::info!(target = self.target, reason = reply.refused, "leadership transfer refused");
        Ok(Err(TransferLeaderError::LogNotFlushed { expected: request.last_log_id().copied(), actual: None }))
    }
}

#[cfg(test)]
mod tests {
    use quilt_state::{Horizon, MemoryStore};

    use super::*;
    use crate::base::settings::Timing;
    use crate::base::types::log_id;
    use crate::disk::snapshot::MemorySnapshots;
    use crate::election::Delays;

    /// Opening a stream waits for openraft's first request, before which openraft pauses after failures. Without a
    /// request, no stream is opened.
    #[tokio::test]
    async fn a_dead_peer_is_retried_only_as_openraft_asks() {
        let peers = Arc::new(Peers::default());
        let applied = Applied::new(Arc::new(MemoryStore::new()), Horizon::default(), 0, (0, 0));
        let snapshots = Arc::new(MemorySnapshots::new(Arc::new(MemoryStore::new())));
        let mut network = Network {
            id: 1,
            peers,
            applied: Arc::new(applied),
            clock: Arc::new(Clock::new(0)),
            lease: Arc::new(Lease::new(Arc::new(Delays::new(Timing::default())))),
            disk: Arc::default(),
            snapshots,
            outgoing: Arc::default(),
            is_routine: |_| false,
        };

        let mut client = network.new_client(2, &Node::new("")).await;
        let option = || RPCOption::new(Duration::from_secs(1));

        let paused = futures::stream::pending::<AppendEntriesRequest<TypeConfig>>();
        let waiting = TypeConfig::timeout(Duration::from_millis(20), client.stream_append(paused, option()));
        assert!(waiting.await.is_err(), "it must wait for the first request");

        let request = AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(log_id(1, 1)),
        };
        let one = futures::stream::iter([request]);
        assert!(matches!(client.stream_append(one, option()).await, Err(RPCError::Unreachable(_))));

        let nothing = futures::stream::iter(Vec::new());
        let mut answers = client.stream_append(nothing, option()).await.expect("having nothing to send is no failure");
        assert!(answers.next().await.is_none());
    }
}

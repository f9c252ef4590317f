//! [`Service`]: answers the gRPC calls of peers: appends, forwarded writes, requests to handlers that run only on the
//! leader, and snapshots. It identifies the peer and passes each request to the part that answers it.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::TypeConfigExt;
use parking_lot::RwLock;
use prost::Message as _;
use quilt_proto::state::RegisterSession;
use quilt_proto::{Key, command};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::admission::Admission;
use super::commit_index::Awaited;
use crate::apply::outcome_waiters::OutcomeWaiters;
use crate::apply::state_machine::Raft;
use crate::base::error::OverBudget;
use crate::base::host::watch;
use crate::base::peer::data_server::Data;
use crate::base::peer::snapshot_transfer_server::SnapshotTransfer;
use crate::base::peer::{
    Answer, AppendReply, AppendRequest, AskReply, AskRequest, BudgetRefusal, ForwardReply, ForwardRequest, Hello,
    SnapshotAsk, SnapshotPart, SnapshotProgress, ask_reply,
};
use crate::base::trace_id::{log_forwarded_writes, trace_service};
use crate::base::types::TypeConfig;
use crate::disk::Disk;
use crate::disk::snapshot::SnapshotHome;
use crate::disk::space::Entries;
use crate::election::Lease;
use crate::election::leadership::Leadership;
use crate::repair::log_guard::LogGuard;
use crate::repair::snapshot_transfer;
use crate::request::contact::Health;
use crate::request::proposer::{Proposer, Shed};
use crate::request::service::{Served, Services};
use crate::state::applied::Applied;
use crate::state::clock::Clock;
use crate::state::hub::Hub;
use crate::transport::connection::introduction;
use crate::transport::wire::PeerId;
use crate::transport::{Peers, convert};

/// How long a forwarded batch waits for a newly elected leader to become ready.
const GAIN_WAIT: Duration = Duration::from_millis(500);
/// How often the call that forwarded a batch of writes checks whether the missing outcomes can still come.
const OUTCOME_CHECK: Duration = Duration::from_millis(1_500);

/// The parts of a replica that the peer service uses.
pub(crate) struct Service {
    pub(crate) admission: Admission,
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) waiters: Arc<OutcomeWaiters>,
    pub(crate) services: Arc<Services>,
    pub(crate) health: Arc<Health>,
    pub(crate) guard: Arc<LogGuard>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) is_routine: fn(&Key) -> bool,
    pub(crate) clock: Arc<Clock>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) about: Arc<RwLock<Bytes>>,
    pub(crate) feature_level: u32,
    pub(crate) snapshots: Arc<dyn SnapshotHome>,
    pub(crate) leadership: watch::Receiver<Leadership>,
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

fn classify_entries(request: &AppendEntriesRequest<TypeConfig>) -> Entries {
    let last = request.entries.last().map(|entry| entry.log_id.index);
    if last < request.leader_commit.map(|id| id.index) { Entries::Backlog } else { Entries::Newest }
}

impl Service {
    pub(super) const fn id(&self) -> u64 {
        self.admission.id.0
    }

    /// Returns the peer's id, or why the peer is refused.
    ///
    /// In `hello` the peer must name this control plane, its epoch (which changes with each restore from a backup) and
    /// this replica. It must also name itself as `proven`, the replica in its certificate.
    pub(super) fn admit(&self, proven: Option<u64>, hello: &Hello) -> Result<u64, String> {
        let admitted = self.admission.check(proven, hello);
        match &admitted {
            Ok(peer) => self.peers.note_received(*peer),
            Err(reason) => tracing::warn!(peer = proven, reason, "a peer was refused"),
        }

        if let Some(peer) = proven
            && hello.cluster == self.admission.cluster
            && hello.epoch != self.admission.epoch
        {
            self.peers.other_epochs.note(peer, hello.epoch);
        }
        admitted
    }

    fn admit_request<T>(&self, request: &Request<T>) -> Result<u64, Status> {
        if let Some(conflict) = self.peers.conflict.get() {
            return Err(Status::unavailable(conflict));
        }

        let proven = request.extensions().get::<PeerId>().map(|peer| peer.0);
        self.admit(proven, &introduction(request.metadata())).map_err(Status::permission_denied)
    }

    /// Whether this replica leads. If it was just elected, waits a moment until it is ready.
    async fn leads(&self) -> bool {
        use openraft::async_runtime::watch::WatchReceiver as _;

        let mut leadership = self.leadership.clone();
        if leadership.borrow().held().is_some() {
            return true;
        }
        if self.raft.metrics().borrow_watched().current_leader != Some(self.id()) {
            return false;
        }

        let elected = async { leadership.wait_for(|now| now.held().is_some()).await.is_ok() };
        TypeConfig::timeout(GAIN_WAIT, elected).await.unwrap_or(false)
    }

    /// Proposes a forwarded batch, and waits for the outcomes as long as they can still come.
    async fn propose_forwarded(&self, request: ForwardRequest) -> ForwardReply {
        let mut reply = ForwardReply { accepted: true, ..ForwardReply::default() };
        if request.txns.is_empty() {
            return reply;
        }

        let mut expected = request.txns.len();
        let ids: Vec<_> = request.txns.iter().filter_map(|txn| txn.request_id).collect();
        let mut waiting = self.waiters.expect(ids.iter().copied());
        let txns = request.txns.into_iter().map(|txn| (txn, None));
        match self.proposer.submit(request.session, request.answered_below, txns) {
            Ok(None) => {}
            Ok(Some(Shed { sequences, limit, over_budget })) => {
                expected = expected.saturating_sub(sequences.len() + over_budget.len());
                for (sequence, OverBudget { message, retry_after_secs }) in over_budget {
                    reply.over_budget.push(BudgetRefusal { sequence, message, retry_after_secs });
                }
                reply.overloaded = sequences;
                limit.clone_into(&mut reply.limit);
            }
            // The leadership has just ended: the sender retries with the next leader.
            Err(refused) => {
                tracing::debug!(?refused, "refused a forwarded batch");
                return reply;
            }
        }

        let mut leadership = self.leadership.clone();
        leadership.mark_unchanged();
        {
            let collect = async {
                while reply.answers.len() < expected
                    && let Some((sequence, outcome)) = waiting.next().await
                {
                    reply.answers.push(Answer { sequence, outcome: Some(outcome) });
                }
            };
            let dropped = async {
                TypeConfig::sleep(OUTCOME_CHECK).await;
                while self.proposer.holds_any(&ids) {
                    TypeConfig::sleep(OUTCOME_CHECK).await;
                }
            };
            // The sender resends whatever has no outcome in the reply.
            TypeConfig::select3(pin!(collect), pin!(leadership.changed()), pin!(dropped)).await;
        }

        reply
    }
}

type Reply<T> = Result<Response<T>, Status>;

type Replies<T> = Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Data for Service {
    type AppendStream = Replies<AppendReply>;

    async fn append(&self, request: Request<Streaming<AppendRequest>>) -> Reply<Self::AppendStream> {
        let from = self.admit_request(&request)?;
        let peers = Arc::clone(&self.peers);
        let lease = Arc::clone(&self.lease);
        let link = peers.link(from);
        let guard = Arc::clone(&self.guard);
        let awaited = Awaited::new(Arc::clone(&self.hub), self.is_routine);
        let noted = Arc::clone(&awaited);
        let space = self.disk.space.clone();
        let lacks_room = Arc::new(AtomicBool::new(false));
        let has_lacked_room = Arc::clone(&lacks_room);

        // A broken stream or an invalid message ends the requests; the leader opens a new stream.
        let requests = tokio_stream::StreamExt::map_while(request.into_inner(), move |message| {
            peers.note_received(from);
            let message = message.ok()?;
            let now = TypeConfig::now();
            let bytes = message.encoded_len();
            link.note_message(bytes, now);
            lease.appended(convert::vote_in(message.vote), now);

            let may_omit_replies = message.may_omit_replies;
            let request = convert::append_in(message);
            let request = request.inspect_err(|error| tracing::error!(%error, from, "invalid append request")).ok()?;

            let entry_bytes = if request.entries.is_empty() { 0 } else { bytes as u64 };
            if !space.takes_entries(entry_bytes, classify_entries(&request)) {
                lacks_room.store(true, Ordering::Relaxed);
                return None;
            }

            noted.note_request(&request, may_omit_replies);
            guard.admits(&request).then_some(request)
        });

        let mut acknowledged = None;
        let results = self.raft.stream_append(requests);
        let replies = tokio_stream::StreamExt::filter_map(results, move |result| match result {
            Ok(result) => awaited.build_reply(&result, &mut acknowledged).map(Ok),
            Err(error) => Some(Err(stopped(error))),
        });

        // With this status the leader pauses before it tries again, as it does for a replica that is down.
        let refusal = futures::stream::once(async move {
            has_lacked_room.load(Ordering::Relaxed).then(|| Err(Status::unavailable("the disk is full")))
        });
        Ok(Response::new(replies.chain(refusal.filter_map(std::future::ready)).boxed()))
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Reply<ForwardReply> {
        use openraft::async_runtime::watch::WatchReceiver as _;

        let from = self.admit_request(&request)?;
        let request = request.into_inner();
        if !self.leads().await {
            let leader = self.raft.metrics().borrow_watched().current_leader;
            return Ok(Response::new(ForwardReply { leader: leader.unwrap_or(0), ..ForwardReply::default() }));
        }

        if request.register_for != 0 {
            if request.register_for != from {
                return Err(Status::permission_denied("a replica registers only its own sessions"));
            }
            let open = RegisterSession { session: request.session, replica: from };
            // A failure is ignored: the sender repeats this registration until its own log shows the session as
            // registered. A session is the id under which one process of a replica numbers its requests.
            let _ = self.proposer.command(command::Kind::RegisterSession(open));
        }
        if request.advance_time {
            // A failure is ignored here too: the sender repeats its request for a new time stamp in the log.
            let _ = self.proposer.advance_time();
        }

        if !request.txns.is_empty()
            && let Ok(follower) = self.peers.get(from)
        {
            follower.note_session(request.session);
        }

        log_forwarded_writes(&request.trace_ids, from);
        let answers = self.propose_forwarded(request).await;
        Ok(Response::new(answers))
    }

    async fn ask(&self, request: Request<AskRequest>) -> Reply<AskReply> {
        let from = self.admit_request(&request)?;
        let AskRequest { service, body, trace_id } = request.into_inner();
        let result = if self.leads().await {
            match trace_service(trace_id.as_deref(), from, &service, self.services.serve(&service, body)).await {
                Served::Body(body) => ask_reply::Result::Body(body),
                Served::Failed(text) => ask_reply::Result::Failed(text),
                Served::NotLeader => ask_reply::Result::NotLeader(true),
                Served::Unknown => ask_reply::Result::UnknownService(true),
            }
        } else {
            ask_reply::Result::NotLeader(true)
        };
        Ok(Response::new(AskReply { result: Some(result) }))
    }
}

#[tonic::async_trait]
impl SnapshotTransfer for Service {
    type InstallStream = ReceiverStream<Result<SnapshotProgress, Status>>;

    type FetchStream = ReceiverStream<Result<SnapshotPart, Status>>;

    async fn fetch(&self, request: Request<Streaming<SnapshotAsk>>) -> Reply<Self::FetchStream> {
        self.admit_request(&request)?;
        let (parts, given) = mpsc::channel(4);
        TypeConfig::spawn(snapshot_transfer::offer(Arc::clone(&self.snapshots), request.into_inner(), parts));
        Ok(Response::new(ReceiverStream::new(given)))
    }

    async fn install(&self, request: Request<Streaming<SnapshotPart>>) -> Reply<Self::InstallStream> {
        self.admit_request(&request)?;
        let (progress_sender, progress) = mpsc::channel(4);
        let raft = self.raft.clone();
        let snapshots = Arc::clone(&self.snapshots);
        let space = self.disk.space.clone();
        TypeConfig::spawn(snapshot_transfer::receive(raft, snapshots, space, request.into_inner(), progress_sender));
        Ok(Response::new(ReceiverStream::new(progress)))
    }
}

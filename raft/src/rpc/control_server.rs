//! The server side of a control connection, which answers votes, heartbeats, read index requests and pings. One task
//! reads requests and writes answers as they become ready.
//!
//! After each heartbeat, this replica votes for no other candidate for a time, its *lease*.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::{Either, select};
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::Select2;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use openraft::type_config::TypeConfigExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::Service;
use crate::base::duration::{micros, millis};
use crate::base::host::wall_ms;
use crate::base::peer::control_frame::Body;
use crate::base::peer::{
    AppendReply, AppendRequest, ControlFrame, PingReply, ReadIndexReply, ReadIndexRequest, RejoinReply, TransferReply,
    TransferRequest, VoteReply, Welcome, read_index_reply, rejoin_reply,
};
use crate::base::types::TypeConfig;
use crate::repair::removal;
use crate::request::read::{RoundError, confirm, confirm_with_follower};
use crate::transport::control::frame::{self, Reader};
use crate::transport::convert;
use crate::transport::reach::Reach;
use crate::transport::wire::PeerStream;
use crate::transport::{PeerError, SILENCE_MAX};

/// Maximum number of requests of one peer answered at once; further ones wait in the socket.
const ANSWERING_MAX: usize = 1_024;
/// How long the answer to a heartbeat waits for the log to become durable; see `append_heartbeat`. A write to an idle
/// disk takes about this long.
const STORED_WITHIN: Duration = Duration::from_millis(1);

/// Serves one peer until its connection closes.
pub(crate) async fn serve(service: Arc<Service>, stream: PeerStream) {
    let peer = stream.peer();
    service.peers.note_connected(peer);

    let (reading, mut writing) = tokio::io::split(stream);
    let mut reader = Reader::new(reading);
    let ended = match introduce(&service, peer, &mut reader, &mut writing).await {
        Ok(()) => answer(&service, peer, &mut reader, &mut writing).await,
        Err(error) => error,
    };

    service.peers.note_disconnected(peer, service.lease.shortest());
    tracing::debug!(peer, %ended, "a peer has closed its control connection");
}

/// Reads the peer's introduction (its first frame, which says who it is), and answers whether the peer is accepted.
async fn introduce(
    service: &Service,
    peer: u64,
    reader: &mut Reader<impl AsyncRead + Send + Unpin>,
    writing: &mut (impl AsyncWrite + Unpin),
) -> Result<(), io::Error> {
    let hello = TypeConfig::timeout(SILENCE_MAX, reader.next()).await.map_err(io::Error::other)??;
    let Some(Body::Hello(hello)) = hello.body else {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer did not introduce itself"));
    };

    let refused = service.admit(Some(peer), &hello).err();
    let welcome = Welcome { refused: refused.clone().unwrap_or_default() };
    write(writing, [ControlFrame { id: 0, body: Some(Body::Welcome(welcome)) }]).await?;

    match refused {
        None => Ok(()),
        Some(reason) => Err(io::Error::new(io::ErrorKind::PermissionDenied, reason)),
    }
}

async fn write(
    writing: &mut (impl AsyncWrite + Unpin),
    frames: impl IntoIterator<Item = ControlFrame>,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    for frame in frames {
        frame::put(&mut buffer, &frame);
    }
    writing.write_all(&buffer).await?;
    writing.flush().await
}

/// Answers requests until the connection ends, and returns the reason.
async fn answer(
    service: &Service,
    peer: u64,
    reader: &mut Reader<impl AsyncRead + Send + Unpin>,
    writing: &mut (impl AsyncWrite + Unpin),
) -> io::Error {
    let mut answering = FuturesUnordered::new();
    loop {
        let full = answering.len() >= ANSWERING_MAX;
        let next = async { if full { std::future::pending().await } else { reader.next().await } };
        let next = TypeConfig::timeout(SILENCE_MAX, next);
        let answered = async {
            match answering.next().await {
                Some(answered) => answered,
                None => std::future::pending().await,
            }
        };
        let step = match select(std::pin::pin!(answered), std::pin::pin!(next)).await {
            Either::Left((answered, _)) => Either::Left(answered),
            Either::Right((asked, _)) => Either::Right(asked),
        };

        match step {
            Either::Left(answered) => {
                if let Err(error) = write(writing, [answered]).await {
                    return error;
                }
            }
            Either::Right(Ok(Ok(frame))) => {
                service.peers.note_received(peer);
                answering.push(reply(service, peer, frame));
            }
            Either::Right(Ok(Err(error))) => return error,
            Either::Right(Err(_)) => {
                return io::Error::new(io::ErrorKind::TimedOut, "the peer sent nothing for too long");
            }
        }
    }
}

async fn reply(service: &Service, peer: u64, request: ControlFrame) -> ControlFrame {
    let body = match request.body {
        Some(body) => handle(service, peer, body).await.unwrap_or_else(Body::Failed),
        None => Body::Failed("this release does not know the request".into()),
    };
    ControlFrame { id: request.id, body: Some(body) }
}

async fn handle(service: &Service, peer: u64, body: Body) -> Result<Body, String> {
    if let Some(conflict) = service.peers.conflict.get()
        && !matches!(body, Body::Ping(_))
    {
        return Err(conflict.clone());
    }

    Ok(match body {
        Body::Heartbeat(request) => Body::AppendReply(handle_heartbeat(service, peer, request).await?),
        Body::Vote(request) | Body::PreVote(request) if request.receiver_is_known && service.guard.holds_nothing() => {
            Body::VoteReply(refuse_without_log(service))
        }
        Body::Vote(request) => Body::VoteReply(handle_vote(service, request).await?),
        Body::PreVote(request) => Body::VoteReply(would_vote(service, &convert::vote_request_in(request)).await?),
        Body::Transfer(request) => Body::TransferReply(handle_transfer(service, request).await?),
        Body::ReadIndex(request) => Body::ReadIndexReply(handle_read_index(service, peer, request).await?),
        Body::Rejoin(_) => Body::RejoinReply(rejoin(service, peer).await?),
        Body::Ping(_) => Body::PingReply(build_report(service, peer)),
        _ => return Err("not a request".into()),
    })
}

async fn handle_heartbeat(service: &Service, peer: u64, request: AppendRequest) -> Result<AppendReply, String> {
    let arrived = TypeConfig::now();
    let cluster_time_ms = request.cluster_time_ms;
    let request = convert::append_in(request).map_err(|error| error.to_string())?;
    if !service.guard.admits(&request) {
        return Err(PeerError::Conflict.to_string());
    }

    let vote = request.vote;
    let result = append_heartbeat(service, request).await.map_err(|error| error.to_string())?;
    // A heartbeat names the last entry that this replica has acknowledged, so a conflict means that the entry is lost.
    if let Err(AppendError::Conflict { log_id, .. }) = &result {
        service.guard.note_reverted(peer, log_id.index);
    }

    let mut lease_ms = 0;
    if result.is_ok() {
        service.disk.note_followed();
        service.clock.follow(cluster_time_ms, arrived);
        lease_ms = millis(service.lease.renew(vote, arrived, service.peers.link(peer).round_trip()));
    }

    // Leave the matched log id out of the answer: the answer may be sent before the log is durable, so it must not say
    // what is stored.
    Ok(AppendReply { lease_ms, ..convert::append_reply_out(&result.map(|_| None)) })
}

/// Refuses a vote or a pre-vote because this replica's log is empty although the candidate has applied entries.
fn refuse_without_log(service: &Service) -> VoteReply {
    tracing::error!(
        "this replica has worked in this control plane before, but its log is empty: it will not vote \
         until a leader has replicated the log to it; if none does, remove it and join it again with a new id"
    );

    let vote = Some(convert::vote_out(&service.raft.metrics().borrow_watched().vote));
    VoteReply { vote, ..VoteReply::default() }
}

async fn handle_vote(service: &Service, request: crate::base::peer::VoteRequest) -> Result<VoteReply, String> {
    let is_transfer = request.leadership_transfer;
    let request = convert::vote_request_in(request);
    let followed = service.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|error| error.to_string())?;

    // Nothing may be awaited from here to the vote: a heartbeat in between would renew the lease.
    if !service.guard.may_elect(request.last_log_id) || !is_transfer && service.lease.holds() {
        return Ok(VoteReply { granted: false, ..would_vote(service, &request).await? });
    }

    // This replica's lease has ended, but openraft keeps a lease of its own that may last longer and would prevent the
    // vote. So mark the request as a transfer from the current leader, for which openraft ignores its lease.
    let request = VoteRequest { leadership_transfer_from: Some(followed), ..request };
    let reply = service.raft.vote(request).await.map_err(|error| error.to_string())?;
    if reply.vote_granted {
        service.lease.postpone_election();
    }

    Ok(to_vote_reply(service, &reply))
}

/// Handles the leader's announcement that it transfers leadership.
async fn handle_transfer(service: &Service, request: TransferRequest) -> Result<TransferReply, String> {
    if request.slow_disk {
        service.disk.note_handover();
    }
    service.peers.open_data_connections();

    let request = convert::transfer_in(request);
    let from = *request.from_leader();
    let done = service.raft.handle_transfer_leader(request).await.map_err(|error| error.to_string())?;
    service.lease.transferred(from);

    let refused = done.err().map(|error| error.to_string()).unwrap_or_default();
    Ok(TransferReply { refused })
}

/// Builds the answer to a ping from `peer`: a report on this replica's own state.
fn build_report(service: &Service, peer: u64) -> PingReply {
    let mark = service.applied.mark();
    let (membership_index, asker_is_member) =
        removal::find_membership(&service.raft.metrics().borrow_watched(), mark.index, peer);
    let reach = Reach::new(&service.raft.metrics().borrow_watched(), &service.peers);
    let (milestone_index, milestone_hash) = service.applied.milestones().last().copied().unwrap_or_default();
    let link = service.peers.link(peer);
    let (acknowledged_term, acknowledged_index) =
        service.peers.get(peer).map(|asker| asker.acknowledged()).unwrap_or_default();
    let (disk_room, disk_spare_bytes) = service.disk.space.report();

    PingReply {
        term: mark.term,
        applied_index: mark.index,
        revision: mark.revision.get(),
        hash_high: mark.hash.0,
        hash_low: mark.hash.1,
        about: service.about.read().clone(),
        milestone_index,
        milestone_hash_high: milestone_hash.0,
        milestone_hash_low: milestone_hash.1,
        log_sync_us: service.disk.sync().map_or(0, micros),
        slowest_log_sync_us: service.disk.speed().slowest_sync.map_or(0, micros),
        disk_is_slow: service.disk.is_slow(),
        wall_ms: wall_ms(),
        disk_room,
        disk_spare_bytes: Some(disk_spare_bytes),
        membership_index,
        asker_is_member,
        is_only_member: service.raft.metrics().borrow_watched().membership_config.nodes().count() == 1,
        feature_level: service.feature_level,
        undialable: service.peers.undialable(),
        linked_voters: reach.linked_voters(),
        has_stepped_down: service.lease.has_stepped_down(),
        is_out_of_service: service.health.is_out_of_service(),
        commits_stall: service.health.commits_stall.load(Ordering::Relaxed),
        leader_is_slow: service.health.leader_is_slow.load(Ordering::Relaxed)
            || service.health.forwarding_stalls.load(Ordering::Relaxed),
        is_syncing: service.disk.pace.is_syncing(),
        is_loading: Some(service.lease.loading.is_loading()),
        last_log_id: service.guard.last_log_id().as_ref().map(convert::id_out),
        acknowledged_term,
        acknowledged_index,
        received_bytes: link.received_bytes(),
        received_bits_per_second: link.received_bits_per_second(TypeConfig::now()),
        conflict: service.peers.conflict.get().cloned(),
    }
}

/// Converts openraft's answer and adds cluster time (the clock that leaders stamp on log entries) to it. Heartbeats
/// carry that time too, but the candidate's process may have started after the last heartbeat.
fn to_vote_reply(service: &Service, reply: &VoteResponse<TypeConfig>) -> VoteReply {
    VoteReply { cluster_time_ms: service.clock.certain_ms(), ..convert::vote_reply_out(reply) }
}

/// Whether this replica would vote for a candidate, by openraft's rules but with this replica's lease.
///
/// This replica also refuses if the candidate lacks entries that a peer has applied, or while an election in which it
/// has voted still waits for disks. If this replica stands for election itself with the same log, the lower id goes
/// first.
async fn would_vote(service: &Service, request: &VoteRequest<TypeConfig>) -> Result<VoteReply, String> {
    let known = service.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await;
    let (vote, last) = known.map_err(|error| error.to_string())?;

    let goes_first =
        request.last_log_id == last && service.id() < request.vote.leader_id.voted_for && service.lease.stands();
    let is_free = !service.lease.holds() && service.guard.may_elect(request.last_log_id) && !service.disk.is_voting();
    let granted = is_free && !goes_first && request.last_log_id >= last && request.vote >= vote;

    Ok(to_vote_reply(service, &VoteResponse::new(vote, last, granted)))
}

/// Passes a heartbeat to openraft, but does not keep the leader waiting for this replica's disk.
///
/// openraft answers when the log is durable up to the entry that the heartbeat names. On a busy or stalled disk that is
/// long after the leader has stopped waiting, and a leader without a quorum of answers stops sending heartbeats, which
/// causes a needless election. A heartbeat asks for less: whether this replica still follows is known as soon as
/// openraft has processed the heartbeat, and a crash cannot change that once this replica's vote for the leader is
/// durable. Only the answers to appends say what is stored.
async fn append_heartbeat(
    service: &Service,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
    let raft = &service.raft;
    let vote = request.vote;
    let mut answered = std::pin::pin!(raft.append_entries(request));
    let follows = std::pin::pin!(async {
        TypeConfig::sleep(STORED_WITHIN).await;
        // openraft processes this request after the heartbeat.
        let known = raft.with_raft_state(move |state| *state.vote_ref() == vote).await;
        matches!(known, Ok(true)) && service.disk.holds_vote(&vote)
    });

    match TypeConfig::select2(answered.as_mut(), follows).await {
        Select2::First(answer) => answer,
        Select2::Second(true) => Ok(Ok(None)),
        Select2::Second(false) => answered.await,
    }
}

/// Answers a replica that has lost its log. The reply names this leader's last log index; that replica must get a state
/// that covers the index before it may take part in Raft again.
///
/// After the request has arrived, a quorum confirms that this replica still leads. The requesting replica is not part
/// of that quorum, since it does not run Raft yet. So every entry that the requesting replica has acknowledged and
/// forgotten, and that another leader could rely on, is in this leader's log.
async fn rejoin(service: &Service, peer: u64) -> Result<RejoinReply, String> {
    if let Ok(connection) = service.peers.get(peer) {
        connection.note_lost_log();
    }

    if let read_index_reply::Result::NotLeader(leader) = read_index(service).await? {
        let leader_address = service.peers.get(leader).ok().map(|leader| leader.address.clone());
        return Ok(RejoinReply { result: Some(rejoin_reply::Result::NotLeader(leader)), vote: None, leader_address });
    }

    let known = service.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await;
    let (vote, last) = known.map_err(|error| error.to_string())?;
    let result = rejoin_reply::Result::LastLogIndex(last.map_or(0, |last| last.index));
    Ok(RejoinReply {
        result: Some(result),
        vote: vote.committed.then(|| convert::vote_out(&vote)),
        leader_address: None,
    })
}

async fn handle_read_index(service: &Service, peer: u64, request: ReadIndexRequest) -> Result<ReadIndexReply, String> {
    // Correctness does not depend on the lease. But a leader whose heartbeats no quorum answers cannot commit, and must
    // not confirm the peer's health.
    let confirmed = if service.lease.holds() {
        confirm_with_follower(&service.raft, peer, request.followed_term).await
    } else {
        None
    };
    let result = match confirmed {
        Some(index) => read_index_reply::Result::ReadIndex(index),
        None => read_index(service).await?,
    };

    // The heartbeats of a round commit only what the peer had acknowledged, and a round may have none. So the peer may need
    // a commit notice.
    if let read_index_reply::Result::ReadIndex(index) = &result
        && let Ok(connection) = service.peers.get(peer)
    {
        connection.note_read_index(*index);
    }

    Ok(ReadIndexReply { result: Some(result) })
}

async fn read_index(service: &Service) -> Result<read_index_reply::Result, String> {
    let leader = service.raft.server_metrics().borrow_watched().current_leader;
    if leader != Some(service.id()) {
        return Ok(read_index_reply::Result::NotLeader(leader.unwrap_or(0)));
    }

    match confirm(&service.raft).await {
        Ok(index) => Ok(read_index_reply::Result::ReadIndex(index)),
        Err(RoundError::Failed) => Err("no quorum confirmed the leadership in time".into()),
        Err(RoundError::Stopped) => Err("the replica has stopped".into()),
    }
}

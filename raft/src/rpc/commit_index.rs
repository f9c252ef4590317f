//! Decides when the leader sends its commit index in a message of its own (decision 90 in `docs/decisions`).
//!
//! Every append and every heartbeat carries the commit index. openraft also makes an append without entries, a *commit
//! notice*, whenever the index rises. The leader holds that notice back unless an entry that it commits is *awaited* by
//! the follower. Every entry is awaited, except a small one that writes only *routine* keys
//! ([`crate::Options::is_routine`]), has no write of that follower, and matches none of its watches.
//!
//! A notice that is held back delays the follower's apply until the first heartbeat after its acknowledgement. Nothing
//! but latency depends on it, and a linearizable read on the follower awaits all entries up to its read index.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use quilt_proto::state::op;
use quilt_proto::{Key, Op, Txn, command};

use crate::base::codec;
use crate::base::peer::AppendReply;
use crate::base::types::{Entry, LogId, TypeConfig};
use crate::state::hub::Hub;
use crate::transport::convert;

type Request = AppendEntriesRequest<TypeConfig>;

/// An append with more bytes is awaited whatever it writes. Decoding it would cost more than a notice.
const ROUTINE_BYTES_MAX: usize = 16 << 10;

/// The index of the last entry of `request`; for a request without entries, that of the entry before it.
fn last_index(request: &Request) -> u64 {
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    last.map_or(0, |id| id.index)
}

/// Whether `request` has only small entries that consist of transactions, and `accepts` returns true for each of them.
fn has_only_txns(request: &Request, accepts: impl Fn(&Txn) -> bool) -> bool {
    let size = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(bytes) => codec::count_plain_bytes(bytes),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    if request.entries.iter().map(size).sum::<usize>() > ROUTINE_BYTES_MAX {
        return false;
    }

    request.entries.iter().all(|entry| {
        let EntryPayload::Normal(bytes) = &entry.payload else { return false };
        let Ok(entry) = codec::decode_entry(bytes) else { return false };

        // An entry without a transaction advances cluster time for a replica that has asked for it.
        let mut has_txn = false;
        for command in &entry.commands {
            match &command.kind {
                Some(command::Kind::Acknowledge(_)) => {}
                Some(command::Kind::Txn(txn)) if accepts(txn) => has_txn = true,
                _ => return false,
            }
        }
        has_txn
    })
}

/// Whether `txn` writes only single keys, and `accepts` returns true for each of them.
fn writes_only(txn: &Txn, accepts: impl Fn(&Key) -> bool) -> bool {
    txn.ops.iter().all(|Op { kind }| {
        let key = match kind {
            Some(op::Kind::Put(put)) => &put.key,
            Some(op::Kind::Delete(delete)) => &delete.key,
            Some(op::Kind::DeleteRange(_)) | None => return false,
        };
        Key::from_bytes(key.clone()).is_ok_and(|key| accepts(&key))
    })
}

/// What the leader knows from a follower's own requests.
#[derive(Clone, Copy)]
pub(super) struct Requested {
    /// The session in which the follower numbers its writes.
    pub(super) session: u64,
    /// The highest index that the follower must apply for its linearizable reads.
    pub(super) read_index: u64,
}

/// The leader's side of one append stream.
pub(super) struct Notices {
    is_routine: fn(&Key) -> bool,
    /// The last entry that the follower awaits.
    awaited_index: AtomicU64,
    /// The task that takes the requests.
    sender: AtomicWaker,
}

impl Notices {
    pub(super) fn new(is_routine: fn(&Key) -> bool) -> Arc<Self> {
        Arc::new(Self { is_routine, awaited_index: AtomicU64::new(0), sender: AtomicWaker::new() })
    }

    /// Records which entries the follower awaits for its watches, and returns the result of the append. Returns `None`
    /// for a reply that this release does not know.
    pub(super) fn read_reply(&self, reply: AppendReply) -> Option<AppendResult<TypeConfig>> {
        // A follower of release 0.4.0 does not say, and awaits every entry.
        let index = reply.awaited_index.unwrap_or(u64::MAX);
        if self.awaited_index.fetch_max(index, Ordering::Relaxed) < index {
            self.sender.wake();
        }

        convert::append_reply_in(reply)
    }

    /// Returns the requests to send: `first`, and those of `rest` but for the notices that nobody awaits. `requested`
    /// must wake the given waker when the read index rises.
    pub(super) fn select_requests(
        self: Arc<Self>,
        first: Request,
        rest: impl Stream<Item = Request> + Send + Unpin,
        requested: impl Fn(&Waker) -> Requested + Send,
    ) -> impl Stream<Item = Request> + Send {
        // Nothing is known about the entries of earlier streams.
        self.awaited_index.fetch_max(last_index(&first), Ordering::Relaxed);

        let mut rest = rest.fuse();
        let mut selection = Selection { notices: self, held: None, sent_commit: first.leader_commit };
        let selected = futures::stream::poll_fn(move |cx| {
            let requested = requested(cx.waker());
            selection.poll_next(cx, &mut rest, requested)
        });
        futures::stream::once(std::future::ready(first)).chain(selected)
    }
}

/// The state of [`Notices::select_requests`].
struct Selection {
    notices: Arc<Notices>,
    /// The newest notice, unless a later request has carried its commit index.
    held: Option<Request>,
    sent_commit: Option<LogId>,
}

impl Selection {
    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        requests: &mut (impl Stream<Item = Request> + Unpin),
        Requested { session, read_index }: Requested,
    ) -> Poll<Option<Request>> {
        let notices = &*self.notices;
        notices.sender.register(cx.waker());

        loop {
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(notice)) if notice.entries.is_empty() => self.held = Some(notice),
                Poll::Ready(Some(append)) => {
                    let is_routine = |txn: &Txn| {
                        txn.request_id.is_none_or(|id| id.session != session) && writes_only(txn, notices.is_routine)
                    };
                    if !has_only_txns(&append, is_routine) {
                        notices.awaited_index.fetch_max(last_index(&append), Ordering::Relaxed);
                    }

                    self.held = None;
                    self.sent_commit = append.leader_commit;
                    return Poll::Ready(Some(append));
                }
                // No heartbeat may follow the end of the stream: the follower may just have been removed.
                Poll::Ready(None) => return Poll::Ready(self.held.take()),
                Poll::Pending => break,
            }
        }

        let sent_index = self.sent_commit.map_or(0, |id| id.index);
        if notices.awaited_index.load(Ordering::Relaxed).max(read_index) <= sent_index {
            return Poll::Pending;
        }

        let Some(notice) = self.held.take() else { return Poll::Pending };
        self.sent_commit = notice.leader_commit;
        Poll::Ready(Some(notice))
    }
}

/// The follower's side of one append stream.
pub(super) struct Awaited {
    hub: Arc<Hub>,
    is_routine: fn(&Key) -> bool,
    /// The last entry that a watch of this replica awaits.
    index: AtomicU64,
    /// Whether the leader does without the replies to its notices.
    may_omit_replies: AtomicBool,
}

impl Awaited {
    pub(super) fn new(hub: Arc<Hub>, is_routine: fn(&Key) -> bool) -> Arc<Self> {
        Arc::new(Self { hub, is_routine, index: AtomicU64::new(0), may_omit_replies: AtomicBool::new(false) })
    }

    pub(super) fn note_request(&self, request: &Request, may_omit_replies: bool) {
        self.may_omit_replies.store(may_omit_replies, Ordering::Relaxed);

        // The leader knows by itself that an entry with other keys is awaited.
        let is_unwatched = |key: &Key| !(self.is_routine)(key) || !self.hub.is_watched(key);
        if !has_only_txns(request, |txn| writes_only(txn, is_unwatched)) {
            self.index.fetch_max(last_index(request), Ordering::Relaxed);
        }
    }

    /// Returns the reply for `result`; `None` if it would only repeat `acknowledged`, the result that was sent last.
    pub(super) fn build_reply(
        &self,
        result: &AppendResult<TypeConfig>,
        acknowledged: &mut Option<LogId>,
    ) -> Option<AppendReply> {
        if let Ok(Some(matched)) = result {
            let is_repeated = acknowledged.replace(*matched) == Some(*matched);
            if is_repeated && self.may_omit_replies.load(Ordering::Relaxed) {
                return None;
            }
        }

        let awaited_index = Some(self.index.load(Ordering::Relaxed));
        Some(AppendReply { awaited_index, ..convert::append_reply_out(result) })
    }
}

#[cfg(test)]
mod tests;

//! Tests which commit notices the leader sends, and which of them the follower answers.

use futures::FutureExt;
use futures::stream::BoxStream;
use openraft::raft::AppendError;
use quilt_proto::{Command, KeyPrefix, RequestId, Revision};
use quilt_state::{Horizon, MemoryStore};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::*;
use crate::base::types::{Vote, log_id};
use crate::state::applied::Applied;

const FOLLOWER_SESSION: u64 = 7;

fn is_lease(key: &Key) -> bool {
    key.parts().resource == "leases"
}

fn put(resource: &str, session: u64, bytes: usize) -> command::Kind {
    let key = Key::new("c", "", resource, "default", "a").expect("valid");
    let txn = Txn::new(Vec::new(), vec![Op::put(&key, vec![b'x'; bytes])]);
    command::Kind::Txn(Txn { request_id: Some(RequestId { session, sequence: 1 }), ..txn })
}

fn put_lease() -> command::Kind {
    put("leases", 1, 10)
}

/// The notice that the entry at `index`, which is the last one, is committed.
fn notice(index: u64) -> Request {
    let last = Some(log_id(1, index));
    Request { vote: Vote::new_committed(1, 1), prev_log_id: last, entries: Vec::new(), leader_commit: last }
}

fn append(index: u64, commands: impl IntoIterator<Item = command::Kind>) -> Request {
    let commands = commands.into_iter().map(|kind| Command { kind: Some(kind) }).collect();
    let bytes = codec::encode_entry(&quilt_proto::Entry { commands, ..quilt_proto::Entry::default() });
    let entry = Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(bytes) };
    Request { entries: vec![entry], ..notice(index - 1) }
}

struct Leader {
    notices: Arc<Notices>,
    read_index: Arc<AtomicU64>,
    offer: mpsc::UnboundedSender<Request>,
    selected: BoxStream<'static, Request>,
}

impl Leader {
    /// Opens a stream to a follower that has the committed entry 1.
    fn open() -> Self {
        let notices = Notices::new(is_lease);
        let (offer, offered) = mpsc::unbounded_channel();
        let offered = UnboundedReceiverStream::new(offered);
        let read_index = Arc::new(AtomicU64::new(0));
        let given = Arc::clone(&read_index);
        let requested =
            move |_: &Waker| Requested { session: FOLLOWER_SESSION, read_index: given.load(Ordering::Relaxed) };
        let selected = Arc::clone(&notices).select_requests(notice(1), offered, requested).boxed();

        let mut leader = Self { notices, read_index, offer, selected };
        assert_eq!(leader.take_commit_index(), Some(1), "the first request is always sent");
        leader
    }

    fn take_commit_index(&mut self) -> Option<u64> {
        Some(self.selected.next().now_or_never()??.leader_commit?.index)
    }

    /// Appends and commits an entry. Returns whether the notice is sent.
    fn commit(&mut self, append: Request) -> bool {
        let index = last_index(&append);
        self.offer.send(append).expect("open");
        assert_eq!(self.take_commit_index(), Some(index - 1));

        self.offer.send(notice(index)).expect("open");
        self.take_commit_index() == Some(index)
    }
}

#[tokio::test]
async fn only_the_notice_of_a_routine_entry_is_held_back() {
    let acknowledge = command::Kind::Acknowledge(quilt_proto::state::Acknowledge::default());
    let expire = command::Kind::Expire(quilt_proto::state::Expire::default());
    let cases = [
        ("a routine key", vec![acknowledge.clone(), put_lease()], false),
        ("another key beside it", vec![put_lease(), put("roles", 1, 10)], true),
        ("a write of the follower", vec![put("leases", FOLLOWER_SESSION, 10)], true),
        ("a large write", vec![put("leases", 1, ROUTINE_BYTES_MAX)], true),
        ("another command", vec![put_lease(), expire], true),
        ("only a time stamp", vec![acknowledge], true),
    ];

    for (what, commands, is_sent) in cases {
        let mut leader = Leader::open();
        assert_eq!(leader.commit(append(2, commands)), is_sent, "{what}");
        assert!(!leader.commit(append(3, [put_lease()])), "the entry after {what}");
    }
}

#[tokio::test]
async fn a_notice_is_sent_once_the_follower_awaits_it() {
    let mut leader = Leader::open();
    let reply = |awaited_index| AppendReply { awaited_index, ..AppendReply::default() };
    assert!(!leader.commit(append(2, [put_lease()])));

    leader.notices.read_reply(reply(Some(1)));
    assert_eq!(leader.take_commit_index(), None);
    leader.notices.read_reply(reply(Some(2)));
    assert_eq!(leader.take_commit_index(), Some(2));

    leader.notices.read_reply(reply(None));
    assert!(leader.commit(append(3, [put_lease()])), "an earlier release awaits every entry");
}

#[tokio::test]
async fn a_notice_is_sent_once_a_read_of_the_follower_needs_it() {
    let mut leader = Leader::open();
    assert!(!leader.commit(append(2, [put_lease()])));

    leader.read_index.store(2, Ordering::Relaxed);
    assert_eq!(leader.take_commit_index(), Some(2));
    assert!(!leader.commit(append(3, [put_lease()])), "the read does not need a later entry");
}

#[tokio::test]
async fn the_last_notice_of_a_stream_is_sent() {
    let mut leader = Leader::open();
    assert!(!leader.commit(append(2, [put_lease()])));

    drop(leader.offer);
    assert_eq!(leader.selected.map(|request| last_index(&request)).collect::<Vec<_>>().await, [2]);
}

fn open_follower() -> (Arc<Hub>, Arc<Awaited>) {
    let applied = Applied::new(Arc::new(MemoryStore::new()), Horizon::default(), 0, (0, 0));
    let hub = Arc::new(Hub::new(Arc::new(applied), 1 << 20));
    (Arc::clone(&hub), Awaited::new(hub, is_lease))
}

#[tokio::test]
async fn a_follower_awaits_what_its_watches_match() {
    let cases = [
        (KeyPrefix::resource("c", "", "leases"), 2),
        (KeyPrefix::namespace("c", "", "leases", "default"), 2),
        (KeyPrefix::namespace("c", "", "leases", "other"), 0),
        (KeyPrefix::resource("other", "", "leases"), 0),
        (KeyPrefix::cluster("c"), 0),
    ];

    for (prefix, awaited_index) in cases {
        let (hub, awaited) = open_follower();
        let watch = hub.watch(prefix.expect("valid"), Revision::ZERO);
        awaited.note_request(&append(2, [put_lease()]), true);

        let reply = awaited.build_reply(&Ok(Some(log_id(1, 2))), &mut None).expect("a reply");
        assert_eq!(reply.awaited_index, Some(awaited_index), "{watch:?}");
    }
}

#[tokio::test]
async fn a_notice_is_answered_only_if_it_is_refused_or_the_leader_needs_it() {
    let (_, awaited) = open_follower();
    let matched = Ok(Some(log_id(1, 2)));
    let refused = Err(AppendError::HigherVote(Vote::new_committed(2, 2)));
    let mut acknowledged = None;

    awaited.note_request(&notice(2), true);
    assert!(awaited.build_reply(&matched, &mut acknowledged).is_some(), "the first request of a stream");
    assert!(awaited.build_reply(&matched, &mut acknowledged).is_none());
    assert!(awaited.build_reply(&refused, &mut acknowledged).is_some());

    awaited.note_request(&notice(2), false);
    assert!(awaited.build_reply(&matched, &mut acknowledged).is_some(), "an earlier release counts the replies");
}

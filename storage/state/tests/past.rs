//! Expired keys: they are part of a revision until a later revision deletes them, on every replica and at any time.
//! Only the latest state hides them as soon as they expire.

use std::sync::Arc;

use quilt_proto::state::{Expire, command, outcome};
use quilt_proto::{Command, Compare, Entry, Key, KeyPrefix, Op, Put, Revision, Txn};
use quilt_state::{ExpiredKeys, Horizon, Input, Limit, Machine, MemoryStore, Payload, Position, View};

struct Replica {
    store: Arc<MemoryStore>,
    machine: Machine<MemoryStore>,
    index: u64,
}

impl Replica {
    fn new() -> Self {
        let store = Arc::new(MemoryStore::new());
        Self { machine: Machine::open(Arc::clone(&store)).expect("opens"), store, index: 0 }
    }

    /// Applies an entry with one command, and returns its outcome if it has one. The entry is stamped with the given
    /// *cluster time*, by which keys expire.
    fn apply(&mut self, at_ms: u64, command: impl Into<Command>) -> Option<outcome::Result> {
        self.index += 1;
        let entry = Entry { at_ms, wall_ms: 0, commands: vec![command.into()] };
        let position = Position { index: self.index, term: 1, leader: 1 };
        let mut applied = self.machine.apply(&[Input { position, payload: Payload::Entry(entry) }]).expect("applies");
        applied.outcomes.pop().and_then(|outcome| outcome.outcome.result)
    }

    fn horizon(&self) -> Horizon {
        self.machine.horizon()
    }

    /// Lists the next key after `after`, and whether there may be more.
    fn page(&self, revision: Revision, expired_keys: ExpiredKeys, after: Option<&Key>) -> (Option<Key>, bool) {
        let horizon = self.horizon();
        let view = View::new(&*self.store, &horizon, revision, expired_keys);
        let page = view.scan(&things(), after, Limit { records: 1, bytes: 1 << 20 }).expect("not compacted");
        (page.records.into_iter().next().map(|(key, _)| key), page.more)
    }

    /// All keys at a revision, listed page by page and checked with a read of each key.
    fn at(&self, revision: Revision) -> Vec<Key> {
        let mut keys = Vec::new();
        let mut after = None;
        loop {
            let (key, more) = self.page(revision, ExpiredKeys::Visible, after.as_ref());
            if let Some(key) = &key {
                keys.push(key.clone());
            }
            if !more {
                break;
            }
            after = key;
        }

        let horizon = self.horizon();
        let view = View::new(&*self.store, &horizon, revision, ExpiredKeys::Visible);
        let read: Vec<Key> = all().into_iter().filter(|key| view.get(key).expect("not compacted").is_some()).collect();
        assert_eq!(keys, read, "get and scan agree");
        keys
    }

    fn newest(&self) -> Vec<Key> {
        let horizon = self.horizon();
        let view = View::newest(&*self.store, &horizon);
        let page = view.scan(&things(), None, Limit { records: 10, bytes: 1 << 20 }).expect("not compacted");
        page.records.into_iter().map(|(key, _)| key).collect()
    }
}

fn things() -> KeyPrefix {
    KeyPrefix::resource("c", "", "things").expect("valid")
}

fn key(name: &str) -> Key {
    Key::new("c", "", "things", "ns", name).expect("valid")
}

fn all() -> Vec<Key> {
    ["a", "b", "lent", "z"].into_iter().map(key).collect()
}

fn put(name: &str, ttl_ms: u64) -> Txn {
    Txn::new(vec![], vec![Put { key: key(name).bytes().clone(), value: "{}".into(), ttl_ms, ..Put::default() }.into()])
}

fn expire() -> Command {
    Command { kind: Some(command::Kind::Expire(Expire { limit: 10 })) }
}

/// Creates three keys, of which `lent` expires at cluster time 100.
fn begin(replica: &mut Replica) -> Revision {
    for (name, ttl_ms) in [("a", 0), ("b", 0), ("lent", 90)] {
        replica.apply(10, put(name, ttl_ms));
    }
    replica.horizon().revision
}

/// Later pages of a list at a revision are consistent with the first one, however much time passes between them, and
/// also on replicas that have applied fewer or more entries.
#[test]
fn pages_of_a_list_are_consistent() {
    let mut early = Replica::new();
    let mut late = Replica::new();
    let revision = begin(&mut early);
    assert_eq!(begin(&mut late), revision);

    let (first, more) = early.page(revision, ExpiredKeys::Visible, None);
    assert!(first == Some(key("a")));
    assert!(more);

    // `lent` has expired, and has not been deleted yet.
    late.apply(150, put("z", 0));
    assert_eq!(late.page(revision, ExpiredKeys::Visible, Some(&key("b"))).0, Some(key("lent")));
    let expired = late.horizon().revision;
    assert_eq!(late.at(expired), all());

    late.apply(151, expire());
    assert_eq!(late.horizon().revision, expired.next());
    assert_eq!(late.at(expired.next()), ["a", "b", "z"].map(key));

    for replica in [&early, &late] {
        assert_eq!(replica.at(revision), ["a", "b", "lent"].map(key));
    }
    assert_eq!(late.at(expired), all(), "a revision does not change");
}

/// The latest state hides a key as soon as it expires, even if there is no new revision since. A view taken at that
/// time still hides it after later writes.
#[test]
fn the_latest_state_hides_expired_keys() {
    let mut replica = Replica::new();
    let revision = begin(&mut replica);

    replica.apply(99, Txn::new(vec![Compare::absent(&key("a"))], vec![]));
    assert_eq!(replica.newest(), ["a", "b", "lent"].map(key), "a millisecond is left");

    replica.apply(100, Txn::new(vec![Compare::absent(&key("a"))], vec![]));
    assert_eq!(replica.newest(), ["a", "b"].map(key));
    assert_eq!(replica.horizon().revision, revision);

    let taken = ExpiredKeys::HiddenAt(replica.horizon().cluster_time_ms);
    replica.apply(101, put("z", 0));
    let horizon = replica.horizon();
    let view = View::new(&*replica.store, &horizon, revision, taken);
    assert_eq!(view.get(&key("lent")).expect("not compacted"), None);
    assert_eq!(replica.page(revision, taken, Some(&key("b"))).0, None);
}

/// Transactions see the latest state: for every kind of compare (precondition), an expired key is absent.
#[test]
fn compares_treat_expired_keys_as_absent() {
    let lent = key("lent");
    let compares = |revision: u64| [Compare::exists(&lent), Compare::at(&lent, Revision::new(revision))];
    let mut replica = Replica::new();
    let revision = begin(&mut replica);

    for (at_ms, exists) in [(99, true), (100, false)] {
        for compare in compares(revision.get()) {
            let result = replica.apply(at_ms, Txn::new(vec![compare], vec![])).expect("a result");
            assert_eq!(matches!(result, outcome::Result::Applied(_)), exists, "{result:?}");
        }
    }

    let again = Txn::new(vec![Compare::absent(&lent)], put("lent", 0).ops);
    assert!(matches!(replica.apply(100, again), Some(outcome::Result::Applied(_))));
    assert_eq!(replica.at(revision), ["a", "b", "lent"].map(key));

    let result = replica.apply(101, Txn::new(vec![], vec![Op::delete(&lent)]));
    assert!(matches!(result, Some(outcome::Result::Applied(_))));
    assert_eq!(replica.at(revision.next()), ["a", "b", "lent"].map(key), "written again");
}

//! Tests of watchers that share a *feed*, the task that reads the events under a key prefix once and passes them to its
//! subscribers. Each watcher must get exactly the events that a plain filter over the whole history gives, and must
//! cost work only for the events that it may select.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_objects::views::select::FieldSelector;
use quilt_proto::{ClusterId, Key, KeyPrefix, Op, ReplicaId, Revision, Txn};
use quilt_raft::{Options, Parts, Replica, WatchError};
use quilt_shares::Pool;
use quilt_values::label_selector::LabelSelector;
use quilt_values::stored::put_built_in;
use serde_json::{Value, json};

use super::WATCH_EVENTS;
use super::change::EventType;
use super::feed::{Feeds, TAGGED_MAX};
use super::mailbox::{BYTES_MAX, Mailbox, Member};
use super::routes::{Interest, Routes};
use super::source::{ChangeSource, NewChanges};
use crate::gate::Gate;
use crate::http::query::{Query, WatchOptions};

thread_local!(static MATCHES: Cell<usize> = const { Cell::new(0) });

/// Counts a comparison of an event with a selection.
pub(super) fn count_match() {
    MATCHES.set(MATCHES.get() + 1);
}

/// Label selectors and field selectors: with one equality, with several, and with none.
const LABELS: [&str; 8] = ["", "app=a", "app=b", "app in (a,b)", "app=a,tier=a", "app!=a", "!tier", "tier,app=b"];
const FIELDS: [&str; 7] = [
    "",
    "spec.nodeName=a",
    "spec.nodeName=",
    "spec.nodeName!=a",
    "spec.nodeName=b,metadata.name=p1",
    "metadata.namespace=n1",
    "status.phase=",
];

fn pods() -> Arc<Kind> {
    Arc::clone(registry().resource("", "v1", "pods").expect("built in"))
}

fn interest(labels: &str, fields: &str) -> Interest {
    let mut options = WatchOptions::parse(&Query::default()).expect("valid").list;
    options.label_selector = labels.into();
    options.field_selector = fields.into();
    Interest::parse(&pods(), &options).expect("valid")
}

fn pod(namespace: &str, name: &str, labels: &Value, node: Option<&str>) -> Value {
    let spec = node.map_or_else(|| json!({}), |node| json!({"nodeName": node}));
    json!({"metadata": {"name": name, "namespace": namespace, "labels": labels}, "spec": spec})
}

/// A replica whose ring buffer of recent events holds only a few, and a model of all that was written to it.
struct World {
    replica: Replica,
    feeds: Feeds,
    objects: HashMap<Key, Value>,
    /// The revision of each change, with the object before and after.
    history: Vec<(Revision, Option<Value>, Option<Value>)>,
}

impl World {
    async fn start() -> Self {
        let options = Options { event_ring_bytes: 4 << 10, ..Options::new(ReplicaId(1), "memory") };
        let replica = Replica::open(options, Parts::memory(), None).await.expect("opens");
        replica.admin().initialize([(ReplicaId(1), String::new())].into()).await.expect("it has no data");

        let mut world = Self {
            replica,
            feeds: Feeds::new(Gate::for_test(None), Pool::new(WATCH_EVENTS)),
            objects: HashMap::new(),
            history: Vec::new(),
        };

        world.write("n0", "first", Some(pod("n0", "first", &json!({}), None))).await;
        world
    }

    fn head(&self) -> Revision {
        self.history.last().expect("written").0
    }

    /// Writes a Pod, or deletes it if `object` is `None`. Returns when watchers can see the change.
    async fn write(&mut self, namespace: &str, name: &str, object: Option<Value>) {
        let key = Key::new("default", "", "pods", namespace, name).expect("valid");
        let before = self.objects.remove(&key);
        if let Some(object) = &object {
            self.objects.insert(key.clone(), object.clone());
        }
        if before == object {
            return;
        }

        let put = |object| Op::from(put_built_in(&key, object, bytes::Bytes::new()));
        let op = object.as_ref().map_or_else(|| Op::delete(&key), put);
        let mut written = self.replica.watch(KeyPrefix::exact(&key), self.replica.own_view().revision());
        self.replica.propose(Txn::new(Vec::new(), vec![op]), Duration::from_secs(10)).await.expect("stored");
        self.history.push((written.next().await.expect("published").upto, before, object));
    }

    fn watch(&self, namespace: Option<&str>, labels: &str, fields: &str, from: Revision) -> Client {
        let prefix = match namespace {
            Some(namespace) => KeyPrefix::namespace("default", "", "pods", namespace),
            None => KeyPrefix::resource("default", "", "pods"),
        };
        let interest = interest(labels, fields);
        let feed = self.feeds.open(&self.replica, &prefix.expect("valid"), &interest, "t");

        let in_namespace = namespace.map(|namespace| format!(",metadata.namespace={namespace}")).unwrap_or_default();
        Client {
            source: ChangeSource::new(feed, interest, from),
            labels: LabelSelector::parse(labels).expect("valid"),
            fields: FieldSelector::parse_any(&format!("{fields}{in_namespace}")).expect("valid"),
            from,
            seen: Vec::new(),
        }
    }

    /// Asserts that a client has seen exactly the events that its selectors give when they are applied to `history` up
    /// to `position`.
    fn check(&self, client: &Client, position: Revision) {
        let matches = |object: &Option<Value>| {
            object.as_ref().is_some_and(|object| client.labels.matches_object(object) && client.fields.matches(object))
        };

        let changes = self.history.iter().filter(|(at, ..)| client.from < *at && *at <= position);
        let expected = changes.filter_map(|(at, before, after)| match (matches(before), matches(after)) {
            (false, false) => None,
            (false, true) => Some((*at, EventType::Added)),
            (true, true) => Some((*at, EventType::Modified)),
            (true, false) => Some((*at, EventType::Deleted)),
        });

        assert_eq!(client.seen, expected.collect::<Vec<_>>(), "{} and {:?}", client.labels, client.fields);
    }

    /// Reads until the client has everything.
    async fn finish(&self, client: &mut Client) {
        loop {
            client.read().expect("not ended");
            if client.bookmark().await >= self.head() {
                return self.check(client, self.head());
            }
            tokio::task::yield_now().await;
        }
    }
}

struct Client {
    source: ChangeSource,
    labels: LabelSelector,
    fields: FieldSelector,
    from: Revision,
    seen: Vec<(Revision, EventType)>,
}

impl Client {
    /// Takes the changes that are ready, without waiting for any.
    fn read(&mut self) -> Result<(), WatchError> {
        if let Some(found) = self.source.next().now_or_never() {
            self.note(found?);
        }
        Ok(())
    }

    async fn bookmark(&mut self) -> Revision {
        let deliveries = self.source.settle().await;
        self.note(NewChanges::Deliveries(deliveries));
        self.source.position()
    }

    fn note(&mut self, found: NewChanges) {
        let selection = &self.source.interest.selection;
        match found {
            NewChanges::Events(events) => {
                self.seen.extend(events.iter().filter_map(|event| {
                    Some((event.revision, EventType::classify(event, selection).expect("readable")?))
                }));
            }
            NewChanges::Deliveries(deliveries) => {
                self.seen.extend(deliveries.iter().map(|one| (one.change.event.revision, one.event_type)));
            }
        }
    }
}

/// Takes one random action: writes or deletes a Pod, or lets clients begin, read, ask for a bookmark or leave. The
/// numbers choose the action and its arguments.
async fn step(world: &mut World, clients: &mut Vec<Client>, numbers: [usize; 5]) {
    let [action, a, b, c, d] = numbers;
    let value = |choice: usize| [None, Some("a"), Some("b")][choice % 3];
    let namespace = ["n0", "n1"][a % 2];
    let name = ["p0", "p1"][a / 2 % 2];
    let chosen = a % clients.len().max(1);

    match (action % 16, clients.get_mut(chosen)) {
        (0..=5, _) => {
            let labels = [("app", value(b)), ("tier", value(c))].into_iter();
            let labels: Value = labels.filter_map(|(key, value)| Some((key, value?))).collect();
            world.write(namespace, name, Some(pod(namespace, name, &labels, value(d)))).await;
        }
        (6, _) => world.write(namespace, name, None).await,
        (7..=10, Some(_)) => {
            for client in clients.iter_mut().skip(chosen) {
                client.read().expect("not ended");
                world.check(client, client.source.position());
            }
        }
        (11, Some(client)) => {
            let position = client.bookmark().await;
            world.check(client, position);
        }
        (12, Some(client)) if b.is_multiple_of(2) => client.source.leave_feed(),
        (12, Some(_)) => drop(clients.swap_remove(chosen)),
        _ => {
            let from = if d.is_multiple_of(2) { world.head() } else { world.history[d % world.history.len()].0 };
            let namespace = a.is_multiple_of(4).then_some("n1");
            clients.push(world.watch(namespace, LABELS[b % LABELS.len()], FIELDS[c % FIELDS.len()], from));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        rng_seed: RngSeed::Fixed(31),
        failure_persistence: None,
        max_shrink_iters: 200,
        ..ProptestConfig::default()
    })]

    /// Watches are complete and exact, whenever watchers begin, read, ask for bookmarks or leave, and whatever they
    /// select.
    #[test]
    fn watches_equal_a_filter_over_history(steps in prop::collection::vec(prop::array::uniform5(0..5040_usize), 150)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let mut world = World::start().await;
            let mut clients = Vec::new();
            for numbers in steps {
                step(&mut world, &mut clients, numbers).await;
            }
            for client in &mut clients {
                world.finish(client).await;
            }
            drop(clients);
            assert!(world.feeds.is_empty());
        });
    }
}

/// Subscribes all clients.
async fn subscribe(clients: &mut [Client]) {
    for client in clients {
        client.read().expect("not ended");
        client.bookmark().await;
        assert!(client.source.is_subscribed());
    }
}

#[tokio::test]
async fn a_watcher_of_a_node_reads_only_the_pods_of_that_node() {
    let mut world = World::start().await;
    let mut client = world.watch(None, "", "spec.nodeName=a", world.head());

    for (node, is_read) in [(None, false), (Some("b"), false), (Some("a"), true), (Some("b"), true)] {
        world.write("n0", "p", Some(pod("n0", "p", &json!({}), node))).await;
        assert_eq!(client.source.next().now_or_never().is_some(), is_read, "on {node:?}");
    }
}

#[tokio::test]
async fn the_watchers_of_further_nodes_share_a_feed() {
    let world = World::start().await;
    let watch = |node: usize| world.watch(None, "", &format!("spec.nodeName=n{node}"), world.head());
    let share_a_feed = |one: &Client, other: &Client| Arc::ptr_eq(&one.source.feed, &other.source.feed);
    let all = world.watch(None, "", "", world.head());

    let mut tagged: Vec<_> = (0..TAGGED_MAX).map(watch).collect();

    assert!(!tagged.iter().any(|client| share_a_feed(client, &all)));
    assert!(share_a_feed(&watch(0), &tagged[0]));
    assert!(share_a_feed(&watch(TAGGED_MAX), &all));
    tagged.pop();
    assert!(!share_a_feed(&watch(TAGGED_MAX), &all));
}

/// An event is compared once with each selector that asks for one of its label or field values, however many watchers
/// there are.
#[tokio::test]
async fn an_event_is_compared_only_with_selectors_that_can_match() {
    let mut world = World::start().await;
    let by_node = (0..200).map(|node| world.watch(Some("n0"), "", &format!("spec.nodeName=n{node}"), world.head()));
    let by_label = (0..200).map(|_| world.watch(Some("n0"), "app=a", "", world.head()));
    let mut clients: Vec<_> = by_node.chain(by_label).collect();
    subscribe(&mut clients).await;

    for (app, node, comparisons) in [("b", "other", 0), ("b", "n7", 1), ("a", "n7", 2), ("b", "n8", 3)] {
        MATCHES.set(0);
        world.write("n0", "p", Some(pod("n0", "p", &json!({"app": app}), Some(node)))).await;
        for client in &mut clients {
            world.finish(client).await;
        }
        assert_eq!(MATCHES.get(), comparisons, "{app} on {node}");
    }
}

/// A watcher whose selector matches no event does not fall behind: not when the ring buffer of recent events wraps, and
/// not when history is compacted.
#[tokio::test]
async fn a_quiet_watcher_outlives_ring_and_history() {
    let mut world = World::start().await;
    let mut clients = ["app=a", "app=b"].map(|labels| world.watch(None, labels, "", world.head()));
    subscribe(&mut clients).await;

    for count in 0..30 {
        world.write("n0", "p", Some(pod("n0", "p", &json!({"app": "b", "count": count.to_string()}), None))).await;
    }
    world.finish(&mut clients[1]).await;

    world.replica.admin().compact(&ClusterId::built_in(), world.head()).await.expect("compacted");
    world.write("n0", "p", Some(pod("n0", "p", &json!({"app": "a"}), None))).await;
    world.finish(&mut clients[0]).await;

    assert_eq!(clients[0].seen, [(world.head(), EventType::Added)]);
}

/// Only a bounded number of changes is queued for a watcher that does not read. Once it reads again, it gets the
/// remaining changes from the history, and subscribes again.
#[tokio::test]
async fn a_slow_watcher_reads_on_from_history() {
    let mut world = World::start().await;
    let mut clients = ["app=a", "app=a"].map(|labels| world.watch(None, labels, "", world.head()));
    subscribe(&mut clients).await;
    let [slow, fast] = &mut clients;

    for count in 0..6 {
        let mut object = pod("n0", "p", &json!({"app": "a"}), None);
        object["spec"]["padding"] = "x".repeat(BYTES_MAX / 5).into();
        world.write("n0", &format!("p{count}"), Some(object)).await;
        world.finish(fast).await;
    }

    slow.read().expect("not ended");
    assert_eq!(slow.seen.len(), 4);
    assert!(!slow.source.is_subscribed());

    world.finish(slow).await;
    subscribe(&mut clients).await;
}

#[test]
fn routes_forget_watchers_that_have_left() {
    let mut routes = Routes::default();
    let selectors = LABELS.iter().flat_map(|labels| FIELDS.map(|fields| [(*labels, fields); 2])).flatten();
    let mailboxes: Vec<_> = selectors
        .map(|(labels, fields)| Arc::new(Mailbox::new(Arc::new(interest(labels, fields)), Revision::ZERO)))
        .collect();

    for mailbox in &mailboxes {
        routes.add(Member(Arc::clone(mailbox)));
    }

    for mailbox in &mailboxes {
        assert!(!mailbox.take().is_closed);
        routes.remove(mailbox);
        assert!(mailbox.take().is_closed);
    }
    assert!(routes.is_empty());
}

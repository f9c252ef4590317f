//! The watch hub: delivers every *event* (one change of one key) that this replica applies, in order, to all watchers.
//!
//! One ring buffer holds the newest transactions, bounded by bytes. A watcher is a cursor into the ring, not a queue,
//! so a slow watcher costs nothing; a watcher that the ring has overtaken reads history from the state until it has
//! caught up. Watchers are woken by prefix (cluster, resource, namespace or exact key), or by a *tag*, a value that the
//! writer has attached to records of a resource. The watchers with the same filter share a *slot*. The hub knows keys,
//! revisions and opaque tags, but does not decode the stored objects.
//!
//! A *row* is one key with its value in the database that stores the state.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quilt_proto::{Event, Key, KeyPrefix, Revision};
use tokio::sync::Notify;

use crate::base::error::WatchError;
use crate::base::host;
use crate::state::applied::Applied;
use crate::state::pause::{IsUrgent, Pause, PausedWatchers};
use crate::state::view::View;

/// Events returned to a watcher at once, unless a single transaction has more.
const BATCH_EVENTS: usize = 512;

/// History rows that a lagging watcher reads at a time.
const HISTORY_EVENTS: usize = 512;

/// Estimated memory of an event besides its key and values.
const EVENT_OVERHEAD_BYTES: usize = 400;

/// One or more whole transactions.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The matching events in revision order.
    pub events: Vec<Arc<Event>>,
    /// Everything up to this revision has been delivered; always the last revision of a transaction.
    pub upto: Revision,
}

struct Txn {
    end: Revision,
    events: Vec<Arc<Event>>,
    bytes: usize,
}

/// The changes that a watch selects.
#[derive(Clone, Debug)]
struct Filter {
    prefix: KeyPrefix,
    /// Only records that carry this tag now or did before the change.
    tag: Option<Bytes>,
}

impl Filter {
    /// The filter's key in the table of slots. A prefix ends in 0x00 and a tag's key in 0x01, so the two never collide.
    fn slot_key(&self) -> Bytes {
        let Some(tag) = &self.tag else { return self.prefix.bytes().clone() };
        tag_slot_key(self.prefix.bytes(), tag)
    }

    fn matches(&self, event: &Event) -> bool {
        self.prefix.contains(&event.key)
            && self.tag.as_ref().is_none_or(|tag| tags(event).any(|carried| carried == tag))
    }
}

fn tag_slot_key(prefix: &[u8], tag: &[u8]) -> Bytes {
    [prefix, tag, &[1]].concat().into()
}

/// The tags of a record before and after the change: losing a tag is a change for watchers of that tag.
fn tags(event: &Event) -> impl Iterator<Item = &Bytes> {
    [&event.record, &event.previous].into_iter().flatten().flat_map(|record| &record.tags)
}

/// The state that all watchers with the same filter share.
struct Slot {
    /// Last revision of the last matching transaction, or an upper bound of it.
    last_match: AtomicU64,
    /// The last range of revisions without a match. Waiting watchers skip this range, however many other keys were
    /// written in it.
    latest: QuietRange,
    /// The oldest range without a match that reaches into the ring. Every match after its end is still in the ring.
    oldest: QuietRange,
    dropped: AtomicBool,
    wake: Notify,
    paused: PausedWatchers,
    /// The number of watchers. Changes only while the ring is locked.
    watchers: AtomicUsize,
}

/// Revisions after `start` up to and including `end`, none of which matches a filter.
///
/// A watcher that has received everything up to `start` may skip to `end`, even if the ring begins between the two.
/// Accessed only while the ring is locked.
#[derive(Default)]
struct QuietRange {
    start: AtomicU64,
    end: AtomicU64,
}

impl QuietRange {
    fn set(&self, start: u64, end: u64) {
        self.start.store(start, Ordering::Relaxed);
        self.end.store(end, Ordering::Relaxed);
    }

    fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed)
    }

    fn skip(&self, position: u64) -> u64 {
        if position < self.start.load(Ordering::Relaxed) { position } else { position.max(self.end()) }
    }
}

impl Slot {
    fn new(head: Revision) -> Self {
        Self {
            // Earlier matches are unknown: assume that the newest transaction matched.
            last_match: AtomicU64::new(head.get()),
            latest: QuietRange::default(),
            oldest: QuietRange::default(),
            dropped: AtomicBool::new(false),
            wake: Notify::new(),
            paused: PausedWatchers::default(),
            watchers: AtomicUsize::new(0),
        }
    }

    /// Records a matching transaction that ends at `end`. `floor` and `head` are the bounds of the ring before this
    /// transaction, and the transactions that were applied together with it, were added. Returns whether watchers have
    /// to be woken.
    fn note_match(&self, end: Revision, head: Revision, floor: Revision) -> bool {
        let last = self.last_match.swap(end.get(), Ordering::Relaxed);
        if last <= head.get() {
            self.latest.set(last, head.get());
            if self.oldest.end() <= floor.get() {
                self.oldest.set(last, head.get());
            }
        }

        last < end.get()
    }

    /// The furthest revision to which a watcher at `position` may skip without missing a match.
    fn skip_quiet(&self, position: Revision) -> Revision {
        Revision::new(self.latest.skip(self.oldest.skip(position.get())))
    }
}

struct Ring {
    txns: VecDeque<Txn>,
    bytes: usize,
    /// Every transaction after this revision, up to `head`, is in the ring.
    floor: Revision,
    head: Revision,
    slots: HashMap<Bytes, Arc<Slot>>,
    stopped: bool,
}

impl Ring {
    /// All slots, sorted by key: wake-ups must happen in the same order in every run of a simulation.
    fn sorted_slots(&self) -> Vec<(Bytes, Arc<Slot>)> {
        let mut slots: Vec<_> = self.slots.iter().map(|(prefix, slot)| (prefix.clone(), Arc::clone(slot))).collect();
        slots.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        slots
    }

    /// Adds the events of one batch of applied log entries, and evicts the oldest transactions beyond `bytes_max`.
    /// `dropped` names the clusters that the batch has deleted. Returns the slots to wake.
    fn publish(
        &mut self,
        events: Vec<Arc<Event>>,
        dropped: &[String],
        head: Revision,
        bytes_max: usize,
    ) -> Vec<Arc<Slot>> {
        let mut woken = self.append(events);
        self.head = self.head.max(head);

        while self.bytes > bytes_max
            && let Some(oldest) = self.txns.pop_front()
        {
            self.bytes -= oldest.bytes;
            self.floor = oldest.end;
        }

        for cluster in dropped {
            let Ok(prefix) = KeyPrefix::cluster(cluster) else { continue };
            for (watched, slot) in self.sorted_slots() {
                if watched.starts_with(prefix.bytes()) {
                    slot.dropped.store(true, Ordering::Relaxed);
                    woken.push(slot);
                }
            }
        }

        woken
    }

    /// Appends events, grouped by transaction, without moving `head` or `floor`. Returns the slots that they match.
    fn append(&mut self, events: Vec<Arc<Event>>) -> Vec<Arc<Slot>> {
        let mut matched = Vec::new();
        let mut txn: Option<Txn> = None;
        for event in events {
            let end = event.txn_end;
            let bytes = estimate_bytes(&event);
            if !self.slots.is_empty() {
                for key in slot_keys(&event) {
                    let Some(slot) = self.slots.get(&key) else { continue };
                    slot.paused.note_event(&event, bytes);
                    let must_wake = slot.note_match(end, self.head, self.floor);
                    if must_wake {
                        matched.push(Arc::clone(slot));
                    }
                }
            }

            self.bytes += bytes;
            match &mut txn {
                Some(open) if open.end == end => {
                    open.events.push(event);
                    open.bytes += bytes;
                }
                _ => {
                    if let Some(complete) = txn.replace(Txn { end, events: vec![event], bytes }) {
                        self.txns.push_back(complete);
                    }
                }
            }
        }

        if let Some(last) = txn {
            self.txns.push_back(last);
        }
        matched
    }
}

pub(crate) struct Hub {
    ring: Mutex<Ring>,
    bytes_max: usize,
    applied: Arc<Applied>,
}

/// Estimates the memory that an event takes in the ring.
fn estimate_bytes(event: &Event) -> usize {
    let value = |record: &Option<Arc<quilt_proto::Record>>| record.as_ref().map_or(0, |record| record.count_bytes());
    EVENT_OVERHEAD_BYTES + event.key.bytes().len() + value(&event.record) + value(&event.previous)
}

/// The end of each part of a key: cluster, group, resource, namespace, name.
fn part_ends(key: &[u8]) -> impl Iterator<Item = usize> + '_ {
    key.iter().enumerate().filter(|(_, byte)| **byte == 0).map(|(at, _)| at + 1)
}

/// The ends of the prefixes that a watch can have: cluster, resource, namespace, the key itself.
fn prefix_ends(key: &[u8]) -> impl Iterator<Item = usize> + '_ {
    part_ends(key).enumerate().filter(|(part, _)| *part != 1).map(|(_, end)| end)
}

/// The keys of all slots that an event may match: those of its prefixes and those of its tags.
fn slot_keys(event: &Event) -> impl Iterator<Item = Bytes> + '_ {
    let key = event.key.bytes();
    let resource = part_ends(key).nth(2).unwrap_or(key.len());
    let tagged = tags(event).map(move |tag| tag_slot_key(&key[..resource], tag));
    prefix_ends(key).map(move |end| key.slice(..end)).chain(tagged)
}

impl Hub {
    /// Creates a hub that starts at the applied state. After a restart, each log entry is either contained in that
    /// state already, or is applied again, which publishes its events again.
    pub(crate) fn new(applied: Arc<Applied>, bytes_max: usize) -> Self {
        let head = applied.horizon().revision;
        let ring = Ring { txns: VecDeque::new(), bytes: 0, floor: head, head, slots: HashMap::new(), stopped: false };
        Self { ring: Mutex::new(ring), bytes_max, applied }
    }

    /// Adds the events of one batch of applied log entries, whose rows are already readable.
    pub(crate) fn publish(&self, events: Vec<Arc<Event>>, dropped: &[String], head: Revision) {
        let woken = self.ring.lock().publish(events, dropped, head, self.bytes_max);
        for slot in woken {
            slot.wake.notify_waiters();
        }
    }

    /// Empties the ring after a snapshot has replaced the state. The events between the old state and the snapshot
    /// never arrived here, so every watcher has to read history.
    pub(crate) fn reset(&self, head: Revision) {
        let slots = {
            let mut ring = self.ring.lock();
            ring.txns.clear();
            ring.bytes = 0;
            ring.head = ring.head.max(head);
            ring.floor = ring.head;
            for slot in ring.slots.values() {
                slot.last_match.store(ring.head.get(), Ordering::Relaxed);
            }
            ring.sorted_slots()
        };

        for (_, slot) in slots {
            slot.wake.notify_waiters();
        }
    }

    pub(crate) fn stop(&self) {
        let slots = {
            let mut ring = self.ring.lock();
            ring.stopped = true;
            ring.sorted_slots()
        };

        for (_, slot) in slots {
            slot.wake.notify_waiters();
        }
    }

    /// Number of distinct filters that are watched.
    pub(crate) fn filters(&self) -> usize {
        self.ring.lock().slots.len()
    }

    /// Whether `key`, its namespace or its resource is watched. A watch of the whole cluster does not count: it keeps
    /// an index, and no client waits for it. Nor does a watch of a tag, so records with tags must not be routine.
    pub(crate) fn is_watched(&self, key: &Key) -> bool {
        let key = key.bytes();
        let ring = self.ring.lock();
        prefix_ends(key).skip(1).any(|end| ring.slots.contains_key(&key[..end]))
    }

    /// Size of the events in the ring.
    pub(crate) fn bytes(&self) -> usize {
        self.ring.lock().bytes
    }

    pub(crate) fn watch(self: &Arc<Self>, prefix: KeyPrefix, from: Revision) -> EventStream {
        self.watch_filter(Filter { prefix, tag: None }, from)
    }

    /// Watches the records of one resource that carry `tag` or have just lost it.
    pub(crate) fn watch_tag(self: &Arc<Self>, resource: KeyPrefix, tag: Bytes, from: Revision) -> EventStream {
        debug_assert_eq!(part_ends(resource.bytes()).count(), 3, "the prefix of a whole resource");
        self.watch_filter(Filter { prefix: resource, tag: Some(tag) }, from)
    }

    fn watch_filter(self: &Arc<Self>, filter: Filter, from: Revision) -> EventStream {
        let slot = {
            let mut ring = self.ring.lock();
            let head = ring.head;
            let slot = ring.slots.entry(filter.slot_key()).or_insert_with(|| Arc::new(Slot::new(head)));
            slot.watchers.fetch_add(1, Ordering::Relaxed);
            Arc::clone(slot)
        };

        EventStream { hub: Arc::clone(self), slot, filter, position: from, start_checked: false, pause: None }
    }
}

/// One watch: every matching change after a revision, in order, each once.
pub struct EventStream {
    hub: Arc<Hub>,
    slot: Arc<Slot>,
    filter: Filter,
    position: Revision,
    /// Whether the starting revision has been checked against compaction and deletion.
    start_checked: bool,
    pause: Option<Box<Pause>>,
}

impl std::fmt::Debug for EventStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EventStream of {:?} at {}", self.filter, self.position)
    }
}

/// What a watcher finds in the ring.
enum RingRead {
    Found(Batch),
    Idle,
    /// The watcher lags: the ring starts after its position.
    Behind,
}

impl EventStream {
    /// Lets the watcher [pause](crate::state::pause) through events that are not urgent.
    #[cfg_attr(simulated, allow(dead_code, reason = "only controllers and scheduler pause"))]
    pub(crate) fn allow_pauses(&mut self, is_urgent: IsUrgent) {
        self.pause = Some(Box::new(Pause::new(is_urgent)));
    }

    /// Returns the next matching transactions. Cancel-safe: dropping the future loses no events.
    ///
    /// # Errors
    /// See [`WatchError`]; the watch has then ended.
    pub async fn next(&mut self) -> Result<Batch, WatchError> {
        let slot = Arc::clone(&self.slot);
        loop {
            // Register for the wake-up before reading, so that a change in between is not missed.
            let mut woken = std::pin::pin!(slot.wake.notified());
            woken.as_mut().enable();
            let pausing = self.pause.as_ref().and_then(|pause| pause.begin(&slot.paused));

            self.check_start()?;
            match (self.read_ring()?, pausing) {
                (RingRead::Found(batch), _) => {
                    if let Some(pause) = &mut self.pause {
                        pause.note_batch(batch.events.iter().map(|event| &**event));
                    }
                    return Ok(batch);
                }
                (RingRead::Idle, Some(pausing)) => pausing.await,
                (RingRead::Idle, None) => {
                    if let Some(pause) = &mut self.pause {
                        pause.end();
                    }
                    host::wait_for_raft(woken).await;
                }
                (RingRead::Behind, _) => {
                    if let Some(batch) = self.read_history()? {
                        return Ok(batch);
                    }
                    host::yield_now().await;
                }
            }
        }
    }

    /// A transaction boundary up to which every matching change has been delivered. It advances without events too.
    #[must_use]
    pub fn position(&self) -> Revision {
        let ring = self.hub.ring.lock();
        let quiet = self.start_checked && self.slot.last_match.load(Ordering::Relaxed) <= self.position.get();
        if quiet { self.position.max(ring.head) } else { self.position }
    }

    /// The newest revision whose events this replica has made available to watches, whether they match this watch or
    /// not.
    ///
    /// A replica makes the events of a write available before it reports the write's success to the client. So no write
    /// that has succeeded through this replica has a newer revision. The exception is a replica that lags: it reports
    /// the outcome that the leader sent without having applied the write.
    #[must_use]
    pub fn head(&self) -> Revision {
        self.hub.ring.lock().head
    }

    /// Refuses a start before the oldest revision that compaction has left, even when the ring still has the events
    /// since that start: clients rely on a watch from a compacted revision failing.
    fn check_start(&mut self) -> Result<(), WatchError> {
        if self.start_checked {
            return Ok(());
        }

        let horizon = self.hub.applied.horizon();
        let cluster = self.filter.prefix.cluster_part();
        if horizon.dropped.contains(cluster) {
            return Err(WatchError::Dropped);
        }

        let floor = horizon.floor(cluster);
        if self.position < floor {
            return Err(WatchError::Compacted { floor });
        }

        self.start_checked = true;
        Ok(())
    }

    fn read_ring(&mut self) -> Result<RingRead, WatchError> {
        let ring = self.hub.ring.lock();
        if ring.stopped {
            return Err(WatchError::Stopped);
        }
        if self.slot.dropped.load(Ordering::Relaxed) {
            return Err(WatchError::Dropped);
        }

        if ring.head <= self.position {
            return Ok(RingRead::Idle);
        }
        if self.slot.last_match.load(Ordering::Relaxed) <= self.position.get() {
            self.position = ring.head;
            return Ok(RingRead::Idle);
        }

        self.position = self.slot.skip_quiet(self.position);
        if self.position < ring.floor {
            return Ok(RingRead::Behind);
        }

        let from = self.position;
        let start = ring.txns.partition_point(|txn| txn.end <= from);
        let mut events = Vec::new();
        let mut upto = ring.head;
        for txn in ring.txns.range(start..) {
            if events.len() >= BATCH_EVENTS {
                break;
            }
            let matching = txn.events.iter().filter(|event| event.revision > from && self.filter.matches(event));
            let before = events.len();
            events.extend(matching.cloned());
            if events.len() > before {
                upto = txn.end;
            }
        }

        if events.is_empty() {
            self.position = ring.head;
            return Ok(RingRead::Idle);
        }

        self.position = upto;
        Ok(RingRead::Found(Batch { events, upto }))
    }

    /// Reads one page of history; `None` when it holds no matching change.
    fn read_history(&mut self) -> Result<Option<Batch>, WatchError> {
        let view = View::newest(&self.hub.applied);
        let (events, upto) = view.changes(self.filter.prefix.cluster_part(), self.position, HISTORY_EVENTS)?;
        self.position = self.position.max(upto);

        let events: Vec<_> = events.into_iter().filter(|event| self.filter.matches(event)).map(Arc::new).collect();
        Ok((!events.is_empty()).then_some(Batch { events, upto }))
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        let mut ring = self.hub.ring.lock();
        // Remove the slot with its last watcher. The count of the `Arc` cannot tell which watcher is the last, because
        // `publish` holds references for a moment while it wakes watchers.
        if self.slot.watchers.fetch_sub(1, Ordering::Relaxed) == 1 {
            ring.slots.remove(&self.filter.slot_key());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use openraft::type_config::TypeConfigExt;
    use quilt_proto::{EventKind, Key};
    use quilt_state::Horizon;

    use super::*;
    use crate::base::types::TypeConfig;
    use crate::disk::parts::Parts;

    const RING_EVENTS: u64 = 20;

    /// A hub with a small ring over clusters without history: an event that has left the ring is compacted.
    struct TestHub {
        applied: Arc<Applied>,
        hub: Arc<Hub>,
        at: u64,
    }

    impl TestHub {
        fn new() -> Self {
            let horizon = Horizon { revision: Revision::new(10), ..Horizon::default() };
            let applied = Arc::new(Applied::new(Parts::memory().store, horizon, 0, (0, 0)));
            let bytes_max = usize::try_from(RING_EVENTS).expect("few") * (EVENT_OVERHEAD_BYTES + 40);
            Self { hub: Arc::new(Hub::new(Arc::clone(&applied), bytes_max)), applied, at: 10 }
        }

        fn change(&mut self, resource: &str) -> u64 {
            self.change_tagged(resource, [&[], &[]])
        }

        /// Changes a record that has these tags before and after.
        fn change_tagged(&mut self, resource: &str, tags: [&[&'static str]; 2]) -> u64 {
            self.at += 1;
            let revision = Revision::new(self.at);

            let floors = Arc::new(BTreeMap::from([("default".to_owned(), self.at)]));
            self.applied.publish(Horizon { revision, floors, ..Horizon::default() }, 0, (0, 0));

            let key = Key::new("default", "", resource, "default", "a").expect("valid");
            let [previous, record] = tags.map(|tags| {
                let tags = tags.iter().map(|tag| Bytes::from_static(tag.as_bytes())).collect();
                Some(Arc::new(quilt_proto::Record { tags, ..quilt_proto::Record::default() }))
            });
            let event = Event { revision, txn_end: revision, key, kind: EventKind::Update, record, previous };
            self.hub.publish(vec![Arc::new(event)], &[], revision);
            self.at
        }

        /// Pushes everything out of the ring with changes to another resource.
        fn overflow(&mut self) {
            for _ in 0..2 * RING_EVENTS {
                self.change("configmaps");
            }
        }

        async fn watch(&self) -> EventStream {
            let prefix = KeyPrefix::resource("default", "", "secrets").expect("valid");
            let mut watch = self.hub.watch(prefix, Revision::new(self.at));
            let idle = TypeConfig::timeout(Duration::from_millis(5), watch.next()).await;
            assert!(idle.is_err(), "{idle:?}");
            watch
        }
    }

    fn revisions(batch: &Batch) -> Vec<u64> {
        batch.events.iter().map(|event| event.revision.get()).collect()
    }

    /// A watch of a resource that seldom changes does not lag because of changes to other resources, however many.
    #[tokio::test]
    async fn a_quiet_watch_does_not_lag() {
        let mut busy = TestHub::new();
        let mut watch = busy.watch().await;

        for _ in 0..4 {
            busy.overflow();
            let first = busy.change("secrets");
            assert_eq!(revisions(&watch.next().await.expect("not lagging")), [first]);
        }

        // The watcher may also read late, after several matches, as long as these are still in the ring.
        busy.overflow();
        let first = busy.change("secrets");
        busy.change("configmaps");
        let second = busy.change("secrets");
        busy.change("configmaps");
        assert_eq!(revisions(&watch.next().await.expect("not lagging")), [first, second]);
    }

    /// After two batches without an urgent event, only an urgent event or the end of the pause wakes a watcher. It misses
    /// nothing.
    #[cfg(not(simulated))]
    #[tokio::test(start_paused = true)]
    async fn a_paused_watch_is_woken_only_by_urgent_events() {
        for is_urgent_sent in [true, false] {
            let mut busy = TestHub::new();
            let mut watch = busy.hub.watch(KeyPrefix::cluster("default").expect("valid"), Revision::new(busy.at));
            watch.allow_pauses(|event| event.key.parts().resource == "pods");
            for _ in 0..2 {
                let mut next = std::pin::pin!(watch.next());
                assert!(futures::poll!(&mut next).is_pending());
                busy.change("configmaps");
                assert!(matches!(futures::poll!(&mut next), std::task::Poll::Ready(Ok(_))));
            }

            let mut next = std::pin::pin!(watch.next());
            assert!(futures::poll!(&mut next).is_pending());
            let mut expected = vec![busy.change("configmaps")];
            assert!(futures::poll!(&mut next).is_pending());

            if is_urgent_sent {
                expected.push(busy.change("pods"));
            }
            let began = tokio::time::Instant::now();
            assert_eq!(revisions(&next.await.expect("not lagging")), expected);
            assert_eq!(began.elapsed().is_zero(), is_urgent_sent);
        }
    }

    /// A watch that has missed a change which has left ring and history receives an error, not silence.
    #[tokio::test]
    async fn a_missed_change_is_an_error() {
        let mut busy = TestHub::new();
        let mut watch = busy.watch().await;

        busy.overflow();
        busy.change("secrets");
        busy.overflow();
        busy.change("secrets");

        let floor = Revision::new(busy.at);
        assert_eq!(watch.next().await.err(), Some(WatchError::Compacted { floor }));
    }

    /// A watch of a tag receives records that carry the tag or have just lost it, and nothing else wakes it. That holds
    /// after the ring has overflowed too.
    #[tokio::test]
    async fn a_tag_watch_receives_only_its_tag() {
        let mut busy = TestHub::new();
        let pods = KeyPrefix::resource("default", "", "pods").expect("valid");
        let mut watch = busy.hub.watch_tag(pods.clone(), Bytes::from_static(b"n=a"), Revision::new(busy.at));
        let mut other = busy.hub.watch_tag(pods, Bytes::from_static(b"n=ab"), Revision::new(busy.at));
        let mut next = Box::pin(watch.next());
        assert!(futures::poll!(&mut next).is_pending());
        assert!(futures::poll!(std::pin::pin!(other.next())).is_pending());

        busy.change_tagged("pods", [&[], &["n=b"]]);
        busy.change_tagged("services", [&[], &["n=a"]]);
        assert!(futures::poll!(&mut next).is_pending());

        busy.change_tagged("pods", [&["n=b"], &["n=b"]]);
        busy.change("pods");
        busy.overflow();
        let gained = busy.change_tagged("pods", [&[], &["n=a"]]);
        let lost = busy.change_tagged("pods", [&["n=a"], &["n=ab"]]);
        assert_eq!(revisions(&next.await.expect("not lagging")), [gained, lost]);
        assert_eq!(revisions(&other.next().await.expect("not lagging")), [lost]);
        assert_eq!(busy.hub.filters(), 2);

        // A reference held in order to wake watchers does not keep the slot.
        let _waking = Arc::clone(&watch.slot);
        drop(watch);
        drop(other);
        assert_eq!(busy.hub.filters(), 0);
    }
}

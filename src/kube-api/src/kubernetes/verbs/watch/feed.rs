//! [`Feed`]: one task that reads the events under a key prefix for all watchers of that prefix.
//!
//! A watcher subscribes with a [`Mailbox`], its queue of changes. The task puts each event into the mailboxes whose
//! selectors match it, and wakes their watchers. A watcher whose mailbox is closed reads on with a cursor of its own.
//!
//! On a replica with few kubelets, the watchers of the Pods of one node have a feed of their own, which reads only the
//! records with that node's tag. So the Pods of other nodes wake nothing there.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quilt_objects::kinds::Kind;
use quilt_proto::{Event, KeyPrefix, Revision};
use quilt_raft::{EventStream, Replica};
use quilt_shares::{Holder, Pool};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::backlog::Backlog;
use super::mailbox::{Mailbox, Member};
use super::routes::{Interest, Routes};
use crate::gate::Gate;

/// After this many events and comparisons, the feed wakes its watchers and yields to other tasks.
const STEPS_PER_TURN: usize = 64;

/// Waking a watcher costs an HTTP frame, a TLS record and a system call, whether it sends one event or ten. So a feed
/// pauses this long for each watcher that it has woken, and the events that arrive during the pause are sent together.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(150);
/// The shortest pause, since timers cannot be shorter. Up to 6 woken watchers thus cause no pause.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(25);

/// The most feeds with a tag. Each reads the history by itself when it has fallen behind, and with more kubelets most
/// changes of Pods concern the replica anyway. Tenants need no shares of this number: a watcher without such a feed gets
/// the same events from the common one.
pub(super) const TAGGED_MAX: usize = 16;

/// A key prefix, a tag, and the memory address of the kind that selectors are applied to.
type FeedKey = (KeyPrefix, Option<Bytes>, usize);

/// The feeds of a replica. Each exists as long as it has a watcher.
#[derive(Clone)]
pub(crate) struct Feeds {
    open: Arc<Mutex<HashMap<FeedKey, Weak<Feed>>>>,
    /// Has a permit for each further feed with a tag.
    tagged: Arc<Semaphore>,
    gate: Arc<Gate>,
    events: Arc<Pool>,
}

impl Feeds {
    pub(crate) fn new(gate: Arc<Gate>, events: Arc<Pool>) -> Self {
        Self { open: Arc::default(), tagged: Arc::new(Semaphore::new(TAGGED_MAX)), gate, events }
    }

    /// Returns the feed for a watcher of `prefix`, and creates it if there is none.
    pub(super) fn open(&self, replica: &Replica, prefix: &KeyPrefix, interest: &Interest, tenant: &str) -> Arc<Feed> {
        let tag = interest.selection.find_tag(prefix);
        let kind = &interest.kind;

        let mut feeds = self.open.lock();
        if let Some(feed) = feeds.get(&key_of(prefix, tag.as_ref(), kind)).and_then(Weak::upgrade) {
            return feed;
        }

        let permit = tag.as_ref().and_then(|_| Arc::clone(&self.tagged).try_acquire_owned().ok());
        let tag = tag.filter(|_| permit.is_some());
        let entry = feeds.entry(key_of(prefix, tag.as_ref(), kind)).or_default();
        if let Some(feed) = entry.upgrade() {
            return feed;
        }

        let feed = Arc::new(Feed {
            feeds: self.clone(),
            backlog: Backlog { pool: Arc::clone(&self.events), tenant: Holder::tenant(tenant) },
            replica: replica.clone(),
            prefix: prefix.clone(),
            tag,
            _permit: permit,
            kind: Arc::clone(kind),
            task: Mutex::new(None),
        });
        *entry = Arc::downgrade(&feed);
        feed
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.open.lock().is_empty()
    }
}

fn key_of(prefix: &KeyPrefix, tag: Option<&Bytes>, kind: &Arc<Kind>) -> FeedKey {
    (prefix.clone(), tag.cloned(), Arc::as_ptr(kind).addr())
}

pub(super) struct Feed {
    feeds: Feeds,
    pub(super) backlog: Backlog,
    replica: Replica,
    prefix: KeyPrefix,
    tag: Option<Bytes>,
    _permit: Option<OwnedSemaphorePermit>,
    /// The kind is kept alive, so that no other kind gets the address in the feed's key.
    kind: Arc<Kind>,
    /// The channel to the task, which starts with the first subscription. It can be unbounded, because a watcher has at
    /// most one command of each sort on its way.
    task: Mutex<Option<UnboundedSender<FeedCommand>>>,
}

impl Feed {
    /// Returns a cursor over the events of this feed's prefix and tag after `from`.
    pub(super) fn read(&self, from: Revision) -> EventStream {
        match &self.tag {
            Some(tag) => self.replica.watch_tag(self.prefix.clone(), tag.clone(), from),
            None => self.replica.watch(self.prefix.clone(), from),
        }
    }

    /// Subscribes to the changes after the revision `after`. The mailbox is closed at once if the feed has already
    /// passed any of them.
    pub(super) fn subscribe(&self, interest: Arc<Interest>, after: Revision) -> Subscription {
        let mut task = self.task.lock();
        let commands = task.take().filter(|commands| !commands.is_closed()).unwrap_or_else(|| {
            let (commands, received) = unbounded_channel();
            let running = run(self.read(after), after, received, self.backlog.clone());
            self.feeds.gate.spawn(&self.backlog.tenant, Box::pin(running));
            commands
        });

        let mailbox = Arc::new(Mailbox::new(interest, after));
        // If the command is never received, its `Member` is dropped, which closes the mailbox.
        drop(commands.send(FeedCommand::Join(Member(Arc::clone(&mailbox)))));
        *task = Some(commands.clone());
        Subscription { mailbox, commands }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        let mut feeds = self.feeds.open.lock();
        let key = key_of(&self.prefix, self.tag.as_ref(), &self.kind);

        // A new watcher may have replaced this feed already.
        if feeds.get(&key).is_some_and(|feed| feed.strong_count() == 0) {
            feeds.remove(&key);
        }
    }
}

enum FeedCommand {
    Join(Member),
    /// Advances a mailbox to the position of the feed.
    Advance(Arc<Mailbox>, oneshot::Sender<()>),
    Leave(Arc<Mailbox>),
}

/// The watcher's end of a mailbox.
pub(super) struct Subscription {
    pub(super) mailbox: Arc<Mailbox>,
    commands: UnboundedSender<FeedCommand>,
}

impl Subscription {
    /// Waits until the feed has advanced the mailbox to the feed's current revision. This has to be requested, because
    /// events that only other watchers want do not advance this mailbox.
    pub(super) async fn advance(&self) {
        let (done, advanced) = oneshot::channel();
        drop(self.commands.send(FeedCommand::Advance(Arc::clone(&self.mailbox), done)));
        // A feed whose task has ended has already advanced all its mailboxes, so an error needs no handling.
        let _ended = advanced.await;
    }

    /// Makes the feed close the mailbox.
    pub(super) fn cancel(&self) {
        drop(self.commands.send(FeedCommand::Leave(Arc::clone(&self.mailbox))));
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.cancel();
    }
}

/// The task of a feed. It runs until there is no watcher, or until `events` fails. In the second case the mailboxes are
/// closed, and each watcher gets the error from its own cursor.
///
/// `passed` is the revision up to which the feed has read events. A watcher that is behind this revision cannot
/// subscribe.
async fn run(
    mut events: EventStream,
    mut passed: Revision,
    mut commands: UnboundedReceiver<FeedCommand>,
    backlog: Backlog,
) {
    let mut routes = Routes::default();

    loop {
        tokio::select! {
            // Commands come first, so that a watcher that has just caught up is subscribed before the next events are
            // delivered.
            biased;
            command = commands.recv() => match command {
                None => return,
                Some(FeedCommand::Join(member)) => {
                    if member.0.reached() >= passed {
                        routes.add(member);
                    }
                }
                Some(FeedCommand::Advance(mailbox, done)) => {
                    mailbox.advance(events.position());
                    let _ended = done.send(());
                }
                Some(FeedCommand::Leave(mailbox)) => {
                    mailbox.advance(events.position());
                    routes.remove(&mailbox);
                }
            },
            batch = events.next() => {
                let Ok(batch) = batch else { break };
                passed = batch.upto;
                let is_current = events.position() >= events.head();
                let woken = u32::try_from(deliver(&routes, &backlog, batch.events).await).unwrap_or(u32::MAX);
                let pause = PAUSE_PER_WATCHER.saturating_mul(woken).min(PAUSE_MAX);
                // A feed that is behind does not pause, since its events already come in batches.
                if pause >= PAUSE_MIN && is_current {
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    commands.close();
    routes.advance(events.position());
}

/// Puts the events into the mailboxes that want them, and wakes their watchers. Returns the number of wake-ups.
async fn deliver(routes: &Routes, backlog: &Backlog, events: Vec<Arc<Event>>) -> usize {
    let mut filled = Vec::new();
    let mut steps = 0;
    let mut woken = 0;

    for event in events {
        steps += 1 + routes.deliver(&event, backlog, &mut filled);
        if steps >= STEPS_PER_TURN {
            steps = 0;
            woken += wake_all(&mut filled);
            tokio::task::yield_now().await;
        }
    }

    woken + wake_all(&mut filled)
}

/// Wakes the watchers of the mailboxes, and empties the list. Returns how many there were.
fn wake_all(filled: &mut Vec<Arc<Mailbox>>) -> usize {
    let count = filled.len();
    for mailbox in filled.drain(..) {
        mailbox.wake();
    }
    count
}

//! [`Source`]: where a watcher gets its changes. It reads with a cursor of its own while it is behind or alone, and
//! subscribes to the feed of its prefix once it is current.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::FutureExt;
use quilt_proto::{Event, Revision};
use quilt_raft::{EventStream, WatchError};

use super::change::Delivery;
use super::feed::{Feed, Subscription};
use super::mailbox::before;
use super::routes::Interest;

pub(super) enum Found {
    /// All events under the prefix. The watcher applies its selectors.
    Events(Vec<Arc<Event>>),
    /// What the feed has matched.
    Deliveries(VecDeque<Delivery>),
}

pub(super) struct Source {
    pub(super) interest: Arc<Interest>,
    /// It rests during a subscription. It is kept, so that the hub remembers for it that the cluster was deleted.
    cursor: EventStream,
    pub(super) feed: Arc<Feed>,
    subscription: Option<Subscription>,
    may_subscribe: bool,
    /// How far subscriptions have brought it.
    reached: Revision,
}

impl Source {
    /// The changes after revision `from`.
    pub(super) fn new(feed: Arc<Feed>, interest: Interest, from: Revision) -> Self {
        let interest = Arc::new(interest);
        let cursor = feed.read(from);
        Self { interest, cursor, feed, subscription: None, may_subscribe: true, reached: from }
    }

    /// Every change up to this revision has been returned.
    pub(super) fn position(&self) -> Revision {
        self.cursor.position().max(self.reached)
    }

    /// From now on, reads every event under the prefix with its own cursor.
    pub(super) fn leave_feed(&mut self) {
        self.may_subscribe = false;
        if let Some(subscription) = &self.subscription {
            subscription.cancel();
        }
    }

    /// Goes back, so that `event` is the next change again.
    pub(super) fn rewind_to(&mut self, event: &Event) {
        self.subscription = None;
        self.reached = before(event.revision);
        self.cursor = self.feed.read(self.reached);
    }

    /// The next changes. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Found, WatchError> {
        loop {
            let deliveries = self.take();
            if !deliveries.is_empty() {
                return Ok(Found::Deliveries(deliveries));
            }
            if let Some(subscription) = &self.subscription {
                subscription.mailbox.filled().await;
                continue;
            }
            // The first look also checks that the start has not been compacted.
            let ready = self.cursor.next().now_or_never();
            let batch = match ready {
                Some(batch) => batch?,
                None if self.subscribe() => continue,
                None => self.cursor.next().await?,
            };
            // Under load a cursor never finds nothing.
            self.subscribe();
            return Ok(Found::Events(batch.events));
        }
    }

    /// Brings the position up to date for a bookmark. Returns the changes that have to be sent before that.
    pub(super) async fn settle(&mut self) -> VecDeque<Delivery> {
        if let Some(subscription) = &self.subscription {
            subscription.advance().await;
        }
        self.take()
    }

    /// Subscribes if the cursor is current. For a lone watcher the feed would only be a detour.
    fn subscribe(&mut self) -> bool {
        if !self.may_subscribe || Arc::strong_count(&self.feed) == 1 {
            return false;
        }
        let head = self.cursor.head();
        let position = self.cursor.position();
        if position >= head {
            self.subscription = Some(self.feed.subscribe(Arc::clone(&self.interest), position));
        }
        self.subscription.is_some()
    }

    /// Empties the mailbox. If that was closed, the cursor continues where it ends.
    fn take(&mut self) -> VecDeque<Delivery> {
        let Some(subscription) = &self.subscription else { return VecDeque::new() };
        let mail = subscription.mailbox.take();
        self.reached = mail.reached;
        if mail.is_closed {
            self.subscription = None;
            if self.cursor.position() < mail.reached {
                self.cursor = self.feed.read(mail.reached);
            }
        }
        mail.deliveries
    }

    #[cfg(test)]
    pub(super) const fn is_subscribed(&self) -> bool {
        self.subscription.is_some()
    }
}

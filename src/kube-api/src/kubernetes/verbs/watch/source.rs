//! [`ChangeSource`]: where a watcher gets its changes from.
//!
//! While the watcher is behind, or is the only one of its key prefix, it reads with a cursor of its own. Once it has
//! caught up, it subscribes to the *feed* of that prefix, a task that matches the events for all its watchers and puts
//! each event into the queues, or *mailboxes*, of the watchers that want it.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::FutureExt;
use quilt_proto::{Event, Revision};
use quilt_raft::{EventStream, WatchError};

use super::change::Delivery;
use super::feed::{Feed, Subscription};
use super::mailbox::before;
use super::routes::Interest;

pub(super) enum NewChanges {
    /// All events under the prefix. The watcher applies its selectors.
    Events(Vec<Arc<Event>>),
    /// The changes that the feed has matched for the watcher.
    Deliveries(VecDeque<Delivery>),
}

pub(super) struct ChangeSource {
    pub(super) interest: Arc<Interest>,
    /// The watcher's own cursor. It is unused during a subscription, but is kept, because the replica tells only open
    /// cursors when their cluster is deleted. This cursor then reports the deletion after the subscription has ended.
    cursor: EventStream,
    pub(super) feed: Arc<Feed>,
    subscription: Option<Subscription>,
    may_subscribe: bool,
    /// The revision up to which subscriptions have delivered the changes.
    reached: Revision,
}

impl ChangeSource {
    /// Creates a source of the changes after the revision `from`.
    pub(super) fn new(feed: Arc<Feed>, interest: Interest, from: Revision) -> Self {
        let interest = Arc::new(interest);
        let cursor = feed.read(from);
        Self { interest, cursor, feed, subscription: None, may_subscribe: true, reached: from }
    }

    /// Returns the revision up to which every change has been returned.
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

    /// Waits for the next changes. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<NewChanges, WatchError> {
        loop {
            let deliveries = self.take();
            if !deliveries.is_empty() {
                return Ok(NewChanges::Deliveries(deliveries));
            }

            if let Some(subscription) = &self.subscription {
                subscription.mailbox.filled().await;
                continue;
            }

            // Poll the cursor before subscribing. This also checks that the revision from which it reads has not been
            // compacted.
            let ready = self.cursor.next().now_or_never();
            let batch = match ready {
                Some(batch) => batch?,
                None => {
                    let is_subscribed = self.subscribe();
                    if is_subscribed {
                        continue;
                    }
                    self.cursor.next().await?
                }
            };

            // Under load the cursor always has events ready, so the watcher also tries to subscribe after each batch.
            self.subscribe();
            return Ok(NewChanges::Events(batch.events));
        }
    }

    /// Brings the position up to date for a bookmark. Returns the changes that have to be sent before the bookmark.
    pub(super) async fn settle(&mut self) -> VecDeque<Delivery> {
        if let Some(subscription) = &self.subscription {
            subscription.advance().await;
        }
        self.take()
    }

    /// Subscribes to the feed if the cursor has caught up, and returns whether there is a subscription. The only
    /// watcher of a prefix does not subscribe, since there is no work that it could share with others.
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

    /// Takes the changes out of the mailbox. If the mailbox was closed, the watcher's own cursor continues after the
    /// last revision that the mailbox has covered.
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

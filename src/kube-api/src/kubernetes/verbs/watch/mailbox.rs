//! [`Mailbox`]: the queue between a *feed*, the task that matches events for many watchers, and one watcher.
//!
//! The queue is bounded. When it is full it closes instead of dropping a change, and the watcher then reads the
//! following changes from the replica's history by itself.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use quilt_proto::{Event, Revision};
use tokio::sync::Notify;

use super::change::Delivery;
use super::routes::Interest;

/// The most bytes of records that a mailbox keeps alive, unless a single change has more. The records are shared with
/// the replica's ring buffer of recent events and with other mailboxes.
pub(super) const BYTES_MAX: usize = 2 << 20;

/// Estimated memory of a change besides its records.
const CHANGE_OVERHEAD_BYTES: usize = 512;

/// The contents of a mailbox.
#[derive(Default)]
pub(super) struct Mail {
    pub(super) deliveries: VecDeque<Delivery>,
    /// Every change that the watcher wants up to this revision is in `deliveries`, or was taken before.
    pub(super) reached: Revision,
    /// Nothing more will come: the watcher has to read on by itself after `reached`.
    pub(super) is_closed: bool,
    bytes: usize,
}

pub(super) struct Mailbox {
    pub(super) interest: Arc<Interest>,
    mail: Mutex<Mail>,
    filled: Notify,
}

impl Mailbox {
    /// Creates a mailbox for the changes after the revision `after`.
    pub(super) fn new(interest: Arc<Interest>, after: Revision) -> Self {
        Self { interest, mail: Mutex::new(Mail { reached: after, ..Mail::default() }), filled: Notify::new() }
    }

    pub(super) fn reached(&self) -> Revision {
        self.mail.lock().reached
    }

    /// Adds the next change. Returns whether the watcher has to be woken for it.
    pub(super) fn push(&self, delivery: Delivery) -> bool {
        let event = &delivery.change.event;
        let revision = event.revision;
        let bytes = weigh(event);

        let mut mail = self.mail.lock();
        if mail.is_closed || revision <= mail.reached {
            return false;
        }

        let was_empty = mail.deliveries.is_empty();
        if !was_empty && mail.bytes + bytes > BYTES_MAX {
            mail.reached = before(revision);
            mail.is_closed = true;
            return false;
        }

        mail.deliveries.push_back(delivery);
        mail.bytes += bytes;
        mail.reached = revision;
        was_empty
    }

    /// Records that there is no further change for the watcher up to `revision`.
    pub(super) fn advance(&self, revision: Revision) {
        let mut mail = self.mail.lock();
        if !mail.is_closed {
            mail.reached = mail.reached.max(revision);
        }
    }

    /// Closes the mailbox, so that the watcher reads this event and all later ones itself.
    pub(super) fn close_before(&self, event: &Event) {
        self.advance(before(event.revision));
        self.close();
    }

    pub(super) fn close(&self) {
        self.mail.lock().is_closed = true;
        self.wake();
    }

    pub(super) fn wake(&self) {
        self.filled.notify_one();
    }

    /// Waits until there may be something to take.
    pub(super) async fn filled(&self) {
        self.filled.notified().await;
    }

    pub(super) fn take(&self) -> Mail {
        let mut mail = self.mail.lock();
        let empty = Mail { reached: mail.reached, is_closed: mail.is_closed, ..Mail::default() };
        std::mem::replace(&mut *mail, empty)
    }
}

pub(super) fn before(revision: Revision) -> Revision {
    Revision::new(revision.get().saturating_sub(1))
}

/// Estimates the memory that an event keeps alive.
pub(super) fn weigh(event: &Event) -> usize {
    let records = event.record.iter().chain(&event.previous);
    CHANGE_OVERHEAD_BYTES + records.map(|record| record.count_bytes()).sum::<usize>()
}

/// The feed's end of a mailbox. Dropping it closes the mailbox, so the watcher always notices when the feed stops
/// serving it, whatever the reason.
pub(super) struct Member(pub(super) Arc<Mailbox>);

impl Drop for Member {
    fn drop(&mut self) {
        self.0.close();
    }
}

//! [`Contact`] and [`Health`]: whether this replica can serve, kept up to date so that a request need not ask a peer.
//!
//! Heartbeats do not show whether a replica can serve: a follower also gets them from a leader that has lost its
//! majority, and over a link that works in one direction only. So once a second each replica asks for a read index, as
//! a linearizable read does.
//! An answer is a *confirmation* that this replica has reached a leader, and that the leader has reached a majority.
//! The tasks that update `Contact` and `Health` are in [`crate::health`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::base::host::watch;
use crate::base::settings::LEASE_MAX;
use crate::election::choice::Obstacle;

/// Contact is lost after this long without a confirmation. This equals the longest *lease*, the time after a heartbeat
/// in which a follower votes for no other replica, so an election does not count as a loss.
pub(crate) const CONTACT_TIMEOUT: Duration = LEASE_MAX;

/// `CONTACT_TIMEOUT` is waited for in this many steps, so that a suspension of the process counts as a single step. A
/// step is also the pause between two confirmations.
pub(crate) const STEPS: u32 = 5;
pub(crate) const STEP: Duration = CONTACT_TIMEOUT.checked_div(STEPS).expect("there are steps");

/// The state of a replica's contact with a leader that has a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Contact {
    /// The replica has just started, and has no confirmation yet.
    Starting,
    /// The replica has contact, and serves.
    Held,
    /// The replica has contact, but does not apply committed entries in time: reads wait.
    Behind,
    /// No leader with a majority answers the replica.
    Lost,
    /// The replica has contact, but the writes that it accepts from clients are not committed.
    Stalled,
    /// The replica's Raft thread does not run, most likely because it waits for the disk.
    Hung,
    /// The replica has contact, but has stepped aside because its disk is full: its state falls behind without limit.
    Aside,
}

impl Contact {
    /// Whether a leader with a majority has answered within the longest lease.
    #[must_use]
    pub const fn has_leader(self) -> bool {
        matches!(self, Self::Held | Self::Behind | Self::Stalled | Self::Aside)
    }

    /// Whether requests that need a leader fail at once.
    pub(crate) const fn is_cut_off(self) -> bool {
        matches!(self, Self::Lost | Self::Hung | Self::Aside)
    }
}

/// What the tasks that watch a replica have found.
pub(crate) struct Health {
    pub(crate) contact: watch::Sender<Contact>,
    /// The read index of the last confirmation.
    pub(crate) confirmed_index: watch::Sender<u64>,
    /// What keeps this replica from making progress as leader.
    pub(crate) obstacle: Mutex<Option<Obstacle>>,
    /// Wakes [`crate::leader::succession`] after each check of the disk, the links or the progress.
    pub(crate) reported: Notify,
    /// The last call that carried writes to the leader has failed on its way.
    pub(crate) forwarding_fails: AtomicBool,
    /// Writes have not reached the leader for several seconds.
    pub(crate) forwarding_stalls: AtomicBool,
    /// This replica leads, and has committed nothing for several seconds although entries wait.
    pub(crate) commits_stall: AtomicBool,
    /// A confirmation takes long, although the links to the other voters are good.
    pub(crate) leader_is_slow: AtomicBool,
    /// The threads that serve clients do not run.
    pub(crate) api_hangs: AtomicBool,
    /// While the replica has stepped aside, the contact that it would have otherwise.
    contact_if_back: Mutex<Option<Contact>>,
}

impl Health {
    pub(crate) fn new(contact: Contact) -> Self {
        Self {
            contact: watch::Sender::new(contact),
            confirmed_index: watch::Sender::new(0),
            obstacle: Mutex::default(),
            reported: Notify::new(),
            forwarding_fails: AtomicBool::default(),
            forwarding_stalls: AtomicBool::default(),
            commits_stall: AtomicBool::default(),
            leader_is_slow: AtomicBool::default(),
            api_hangs: AtomicBool::default(),
            contact_if_back: Mutex::default(),
        }
    }

    pub(crate) fn is_out_of_service(&self) -> bool {
        !matches!(*self.contact.borrow(), Contact::Starting | Contact::Held) || self.api_hangs.load(Ordering::Relaxed)
    }

    /// Records whether the replica has stepped aside for its full disk.
    pub(crate) fn note_aside(&self, is_aside: bool) {
        let mut contact_if_back = self.contact_if_back.lock();
        if is_aside == contact_if_back.is_some() {
            return;
        }

        let found = contact_if_back.unwrap_or_else(|| *self.contact.borrow());
        *contact_if_back = is_aside.then_some(found);
        drop(contact_if_back);
        self.publish(found);
    }

    /// Sets the contact, and logs a change.
    pub(crate) fn publish(&self, found: Contact) {
        let now = match &mut *self.contact_if_back.lock() {
            Some(contact_if_back) => {
                *contact_if_back = found;
                if found.is_cut_off() { found } else { Contact::Aside }
            }
            None => found,
        };

        let before = *self.contact.borrow();
        if before == now {
            return;
        }

        self.contact.send_replace(now);

        let timeout = CONTACT_TIMEOUT;
        match (before, now) {
            (_, Contact::Lost) => {
                tracing::warn!(
                    "no leader: no contact with a majority for {timeout:?}; sending clients to other replicas"
                );
            }
            (_, Contact::Aside) => {
                tracing::warn!("the disk is full: this replica steps aside, and sends clients to other replicas");
            }
            (Contact::Aside, _) => tracing::info!("this replica takes the log again"),
            (_, Contact::Behind) => tracing::warn!("this replica is more than {timeout:?} behind the leader"),
            (_, Contact::Stalled) => tracing::warn!("writes through this replica are not committed"),
            (_, Contact::Hung) => tracing::warn!("the Raft thread has not run for {timeout:?}: check the disk"),
            (Contact::Stalled | Contact::Hung, _) => tracing::info!("this replica serves again"),
            (Contact::Lost, _) => tracing::info!("this replica has contact with a majority again"),
            (Contact::Behind, _) => tracing::info!("this replica has caught up with the leader"),
            (Contact::Starting | Contact::Held, _) => {}
        }
    }
}

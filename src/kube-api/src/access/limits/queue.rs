//! [`SeatQueue`]: shares a replica between tenants, and the part of each tenant between its users. So a tenant gets no more by
//! having more users.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::seats::{Bounds, Full, Seat, Seats};

/// Groups of users that are remembered before those without requests are removed.
const GROUPS_KEPT: usize = 1_000;

/// A user with this many waiting requests floods the replica.
const FLOOD: usize = 16;
/// The pause before each part of a list of such a user, while another group uses the replica. A thread that never pauses
/// keeps its CPU for milliseconds at a time, and everything that is scheduled there waits.
const PAUSE: Duration = Duration::from_millis(1);
/// For how long after its last request a group counts as using the replica.
const RECENTLY: Duration = Duration::from_secs(1);

pub(super) struct SeatQueue {
    /// Seats that the users of one group can take. All groups together get twice as many.
    seats_of_group: u32,
    groups: Arc<Seats>,
    users: Mutex<HashMap<Arc<str>, Weak<Seats>>>,
    recent: Mutex<Recent>,
}

#[derive(Default)]
struct Recent {
    /// The group of the last request, and when that came.
    last: Option<(Arc<str>, Instant)>,
    /// When the last request of any other group came.
    other: Option<Instant>,
}

/// Who waits for a turn.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    /// The users of a tenant, or of a cluster.
    pub(super) group: Arc<str>,
    /// `None` for system identities, which do not wait for other users of their group: the cluster would stop working.
    pub(super) user: Option<Arc<str>>,
    pub(super) seats: u32,
    /// Requests of a user that may wait.
    pub(super) queue: u32,
    /// Whether the response is made while it is sent, each part in a turn of its own.
    pub(super) is_list: bool,
}

/// A request that is worked on, until this is dropped.
#[derive(Debug)]
pub struct Working {
    _user: Option<Seat>,
    _group: Seat,
}

impl SeatQueue {
    pub(super) fn new(seats_of_group: u32) -> Self {
        Self { seats_of_group, groups: Arc::default(), users: Mutex::default(), recent: Mutex::default() }
    }

    pub(super) async fn begin(&self, waiting: &Waiting) -> Result<Working, Full> {
        let Waiting { group, user, seats, queue, .. } = waiting;
        let is_shared = self.note_request(group, Instant::now());
        let all = self.seats_of_group;
        // Some are left for the small requests of other users.
        let most = all - all / 4;
        let seats = most.min(*seats);
        let user = match user {
            Some(user) => {
                let bounds = Bounds { user: most, all, queue: *queue };
                let users = self.users_of(group);
                let seat = users.enter(user, seats, bounds).await?;
                if is_shared && waiting.is_list && users.waiting(user) >= FLOOD {
                    tokio::time::sleep(PAUSE).await;
                }
                Some(seat)
            }
            None => None,
        };
        // What has got here is bounded already, except for system identities.
        let bounds = Bounds { user: all, all: all.saturating_mul(2), queue: u32::MAX };
        Ok(Working { _user: user, _group: self.groups.enter(group, seats, bounds).await? })
    }

    /// Returns whether another group has sent a request recently.
    fn note_request(&self, group: &Arc<str>, now: Instant) -> bool {
        let mut recent = self.recent.lock();
        if let Some((_, at)) = recent.last.replace((Arc::clone(group), now)).filter(|(last, _)| last != group) {
            recent.other = Some(at);
        }
        recent.other.is_some_and(|at| now.duration_since(at) < RECENTLY)
    }

    fn users_of(&self, group: &Arc<str>) -> Arc<Seats> {
        let mut users = self.users.lock();
        if let Some(seats) = users.get(group).and_then(Weak::upgrade) {
            return seats;
        }
        if users.len() >= GROUPS_KEPT {
            users.retain(|_, seats| seats.strong_count() > 0);
        }
        let seats = Arc::default();
        users.insert(Arc::clone(group), Arc::downgrade(&seats));
        seats
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// However many users of a tenant flood a replica, another tenant's request begins at once. So does a request of a
    /// node of the same tenant, as long as the tenant has seats.
    #[tokio::test]
    async fn a_tenant_does_not_delay_others() {
        let turns = SeatQueue::new(8);
        let waiting = |group: &str, user: Option<u32>| Waiting {
            group: group.into(),
            user: user.map(|user| user.to_string().into()),
            seats: 1,
            queue: 100,
            is_list: false,
        };
        let flood: Vec<Waiting> = (0..200).map(|number| waiting("flood", Some(number % 50))).collect();
        let mut flood: Vec<_> = flood.iter().map(|waiting| Box::pin(turns.begin(waiting))).collect();
        let working: Vec<_> = flood.iter_mut().filter_map(|request| request.now_or_never()).collect();
        assert_eq!(working.len(), 8);
        let other = waiting("other", Some(1));
        assert!(turns.begin(&other).now_or_never().is_some_and(|turn| turn.is_ok()));
        let node = waiting("flood", None);
        let mut node = Box::pin(turns.begin(&node));
        assert!((&mut node).now_or_never().is_none());
        drop(working);
        assert!(node.now_or_never().is_some_and(|turn| turn.is_ok()), "it does not wait for the users of its cluster");
    }

    /// Floods are slowed down only for the sake of another tenant.
    #[test]
    fn a_replica_is_shared_for_a_while_after_the_request_of_another_group() {
        let (turns, start) = (SeatQueue::new(8), Instant::now());
        let (flood, other) = (Arc::from("flood"), Arc::from("other"));
        assert!(!turns.note_request(&flood, start) && !turns.note_request(&flood, start));
        assert!(turns.note_request(&other, start));
        assert!(turns.note_request(&flood, start) && turns.note_request(&flood, start + RECENTLY / 2));
        assert!(!turns.note_request(&flood, start + RECENTLY));
    }
}

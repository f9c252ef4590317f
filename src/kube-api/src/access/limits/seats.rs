//! [`Seats`]: how much is worked on at once. Those who wait get their turns one user after the other, however many requests
//! each has sent. A user can never take all seats, so that another one's request begins at once.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The longest that a request waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    /// Seats that one user can take.
    pub(super) user: u32,
    /// Seats of all users together.
    pub(super) all: u32,
    /// Requests of a user that may wait.
    pub(super) queue: u32,
}

/// The user has too many requests in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Full;

#[derive(Debug, Default)]
pub(super) struct Seats {
    state: Mutex<Occupancy>,
}

#[derive(Debug, Default)]
struct Occupancy {
    bounds: Option<Bounds>,
    taken: u32,
    users: HashMap<Arc<str>, User>,
    /// Users with a request that could begin if there were a free seat, each once.
    next: VecDeque<Arc<str>>,
}

#[derive(Debug, Default)]
struct User {
    taken: u32,
    waiting: VecDeque<Waiting>,
    /// Whether it is in `next`.
    is_next: bool,
}

#[derive(Debug)]
struct Waiting {
    seats: u32,
    turn: oneshot::Sender<Seat>,
}

/// Seats that a request has taken. Dropping it frees them.
#[derive(Debug)]
pub(super) struct Seat {
    of: Arc<Seats>,
    user: Arc<str>,
    seats: u32,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.of.free(&self.user, self.seats);
    }
}

impl Seats {
    /// Waits for the turn of a request that needs this many seats.
    pub(super) async fn enter(self: &Arc<Self>, user: &Arc<str>, seats: u32, bounds: Bounds) -> Result<Seat, Full> {
        let seats = seats.min(bounds.user);
        let turn = {
            let mut state = self.state.lock();
            state.bounds = Some(bounds);
            match state.enter(user, seats, bounds)? {
                Some(turn) => turn,
                None => return Ok(self.seat(user, seats)),
            }
        };
        match tokio::time::timeout(WAIT_MAX, turn).await {
            Ok(Ok(seat)) => Ok(seat),
            _ => Err(Full),
        }
    }

    /// How many requests of a user wait.
    pub(super) fn waiting(&self, user: &str) -> usize {
        self.state.lock().users.get(user).map_or(0, |own| own.waiting.len())
    }

    fn seat(self: &Arc<Self>, user: &Arc<str>, seats: u32) -> Seat {
        Seat { of: Arc::clone(self), user: Arc::clone(user), seats }
    }

    fn free(self: &Arc<Self>, user: &Arc<str>, seats: u32) {
        let begin = {
            let mut state = self.state.lock();
            state.free(user, seats);
            state.begin()
        };
        for (user, Waiting { seats, turn }) in begin {
            // If the request is gone, its seats are freed again.
            let _ = turn.send(self.seat(&user, seats));
        }
    }
}

impl User {
    /// Removes the next requests whose clients have gone.
    fn forget_gone(&mut self) {
        while self.waiting.front().is_some_and(|waiting| waiting.turn.is_closed()) {
            self.waiting.pop_front();
        }
    }
}

impl Occupancy {
    /// Takes the seats if there are some, or else returns where to wait.
    fn enter(&mut self, user: &Arc<str>, seats: u32, bounds: Bounds) -> Result<Option<oneshot::Receiver<Seat>>, Full> {
        let is_free = self.next.is_empty() && self.taken + seats <= bounds.all;
        let own = self.users.entry(Arc::clone(user)).or_default();
        let is_allowed = own.taken + seats <= bounds.user;
        if is_free && is_allowed && own.waiting.is_empty() {
            own.taken += seats;
            self.taken += seats;
            return Ok(None);
        }
        let queue = usize::try_from(bounds.queue).unwrap_or(usize::MAX);
        if own.waiting.len() >= queue {
            own.waiting.retain(|waiting| !waiting.turn.is_closed());
            if own.waiting.len() >= queue {
                return Err(Full);
            }
        }
        let (turn, waiting) = oneshot::channel();
        own.waiting.push_back(Waiting { seats, turn });
        if is_allowed && !own.is_next {
            own.is_next = true;
            self.next.push_back(Arc::clone(user));
        }
        Ok(Some(waiting))
    }

    fn free(&mut self, user: &Arc<str>, seats: u32) {
        self.taken = self.taken.saturating_sub(seats);
        let Some(own) = self.users.get_mut(user) else { return };
        own.taken = own.taken.saturating_sub(seats);
        own.forget_gone();
        if own.waiting.is_empty() {
            if own.taken == 0 && !own.is_next {
                self.users.remove(user);
            }
        } else if !own.is_next {
            own.is_next = true;
            self.next.push_back(Arc::clone(user));
        }
    }

    /// The requests that can begin now, one of each user in turn.
    fn begin(&mut self) -> Vec<(Arc<str>, Waiting)> {
        let mut begin = Vec::new();
        let Some(bounds) = self.bounds else { return begin };
        while let Some(user) = self.next.pop_front() {
            let Some(own) = self.users.get_mut(&user) else { continue };
            own.is_next = false;
            own.forget_gone();
            let Some(seats) = own.waiting.front().map(|waiting| waiting.seats) else {
                if own.taken == 0 {
                    self.users.remove(&user);
                }
                continue;
            };
            if own.taken > 0 && own.taken + seats > bounds.user {
                // It comes back when it frees a seat.
                continue;
            }
            if self.taken > 0 && self.taken + seats > bounds.all {
                own.is_next = true;
                self.next.push_front(user);
                break;
            }
            own.taken += seats;
            self.taken += seats;
            if let Some(waiting) = own.waiting.pop_front() {
                begin.push((Arc::clone(&user), waiting));
            }
            if !own.waiting.is_empty() {
                own.is_next = true;
                self.next.push_back(user);
            }
        }
        begin
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const BOUNDS: Bounds = Bounds { user: 4, all: 8, queue: 100 };

    /// A user with a hundred requests takes half of the seats. Others begin at once, and when all seats are taken, they
    /// wait for one request and not for a hundred.
    #[tokio::test]
    async fn a_flood_delays_only_its_sender() {
        let seats = Arc::new(Seats::default());
        let users: Vec<Arc<str>> = ["flood", "b", "c", "d"].map(Arc::from).into();
        let enter = |user: usize| {
            let (seats, user) = (Arc::clone(&seats), Arc::clone(&users[user]));
            Box::pin(async move { seats.enter(&user, 1, BOUNDS).await })
        };
        let mut flood: Vec<_> = (0..100).map(|_| enter(0)).collect();
        let mut begun: VecDeque<Seat> =
            flood.iter_mut().filter_map(|request| request.now_or_never()).map(|seat| seat.expect("a seat")).collect();
        assert_eq!(begun.len(), 4);
        let others = [1, 1, 2, 2].map(|user| enter(user).now_or_never().expect("at once").expect("a seat"));
        let mut late = enter(3);
        assert!((&mut late).now_or_never().is_none(), "all seats are taken");
        drop(begun.pop_front());
        assert!(late.now_or_never().is_some_and(|seat| seat.is_ok()), "the next turn is the new user's");
        drop(others);
        drop(begun);
        let waiting = flood.iter_mut().skip(4).filter_map(|request| request.now_or_never());
        assert_eq!(waiting.map(|seat| seat.expect("a seat")).collect::<Vec<_>>().len(), 4);
        drop(flood);
        assert!(enter(1).await.is_ok());
        assert!(seats.state.lock().users.is_empty(), "nothing is left of users without requests");
    }

    /// A full queue refuses, and requests whose clients have gone make room.
    #[tokio::test]
    async fn queues_are_bounded() {
        let seats = Arc::new(Seats::default());
        let (user, bounds) = (Arc::from("u"), Bounds { user: 1, all: 2, queue: 1 });
        let first = seats.enter(&user, 16, bounds).await.expect("a seat, however large the request is");
        let mut second = Box::pin(seats.enter(&user, 1, bounds));
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(seats.enter(&user, 1, bounds).await.err(), Some(Full));
        drop(second);
        let mut third = Box::pin(seats.enter(&user, 1, bounds));
        assert!((&mut third).now_or_never().is_none());
        drop(first);
        assert!(third.await.is_ok());
    }
}

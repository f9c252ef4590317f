//! [`ListSeats`]: the seats of a long list, from before its first byte until its last.
//!
//! If a list gave up its seats after each chunk, any number of lists would begin, share the CPUs, and miss their
//! deadlines together. If it always kept them, a few clients that do not read would stop all other lists of their user.
//! So a list keeps its seats for as long as its client reads promptly. The list of a slower client frees them, and takes
//! them again for its next chunk, ahead of the lists that have not begun.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt;
use http::Response;
use http_body::Body as _;
use parking_lot::Mutex;
use quilt_raft::Stage;
use quilt_shares::{Claim, Full, Precedence};
use tokio::time::Instant;

use super::queue::{QueuePlace, Working};
use crate::gate::{self, PAUSE_MAX, PausesItself};
use crate::http::problem::Problem;
use crate::store::candidates::Listing;

/// A client that reads this fast keeps its seats. Each chunk gives it the *credit* of the time that this takes.
const BYTES_PER_SECOND: u64 = 8 << 20;
const FIRST_CREDIT: Duration = Duration::from_millis(50);
/// The most credit, which is how long the seats stay with a client that has stopped reading.
const CREDIT_MAX: Duration = Duration::from_millis(100);
/// How soon the credit is looked at again while a chunk is being produced.
const CHECK_AGAIN: Duration = Duration::from_millis(20);
/// The pause before each chunk of a flooding user's list, while another tenant uses the replica. Without the pause, the
/// thread would keep its CPU for milliseconds at a time, and all other threads on that CPU would wait.
const FLOOD_PAUSE: Duration = Duration::from_millis(1);

pub(crate) struct ListSeats {
    place: QueuePlace,
    hold: Arc<Mutex<Hold>>,
    credit: Duration,
    /// Keeps the marks alive that [`ListSeats::mark`] has returned.
    marks: Arc<()>,
}

/// The seats, where a timer can free them. Nothing polls a response while its client does not read.
#[derive(Default)]
struct Hold {
    seats: Option<Working>,
    /// When the credit ends. `None` while a chunk is being produced.
    until: Option<Instant>,
    has_timer: bool,
}

impl ListSeats {
    /// Waits until a long list may begin. A further page of a list has begun already, and goes first.
    pub(crate) async fn take(place: &QueuePlace, listing: Listing) -> Result<Self, Problem> {
        let _stage = Stage::Queue.enter();
        let until = Instant::now() + place.patience;
        gate::wait_to_begin_stream(until).await?;

        let precedence = if listing == Listing::New { place.arrive() } else { Precedence::Begun };
        let seats = place.take_list_seats(precedence, until).await?;
        Ok(Self { place: place.clone(), hold: hold(Some(seats)), credit: FIRST_CREDIT, marks: Arc::default() })
    }

    /// Returns the extension for a response that calls [`ListSeats::resume`] before each chunk.
    pub(crate) fn mark(&self) -> PausesItself {
        PausesItself(Arc::downgrade(&self.marks))
    }

    /// Keeps the seats while the body of `response` is being produced.
    pub(crate) fn send(mut self, mut response: Response<Body>) -> Response<Body> {
        if response.body().size_hint().exact().is_some() {
            return response;
        }

        self.wait_for_client(0);
        response.extensions_mut().insert(self.mark());
        response.map(|body| {
            let chunks =
                futures::stream::try_unfold((body.into_data_stream(), self), |(mut chunks, mut seats)| async move {
                    let _room = seats.resume().await.map_err(axum::Error::new)?;
                    let Some(chunk) = chunks.next().await.transpose()? else { return Ok::<_, axum::Error>(None) };
                    seats.wait_for_client(chunk.len());
                    Ok(Some((chunk, (chunks, seats))))
                });
            Body::from_stream(chunks)
        })
    }

    /// Notes that the client has `bytes` more to read. The seats are freed unless it comes back in time.
    pub(crate) fn wait_for_client(&mut self, bytes: usize) {
        let earned = Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND);
        self.credit = (self.credit + earned).min(CREDIT_MAX);

        let mut hold = self.hold.lock();
        hold.until = Some(Instant::now() + self.credit);
        if !hold.has_timer {
            hold.has_timer = true;
            tokio::spawn(free_when_due(Arc::downgrade(&self.hold)));
        }
    }

    /// Waits until the next chunk may be produced. If the list had to wait for room among its tenant's unread responses,
    /// returns the claim that reserves that room for the chunk.
    pub(crate) async fn resume(&mut self) -> Result<Option<Claim>, Full> {
        let has_seats = self.stop_credit();
        if !has_seats {
            self.take_again().await;
        }
        if self.place.floods_shared_replica() {
            tokio::time::sleep(FLOOD_PAUSE).await;
        }
        if gate::has_room() {
            return Ok(None);
        }

        // Release the seats while waiting for room. Room is freed when the tenant's other lists are sent to their end,
        // and those lists need seats for their remaining chunks.
        self.hold = hold(None);
        let room = gate::wait_for_room(Instant::now() + PAUSE_MAX).await?;
        self.take_again().await;
        Ok(room)
    }

    /// Stops the use of the credit, and returns whether the list still has its seats.
    fn stop_credit(&mut self) -> bool {
        let mut hold = self.hold.lock();
        if let Some(until) = hold.until.take() {
            self.credit = until.saturating_duration_since(Instant::now());
        }
        hold.seats.is_some()
    }

    /// Waits for the seats again. A response that has begun cannot be refused, so in the end it goes on without them.
    async fn take_again(&mut self) {
        let until = Instant::now() + self.place.patience;
        self.hold = hold(self.place.take_list_seats(Precedence::Begun, until).await.ok());
    }
}

fn hold(seats: Option<Working>) -> Arc<Mutex<Hold>> {
    Arc::new(Mutex::new(Hold { seats, ..Hold::default() }))
}

/// Frees the seats once the credit has ended. Returns earlier if the list has ended.
async fn free_when_due(hold: Weak<Mutex<Hold>>) {
    while let Some(next_check) = hold.upgrade().and_then(|hold| hold.lock().free_if_due()) {
        tokio::time::sleep_until(next_check).await;
    }
}

impl Hold {
    /// Frees the seats if the credit has ended. Otherwise returns when to look again.
    fn free_if_due(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let Some(until) = self.until else { return Some(now + CHECK_AGAIN) };
        if until > now {
            return Some(until);
        }

        self.seats = None;
        None
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::try_join_all;

    use super::*;
    use crate::access::limits::Class;
    use crate::access::limits::queue::tests::open;

    /// Returns a place, and the lists that have all of its seats.
    async fn begin_lists() -> (QueuePlace, Vec<ListSeats>) {
        let place = QueuePlace::new(&open(), Class::Get, Duration::from_secs(600));
        let lists = try_join_all((0..4).map(|_| ListSeats::take(&place, Listing::New))).await.expect("seats");
        (place, lists)
    }

    #[tokio::test]
    async fn a_list_keeps_its_seats_from_chunk_to_chunk() {
        let (place, mut lists) = begin_lists().await;
        let mut next = ListSeats::take(&place, Listing::New).boxed();
        assert!((&mut next).now_or_never().is_none());

        lists[0].wait_for_client(64 << 10);
        assert!(lists[0].resume().now_or_never().is_some());
        assert!((&mut next).now_or_never().is_none());

        lists.pop();
        assert!(next.now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_client_that_stops_reading_lets_another_list_begin_and_is_next_when_it_returns() {
        let (place, mut lists) = begin_lists().await;

        lists[0].wait_for_client(64 << 10);
        let other = ListSeats::take(&place, Listing::New).await.expect("seats");

        let mut new = ListSeats::take(&place, Listing::New).boxed();
        assert!((&mut new).now_or_never().is_none());
        let mut returned = lists[0].resume().boxed();
        assert!((&mut returned).now_or_never().is_none());

        drop(other);
        assert!(returned.now_or_never().is_some());
        assert!(new.now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_further_page_goes_before_a_new_list() {
        let (place, mut lists) = begin_lists().await;
        let mut waiting = [Listing::New, Listing::Continued].map(|listing| ListSeats::take(&place, listing).boxed());
        assert!(waiting.iter_mut().all(|list| list.now_or_never().is_none()));

        lists.pop();

        assert_eq!(waiting.each_mut().map(|list| list.now_or_never().is_some()), [false, true]);
    }
}

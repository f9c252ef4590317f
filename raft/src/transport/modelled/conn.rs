//! A simulated connection. It has one *lane* for each direction, on which items arrive in order, late, or not at all.
//! As with TCP, no item is lost while the connection is open; if nothing gets through for long, the connection ends.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::net::Net;
use crate::base::host::modelled::{Host, Sleep, now_ns, sleep};

/// A silent connection is closed after this time, as the keep-alives of the real transport would close it.
const SILENCE_MAX_NS: u64 = 4_000_000_000;

/// A larger write arrives in pieces.
const PIECE_BYTES: usize = 16 << 10;

pub(crate) enum Item {
    /// The head of a response.
    Head(Box<http::response::Parts>),
    Data(Bytes),
    Trailers(Box<http::HeaderMap>),
    End,
}

/// The connection was reset, or has been silent for too long.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the connection was reset")]
pub(crate) struct Broken;

#[derive(Default)]
struct Lane {
    /// The items under way, each with its time of arrival in virtual nanoseconds.
    items: VecDeque<(u64, Item)>,
    last_due: u64,
    /// After a network cut nothing arrives before the sender's next attempt.
    resume_at: u64,
    silent_since: Option<u64>,
    reader: Option<Waker>,
    reader_dropped: bool,
    writer: Option<Waker>,
}

#[derive(Default)]
struct ConnState {
    reset_at: Option<u64>,
    lanes: [Lane; 2],
}

/// A connection between two hosts. Lane 0 leads from the client to the server, lane 1 back.
pub(crate) struct Conn {
    net: Arc<Net>,
    ends: [Host; 2],
    state: Mutex<ConnState>,
}

/// One end of a connection.
pub(crate) struct End {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
}

pub(crate) fn connect(net: &Arc<Net>, from: &Host, to: &Host) -> (End, End) {
    let conn = Arc::new(Conn { net: Arc::clone(net), ends: [from.clone(), to.clone()], state: Mutex::default() });
    net.add(&conn);
    let end = |write: usize| End {
        reader: Reader { conn: Arc::clone(&conn), lane: 1 - write, timer: None },
        writer: Writer { conn: Arc::clone(&conn), lane: write },
    };
    (end(0), end(1))
}

impl Conn {
    /// Sender and receiver of a lane.
    fn direction(&self, lane: usize) -> (&Host, &Host) {
        let [first, second] = &self.ends;
        if lane == 0 { (first, second) } else { (second, first) }
    }

    /// Resets the connection at the time `at` if `matches` is true for the host at either end.
    pub(crate) fn reset_if(&self, at: u64, matches: impl Fn(&Host) -> bool) {
        if self.ends.iter().any(matches) {
            self.state.lock().reset_at.get_or_insert(at);
        }
    }

    /// Ends a network cut: the senders retry at the time `at`.
    pub(crate) fn resume(&self, at: u64) {
        for lane in &mut self.state.lock().lanes {
            if lane.silent_since.is_some() {
                lane.resume_at = at;
            }
        }
    }

    pub(crate) fn wake(&self) {
        let wakers: Vec<_> = {
            let mut state = self.state.lock();
            state.lanes.iter_mut().flat_map(|lane| [lane.reader.take(), lane.writer.take()]).flatten().collect()
        };
        for waker in wakers {
            waker.wake();
        }
    }
}

/// The receiving end of a lane.
pub(crate) struct Reader {
    conn: Arc<Conn>,
    lane: usize,
    /// When to poll again.
    timer: Option<(u64, Sleep)>,
}

impl Reader {
    /// Returns the next item once it has arrived. After the end, returns the end again.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Item, Broken>> {
        let now = now_ns();
        let conn = &self.conn;
        let (from, to) = conn.direction(self.lane);
        let blocked = conn.net.is_cut(from.id(), to.id());
        let silent = blocked || conn.net.is_cut(to.id(), from.id()) || from.is_dead() || from.is_paused();

        let mut state = conn.state.lock();
        let state = &mut *state;
        let lane = &mut state.lanes[self.lane];
        if silent {
            lane.silent_since.get_or_insert(now);
        } else {
            lane.silent_since = None;
        }

        let given_up = lane.silent_since.map(|since| since + SILENCE_MAX_NS);
        if let Some(at) = given_up.filter(|at| *at <= now) {
            // The reader has given up on the silent connection, so reset it as of that time. This overrides a reset
            // that is still under way and would arrive later.
            state.reset_at = Some(state.reset_at.map_or(at, |reset| reset.min(at)));
        }
        if state.reset_at.is_some_and(|at| at <= now) {
            return Poll::Ready(Err(Broken));
        }

        let next = if blocked { None } else { lane.items.front() };
        let arrives = next.map(|(due, _)| (*due).max(lane.resume_at));
        if arrives.is_some_and(|at| at <= now) {
            if let Some((_, Item::End)) = lane.items.front() {
                return Poll::Ready(Ok(Item::End));
            }
            if let Some((_, item)) = lane.items.pop_front() {
                return Poll::Ready(Ok(item));
            }
        }

        lane.reader = Some(cx.waker().clone());
        let poll_again = [arrives, given_up, state.reset_at].into_iter().flatten().min();
        if self.timer.as_ref().map(|(at, _)| *at) != poll_again {
            self.timer = poll_again.map(|at| (at, sleep(Duration::from_nanos(at.saturating_sub(now)))));
        }
        if let Some((_, timer)) = &mut self.timer
            && Pin::new(timer).poll(cx).is_ready()
        {
            cx.waker().wake_by_ref();
        }

        Poll::Pending
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let writer = {
            let mut state = self.conn.state.lock();
            let lane = &mut state.lanes[self.lane];
            lane.reader_dropped = true;
            lane.items.clear();
            lane.writer.take()
        };
        if let Some(writer) = writer {
            writer.wake();
        }
    }
}

/// The sending end of a lane.
pub(crate) struct Writer {
    conn: Arc<Conn>,
    lane: usize,
}

impl Writer {
    pub(crate) fn send(&self, mut item: Item) -> Result<(), Broken> {
        while let Item::Data(bytes) = &mut item
            && bytes.len() > PIECE_BYTES
        {
            self.send_piece(Item::Data(bytes.split_to(PIECE_BYTES)))?;
        }
        self.send_piece(item)
    }

    fn send_piece(&self, item: Item) -> Result<(), Broken> {
        let (from, to) = self.conn.direction(self.lane);
        let bytes = if let Item::Data(data) = &item { data.len() } else { 0 };
        let (delay, resets) = self.conn.net.next_delivery();
        let (delay, resets) = match self.conn.net.transmit(from.id(), to.id(), bytes) {
            Some(added) => (delay + added, resets),
            None => (Duration::from_nanos(SILENCE_MAX_NS), true),
        };

        let now = now_ns();
        let due = now + u64::try_from(delay.as_nanos()).unwrap_or(0);
        let reader = {
            let mut state = self.conn.state.lock();
            if resets {
                state.reset_at.get_or_insert(due);
            }
            if state.reset_at.is_some_and(|at| at <= now) {
                return Err(Broken);
            }

            let lane = &mut state.lanes[self.lane];
            if lane.reader_dropped {
                return Err(Broken);
            }
            lane.last_due = lane.last_due.max(due);
            let due = lane.last_due;
            lane.items.push_back((due, item));
            if resets { None } else { lane.reader.take() }
        };

        if resets {
            self.conn.wake();
        }
        if let Some(reader) = reader {
            reader.wake();
        }
        Ok(())
    }

    /// Waits until the reader is dropped.
    pub(crate) fn poll_closed(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.conn.state.lock();
        let lane = &mut state.lanes[self.lane];
        if lane.reader_dropped {
            return Poll::Ready(());
        }
        lane.writer = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // A host that has stopped sends nothing. If its process has ended but its machine still runs,
        // `Net::process_ended` resets the connection.
        if !self.conn.direction(self.lane).0.is_dead() {
            // The other side may have closed the connection already.
            let _ = self.send(Item::End);
        }
    }
}

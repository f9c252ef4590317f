//! [`Link`]: one direction of the network between two places (replicas or clients), with its faults and with counters
//! of their effect.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The faults of a link that last until it is healed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Shape {
    /// The delay of every byte.
    pub delay: Duration,
    /// The upper bound of a random additional delay. Bytes stay in order.
    pub jitter: Duration,
    /// The bandwidth that all connections of the link share. Unlimited if `None`.
    pub bytes_per_second: Option<u64>,
    /// The size of the largest packet that passes. A larger one is lost each time that it is sent, as with a wrong MTU,
    /// so nothing after it on its connection arrives. The bytes that the proxy receives at once count as a packet.
    pub packet_bytes_max: Option<usize>,
    pub flow: Flow,
    /// Whether the sender cannot open new connections. Existing connections continue, and the receiver can still open
    /// its own.
    pub blocks_dials: bool,
}

impl Shape {
    pub(super) fn carries_packet(&self, bytes: usize) -> bool {
        self.packet_bytes_max.is_none_or(|most| bytes <= most)
    }
}

/// Whether a link passes bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Flow {
    #[default]
    Open,
    /// Bytes are held back and neither end gets an error, which is how packet loss looks to a user of TCP.
    Stalled,
}

/// Counters of one-time faults. Every open connection of the link executes a fault when its counter rises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Orders {
    pub(super) resets: u64,
    pub(super) half_closes: u64,
}

/// Counters of the bytes that passed a link, and of the faults that took effect on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Passed {
    pub bytes: u64,
    /// Bytes that waited because the link was stalled, or their packet was too large.
    pub held: u64,
    /// Attempts to connect that had to wait because the link was stalled or blocked dials.
    pub dials_held: u64,
    /// Bytes that were delayed or throttled.
    pub slowed: u64,
    pub resets: u64,
    pub half_closes: u64,
    pub corrupted: u64,
}

#[derive(Debug)]
pub struct Link {
    shape: watch::Sender<Shape>,
    orders: watch::Sender<Orders>,
    /// The time at which a link with limited bandwidth will have sent all that it was given.
    busy_until: Mutex<Instant>,
    /// The total time that sending bytes has occupied the link while its bandwidth was limited.
    reserved: Mutex<Duration>,
    /// The number of bytes that pass before one is corrupted. Negative if none is to be corrupted.
    corrupt_in: AtomicI64,
    bytes: AtomicU64,
    held: AtomicU64,
    dials_held: AtomicU64,
    slowed: AtomicU64,
    resets: AtomicU64,
    half_closes: AtomicU64,
    corrupted: AtomicU64,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            shape: watch::Sender::default(),
            orders: watch::Sender::default(),
            busy_until: Mutex::new(Instant::now()),
            reserved: Mutex::default(),
            corrupt_in: AtomicI64::new(-1),
            bytes: AtomicU64::default(),
            held: AtomicU64::default(),
            dials_held: AtomicU64::default(),
            slowed: AtomicU64::default(),
            resets: AtomicU64::default(),
            half_closes: AtomicU64::default(),
            corrupted: AtomicU64::default(),
        }
    }
}

impl Link {
    pub fn set(&self, shape: Shape) {
        self.shape.send_replace(shape);
    }

    pub fn stall(&self) {
        self.shape.send_modify(|shape| shape.flow = Flow::Stalled);
    }

    pub fn block_dials(&self) {
        self.shape.send_modify(|shape| shape.blocks_dials = true);
    }

    /// Removes the lasting faults, and cancels a pending corruption.
    pub fn heal(&self) {
        self.corrupt_in.store(-1, Ordering::SeqCst);
        self.set(Shape::default());
    }

    /// Resets all connections of this link.
    pub fn reset(&self) {
        self.orders.send_modify(|orders| orders.resets += 1);
    }

    /// Closes this direction of all connections of this link.
    pub fn half_close(&self) {
        self.orders.send_modify(|orders| orders.half_closes += 1);
    }

    /// Corrupts one byte, after `after` more bytes have passed.
    pub fn corrupt(&self, after: u32) {
        self.corrupt_in.store(i64::from(after), Ordering::SeqCst);
    }

    #[must_use]
    pub fn shape(&self) -> Shape {
        *self.shape.borrow()
    }

    #[must_use]
    pub fn passed(&self) -> Passed {
        let load = |count: &AtomicU64| count.load(Ordering::SeqCst);
        Passed {
            bytes: load(&self.bytes),
            held: load(&self.held),
            dials_held: load(&self.dials_held),
            slowed: load(&self.slowed),
            resets: load(&self.resets),
            half_closes: load(&self.half_closes),
            corrupted: load(&self.corrupted),
        }
    }

    /// Returns the total time that sending bytes has occupied the link while its bandwidth was limited.
    #[must_use]
    pub fn reserved(&self) -> Duration {
        *self.reserved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn shapes(&self) -> watch::Receiver<Shape> {
        self.shape.subscribe()
    }

    pub(super) fn orders(&self) -> watch::Receiver<Orders> {
        self.orders.subscribe()
    }

    /// Waits until the link passes a packet of the TCP handshake: the dialler's SYN if `is_dial`, and otherwise the
    /// reply.
    pub(super) async fn wait_open(&self, is_dial: bool) {
        let mut shapes = self.shapes();
        let is_open = |shape: &Shape| shape.flow == Flow::Open && !(is_dial && shape.blocks_dials);
        if !is_open(&shapes.borrow()) {
            self.dials_held.fetch_add(1, Ordering::SeqCst);
        }

        // Waiting cannot fail, since the channel's sender lives as long as this link.
        let _open = shapes.wait_for(is_open).await;
    }

    /// Reserves the link for the time that some bytes take, and returns when that time begins.
    pub(super) fn reserve_time(&self, time: Duration) -> Instant {
        *self.reserved.lock().unwrap_or_else(PoisonError::into_inner) += time;

        let mut busy_until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
        let start = Instant::now().max(*busy_until);
        *busy_until = start + time;
        start
    }

    pub(super) fn note_held(&self, bytes: usize) {
        self.held.fetch_add(bytes as u64, Ordering::SeqCst);
    }

    pub(super) fn note_slowed(&self, bytes: usize) {
        self.slowed.fetch_add(bytes as u64, Ordering::SeqCst);
    }

    pub(super) fn note_reset(&self) {
        self.resets.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn note_half_close(&self) {
        self.half_closes.fetch_add(1, Ordering::SeqCst);
    }

    /// Counts bytes that pass, and corrupts one of them if a corruption is due.
    pub(super) fn pass(&self, bytes: &mut [u8]) {
        let count = bytes.len() as u64;
        self.bytes.fetch_add(count, Ordering::SeqCst);

        if self.corrupt_in.load(Ordering::Relaxed) < 0 {
            return;
        }

        let before = self.corrupt_in.fetch_sub(i64::try_from(count).unwrap_or(i64::MAX), Ordering::SeqCst);
        let Ok(at) = usize::try_from(before) else { return };
        if let Some(byte) = bytes.get_mut(at) {
            *byte ^= 0x20;
            self.corrupted.fetch_add(1, Ordering::SeqCst);
            self.corrupt_in.store(-1, Ordering::SeqCst);
        }
    }
}

//! Forwards one connection through a proxy. In each direction, a reader queues chunks with their time of arrival, and a
//! writer delivers them when the faults of the direction's [`Link`] allow it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quilt_test_support::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::link::{Flow, Link, Orders, Shape};

/// The most bytes that are read at once.
const CHUNK: usize = 16 << 10;
/// On a link with limited bandwidth, connections take turns with chunks of this size.
const NARROW_CHUNK: usize = 3_000;
/// Chunks in flight in one direction. The sender is not read when there are more, as with a full TCP window.
const CHUNKS_MAX: usize = 64;

/// What the reader of a direction passes to its writer.
enum Item {
    /// A chunk, and the time at which it is due at the receiver.
    Bytes(Vec<u8>, Instant),
    /// The end of the stream.
    End,
    /// The sender's connection failed.
    Broken,
}

/// How a connection ends.
enum Ending {
    /// A direction failed, or a fault ordered a reset.
    Reset,
    /// Both directions were closed normally.
    Closed,
}

/// Forwards a connection until it ends. `up` carries the bytes from `dialled` to `answered`, and `down` the replies.
pub(super) async fn carry(
    mut dialled: TcpStream,
    mut answered: TcpStream,
    up: &Arc<Link>,
    down: &Arc<Link>,
    mut rng: Rng,
) {
    // Turn off Nagle's algorithm, so that only the link's settings add latency.
    let _not_connected = dialled.set_nodelay(true);
    let _not_connected = answered.set_nodelay(true);
    let jitter_up = Rng::new(rng.draw());
    let jitter_down = Rng::new(rng.draw());

    let ending = {
        let (from_dialled, to_dialled) = dialled.split();
        let (from_answered, to_answered) = answered.split();
        let both = async {
            tokio::try_join!(
                carry_direction(up, from_dialled, to_answered, jitter_up),
                carry_direction(down, from_answered, to_dialled, jitter_down),
            )
        };
        tokio::select! {
            done = both => if done.is_ok() { Ending::Closed } else { Ending::Reset },
            link = wait_for_reset_order(up, down) => {
                link.note_reset();
                Ending::Reset
            }
        }
    };

    match ending {
        Ending::Closed => {}
        Ending::Reset => {
            reset(&dialled);
            reset(&answered);
        }
    }
}

/// Makes the connection end with a TCP reset when the stream is dropped.
pub(super) fn reset(stream: &TcpStream) {
    let _not_connected = stream.set_zero_linger();
}

/// Waits until one of the two links orders its connections to reset, and returns that link.
async fn wait_for_reset_order<'a>(up: &'a Arc<Link>, down: &'a Arc<Link>) -> &'a Arc<Link> {
    tokio::select! {
        () = wait_for_order(up, |orders| orders.resets) => up,
        () = wait_for_order(down, |orders| orders.resets) => down,
    }
}

/// Waits until a test orders a one-time fault, such as a reset, on this link. The link counts the orders for each kind
/// of fault, and `which` selects the counter.
async fn wait_for_order(link: &Link, which: impl Fn(&Orders) -> u64) {
    let mut orders = link.orders();
    let before = which(&orders.borrow_and_update());
    if orders.wait_for(|now| which(now) != before).await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn carry_direction(link: &Arc<Link>, from: ReadHalf<'_>, to: WriteHalf<'_>, rng: Rng) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let ((), written) = tokio::join!(read(link, from, sender, rng), write(link, receiver, to));
    written
}

/// Reads the sender's bytes into the queue `to`, until the stream or the writer ends.
async fn read(link: &Link, mut from: ReadHalf<'_>, to: mpsc::Sender<Item>, mut rng: Rng) {
    loop {
        let chunk_size = if link.shape().bytes_per_second.is_some() { NARROW_CHUNK } else { CHUNK };
        let mut bytes = vec![0; chunk_size];
        // Reading is pointless once the writer has ended.
        let got = tokio::select! {
            got = from.read(&mut bytes) => got,
            () = to.closed() => return,
        };
        let item = match got {
            Ok(0) => Item::End,
            Ok(count) => {
                bytes.truncate(count);
                Item::Bytes(bytes, send_chunk(link, count, &mut rng).await)
            }
            Err(_) => Item::Broken,
        };

        let last = !matches!(item, Item::Bytes(..));
        if last {
            wait_for_delay(link).await;
        }
        let sent = to.send(item).await;
        if sent.is_err() || last {
            return;
        }
    }
}

/// Waits as long as a packet without data takes, such as one that opens or ends a connection.
pub(super) async fn wait_for_delay(link: &Link) {
    let delay = link.shape().delay;
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}

/// Waits until the link is free for a chunk of `count` bytes, and returns the time at which the chunk arrives.
async fn send_chunk(link: &Link, count: usize, rng: &mut Rng) -> Instant {
    let shape = link.shape();
    let jitter = Duration::from_micros(rng.within(0..u64::try_from(shape.jitter.as_micros()).unwrap_or(0) + 1));
    let delay = shape.delay + jitter;
    if !delay.is_zero() || shape.bytes_per_second.is_some() {
        link.note_slowed(count);
    }

    let Some(rate) = shape.bytes_per_second else { return Instant::now() + delay };
    let sending = Duration::from_micros(1_000_000 * count as u64 / rate.max(1));
    let start = link.reserve_time(sending);
    tokio::time::sleep_until(start).await;

    start + sending + delay
}

/// Writes the queued chunks to the receiver, each when it is due and the link is not stalled.
async fn write(link: &Link, mut from: mpsc::Receiver<Item>, mut to: WriteHalf<'_>) -> io::Result<()> {
    let mut shapes = link.shapes();
    let half_close = wait_for_order(link, |orders| orders.half_closes);
    tokio::pin!(half_close);

    loop {
        let item = tokio::select! {
            item = from.recv() => item,
            () = &mut half_close => {
                link.note_half_close();
                to.shutdown().await?;
                // Further bytes are read and discarded, and the sender does not notice.
                while let Some(Item::Bytes(..)) = from.recv().await {}
                return Ok(());
            }
        };

        if let Some(Item::Bytes(bytes, due)) = &item {
            if link.shape().flow == Flow::Stalled || !link.shape().carries_packet(bytes.len()) {
                link.note_held(bytes.len());
            }
            tokio::time::sleep_until(*due).await;
            let _fits = shapes.wait_for(|shape| shape.carries_packet(bytes.len())).await;
        }
        wait_until_open(&mut shapes).await;

        match item {
            Some(Item::Bytes(mut bytes, _)) => {
                link.pass(&mut bytes);
                to.write_all(&bytes).await?;
            }
            Some(Item::Broken) => return Err(io::ErrorKind::ConnectionReset.into()),
            Some(Item::End) | None => return to.shutdown().await,
        }
    }
}

async fn wait_until_open(shapes: &mut watch::Receiver<Shape>) {
    let _open = shapes.wait_for(|shape| shape.flow == Flow::Open).await;
}

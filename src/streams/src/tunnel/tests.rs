//! Tests of both sides of a tunnel, connected by a pipe, in virtual time.

use std::future::pending;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::socket::{NODE_SILENCE_MAX, PING_INTERVAL, REPLICA_SILENCE_MAX};
use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

struct Pair {
    tunnel: Tunnel,
    replica: JoinHandle<io::Result<()>>,
    node: JoinHandle<io::Result<()>>,
    accepted: mpsc::UnboundedReceiver<Stream>,
    retire: Option<oneshot::Sender<()>>,
}

impl Pair {
    fn connect() -> Self {
        let (one, other) = duplex(4 << 10);
        let (tunnel, carry) = Tunnel::accept(one);
        let (sender, accepted) = mpsc::unbounded_channel();
        let (retire, retired) = oneshot::channel();
        let node = serve(other, move |stream| drop(sender.send(stream)), retired.map(drop));
        Self { tunnel, replica: tokio::spawn(carry), node: tokio::spawn(node), accepted, retire: Some(retire) }
    }

    /// Returns the replica's end and the node's end of a new stream.
    async fn open(&mut self) -> (Stream, Stream) {
        let stream = self.tunnel.open(()).await.expect("a stream");
        (stream, self.accepted.recv().await.expect("accepted"))
    }
}

async fn pass_byte(from: &mut Stream, to: &mut Stream) {
    from.write_u8(7).await.expect("sent");
    assert_eq!(to.read_u8().await.expect("received"), 7);
}

/// Writes until the stream takes no more, and returns how many bytes it has taken.
async fn fill(stream: &mut Stream, part: &[u8]) -> usize {
    let mut total = 0;
    while let Ok(written) = timeout(Duration::from_secs(1), stream.write(part)).await {
        total += written.expect("the stream is open");
    }
    total
}

#[tokio::test(start_paused = true)]
async fn the_last_bytes_arrive_whoever_drops_its_stream() {
    let sent: Vec<u8> = (0..300_000_u32).flat_map(u32::to_be_bytes).collect();
    let mut pair = Pair::connect();

    for replica_sends in [true, false] {
        let (of_replica, of_node) = pair.open().await;
        let (mut from, mut to) = if replica_sends { (of_replica, of_node) } else { (of_node, of_replica) };
        let copy = sent.clone();
        tokio::spawn(async move { from.write_all(&copy).await.expect("sent") });

        let mut received = Vec::new();
        to.write_all(b"never read").await.expect("sent");
        to.read_to_end(&mut received).await.expect("an end");
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_of_the_replica_may_read_the_last_bytes_an_hour_later() {
    let mut pair = Pair::connect();
    let (mut of_replica, mut of_node) = pair.open().await;
    let total = fill(&mut of_node, &[1; 1_000]).await;
    drop(of_node);

    sleep(HOUR).await;

    assert_eq!(of_replica.read_to_end(&mut Vec::new()).await.expect("an end"), total);
}

#[tokio::test(start_paused = true)]
async fn streams_that_nobody_reads_are_bounded_and_block_no_other() {
    let mut pair = Pair::connect();
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let (of_replica, mut of_node) = pair.open().await;
        let total = fill(&mut of_node, &[0; 1_000]).await;
        assert!(total <= STREAM_WINDOW_BYTES as usize + 4 * stream::CHUNK_BYTES, "{total}");
        stalled.push((of_replica, of_node));
    }

    let (mut of_replica, mut of_node) = pair.open().await;
    pass_byte(&mut of_node, &mut of_replica).await;
}

/// Each byte is a frame. Left in HTTP/2, they would exceed its budget for small frames, which ends the connection.
#[tokio::test(start_paused = true)]
async fn many_small_unread_writes_do_not_end_the_tunnel() {
    const COUNT: usize = 20_000;
    let mut pair = Pair::connect();
    let (mut of_replica, mut of_node) = pair.open().await;

    of_node.write_all(&[0; stream::CHUNK_BYTES]).await.expect("sent");
    for _ in 0..COUNT {
        of_node.write_u8(0).await.expect("sent");
        sleep(Duration::from_millis(1)).await;
    }

    of_replica.read_exact(&mut vec![0; stream::CHUNK_BYTES + COUNT]).await.expect("all bytes");
}

#[tokio::test(start_paused = true)]
async fn a_node_cannot_keep_the_claim_of_a_dropped_stream() {
    let mut pair = Pair::connect();
    let claim = Arc::new(());
    let of_replica = pair.tunnel.open(Arc::clone(&claim)).await.expect("a stream");
    let _never_closed = pair.accepted.recv().await;
    sleep(HOUR).await;
    assert_eq!(Arc::strong_count(&claim), 2);

    drop(of_replica);
    sleep(2 * REPLICA_LINGER).await;
    assert_eq!(Arc::strong_count(&claim), 1);
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_do_not_pile_up_for_a_node_that_reads_nothing() {
    let (io, node) = duplex(256);
    let (tunnel, carry) = Tunnel::accept(io);
    tokio::spawn(carry);
    for _ in 0..1_000 {
        timeout(Duration::from_millis(10), tunnel.open(())).await.expect_err("no answer");
    }

    let mut queued = Vec::new();
    let mut node = Socket::of_node(node).await;
    timeout(Duration::from_secs(1), node.read_to_end(&mut queued)).await.expect_err("the tunnel is open");
    assert!(queued.len() <= 32 * UNANSWERED_MAX, "{} bytes", queued.len());
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_requests_gets_all_its_streams() {
    let pair = Pair::connect();
    let requests = (0..10 * UNANSWERED_MAX).map(|_| pair.tunnel.open(()));
    futures::future::try_join_all(requests).await.expect("streams");
}

#[tokio::test(start_paused = true)]
async fn pings_keep_an_idle_tunnel_open_before_and_after_its_first_stream() {
    let mut pair = Pair::connect();
    for _ in 0..2 {
        sleep(HOUR).await;
        let (mut of_replica, mut of_node) = pair.open().await;
        pass_byte(&mut of_replica, &mut of_node).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_side_gives_up_on_silence() {
    async fn measure(side: impl Future<Output = io::Result<()>>, _silent: DuplexStream) -> Duration {
        let start = Instant::now();
        assert_eq!(side.await.expect_err("a timeout").kind(), io::ErrorKind::TimedOut);
        start.elapsed()
    }

    let (io, silent) = duplex(1);
    assert_eq!(measure(serve(io, drop, pending()), silent).await, NODE_SILENCE_MAX);
    assert!(NODE_SILENCE_MAX > PING_INTERVAL);

    // The replica tries to open a stream, and cannot even write.
    let (io, silent) = duplex(1);
    let (tunnel, carry) = Tunnel::accept(io);
    let (waited, opened) = tokio::join!(measure(carry, silent), tunnel.open(()));
    assert_eq!(waited, REPLICA_SILENCE_MAX);
    assert!(opened.is_err());
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_connection_ends_its_streams() {
    let mut pair = Pair::connect();
    let (mut of_replica, mut of_node) = pair.open().await;

    pair.replica.abort();

    for stream in [&mut of_replica, &mut of_node] {
        assert_eq!(stream.read(&mut [0]).await.expect("an end"), 0);
        assert!(stream.write_all(&[0; 1 << 20]).await.is_err());
    }
    assert!(pair.tunnel.open(()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_retired_tunnel_keeps_its_streams_and_takes_no_new_ones() {
    let mut pair = Pair::connect();
    let (mut of_replica, mut of_node) = pair.open().await;

    pair.retire.take();
    sleep(HOUR).await;
    assert!(pair.tunnel.open(()).await.is_err());
    pass_byte(&mut of_node, &mut of_replica).await;

    drop((of_replica, of_node));
    timeout(HOUR, pair.node).await.expect("it ends").expect("no panic").expect("no error");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_breaks_the_protocol_loses_its_tunnel() {
    let too_long = [&[0x82, 0xff][..], &(1_u64 << 20).to_be_bytes(), &[0; 4]].concat();
    let speaks_first = vec![0x82, 0x81, 0, 0, 0, 0, b'x'];

    for sent in [too_long, speaks_first, b"GET / HTTP/1.1\r\n\r\n".to_vec()] {
        let (io, mut node) = duplex(1 << 10);
        let (_tunnel, carry) = Tunnel::accept(io);
        node.write_all(&sent).await.expect("sent");

        let error = carry.await.expect_err("refused");
        assert_ne!(error.kind(), io::ErrorKind::TimedOut, "{sent:?}");
    }
}

//! Tests the TCP proxy that injects network faults: each fault, as both ends of a connection see it. A *link* is one
//! direction between two places, such as from a client to a replica.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster_tests::proxy::{Dialling, Link, Network, Passed, Place, Shape};
use cluster_tests::wait::within;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const A: Place = Place::Client(1);
const B: Place = Place::Replica(1);

/// Longer than anything in these tests takes.
const LONG: Duration = Duration::from_secs(20);
/// Longer than anything in flight needs on loopback.
const SILENCE: Duration = Duration::from_millis(300);

/// A listener at `B`, and a proxy through which `A` connects to it.
struct ProxiedListener {
    network: Network,
    proxy: SocketAddr,
    listener: TcpListener,
}

impl ProxiedListener {
    async fn new() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let network = Network::new(7);
        let free = "127.0.0.1:0".parse()?;
        let proxy = network.proxy(free, Dialling::From(A), B, listener.local_addr()?).await?;

        Ok(Self { network, proxy, listener })
    }

    /// Opens a connection through the proxy, and returns the ends of `A` and of `B`.
    async fn connect(&self) -> Result<(TcpStream, TcpStream)> {
        let (dialled, accepted) = tokio::join!(TcpStream::connect(self.proxy), self.listener.accept());
        Ok((dialled?, accepted?.0))
    }

    /// The direction from `A` to `B`.
    fn up(&self) -> Arc<Link> {
        self.network.link(A, B)
    }

    /// The direction from `B` to `A`.
    fn down(&self) -> Arc<Link> {
        self.network.link(B, A)
    }
}

async fn read(from: &mut TcpStream, count: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; count];
    tokio::time::timeout(LONG, from.read_exact(&mut bytes)).await??;
    Ok(bytes)
}

/// Waits until the counters of a link show that a fault has taken effect.
async fn wait_for_effect(link: &Link, has_effect: impl Fn(Passed) -> bool) -> Result<()> {
    within(LONG, "the fault takes effect", || async {
        ensure!(has_effect(link.passed()), "{:?}", link.passed());
        Ok(())
    })
    .await
}

async fn is_silent(from: &mut TcpStream) -> bool {
    tokio::time::timeout(SILENCE, from.read(&mut [0])).await.is_err()
}

/// Bytes pass unchanged in both directions, and so does the end of the stream in one direction.
#[tokio::test]
async fn passes() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (mut a, mut b) = line.connect().await?;

    let much: Vec<u8> = (0..200_000_u32).flat_map(u32::to_le_bytes).collect();
    let (sent, got) = tokio::join!(a.write_all(&much), read(&mut b, much.len()));
    sent?;
    ensure!(got? == much);

    a.shutdown().await?;
    ensure!(b.read(&mut [0]).await? == 0);
    b.write_all(b"still").await?;
    ensure!(read(&mut a, 5).await? == b"still");

    ensure!(line.up().passed().bytes == much.len() as u64);
    ensure!(line.down().passed().bytes == 5);
    Ok(())
}

/// A delay applies to one direction and keeps the order.
#[tokio::test]
async fn delays_one_direction() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (mut a, mut b) = line.connect().await?;
    let delay = Duration::from_millis(200);
    let jitter = Duration::from_millis(50);
    line.up().set(Shape { delay, jitter, ..Shape::default() });

    let sent = Instant::now();
    for n in 0..20_u8 {
        a.write_all(&[n]).await?;
        tokio::task::yield_now().await;
    }
    ensure!(read(&mut b, 20).await? == (0..20).collect::<Vec<u8>>());
    ensure!(sent.elapsed() >= delay);
    ensure!(line.up().passed().slowed >= 20);

    b.write_all(b"x").await?;
    read(&mut a, 1).await?;
    ensure!(line.down().passed().slowed == 0, "the other direction is as late");
    Ok(())
}

/// A stalled direction holds back what is sent until it is healed, without an error at either end. The other direction
/// works.
#[tokio::test]
async fn stalls_one_direction() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (mut a, mut b) = line.connect().await?;
    line.up().stall();

    a.write_all(b"lost?").await?;
    b.write_all(b"heard").await?;
    ensure!(read(&mut a, 5).await? == b"heard");
    wait_for_effect(&line.up(), |passed| passed.held >= 5).await?;
    ensure!(is_silent(&mut b).await);

    line.up().heal();
    ensure!(read(&mut b, 5).await? == b"lost?");
    Ok(())
}

/// A stalled direction also holds back the end of a connection, and new connections are not made.
#[tokio::test]
async fn a_stall_hides_the_end() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (a, mut b) = line.connect().await?;

    line.up().stall();
    drop(a);
    ensure!(is_silent(&mut b).await);

    let _dialled = TcpStream::connect(line.proxy).await?;
    wait_for_effect(&line.up(), |passed| passed.dials_held > 0).await?;
    ensure!(tokio::time::timeout(SILENCE, line.listener.accept()).await.is_err());
    ensure!(line.up().passed().dials_held == 1);

    line.network.heal();
    ensure!(b.read(&mut [0]).await.is_ok_and(|count| count == 0));
    tokio::time::timeout(LONG, line.listener.accept()).await??;
    Ok(())
}

/// A link with limited bandwidth is as slow as configured.
#[tokio::test]
async fn is_narrow() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (mut a, mut b) = line.connect().await?;
    line.up().set(Shape { bytes_per_second: Some(100_000), ..Shape::default() });

    let begun = Instant::now();
    let bytes = vec![1; 40_000];
    let (sent, got) = tokio::join!(a.write_all(&bytes), read(&mut b, 40_000));
    sent?;
    got?;
    let took = begun.elapsed();

    ensure!(took >= Duration::from_millis(390), "it took {took:?}");
    let reserved = line.up().reserved();
    ensure!(reserved == Duration::from_millis(400), "the link was reserved for {reserved:?}");
    Ok(())
}

#[tokio::test]
async fn connections_share_the_bandwidth() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let mut connections = [line.connect().await?, line.connect().await?];
    line.up().set(Shape { bytes_per_second: Some(100_000), ..Shape::default() });

    let begun = Instant::now();
    for (sender, _) in &mut connections {
        sender.write_all(&[1; 10_000]).await?;
    }
    for (_, receiver) in &mut connections {
        read(receiver, 10_000).await?;
    }

    ensure!(begun.elapsed() >= Duration::from_millis(200), "each had the link to itself");
    Ok(())
}

#[tokio::test]
async fn a_large_packet_stalls_only_its_connection() -> Result<()> {
    let line = ProxiedListener::new().await?;
    line.up().set(Shape { packet_bytes_max: Some(100), ..Shape::default() });
    let (mut stalled, mut waiting) = line.connect().await?;
    stalled.write_all(&[1; 101]).await?;
    wait_for_effect(&line.up(), |passed| passed.held >= 101).await?;

    let (mut a, mut b) = line.connect().await?;
    a.write_all(&[2; 100]).await?;
    ensure!(read(&mut b, 100).await? == [2; 100]);

    stalled.write_all(&[1]).await?;
    ensure!(is_silent(&mut waiting).await);

    line.up().heal();
    ensure!(read(&mut waiting, 102).await? == [1; 102]);
    Ok(())
}

/// Both ends of a reset connection get a reset, and the next connection works.
#[tokio::test]
async fn resets() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (mut a, mut b) = line.connect().await?;
    a.write_all(b"x").await?;
    read(&mut b, 1).await?;

    line.down().reset();
    for end in [&mut a, &mut b] {
        let error = tokio::time::timeout(LONG, end.read(&mut [0])).await?.expect_err("an end was reset");
        ensure!(error.kind() == std::io::ErrorKind::ConnectionReset, "{error}");
    }
    ensure!(line.down().passed().resets == 1);

    let (mut a, mut b) = line.connect().await?;
    a.write_all(b"y").await?;
    ensure!(read(&mut b, 1).await? == b"y");
    Ok(())
}

/// After a half-close, one end reads the end of the stream and can still send.
#[tokio::test]
async fn half_closes() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (mut a, mut b) = line.connect().await?;
    a.write_all(b"x").await?;
    read(&mut b, 1).await?;

    line.up().half_close();
    ensure!(tokio::time::timeout(LONG, b.read(&mut [0])).await?? == 0);
    b.write_all(b"heard").await?;
    ensure!(read(&mut a, 5).await? == b"heard");

    a.write_all(b"lost").await?;
    ensure!(line.up().passed().half_closes == 1);
    Ok(())
}

/// Exactly the requested byte is changed, once.
#[tokio::test]
async fn corrupts_one_byte() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let (mut a, mut b) = line.connect().await?;
    line.up().corrupt(150);

    let zeroes = vec![0; 100];
    let mut got = Vec::new();
    for _ in 0..3 {
        a.write_all(&zeroes).await?;
        got.extend(read(&mut b, 100).await?);
    }

    let changed: Vec<usize> = got.iter().enumerate().filter(|(_, byte)| **byte != 0).map(|(at, _)| at).collect();
    ensure!(changed == [150], "{changed:?}");
    ensure!(line.up().passed().corrupted == 1);
    Ok(())
}

/// If no server listens behind the proxy, the client gets an error at once.
#[tokio::test]
async fn nobody_listens() -> Result<()> {
    let line = ProxiedListener::new().await?;
    let ProxiedListener { network: _kept, proxy, listener } = line;
    drop(listener);

    let mut a = TcpStream::connect(proxy).await?;
    let read = tokio::time::timeout(LONG, a.read(&mut [0])).await?;
    ensure!(read.is_err(), "an end, not an error: {read:?}");
    Ok(())
}

/// When all replicas connect to one proxy, the proxy finds out which replica's process has connected, and applies the
/// faults of the link from that replica.
#[tokio::test]
async fn knows_who_dials() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let network = Network::new(7);
    network.owners().set(5, std::process::id());
    // Register some process ID for `B`, which the proxy would otherwise treat as dead.
    network.owners().set(1, 1);
    let proxy = network.proxy("127.0.0.1:0".parse()?, Dialling::Replicas, B, listener.local_addr()?).await?;

    let (a, b) = tokio::join!(TcpStream::connect(proxy), listener.accept());
    let mut a = a?;
    let mut b = b?.0;
    a.write_all(b"abc").await?;
    read(&mut b, 3).await?;

    ensure!(network.link(Place::Replica(5), B).passed().bytes == 3);
    Ok(())
}

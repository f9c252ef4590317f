//! Tests that a snapshot arrives over connections that break again and again.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::select;
use quilt_proto::{Op, Txn};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::{Cluster, DEADLINE, key, last_revision, noise};

/// Each connection breaks after carrying this many bytes in one direction.
const BREAKS_AFTER: u64 = 2 << 20;
/// Data that may be lost with a connection: one chunk of a file, and its framing.
const LOST: u64 = (1 << 20) + (64 << 10);
/// Number and size of the values in the state.
const VALUES: u32 = 32;
const VALUE: usize = 256 << 10;

/// A proxy that breaks its connections. Counts what it forwarded.
#[derive(Default)]
struct Proxy {
    bytes: AtomicU64,
    broken: AtomicU64,
}

impl Proxy {
    /// Forwards all connections to `end`.
    async fn run(self: Arc<Self>, entrance: TcpListener, end: SocketAddr) {
        loop {
            let (from, _) = entrance.accept().await.expect("accepts");
            let proxy = Arc::clone(&self);
            tokio::spawn(async move {
                // If the replica is down, the client's connection closes too.
                let Ok(to) = TcpStream::connect(end).await else { return };
                proxy.forward(from, to).await;
            });
        }
    }

    async fn forward(&self, from: TcpStream, to: TcpStream) {
        let (mut from_read, mut from_write) = from.into_split();
        let (mut to_read, mut to_write) = to.into_split();
        let forth = async {
            let mut forwarded = 0;
            let mut buffer = vec![0; 64 << 10];
            while forwarded < BREAKS_AFTER {
                let count = match from_read.read(&mut buffer).await {
                    Ok(0) | Err(_) => return,
                    Ok(count) => count,
                };
                if to_write.write_all(&buffer[..count]).await.is_err() {
                    return;
                }
                forwarded += count as u64;
                self.bytes.fetch_add(count as u64, Ordering::Relaxed);
            }

            self.broken.fetch_add(1, Ordering::Relaxed);
            // Break the connection with a shutdown, not a reset, which would also drop what a slow receiver has not
            // read yet. After a shutdown, the receiver ends the connection once it has read everything.
            if to_write.shutdown().await.is_ok() {
                std::future::pending::<()>().await;
            }
        };
        let back = copy(&mut to_read, &mut from_write);
        // When one direction ends, both do.
        drop(select(pin!(forth), pin!(back)).await);
    }
}

/// A replica was away for longer than the log reaches, and receives a snapshot over connections that each break before
/// the end. Every transfer resumes the previous one, so only the interrupted chunk is sent twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_snapshot_is_resumed() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let away = cluster.ids().into_iter().find(|id| *id != leader).expect("a follower");
    let entrance = cluster.address(away);

    cluster.shut_down(away).await;
    for number in 0..VALUES {
        let txn = Txn::new(vec![], vec![Op::put(&key(&format!("large-{number}")), noise(number, VALUE))]);
        last_revision(cluster.get(leader).propose(txn, DEADLINE).await.expect("applied"));
    }
    cluster.get(leader).admin().purge_log(0).await.expect("purged").expect("the log was not empty");

    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let proxy = Arc::new(Proxy::default());
    let entrance = TcpListener::bind(entrance).await.expect("free again");
    let running = tokio::spawn(Arc::clone(&proxy).run(entrance, listener.local_addr().expect("bound")));
    cluster.restart_at(away, listener).await;
    cluster.until(away, |status| status.ready).await;
    cluster.same_state().await;

    let broken = proxy.broken.load(Ordering::Relaxed);
    let bytes = proxy.bytes.load(Ordering::Relaxed);
    let state = u64::from(VALUES) * VALUE as u64;
    assert!(broken >= state / BREAKS_AFTER - 1, "{broken} connections broke");
    // Allow `LOST` bytes for each broken connection, and once more for the last connection, which carries other traffic
    // besides the snapshot.
    assert!(
        bytes < state + (broken + 1) * LOST,
        "{bytes} bytes were sent for a state of {state}, over {broken} broken connections"
    );
    running.abort();
    cluster.stop().await;
}

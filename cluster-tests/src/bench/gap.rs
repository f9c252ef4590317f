//! Measures for how long no write is acknowledged when the leader is killed, is paused or hands over.
//!
//! Writes to the remaining servers begin at fixed times, whatever happened to earlier ones, so that no hanging request
//! hides the time at which writes succeed again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::case::LeaderLoss;
use super::client::Client;
use super::load::key;
use super::servers::Servers;

/// The interval between two writes to one server.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// The time of normal writes before the leader is lost.
const WARM_UP: Duration = Duration::from_secs(1);
/// How long writes are observed after a handover begins.
const HANDOVER_WINDOW: Duration = Duration::from_secs(1);
/// The longest wait for an acknowledgement, which is far above any relevant pause.
const LIMIT: Duration = Duration::from_secs(60);

struct Acknowledged {
    begun: Instant,
    done: Instant,
}

type Acknowledgements = mpsc::UnboundedReceiver<Acknowledged>;

/// Removes the leader once, restores the cluster, and returns the pause in writes.
pub async fn gap(servers: &mut Servers, loss: LeaderLoss, value_bytes: usize) -> Result<Duration> {
    let leader = servers.settled().await?;
    let dial = servers.dial()?;
    let mut clients = Vec::new();
    for server in (0..dial.servers.len()).filter(|server| loss == LeaderLoss::Transfer || *server != leader) {
        clients.push(dial.connect(server).await?);
    }

    let (acknowledged, mut acknowledgements) = mpsc::unbounded_channel();
    let writers = tokio::spawn(write(clients, value_bytes, acknowledged));
    tokio::time::sleep(WARM_UP).await;

    let lost = Instant::now();
    let gap = match loss {
        LeaderLoss::Kill => {
            servers.process(leader)?.kill().await?;
            let gap = time_to_first_write(lost, &mut acknowledgements).await?;
            servers.process(leader)?.start()?;
            gap
        }
        LeaderLoss::Pause => {
            servers.process(leader)?.signal(Signal::STOP)?;
            let gap = time_to_first_write(lost, &mut acknowledgements).await;
            servers.process(leader)?.signal(Signal::CONT)?;
            gap?
        }
        LeaderLoss::Transfer => {
            servers.transfer(leader).await?;
            find_longest_pause(lost, &mut acknowledgements).await?
        }
    };

    writers.abort();
    servers.settled().await?;
    Ok(gap)
}

/// Returns the time from the loss of the leader to the acknowledgement of a write that began after it.
async fn time_to_first_write(lost: Instant, acknowledgements: &mut Acknowledgements) -> Result<Duration> {
    let next = async {
        loop {
            let Acknowledged { begun, done } = acknowledgements.recv().await.context("the writers go on")?;
            if begun >= lost {
                return Ok(done - lost);
            }
        }
    };
    tokio::time::timeout(LIMIT, next).await.context("no write was acknowledged after the loss")?
}

/// Returns the longest time without an acknowledgement during a handover. The time to the first acknowledgement would
/// miss the pause, since a leader that hands over still acknowledges writes at first.
async fn find_longest_pause(lost: Instant, acknowledgements: &mut Acknowledgements) -> Result<Duration> {
    let over = lost + HANDOVER_WINDOW;
    let mut last = lost;
    let mut longest = Duration::ZERO;
    while last < over {
        let next = tokio::time::timeout(LIMIT, acknowledgements.recv());
        let next = next.await.context("no write was acknowledged after the hand-over")?.context("the writers go on")?;
        longest = longest.max(next.done.saturating_duration_since(last));
        last = last.max(next.done);
    }

    Ok(longest)
}

async fn write(clients: Vec<Client>, value_bytes: usize, acknowledged: mpsc::UnboundedSender<Acknowledged>) {
    let value = Bytes::from(vec![0x5a; value_bytes]);
    let acknowledged = Arc::new(acknowledged);
    let mut under_way = JoinSet::new();
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);

    for number in 0..=u64::MAX {
        ticks.tick().await;
        for client in &clients {
            let mut client = client.clone();
            let value = value.clone();
            let acknowledged = Arc::clone(&acknowledged);
            under_way.spawn(async move {
                let begun = Instant::now();
                if client.put(key(value.len(), number % 1_000), value).await.is_ok() {
                    // Sending fails only once the measurement has ended.
                    let _ = acknowledged.send(Acknowledged { begun, done: Instant::now() });
                }
            });
        }
        while under_way.try_join_next().is_some() {}
    }
}

//! [`Follower`]: reads a *document*, the response of one GET route of the Quilt API (quiltd's own REST API), each time
//! that it may have changed.
//!
//! The Quilt API has no watch. Polling it would make a replica read all Pods of the cluster each time, even while
//! nothing changes. Kubernetes watches of the objects in the document cost a replica nothing until an object changes,
//! so a `Follower` uses such watches to learn when to read. Their events are not evaluated: each is only a reason to
//! read the document again. So what is shown is always what the Quilt API answers. Nothing is missed or repeated after
//! a failover to another replica, because the next read shows the difference.

use std::time::{Duration, Instant};

use futures::future::FutureExt;
use futures::stream::{self, BoxStream, SelectAll, StreamExt};
use serde::de::DeserializeOwned;

use crate::client::session::{Request, Session};
use crate::scope::{METADATA, TenantCluster};

/// The query of a watch that sends only the changes from now on.
const WATCH: &str = "watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan";

/// The pause before a read, as a multiple of the time that the previous read took.
///
/// Changes come in bursts, and one read after the pause covers a whole burst. A `Follower` then keeps a replica busy
/// for at most a fifth of the time, unless the pause reaches `PAUSE_MAX`.
const PAUSE_PER_READ: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A replica that is cut off from the others sends no events. After this time without any, the watches begin again.
const SILENCE_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Change,
    /// A watch has ended: its time is up, or its replica is gone.
    End,
}

pub(crate) struct Follower<'a> {
    cluster: &'a TenantCluster,
    route: String,
    /// The paths of the Kubernetes watches. Every change of the document changes an object in one of them.
    watched: Vec<String>,
    session: Session,
    events: Option<SelectAll<BoxStream<'static, Event>>>,
    pause: Duration,
}

impl<'a> Follower<'a> {
    /// `route` is the whole path of the document; `watched` are paths in the Kubernetes API of the cluster.
    pub(crate) fn new(cluster: &'a TenantCluster, route: String, watched: &[&str]) -> anyhow::Result<Self> {
        let separator = |path: &str| if path.contains('?') { '&' } else { '?' };
        let watched = watched.iter().map(|path| cluster.kubernetes(&format!("{path}{}{WATCH}", separator(path))));
        let watched = watched.collect();
        let session = cluster.watching()?;
        Ok(Self { cluster, route, watched, session, events: None, pause: PAUSE_MIN })
    }

    /// Returns the document: at once the first time, and later when it may have changed. After the first read, it keeps
    /// trying while no replica answers.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        self.changed().await;
        if self.events.is_none() {
            // The watches begin before the document is read, so that no change falls between the two.
            self.events = Some(self.session.persistently(async || self.watch().await).await?);
        }

        let begun = Instant::now();
        let document = self.cluster.session.get(&self.route).await?;
        self.pause = (begun.elapsed() * PAUSE_PER_READ).clamp(PAUSE_MIN, PAUSE_MAX);
        self.pause = self.pause.max(self.cluster.session.pause());

        self.session.persist();
        self.cluster.session.persist();
        Ok(document)
    }

    async fn watch(&self) -> anyhow::Result<SelectAll<BoxStream<'static, Event>>> {
        let mut events = SelectAll::new();
        for path in &self.watched {
            let response = self.session.send(&Request { accept: METADATA, ..Request::get(path) }).await?;
            let changes = response.bytes_stream().map(|chunk| if chunk.is_ok() { Event::Change } else { Event::End });
            events.push(changes.chain(stream::iter([Event::End])).boxed());
        }
        Ok(events)
    }

    /// Waits for a change, pauses, and discards the further changes that have arrived meanwhile. Also returns when the
    /// watches have ended or fallen silent, and then drops them so that the caller starts new ones.
    async fn changed(&mut self) {
        let Some(events) = &mut self.events else { return };
        let mut event = tokio::time::timeout(SILENCE_MAX, events.next()).await.unwrap_or(None);
        tokio::time::sleep(self.pause).await;

        while event == Some(Event::Change) {
            event = match events.next().now_or_never() {
                Some(next) => next,
                None => return,
            };
        }
        self.events = None;
    }
}

/// Completes when the user presses Ctrl-C, or the process is asked to end.
pub(crate) async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let wait = async |kind| match signal(kind) {
        Ok(mut signals) => drop(signals.recv().await),
        Err(_) => std::future::pending().await,
    };
    tokio::select! {
        () = wait(SignalKind::interrupt()) => {}
        () = wait(SignalKind::terminate()) => {}
    }
}

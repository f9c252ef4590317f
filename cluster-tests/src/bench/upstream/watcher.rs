//! [`Watcher`]: a client with a connection of its own that watches Pods, and decodes, checks and counts their events.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use reqwest::{Method, Response};
use serde::Deserialize;
use tokio::task::JoinHandle;

use super::answers::{Pod, Selector};
use super::side::{Side, for_each};
use crate::client::{Client, PODS};
use crate::cluster::text;
use crate::wait::within;

/// The longest wait for events.
const LIMIT: Duration = Duration::from_secs(300);

/// A running watch. Dropping it ends the watch.
pub(super) struct Watcher {
    pub(super) client: Client,
    counts: Arc<Counts>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Counts {
    expected: AtomicUsize,
    seen: AtomicUsize,
    failure: OnceLock<String>,
    first_seen: OnceLock<Instant>,
}

#[derive(Deserialize)]
struct Event {
    r#type: String,
    object: Pod,
}

impl Watcher {
    /// Opens `count` watches of the changes from now on, through all servers.
    pub(super) async fn open(side: &Side, count: usize, selector: impl Fn(usize) -> Selector) -> Result<Vec<Self>> {
        Self::open_on(side, 0..count, selector).await
    }

    /// Opens a watch for each of the `numbers`. The number chooses the server, round robin, and is passed to
    /// `selector`.
    pub(super) async fn open_on(
        side: &Side,
        numbers: Range<usize>,
        selector: impl Fn(usize) -> Selector,
    ) -> Result<Vec<Self>> {
        // The list only provides a revision. Its namespace has no Pods, so it costs next to nothing.
        let list = side.client(numbers.start).get(PODS).await?.expect(200)?;
        let revision = text(&list["metadata"]["resourceVersion"]);

        let open = |number| {
            let selector = selector(number);
            let revision = revision.clone();
            async move {
                let client = side.client(number).separate()?;
                let response = open_watch(&client, &selector, &revision).await?;

                let counts = Arc::new(Counts::default());
                let own = client.clone();
                let shared = Arc::clone(&counts);
                let task = tokio::spawn(async move {
                    if let Err(error) = follow(&own, &selector, revision, response, &shared).await {
                        shared.failure.get_or_init(|| format!("{error:#}"));
                    }
                });
                Ok(Self { client, counts, task })
            }
        };
        for_each(numbers.len(), |index| open(numbers.start + index)).await
    }

    pub(super) fn first_seen(&self) -> Option<Instant> {
        self.counts.first_seen.get().copied()
    }

    /// Adds to the number of events that must arrive. New Pods, deleted Pods and changes of running Pods count.
    pub(super) fn expect(&self, events: usize) {
        self.counts.expected.fetch_add(events, Ordering::Relaxed);
    }

    /// Waits for the expected events. Fails if there are more.
    pub(super) async fn wait(&self) -> Result<()> {
        let Counts { expected, seen, failure, .. } = &*self.counts;
        let expected = expected.load(Ordering::Relaxed);
        let seen = within(LIMIT, "the events of a watcher", || async {
            let seen = seen.load(Ordering::Relaxed);
            ensure!(seen >= expected || failure.get().is_some(), "{seen} of {expected}");
            Ok(seen)
        })
        .await?;

        if let Some(failure) = failure.get() {
            bail!("a watch has failed: {failure}");
        }
        ensure!(seen == expected, "a watcher got {seen} events instead of {expected}");
        Ok(())
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn open_watch(client: &Client, selector: &Selector, revision: &str) -> Result<Response> {
    let path = format!("/api/v1/pods?watch=true&timeoutSeconds=3600&resourceVersion={revision}&{}", selector.query());
    let response = client.request(Method::GET, &path).send().await?;
    ensure!(response.status().is_success(), "a watch is refused: {}", response.status());
    Ok(response)
}

/// Reads a watch until the task is aborted, checks that every event matches the selector, and counts the events.
async fn follow(
    client: &Client,
    selector: &Selector,
    mut revision: String,
    mut response: Response,
    counts: &Counts,
) -> Result<()> {
    let mut pending = Vec::new();
    loop {
        // A server may end the watch of a slow client, which then resumes it.
        let Some(chunk) = response.chunk().await? else {
            pending.clear();
            response = open_watch(client, selector, &revision).await?;
            continue;
        };

        pending.extend_from_slice(&chunk);
        let complete = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        for event in serde_json::Deserializer::from_slice(&pending[..complete]).into_iter::<Event>() {
            let Ok(Event { r#type, object }) = event else {
                bail!("not an event of a Pod: {:.500}", String::from_utf8_lossy(&pending));
            };
            ensure!(selector.selects(&object), "{} is not selected by {}", object.metadata.name, selector.query());

            // A MODIFIED event counts only for a running Pod that is not being deleted, since quiltd and upstream
            // differ in how many writes they make to bind or delete a Pod.
            let is_running = object.status.is_some_and(|status| status.phase == "Running");
            if r#type != "MODIFIED" || (is_running && object.metadata.deletion_grace_period_seconds.is_none()) {
                counts.first_seen.get_or_init(Instant::now);
                counts.seen.fetch_add(1, Ordering::Relaxed);
            }
            revision = object.metadata.resource_version;
        }
        pending.drain(..complete);
    }
}

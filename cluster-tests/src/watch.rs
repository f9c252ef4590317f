//! [`Watch`]: a Kubernetes watch through one replica, which collects its events in the background.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use reqwest::Method;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::wait::LIMIT;

#[derive(Debug, Clone)]
pub struct Event {
    /// The event's `type`: `ADDED`, `MODIFIED`, `DELETED` or `ERROR`.
    pub kind: String,
    pub object: Value,
}

impl Event {
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.object["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
    }
}

/// Everything that a watch has received so far.
#[derive(Debug, Default)]
struct Seen {
    events: Vec<Event>,
    /// Why the watch ended.
    ended: Option<String>,
}

#[derive(Debug)]
pub struct Watch {
    seen: Arc<Mutex<Seen>>,
    /// Notified whenever `seen` changes.
    changes: watch::Receiver<()>,
    task: JoinHandle<()>,
}

impl Watch {
    /// Opens a watch for all changes from now on.
    pub async fn from_now(client: &Client, path: &str) -> Result<Self> {
        let list = client.get(path).await?.expect(200)?;
        Self::open(client, path, list["metadata"]["resourceVersion"].as_str().context("a list has a revision")?).await
    }

    /// Opens a watch from a revision. `path` may have a query.
    pub async fn open(client: &Client, path: &str, revision: &str) -> Result<Self> {
        let join = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{join}watch=true&resourceVersion={revision}&timeoutSeconds=3600");
        let response = client.request(Method::GET, &path).send().await.context("a watch is refused")?;
        ensure!(response.status().is_success(), "a watch is refused: {}", response.status());

        let seen: Arc<Mutex<Seen>> = Arc::default();
        let (notify, changes) = watch::channel(());
        let task = tokio::spawn(collect_events(response, seen.clone(), notify));
        Ok(Self { seen, changes, task })
    }

    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).events.clone()
    }

    /// Waits until `look` returns something for the events so far.
    pub async fn until<T>(&mut self, what: &str, look: impl Fn(&[Event]) -> Option<T>) -> Result<T> {
        let waiting = async {
            loop {
                self.changes.borrow_and_update();
                {
                    let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
                    if let Some(found) = look(&seen.events) {
                        return Ok(found);
                    }
                    if let Some(ended) = &seen.ended {
                        bail!("the watch ended before {what}: {ended}");
                    }
                }
                let _ended = self.changes.changed().await;
            }
        };

        match tokio::time::timeout(LIMIT, waiting).await {
            Ok(found) => found,
            Err(_elapsed) => bail!("the watch did not deliver within {LIMIT:?}: {what}"),
        }
    }

    /// Fails if the watch has delivered an error event, or an event whose revision is not above the previous one.
    pub fn check_order(&self) -> Result<()> {
        let events = self.events();
        for event in &events {
            ensure!(event.kind != "ERROR", "the watch delivers an error: {}", event.object);
        }

        for pair in events.windows(2) {
            let first = &pair[0];
            let second = &pair[1];
            ensure!(
                first.revision() < second.revision(),
                "the watch delivers revision {} and then {}",
                first.revision(),
                second.revision()
            );
        }

        Ok(())
    }
}

/// Reads the lines of a watch's response into `seen` until the response ends.
async fn collect_events(mut response: reqwest::Response, seen: Arc<Mutex<Seen>>, notify: watch::Sender<()>) {
    let mut unparsed = Vec::new();
    let ended = loop {
        match response.chunk().await {
            Ok(Some(bytes)) => unparsed.extend_from_slice(&bytes),
            Ok(None) => break "the replica closed it".to_owned(),
            Err(error) => break format!("{error:?}"),
        }

        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(end) = unparsed.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = unparsed.drain(..=end).collect();
            match serde_json::from_slice::<Value>(&line) {
                Ok(event) => seen.events.push(Event {
                    kind: event["type"].as_str().unwrap_or_default().to_owned(),
                    object: event["object"].clone(),
                }),
                Err(error) => seen.ended = Some(format!("a line is no JSON: {error}")),
            }
        }
        drop(seen);
        notify.send_replace(());
    };

    seen.lock().unwrap_or_else(PoisonError::into_inner).ended = Some(ended);
    notify.send_replace(());
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

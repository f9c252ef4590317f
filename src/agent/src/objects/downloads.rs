//! [`Downloads`]: the ConfigMaps and Secrets that are on their way. Each has its own request, so a failure loses no other.

use std::collections::BTreeMap;
use std::task::Poll;
use std::time::Duration;

use quilt_api_types::agents::NodeObject;
use tokio::task::JoinSet;
use tracing::{Instrument, Span, debug};

use crate::session::Session;

/// Heartbeats and reports wait behind a part of each download.
const PARALLEL_MAX: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// For whom and when a download was started.
#[derive(Clone)]
pub(super) struct Origin {
    pub(super) pod_id: String,
    /// The number of the latest list.
    pub(super) list: u64,
}

struct Download {
    origin: Origin,
    /// A set, so that the task ends with its owner.
    task: JoinSet<Option<NodeObject>>,
}

#[derive(Default)]
pub(super) struct Downloads {
    by_id: BTreeMap<String, Download>,
}

impl Downloads {
    /// A Pod has one download at a time. Pods that wait for the same object take only one place together.
    pub(super) fn has_room_for(&self, pod_id: &str, id: &str) -> bool {
        let has_one = self.by_id.values().any(|download| download.origin.pod_id == pod_id);
        self.by_id.len() < PARALLEL_MAX && !has_one && !self.by_id.contains_key(id)
    }

    pub(super) fn start(&mut self, session: &Session, id: &str, origin: Origin, span: Span) {
        let mut task = JoinSet::new();
        task.spawn(download_object(session.clone(), id.to_owned()).instrument(span));
        self.by_id.insert(id.to_owned(), Download { origin, task });
    }

    /// Cancels the downloads of all other objects.
    pub(super) fn retain(&mut self, is_needed: impl Fn(&str) -> bool) {
        self.by_id.retain(|id, _| is_needed(id));
    }

    /// Waits until a download ends, which has no object if it has failed. Cancel safe.
    pub(super) async fn wait_for_next(&mut self) -> (Origin, Option<NodeObject>) {
        let ended = std::future::poll_fn(|context| {
            for Download { origin, task } in self.by_id.values_mut() {
                if let Poll::Ready(Some(result)) = task.poll_join_next(context) {
                    return Poll::Ready((origin.clone(), result.ok().flatten()));
                }
            }
            Poll::Pending
        });
        let ended = ended.await;

        self.by_id.retain(|_, download| !download.task.is_empty());
        ended
    }
}

async fn download_object(session: Session, id: String) -> Option<NodeObject> {
    let sent = session.objects(&id).await.inspect_err(|error| debug!(id, %error, "cannot get an object yet: retrying"));
    let object = sent.unwrap_or_default().objects.into_iter().find(|object| object.id == id);
    if object.is_none() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    object
}

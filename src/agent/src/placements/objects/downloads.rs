//! [`Downloads`]: the running downloads of ConfigMaps and Secrets from the control plane. Small objects share a
//! request, which saves round trips. After a large object the next is requested alone, so that little has to be
//! downloaded again if a request fails.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;

use quilt_api_types::agents::{NodeObject, OBJECTS_MAX};
use tokio::task::JoinSet;
use tracing::{Instrument, Span, debug, warn};

use crate::control_plane::client::RetryBackoff;
use crate::control_plane::session::{Session, SessionError};

/// The limit of parallel downloads. Heartbeats and status reports use the same connection, so each running download
/// delays them by the data that it has in flight.
const PARALLEL_MAX: usize = 4;
/// The size of a response that a batch aims at. It takes a second at 2 Mbit/s.
const BATCH_BYTES: usize = 256 << 10;

/// The objects that one request asks for.
#[derive(Clone)]
pub(super) struct Batch {
    pub(super) ids: BTreeSet<String>,
    /// The agent numbers the lists of object revisions that the control plane sends. This is the number of the latest
    /// list at the time of the request.
    pub(super) list: u64,
}

/// The batch size and the backoff that one download passes on to the next.
#[derive(Clone)]
pub(super) struct Pace {
    pub(super) batch_size: usize,
    backoff: RetryBackoff,
}

impl Default for Pace {
    fn default() -> Self {
        Self { batch_size: 1, backoff: RetryBackoff::default() }
    }
}

#[derive(Default)]
pub(super) struct Outcome {
    /// The objects that have arrived. There are none after a failure, and a replica may send only the first few.
    pub(super) objects: Vec<NodeObject>,
    pub(super) bytes: usize,
    pub(super) pace: Pace,
}

struct Download {
    batch: Batch,
    /// The download's task. It is in a `JoinSet`, so that it is aborted when this value is dropped.
    task: JoinSet<Outcome>,
}

#[derive(Default)]
pub(super) struct Downloads {
    by_pod: BTreeMap<String, Download>,
}

impl Downloads {
    /// Whether a download for this Pod may start. A Pod has one download at a time.
    pub(super) fn has_room_for(&self, pod_id: &str) -> bool {
        self.by_pod.len() < PARALLEL_MAX && !self.by_pod.contains_key(pod_id)
    }

    /// Whether the object `id` is being downloaded in a batch that a Pod can wait for. `references` are the IDs of the
    /// objects that the Pod needs. A batch that also has other objects does not count, because those might be large.
    pub(super) fn is_coming(&self, id: &str, references: &BTreeSet<String>) -> bool {
        self.by_pod.values().any(|Download { batch, .. }| batch.ids.contains(id) && batch.ids.is_subset(references))
    }

    pub(super) fn start(&mut self, session: &Session, pod_id: &str, batch: Batch, pace: Pace, span: Span) {
        let mut task = JoinSet::new();
        task.spawn(download_objects(session.clone(), batch.ids.clone(), pace.backoff).instrument(span));
        self.by_pod.insert(pod_id.to_owned(), Download { batch, task });
    }

    /// Cancels the downloads that bring nothing that is needed.
    pub(super) fn retain(&mut self, is_needed: impl Fn(&String) -> bool) {
        self.by_pod.retain(|_, download| download.batch.ids.iter().any(&is_needed));
    }

    /// Waits until a download ends. Cancel safe.
    pub(super) async fn wait_for_next(&mut self) -> (Batch, Outcome) {
        let ended = std::future::poll_fn(|context| {
            for Download { batch, task } in self.by_pod.values_mut() {
                if let Poll::Ready(Some(result)) = task.poll_join_next(context) {
                    return Poll::Ready((batch.clone(), result.unwrap_or_default()));
                }
            }
            Poll::Pending
        });
        let ended = ended.await;

        self.by_pod.retain(|_, download| !download.task.is_empty());
        ended
    }
}

async fn download_objects(session: Session, ids: BTreeSet<String>, mut backoff: RetryBackoff) -> Outcome {
    let query = super::join_ids(&ids);
    let sent = session.objects_within(&query, BATCH_BYTES).await.inspect_err(|error| {
        if matches!(error, SessionError::Refused { .. }) {
            warn!(ids = query, %error, "a download was refused: retrying");
        } else {
            debug!(ids = query, %error, "cannot get objects yet: retrying");
        }
    });
    let mut objects = sent.unwrap_or_default().objects;
    objects.retain(|object| ids.contains(&object.id));

    if objects.is_empty() {
        backoff.wait().await;
    } else {
        backoff.reset();
    }

    let bytes = objects.iter().map(|sent| sent.object.to_string().len()).sum();
    // A response with fewer objects than requested has stopped before a large object. That object is requested alone,
    // so that other Pods which need it can share the download.
    let batch_size = if objects.len() < ids.len() { 1 } else { choose_batch_size(objects.len(), bytes) };
    Outcome { objects, bytes, pace: Pace { batch_size, backoff } }
}

/// Chooses the size of the next batch. The sizes of objects are not known in advance, so the last response serves as
/// the estimate.
fn choose_batch_size(received: usize, bytes: usize) -> usize {
    let fitting = received * BATCH_BYTES / bytes.max(1);
    fitting.min(2 * received).clamp(1, OBJECTS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_grows_only_while_responses_are_small() {
        let table = [(1, 100, 2), (64, 6_400, 64), (8, 512 << 10, 4), (1, 900_000, 1), (2, 900_100, 1), (0, 0, 1)];
        for (received, bytes, expected) in table {
            assert_eq!(choose_batch_size(received, bytes), expected, "{received} objects with {bytes} bytes");
        }
    }
}

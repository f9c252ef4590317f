//! [`EventReporter`]: reports Kubernetes Events about containers, like those of a kubelet. They are sent in batches and
//! in the background, and dropped when there are too many.

use std::collections::HashMap;
use std::time::Duration;

use quilt_api_types::agents::{EVENTS_MAX, Event, Events};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::control_plane::client::{Doubt, RetryBackoff};
use crate::control_plane::session::{Session, SessionError};
use crate::pod::Pod;

const QUEUED_MAX: usize = 1_000;
/// How long to wait for more Events before a batch is sent.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// An identical warning is reported again only after this time: a probe may fail every second for days.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Warnings remembered to detect repetitions.
const REMEMBERED_MAX: usize = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventType {
    Normal,
    Warning,
}

/// The sending end of the queue of Events. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct EventReporter {
    queue: mpsc::Sender<Event>,
}

impl EventReporter {
    /// Returns a reporter, and the receiving end of its queue for [`run`].
    pub(crate) fn new() -> (Self, mpsc::Receiver<Event>) {
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        (Self { queue }, queued)
    }

    /// Queues an Event, or drops it if the queue is full.
    pub(crate) fn report(&self, pod: &Pod, event_type: EventType, reason: &str, message: &str) {
        self.queue(pod, None, event_type, reason, message);
    }

    /// Queues an Event about the container `name` of a Pod.
    pub(crate) fn report_for(&self, pod: &Pod, name: &str, event_type: EventType, reason: &str, message: &str) {
        let lists = [("initContainers", &pod.spec.init_containers), ("containers", &pod.spec.containers)];
        let list = lists.into_iter().find(|(_, containers)| containers.iter().any(|container| container.name == name));
        let path = format!("spec.{}{{{name}}}", list.map_or("ephemeralContainers", |(list, _)| list));
        self.queue(pod, Some(path), event_type, reason, message);
    }

    fn queue(&self, pod: &Pod, field_path: Option<String>, event_type: EventType, reason: &str, message: &str) {
        let event_type = match event_type {
            EventType::Normal => "Normal",
            EventType::Warning => "Warning",
        };
        let _dropped = self.queue.try_send(Event {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            uid: pod.uid.clone(),
            r#type: event_type.to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            field_path,
        });
    }
}

/// Sends queued Events to the control plane.
pub(crate) async fn run(session: Session, mut queued: mpsc::Receiver<Event>) {
    let mut recent = RecentWarnings::default();
    let mut backoff = RetryBackoff::default();

    while let Some(first) = queued.recv().await {
        sleep(BATCH_DELAY).await;
        let mut events = vec![first];
        while events.len() < EVENTS_MAX
            && let Ok(next) = queued.try_recv()
        {
            events.push(next);
        }

        events.retain(|event| recent.is_new(event, Instant::now()));
        if events.is_empty() {
            continue;
        }

        let body = Events { events };
        loop {
            match session.report_events(&body).await {
                Ok(()) => backoff.reset(),
                Err(SessionError::Removed) => return,
                Err(reason) if is_lasting_refusal(&reason) => debug!(%reason, "events refused"),
                Err(reason) => {
                    debug!(%reason, "cannot send events yet: retrying");
                    backoff.wait().await;
                    continue;
                }
            }
            break;
        }
    }
}

/// Whether the same Events would be refused again.
fn is_lasting_refusal(error: &SessionError) -> bool {
    match error {
        SessionError::Removed => true,
        SessionError::Refused { status, .. } => *status != 401,
        // A proxy that rejects the text of one Event must not hold up all later Events.
        SessionError::Unavailable(reason) => {
            reason.doubts.iter().any(|doubt| matches!(doubt, Doubt::Foreign(400 | 403 | 413)))
        }
    }
}

/// When each warning was last reported.
#[derive(Debug, Default)]
struct RecentWarnings {
    reported: HashMap<Event, Instant>,
}

impl RecentWarnings {
    /// Whether an Event is to be reported, because it does not repeat a recent warning. Remembers it if so.
    fn is_new(&mut self, event: &Event, now: Instant) -> bool {
        // A Normal Event never counts as a repetition: each start of a container, for example, is a new occurrence.
        if event.r#type == "Normal" {
            return true;
        }

        let is_recent = |reported: &Instant| now.duration_since(*reported) < REPEAT_INTERVAL;
        if self.reported.len() >= REMEMBERED_MAX {
            self.reported.retain(|_, reported| is_recent(reported));
        }
        if self.reported.len() >= REMEMBERED_MAX {
            self.reported.clear();
        }

        let is_new = !self.reported.get(event).is_some_and(is_recent);
        if is_new {
            self.reported.insert(event.clone(), now);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identical_warnings_are_limited() {
        let mut recent = RecentWarnings::default();
        let start = Instant::now();
        let event = |event_type: &str, message: &str| Event {
            r#type: event_type.into(),
            message: message.into(),
            ..Event::default()
        };

        assert!(recent.is_new(&event("Warning", "a"), start));
        assert!(!recent.is_new(&event("Warning", "a"), start + Duration::from_secs(29)));
        assert!(recent.is_new(&event("Warning", "b"), start));
        assert!(recent.is_new(&event("Warning", "a"), start + Duration::from_secs(30)));
        assert!(recent.is_new(&event("Normal", "a"), start));
        assert!(recent.is_new(&event("Normal", "a"), start));

        for n in 0..2 * REMEMBERED_MAX {
            recent.is_new(&event("Warning", &n.to_string()), start);
        }
        assert!(recent.reported.len() <= REMEMBERED_MAX);
    }
}

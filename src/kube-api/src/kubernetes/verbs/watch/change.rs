//! [`Change`]: an event that several watchers receive, with a cache of its encodings, so that it is encoded once for
//! each [`EncodingStyle`].

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quilt_objects::kinds::Kind;
use quilt_objects::views::table::{Definitions, IncludeObject};
use quilt_proto::{Event, Record};
use quilt_shares::Claim;

use super::mailbox::weigh;
use crate::http::negotiate::Form;
use crate::http::problem::Problem;
use crate::kubernetes::selection::Selection;

/// An encoding is shared only if it takes at most this many times the memory of its event.
const KEPT_MULTIPLE_MAX: usize = 8;

/// The type of a watch event. It depends on the watcher's selectors: an object that stops matching them counts as
/// deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventType {
    Added,
    Modified,
    Deleted,
}

impl EventType {
    /// Returns the type that an event has for a selection, or `None` if the object matches neither before nor after.
    pub(super) fn classify(event: &Event, selection: &Selection) -> Result<Option<Self>, Problem> {
        #[cfg(test)]
        super::tests::count_match();

        let matches = |record: &Option<Arc<Record>>| match record {
            Some(record) => selection.matches(&event.key, record),
            None => Ok(false),
        };
        Ok(match (matches(&event.previous)?, matches(&event.record)?) {
            (false, true) => Some(Self::Added),
            (true, true) => Some(Self::Modified),
            (true, false) => Some(Self::Deleted),
            (false, false) => None,
        })
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

/// Everything that the bytes of an event depend on, besides the event and its type.
#[derive(Clone)]
pub(super) struct EncodingStyle {
    /// The kind, in one API version and under one version of its CRD. It is compared by address.
    pub(super) kind: Arc<Kind>,
    pub(super) form: Form,
    pub(super) include: IncludeObject,
    pub(super) columns: Definitions,
}

impl PartialEq for EncodingStyle {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.kind, &other.kind)
            && (self.form, self.include, self.columns) == (other.form, other.include, other.columns)
    }
}

/// An event with its encodings. It is freed when the last watcher has sent it.
pub(super) struct Change {
    pub(super) event: Arc<Event>,
    encoded: Mutex<Vec<(EncodingStyle, EventType, Bytes)>>,
    /// The event's share of its tenant's memory for watch events. `None` for a change that is sent at once.
    _claim: Option<Claim>,
}

impl Change {
    pub(super) fn new(event: Arc<Event>, claim: Option<Claim>) -> Arc<Self> {
        Arc::new(Self { event, encoded: Mutex::default(), _claim: claim })
    }
}

/// A change for one watcher.
pub(super) struct Delivery {
    pub(super) change: Arc<Change>,
    pub(super) event_type: EventType,
}

impl Delivery {
    /// Returns the bytes to send. Only the first watcher with this style calls `encode`, unless the encoding is too
    /// large to be cached.
    pub(super) fn encode_once(
        &self,
        style: &EncodingStyle,
        encode: impl FnOnce(&Event, EventType) -> Result<Bytes, Problem>,
    ) -> Result<Bytes, Problem> {
        let mut encoded = crate::gate::lock(&self.change.encoded)?;
        let known = encoded.iter().find(|(other, event_type, _)| *event_type == self.event_type && other == style);
        if let Some((.., bytes)) = known {
            return Ok(bytes.clone());
        }

        let bytes = quilt_shares::allowance::exempt(|| encode(&self.change.event, self.event_type))?;
        // Do not cache a large encoding. A stalled watcher keeps this change in memory, including the encodings that
        // other watchers have cached in it. The limit on that watcher's queue counts only the size of the stored
        // objects, so large encodings would escape the limit.
        if bytes.len() <= KEPT_MULTIPLE_MAX * weigh(&self.change.event) {
            encoded.push((style.clone(), self.event_type, bytes.clone()));
        }
        Ok(bytes)
    }
}

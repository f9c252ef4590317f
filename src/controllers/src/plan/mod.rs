//! [`Plan`]: the result of a reconcile. A plan is one transaction, and each write has the version it was decided on as
//! its precondition: a plan made from an outdated view is rejected as a whole. A write that [admission]
//! refuses is taken out of the plan before that.
//!
//! - `admission/` decides which writes of a plan are stored.
//! - `pods.rs` and `deletion.rs` add the writes that create and delete Pods and other objects.
//! - `templates.rs` compares the Pod templates of Deployments and their ReplicaSets.
//! - `pace.rs` limits how fast the plans of one tenant are written.
//! - `runaway.rs` backs off *owners* (objects such as ReplicaSets) whose plans repeat the same work.

pub mod admission;
pub mod deletion;
pub(crate) mod pace;
pub mod pods;
pub mod runaway;
pub(crate) mod templates;

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use quilt_objects::apply;
use quilt_objects::codec::record::{put, put_back};
use quilt_objects::kinds::registry::registry;
use quilt_proto::{Compare, Key, Op, Revision, Txn};

use crate::cache::object::Object;
use crate::memory::scaling::HistoryChange;
use crate::plan::admission::Decisions;
use crate::typed;
pub use crate::view::WRITES_MAX;
use crate::view::pause::SpecVersion;
pub use quilt_values::event::{EventType, ObjectReference, PendingEvent};
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

/// A plan is full once its objects reach this size.
const BYTES_MAX: usize = 1 << 20;
/// A plan is also full once the objects that it removes reach this size, because a watch loads all deleted objects of a
/// transaction at once.
const DELETED_BYTES_MAX: usize = 2 << 20;
/// Once a plan's objects reach this size, [`Plan::admit`] adds no further new object. The limit is low because a
/// controller that creates many objects writes a long series of plans, and each of them delays the writes of other
/// tenants.
const ADMITTED_BYTES_MAX: usize = 256 << 10;
/// No further new object is added either once the plan's [`Size::pause`] reaches this time.
const PAUSE_MAX: Duration = Duration::from_millis(125);

/// The writes and Events that one reconcile has decided on.
#[derive(Debug, Default)]
pub struct Plan {
    /// The writes. Only [`Plan::withdraw_writes`] may remove any, because admission tracks them by their position.
    pub writes: Vec<Write>,
    /// Versions that the plan relies on without changing them.
    pub relies_on: Vec<(Key, Revision)>,
    /// Events to record once the writes are applied.
    pub events: Vec<PendingEvent>,
    /// When to reconcile the same object again even if nothing changes.
    pub requeue_at: Option<Timestamp>,
    /// The change of an autoscaler's in-memory history, which takes effect once the writes are applied.
    pub(crate) scaling: Option<HistoryChange>,
    /// More is left to do than fits into one plan: reconcile again as soon as the cache shows the writes.
    pub more: bool,
    /// The writes only update counts in a status. The runtime may merge several such plans for one object into one.
    pub can_wait: bool,
    /// Why the plan does not create all that it should: admission has refused an object.
    pub refusal: Option<String>,
    pub(crate) size: Size,
    pub(crate) decisions: Decisions,
    /// The version of the owner's spec that the plan was made for. It is set only if [`runaway`] has to track whether
    /// the plan's work is repeated.
    pub(crate) owner_spec: Option<SpecVersion>,
    /// Whether the plan counts as full, whatever its size.
    is_closed: bool,
    /// The number of writes, from the first one on, that can linger: see [`Plan::let_linger`].
    lingering_writes: usize,
}

/// The totals of a plan's writes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    /// The number of objects that [`Plan::admit`] has created.
    pub(crate) admitted: usize,
    /// The approximate size of the created and updated objects.
    pub(crate) bytes: usize,
    /// The approximate size of the removed objects. It does not count against the tenant's limit on the rate of writes.
    deleted_bytes: usize,
    /// The least time that the tenant's next plan with large objects has to wait. It grows with the size of this plan's
    /// new objects, and limits how fast a tenant creates large objects.
    pub(crate) pause: Duration,
}

impl Size {
    pub(crate) const fn count_bytes(&self) -> usize {
        self.bytes + self.deleted_bytes
    }
}

/// One change of one object.
#[derive(Debug)]
pub enum Write {
    /// Creates an object that must not exist.
    Create { key: Key, value: Value },
    /// Replaces the version that was read.
    Update(StoredObject),
    /// Removes the version `at`.
    Delete { key: Key, at: Revision },
    /// Allocates a Service's address to the object of the next write. The plan is rejected if the address is taken.
    Claim { key: Key, holder: Value },
    /// Releases a Service's address or node port that the object of the previous write held.
    Free { key: Key },
}

impl Plan {
    #[must_use]
    pub fn nothing() -> Self {
        Self::default()
    }

    /// Creates `value`, whose name and namespace are those of `key`. Admission checks it later, and may refuse it.
    pub fn create(&mut self, key: Key, value: Value) {
        self.size.bytes += size(&value);
        self.writes.push(Write::Create { key, value });
    }

    /// Replaces the version of the object that was loaded.
    pub fn update(&mut self, loaded: impl Into<StoredObject>) {
        let mut loaded = loaded.into();

        let key = loaded.key.parts();
        if let Some(kind) = registry().stored(key.group, key.resource) {
            apply::own_status(kind, &mut loaded.value);
        }

        self.size.bytes += size(&loaded.value);
        self.writes.push(Write::Update(loaded));
    }

    /// Removes the version `at` of `key`, without counting its size.
    pub fn delete(&mut self, key: &Key, at: Revision) {
        self.writes.push(Write::Delete { key: key.clone(), at });
    }

    pub(crate) fn delete_cached(&mut self, object: &Object) {
        self.size.deleted_bytes += object.stored_bytes;
        self.delete(&object.key, object.revision);
    }

    pub(crate) fn delete_loaded(&mut self, object: &StoredObject) {
        self.size.deleted_bytes += size(&object.value) + object.sealed.len();
        self.delete(&object.key, object.revision);
    }

    /// Adds the precondition that `key` is still at `revision`.
    pub fn rely_on(&mut self, key: &Key, revision: Revision) {
        self.relies_on.push((key.clone(), revision));
    }

    pub fn record_event(&mut self, regarding: ObjectReference, kind: EventType, reason: &'static str, message: String) {
        self.events.push(PendingEvent { regarding, kind, reason, message });
    }

    /// Reconciles the same object again at `at`, or at the earliest of several such times.
    pub fn requeue(&mut self, at: Timestamp) {
        self.requeue_at = Some(self.requeue_at.map_or(at, |known| known.min(at)));
    }

    /// Whether the plan creates objects. If their names are generated, the plan must also write their owner, as a guard
    /// against duplicates. The leader may never learn whether a plan was applied, and then makes a second plan with
    /// other names. If the first was applied, the owner has a new version, so the second fails its precondition.
    #[must_use]
    pub fn creates_objects(&self) -> bool {
        self.writes.iter().any(|write| matches!(write, Write::Create { .. }))
    }

    /// Whether the plan has as many writes as it may; sets [`Plan::more`] if so.
    pub fn is_full(&mut self) -> bool {
        let is_large = self.size.bytes >= BYTES_MAX || self.size.deleted_bytes >= DELETED_BYTES_MAX;
        let is_long = self.writes.len() >= WRITES_MAX || self.decisions.has_too_many_refusals();
        let full = self.is_closed || is_long || is_large;
        self.more |= full;
        full
    }

    /// Notes that no controller acts on the writes so far, and that another plan for the same object is likely to follow
    /// soon. Unless it gets further writes, the plan *lingers*: the runtime waits briefly for that other plan, which then
    /// makes this one unnecessary.
    pub(crate) const fn let_linger(&mut self) {
        self.lingering_writes = self.writes.len();
    }

    pub(crate) const fn can_linger(&self) -> bool {
        !self.writes.is_empty() && self.writes.len() == self.lingering_writes
    }

    pub(crate) const fn close(&mut self) {
        self.is_closed = true;
    }

    /// Whether one more new object may be added, given that the plan may create at most `objects`. If not, the plan
    /// counts as full from now on.
    pub(crate) fn may_admit(&mut self, objects: usize) -> bool {
        let is_large = self.size.bytes >= ADMITTED_BYTES_MAX || self.size.pause >= PAUSE_MAX;
        self.is_closed |= self.size.admitted > 0 && (self.size.admitted >= objects || is_large);
        self.more |= self.is_closed;
        !self.is_closed
    }

    /// Returns the transaction that applies the plan.
    #[must_use]
    pub fn txn(&self) -> Txn {
        let mut compares: Vec<Compare> = self.relies_on.iter().map(|(key, at)| Compare::at(key, *at)).collect();

        let mut ops = Vec::with_capacity(self.writes.len());
        for write in &self.writes {
            match write {
                Write::Create { key, value } => {
                    compares.push(Compare::absent(key));
                    ops.push(put(key, value, Bytes::new()).into());
                }
                Write::Update(object) => {
                    compares.push(Compare::at(&object.key, object.revision));
                    ops.push(put_back(object).into());
                }
                Write::Delete { key, at } => {
                    compares.push(Compare::at(key, *at));
                    ops.push(Op::delete(key));
                }
                Write::Claim { key, holder } => {
                    compares.push(Compare::absent(key));
                    ops.push(Op::put(key, holder.to_string()));
                }
                Write::Free { key } => ops.push(Op::delete(key)),
            }
        }

        Txn::new(compares, ops)
    }
}

/// Returns the approximate length of a document as JSON.
pub(crate) fn size(value: &Value) -> usize {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 6,
        Value::String(text) => text.len() + 3,
        Value::Array(items) => items.iter().map(size).sum::<usize>() + 2,
        Value::Object(map) => map.iter().map(|(key, value)| key.len() + 4 + size(value)).sum::<usize>() + 2,
    }
}

/// Plans print like diffs, one line per write, for tests and debug logs.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = |key: &Key| {
            let parts = key.parts();
            let group = if parts.group.is_empty() { String::new() } else { format!("{}/", parts.group) };
            format!("{group}{} {}/{}", parts.resource, parts.namespace, parts.name)
        };

        for write in &self.writes {
            match write {
                Write::Create { key, .. } | Write::Claim { key, .. } => writeln!(f, "+ {}", place(key))?,
                Write::Update(StoredObject { key, revision, value, .. }) => {
                    let deleted = typed::Metadata(value).deletion_timestamp().is_some();
                    let mark = if deleted { " (terminating)" } else { "" };
                    writeln!(f, "~ {} @{revision}{mark}", place(key))?;
                }
                Write::Delete { key, at } => writeln!(f, "- {} @{at}", place(key))?,
                Write::Free { key } => writeln!(f, "- {}", place(key))?,
            }
        }

        for event in &self.events {
            writeln!(f, "! {} {}: {}", event.regarding.name, event.reason, event.message)?;
        }

        if let Some(at) = self.requeue_at {
            writeln!(f, "? {}", at.rfc3339())?;
        }

        Ok(())
    }
}

impl Write {
    /// Returns the object that the write stores.
    pub(crate) const fn value(&self) -> Option<&Value> {
        match self {
            Self::Create { value, .. } | Self::Update(StoredObject { value, .. }) => Some(value),
            Self::Delete { .. } | Self::Claim { .. } | Self::Free { .. } => None,
        }
    }

    pub(crate) fn count_bytes(&self) -> usize {
        self.value().map_or(0, size)
    }

    /// The key this write is about.
    #[must_use]
    pub const fn key(&self) -> &Key {
        match self {
            Self::Create { key, .. }
            | Self::Update(StoredObject { key, .. })
            | Self::Delete { key, .. }
            | Self::Claim { key, .. }
            | Self::Free { key } => key,
        }
    }
}

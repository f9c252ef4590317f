//! [`Event`]: one object change as watchers see it. An event is the same whether the state machine has just produced it
//! or it is read back from the stored history.

use std::sync::Arc;

use crate::key::Key;
use crate::revision::Revision;
use crate::state::Record;

/// What happened to the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key did not exist before.
    Create,
    /// A version replaced another.
    Update,
    /// The key was deleted or expired.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// Revision of this change.
    pub revision: Revision,
    /// Last revision of the transaction. Events of one transaction are delivered together.
    pub txn_end: Revision,
    /// The key that changed.
    pub key: Key,
    /// What happened.
    pub kind: EventKind,
    /// The new version; `None` only for [`EventKind::Delete`].
    pub record: Option<Arc<Record>>,
    /// The previous version; `None` only for [`EventKind::Create`].
    pub previous: Option<Arc<Record>>,
}

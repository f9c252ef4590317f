//! [`Set`]: what the controllers of StatefulSets and DaemonSets begin with, and [`finish`], what they end with.

use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use serde_json::Value;

use crate::object::{Object, label_selector};
use crate::plan::{ObjectReference, Plan};
use crate::reconcile::replicaset;
use crate::reconcile::revision::{History, Revision};
use crate::view::{LoadError, ReconcileContext, View};
use crate::{pods, typed};

pub(super) struct Set {
    pub(super) loaded: StoredObject,
    /// The reference to the set in the objects that it owns.
    pub(super) owner: Value,
    /// The set, as the subject of Events.
    pub(super) reference: ObjectReference,
    pub(super) pods: Vec<Arc<Object>>,
    /// The newest revision has the template of the set.
    pub(super) history: History,
}

impl Set {
    /// Loads the set at `key`, claims its Pods, and records its template. `hash_label` is the label of revisions with the
    /// hash in their name. `None` if there is nothing to do now: the plan is then complete.
    ///
    /// # Errors
    /// An object cannot be loaded.
    pub(super) fn load(
        plan: &mut Plan,
        view: &View<'_>,
        key: &Key,
        (kind, hash_label): (&'static str, &str),
        may_own: impl Fn(&Object) -> bool,
        context: &mut ReconcileContext,
    ) -> Result<Option<Self>, LoadError> {
        let object = view.cluster.get(key).filter(|object| object.deletion.is_none());
        let Some(object) = object.filter(|object| !view.cluster.is_terminating(object.namespace())) else {
            return Ok(None);
        };
        let Some(loaded) = view.load_if_current(object)? else { return Ok(None) };
        let Some(selector) = label_selector(typed::StatefulSet(&loaded.value).selector()) else {
            return Ok(None);
        };
        let owner = pods::controller_reference("apps/v1", kind, &loaded.value);
        let pods = replicaset::claim(plan, view, key, &object.uid, &selector, &owner, may_own)?;
        if !plan.writes.is_empty() {
            // The adopted and released Pods cause another reconcile.
            plan.rely_on(key, loaded.revision);
            return Ok(None);
        }
        let Some(mut history) = History::load(view, &loaded, &selector, &owner)? else { return Ok(None) };
        history.record(view, &loaded, &owner, hash_label, context);
        let reference = ObjectReference::of("apps/v1", kind, &loaded.value);
        Ok(Some(Self { loaded, owner, reference, pods, history }))
    }
}

/// Writes the history of a set and its status. Of the revisions that are not live, it keeps as many as the spec says.
pub(super) fn finish(
    plan: &mut Plan,
    mut set: StoredObject,
    history: History,
    status: Value,
    is_live: impl Fn(&Revision) -> bool,
) {
    let limit = typed::StatefulSet(&set.value).revision_history_limit().unwrap_or(10);
    history.write(plan, limit, is_live);
    if set.value.get("status") != Some(&status) || plan.creates_objects() {
        field::set(&mut set.value, &["status"], status);
        plan.update(set);
    } else if !plan.writes.is_empty() {
        plan.rely_on(&set.key, set.revision);
    }
}

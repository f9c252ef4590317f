//! Plans a server-side apply.

use std::hash::{BuildHasher, RandomState};

use quilt_objects::apply::{self, Force};
use quilt_proto::{Key, Record};
use quilt_raft::View;
use serde_json::Value;

use crate::access::identity::Identity;
use crate::http::problem::Problem;
use crate::store::cache::Cache;
use crate::store::commit::WritePlan;
use crate::write::ObjectWrite;
use crate::write::admission::{Part, reviews};
use crate::write::field_manager;
use crate::write::{create, update};

/// Objects whose last apply is remembered.
const UNCHANGED_MAX: usize = 20_000;

/// Recognises an apply that has changed nothing before, as tools send them every few minutes. It is not merged again, but
/// passes admission like any other.
pub(crate) struct UnchangedApplies {
    last: Cache<Key, u64>,
    /// Its seed is secret, so that nobody can choose requests with the same hash.
    hasher: RandomState,
}

impl Default for UnchangedApplies {
    fn default() -> Self {
        Self { last: Cache::of_entries(UNCHANGED_MAX), hasher: RandomState::new() }
    }
}

impl UnchangedApplies {
    /// A hash of all that the result depends on. `None` if that includes a definition, webhooks or policies.
    fn identify(
        &self,
        write: &ObjectWrite<'_>,
        view: &View,
        record: &Record,
        (wanted, force): (&Value, Force),
    ) -> Result<Option<u64>, Problem> {
        if write.kind.custom.is_some() || reviews::is_reviewed(write, view)? {
            return Ok(None);
        }
        let Identity { user, groups, .. } = write.identity;
        let level = write.store().replica.feature_level();
        let manager = write.field_manager.map(|manager| (manager.name, manager.subresource));
        let stored = (record.mod_revision, &record.value, &record.sealed, &write.kind.version);
        Ok(Some(self.hasher.hash_one((stored, wanted, force as u8, manager, user, groups, level))))
    }
}

/// Plans a server-side apply. Also returns whether the object exists already.
pub fn plan(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    wanted: &Value,
    force: Force,
) -> Result<(WritePlan<Value>, bool), Problem> {
    let key = write.key(write.name)?;
    let record = view.get(&key)?;
    let exists = record.is_some();
    // The apply has already recorded the owners of the fields.
    let tracked = ObjectWrite { field_manager: None, ..*write };
    if exists || part != Part::Main {
        let unchanged = &write.writer.unchanged_applies;
        let main = record.as_ref().filter(|_| part == Part::Main);
        let id = main.map(|record| unchanged.identify(write, view, record, (wanted, force))).transpose()?.flatten();
        let is_known = id.is_some_and(|id| unchanged.last.get(&key) == Some(id));
        let make = |old: &Value| if is_known { Ok(old.clone()) } else { applied(write, Some(old), wanted, force) };
        let plan = update::plan_stored(&tracked, view, part, &key, record, &make)?;
        if let (Some(id), WritePlan::Unchanged(_), false) = (id, &plan, is_known) {
            unchanged.last.insert(key, id);
        }
        return Ok((plan, exists));
    }
    Ok((create::plan_in_place(&tracked, view, applied(write, None, wanted, force)?)?, exists))
}

/// `current` after its writer applied `wanted`.
pub(crate) fn applied(
    write: &ObjectWrite<'_>,
    current: Option<&Value>,
    wanted: &Value,
    force: Force,
) -> Result<Value, Problem> {
    let now = write.attempts.now().rfc3339();
    let writer = write.field_manager.unwrap_or(field_manager::QUILT).writer(&now);
    apply::apply(write.kind, current, wanted, writer, force).map_err(|error| error.status().into())
}

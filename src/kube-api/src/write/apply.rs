//! Plans a server-side apply: computes the transaction that carries it out.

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

/// The most objects whose last apply is remembered.
const UNCHANGED_MAX: usize = 20_000;

/// Recognises a repeated apply that changed nothing the last time. Tools send such applies every few minutes. For such
/// an apply, the sent object is not merged into the stored one again, but admission runs as usual.
pub(crate) struct UnchangedApplies {
    /// For each object, the hash of the last apply that left it unchanged.
    last: Cache<Key, u64>,
    /// Its seed is secret, so that a client cannot choose two requests with the same hash.
    hasher: RandomState,
}

impl Default for UnchangedApplies {
    fn default() -> Self {
        Self { last: Cache::with_max_entries(UNCHANGED_MAX), hasher: RandomState::new() }
    }
}

impl UnchangedApplies {
    /// Hashes everything that the result of the apply depends on. Returns `None` if the result also depends on a
    /// CustomResourceDefinition, webhooks or policies.
    fn hash_inputs(
        &self,
        write: &ObjectWrite<'_>,
        view: &View,
        record: &Record,
        wanted: &Value,
        force: Force,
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

    // Write without a field manager, because the merge in `applied` records the owners of the fields itself.
    let tracked = ObjectWrite { field_manager: None, ..*write };
    if !exists && part == Part::Main {
        let object = applied(write, None, wanted, force)?;
        return Ok((create::plan_in_place(&tracked, view, object)?, exists));
    }

    let unchanged = &write.writer.unchanged_applies;
    let hash = match &record {
        Some(record) if part == Part::Main => unchanged.hash_inputs(write, view, record, wanted, force)?,
        _ => None,
    };
    let is_repeated = hash.is_some_and(|hash| unchanged.last.get(&key) == Some(hash));

    let make = |old: &Value| if is_repeated { Ok(old.clone()) } else { applied(write, Some(old), wanted, force) };
    let plan = update::plan_stored(&tracked, view, part, &key, record, &make)?;

    if let Some(hash) = hash
        && !is_repeated
        && matches!(plan, WritePlan::Unchanged(_))
    {
        unchanged.last.insert(key, hash);
    }
    Ok((plan, exists))
}

/// Returns the object that results when the field manager of `write` applies `wanted` to `current`.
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

//! Plans a server-side apply.

use quilt_objects::apply::{self, Force};
use quilt_raft::View;
use serde_json::Value;

use crate::http::problem::Problem;
use crate::store::commit::WritePlan;
use crate::write::ObjectWrite;
use crate::write::admission::Part;
use crate::write::field_manager;
use crate::write::{create, update};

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
        let make = |old: &Value| applied(write, Some(old), wanted, force);
        let plan = update::plan_stored(&tracked, view, part, &key, record, &make)?;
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

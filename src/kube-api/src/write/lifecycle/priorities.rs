//! The rules for PriorityClasses: only one can be the default, and the two system classes cannot be deleted.

use quilt_objects::admission::priority::Class;
use quilt_raft::View;
use quilt_values::field;
use serde_json::Value;

use super::{AllocationContext, Claims};
use crate::http::problem::Problem;
use crate::store::{PRIORITY_CLASSES, StoredObject, contains, corrupt};

/// Refuses a second default class, and the deletion of a system class.
pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    if let (Some(deleted), None) = (old, &new)
        && let name @ ("system-node-critical" | "system-cluster-critical") =
            field::text_or_empty(deleted, &["metadata", "name"])
    {
        let why = "this is a system priority class and cannot be deleted";
        return Err(Problem::forbidden(PRIORITY_CLASSES.kind(), name, why));
    }

    if let Some(class) = new.filter(|class| field::flag(class, &["globalDefault"])) {
        let name = field::text_or_empty(class, &["metadata", "name"]);
        let candidates = defaults(context.view, &context.cluster.id)?;
        if let Some(other) = candidates.into_iter().find(|other| other.global_default && other.name != name) {
            let why = format!("PriorityClass {} is already marked as default. Only one default can exist", other.name);
            return Err(Problem::forbidden(PRIORITY_CLASSES.kind(), name, &why));
        }
    }

    Ok(Claims::default())
}

/// Returns the classes that may be the default. A search in the stored bytes skips most others without parsing them.
pub(crate) fn defaults(view: &View, cluster: &str) -> Result<Vec<Class>, Problem> {
    let is_marked = |value: &[u8]| contains(value, br#""globalDefault":true"#);
    let classes = PRIORITY_CLASSES.list(view, cluster, |record| is_marked(&record.value))?;
    classes.iter().map(read).collect()
}

fn read(stored: &StoredObject) -> Result<Class, Problem> {
    let name = stored.key.parts().name;
    Class::read(name, &stored.value).map_err(|error| corrupt(&stored.key, &error).into())
}

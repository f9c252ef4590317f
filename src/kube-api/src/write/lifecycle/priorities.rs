//! Priority classes: only one can be the default, and those of the system stay.

use quilt_objects::admission::priority::Class;
use quilt_raft::{Feature, View};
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
    let deleted = old.filter(|_| new.is_none()).map(|old| field::text_or_empty(old, &["metadata", "name"]));
    if let Some(name @ ("system-node-critical" | "system-cluster-critical")) = deleted
        && context.writer.store.replica.is_active(Feature::UpstreamRules)
    {
        let why = "this is a system priority class and cannot be deleted";
        return Err(Problem::forbidden(PRIORITY_CLASSES.kind(), name, why));
    }
    if let Some(class) = new.filter(|class| field::flag(class, &["globalDefault"])) {
        let name = field::text_or_empty(class, &["metadata", "name"]);
        if let Some(other) = defaults(context.view, &context.cluster.id)?
            .into_iter()
            .find(|other| other.global_default && other.name != name)
        {
            let why = format!("PriorityClass {} is already marked as default. Only one default can exist", other.name);
            return Err(Problem::forbidden(PRIORITY_CLASSES.kind(), name, &why));
        }
    }
    Ok(Claims::default())
}

/// The classes that may be the default. Most others are not parsed.
pub(crate) fn defaults(view: &View, cluster: &str) -> Result<Vec<Class>, Problem> {
    let is_marked = |value: &[u8]| contains(value, br#""globalDefault":true"#);
    let classes = PRIORITY_CLASSES.list(view, cluster, |record| is_marked(&record.value))?;
    classes.iter().map(read).collect()
}

fn read(stored: &StoredObject) -> Result<Class, Problem> {
    let name = stored.key.parts().name;
    Class::read(name, &stored.value).map_err(|error| corrupt(&stored.key, &error).into())
}

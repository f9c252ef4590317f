//! Makes the creation of a ResourceQuota also rewrite its Namespace, without changing it.
//!
//! Every transaction that creates an object requires that the Namespace has not been written since it was read. So a
//! creation that was checked before the quota existed fails and is checked again. Otherwise it could be committed after
//! the quota's usage has been counted, and would be missing from that usage.

use quilt_objects::codec::record::put_back;
use quilt_proto::Op;
use quilt_values::field;
use serde_json::Value;

use super::{AllocationContext, Claims};
use crate::http::problem::Problem;
use crate::store::NAMESPACES;

pub(super) fn allocate(
    context: &AllocationContext<'_>,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, Problem> {
    let mut claims = Claims::default();
    if let (None, Some(quota)) = (old, new) {
        let namespace = field::text_or_empty(quota, &["metadata", "namespace"]);
        if let Some(namespace) = NAMESPACES.get(context.view, &context.cluster.id, "", namespace)? {
            claims.ops.push(Op::from(put_back(&namespace)));
        }
    }
    Ok(claims)
}

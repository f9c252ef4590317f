//! Assigns the Pod subnets that Nodes lack, and releases the subnets of Nodes that no longer exist.
//!
//! Usually the transaction that writes or deletes a Node does that. This module repairs the other cases, such as a Node
//! that was created while no subnet was free, or one that a controller has removed.

use std::ops::ControlFlow;
use std::sync::Arc;

use quilt_proto::{Compare, Op, Revision};
use quilt_raft::View;
use quilt_values::field;
use serde_json::Value;

use super::WRITE_DEADLINE;
use crate::http::problem::Problem;
use crate::store::commit::WritePlan;
use crate::store::directory::Cluster;
use crate::store::subnets::Subnets;
use crate::store::{Head, NODES, contains, corrupt, visit};
use crate::write::admission::Part;
use crate::write::lifecycle::pod_cidr;
use crate::write::{Attempts, ObjectWrite, Writer, update};

/// Deletes the records that reserve a subnet for a Node that does not exist.
pub(super) async fn release_unused(writer: &Arc<Writer>, view: &View, cluster: &Cluster) -> Result<(), Problem> {
    let Some(prefix) = Subnets::prefix(&cluster.id) else { return Ok(()) };

    let mut unused = Vec::new();
    visit(view, &prefix, |key, record| {
        let holder: Value = serde_json::from_slice(&record.value).map_err(|error| corrupt(key, &error))?;
        let Some(node) = NODES.key(&cluster.id, "", field::text_or_empty(&holder, &["node"])) else {
            return Ok(ControlFlow::Continue(()));
        };
        let head = view.get(&node)?.map(|stored| Head::read(&node, &stored)).transpose()?;
        if head.is_none_or(|head| holder["node_id"] != head.uid) {
            unused.push((key.clone(), Revision::new(record.mod_revision)));
        }
        Ok(ControlFlow::Continue(()))
    })?;

    for (key, revision) in unused {
        let plan = |view: &View| {
            if view.revision_of(&key)? != Some(revision) {
                return Ok(WritePlan::Unchanged(()));
            }
            Ok(WritePlan::commit(vec![Compare::at(&key, revision)], vec![Op::delete(&key)], ()))
        };
        Attempts::new(writer).commit_own(WRITE_DEADLINE, plan).await?;
    }

    Ok(())
}

/// Gives a subnet to each Node without one, the oldest first.
pub(super) async fn assign_missing(writer: &Arc<Writer>, view: &View, cluster: &Cluster) -> Result<(), Problem> {
    let mut waiting = NODES.list(view, &cluster.id, |record| !contains(&record.value, br#""podCIDRs":["#))?;
    waiting.retain(|node| pod_cidr::is_missing(&node.value));
    waiting.sort_by_key(|node| node.created_at());

    for (done, node) in waiting.iter().enumerate() {
        let attempts = Attempts::new(writer);
        let object = ObjectWrite::own(&attempts, cluster, NODES.kind(), "", node.name());
        // Any write of a Node allocates a missing subnet, so an update without a change is enough.
        let written = attempts
            .commit_own(WRITE_DEADLINE, |view| update::plan(&object, view, Part::Main, &|old| Ok(old.clone())))
            .await?;
        if written.is_some_and(|node| pod_cidr::is_missing(&node)) {
            tracing::warn!(
                cluster = cluster.id,
                nodes = waiting.len() - done,
                "no subnet of {} is left for node {}: delete another node",
                cluster.pod_cidr,
                node.name()
            );
            break;
        }
    }

    Ok(())
}

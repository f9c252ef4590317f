//! Finds the *leftovers* that remain when `quiltd restore` returns objects to an earlier point in time.
//!
//! These are later revisions of a Helm release, and cluster-wide objects that were written together with the restored
//! namespace.

use std::collections::BTreeSet;

use quilt_api_types::history::HistoryQuery;
use quilt_api_types::restore::{Action, Restore, RestoreRequest};

use super::last_change::describe_change;
use crate::history;
use crate::scope::TenantCluster;

/// How many changes of the history are searched.
const CHANGES_MAX: usize = 1_000;
/// How many changes a warning names.
const NAMES_MAX: usize = 5;

/// Returns a warning for each kind of leftover. `plan` is the server's answer to a dry run of `request`.
pub(super) async fn find(
    cluster: &TenantCluster,
    request: &RestoreRequest,
    plan: &Restore,
) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    if plan.changes.iter().any(|it| it.action == Action::Keep && it.name.starts_with("sh.helm.release.v1.")) {
        warnings.push(
            "later revisions of a Helm release stay, so Helm would go on from those: add --prune, or use quiltd undo"
                .into(),
        );
    }

    let is_namespace_at_point = request.at.is_some() && request.resource.is_none();
    if !is_namespace_at_point {
        return Ok(warnings);
    }
    let Some(namespace) = &request.namespace else { return Ok(warnings) };

    // Look for cluster-wide changes by the users who have written in the namespace since that point.
    let query = HistoryQuery { since: plan.source_revision.map(|at| at.to_string()), ..HistoryQuery::default() };
    let changes = history::read(cluster, query, CHANGES_MAX).await?.changes;
    let users =
        BTreeSet::from_iter(changes.iter().filter(|it| it.namespace == *namespace && !it.automatic).map(|it| &it.user));
    let outside =
        changes.iter().filter(|it| it.namespace.is_empty() && it.resource != "namespaces" && users.contains(&it.user));
    let outside = Vec::from_iter(BTreeSet::from_iter(outside.map(describe_change)));

    if !outside.is_empty() {
        let more = if outside.len() > NAMES_MAX { ", …" } else { "" };
        warnings.push(format!(
            "what the same users did outside of namespaces stays: {}{more}; quiltd undo takes back whole commands",
            outside[..outside.len().min(NAMES_MAX)].join(", ")
        ));
    }

    Ok(warnings)
}

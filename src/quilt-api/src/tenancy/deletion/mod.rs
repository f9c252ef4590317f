//! Deletes and undeletes clusters and tenants.
//!
//! A deleted cluster is removed from the stored list of clusters and gets a *mark*, a record which says that its data
//! has to be dropped. It may also get a *kept record*, from which it can be undeleted. The data stays until that record
//! is deleted or expires. A cluster that has a mark but no kept record is deleted *for good*: that is final, so any
//! replica that sees this state may drop the data, any number of times.
//!
//! - `clusters`, `tenants`: the routes that delete, list and undelete.
//! - `kept`: the kept records.
//! - `sweep`: the leader's loops, which delete expired clusters and drop data.

pub(crate) mod clusters;
pub(crate) mod kept;
pub(crate) mod sweep;
pub(crate) mod tenants;

use quilt_kube_api::http::problem::{Envelope, Problem};
use quilt_kube_api::store::commit::{Change, WritePlan};
use quilt_kube_api::store::tenant_range;
use quilt_proto::Key;
use quilt_raft::{DISK_RESERVE, View};

use crate::request::call::Call;
use crate::request::query::query_value;
use crate::response::refuse::{self, clip};

/// The resource name in the store keys of the marks.
const MARKS: &str = "doomedclusters";

/// A transaction that deletes clusters or a tenant. Its answer is the ids of the clusters that it deletes for good.
type Deletion = Change<Vec<String>>;

pub(crate) fn record_key(resource: &str, namespace: &str, name: &str) -> Result<Key, Problem> {
    tenant_range(resource, namespace, name).ok_or_else(|| refuse::internal(format!("a key of {resource}")))
}

/// Returns the time of the deletion in Unix seconds, or `None` if the deletion is for good.
fn keep_since(call: &Call<'_>, query: &str) -> Result<Option<u64>, Problem> {
    match query_value(query, "now") {
        Some("true") => Ok(None),
        None | Some("false") => Ok(Some(call.replica().wall_ms() / 1000)),
        Some(other) => Err(refuse::invalid("now", "now must be true or false", &["true", "false"], clip(other))),
    }
}

/// Explains a deletion that was refused because a disk is full. The advice is in the error's message instead of its
/// hint, because clients that wait for free disk space do not show the hint.
fn explain_full_disk(problem: Problem) -> Problem {
    if !problem.is_disk_full() {
        return problem;
    }

    let message = format!(
        "the disk of a replica is too full to keep this for an undelete (limit {DISK_RESERVE}); make room, or delete it \
         for good with --now or ?now=true"
    );
    let envelope = Envelope { message, ..problem.envelope() };
    problem.with_envelope(envelope)
}

/// Commits a deletion, and drops the data of the clusters that it deletes for good.
async fn commit(call: &Call<'_>, plan: impl Fn(&View) -> Result<Deletion, Problem>) -> Result<(), Problem> {
    let written = call.write(|view| plan(view).map(WritePlan::Commit)).await.map_err(explain_full_disk)?;

    for cluster in written.answer {
        sweep::drop_data(call.replica(), &cluster, call.remaining()).await;
    }
    Ok(())
}

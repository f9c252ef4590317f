//! Finds the last change in a cluster's history. Without `--at`, `quiltd restore` undoes the command (one run of a
//! program, such as kubectl) that made this change.

use quilt_api_types::history::{Action, HistoryQuery, ObjectChange};
use quilt_api_types::restore::RestoreRequest;
use quilt_host::exit::{self, Failure, Hinted};

use crate::format::resource;
use crate::history;
use crate::scope::TenantCluster;

/// The number of changes that one request reads from the history.
const PAGE: usize = 100;
/// Prefixes of the user names under which the control plane and the nodes write.
const SYSTEM_USERS: [&str; 4] = ["system:control-plane", "system:controller:", "system:node:", "quilt:node:"];

/// Returns the last change that a user has made to the object, or in the namespace, that `request` names.
pub(super) async fn find(cluster: &TenantCluster, request: &RestoreRequest) -> anyhow::Result<ObjectChange> {
    let namespace = request.namespace.clone().or_else(|| Some("default".into()));
    if request.resource.is_none() {
        // If the namespace was deleted, choose that deletion. It need not be the last change, because programs still
        // write in a namespace while it is being deleted.
        let itself =
            HistoryQuery { resource: Some("namespaces".into()), name: namespace.clone(), ..HistoryQuery::default() };
        match search(cluster, itself).await {
            Ok(Some(change)) if change.action == Action::Delete => return Ok(change),
            Err(error) if exit::is_temporary(&error) => return Err(error),
            // Go on after any other error too, because the user may lack the right to list Namespaces.
            _ => {}
        }
    }

    let resource = request.resource.clone();
    let name = request.name.clone();
    let what = match (&resource, &name) {
        (Some(resource), Some(name)) => format!("of {resource}/{name}"),
        _ => format!("in namespace '{}'", namespace.as_deref().unwrap_or_default()),
    };

    let found = search(cluster, HistoryQuery { resource, namespace, name, ..HistoryQuery::default() }).await?;
    found
        .ok_or_else(|| Failure::NotFound(format!("the history has no change {what} by a user")))
        .hint("check the name and --namespace with quiltd history; for older changes, use --from BACKUP")
}

/// Returns the newest undoable change that matches `query`.
///
/// An *automatic* change, by a controller, a node or a program with a service account, is chosen only if no person has
/// changed anything. The exception is the deletion of an object that `query` names, which is chosen whoever made it.
async fn search(cluster: &TenantCluster, mut query: HistoryQuery) -> anyhow::Result<Option<ObjectChange>> {
    let is_named = query.name.is_some();
    let mut automatic = None;

    loop {
        let page = history::read(cluster, query.clone(), PAGE).await?;
        for change in page.changes.into_iter().filter(is_undoable) {
            if !change.automatic || is_named && change.action == Action::Delete {
                return Ok(Some(change));
            }
            automatic.get_or_insert(change);
        }

        if page.next.is_none() {
            return Ok(automatic);
        }
        query.before = page.next;
    }
}

/// Whether an undo may choose this change. A deletion counts whoever made it, but the steps that complete a deletion do
/// not.
fn is_undoable(change: &ObjectChange) -> bool {
    let is_by_user = change.user.as_ref().is_none_or(|user| !SYSTEM_USERS.iter().any(|it| user.starts_with(it)));
    match change.action {
        Action::Delete => true,
        Action::Finalize => false,
        Action::Create | Action::Update => is_by_user && !change.was_deleting && !change.is_backup_request(),
    }
}

/// Returns a phrase such as `deleted namespace/shop`.
pub(crate) fn describe_change(change: &ObjectChange) -> String {
    let verb = match change.action {
        Action::Create => "created",
        Action::Update => "updated",
        Action::Delete | Action::Finalize => "deleted",
    };
    format!("{verb} {}/{}", resource(&change.api_version, &change.kind), change.name)
}

/// Describes a change together with its user, time and revision.
pub(super) fn describe(change: &ObjectChange) -> String {
    let user = change.user.as_deref().unwrap_or("<unknown>");
    let time = change.time.as_ref().map(|time| format!(" at {time}")).unwrap_or_default();
    format!("{user} {}{time} (revision {})", describe_change(change), change.revision)
}

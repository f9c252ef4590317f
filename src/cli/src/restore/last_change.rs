//! Finds the change that `quiltd restore` undoes if it has no `--at`.

use quilt_api_types::history::{Action, HistoryQuery, ObjectChange};
use quilt_api_types::restore::RestoreRequest;
use quilt_host::exit::{self, Failure, Hinted};

use crate::format::resource;
use crate::history;
use crate::scope::TenantCluster;

const PAGE: usize = 20;
const SYSTEM_USERS: [&str; 4] = ["system:control-plane", "system:controller:", "system:node:", "quilt:node:"];

pub(super) async fn find(cluster: &TenantCluster, request: &RestoreRequest) -> anyhow::Result<ObjectChange> {
    let namespace = request.namespace.clone().or_else(|| Some("default".into()));
    if request.resource.is_none() {
        // Programs still write in a namespace while it is deleted.
        let itself =
            HistoryQuery { resource: Some("namespaces".into()), name: namespace.clone(), ..HistoryQuery::default() };
        match search(cluster, itself).await {
            Ok(Some(change)) if change.action == Action::Delete => return Ok(change),
            Err(error) if exit::is_temporary(&error) => return Err(error),
            // The user may lack the right to list Namespaces.
            _ => {}
        }
    }
    let (resource, name) = (request.resource.clone(), request.name.clone());
    let what = match (&resource, &name) {
        (Some(resource), Some(name)) => format!("of {resource}/{name}"),
        _ => format!("in namespace '{}'", namespace.as_deref().unwrap_or_default()),
    };
    let found = search(cluster, HistoryQuery { resource, namespace, name, ..HistoryQuery::default() }).await?;
    found
        .ok_or_else(|| Failure::NotFound(format!("the history has no change {what} by a user")))
        .hint("check the name and --namespace with quiltd history; for older changes, use --from BACKUP")
}

async fn search(cluster: &TenantCluster, mut query: HistoryQuery) -> anyhow::Result<Option<ObjectChange>> {
    loop {
        let page = history::read(cluster, query.clone(), PAGE).await?;
        let found = page.changes.into_iter().find(is_undone);
        if found.is_some() || page.next.is_none() {
            return Ok(found);
        }
        query.before = page.next;
    }
}

/// The deletion of a named object counts whoever made it. The steps that complete a deletion do not.
fn is_undone(change: &ObjectChange) -> bool {
    let is_by_user = change.user.as_ref().is_none_or(|user| !SYSTEM_USERS.iter().any(|it| user.starts_with(it)));
    match change.action {
        Action::Delete => true,
        Action::Finalize => false,
        Action::Create => is_by_user,
        Action::Update => is_by_user && !change.fields.iter().all(|it| it.path.starts_with("metadata.finalizers")),
    }
}

pub(super) fn describe(change: &ObjectChange) -> String {
    let verb = match change.action {
        Action::Create => "created",
        Action::Update => "updated",
        Action::Delete | Action::Finalize => "deleted",
    };
    let (user, kind) = (change.user.as_deref().unwrap_or("<unknown>"), resource(&change.api_version, &change.kind));
    let time = change.time.as_ref().map(|time| format!(" at {time}")).unwrap_or_default();
    format!("{user} {verb} {kind}/{}{time} (revision {})", change.name, change.revision)
}

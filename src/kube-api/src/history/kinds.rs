//! Finds a kind by any of the names that kubectl accepts, such as `deploy`. Requests that read a cluster's history of
//! changes, or restore objects, send such a name in their parameter `resource`.

use std::collections::BTreeSet;
use std::sync::Arc;

use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, Verb};
use quilt_proto::state::ChangeKind;
use quilt_proto::{Key, KeyPrefix, Revision};
use quilt_raft::View;

use super::point::above_floor;
use crate::http::problem::Problem;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::store::cluster_kinds::{GROUP, RESOURCE, kinds_of_group};

/// The most changes of CustomResourceDefinitions that are searched for a deleted definition. If there are more changes,
/// the definition is found only by its full name.
const CHANGES_MAX: usize = 200_000;

/// Returns the stored kind that `typed` names, such as `deploy`, `Deployment` or `deployments.apps`. Built-in kinds
/// come first.
pub(crate) fn find_kind(request: &ClusterRequest, view: &View, typed: &str) -> Result<Arc<Kind>, Problem> {
    if let Some(kind) = choose_kind(registry().kinds().iter().cloned(), typed) {
        return Ok(kind);
    }

    let cluster = request.cluster.id.as_str();
    let prefix = KeyPrefix::resource(cluster, GROUP, RESOURCE).map_err(|_| Problem::no_such_path())?;
    let definitions = view.revisions(&prefix)?;
    let groups: BTreeSet<&str> =
        definitions.iter().filter_map(|(key, _)| Some(key.parts().name.split_once('.')?.1)).collect();

    for group in groups {
        let kinds = kinds_of_group(&request.api.store, view, cluster, group)?;
        if let Some(kind) = choose_kind(kinds.into_iter().map(|(kind, _)| kind), typed) {
            return Ok(kind);
        }
    }

    Err(Problem::bad_request(format!("the server doesn't have a resource type \"{typed:.253}\"")))
}

/// Finds a kind like [`find_kind`], or else a custom kind whose definition was deleted within the history.
pub(super) fn find_former_kind(request: &ClusterRequest, view: &View, typed: &str) -> Result<Arc<Kind>, Problem> {
    let unknown = match find_kind(request, view, typed) {
        Ok(kind) => return Ok(kind),
        Err(unknown) => unknown,
    };

    let cluster = request.cluster.id.as_str();
    let prefix = KeyPrefix::resource(cluster, GROUP, RESOURCE).map_err(|_| Problem::no_such_path())?;
    let written = above_floor(view, cluster, |floor| view.written_keys(&prefix, floor, CHANGES_MAX))?;
    let full_name = Key::new(cluster, GROUP, RESOURCE, "", typed).ok();

    for key in full_name.into_iter().chain(written.into_iter().flatten()) {
        let Some((deleted, _)) = view.last_change(&key)?.filter(|(_, change)| change.kind() == ChangeKind::Delete)
        else {
            continue;
        };

        let past = view.at(Revision::new(deleted.get() - 1))?;
        let (_, group) = key.parts().name.split_once('.').unwrap_or_default();
        let kinds = kinds_of_group(&request.api.store, &past, cluster, group)?;
        if let Some(kind) = choose_kind(kinds.into_iter().map(|(kind, _)| kind), typed) {
            return Ok(kind);
        }
    }

    Err(unknown)
}

/// Returns the kind among `kinds` that `typed` names, preferring the group and the version in which it is stored.
fn choose_kind(kinds: impl Iterator<Item = Arc<Kind>>, typed: &str) -> Option<Arc<Kind>> {
    let (name, group) = typed.split_once('.').unwrap_or((typed, ""));
    let is_named = |kind: &Arc<Kind>| {
        let mut names = [&kind.plural, &kind.singular, &kind.kind].into_iter().chain(&kind.short_names);
        names.any(|known| known.eq_ignore_ascii_case(name))
            && (group.is_empty() || kind.group == group || group == format!("{}.{}", kind.version, kind.group))
    };

    let stored = kinds.filter(|kind| kind.allows(Verb::Watch));
    stored.filter(is_named).min_by_key(|kind| (kind.group != kind.storage_group, kind.version != kind.storage_version))
}

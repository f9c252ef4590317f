//! Permissions in a namespace do not reach into an earlier namespace of the same name. Its past is only for those who
//! may read the kind in all namespaces.

use quilt_proto::Revision;
use quilt_raft::{ReadError, View};

use crate::store::NAMESPACES;

/// The revision at which the namespace that has this name in `view` was created, if that is after `at`.
pub(crate) fn find_later_creation(
    view: &View,
    cluster: &str,
    namespace: &str,
    at: Revision,
) -> Result<Option<Revision>, ReadError> {
    let Some(key) = NAMESPACES.key(cluster, "", namespace).filter(|_| !namespace.is_empty()) else { return Ok(None) };
    Ok(view.get(&key)?.map(|record| Revision::new(record.create_revision)).filter(|created| *created > at))
}

/// The namespace in which one needs permissions to read what `namespace` held `at` a revision. It is empty, for all, if
/// the name was another's then. An undo brings back the same namespace, with its uid.
pub(crate) fn choose_scope<'a>(
    view: &View,
    cluster: &str,
    namespace: &'a str,
    at: Revision,
) -> Result<&'a str, ReadError> {
    if find_later_creation(view, cluster, namespace, at)?.is_none() {
        return Ok(namespace);
    }
    let read_uid = |view: &View| {
        NAMESPACES.get(view, cluster, "", namespace).map(|found| found.map(|found| found.uid().to_owned()))
    };
    Ok(if read_uid(&view.at(at)?)? == read_uid(view)? { namespace } else { "" })
}

//! Protects the history of a deleted namespace from the users of a new namespace with the same name.
//!
//! Permissions in a namespace do not cover an earlier namespace of that name. To read the past versions of an object in
//! the earlier namespace, a user needs the permission to read that object's kind in all namespaces.

use quilt_proto::Revision;
use quilt_raft::{ReadError, View};

use crate::store::NAMESPACES;

/// Looks up the Namespace `namespace` in `view`. Returns the revision of its creation, if that is later than `at`.
pub(crate) fn find_later_creation(
    view: &View,
    cluster: &str,
    namespace: &str,
    at: Revision,
) -> Result<Option<Revision>, ReadError> {
    if namespace.is_empty() {
        return Ok(None);
    }
    let Some(key) = NAMESPACES.key(cluster, "", namespace) else { return Ok(None) };

    let created = view.get(&key)?.map(|record| Revision::new(record.create_revision));
    Ok(created.filter(|created| *created > at))
}

/// Returns the namespace in which a user needs permissions to read what `namespace` contained at the revision `at`. The
/// result is empty, which stands for all namespaces, if the name belonged to another namespace then. A namespace that
/// was brought back by undoing its deletion has its old uid, and counts as the same namespace.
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

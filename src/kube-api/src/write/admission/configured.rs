//! [`Configured`]: an index that holds the compiled admission webhooks and policies of a cluster.
//!
//! A write is prepared on the state of its replica, which may lack a configuration that the client has just created
//! through another replica. So each change of a configuration also writes a *marker* record. Every write of a client
//! has the precondition (*compare*) that the marker is unchanged, and is prepared again if it has changed.

use std::sync::Arc;

use quilt_objects::admission::dynamic::{Configuration, GROUP};
use quilt_proto::{Compare, Key, KeyPrefix, Op, Record, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::well_known::INTERNAL_GROUP;

use crate::store;
use crate::store::index::Index;
use crate::write::Writer;

/// The resource name in the marker's key.
const MARKERS: &str = "admission";

#[derive(Debug, Default)]
pub(crate) struct Configured {
    configuration: Arc<Configuration>,
    /// The compare that holds while the marker is unchanged.
    guard: Option<Compare>,
}

impl Index for Configured {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        [KeyPrefix::group(cluster, GROUP), KeyPrefix::resource(cluster, INTERNAL_GROUP, MARKERS)].into_iter().flatten()
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        let parts = key.parts();
        if parts.group == INTERNAL_GROUP {
            self.guard = record.map(|record| Compare::at(&key, Revision::new(record.mod_revision)));
            return Ok(());
        }

        let object = record.map(|record| store::parse(&key, record)).transpose()?.map(|stored| stored.value);
        Arc::make_mut(&mut self.configuration).put(parts.resource, parts.name, object.as_ref());
        Ok(())
    }
}

fn marker_key(cluster: &str) -> Option<Key> {
    Key::new(cluster, INTERNAL_GROUP, MARKERS, "", "changed").ok()
}

/// Returns the operation that rewrites the marker, for a transaction that creates or updates a configuration. Deleting
/// a configuration needs no marker: if a replica still has the deleted configuration and refuses a write, the refusal
/// is checked again on the latest state.
pub(crate) fn mark_change(cluster: &str) -> Option<Op> {
    marker_key(cluster).map(|key| Op::put(&key, "{}"))
}

/// Returns the configuration at the revision of `view` or a later one, and the compare on the marker. Each write that
/// passes admission under this configuration must include that compare. Returns `None` if `cluster` is not valid in a
/// key.
///
/// Uncommitted objects in `view` are ignored, so the objects of a manifest are not reviewed by the webhooks that the
/// same manifest creates.
pub(super) fn read(
    writer: &Writer,
    view: &View,
    cluster: &str,
) -> Result<Option<(Arc<Configuration>, Compare)>, ReadError> {
    writer.configured.update(&view.at(view.revision())?, cluster, |index| {
        if index.guard.is_none() {
            index.guard = marker_key(cluster).map(|key| Compare::absent(&key));
        }
        index.guard.clone().map(|guard| (Arc::clone(&index.configuration), guard))
    })
}

/// Returns the configuration in this replica's own state, or `None` if it has no webhooks and no policies.
pub(crate) fn in_force(writer: &Writer, cluster: &str) -> Result<Option<Arc<Configuration>>, ReadError> {
    let read = read(writer, &writer.store.replica.own_view(), cluster)?;
    Ok(read.map(|(configuration, _)| configuration).filter(|configuration| !configuration.is_empty()))
}

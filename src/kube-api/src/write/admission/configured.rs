//! [`Configured`]: the compiled webhooks and policies of a cluster, as an index.
//!
//! A write is planned on the state of its replica, which may lack a configuration that the client has just created
//! elsewhere. So every new version of one also writes a *marker*, and other writes require the marker that they have seen.

use std::sync::Arc;

use quilt_objects::admission::dynamic::{Configuration, GROUP};
use quilt_proto::{Compare, Key, KeyPrefix, Op, Record, Revision};
use quilt_raft::{Feature, ReadError, View};
use quilt_values::well_known::INTERNAL_GROUP;

use crate::store;
use crate::store::index::Index;
use crate::write::Writer;

const MARKERS: &str = "admission";

#[derive(Debug, Default)]
pub(crate) struct Configured {
    configuration: Arc<Configuration>,
    /// Requires the marker as it was read.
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

fn marker(cluster: &str) -> Option<Key> {
    Key::new(cluster, INTERNAL_GROUP, MARKERS, "", "changed").ok()
}

/// For the transaction that creates or updates a configuration. A deletion needs none, since refusals are confirmed on
/// the latest state.
pub(crate) fn mark_change(cluster: &str) -> Option<Op> {
    marker(cluster).map(|key| Op::put(&key, "{}"))
}

/// The configuration of `view` or a newer one, without what a plan has added to the view: a manifest is not reviewed by
/// its own webhooks. With it comes the precondition of the writes that it admits. `None` until every replica enforces it.
pub(super) fn read(
    writer: &Writer,
    view: &View,
    cluster: &str,
) -> Result<Option<(Arc<Configuration>, Compare)>, ReadError> {
    if !writer.store.replica.is_active(Feature::AdmissionWebhooks) {
        return Ok(None);
    }
    writer.configured.update(&view.at(view.revision())?, cluster, |index| {
        if index.guard.is_none() {
            index.guard = marker(cluster).map(|key| Compare::absent(&key));
        }
        index.guard.clone().map(|guard| (Arc::clone(&index.configuration), guard))
    })
}

/// The configuration that this replica has, unless it is empty.
pub(crate) fn in_force(writer: &Writer, cluster: &str) -> Result<Option<Arc<Configuration>>, ReadError> {
    let read = read(writer, &writer.store.replica.own_view(), cluster)?;
    Ok(read.map(|(configuration, _)| configuration).filter(|configuration| !configuration.is_empty()))
}

//! Finds the stored objects of applications. An *application* is the named set of objects that were applied from a
//! manifest: the objects with the label `quilt.sh/application`, except for those that controllers derive from them.

use std::ops::ControlFlow;
use std::sync::Arc;

use quilt_kube_api::Api;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::cluster_kinds::kinds_of_group;
use quilt_kube_api::store::{ENDPOINTS, StoredObject, contains, parse, records, visit};
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::well_known::{APPLICATION, INTERNAL_GROUP};
use serde_json::Value;

/// The field manager of the fields that manifests set.
pub(super) const MANAGER: &str = "quilt-apply";

/// Whether a manifest has put the object into its application. The label alone does not prove it, because Kubernetes
/// operators copy it to the objects that they create.
pub(super) fn is_applied(object: &Value) -> bool {
    let label = format!("f:{APPLICATION}");
    field::items(object, &["metadata", "managedFields"]).iter().any(|record| {
        record["manager"] == MANAGER && field::get(record, &["fieldsV1", "f:metadata", "f:labels", &label]).is_some()
    })
}

/// Returns the application in the label of an object.
pub(super) fn application(object: &Value) -> Option<&str> {
    field::text(object, &["metadata", "labels", APPLICATION])
}

/// Finds the objects in a cluster that belong to an application and for which `wanted` is true, in the order of their
/// keys. Only their [`outline`] is returned, since all objects of a large cluster together need gigabytes as JSON
/// values.
pub(super) fn find(
    view: &View,
    cluster: &str,
    wanted: impl Fn(&StoredObject) -> bool,
) -> Result<Vec<StoredObject>, Problem> {
    let mut found = Vec::new();
    let Ok(prefix) = KeyPrefix::cluster(cluster) else { return Ok(found) };

    let label = format!("\"{APPLICATION}\":");
    visit(view, &prefix, |key, record| {
        if key.parts().group != INTERNAL_GROUP && contains(&record.value, label.as_bytes()) {
            let object = parse(key, record)?;
            if application(&object.value).is_some()
                && !object.is_terminating()
                && !is_derived(&object)
                && wanted(&object)
            {
                found.push(outline(&object));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;

    Ok(found)
}

/// Returns a copy of an object that has only its name, namespace, uid and creation time.
fn outline(object: &StoredObject) -> StoredObject {
    let mut value = Value::Null;
    for field in ["name", "namespace", "uid", "creationTimestamp"] {
        let text = object.text(&["metadata", field]);
        if !text.is_empty() {
            field::set(&mut value, &["metadata", field], text);
        }
    }
    StoredObject::new(object.key.clone(), value)
}

/// Whether a controller made the object from another one, whose labels it has copied.
fn is_derived(object: &StoredObject) -> bool {
    // Endpoints have no owner. The controller's Endpoints differ from those of users in having no `managedFields`.
    let parts = object.key.parts();
    let is_endpoints = parts.resource == ENDPOINTS.resource && parts.group == ENDPOINTS.group;
    (object.controller().is_some() && !is_applied(&object.value))
        || (is_endpoints && field::items(&object.value, &["metadata", "managedFields"]).is_empty())
}

/// Finds the kinds of stored objects, and caches the last one, because objects of one kind usually follow each other.
#[derive(Default)]
pub(super) struct Kinds {
    /// The last group and resource, and the kind found for them.
    last: Option<(String, String, Option<Arc<Kind>>)>,
}

impl Kinds {
    /// Loads an object with its kind and its secret values. `None` if its kind is no longer served.
    pub(super) fn load(&mut self, api: &Api, view: &View, key: &Key) -> Result<Option<(Arc<Kind>, Value)>, Problem> {
        let Some((kind, record)) = self.find_kind(api, view, key)?.zip(view.get(key)?) else { return Ok(None) };
        let object = records::parse_any_version(&api.options.root_key, &kind, &record)?;
        Ok(Some((kind, object)))
    }

    fn find_kind(&mut self, api: &Api, view: &View, key: &Key) -> Result<Option<Arc<Kind>>, Problem> {
        let parts = key.parts();
        if let Some((group, resource, kind)) = &self.last
            && group == parts.group
            && resource == parts.resource
        {
            return Ok(kind.clone());
        }

        let kind = kind_at(api, view, key)?;
        self.last = Some((parts.group.into(), parts.resource.into(), kind.clone()));
        Ok(kind)
    }
}

/// Finds the kind of the object under `key`, in its storage version if that is served.
fn kind_at(api: &Api, view: &View, key: &Key) -> Result<Option<Arc<Kind>>, Problem> {
    let parts = key.parts();
    if let Some(kind) = registry().stored(parts.group, parts.resource) {
        return Ok(registry().resource(&kind.group, &kind.version, &kind.plural).cloned());
    }

    let custom = kinds_of_group(&api.store, view, parts.cluster, parts.group)?.into_iter().map(|(kind, _)| kind);
    let mut custom: Vec<Arc<Kind>> = custom.filter(|kind| kind.plural == parts.resource).collect();
    custom.sort_by_key(|kind| kind.version != kind.storage_version);
    Ok(custom.into_iter().next())
}

//! Finds the *mutations* (changes that admission webhooks and policies make to an object) that keep a controller from
//! ever finishing its work.
//!
//! Such a mutation either undoes an update, or *estranges* a new object: the object's owner does not recognize it, and
//! creates another.

use bytes::Bytes;
use quilt_objects::codec::record::put;
use quilt_proto::{Key, Record, Revision};
use quilt_values::canonical::Canonical;
use quilt_values::field;
use quilt_values::well_known::{MANAGED_BY, SERVICE_NAME};
use serde_json::Value;

use crate::cache::markers;
use crate::cache::object::{Facts, Object, label_selector};
use crate::plan::templates::comparable_template;
use crate::typed::kind;
use crate::view::{self, LoadError, View};

/// The fields of `metadata` that only record that a write has happened.
const BOOKKEEPING: [&str; 3] = ["generation", "managedFields", "resourceVersion"];
/// The labels by which an owner identifies its objects, as pairs of resource and label.
const IDENTIFIERS: [(&str, &str); 4] = [
    ("pods", "controller-revision-hash"),
    ("pods", "batch.kubernetes.io/job-completion-index"),
    ("endpointslices", SERVICE_NAME),
    ("endpointslices", MANAGED_BY),
];

/// A change by a mutation after which the owner of a new object would not recognize the object as its own.
#[derive(Debug, thiserror::Error)]
pub(super) enum EstrangingChange {
    #[error("the owner")]
    Owner,
    #[error("the labels")]
    Labels,
    #[error("{0:?}")]
    Identifier(&'static str),
    #[error("the node affinity")]
    Node,
    #[error("the Pod template")]
    Template,
}

/// Whether two versions of an object are equal except for their [`BOOKKEEPING`] fields.
pub(super) fn has_same_content(one: &Value, other: &Value) -> bool {
    field::equal_except(one, other, &["metadata"])
        && field::equal_except(field::at(one, &["metadata"]), field::at(other, &["metadata"]), &BOOKKEEPING)
}

/// Whether `admitted`, the object after its mutations, has none of the controller's changes from `old` to `planned`.
pub(super) fn undoes_all_changes(old: &Value, planned: &Value, admitted: &Value) -> bool {
    if old == planned {
        return true;
    }
    if planned == admitted {
        return false;
    }

    match planned {
        Value::Object(fields) => {
            let old_names = old.as_object().into_iter().flat_map(serde_json::Map::keys);
            let removed = old_names.filter(|name| !fields.contains_key(*name));
            let mut names = fields.keys().chain(removed).filter(|name| !BOOKKEEPING.contains(&name.as_str()));
            names.all(|name| undoes_all_changes(&old[name], &planned[name], &admitted[name]))
        }
        Value::Array(items) => {
            old.as_array().map(Vec::len) == admitted.as_array().map(Vec::len)
                && (0..items.len()).all(|at| undoes_all_changes(&old[at], &planned[at], &admitted[at]))
        }
        _ => true,
    }
}

/// Returns the change that estranges a new object, if any. `planned` is the object as its controller has built it, and
/// `admitted` is the object after its mutations.
pub(super) fn find_estranging_change(
    view: &View<'_>,
    key: &Key,
    planned: &Value,
    admitted: &Value,
) -> Result<Option<EstrangingChange>, LoadError> {
    // Check only the resources with generated names. An owner finds an object with a fixed name, such as a
    // PersistentVolumeClaim, by that name, whatever a mutation has changed.
    let resource = key.parts().resource;
    if !matches!(resource, "pods" | "replicasets" | "endpointslices") {
        return Ok(None);
    }

    let record = make_record(key, admitted);
    let before = read_summary(key, &make_record(key, planned))?;
    let after = read_summary(key, &record)?;

    let Some(reference) = before.controller() else { return Ok(None) };
    if after.controller().is_none_or(|owner| owner.uid != reference.uid) {
        return Ok(Some(EstrangingChange::Owner));
    }

    let owner_key = view.cluster.owner_key(&before, reference).ok();
    let Some(owner) = owner_key.and_then(|key| view.cluster.get(&key)) else { return Ok(None) };
    if matches!(&owner.facts, Facts::Selects(Some(selector)) if !selector.matches_labels(&after.labels)) {
        return Ok(Some(EstrangingChange::Labels));
    }

    for (_, name) in IDENTIFIERS.into_iter().filter(|(of, _)| *of == resource) {
        let path = ["metadata", "labels", name];
        if field::get(planned, &path).is_some_and(|own| field::get(admitted, &path) != Some(own)) {
            return Ok(Some(EstrangingChange::Identifier(name)));
        }
    }

    if markers::is_tracked(&before) && !markers::is_tracked(&after) {
        return Ok(Some(EstrangingChange::Identifier(markers::JOB_FINALIZER)));
    }
    if reference.kind == "DaemonSet" && find_node(&before) != find_node(&after) {
        return Ok(Some(EstrangingChange::Node));
    }

    if reference.kind == "Deployment"
        && let Some(deployment) = view.load_as::<kind::Deployment>(&owner.key)?
    {
        let selector = label_selector(deployment.fields().selector());
        if selector.is_some_and(|selector| !selector.matches_labels(&after.labels)) {
            return Ok(Some(EstrangingChange::Labels));
        }
        if comparable_template(&view::parse(key, &record)?.value) != comparable_template(&deployment.value) {
            return Ok(Some(EstrangingChange::Template));
        }
    }

    Ok(None)
}

fn make_record(key: &Key, object: &Value) -> Record {
    let put = put(key, object, Bytes::new());
    let encoded = Canonical { bytes: put.value, splice_at: put.splice_at };
    Record { value: encoded.splice(1), ..Record::default() }
}

fn read_summary(key: &Key, record: &Record) -> Result<Object, LoadError> {
    Object::read(key, Revision::ZERO, &record.value).map_err(|source| LoadError::Corrupt { key: key.clone(), source })
}

/// Returns the node that a Pod is bound to, or the only one that it can be bound to.
fn find_node(pod: &Object) -> Option<&str> {
    pod.pod().map(|facts| facts.only_node.as_deref().unwrap_or(&facts.node))
}

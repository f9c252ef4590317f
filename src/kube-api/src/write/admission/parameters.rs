//! Checks that the author of an admission policy or its binding may read the objects that it names as parameters.
//!
//! A policy can print its parameters in a message, so naming an object as a parameter is a way of reading it.

use quilt_objects::admission::dynamic::GROUP;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::split_api_version;
use quilt_proto::{Compare, Key};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use crate::access::authz::Attributes;
use crate::http::problem::Problem;
use crate::store;
use crate::store::cluster_kinds::kinds_of_group;
use crate::write::ObjectWrite;

const KIND: [&str; 2] = ["spec", "paramKind"];
const REFERENCE: [&str; 2] = ["spec", "paramRef"];
const POLICY: [&str; 2] = ["spec", "policyName"];

/// Checks a policy or a binding if its parameters have changed. Returns preconditions for the transaction: the RBAC
/// roles and bindings that let the author read the parameters must be unchanged.
pub(super) fn check_access(
    write: &ObjectWrite<'_>,
    view: &View,
    old: Option<&Value>,
    new: &Value,
) -> Result<Vec<Compare>, Problem> {
    let is_kept = |path: &[&str; 2]| old.is_some_and(|old| field::get(old, path) == field::get(new, path));
    if [KIND, REFERENCE, POLICY].iter().all(is_kept) {
        return Ok(Vec::new());
    }

    let user = &write.identity.user;
    let (field, attributes, why) = if let Some(kind) = field::get(new, &KIND) {
        let [name, version] = ["kind", "apiVersion"].map(|field| field::text_or_empty(kind, &[field]));
        let objects = format!("all objects of the referenced paramKind (kind={name}, apiVersion={version})");
        let why = format!("user {user} must have \"get\" permission on {objects}");
        ("paramKind", permission_to_read(write, view, kind)?, why)
    } else if let Some(reference) = field::get(new, &REFERENCE) {
        let policies = write.kind.plural.replace("policybindings", "policies");
        let key = Key::new(&write.cluster.id, GROUP, &policies, "", field::text_or_empty(new, &POLICY)).ok();
        let policy = match key {
            Some(key) => view.get(&key)?.map(|record| store::parse(&key, &record)).transpose()?,
            None => None,
        };
        let kind = policy.as_ref().and_then(|policy| field::get(&policy.value, &KIND)).unwrap_or(&Value::Null);

        let [namespace, name] = ["namespace", "name"].map(|field| field::text_or_empty(reference, &[field]).to_owned());
        let why = format!("user {user} does not have \"get\" permission on the object referenced by paramRef");
        ("paramRef", Attributes { namespace, name, ..permission_to_read(write, view, kind)? }, why)
    } else {
        return Ok(Vec::new());
    };

    write.also_allows(view, &attributes)?.ok_or_else(|| {
        let error = FieldError::forbidden(&Path::new("spec").child(field), &why);
        Problem::invalid(write.kind, field::text_or_empty(new, &["metadata", "name"]), &[error])
    })
}

/// Returns the permission to read all objects of a `paramKind`. If the kind is not known, returns the permission to
/// read objects of every kind.
fn permission_to_read(write: &ObjectWrite<'_>, view: &View, param_kind: &Value) -> Result<Attributes, Problem> {
    let (group, version) = split_api_version(field::text_or_empty(param_kind, &["apiVersion"]));
    let name = field::text_or_empty(param_kind, &["kind"]);

    let custom = kinds_of_group(write.store(), view, &write.cluster.id, group)?;
    let custom = custom.iter().map(|(kind, _)| &**kind).find(|kind| kind.kind == name);
    Ok(match registry().kind(group, version, name).or(custom) {
        Some(kind) => Attributes::object("get", kind, "", ""),
        None => Attributes { verb: "get".into(), group: "*".into(), resource: "*".into(), ..Attributes::default() },
    })
}

//! Computes the transaction (the *plan*) that creates an object: generates the object's name and uid, checks its
//! namespace, and passes it to admission.

use std::sync::Arc;

use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::system_objects::served;
use quilt_proto::{Compare, Revision};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::status::Status;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::access::authz::{self, Attributes};
use crate::http::problem::Problem;
use crate::store::commit::WritePlan;
use crate::write::admission::{self, Part};
use crate::write::{ObjectWrite, metadata, object_key};

/// The most names that are tried for one `generateName`.
const GENERATED_NAMES_MAX: u8 = 8;

/// Plans the creation of an object. A caller that must know the object's uid in advance can choose it with `uid`.
///
/// # Errors
/// Admission refuses the object, or it exists already.
pub fn plan(
    write: &ObjectWrite<'_>,
    view: &View,
    wanted: &Value,
    uid: Option<&str>,
) -> Result<WritePlan<Value>, Problem> {
    let mut object = wanted.clone();
    if field::text_or_empty(wanted, &["metadata", "name"]).is_empty() {
        let name = generate_name(write, view, field::text_or_empty(wanted, &["metadata", "generateName"]))?;
        field::set(&mut object, &["metadata", "name"], name);
    }
    let name = field::text_or_empty(&object, &["metadata", "name"]).to_owned();

    let namespace_guard = if write.kind.is_namespaced() { Some(check_namespace(write, view, &name)?) } else { None };
    let key = match write.key(&name) {
        Ok(key) => key,
        Err(problem) => {
            // Run validation first, because it has a better message for a name that cannot be part of a key.
            admission::create(write.kind, &mut object)?;
            return Err(problem);
        }
    };

    // The control plane stores an APIService without a Service as a placeholder for that of metrics-server. A new
    // APIService of the same name that does name a Service replaces the placeholder.
    let parts = key.parts();
    if (parts.group, parts.resource) == served::API_SERVICES
        && field::get(&object, &["spec", "service"]).is_some()
        && let Some(record) = view.get(&key)?
        && served::is_placeholder(parts.group, parts.resource, parts.name, &record.value)
    {
        let old = crate::store::parse(&key, &record)?.value;
        return admission::plan(write, view, Part::Main, &key, Some((&old, &record)), object);
    }

    let uid = uid.map_or_else(|| write.attempts.uid(&key), str::to_owned);
    metadata::set_identity(&mut object, &uid, &write.attempts.now().rfc3339());
    let plan = admission::plan(write, view, Part::Main, &key, None, object)?;
    Ok(plan.with_compares(namespace_guard.into_iter().collect()))
}

/// Plans the creation of an object that an update or an apply has not found.
pub(crate) fn plan_in_place(
    write: &ObjectWrite<'_>,
    view: &View,
    mut object: Value,
) -> Result<WritePlan<Value>, Problem> {
    if !field::text_or_empty(&object, &["metadata", "uid"]).is_empty() {
        return Err(Problem::conflict(write.kind, write.name, "uid mismatch: the object does not exist"));
    }

    // Also require the verb `create`: the request is only authorized as an update or a patch, which is not enough for a
    // new object.
    let creation = Attributes::object("create", write.kind, write.namespace, write.name);
    let grant = authz::check(&write.writer.authorizer, view, write.cluster, write.identity, &creation)?;

    let namespace = write.kind.is_namespaced().then(|| write.namespace.into());
    field::set_or_remove(&mut object, &["metadata", "namespace"], namespace);
    Ok(plan(write, view, &object, None)?.with_compares(grant.compares))
}

/// Returns a name that begins with `prefix` and is not in use in `view`.
fn generate_name(write: &ObjectWrite<'_>, view: &View, prefix: &str) -> Result<String, Problem> {
    let mut name = String::new();
    for taken in 0..GENERATED_NAMES_MAX {
        name = write.attempts.generate_name(prefix, taken);
        let is_taken = match write.key(&name) {
            Ok(key) => view.revision_of(&key)?.is_some(),
            Err(_) => false,
        };
        if !is_taken {
            return Ok(name);
        }
    }

    Err(Status::generate_name_conflict(write.kind.into(), &name).into())
}

/// The part of a stored Namespace that decides whether it takes new objects. Only this part is parsed, because every
/// creation reads the Namespace, and parsing all of it takes several times as long.
#[derive(Deserialize)]
struct NamespaceState {
    metadata: NamespaceMetadata,
    #[serde(default)]
    status: NamespaceStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NamespaceMetadata {
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
struct NamespaceStatus {
    phase: Option<String>,
}

/// Refuses a new object if its namespace does not exist or is being deleted. Returns the transaction's precondition
/// that the namespace is unchanged.
fn check_namespace(write: &ObjectWrite<'_>, view: &View, name: &str) -> Result<Compare, Problem> {
    let kind = namespaces();
    let namespace = write.namespace;
    let key = object_key(&write.cluster.id, kind, "", namespace)?;
    let record = view.get_cached(&key)?.ok_or_else(|| Problem::not_found(kind, namespace))?;

    let state: NamespaceState = serde_json::from_slice(&record.value)
        .map_err(|error| Problem::internal(&format!("the stored namespace {namespace} is corrupt: {error}")))?;
    if state.metadata.deletion_timestamp.is_some() || state.status.phase.as_deref() == Some("Terminating") {
        let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
        let cause = format!("namespace {namespace} is being terminated");
        return Err(Problem::forbidden(write.kind, name, &why).with_cause(
            "NamespaceTerminating",
            &cause,
            "metadata.namespace",
        ));
    }

    Ok(Compare::at(&key, Revision::new(record.mod_revision)))
}

pub(crate) fn namespaces() -> &'static Arc<Kind> {
    registry().resource("", "v1", "namespaces").expect("the kinds table has namespaces: a test checks it")
}

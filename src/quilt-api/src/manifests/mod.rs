//! `/api/k8s`: validates, compares, applies and exports manifests. A *manifest* is Kubernetes objects in YAML or JSON.
//! An *application* is the named set of objects that were applied together, marked by a label.
//!
//! To *plan* a manifest is to compute the one transaction that applies it. Parsing and planning may take long, so these
//! requests run on worker threads.
//!
//! - `document`, `validate`: check the objects of a manifest without a cluster.
//! - `plan`: turns a manifest into one transaction. That may *prune* (delete) objects of the application that are no
//!   longer in the manifest, and `held` finds those that must stay.
//! - `report`, `issue`: the changes, warnings and errors of a plan.
//! - `apply`: the routes that diff and apply. `add_on` applies the manifests of add-ons.
//! - `stored`, `resources`: find, list and delete the objects of applications.
//! - `export`, `output`: turn stored objects into a manifest again.

pub(crate) mod add_on;
mod apply;
mod document;
mod export;
mod held;
mod issue;
mod output;
mod plan;
mod report;
mod resources;
mod stored;
mod validate;

use std::sync::Arc;

use quilt_api_types::manifests::{
    AppliedManifest, Manifest, ManifestKind, ManifestLimits, ManifestSchema, UncheckedManifest,
};
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::http::query::Query;
use quilt_objects::kinds::registry::registry;
use quilt_values::manifest::{self, Document, ManifestError};
use quilt_values::names;
use quilt_values::well_known::KUBERNETES_VERSION;
use serde_json::{Map, Value};

use self::document::is_applied;
use self::issue::reword;
use self::plan::Settings;
use crate::request::call::Call;
use crate::request::fields;
use crate::resources::projection;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

/// The application, and the namespace, of a request that names none.
const DEFAULT: &str = "default";

type Body = Map<String, Value>;

/// A request to one of these routes, with owned data so that it can move to a worker thread.
pub(crate) enum Request {
    Validate(Body),
    Diff(Body),
    Apply(Body),
    Export(Body),
    /// Gets the stored report of an earlier apply. The fields are the query string and the id of the apply.
    Applied(String, String),
    /// The query string.
    Resources(String),
    /// The query string, and the id of the resource.
    Resource(String, String),
    /// The query string, and the id of the resource.
    Delete(String, String),
}

impl Request {
    async fn run(self, call: &Call<'_>) -> Result<Reply, Problem> {
        match self {
            Self::Validate(body) => validate(call, &body).await,
            Self::Diff(body) => apply::diff(call, &body).await,
            Self::Apply(body) => apply::apply(call, &body).await,
            Self::Export(body) => resources::export(call, &body).await,
            Self::Applied(query, id) => apply::get(call, &parse_query(call, &query).await?, &id).await,
            Self::Resources(query) => resources::list(call, &parse_query(call, &query).await?).await,
            Self::Resource(query, id) => resources::get(call, &parse_query(call, &query).await?, &id).await,
            Self::Delete(query, id) => resources::delete(call, &parse_query(call, &query).await?, &id).await,
        }
    }
}

/// Authenticates a request, and then parses its query string.
async fn parse_query(call: &Call<'_>, query: &str) -> Result<Query, Problem> {
    call.check(|view| call.tenant(view)).await?;
    Query::parse(Some(query))
}

/// A worker thread is chosen by the size of a request. These requests may visit every object of a cluster, so they
/// claim the largest possible size.
const WEIGHT: usize = usize::MAX;

/// Runs a request on a worker thread.
pub(crate) async fn serve(call: &Call<'_>, request: Request) -> Result<Reply, Problem> {
    let owned = call.owned();
    let api = Arc::clone(call.api);
    let run = async move {
        let call = owned.call();
        Box::pin(request.run(&call)).await
    };

    api.store.parsers.place(None, WEIGHT).run(run).await.unwrap_or_else(|| Err(Problem::unknown_outcome()))
}

/// Handles `GET /api/k8s/schema`: the kinds that a manifest can have, and its limits.
pub(crate) async fn schema(call: &Call<'_>) -> Result<Reply, Problem> {
    call.read(|view| call.tenant(view)).await?;

    let kinds = registry().kinds().iter().filter(|kind| is_applied(kind));
    let kinds = kinds.map(|kind| ManifestKind {
        api_version: kind.api_version(),
        kind: kind.kind.to_string(),
        plural: kind.plural.to_string(),
        namespaced: kind.is_namespaced(),
        projects_to_workload: projection::is_shown(kind),
    });

    let (major, minor) = KUBERNETES_VERSION;
    let limits = ManifestLimits { manifest_bytes: manifest::BYTES_MAX, documents: manifest::OBJECTS_MAX };
    Ok(Reply::ok(&ManifestSchema { kubernetes_version: format!("{major}.{minor}"), kinds: kinds.collect(), limits }))
}

async fn validate(call: &Call<'_>, body: &Body) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    let UncheckedManifest { manifest: text, namespace, strict } = fields::read(body)?;
    let namespace = namespace_name(namespace)?;

    Ok(Reply::ok(&validate::validate(&read(&text)?, &namespace, strict.unwrap_or(false), &call.api.store.now())?))
}

/// Reads a manifest.
///
/// # Errors
/// 400 with the place of the error, or 413.
fn read(text: &str) -> Result<Vec<Document>, Problem> {
    manifest::read(text).map_err(|error| {
        let is_large = matches!(error, ManifestError::TooLarge { .. } | ManifestError::TooManyObjects);
        let code = if is_large { Code::PayloadTooLarge } else { Code::BadRequest };
        refuse::with(code, reword(&error.to_string()))
            .details(ErrorDetails::new("manifest", &["Kubernetes objects in YAML or JSON"]))
    })
}

/// Validates the application name in a request, which must be a valid label value.
fn application_name(name: Option<String>) -> Result<String, Problem> {
    let name = name.unwrap_or_else(|| DEFAULT.to_owned());
    if !name.is_empty() && names::label_value(&name).is_empty() {
        return Ok(name);
    }

    let expected = "1 to 63 letters, digits, '-', '_' or '.', with a letter or digit at both ends";
    let message = format!("application must have {expected}");
    Err(refuse::invalid("application", message, &[expected], clip(&name)))
}

/// Validates the namespace for objects that name none.
fn namespace_name(name: Option<String>) -> Result<String, Problem> {
    let name = name.unwrap_or_else(|| DEFAULT.to_owned());
    if names::dns1123_label(&name).is_empty() {
        return Ok(name);
    }

    let expected = "1 to 63 lower-case letters, digits and dashes, with a letter or digit at both ends";
    let message = format!("namespace must have {expected}");
    Err(refuse::invalid("namespace", message, &[expected], clip(&name)))
}

/// Returns the parameter `cluster_id` of a query.
///
/// # Errors
/// 422 if it is missing.
fn cluster_id(query: &Query) -> Result<&str, Problem> {
    query.get("cluster_id").ok_or_else(|| {
        refuse::with(Code::UnprocessableEntity, "query parameter 'cluster_id' is required")
            .details(ErrorDetails::new("cluster_id", &["cluster_id: string"]).received("null"))
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// Plans like an apply, but changes nothing.
    Diff,
    Apply,
}

/// The parsed request of a diff or an apply.
struct ClusterManifest {
    cluster: String,
    settings: Settings,
    documents: Vec<Document>,
    dry_run: bool,
}

impl ClusterManifest {
    async fn read(call: &Call<'_>, body: &Body, purpose: Purpose) -> Result<Self, Problem> {
        call.check(|view| call.tenant(view)).await?;
        let AppliedManifest { manifest, dry_run } = match purpose {
            Purpose::Diff => AppliedManifest { manifest: fields::read(body)?, dry_run: Some(true) },
            Purpose::Apply => fields::read(body)?,
        };
        let Manifest { manifest: text, cluster_id: cluster, application, namespace, strict, prune } = manifest;
        let [strict, prune, dry_run] = [strict, prune, dry_run].map(|flag| flag.unwrap_or(false));

        call.check(|view| call.tenant_cluster(view, &cluster)).await?;
        let settings = Settings {
            application: application_name(application)?,
            namespace: namespace_name(namespace)?,
            strict,
            prune,
            dry_run,
        };

        let documents = read(&text)?;
        Ok(Self { cluster, settings, documents, dry_run })
    }
}

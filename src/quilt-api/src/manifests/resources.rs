//! `/api/k8s/resources` and `/api/k8s/export`: lists, shows, deletes and exports the objects of applications. An
//! *application* is the set of objects that manifests have applied under one name.

use quilt_api_types::manifests::{self, Export, ExportedManifest, ManifestObject, ResourceDetail, Resources};
use quilt_kube_api::Api;
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::access::authz::{self, Attributes};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::http::query::{DryRun, Query};
use quilt_kube_api::store::{StoredObject, records};
use quilt_kube_api::write::delete::{self, DeleteOptions};
use quilt_kube_api::write::{ObjectWrite, field_manager};
use quilt_objects::kinds::Kind;
use quilt_raft::View;
use quilt_values::field;
use quilt_values::manifest::{self, Format};
use quilt_values::timestamp::Timestamp;
use serde_json::{Map, Value};

use super::output::ExportOutput;
use super::stored::{self, Kinds};
use super::{Body, application_name, cluster_id, export};
use crate::request::call::{Call, Tenant};
use crate::request::fields;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

/// An object of an application, loaded with its kind and its secret values.
struct Resource {
    kind: std::sync::Arc<Kind>,
    stored: StoredObject,
    object: Value,
}

impl Resource {
    /// Loads the whole object. `None` if its kind is no longer served.
    fn load(api: &Api, view: &View, kinds: &mut Kinds, stored: StoredObject) -> Result<Option<Self>, Problem> {
        Ok(kinds.load(api, view, &stored.key)?.map(|(kind, object)| Self { kind, stored, object }))
    }

    fn is_secret(&self) -> bool {
        !records::sensitive(&self.kind).is_empty()
    }

    /// Renders the object as an entry of a list.
    fn row(&self) -> manifests::Resource {
        let namespace = self.kind.is_namespaced().then(|| self.stored.namespace().to_owned());

        // The last write to the object itself, not to its status, is its last update.
        let records = field::items(&self.object, &["metadata", "managedFields"]).iter();
        let written = records.filter(|record| field::text_or_empty(record, &["subresource"]).is_empty());
        let times = written.filter_map(|record| Timestamp::parse(field::text_or_empty(record, &["time"])));
        let created_at = self.stored.created_at();
        let updated_at = times.map(Timestamp::unix_secs).max().unwrap_or(created_at).max(created_at);

        let api_version = self.kind.api_version();
        let kind = self.kind.kind.to_string();
        manifests::Resource {
            id: self.stored.uid().to_owned(),
            object: ManifestObject { api_version, kind, name: self.stored.name().to_owned(), namespace },
            application: stored::application(&self.object).unwrap_or_default().to_owned(),
            created_at,
            updated_at,
        }
    }
}

/// Whether `name` is the kind, its plural, its singular or one of its short names.
fn is_called(kind: &Kind, name: &str) -> bool {
    let names = [&kind.kind, &kind.plural, &kind.singular].into_iter().chain(&kind.short_names);
    names.into_iter().any(|own| own.eq_ignore_ascii_case(name))
}

fn include_secrets(query: &Query) -> Result<bool, Problem> {
    query.flag("include_secrets").map_err(|_| {
        let received = clip(query.get("include_secrets").unwrap_or_default());
        refuse::invalid("include_secrets", "include_secrets must be true or false", &["true", "false"], received)
    })
}

/// If a request asks for Secrets, checks that its credential has at least the role `edit`.
fn check_secret_access(tenant: &Tenant, with_secrets: bool) -> Result<(), Problem> {
    if with_secrets { tenant.must_have(Role::Edit) } else { Ok(()) }
}

pub(super) async fn list(call: &Call<'_>, query: &Query) -> Result<Reply, Problem> {
    let cluster = cluster_id(query)?;
    call.check(|view| call.tenant_cluster(view, cluster)).await?;
    let application = query.get("application").map(|name| application_name(Some(name.into()))).transpose()?;
    let with_secrets = include_secrets(query)?;

    call.read(|view| {
        check_secret_access(&call.tenant_cluster(view, cluster)?.0, with_secrets)?;
        let is_in_application = |object: &StoredObject| {
            application.as_deref().is_none_or(|wanted| stored::application(&object.value) == Some(wanted))
        };

        let mut kinds = Kinds::default();
        let mut rows = Vec::new();
        for object in stored::find(view, cluster, is_in_application)? {
            let Some(resource) = Resource::load(call.api, view, &mut kinds, object)? else { continue };
            let is_wanted = query.get("kind").is_none_or(|name| is_called(&resource.kind, name));
            if is_wanted && (with_secrets || !resource.is_secret()) {
                rows.push(resource.row());
            }
        }

        Ok(Reply::ok(&Resources { resources: rows }))
    })
    .await
}

/// Finds the object of an application with this uid.
fn find_by_id(call: &Call<'_>, view: &View, cluster: &str, id: &str) -> Result<Resource, Problem> {
    let found = stored::find(view, cluster, |object| object.uid() == id)?.into_iter().next();
    let resource = found.map(|object| Resource::load(call.api, view, &mut Kinds::default(), object)).transpose()?;
    resource.flatten().ok_or_else(|| refuse::not_found("resource"))
}

pub(super) async fn get(call: &Call<'_>, query: &Query, id: &str) -> Result<Reply, Problem> {
    let cluster = cluster_id(query)?;
    call.read(|view| {
        let (tenant, _) = call.tenant_cluster(view, cluster)?;
        let mut resource = find_by_id(call, view, cluster, id)?;
        let with_secrets = include_secrets(query)?;
        check_secret_access(&tenant, with_secrets)?;

        if !with_secrets {
            export::mask(&resource.kind, &mut resource.object);
        }

        let manifest = manifest::yaml::document(&export::portable(&resource.kind, &resource.object));
        Ok(Reply::ok(&ResourceDetail {
            resource: resource.row(),
            normalized_spec: content(&resource.object),
            raw_manifest: manifest,
        }))
    })
    .await
}

/// Returns the spec of an object. If it has none, returns everything that users write in it.
fn content(object: &Value) -> Value {
    let with_spec = field::get(object, &["spec"]).cloned();
    with_spec.unwrap_or_else(|| {
        let fields = object.as_object().into_iter().flatten();
        let own = fields.filter(|(name, _)| !["apiVersion", "kind", "metadata", "status"].contains(&name.as_str()));
        own.map(|(name, value)| (name.clone(), value.clone())).collect::<Map<_, _>>().into()
    })
}

pub(super) async fn delete(call: &Call<'_>, query: &Query, id: &str) -> Result<Reply, Problem> {
    let cluster = cluster_id(query)?;
    call.write(|view| {
        let (tenant, entry) = call.tenant_cluster(view, cluster)?;
        let Resource { kind, stored, .. } = find_by_id(call, view, cluster, id)?;
        let authorized = tenant.authorized(entry);

        let write = ObjectWrite {
            writer: &call.api.writer,
            attempts: call.attempts,
            identity: &authorized.identity,
            cluster: &authorized.cluster,
            kind: &kind,
            namespace: stored.namespace(),
            name: stored.name(),
            field_manager: Some(field_manager::QUILT),
            dry_run: DryRun::Off,
        };

        let attributes = Attributes::object("delete", &kind, stored.namespace(), stored.name());
        let grant =
            authz::check(&call.api.writer.authorizer, view, &authorized.cluster, &authorized.identity, &attributes);
        let grant = grant.map_err(refuse::by_roles)?;

        let plan = delete::plan(&write, view, &DeleteOptions::background(stored.uid()))?;
        Ok(plan.map(drop).with_compares(authorized.identity.guards.clone()).with_compares(grant.compares))
    })
    .await?;
    Ok(Reply::success())
}

pub(super) async fn export(call: &Call<'_>, body: &Body) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    let Export { cluster_id: cluster, application, format: name, include_secrets } = fields::read(body)?;
    let with_secrets = include_secrets.unwrap_or(false);

    call.check(|view| call.tenant_cluster(view, &cluster)).await?;
    let application = application_name(application)?;
    let name = name.unwrap_or_else(|| "yaml".to_owned());
    let format = Format::parse(&name)
        .ok_or_else(|| refuse::invalid("format", "format must be yaml or json", &["yaml", "json"], clip(&name)))?;

    call.read(|view| {
        check_secret_access(&call.tenant_cluster(view, &cluster)?.0, with_secrets)?;
        let is_in_application =
            |object: &StoredObject| stored::application(&object.value) == Some(application.as_str());

        let mut output = ExportOutput::new(format);
        let mut omitted = 0;
        let mut kinds = Kinds::default();
        for object in stored::find(view, &cluster, is_in_application)? {
            let Some(resource) = Resource::load(call.api, view, &mut kinds, object)? else { continue };
            let object = export::portable(&resource.kind, &resource.object);
            if export::is_left_out(&resource.stored.key, &resource.object, &object) {
                continue;
            }
            if resource.is_secret() && !with_secrets {
                omitted += 1;
                continue;
            }
            output.add_object(&resource.kind.kind, &object)?;
        }

        Ok(Reply::ok(&ExportedManifest {
            format: name.clone(),
            documents: output.count_documents(),
            output: output.into_text(),
            omitted_secrets: omitted,
        }))
    })
    .await
}

//! Adds the groups of APIServices to the documents that list groups. No server is asked: the leader has stored their answers.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use axum::body::Body;
use http::Response;
use quilt_objects::views::api_services::{Extension, add_to_aggregated, add_to_groups};
use quilt_objects::views::discovery;
use serde_json::Value;

use super::{AGGREGATED, Subject, pack, plain, respond_document};
use crate::http::negotiate::{DiscoveryForm, accept_discovery};
use crate::http::problem::Problem;
use crate::outbound::aggregation::ApiService;

fn services(subject: &Subject<'_>) -> Result<Vec<ApiService>, Problem> {
    let request = subject.request;
    let mut all = ApiService::all(&request.api.replica, &subject.kinds.view, request.cluster.id.as_str())?;
    all.retain(ApiService::gets_requests);
    Ok(all)
}

fn extensions(services: &[ApiService]) -> Vec<Extension> {
    services.iter().map(|service| service.extension.clone()).collect()
}

/// `/apis`. `None` for a cluster without such groups.
pub(super) async fn groups(subject: &Subject<'_>) -> Result<Option<Response<Body>>, Problem> {
    let request = subject.request;
    let services = services(subject)?;
    let kinds = subject.kinds.clone();
    if services.is_empty() {
        return Ok(None);
    }
    let mut stamp = DefaultHasher::new();
    kinds.stamp().hash(&mut stamp);
    for service in &services {
        let discovered = service.discovery_key().map(|key| kinds.view.revision_of(&key)).transpose()?.flatten();
        (service.stored.name(), service.stored.revision.get(), discovered.map(|at| at.get())).hash(&mut stamp);
    }
    let is_aggregated = matches!(accept_discovery(&request.headers)?, DiscoveryForm::Aggregated);
    let make = move || {
        let catalogue = kinds.catalogue();
        if !is_aggregated {
            let mut list = discovery::groups(&catalogue);
            add_to_groups(&mut list, &extensions(&services));
            return pack(&list);
        }
        let mut list = discovery::aggregated_groups(&catalogue);
        let mut resources = Vec::new();
        for service in &services {
            resources.push(Some(service.discovery(&kinds.view)?["resources"].take()).filter(Value::is_array));
        }
        add_to_aggregated(&mut list, &extensions(&services), resources);
        pack(&list)
    };
    let name = if is_aggregated { "aggregated extensions" } else { "extensions" };
    let document = subject.documents().discovery.get(request.cluster.id.as_str(), name, stamp.finish(), make).await?;
    if is_aggregated { respond_document(request, &document, AGGREGATED) } else { plain(request, &document) }.map(Some)
}

/// `/apis/{group}`. `None` unless an APIService has a version of it.
pub(super) fn group(subject: &Subject<'_>, name: &str) -> Result<Option<Value>, Problem> {
    let mut own = extensions(&services(subject)?);
    own.retain(|extension| extension.group == name);
    if own.is_empty() {
        return Ok(None);
    }
    let mut list = serde_json::json!({"groups": Vec::from_iter(discovery::group(&subject.kinds.catalogue(), name))});
    add_to_groups(&mut list, &own);
    let mut group = list["groups"][0].take();
    (group["kind"], group["apiVersion"]) = ("APIGroup".into(), "v1".into());
    Ok(Some(group))
}

/// The versions whose servers have an OpenAPI v3 document, with its hash.
pub(super) fn open_api(subject: &Subject<'_>) -> Result<Vec<(Extension, Arc<str>)>, Problem> {
    let mut found = Vec::new();
    for service in services(subject)? {
        if let Some(hash) = service.discovery(&subject.kinds.view)?["hash"].as_str() {
            found.push((service.extension, hash.into()));
        }
    }
    Ok(found)
}

//! Adds the groups of aggregated APIs (APIServices) to discovery and to the OpenAPI index. Their servers are not asked
//! here: the Raft leader has fetched their discovery documents and stored them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use axum::body::Body;
use http::Response;
use quilt_objects::views::api_services::{Extension, add_to_aggregated, add_to_groups};
use quilt_objects::views::discovery;
use serde_json::Value;

use super::{AGGREGATED, ClusterDocuments, pack, plain, respond_document};
use crate::http::negotiate::{DiscoveryForm, accept_discovery};
use crate::http::problem::Problem;
use crate::outbound::aggregation::ApiService;

fn services(documents: &ClusterDocuments<'_>) -> Result<Vec<ApiService>, Problem> {
    let request = documents.request;
    let mut all = ApiService::all(&documents.kinds.view, request.cluster.id.as_str())?;
    all.retain(ApiService::gets_requests);
    Ok(all)
}

fn extensions(services: &[ApiService]) -> Vec<Extension> {
    services.iter().map(|service| service.extension.clone()).collect()
}

/// Serves `/apis`. Returns `None` for a cluster without aggregated APIs.
pub(super) async fn groups(documents: &ClusterDocuments<'_>) -> Result<Option<Response<Body>>, Problem> {
    let request = documents.request;
    let services = services(documents)?;
    let kinds = documents.kinds.clone();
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
            let discovered = service.discovery(&kinds.view)?["resources"].take();
            resources.push(discovered.is_array().then_some(discovered));
        }
        add_to_aggregated(&mut list, &extensions(&services), resources);
        pack(&list)
    };

    let name = if is_aggregated { "aggregated extensions" } else { "extensions" };
    let document = documents.caches().discovery.get(request.cluster.id.as_str(), name, stamp.finish(), make).await?;
    let response =
        if is_aggregated { respond_document(request, &document, AGGREGATED)? } else { plain(request, &document)? };
    Ok(Some(response))
}

/// Returns the document for `/apis/{group}`, or `None` unless an APIService serves a version of the group.
pub(super) fn group(documents: &ClusterDocuments<'_>, name: &str) -> Result<Option<Value>, Problem> {
    let mut own = extensions(&services(documents)?);
    own.retain(|extension| extension.group == name);
    if own.is_empty() {
        return Ok(None);
    }

    let mut list = serde_json::json!({"groups": Vec::from_iter(discovery::group(&documents.kinds.catalogue(), name))});
    add_to_groups(&mut list, &own);
    let mut group = list["groups"][0].take();
    group["kind"] = "APIGroup".into();
    group["apiVersion"] = "v1".into();
    Ok(Some(group))
}

/// Returns the aggregated API versions whose servers have an OpenAPI v3 document, each with the hash of that document.
pub(super) fn open_api(documents: &ClusterDocuments<'_>) -> Result<Vec<(Extension, Arc<str>)>, Problem> {
    let mut found = Vec::new();
    for service in services(documents)? {
        if let Some(hash) = service.discovery(&documents.kinds.view)?["hash"].as_str() {
            found.push((service.extension, hash.into()));
        }
    }
    Ok(found)
}

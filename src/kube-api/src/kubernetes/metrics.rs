//! Serves this replica's Prometheus metrics at `/metrics` and `/metrics/slis`. A client needs the permission for these
//! paths in the *built-in cluster*, which every control plane has besides the clusters of its tenants.

use axum::body::Body;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use quilt_proto::ClusterId;

use super::cluster_request::ClusterRequest;
use super::context::Api;
use super::health;
use crate::http::problem::Problem;
use crate::http::route::Target;

/// A function that registers metrics. It is called for every scrape, so it may register current values as constants.
pub(super) type MetricSource = Box<dyn Fn(&mut Registry) + Send + Sync>;

/// Serves a scrape. The client is authorized in this replica's own, possibly stale state, without asking the leader,
/// because the metrics are needed most when there is no leader.
pub(crate) async fn serve(request: &ClusterRequest, target: &Target) -> Result<Response<Body>, Problem> {
    // Only the built-in cluster serves the metrics. They cover all tenants, and a tenant could grant itself the
    // permission for them in its own clusters.
    if request.cluster.id != ClusterId::built_in() {
        return request.refuse(Problem::no_such_path()).await;
    }

    if matches!(target, Target::HealthMetrics) {
        return Ok(respond(&health::collect_metrics(&request.api).await));
    }
    Ok(request.api.scrape())
}

impl Api {
    /// Adds the metrics of another component to those of the API.
    pub fn add_metrics(&self, source: impl Fn(&mut Registry) + Send + Sync + 'static) {
        self.metric_sources.write().push(Box::new(source));
    }

    /// Returns the estimated bytes in each of the API's large caches, with the name that the metrics give that cache.
    #[must_use]
    pub fn measure_caches(&self) -> [(&'static str, u64); 4] {
        [
            ("selector_indexes", self.store.attribute_indexes.used_bytes()),
            ("definition_cache", self.store.definitions.used_bytes()),
            ("document_cache", self.documents.used_bytes()),
            ("conversion_cache", self.writer.conversions.used_bytes()),
        ]
    }

    /// Returns a response with all metrics. The caller must have authorized the client.
    #[must_use]
    pub fn scrape(&self) -> Response<Body> {
        respond(&self.collect_metrics())
    }

    #[must_use]
    pub fn collect_metrics(&self) -> Registry {
        let mut registry = Registry::default();
        for source in self.metric_sources.read().iter() {
            source(&mut registry);
        }

        self.replica.register_metrics(&mut registry);
        self.requests.register(&mut registry);
        crate::gate::register_metrics(self.replica.pools(), &mut registry);
        self.limits.register_metrics(&mut registry);
        self.budgets.register_metrics(&mut registry);
        self.logins.register_metrics(&mut registry);
        self.writer.outbound.tunnels.register_metrics(&mut registry);
        if let Some(external) = &self.options.external {
            external.register_metrics(&mut registry);
        }
        registry
    }
}

fn respond(registry: &Registry) -> Response<Body> {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = prometheus_text::encode(&mut text, registry);

    let mut response = Response::new(Body::from(text));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(prometheus_text::CONTENT_TYPE));
    response
}

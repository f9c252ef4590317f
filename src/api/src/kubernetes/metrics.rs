//! `/metrics`: the metrics of this replica, for those whom the roles of the built-in cluster allow that path.

use axum::body::Body;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::registry::Registry;
use quilt_proto::ClusterId;

use super::context::Api;
use super::request::KubeRequest;
use crate::http::problem::Problem;
use crate::http::query::ReadAt;

/// Registers metrics. It is called for every scrape, so it may register current values as constants.
pub(super) type MetricSource = Box<dyn Fn(&mut Registry) + Send + Sync>;

pub(super) async fn serve(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    // The metrics are about all tenants, and each decides on the roles in its own clusters.
    if request.cluster.id != ClusterId::built_in() {
        return request.refuse(Problem::no_such_path()).await;
    }
    // They are needed most without a leader. Only a refusal is checked in the latest state.
    if request.authorize(&request.api.replica.own_view()).is_err() {
        request.view(ReadAt::Latest).await?;
    }
    Ok(request.api.scrape())
}

impl Api {
    /// Adds the metrics of another component to those of the API.
    pub fn add_metrics(&self, source: impl Fn(&mut Registry) + Send + Sync + 'static) {
        self.metric_sources.write().push(Box::new(source));
    }

    /// A response with all metrics, for a client that is authorized.
    #[must_use]
    pub fn scrape(&self) -> Response<Body> {
        let mut registry = Registry::default();
        for source in self.metric_sources.read().iter() {
            source(&mut registry);
        }
        self.limits.register_metrics(&mut registry);
        self.budgets.register_metrics(&mut registry);
        self.logins.register_metrics(&mut registry);
        if let Some(external) = &self.options.external {
            external.register_metrics(&mut registry);
        }
        let mut response = Response::new(Body::from(prometheus_text(&registry)));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
        response
    }
}

/// The text format of Prometheus, which kube-apiserver has too. The library writes OpenMetrics, which differs in that it
/// describes a counter by its name without `_total`.
fn prometheus_text(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = encode_registry(&mut text, registry);
    let counters: Vec<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let convert = |line: &str| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", keyword, name, rest] if counters.contains(&name) => format!("# {keyword} {name}_total {rest}"),
        _ => line.to_owned(),
    };
    text.split_inclusive('\n').map(convert).collect()
}

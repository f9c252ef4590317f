//! Serves the metrics of the node to scrapers such as Prometheus, under the paths and names of a kubelet. The replicas
//! of the control plane use [`register_process`] and [`serve_plain`] for their own metrics.
//!
//! | module | job |
//! | --- | --- |
//! | `access` | checks the token of a scraper |
//! | `sample` | measures the host, its pods and their containers |
//! | `resources`, `summary` | encode a sample for Prometheus, and as JSON |
//! | `volumes` | measures how full volumes are |
//! | `process` | the metrics of this process |
//! | `plain` | serves metrics over plain HTTP |

mod access;
mod plain;
mod process;
mod resources;
mod sample;
mod summary;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Response, StatusCode, header};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use quilt_api_types::nodes::NodeEndpoint;
use quilt_values::amounts::quality_of_service;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use self::access::Access;
pub use self::plain::serve_plain;
pub use self::process::register_process;
use self::resources::Series;
use self::sample::{Depth, Sample};
use crate::control_plane::session::Session;
use crate::host::clock;
use crate::options::AgentOptions;
use crate::supervisor::observation::ContainerState;
use crate::supervisor::status::{self, Reported};
use crate::supervisor::{PodState, Pods};

const RUNTIME_TIMEOUT: Duration = Duration::from_secs(3);
const TEXT: &str = "text/plain; charset=utf-8";

pub(crate) struct NodeMetrics {
    pub(crate) access: Access,
    /// The prefix that the control plane puts before the path when it proxies a request of an authorized client of this
    /// node's cluster.
    pub(crate) proxy_prefix: String,
    session: Session,
    pods: Arc<Pods>,
    version: String,
    /// The response for `/configz`: the settings that a kubelet has too, under a kubelet's names.
    config: Value,
}

impl NodeMetrics {
    pub(crate) fn new(options: &AgentOptions, session: Session, pods: Arc<Pods>) -> Arc<Self> {
        let access = Access::new(session.clone());
        let proxy_prefix = format!("/clusters/{}", options.cluster);

        let containers = &options.containers;
        let reserved: Map<_, _> =
            containers.reserved.iter().map(|(name, amount)| (name.clone(), amount.to_string().into())).collect();
        let config = json!({"kubeletconfig": {
            "maxPods": pods.allocatable["pods"].as_str().and_then(|count| count.parse::<u64>().ok()),
            "clusterDomain": quilt_network::dns::DOMAIN,
            "containerLogMaxSize": options.log_bytes_max.to_string(),
            "containerLogMaxFiles": 2,
            "imageGCHighThresholdPercent": containers.image_gc_threshold_percent,
            "systemReserved": reserved,
            "shutdownGracePeriod": format!("{}s", containers.shutdown_grace.unwrap_or_default().as_secs()),
            "seccompDefault": pods.runtime.seccomp_default(),
        }});

        Arc::new(Self { access, proxy_prefix, session, pods, version: options.version.clone(), config })
    }

    /// Answers a client that is authorized.
    pub(crate) async fn serve(&self, endpoint: NodeEndpoint) -> Response<String> {
        let body = match endpoint {
            NodeEndpoint::Metrics => {
                let pods = self.pods.all();
                let claims = tokio::task::spawn_blocking(move || volumes::encode_claims(&pods)).await;
                Some(encode(&self.collect()) + &claims.unwrap_or_default())
            }
            NodeEndpoint::Resource => {
                Sample::take(&self.pods, Depth::Counters).await.as_ref().map(resources::encode_resource)
            }
            NodeEndpoint::Cadvisor => {
                Sample::take(&self.pods, Depth::Layers).await.as_ref().map(resources::encode_cadvisor)
            }
            NodeEndpoint::Probes => Some(self.encode_probes()),
            NodeEndpoint::Health => Some(self.encode_health().await),
            NodeEndpoint::Summary => summary::measure(self.session.node_name(), &self.pods).await,
            NodeEndpoint::Pods => Some(self.list_pods().to_string()),
            NodeEndpoint::Config => Some(self.config.to_string()),
        };

        match body {
            Some(body) if endpoint.subresource() != "metrics" => respond(StatusCode::OK, "application/json", body),
            Some(body) => respond(StatusCode::OK, prometheus_text::CONTENT_TYPE, body),
            None => refuse(StatusCode::SERVICE_UNAVAILABLE, "the runtime does not answer, or /proc cannot be read"),
        }
    }

    fn encode_probes(&self) -> String {
        let mut series = Series::default();
        for state in self.pods.all() {
            let pod = state.pod();
            for ((container, kind, result), count) in state.probe_counts().iter() {
                let labels = [
                    ("container", &**container),
                    ("namespace", &pod.namespace),
                    ("pod", &pod.name),
                    ("pod_uid", &pod.uid),
                    ("probe_type", kind),
                    ("result", result),
                ];
                let labels = labels.map(|(name, value)| (name, value.to_owned()));
                series.add("prober_probe_total", "Probes by their result", labels.into(), *count, 1.0);
            }
        }

        series.encode()
    }

    async fn encode_health(&self) -> String {
        let mut series = Series::default();
        let is_up = timeout(RUNTIME_TIMEOUT, self.pods.runtime.is_up()).await == Ok(true);
        let labels = vec![("name", "runtime".to_owned()), ("type", "healthz".to_owned())];
        series.add("kubernetes_healthcheck", "Whether a check succeeds", labels, is_up.into(), 1.0);
        series.encode()
    }

    /// Lists the Pods with their current status on this node, which the control plane may not know yet.
    fn list_pods(&self) -> Value {
        let now = clock::to_seconds(clock::now());
        let describe = |state: Arc<PodState>| {
            let pod = state.pod();
            let seen = state.seen().borrow().clone();

            let mut object = pod.object.clone();
            object["status"] =
                status::report(&pod, &seen, self.pods.address, &Reported::from_pod(&pod), &now).pod_status;
            object["status"]["qosClass"] = quality_of_service(&pod.object).into();
            object
        };

        let items: Value = self.pods.all().into_iter().map(describe).collect();
        json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
    }

    /// Collects the metrics of the agent itself. They name no Pod.
    pub(crate) fn collect(&self) -> Registry {
        let mut pods = 0_u64;
        let containers = Family::<_, Gauge>::default();
        let [running, exited] =
            ["running", "exited"].map(|state| containers.get_or_create_owned(&[("container_state", state)]));

        for state in self.pods.all() {
            let before = running.get();
            for record in state.seen().borrow().records() {
                running.inc_by(matches!(record.state, ContainerState::Running { .. }).into());
                exited.inc_by(matches!(record.state, ContainerState::Terminated(_)).into());
            }
            pods += u64::from(running.get() > before);
        }

        let name = Family::<_, Gauge>::default();
        name.get_or_create(&[("node", self.session.node_name().to_owned())]).set(1);

        let mut registry = Registry::default();
        registry.register("kubelet_node_name", "The name of the node", name);
        registry.register("kubelet_running_pods", "Pods with a running container", ConstGauge::new(pods));
        registry.register("kubelet_running_containers", "Containers by their state", containers);
        let interruptions = ConstCounter::new(self.session.interruptions());
        registry.register("quiltd_agent_interruptions", "Times that a replica was unavailable", interruptions);
        registry.register(
            "quiltd_agent_build",
            "The version of the agent",
            Info::new([("version", self.version.clone())]),
        );

        register_process(&mut registry);
        registry
    }
}

fn encode(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = prometheus_text::encode(&mut text, registry);
    text
}

fn refuse(status: StatusCode, reason: &str) -> Response<String> {
    respond(status, TEXT, reason.to_owned())
}

fn respond(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

//! What the agent serves to scrapers, under the paths and names of a kubelet. Replicas use [`register_process`] and
//! [`serve_plain`] too.

mod access;
mod plain;
mod process;
mod resources;
mod sample;
mod summary;

use std::sync::Arc;

use http::{HeaderValue, Response, StatusCode, header};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use quilt_api_types::nodes::NodeEndpoint;

use self::access::Access;
pub use self::plain::serve_plain;
pub use self::process::register_process;
use self::sample::Sample;
use crate::options::AgentOptions;
use crate::session::Session;
use crate::supervisor::Pods;
use crate::supervisor::status::ContainerState;

const TEXT: &str = "text/plain; charset=utf-8";

pub(crate) struct NodeMetrics {
    pub(crate) access: Access,
    /// What the control plane puts before a path, once it has authorized a client of this node's cluster.
    pub(crate) proxy_prefix: String,
    session: Session,
    pods: Arc<Pods>,
    version: String,
}

impl NodeMetrics {
    pub(crate) fn new(options: &AgentOptions, session: Session, pods: Arc<Pods>) -> Arc<Self> {
        let (access, proxy_prefix) = (Access::new(session.clone()), format!("/clusters/{}", options.cluster));
        Arc::new(Self { access, proxy_prefix, session, pods, version: options.version.clone() })
    }

    /// Answers a client that is authorized.
    pub(crate) async fn serve(&self, endpoint: NodeEndpoint) -> Response<String> {
        let body = match endpoint {
            NodeEndpoint::Metrics => Some(encode(&self.collect())),
            NodeEndpoint::Resource => Sample::take(&self.pods).await.as_ref().map(resources::encode_resource),
            NodeEndpoint::Cadvisor => Sample::take(&self.pods).await.as_ref().map(resources::encode_cadvisor),
            NodeEndpoint::Summary => summary::measure(self.session.node_name(), &self.pods).await,
        };
        match body {
            Some(body) if endpoint == NodeEndpoint::Summary => respond(StatusCode::OK, "application/json", body),
            Some(body) => respond(StatusCode::OK, prometheus_text::CONTENT_TYPE, body),
            None => refuse(StatusCode::SERVICE_UNAVAILABLE, "the runtime does not answer, or /proc cannot be read"),
        }
    }

    /// The metrics of the agent itself. They name no Pod.
    pub(crate) fn collect(&self) -> Registry {
        let (mut pods, containers) = (0_u64, Family::<_, Gauge>::default());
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

//! [`Network`]: keeps the routes, Services, network policies and DNS of the node's pods as the control plane describes
//! them. This module polls the control plane, and `quilt_network` applies the changes.
//!
//! The *cluster's network* is the control plane's description of the nodes, Services, network policies and DNS names of
//! one cluster (`ClusterNetwork`). The agent stores it on disk. A *replica* is a server of the control plane.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use quilt_api_types::network::{ClusterNetwork, Peering};
use quilt_network::{HostPort, Missing, Node, Settings, Stored};
use reqwest::Url;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::control_plane::client::RetryBackoff;
use crate::control_plane::gateway::Gateway;
use crate::control_plane::replicas::Replicas;
use crate::control_plane::session::{Session, SessionError};
use crate::error::AgentError;
use crate::host::identity::DataDirectory;
use crate::options::AgentOptions;

/// The delay before a poll is repeated that the control plane has refused. It is long, because the poll is likely to be
/// refused again.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The network of the node. Its tasks end with the last clone, but links, routes and rules stay.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    node: Node,
    _tasks: Arc<JoinSet<()>>,
}

impl Network {
    /// Sets up the network of the node. Waits for the control plane only if no earlier run of the agent has stored the
    /// cluster's network. `kubelet` is the address of the node's kubelet endpoint.
    pub(crate) async fn open(
        options: &AgentOptions,
        data: &DataDirectory,
        kubelet: SocketAddr,
        session: Session,
        replicas: Replicas,
    ) -> Result<Self, AgentError> {
        let IpAddr::V4(address) = kubelet.ip() else {
            let reason = format!("the network of pods needs an IPv4 address, and this node has {}", kubelet.ip());
            return Err(AgentError::Option { option: "--address", reason });
        };

        let subnet = data.identity()?.and_then(|identity| identity.allocation["pod_cidr"].as_str()?.parse().ok());
        let subnet: Ipv4Net = subnet.ok_or_else(|| AgentError::Content {
            path: data.join("identity.json"),
            reason: "allocation.pod_cidr is not an IPv4 range".to_owned(),
        })?;

        let room = subnet.hosts().count().saturating_sub(1);
        if usize::from(options.pods_max) > room {
            warn!("--max-pods is {}, but the subnet {subnet} has addresses for only {room} Pods", options.pods_max);
        }

        let settings = Settings {
            name: session.node_name().to_owned(),
            address,
            subnet,
            kubelet_port: kubelet.port(),
            bridge_name: options.containers.bridge_name.clone(),
            dns_port: options.containers.dns_port,
            egress_limit_mbit: options.containers.egress_limit_mbit,
            force_vxlan: options.containers.force_vxlan,
            wireguard_port: options.containers.wireguard_port,
            mtu: options.containers.mtu.map(u32::from),
            resolv_conf: options.containers.resolv_conf.clone(),
        };

        let directory = data.join("network");
        let mut stored = Stored::open(directory.clone(), session.node_id()).map_err(AgentError::file(directory))?;
        let mut poll = NetworkPoll { session, address, etag: None };
        if stored.is_empty() {
            let first = poll.next().await;
            stored.update(first.ok_or_else(|| AgentError::NodeRemoved { name: settings.name.clone() })?);
        }

        let opened = Node::open(settings, stored, &addresses(&replicas)).await;
        let (node, listener) = opened.map_err(|Missing { what, cure, .. }| AgentError::Host { problem: what, cure })?;

        let mut tasks = JoinSet::new();
        let gateway = Gateway { listener, replicas: replicas.clone(), name: "agent".to_owned(), idle_timeout: None };
        tasks.spawn(gateway.serve());

        let updated = node.clone();
        tasks.spawn(async move {
            while let Some(update) = poll.next().await {
                updated.set_replicas(addresses(&replicas));
                updated.update(update);
            }
        });

        Ok(Self { node, _tasks: Arc::new(tasks) })
    }

    pub(crate) fn subnet(&self) -> Ipv4Net {
        self.node.layout.node.subnet
    }

    /// The MTU of the network interfaces of pods.
    pub(crate) fn mtu(&self) -> u32 {
        self.node.mtu
    }

    pub(crate) fn dns_address(&self) -> Ipv4Addr {
        *self.node.layout.dns_address().ip()
    }

    pub(crate) fn resolv_conf(&self) -> Option<&Path> {
        self.node.layout.node.resolv_conf.as_deref()
    }

    /// Where pods reach the API.
    pub(crate) fn api_address(&self) -> SocketAddr {
        self.node.layout.api_address().into()
    }

    pub(crate) fn cluster(&self) -> watch::Receiver<Arc<ClusterNetwork>> {
        self.node.cluster.clone()
    }

    /// Describes why pods cannot be reached, and how to fix that.
    pub(crate) fn problem(&self) -> Option<String> {
        self.node.problem.borrow().clone()
    }

    pub(crate) fn peering(&self) -> Peering {
        self.node.peering()
    }

    /// Returns once the network policies and the host ports of a pod are in force. After an error, none of its
    /// containers may start.
    pub(crate) async fn add_pod(&self, uid: &str, address: Ipv4Addr, host_ports: &[HostPort]) -> Result<(), String> {
        self.node.add_pod(uid, address, host_ports).await
    }

    pub(crate) async fn remove_pod(&self, uid: &str) {
        let uid = uid.to_owned();
        self.node.retain_pods(move |other| other != uid).await;
    }

    pub(crate) async fn retain_pods(&self, uids: BTreeSet<String>) {
        self.node.retain_pods(move |uid| uids.contains(uid)).await;
    }
}

/// Returns the addresses of those replicas that are known by an IPv4 address.
fn addresses(replicas: &Replicas) -> Vec<SocketAddrV4> {
    let parse = |url: &String| {
        let url = Url::parse(url).ok()?;
        Some(SocketAddrV4::new(url.host_str()?.parse().ok()?, url.port_or_known_default()?))
    };
    replicas.urls().iter().filter_map(parse).collect()
}

/// The long poll for the cluster's network.
struct NetworkPoll {
    session: Session,
    address: Ipv4Addr,
    etag: Option<String>,
}

impl NetworkPoll {
    /// Adds this node to the DNS names in the cluster's network. Pods can resolve the names of all nodes, but the
    /// control plane sends only the names of the other nodes.
    fn add_own_name(&self, mut network: ClusterNetwork) -> ClusterNetwork {
        if !network.is_delta {
            let hosts = &mut network.dns.get_or_insert_default().hosts;
            hosts.entry(self.session.node_name().to_lowercase()).or_insert_with(|| [self.address].into());
        }
        network
    }

    /// Waits for the next change of the cluster's network. The first call returns all of it. `None` if the node was
    /// removed.
    async fn next(&mut self) -> Option<ClusterNetwork> {
        let mut backoff = RetryBackoff::default();
        let mut last_refusal = None;

        loop {
            match self.session.network(self.etag.as_deref()).await {
                Ok(response) => {
                    backoff.reset();
                    self.etag = response.etag.or_else(|| self.etag.take());
                    if response.status != 304 {
                        return Some(self.add_own_name(response.body));
                    }
                }
                Err(SessionError::Removed) => return None,
                Err(SessionError::Refused { status, message }) => {
                    match status {
                        _ if last_refusal == Some(status) => {}
                        404 => warn!(
                            "a replica is too old for --runtime cri, and does not send the network of the cluster: \
                             upgrade all replicas first; retrying"
                        ),
                        _ => warn!(status, %message, "the control plane refused to send the network: retrying"),
                    }

                    last_refusal = Some(status);
                    sleep(REFUSED_RETRY_INTERVAL).await;
                }
                Err(SessionError::Unavailable(reason)) => {
                    debug!(%reason, "cannot get the network of the cluster yet: retrying");
                    backoff.wait().await;
                }
            }
        }
    }
}

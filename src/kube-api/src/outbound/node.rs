//! [`KubeletEndpoint`]: connects to the kubelet-compatible endpoint of a node, over mutual TLS.
//!
//! A node runs a kubelet or an *agent*, this project's alternative to the kubelet. The node's certificate is accepted
//! in two cases: the Node object has the certificate's hash, as the Nodes of agents do, or the cluster has issued the
//! certificate to the kubelet of that node.
//!
//! The connection goes through the node's [tunnel](super::tunnels) if its agent opens one. Any other node is dialled, and
//! so is a node whose tunnel is slow to answer.
//!
//! Tenants can write the Nodes of their clusters, and so register any address as a node. There are three defences:
//! - The control plane never connects to special addresses, such as link-local ones and clouds' metadata services. It
//!   connects to a tenant's node at a loopback address only if the replica advertises a loopback address itself.
//! - It connects only into the networks of `--node-allow`. Without that flag, a new control plane on several hosts
//!   connects to no node of a tenant. One that an earlier release of quiltd has created is not restricted without the
//!   flag: see [`restriction_key`].
//! - A request names the uid of a Pod, so an agent of another cluster finds no such Pod. Kubelets look only at the
//!   Pod's name, but refuse the [`client_certificate`] of another cluster.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use http::request::Builder;
use http::{Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use quilt_api_types::tunnel;
use quilt_proto::ClusterId;
use quilt_raft::View;
use quilt_values::status::{Reason, Status};
use quilt_values::well_known::{AGENT, KUBELET_CERT_SHA256};
use quilt_values::{condition, field};
use rustls::AlertDescription;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::connect::Transport;
use super::tunnels::NodeId;
use super::{client_certificate, connect, may_connect};
use crate::access::authn::certificate_authority::certificates;
use crate::access::identity::NODE_USER;
use crate::access::leaf::AcceptedLeaf;
use crate::http::problem::Problem;
use crate::outbound::Outbound;
use crate::store::directory::restriction_key;

/// The time limit for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long only the tunnel of a node is tried, before the node is dialled as well.
const TUNNEL_HEAD_START: Duration = Duration::from_secs(1);
/// How long a node may take to start its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The advice on how a kubelet gets a certificate that the control plane accepts.
const CERTIFICATE_HINT: &str = "a kubelet needs a serving certificate of its cluster: set `serverTLSBootstrap: true` in its \
    configuration, and see with `kubectl get csr` whether its request is approved";

/// What a Node says about its tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
enum TunnelState {
    /// The node runs a kubelet, or an agent without tunnels.
    Absent,
    Expected,
    /// The agent cannot open its tunnel, for this reason.
    Broken(String),
}

impl TunnelState {
    fn read(node: &Value) -> Self {
        if field::text(node, &["metadata", "annotations", tunnel::ANNOTATION]).is_none() {
            return Self::Absent;
        }

        match condition::get(node, tunnel::CONDITION) {
            Some(broken) => Self::Broken(field::text_or_empty(broken, &["message"]).to_owned()),
            None => Self::Expected,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct KubeletEndpoint {
    cluster: ClusterId,
    node: String,
    uid: String,
    tunnel: TunnelState,
    host: String,
    port: u16,
    certificate: Arc<AcceptedLeaf>,
    /// Whether the node runs Kubernetes' kubelet instead of an agent.
    is_kubelet: bool,
    /// Whether a tenant can have written the address. Errors then do not reveal what is at that address.
    is_tenant_node: bool,
    /// Whether connections to this node are refused unless the operator has set `--node-allow`.
    needs_networks: bool,
}

/// Returns a 503 without `Retry-After`. With that header, `kubectl` would repeat the request ten times before it shows
/// the error, and a node does not become reachable within seconds.
pub(crate) fn unreachable(message: String) -> Problem {
    Status::new(Reason::ServiceUnavailable, message).into()
}

impl KubeletEndpoint {
    /// Reads the endpoint that a Node object of `cluster` announces.
    pub(crate) fn for_node(view: &View, cluster: &ClusterId, node: &Value) -> Result<Self, Problem> {
        let name = field::text_or_empty(node, &["metadata", "name"]);
        let missing = |what: &str| unreachable(format!("node {name:?} announces no {what} of its kubelet"));
        let address = |kind: &str| {
            field::items(node, &["status", "addresses"])
                .iter()
                .find(|address| field::text_or_empty(address, &["type"]) == kind)
                .and_then(|address| field::text(address, &["address"]))
        };
        let host = ["InternalIP", "ExternalIP", "Hostname"].into_iter().find_map(address);
        let port =
            field::int(node, &["status", "daemonEndpoints", "kubeletEndpoint", "Port"]).filter(|port| *port != 0);

        let digest = field::text(node, &["metadata", "annotations", KUBELET_CERT_SHA256]);
        let parse = |text: &str| hex::decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        let certificate = AcceptedLeaf::Node {
            sha256: digest.map(|text| parse(text).ok_or_else(|| missing("valid certificate"))).transpose()?,
            user: format!("{NODE_USER}{name}"),
            authorities: certificates(view, cluster.as_str())?,
        };

        let is_tenant_node = *cluster != ClusterId::built_in();
        let restriction = if is_tenant_node { restriction_key() } else { None };
        let restriction = restriction.map(|key| view.get(&key)).transpose()?;

        Ok(Self {
            cluster: cluster.clone(),
            node: name.to_owned(),
            uid: field::text_or_empty(node, &["metadata", "uid"]).to_owned(),
            tunnel: TunnelState::read(node),
            host: host.ok_or_else(|| missing("address"))?.to_owned(),
            port: port
                .and_then(|port| u16::try_from(port).ok())
                .filter(|port| *port > 0)
                .ok_or_else(|| missing("port"))?,
            certificate: Arc::new(certificate),
            is_kubelet: field::text(node, &["metadata", "labels", AGENT]) != Some("true"),
            is_tenant_node,
            needs_networks: restriction.flatten().is_some(),
        })
    }

    pub(crate) const fn is_kubelet(&self) -> bool {
        self.is_kubelet
    }

    pub(super) fn expects_tunnel(&self) -> bool {
        self.tunnel == TunnelState::Expected
    }

    pub(super) fn name(&self) -> &str {
        &self.node
    }

    pub(super) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) const fn port(&self) -> u16 {
        self.port
    }

    /// Whether the Node names the digest of its certificate, which then need not come from its cluster's authority.
    pub(crate) fn is_pinned(&self) -> bool {
        matches!(*self.certificate, AcceptedLeaf::Node { sha256: Some(_), .. })
    }

    /// Returns the error for the client when the node has answered with an error that the client has not caused.
    pub(crate) fn refusal(&self, status: StatusCode, text: &str) -> Problem {
        unreachable(self.explain(status, text))
    }

    pub(super) fn explain(&self, status: StatusCode, text: &str) -> String {
        let hint = match status {
            StatusCode::UNAUTHORIZED if self.is_kubelet => {
                "; set `authentication.x509.clientCAFile` in the configuration of the kubelet to the CA of the API"
            }
            _ => "",
        };
        format!("node {:?} answered {status}: {}{hint}", self.node, text.trim())
    }

    /// Sends a request. The body of the response streams, and after a 101 the response has the upgraded connection.
    pub(crate) async fn exchange(
        &self,
        outbound: &Outbound,
        request: Builder,
        body: Bytes,
    ) -> Result<Response<Incoming>, String> {
        let stream = Box::pin(self.connect(outbound)).await.map_err(|why| self.describe_failure(&why))?;
        self.send_on(stream, request, body).await
    }

    /// Sends a request without a body, only through the tunnel. Unlike an address, a tunnel proves that the node belongs
    /// to the cluster.
    pub(super) async fn exchange_in_tunnel(
        &self,
        outbound: &Outbound,
        request: Builder,
    ) -> Result<Response<Incoming>, String> {
        let stream = Box::pin(self.enter_tunnel(outbound)).await.map_err(|why| self.describe_failure(&why))?;
        self.send_on(stream, request, Bytes::new()).await
    }

    fn describe_failure(&self, why: &str) -> String {
        format!("the request to node {:?} failed: {why}", self.node)
    }

    async fn send_on(
        &self,
        stream: Box<dyn Transport>,
        request: Builder,
        body: Bytes,
    ) -> Result<Response<Incoming>, String> {
        let request = request
            .header(http::header::HOST, format!("{}:{}", self.host, self.port))
            .body(Full::new(body))
            .map_err(|error| self.describe_failure(&error.to_string()))?;

        let sent = timeout(RESPONSE_TIMEOUT, connect::send_first(stream, request)).await;
        let sent = sent.map_err(|_| self.describe_failure("it did not respond in time"))?;
        let (response, _sender) = sent.map_err(|why| self.describe_failure(&why))?;
        Ok(response)
    }

    fn id(&self) -> NodeId {
        NodeId { cluster: self.cluster.as_str().to_owned(), uid: self.uid.clone() }
    }

    /// Connects through the tunnel or to the node's address, whichever works first.
    async fn connect(&self, outbound: &Outbound) -> Result<Box<dyn Transport>, String> {
        let head_start = match self.tunnel {
            TunnelState::Expected | TunnelState::Broken(_) if !self.may_dial(outbound) => {
                return self.enter_tunnel(outbound).await;
            }
            // A new agent opens its tunnel before the Node says so.
            _ if outbound.tunnels.ends_here(&self.id()) => TUNNEL_HEAD_START,
            TunnelState::Absent => return self.dial(outbound).await,
            TunnelState::Expected => TUNNEL_HEAD_START,
            TunnelState::Broken(_) => Duration::ZERO,
        };

        let tunnel = pin!(self.enter_tunnel(outbound));
        let dial = pin!(async {
            sleep(head_start).await;
            self.dial(outbound).await
        });
        let (in_tunnel, dialled) = match select(tunnel, dial).await {
            Either::Left((Ok(stream), _)) | Either::Right((Ok(stream), _)) => return Ok(stream),
            Either::Left((in_tunnel, dial)) => (in_tunnel, dial.await),
            Either::Right((dialled, tunnel)) => (tunnel.await, dialled),
        };

        in_tunnel.or_else(|first| dialled.map_err(|second| format!("{first}. It cannot be dialled either: {second}")))
    }

    async fn enter_tunnel(&self, outbound: &Outbound) -> Result<Box<dyn Transport>, String> {
        let connecting = async {
            let opened = outbound.tunnels.open_stream(&outbound.store.replica, &self.id()).await;
            self.secure(outbound, opened.map_err(|why| why.to_string())?).await
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        let connected = connected.unwrap_or_else(|_| Err("its agent does not answer in a tunnel".into()));

        connected.map_err(|why| match &self.tunnel {
            TunnelState::Broken(problem) => problem.clone(),
            TunnelState::Absent | TunnelState::Expected => why,
        })
    }

    const fn may_dial(&self, outbound: &Outbound) -> bool {
        !self.needs_networks || !outbound.reach.node_allow.is_empty() || outbound.reach.is_on_one_host
    }

    /// Connects to the address that the Node announces, if that is allowed.
    async fn dial(&self, outbound: &Outbound) -> Result<Box<dyn Transport>, String> {
        if !self.may_dial(outbound) {
            return Err("the control plane connects to nodes of this cluster only in networks that its operator has \
                allowed: start every replica with --node-allow CIDR"
                .into());
        }

        let connecting = async { self.secure(outbound, self.open_socket(outbound).await?).await };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        connected.unwrap_or_else(|_| Err("connecting timed out".into())).map_err(|why| {
            if !self.is_tenant_node {
                return why;
            }
            tracing::info!(node = %self.node, host = %self.host, port = self.port, %why, "cannot connect to a node");
            let why = "no connection to the address and with the certificate that the Node announces";
            if self.is_kubelet { format!("{why}; {CERTIFICATE_HINT}") } else { why.to_owned() }
        })
    }

    async fn resolve_host(&self, outbound: &Outbound) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = self.host.parse() {
            return Ok(vec![SocketAddr::new(address, self.port)]);
        }

        let holder = outbound.store.replica.find_holder(self.cluster.as_str());
        let claim = outbound.pools.name_lookups.take(&holder, 1).await;
        let name = (self.host.clone(), self.port);
        let lookup = tokio::task::spawn_blocking(move || {
            // A DNS lookup cannot be cancelled and keeps its thread after the caller's timeout. So it counts against
            // the limit of lookups until it ends.
            let _claim = claim;
            name.to_socket_addrs().map(Vec::from_iter)
        });
        lookup.await?
    }

    async fn open_socket(&self, outbound: &Outbound) -> Result<TcpStream, String> {
        let mut allowed = self.resolve_host(outbound).await.map_err(|error| error.to_string())?;
        let may_be_local = !self.is_tenant_node || outbound.reach.is_on_one_host;
        allowed.retain(|address| may_connect(address.ip(), may_be_local));
        if allowed.is_empty() {
            return Err(format!("{} is not an address of a host", self.host));
        }

        allowed.retain(|address| outbound.reach.node_allow.is_empty() || outbound.reach.lists(address.ip()));
        if allowed.is_empty() {
            return Err(format!("{} is in no network of --node-allow", self.host));
        }

        let stream = TcpStream::connect(allowed.as_slice()).await.map_err(|error| error.to_string())?;
        // Nagle's algorithm would delay the keys that are typed into a terminal.
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        Ok(stream)
    }

    /// Starts TLS with the node. In a tunnel too, so that neither a proxy nor a relaying replica reads the stream.
    async fn secure(&self, outbound: &Outbound, stream: impl Transport) -> Result<Box<dyn Transport>, String> {
        let credential =
            client_certificate::issue(outbound, self.cluster.as_str()).map_err(|error| error.to_string())?;
        let config = quilt_tls::tls_client_with(Arc::<AcceptedLeaf>::clone(&self.certificate))
            .map_err(|error| error.to_string())?
            .with_client_cert_resolver(credential);

        let name = ServerName::try_from(self.host.clone()).map_err(|error| error.to_string())?;
        let secured = TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(|error| {
            if self.is_kubelet && is_about_certificate(&error) {
                return format!("{error}; {CERTIFICATE_HINT}");
            }
            error.to_string()
        })?;
        Ok(Box::new(secured))
    }
}

/// Whether a handshake has failed because of the server's certificate. A kubelet that still waits for its certificate
/// sends the alert for an internal error.
fn is_about_certificate(error: &io::Error) -> bool {
    use rustls::Error::{AlertReceived, General, InvalidCertificate};
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(InvalidCertificate(_) | General(_) | AlertReceived(AlertDescription::InternalError)))
}

impl KubeletEndpoint {
    /// Sends a request without a body. The body of the response streams, and after a 101 the response has the upgraded
    /// connection.
    pub(crate) async fn send(&self, outbound: &Outbound, request: Builder) -> Result<Response<Incoming>, Problem> {
        self.exchange(outbound, request, Bytes::new()).await.map_err(unreachable)
    }
}

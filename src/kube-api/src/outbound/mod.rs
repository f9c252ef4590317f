//! Sends requests from a replica to servers that run in a cluster: webhooks, aggregated APIs, and the targets of
//! `proxy`.
//!
//! ```text
//! Place ─► routes ─► Route::Agent ──► the agent of the Pod's node ─► the Pod
//!                    Route::Node ───► the agent of one of the cluster's nodes ─► an address in its network
//!                    Route::Address ─► an address in a network that the operator has allowed
//!                    Route::Host ───► a host of --webhook-allow
//! ```
//!
//! A `Place` is a server as a user names it: a Service, a Pod or the host of a URL. The module `routes` finds the ways
//! to it. An *agent* is this project's alternative to the kubelet.
//!
//! A replica connects directly to a tenant's Pod or host only if the operator has allowed its address. That the tenant
//! names the address is never enough. Connections to nodes, and so to agents, have rules of their own in the module
//! `node`. They go through `tunnels` where the agent has opened one.

pub mod aggregation;
pub(crate) mod allow;
mod client_certificate;
mod connect;
mod exits;
mod idle;
mod node;
pub(crate) mod pools;
mod routes;
mod tunnels;
pub mod webhook;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use ipnet::IpNet;
use quilt_raft::Consistency;
use rustls::client::ResolvesClientCert;
use tokio::runtime::Handle;

use crate::outbound::aggregation::FrontProxy;
use crate::outbound::webhook::Webhooks;
use crate::store::Store;

pub use self::allow::WebhookAllow;
pub(crate) use self::connect::Tls;
use self::idle::IdleConnections;
pub(crate) use self::node::{KubeletEndpoint, unreachable};
use self::pools::OutboundPools;
use self::routes::Route;
pub(crate) use self::routes::{Place, ServicePort};
pub use self::tunnels::TunnelOwner;
use self::tunnels::Tunnels;

/// The addresses of clouds' metadata services that are not link-local. They serve the credentials of the machine.
const METADATA: [Ipv4Addr; 3] =
    [Ipv4Addr::new(100, 100, 100, 200), Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(192, 0, 0, 192)];
/// The same in IPv6: those of EC2, of EKS' Pod Identity, and of Google Cloud.
const METADATA_V6: [Ipv6Addr; 3] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
];

/// The state that the outgoing requests of one replica share.
pub(crate) struct Outbound {
    store: Arc<Store>,
    reach: Reach,
    front_proxy: FrontProxy,
    webhooks: Webhooks,
    pub(crate) pools: OutboundPools,
    pub(crate) tunnels: Arc<Tunnels>,
    /// The runtime of the API, which serves all connections. Clients reuse the connections that controllers have opened,
    /// and must not wait for a reconcile.
    runtime: Option<Handle>,
}

impl Outbound {
    pub(crate) fn new(store: Arc<Store>, reach: Reach) -> Self {
        let pools = OutboundPools::open(store.replica.pools());
        let tunnels = Tunnels::serve(&store.replica);
        let runtime = Handle::try_current().ok();
        Self {
            store,
            reach,
            front_proxy: FrontProxy::default(),
            webhooks: Webhooks::default(),
            pools,
            tunnels,
            runtime,
        }
    }
}

/// The networks and hosts that a replica may connect to, and its idle connections.
#[derive(Default)]
pub(crate) struct Reach {
    webhook_allow: Vec<WebhookAllow>,
    node_allow: Vec<IpNet>,
    agent_credential: Option<Arc<dyn ResolvesClientCert>>,
    /// Whether this replica advertises a loopback address, so that all tenants and nodes are on the operator's host.
    is_on_one_host: bool,
    idle: Arc<IdleConnections>,
}

impl Reach {
    pub(crate) fn new(
        webhook_allow: Vec<WebhookAllow>,
        node_allow: Vec<IpNet>,
        agent_credential: Option<Arc<dyn ResolvesClientCert>>,
        advertise: Option<SocketAddr>,
    ) -> Self {
        let is_on_one_host = advertise.is_some_and(|own| own.ip().is_loopback());
        Self { webhook_allow, node_allow, agent_credential, is_on_one_host, idle: Arc::default() }
    }

    /// Whether a network of `--node-allow` contains the address.
    fn lists(&self, address: IpAddr) -> bool {
        self.node_allow.iter().any(|network| network.contains(&address.to_canonical()))
    }
}

/// Whether a node or a Pod can have this address. A loopback address counts only if `may_be_local`.
fn may_connect(address: IpAddr, may_be_local: bool) -> bool {
    let address = address.to_canonical();
    let is_special = match address {
        IpAddr::V4(address) => {
            address.is_link_local() || address.is_broadcast() || address.octets()[0] == 0 || METADATA.contains(&address)
        }
        IpAddr::V6(address) => address.is_unicast_link_local() || METADATA_V6.contains(&address),
    };

    !(address.is_unspecified() || address.is_multicast() || is_special) && (may_be_local || !address.is_loopback())
}

/// A server in a cluster to which a request is sent.
pub(crate) struct Destination<'a> {
    pub cluster: &'a str,
    pub place: &'a Place,
    /// How the server is verified. `None` for plain HTTP.
    pub tls: Option<&'a Tls>,
}

/// Whether a request may arrive twice. Only such a request is sent on an idle connection: the server may close that
/// connection just as the request is sent, and the request is then sent again on a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    Repeatable,
    Once,
}

impl Delivery {
    pub(crate) fn for_request(request: &Request<Bytes>) -> Self {
        if request.method().is_safe() { Self::Repeatable } else { Self::Once }
    }
}

impl Destination<'_> {
    /// Sends a request, and follows no redirect. The body of the response streams, and after a 101 the response has the
    /// upgraded connection. The caller limits the time.
    pub(crate) async fn send(
        &self,
        outbound: &Outbound,
        request: Request<Bytes>,
        delivery: Delivery,
    ) -> Result<Response<Incoming>, String> {
        let mut sending = self.find_connection_and_send(outbound, request, delivery).boxed();
        let polling = std::future::poll_fn(|context| {
            let _entered = outbound.runtime.as_ref().map(Handle::enter);
            sending.poll_unpin(context)
        });
        polling.await
    }

    async fn find_connection_and_send(
        &self,
        outbound: &Outbound,
        request: Request<Bytes>,
        delivery: Delivery,
    ) -> Result<Response<Incoming>, String> {
        let view = outbound.store.replica.read(Consistency::Stale, outbound.store.deadline).await;
        let routes = view
            .map_err(|error| error.to_string())
            .and_then(|view| self.place.routes(&outbound.reach, &view, self.cluster))?;

        let idle = &outbound.reach.idle;
        let key = |route: &Route| idle::Key::new(self.cluster, route.to_string(), self.tls);
        let request = request.map(Full::new);

        let unused = match delivery {
            Delivery::Repeatable => routes.iter().find_map(|route| idle.take(key(route))),
            Delivery::Once => None,
        };
        if let Some((key, mut sender)) = unused {
            // If the idle connection fails, the request is sent again on a new one.
            if let Ok(response) = sender.send_request(request.clone()).await {
                idle.keep(key, sender);
                return Ok(response);
            }
        }

        let (route, stream) = Box::pin(connect::open_first(outbound, &routes, self.tls)).await?;
        let (response, sender) = connect::send_first(stream, request).await?;
        idle.keep(key(route), sender);
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_are_nodes() {
        let may = |text: &str, may_be_local| may_connect(text.parse().expect(text), may_be_local);
        for host in ["10.0.0.5", "192.168.1.2", "203.0.113.9", "fd00::1", "2001:db8::1"] {
            assert!(may(host, false), "{host}");
        }

        for local in ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1"] {
            assert!(may(local, true), "{local}");
            assert!(!may(local, false), "{local}");
        }

        for never in [
            "0.0.0.0",
            "::",
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "224.0.0.1",
            "fe80::1",
            "ff02::1",
            "168.63.129.16",
            "fd00:ec2::254",
        ] {
            assert!(!may(never, true), "{never}");
        }
    }
}

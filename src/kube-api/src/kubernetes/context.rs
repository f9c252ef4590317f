//! [`Api`]: the handles and options that all request handlers of a replica share.
//!
//! The *built-in cluster* is the cluster that every control plane has, besides the clusters of its tenants.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::Response;
use http::request::Parts;
use parking_lot::RwLock;
use quilt_objects::admission::review::Reviewer;
use quilt_raft::Replica;
use quilt_shares::{Pool, PoolSpec, Size, Unit};
use rustls::client::ResolvesClientCert;
use rustls::server::danger::ClientCertVerifier;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::access::audit::Audit;
use crate::access::authn::external::ExternalLogins;
use crate::access::authn::logins::{CONSOLE_LOGINS, Logins};
use crate::access::limits::Limits;
use crate::gate::{self, Gate, Parsers, Resources};
use crate::http::problem::Problem;
use crate::http::request_body::{BodyError, BodyLimits, BodyReader};
use crate::http::request_metrics::RequestMetrics;
use crate::kubernetes::documents::Documents;
use crate::kubernetes::forward::PROXIED;
use crate::kubernetes::health::HealthMetrics;
use crate::kubernetes::metrics::MetricSource;
use crate::kubernetes::streaming::STREAMS;
use crate::kubernetes::verbs::watch::{Feeds, WATCH_EVENTS};
use crate::outbound::{Reach, TunnelOwner, WebhookAllow};
use crate::store::Store;
use crate::store::api_only::ApiOnly;
use crate::store::budget::Budgets;
use crate::store::seal::RootKey;
use crate::write::{ServingCa, Writer};

pub(crate) const RESTORES: PoolSpec = PoolSpec {
    name: "restores",
    holds: "restores, undos and exports above 3 MiB",
    unit: Unit::Count,
    size: Size { total: 9, share: 1, common: 1, reserve: 0 },
    beyond: "429",
};

#[derive(Debug)]
pub struct ApiOptions {
    /// The version of quiltd. `/version` appends it to the Kubernetes version.
    pub version: String,
    pub root_key: RootKey,
    /// Set if the control plane serves only the API, like a kube-apiserver without controllers.
    pub api_only: Option<ApiOnly>,
    /// Verifies the client certificates for the built-in cluster that come from a CA other than the control plane's
    /// own.
    pub client_ca: Option<Arc<dyn ClientCertVerifier>>,
    /// The client certificate for the kubelet-compatible endpoints of nodes. Without it requests for logs get a 503.
    pub agent_credential: Option<Arc<dyn ResolvesClientCert>>,
    /// How long a request may wait for a leader.
    pub deadline: Duration,
    /// The CA of the serving certificates. Every namespace has it in the ConfigMap `kube-root-ca.crt`.
    pub serving_ca: ServingCa,
    /// The address of this replica's API, for the Endpoints of the Service `kubernetes`.
    pub advertise: Option<std::net::SocketAddr>,
    pub bodies: BodyLimits,
    pub resources: Resources,
    /// The runtime whose blocking threads do long work, such as parsing. Without it, the threads that serve connections
    /// do that work.
    pub parsers: Option<Handle>,
    /// The addresses at which webhooks may be called, besides the Pods of the built-in cluster.
    pub webhook_allow: Vec<WebhookAllow>,
    /// The networks in which a replica may dial nodes. Tunnels need none.
    ///
    /// If this is empty, a control plane on several hosts reaches only the nodes of the built-in cluster. A control
    /// plane that was created by a release of quiltd without this restriction also reaches the nodes of tenants.
    pub node_allow: Vec<ipnet::IpNet>,
    /// External services that issue or review tokens.
    pub external: Option<Arc<ExternalLogins>>,
    /// Reviews the writes of clients in place of their cluster's webhooks and policies.
    pub reviewer: Option<Arc<dyn Reviewer>>,
    /// The audit log. Without it no request is recorded.
    pub audit: Option<Arc<Audit>>,
}

impl ApiOptions {
    /// Returns options with the documented defaults.
    #[must_use]
    pub fn new(version: &str, root_key: RootKey) -> Self {
        Self {
            version: version.into(),
            root_key,
            api_only: None,
            client_ca: None,
            agent_credential: None,
            deadline: Duration::from_secs(10),
            serving_ca: ServingCa::default(),
            advertise: None,
            bodies: BodyLimits::default(),
            resources: Resources::default(),
            parsers: None,
            webhook_allow: Vec::new(),
            node_allow: Vec::new(),
            external: None,
            reviewer: None,
            audit: None,
        }
    }
}

pub struct Api {
    pub replica: Replica,
    /// Distinguishes this control plane from others, including those that are restored from its backups.
    pub id_and_epoch: String,
    pub options: ApiOptions,
    pub store: Arc<Store>,
    pub writer: Arc<Writer>,
    pub gate: Arc<Gate>,
    pub limits: Arc<Limits>,
    pub budgets: Arc<Budgets>,
    pub(crate) bodies: BodyReader,
    pub(crate) documents: Documents,
    pub(crate) feeds: Feeds,
    pub(crate) logins: Logins,
    pub(crate) requests: Arc<RequestMetrics>,
    pub(super) health: HealthMetrics,
    pub(super) metric_sources: RwLock<Vec<MetricSource>>,
    pub(super) streams: Arc<Pool>,
    pub(super) proxied: Arc<Pool>,
    pub(crate) console_logins: Arc<Pool>,
    pub(crate) restores: Arc<Pool>,
    draining: watch::Sender<bool>,
}

impl Api {
    #[must_use]
    pub fn new(options: ApiOptions, replica: Replica) -> Arc<Self> {
        let pools = replica.pools().clone();
        let bodies = BodyReader::new(options.bodies, &pools);
        let gate = Gate::new(&pools, Arc::clone(&bodies.pool), options.parsers.clone(), options.resources);

        let parsers = Parsers::new(Arc::clone(&gate), replica.clone());
        let mut store = Store::new(replica.clone(), options.root_key.clone(), options.deadline, parsers);
        store.api_only.clone_from(&options.api_only);
        let store = Arc::new(store);

        let reach = Reach::new(
            options.webhook_allow.clone(),
            options.node_allow.clone(),
            options.agent_credential.clone(),
            options.advertise,
        );
        let writer = Writer::new(
            Arc::clone(&store),
            options.serving_ca.clone(),
            options.advertise,
            reach,
            options.reviewer.clone(),
        );

        let status = replica.status();
        Arc::new(Self {
            limits: Arc::new(Limits::new(replica.clone(), Arc::clone(&gate))),
            feeds: Feeds::new(Arc::clone(&gate), pools.open(WATCH_EVENTS)),
            gate,
            id_and_epoch: format!("{} {}", status.cluster, status.epoch),
            budgets: replica.meter(),
            bodies,
            replica,
            options,
            store,
            writer,
            documents: Documents::new(&pools),
            logins: Logins::default(),
            requests: Arc::default(),
            health: HealthMetrics::default(),
            metric_sources: RwLock::default(),
            streams: pools.open(STREAMS),
            proxied: pools.open(PROXIED),
            console_logins: pools.open(CONSOLE_LOGINS),
            restores: pools.open(RESTORES),
            draining: watch::Sender::new(false),
        })
    }

    /// Receives the body of the current request.
    ///
    /// # Errors
    /// See [`BodyError`].
    pub async fn read_body(&self, body: Body, bytes_max: usize) -> Result<Bytes, BodyError> {
        self.bodies.read(body, gate::limit_body(bytes_max), &gate::holder()).await
    }

    /// Answers the request of an authenticated node for a tunnel.
    ///
    /// # Errors
    /// The request does not ask for the protocol of tunnels, or this replica is cut off from the others.
    pub fn accept_tunnel(&self, owner: TunnelOwner, parts: &Parts) -> Result<Response<Body>, Problem> {
        self.writer.outbound.accept_tunnel(owner, parts)
    }

    /// Starts a graceful shutdown: `/readyz` fails, and open watches end. Other requests are still served.
    pub fn drain(&self) {
        self.draining.send_replace(true);
    }

    /// Returns a receiver whose value becomes true when [`Api::drain`] is called.
    #[must_use]
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.subscribe()
    }

    /// Completes when waiting clients should go to another replica: this one shuts down, or has lost contact with the
    /// majority and learns of no more changes.
    pub fn unavailable(&self) -> BoxFuture<'static, ()> {
        let mut draining = self.draining();
        let contact_lost = self.replica.contact_lost();
        Box::pin(async move {
            tokio::select! {
                true = async { draining.wait_for(|draining| *draining).await.is_ok() } => {}
                () = contact_lost => {}
            }
        })
    }
}

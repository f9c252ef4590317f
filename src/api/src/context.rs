//! [`Api`]: the handles and options that all request handlers of a replica share.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use quilt_objects::timestamp::Timestamp;
use quilt_raft::{Feature, Replica};
use rustls::client::ResolvesClientCert;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::admission::turns::Turns;
use crate::audit::Audit;
use crate::authn::LoginCount;
use crate::authn::external::{ExternalLogins, ServiceCalls};
use crate::authn::logins::Logins;
use crate::authn::secret::sha256_hex;
use crate::authz::{NodePods, Roles};
use crate::cluster_kinds::ParsedDefinitions;
use crate::conversion::ConversionCache;
use crate::documents::Documents;
use crate::index::Indexes;
use crate::limits::{Limits, Watches};
use crate::offload::Parsers;
use crate::request_body::{BodyError, BodyLimits, BodyReader};
use crate::subnets::Subnets;
use crate::uids::ByUid;
use crate::webhook::{Calls, WebhookAllow};

/// How long a request waits for a feature: the feature level rises about a second after the first start.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Encrypts the keys that encrypt stored secrets, and signing keys. It is never replicated or logged.
#[derive(Clone)]
pub struct RootKey([u8; 32]);

impl RootKey {
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    #[must_use]
    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for RootKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RootKey(..)")
    }
}

/// The CAs that clients verify replicas with, in PEM format. The first one signs new certificates. They can be replaced
/// while the API is served.
#[derive(Clone, Debug, Default)]
pub struct ServingCa(Arc<RwLock<CaFile>>);

#[derive(Clone, Debug, Default)]
struct CaFile {
    pem: Arc<str>,
    sha256: Arc<str>,
}

impl CaFile {
    fn new(pem: &str) -> Self {
        Self { pem: pem.into(), sha256: sha256_hex(pem.as_bytes()).into() }
    }
}

impl ServingCa {
    #[must_use]
    pub fn get(&self) -> Arc<str> {
        Arc::clone(&self.0.read().pem)
    }

    /// The SHA-256 of the PEM text in hexadecimal. Empty if there is no text.
    #[must_use]
    pub fn sha256(&self) -> Arc<str> {
        Arc::clone(&self.0.read().sha256)
    }

    pub fn replace(&self, pem: &str) {
        *self.0.write() = CaFile::new(pem);
    }
}

impl From<&str> for ServingCa {
    fn from(pem: &str) -> Self {
        Self(Arc::new(RwLock::new(CaFile::new(pem))))
    }
}

#[derive(Debug)]
pub struct ApiOptions {
    /// The version of quiltd. `/version` appends it to the Kubernetes version.
    pub version: String,
    pub root_key: RootKey,
    /// The client certificate for the kubelet-compatible endpoints of nodes. Without it requests for logs get a 503.
    pub agent_credential: Option<Arc<dyn ResolvesClientCert>>,
    /// How long a request may wait for a leader.
    pub deadline: Duration,
    /// Pod CIDR that the built-in cluster is created with.
    pub built_in_pod_cidr: String,
    /// The CA of the serving certificates. Every namespace has it in the ConfigMap `kube-root-ca.crt`.
    pub serving_ca: ServingCa,
    /// The address of this replica's API, for the Endpoints of the Service `kubernetes`.
    pub advertise: Option<std::net::SocketAddr>,
    pub bodies: BodyLimits,
    /// Where large bodies are parsed. Without it the threads that serve connections do that.
    pub parsers: Option<Handle>,
    /// Where webhooks may be, besides the Pods of the built-in cluster.
    pub webhook_allow: Vec<WebhookAllow>,
    /// The networks in which nodes are connected to. If it is empty, a new control plane reaches only the nodes of the
    /// built-in cluster.
    pub node_allow: Vec<ipnet::IpNet>,
    /// Services that issue or review tokens.
    pub external: Option<Arc<ExternalLogins>>,
    /// Records requests. Without it nothing is recorded.
    pub audit: Option<Arc<Audit>>,
}

impl ApiOptions {
    /// Options with the documented defaults.
    #[must_use]
    pub fn new(version: &str, root_key: RootKey) -> Self {
        Self {
            version: version.into(),
            root_key,
            agent_credential: None,
            deadline: Duration::from_secs(10),
            built_in_pod_cidr: "10.244.0.0/16".into(),
            serving_ca: ServingCa::default(),
            advertise: None,
            bodies: BodyLimits::default(),
            parsers: None,
            webhook_allow: Vec::new(),
            node_allow: Vec::new(),
            external: None,
            audit: None,
        }
    }
}

pub struct Api {
    pub replica: Replica,
    pub options: ApiOptions,
    pub(crate) bodies: BodyReader,
    pub(crate) definitions: ParsedDefinitions,
    pub(crate) conversions: ConversionCache,
    pub(crate) webhook_calls: Calls,
    pub(crate) documents: Documents,
    pub(crate) parsers: Parsers,
    pub(crate) limits: Arc<Limits>,
    pub(crate) logins: Logins,
    /// The roles of the clusters with users whom roles limit.
    pub(crate) roles: Indexes<Roles>,
    pub(crate) pods_of_nodes: Indexes<NodePods>,
    pub(crate) subnets: Indexes<Subnets>,
    pub(crate) by_uid: ByUid,
    pub(crate) turns: Turns,
    /// Open connections to Pods, by tenant.
    pub(crate) streams: Arc<Watches>,
    draining: watch::Sender<bool>,
}

impl Api {
    #[must_use]
    pub fn new(options: ApiOptions, replica: Replica) -> Arc<Self> {
        let bodies = BodyReader::new(options.bodies);
        Arc::new(Self {
            limits: Arc::new(Limits::new(replica.clone())),
            logins: Logins::default(),
            replica,
            parsers: Parsers::new(options.parsers.clone()),
            options,
            bodies,
            definitions: ParsedDefinitions::default(),
            conversions: ConversionCache::default(),
            webhook_calls: Calls::default(),
            documents: Documents::default(),
            roles: Indexes::default(),
            pods_of_nodes: Indexes::default(),
            subnets: Indexes::default(),
            by_uid: ByUid::default(),
            turns: Turns::default(),
            streams: Arc::default(),
            draining: watch::Sender::new(false),
        })
    }

    /// Receives the body of an authenticated request.
    ///
    /// # Errors
    /// See [`BodyError`].
    pub async fn read_body(&self, body: Body, bytes_max: usize) -> Result<Bytes, BodyError> {
        self.bodies.read(body, bytes_max).await
    }

    /// Starts a graceful shutdown: `/readyz` fails, and open watches end. Other requests are still served.
    pub fn drain(&self) {
        self.draining.send_replace(true);
    }

    /// Becomes true when [`Api::drain`] is called.
    #[must_use]
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.subscribe()
    }

    /// Completes when waiting clients should go to another replica: this one shuts down, or has lost contact with the
    /// majority and learns of no more changes.
    pub(crate) fn unavailable(&self) -> BoxFuture<'static, ()> {
        let (mut draining, contact_lost) = (self.draining(), self.replica.contact_lost());
        Box::pin(async move {
            tokio::select! {
                true = async { draining.wait_for(|draining| *draining).await.is_ok() } => {}
                () = contact_lost => {}
            }
        })
    }

    /// Whether a feature is active, after waiting for it a moment.
    pub(crate) async fn has_feature(&self, feature: Feature) -> bool {
        self.replica.is_active(feature)
            || tokio::time::timeout(ACTIVATION_TIMEOUT, self.replica.activation(feature)).await.is_ok()
    }

    /// Requests since the start of this replica, by credential and outcome.
    #[must_use]
    pub fn login_counts(&self) -> Vec<LoginCount> {
        self.logins.counts()
    }

    /// Calls of the services that issue or review tokens.
    #[must_use]
    pub fn service_calls(&self) -> Vec<ServiceCalls> {
        self.options.external.as_ref().map(|external| external.calls().to_vec()).unwrap_or_default()
    }

    /// The wall time of this replica as a `metav1.Time`.
    #[must_use]
    pub fn now(&self) -> String {
        Timestamp(self.replica.wall_ms()).rfc3339()
    }
}

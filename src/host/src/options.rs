//! The options with which the command line starts a server: [`Options`] for a replica, and [`ApiOnlyOptions`] for the
//! Kubernetes API alone.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use quilt_kube_api::WebhookAllow;
use quilt_kube_api::api_only::ApiOnly;
use quilt_kube_api::authn::external::ExternalLogins;
use quilt_kube_api::control_plane::PemPair;
use quilt_proto::ReplicaId;
use rustls::server::danger::ClientCertVerifier;

use crate::add_ons::BuiltIn;
use crate::audit;
use crate::identity::first_start::Ranges;
use crate::identity::names::{self, host_of};
use crate::machine::is_foreign;
use crate::tls::sni::SniFiles;
use crate::ui_port::UiPort;

/// The functions that run a control plane until it is stopped. The binary passes these functions from the crate
/// `quilt-server` to the crate `quilt-cli`, so that neither crate depends on the other.
#[derive(Clone, Copy)]
pub struct Servers {
    pub replica: fn(&Options) -> anyhow::Result<()>,
    pub api_only: fn(ApiOnlyOptions) -> anyhow::Result<()>,
}

/// The configuration of a replica, from the command line.
pub struct Options {
    pub id: ReplicaId,
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    pub advertise: Option<SocketAddr>,
    pub http_listen: Option<SocketAddr>,
    pub metrics_listen: Option<SocketAddr>,
    pub ui: Option<UiPort>,
    pub peer: PeerAddress,
    pub members: Vec<(ReplicaId, String)>,
    pub start: Start,
    pub ranges: Ranges,
    /// The built-in add-ons to apply to the *built-in cluster*, which is the cluster `default` of every control plane.
    pub add_ons: Vec<BuiltIn>,
    /// A directory of further manifests to apply to the built-in cluster.
    pub add_on_dir: Option<PathBuf>,
    /// Additional DNS names and IP addresses for the *serving certificate*, which clients of the API see.
    pub names: Vec<String>,
    pub public: PublicAccess,
    pub kv_api: KvApi,
    /// Bytes of the Raft log to retain for replicas that were offline.
    pub log_keep_bytes: u64,
    pub history_window: Duration,
    /// The memory that this process may use. `None` means the limit of its cgroup or host.
    pub memory_limit_bytes: Option<u64>,
    /// The hosts and networks in which a replica may call webhooks.
    pub webhook_allow: Vec<WebhookAllow>,
    /// The networks in which a replica may connect to nodes. If there are none, a new control plane on several hosts
    /// reaches only the nodes of the built-in cluster.
    pub node_allow: Vec<IpNet>,
    /// The external services that issue or review tokens.
    pub external: Option<Arc<ExternalLogins>>,
    /// The settings of the audit log. `None` records no requests.
    pub audit: Option<audit::Options>,
}

impl Options {
    /// The peer address with which this replica has joined, or starts a control plane.
    pub fn peer_address(&self) -> &str {
        self.members.iter().find(|(id, _)| *id == self.id).map_or("", |(_, address)| address)
    }

    /// The names that the flags require in the serving certificate.
    pub fn own_names(&self) -> Vec<String> {
        names::configured(self.listen, self.advertise, self.peer_address(), &self.names)
    }
}

/// How clients reach a replica under a public name.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PublicAccess {
    /// Certificate chain and key, PEM, for clients that ask for one of the certificate's DNS names, or for one of the
    /// names after the colon; repeatable. The files are read again when they change. Pods and nodes keep the control
    /// plane's own CA.
    #[arg(long, value_name = "CERT,KEY[:NAME,...]")]
    pub tls_sni_cert_key: Vec<SniFiles>,
    /// Address or network of reverse proxies whose header X-Forwarded-For names the client; repeatable.
    #[arg(long, value_delimiter = ',', value_parser = parse_proxy, value_name = "CIDR")]
    pub trusted_proxy: Vec<IpNet>,
    /// Name under which a reverse proxy ends TLS with a certificate of another CA; repeatable. Kubeconfigs and tokens for
    /// this name rely on the CAs of their host.
    #[arg(long, value_delimiter = ',', value_parser = names::parse, value_name = "HOST")]
    pub proxy_name: Vec<String>,
}

fn parse_proxy(text: &str) -> Result<IpNet, &'static str> {
    let text = text.trim();
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| "expected an IP address or a network, such as 10.0.0.5 or 10.0.0.0/24")
}

/// What a replica with an empty log does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Bootstraps a new control plane, together with the other members.
    Bootstrap,
    /// Waits for the leader of the control plane it has joined.
    Join,
}

#[derive(Clone, Debug)]
pub struct PeerAddress {
    pub listen: SocketAddr,
    pub advertise: Option<String>,
    /// Whether this replica's address in the Raft membership was guessed by a restore from a backup, rather than chosen
    /// by an operator.
    pub is_provisional: bool,
}

/// Returns an error message with advice if `known`, the address at which peers dial this replica, is an IP address that
/// this host does not have.
pub fn describe_lost_address(id: ReplicaId, known: &str) -> Option<String> {
    let ip = host_of(known).parse().ok().filter(|ip| is_foreign(*ip))?;
    Some(format!(
        "this host no longer has {ip}, at which the others dial this replica: give it that address again, or run quiltd \
         operator raft remove {id}, and let it join again with an empty directory"
    ))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KvApi {
    Off,
    On,
}

impl From<bool> for KvApi {
    fn from(on: bool) -> Self {
        if on { Self::On } else { Self::Off }
    }
}

/// The configuration of a control plane that is only the Kubernetes API.
pub struct ApiOnlyOptions {
    pub listen: SocketAddr,
    /// The endpoint of the Service `kubernetes`.
    pub advertise: Option<SocketAddr>,
    pub serving: PemPair,
    pub client_ca: Option<Arc<dyn ClientCertVerifier>>,
    pub external: Arc<ExternalLogins>,
    pub service_cidr: String,
    pub webhook_allow: Vec<WebhookAllow>,
    pub settings: ApiOnly,
}

//! `quiltd server`: turns the flags into the options of one replica, joins the control plane if the replica is new, and
//! runs it.

mod audit;
pub(crate) mod authentication;
pub(crate) mod ranges;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use ipnet::IpNet;
use quilt_host::add_ons::BuiltIn;
use quilt_host::audit::AuditLog;
use quilt_host::config::Role;
use quilt_host::exit::Failure;
use quilt_host::identity::names;
use quilt_host::identity::owner::{self, Owner};
use quilt_host::join::Joining;
use quilt_host::machine;
use quilt_host::options::{Options, PeerAddress, PublicAccess, Servers, Start};
use quilt_host::tls::sni::SniCertificates;
use quilt_host::ui_port::UiFlags;
use quilt_kube_api::WebhookAllow;
use quilt_proto::ReplicaId;
use quilt_values::size::parse_size;

use crate::client::{API_PORT, parse_listen, tls_address};
use crate::server::audit::AuditFlags;
use crate::server::authentication::LoginFlags;
use crate::server::ranges::RangeFlags;

pub(super) const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), API_PORT);
pub(super) const PEER_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7443);

/// Run a replica of the control plane.
///
/// A single replica creates its certificates and keys at first start, with the admin key in admin.key. To start with
/// several replicas, give each the same --initial-cluster; the flag is ignored once a replica has data. To add a
/// replica to a running control plane, use --join with a replica token.
#[derive(Debug, clap::Args)]
#[command(
    mut_args(|flag| Role::Server.add_variable(flag)),
    after_help = "Examples:\n  quiltd server --data-dir /var/lib/quiltd\n  quiltd server --id 1 --data-dir /var/lib/quiltd --listen 10.0.0.1:6443 --peer-listen 10.0.0.1:7443 \\\n    --initial-cluster 1=10.0.0.1:7443,2=10.0.0.2:7443,3=10.0.0.3:7443\n  quiltd server --join https://10.0.0.1:6443 --token-file replica.token"
)]
pub(crate) struct Server {
    /// Configuration file, whose keys are these flags; /etc/quiltd/config.yaml by default. Files in the directory
    /// config.d beside it override its settings.
    #[arg(id = quilt_host::config::FILE_FLAG, long = "config", value_name = "FILE")]
    _config: Option<PathBuf>,
    /// ID of this replica; by default the one in its data directory, or 1. A replica that has lost its data needs a new
    /// ID.
    #[arg(long, env = "QUILTD_ID", value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    id: Option<u64>,
    /// Directory for the Raft log, the state, certificates and keys.
    #[arg(long, env = "QUILTD_DATA_DIR", default_value = "/var/lib/quiltd", value_name = "DIR")]
    data_dir: PathBuf,
    /// Address to serve the API on, over TLS.
    #[arg(long, env = "QUILTD_LISTEN", default_value_t = LISTEN, value_parser = parse_listen, value_name = "IP:PORT")]
    listen: SocketAddr,
    /// Address at which pods reach this replica's API, through the Service `kubernetes`; detected by default.
    #[arg(long, env = "QUILTD_ADVERTISE", value_name = "IP:PORT", value_parser = reachable)]
    advertise: Option<SocketAddr>,
    /// Address to serve the API on over plain HTTP, for tools that cannot trust a private CA; loopback only.
    #[arg(long, env = "QUILTD_HTTP_LISTEN", value_name = "IP:PORT", value_parser = loopback)]
    http_listen: Option<SocketAddr>,
    /// Address to serve /metrics on over plain HTTP, without credentials.
    #[arg(long, env = "QUILTD_METRICS_LISTEN", value_parser = parse_listen, value_name = "IP:PORT")]
    metrics_listen: Option<SocketAddr>,
    /// Address to listen on for other replicas.
    #[arg(long, env = "QUILTD_PEER_LISTEN", default_value_t = PEER_LISTEN, value_parser = parse_listen, value_name = "IP:PORT")]
    peer_listen: SocketAddr,
    /// The first replicas and their peer addresses, this one included; by default this replica only.
    #[arg(long, env = "QUILTD_INITIAL_CLUSTER", value_delimiter = ',', value_parser = member, value_name = "N=HOST:PORT")]
    initial_cluster: Vec<(ReplicaId, String)>,
    /// Address at which other replicas reach this one; by default --peer-listen, or this host's address if
    /// --peer-listen has 0.0.0.0.
    #[arg(long, env = "QUILTD_PEER_ADVERTISE", value_parser = machine::parse_peer_address, value_name = "HOST:PORT")]
    peer_advertise: Option<String>,
    /// Additional name or IP address for this replica's certificate; repeatable. For all replicas, use quiltd operator
    /// endpoint.
    #[arg(long, visible_alias = "tls-san", env = "QUILTD_NAME", value_delimiter = ',', value_parser = names::parse, value_name = "HOST")]
    name: Vec<String>,
    /// URL of any replica of the control plane to join; ignored once this replica has joined.
    #[arg(long, env = "QUILTD_JOIN", requires = "token_file", conflicts_with_all = ["id", "initial_cluster"], value_parser = tls_address, value_name = "URL")]
    join: Option<String>,
    /// File with the replica token that quiltd token create printed.
    #[arg(long, env = "QUILTD_REPLICA_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Also serve a plain key-value API (gRPC quilt.kv.v1) for operators and benchmarks; requests need the admin key.
    #[arg(long, env = "QUILTD_KV_API")]
    kv_api: bool,
    /// How much of the Raft log to retain for replicas that were offline; a replica that has missed more receives a
    /// snapshot.
    #[arg(long, env = "QUILTD_LOG_KEEP", default_value = "256MiB", value_parser = bytes, value_name = "SIZE")]
    log_keep: u64,
    /// How long earlier versions of objects are kept, from 75s to 24h, while they fit into 1 GiB. The leader's value applies.
    #[arg(long, env = "QUILTD_HISTORY_WINDOW", default_value = "1h", value_parser = super::history::parse_window, value_name = "DURATION")]
    history_window: std::time::Duration,
    /// Memory that this replica may use; the controllers and the scheduler of a cluster that does not fit into this
    /// memory are stopped. By default the limit of the replica's cgroup, or the host's memory.
    #[arg(long, env = "QUILTD_MEMORY_LIMIT", value_parser = bytes, value_name = "SIZE")]
    memory_limit: Option<u64>,
    /// Allowed target of webhooks: a host that their URLs may name, with port 443 by default, or a Pod network of
    /// tenants' clusters that replicas have a route to, such as 10.42.0.0/16; repeatable. Webhooks in Pods that a
    /// quiltd agent runs need no entry.
    #[arg(long, env = "QUILTD_WEBHOOK_ALLOW", value_delimiter = ',', value_name = "HOST[:PORT]")]
    webhook_allow: Vec<WebhookAllow>,
    /// Dial kubelets and the addresses of Services only in this network, such as 10.0.0.0/16; repeatable. Agents need no
    /// entry, because they open a tunnel. Without this flag, a new control plane on several hosts dials only the nodes
    /// of the built-in cluster 'default'.
    #[arg(long, env = "QUILTD_NODE_ALLOW", value_delimiter = ',', value_parser = network, value_name = "CIDR")]
    node_allow: Vec<IpNet>,
    /// Add-on from this program to install in the built-in cluster 'default'; repeatable. An add-on is applied again
    /// when an upgrade changes it.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME")]
    addon: Vec<BuiltIn>,
    /// Directory of manifests for the built-in cluster 'default'. Each file is applied when it is new or changed.
    #[arg(long, value_name = "DIR")]
    addon_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) ranges: RangeFlags,
    #[command(flatten)]
    public: PublicAccess,
    #[command(flatten)]
    ui: UiFlags,
    #[command(flatten)]
    logins: LoginFlags,
    #[command(flatten)]
    audit: AuditFlags,
}

/// Parses a size, which must have a unit.
fn bytes(text: &str) -> Result<u64, String> {
    let has_unit = text.trim_end().ends_with(char::is_alphabetic);
    let size = if has_unit { parse_size(text).map(i64::unsigned_abs) } else { None };
    let expected = || "expected a size greater than zero, such as 64KiB, 256MiB or 1GiB".to_owned();
    size.filter(|size| *size > 0).ok_or_else(expected)
}

pub(super) fn loopback(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr = text.parse().map_err(|_| "expected IP:PORT".to_owned())?;
    if address.ip().is_loopback() {
        Ok(address)
    } else {
        Err("expected a loopback address such as 127.0.0.1:8080: plain HTTP is not served to other hosts".into())
    }
}

pub(super) fn reachable(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr = text.parse().map_err(|_| "expected IP:PORT".to_owned())?;
    if address.ip().is_unspecified() || address.port() == 0 {
        return Err("expected a specific address of this host, such as 10.0.0.1:6443".into());
    }
    Ok(address)
}

/// Parses `N=HOST:PORT`.
pub(crate) fn member(text: &str) -> Result<(ReplicaId, String), String> {
    let expected = || "expected N=HOST:PORT, such as 1=10.0.0.1:7443".to_owned();
    let (id, address) = text.split_once('=').ok_or_else(expected)?;
    let id: u64 = id.trim().parse().map_err(|_| expected())?;
    if id == 0 {
        return Err(expected());
    }
    Ok((ReplicaId(id), machine::parse_peer_address(address).map_err(|_| expected())?))
}

impl Server {
    /// The address at which other replicas reach this one.
    fn peer_address(&self) -> Result<String, Failure> {
        let advertised = self.peer_advertise.clone();
        let found = advertised.or_else(|| Some(machine::reachable_address(self.peer_listen)?.to_string()));
        found.ok_or_else(|| {
            Failure::Usage(
                "cannot detect an address at which other replicas reach this host: set --peer-advertise HOST:PORT"
                    .into(),
            )
        })
    }

    /// Returns the peer address of a replica that is alone. The hostname will do if no address is found, since no other
    /// replica dials it yet.
    fn single_replica_address(&self, first_start: bool) -> String {
        self.peer_address().unwrap_or_else(|_| {
            let address = machine::peer_address(self.peer_listen);
            if first_start {
                tracing::warn!(
                    address,
                    "replicas that join later will dial this address; set --peer-advertise HOST:PORT if it is wrong"
                );
            }
            address
        })
    }

    fn joining(&self, url: String, token_file: PathBuf, token_command: &'static str) -> anyhow::Result<Joining> {
        let address = self.peer_address()?;
        if self.peer_listen.port() == 0 {
            return Err(Failure::Usage("--peer-listen needs a fixed port, not 0, with --join".into()).into());
        }
        let names = machine::names(self.listen, self.advertise, &self.name);
        Ok(Joining { url, token_file, data_dir: self.data_dir.clone(), address, names, token_command })
    }

    /// Returns the replica that owns the data directory, or `None` if none does yet. With `--join`, a new replica joins
    /// first.
    ///
    /// Flags that contradict the owner are refused. `token_command` is the command that errors name for getting a new
    /// token.
    pub(super) fn owner(&self, token_command: &'static str) -> anyhow::Result<Option<Owner>> {
        owner::settle_restore(&self.data_dir)?;

        let joining = self.join.as_ref().zip(self.token_file.as_ref());
        match (Owner::read(&self.data_dir, joining.is_some())?, joining) {
            (None, None) => Ok(None),
            (None, Some((url, token_file))) => {
                let joining = self.joining(url.clone(), token_file.clone(), token_command)?;
                tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(joining.run())?;
                Owner::read(&self.data_dir, false)
            }
            (Some(owner), joining) => {
                owner.check_id(self.id)?;
                if let Some((_, token_file)) = joining {
                    owner.check_token(token_file)?;
                }
                Ok(Some(owner))
            }
        }
    }

    /// Finds what would keep the replica from starting, as far as that can be checked while an earlier process of the
    /// replica still runs.
    pub(super) fn check(self) -> anyhow::Result<()> {
        if let Ok(Some(owner)) = Owner::read(&self.data_dir, self.join.is_some()) {
            owner.check_id(self.id)?;
        }
        self.ranges.read()?;
        self.logins.open()?;
        self.ui.open()?;
        SniCertificates::open(&self.public.tls_sni_cert_key)?;
        self.audit.options(&self.data_dir).map_or(Ok(()), |audit| AuditLog::new(&audit).map(drop))
    }

    pub(crate) fn run(self, directives: &str, servers: Servers) -> anyhow::Result<()> {
        super::start_service(directives)?;
        let ranges = self.ranges.read()?;
        let owner = self.owner("quiltd token create")?;
        if owner.is_none() {
            ranges::warn_of_small_range(ranges);
        }

        let id = ReplicaId(self.id.unwrap_or_else(|| owner.as_ref().map_or(1, |owner| owner.replica.0)));
        let joined = owner.as_ref().and_then(|owner| owner.joined.as_ref());
        let members = match (&owner, joined) {
            _ if !self.initial_cluster.is_empty() => self.initial_cluster.clone(),
            (_, Some(joined)) if !joined.is_provisional => vec![(id, joined.address.clone())],
            (Some(owner), None) if !owner.initial_cluster.is_empty() => owner.initial_cluster.clone(),
            _ => vec![(id, self.single_replica_address(owner.is_none()))],
        };
        if !members.iter().any(|(member, _)| *member == id) {
            return Err(Failure::Usage(format!("--initial-cluster does not include this replica, {id}")).into());
        }

        (servers.replica)(&Options {
            external: self.logins.open()?,
            ui: self.ui.open()?,
            audit: self.audit.options(&self.data_dir),
            id,
            data_dir: self.data_dir,
            listen: self.listen,
            advertise: self.advertise,
            http_listen: self.http_listen,
            metrics_listen: self.metrics_listen,
            peer: PeerAddress {
                listen: self.peer_listen,
                advertise: self.peer_advertise,
                is_provisional: joined.is_some_and(|joined| joined.is_provisional),
            },
            members,
            ranges,
            add_ons: self.addon,
            add_on_dir: self.addon_dir,
            start: if joined.is_some() { Start::Join } else { Start::Bootstrap },
            names: self.name,
            public: self.public,
            kv_api: self.kv_api.into(),
            log_keep_bytes: self.log_keep,
            history_window: self.history_window,
            memory_limit_bytes: self.memory_limit,
            webhook_allow: self.webhook_allow,
            node_allow: self.node_allow,
        })
    }
}

fn network(text: &str) -> Result<IpNet, &'static str> {
    text.trim().parse().map_err(|_| "expected a network, such as 10.0.0.0/16 or fd00::/64, or 10.0.0.5/32 for one host")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_sizes_and_addresses_are_parsed() {
        assert_eq!(member("2=cp-2:7443"), Ok((ReplicaId(2), "cp-2:7443".into())));
        for wrong in ["cp-2:7443", "0=cp:1", "1=cp", "1=:7443", "x=cp:1"] {
            assert!(member(wrong).is_err(), "{wrong}");
        }

        assert_eq!(bytes("64KiB"), Ok(64 << 10));
        assert_eq!(bytes("1.5GiB \n"), Ok(3 << 29));
        assert_eq!(
            ["2 GiB", "2Gi", "2gib", "2GB", "2B"].map(bytes),
            [2 << 30, 2 << 30, 2 << 30, 2_000_000_000, 2].map(Ok)
        );
        assert!(["0B", "64", "KiB", "99999999999GiB"].iter().all(|wrong| bytes(wrong).is_err()));

        assert!(loopback("10.0.0.1:8080").is_err());
        assert!(reachable("0.0.0.0:6443").is_err());
        assert!(reachable("10.0.0.1:6443").is_ok());
    }
}

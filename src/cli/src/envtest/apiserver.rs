//! Runs quiltd under the name `kube-apiserver`, for envtest (the test harness of controller-runtime): translates the
//! flags of kube-apiserver into the options of an API server without controllers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use ipnet::Ipv4Net;
use quilt_host::exit::Failure;
use quilt_host::http::certificates;
use quilt_host::machine;
use quilt_host::options::{ApiOnlyOptions, Servers};
use quilt_host::tls::files;
use quilt_kube_api::WebhookAllow;
use quilt_kube_api::api_only::ApiOnly;
use quilt_kube_api::authn::external::{ExternalFiles, ExternalLogins};
use quilt_kube_api::control_plane::PemPair;
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use super::flags::{Flags, parse_value};
use crate::client::API_PORT;

pub(super) const HELP: &str = "\
quiltd in place of kube-apiserver, for envtest. It keeps objects in memory and runs no controllers.

  --bind-address IP, --secure-port PORT     where to serve (default 0.0.0.0 and 6443)
  --advertise-address IP                    endpoint of the Service kubernetes
  --cert-dir DIR                            has apiserver.crt and apiserver.key, or gets self-signed ones
  --tls-cert-file, --tls-private-key-file   the serving certificate, in place of --cert-dir
  --client-ca-file FILE                     authorities of client certificates
  --token-auth-file FILE                    lines of token,user,uid,\"group,group\"
  --authentication-config FILE              OpenID Connect issuers
  --authentication-token-webhook-config-file FILE
  --service-cluster-ip-range CIDR           (default 10.0.0.0/24)
  --allow-privileged                        accept privileged containers
  --disable-admission-plugins NAMES         DefaultTolerationSeconds, PodSecurity, Priority, ServiceAccount
  --webhook-allow HOST[:PORT]               where webhooks may be, besides loopback

Other flags are accepted with a warning.";

/// The default of `--authentication-token-webhook-cache-ttl`.
const WEBHOOK_CACHE_TTL: Duration = Duration::from_secs(120);

pub(super) fn serve(mut flags: Flags, servers: Servers) -> anyhow::Result<()> {
    let ip = flags.take_parsed("bind-address")?.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let listen = SocketAddr::new(ip, flags.take_parsed("secure-port")?.unwrap_or(API_PORT));
    // Do not advertise a loopback address, because the Endpoints of the Service `kubernetes` cannot have one.
    let bound = machine::specified(ip).filter(|ip| !ip.is_loopback());
    let advertise: Option<IpAddr> = flags.take_parsed("advertise-address")?.or(bound).or_else(machine::outgoing);

    let mut webhook_allow = vec![WebhookAllow::LOOPBACK];
    for allowed in flags.take_list("webhook-allow") {
        webhook_allow.push(parse_value("webhook-allow", &allowed)?);
    }

    let options = ApiOnlyOptions {
        listen,
        advertise: advertise.map(|ip| SocketAddr::new(ip, listen.port())),
        serving: read_serving_pair(&mut flags, ip)?,
        client_ca: flags.take("client-ca-file").map(|file| read_client_ca(Path::new(&file))).transpose()?,
        external: open_logins(&mut flags)?,
        service_cidr: choose_service_range(&flags.take_list("service-cluster-ip-range"))?,
        webhook_allow,
        settings: read_admission(&mut flags)?,
    };

    let modes = flags.take_list("authorization-mode");
    if modes.is_empty() || modes.iter().any(|mode| mode != "RBAC" && mode != "Node") {
        tracing::warn!("requests are always authorized as with --authorization-mode=Node,RBAC");
    }
    flags.warn_of_rest();
    (servers.api_only)(options)
}

fn read_serving_pair(flags: &mut Flags, ip: IpAddr) -> anyhow::Result<PemPair> {
    let dir = PathBuf::from(flags.take("cert-dir").unwrap_or_else(|| "/var/run/kubernetes".into()));
    let paths = match (flags.take("tls-cert-file"), flags.take("tls-private-key-file")) {
        (Some(certificate), Some(key)) => (PathBuf::from(certificate), PathBuf::from(key)),
        (None, None) => {
            let paths = (dir.join("apiserver.crt"), dir.join("apiserver.key"));
            if !paths.0.exists() && !paths.1.exists() {
                let key = quilt_tls::generate_key()?;
                let params = rcgen::CertificateParams::new(["localhost".into(), "127.0.0.1".into(), ip.to_string()])?;
                let pair = PemPair { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() };
                std::fs::create_dir_all(&dir).with_context(|| format!("cannot create '{}'", dir.display()))?;
                files::write_pair(&paths, &pair)?;
            }
            paths
        }
        _ => return Err(Failure::Usage("--tls-cert-file and --tls-private-key-file need each other".into()).into()),
    };

    // The key's permissions are not checked, because envtest lets the group read it.
    Ok(PemPair { certificate: files::read(&paths.0)?, key: files::read(&paths.1)? })
}

fn read_client_ca(file: &Path) -> anyhow::Result<Arc<dyn ClientCertVerifier>> {
    let invalid = || format!("invalid --client-ca-file '{}'", file.display());
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&files::read(file)?).with_context(invalid)? {
        roots.add(certificate).with_context(invalid)?;
    }

    let provider = Arc::new(quilt_tls::crypto_provider());
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build().with_context(invalid)
}

fn open_logins(flags: &mut Flags) -> anyhow::Result<Arc<ExternalLogins>> {
    let mut logins = ExternalFiles {
        authentication: flags.take("authentication-config").map(PathBuf::from),
        webhook: flags.take("authentication-token-webhook-config-file").map(PathBuf::from),
        webhook_cache_ttl: WEBHOOK_CACHE_TTL,
        ..ExternalFiles::default()
    };
    if let Some(file) = flags.take("token-auth-file") {
        let invalid = |why: String| Failure::Usage(format!("invalid --token-auth-file '{file}': {why}"));
        logins.tokens = files::read(Path::new(&file))?.parse().map_err(invalid)?;
    }
    Ok(ExternalLogins::open(logins)?)
}

/// Returns the first IPv4 range among `ranges`, without host bits.
fn choose_service_range(ranges: &[String]) -> Result<String, Failure> {
    let Some(first) = ranges.first() else { return Ok("10.0.0.0/24".into()) };
    let chosen = ranges.iter().find(|range| !range.contains(':')).unwrap_or(first);
    let range = chosen.parse::<Ipv4Net>().ok().filter(|range| (8..=30).contains(&range.prefix_len()));
    let range = range.ok_or_else(|| {
        Failure::Usage(format!(
            "invalid value '{chosen}' for --service-cluster-ip-range: expected an IPv4 network with a prefix of 8 to 30"
        ))
    })?;

    if ranges.len() > 1 {
        tracing::warn!("--service-cluster-ip-range has no effect beyond {range}: Services have one IPv4 address");
    }
    Ok(range.trunc().to_string())
}

fn read_admission(flags: &mut Flags) -> Result<ApiOnly, Failure> {
    let is_optional = |plugin: &String| ApiOnly::PLUGINS.contains(&plugin.as_str());
    let (disabled_plugins, others): (Vec<_>, Vec<_>) =
        flags.take_list("disable-admission-plugins").into_iter().partition(is_optional);
    for plugin in others {
        tracing::warn!("--disable-admission-plugins={plugin} has no effect");
    }

    for plugin in flags.take_list("enable-admission-plugins") {
        if !is_optional(&plugin) || disabled_plugins.contains(&plugin) {
            tracing::warn!("--enable-admission-plugins={plugin} has no effect");
        }
    }

    Ok(ApiOnly { disabled_plugins, allow_privileged: flags.take_parsed("allow-privileged")?.unwrap_or(false) })
}

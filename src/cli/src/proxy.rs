//! `quiltd proxy`: a local TCP proxy that passes each connection on to a replica of the control plane that is ready.
//! The node agent has the same proxy built in, and calls it its *gateway*.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use quilt_agent::gateway::Gateway;
use quilt_agent::replicas::{PROBE_TIMEOUT, Refresh, Replicas, http_client};
use quilt_agent::roots;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::tls::files;
use quilt_host::{log, machine, output, signals};
use tokio::net::TcpListener;

use crate::client::{block_on, duration, require_ca, tls_address};
use crate::discovery::{DiscoveryOptions, control_plane_name};

/// How often the file in --ca is read again.
const CA_INTERVAL: Duration = Duration::from_secs(10);

/// Forward connections from a local address to a replica that is ready, for clients that know only one address.
///
/// The proxy is for kubelets, kube-proxy, kubectl and other clients of the Kubernetes API. It passes TLS through and
/// holds no credential. It learns the other replicas from those in --address, and closes the connections to a replica
/// that hangs or is not ready, so that clients connect again.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd proxy --address https://cp-1:6443 --ca ca.crt\n  quiltd proxy --address cp-1,cp-2,cp-3 --ca ca.crt --listen 127.0.0.1:0"
)]
pub(crate) struct Proxy {
    /// URL of a replica; several are separated by commas, or the flag is repeated.
    #[arg(
        long,
        env = "QUILTD_ADDRESS",
        value_delimiter = ',',
        value_parser = tls_address,
        default_value = "https://127.0.0.1:6443",
        value_name = "URL"
    )]
    address: Vec<String>,
    /// CA certificate of the control plane, PEM; a changed file takes effect without a restart. A DNS name in --address
    /// with a public certificate needs none.
    #[arg(long, env = "QUILTD_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Address for clients; port 0 picks a free one.
    #[arg(long, env = "QUILTD_PROXY_LISTEN", default_value = "127.0.0.1:7445", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// Stop after this time without a connection, such as 10m; never by default.
    #[arg(long, value_parser = duration, value_name = "TIME")]
    idle_timeout: Option<Duration>,
    #[command(flatten)]
    discovery: DiscoveryOptions,
}

impl Proxy {
    pub(crate) fn run(self, directives: &str) -> anyhow::Result<()> {
        signals::handle_sighup()?;
        log::start(directives)?;
        if let Some(own) = self.address.iter().find(|address| is_address_of(address, self.listen)) {
            return Err(Failure::Usage(format!("--address {own} is the proxy itself")))
                .hint("give the URL of a replica");
        }

        require_ca(self.ca.as_deref(), &self.address)?;
        let ca_pem = self.ca.as_deref().map(files::read).transpose().context("--ca")?;
        let ca_pem = ca_pem.unwrap_or_else(|| roots::SYSTEM_LINE.to_owned());
        let client = match &self.ca {
            Some(file) => probing_client(&ca_pem).with_context(|| format!("--ca '{}'", file.display()))?,
            None => probing_client(&ca_pem)?,
        };
        let discovery = self.discovery.discovery(&self.address, &ca_pem);
        let name = control_plane_name(&self.address, &ca_pem);
        let replicas = Replicas::new(self.address.clone(), client, discovery, PROBE_TIMEOUT);
        machine::raise_open_files();

        block_on(async {
            let listener = TcpListener::bind(self.listen).await;
            let listener = listener
                .with_context(|| format!("cannot listen on {}", self.listen))
                .hint("choose another address with --listen IP:PORT")?;
            output::line(&format!("listening on {}", listener.local_addr()?));

            let gateway = Gateway { listener, replicas: replicas.clone(), name, idle_timeout: self.idle_timeout };
            tokio::select! {
                () = gateway.serve() => tracing::info!("no connection within --idle-timeout: stopping"),
                () = replicas.refresh(Refresh::All) => {}
                () = follow_ca(self.ca.as_deref(), ca_pem, &replicas) => {}
                () = signals::termination() => {}
            }
            Ok(())
        })
    }
}

/// Whether connections to `url` would come back to the listener.
fn is_address_of(url: &str, listen: SocketAddr) -> bool {
    let is_local = listen.ip().is_loopback() || listen.ip().is_unspecified();
    let hosts: &[&str] = if is_local { &["localhost"] } else { &[] };
    let any: &[&str] = if listen.ip().is_unspecified() { &["127.0.0.1", "[::1]"] } else { &[] };
    let mut aliases = hosts.iter().chain(any).map(|host| format!("https://{host}:{}", listen.port()));
    url == format!("https://{listen}") || aliases.any(|alias| alias == url)
}

/// Returns the HTTP client that probes replicas. Clients of the proxy verify a replica by the name 127.0.0.1, so this
/// client does not require the replica's address in its certificate either.
pub(crate) fn probing_client(ca_pem: &str) -> anyhow::Result<reqwest::Client> {
    Ok(http_client(&roots::load(ca_pem)?, &[])?)
}

/// Reads the CA file again and again, and trusts the new CA after a change. Never completes.
async fn follow_ca(file: Option<&Path>, mut current: String, replicas: &Replicas) {
    loop {
        tokio::time::sleep(CA_INTERVAL).await;

        // Skip a `--ca` that is a pipe, because a pipe can be read only once.
        let Some(file) = file.filter(|file| file.is_file()) else { continue };
        let Some(pem) = files::read(file).ok().filter(|pem| *pem != current) else { continue };
        match probing_client(&pem) {
            Ok(client) => replicas.trust(client),
            Err(error) => tracing::warn!(file = %file.display(), %error, "ignoring the changed file in --ca"),
        }
        current = pem;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_is_not_its_own_replica() {
        for (url, listen, expected) in [
            ("https://127.0.0.1:7445", "127.0.0.1:7445", true),
            ("https://localhost:7445", "127.0.0.1:7445", true),
            ("https://127.0.0.1:7445", "0.0.0.0:7445", true),
            ("https://127.0.0.1:6443", "127.0.0.1:7445", false),
            ("https://127.0.0.1:6443", "127.0.0.2:6443", false),
            ("https://10.0.0.1:6443", "127.0.0.1:6443", false),
        ] {
            assert_eq!(is_address_of(url, listen.parse().expect("an address")), expected, "{url} {listen}");
        }
    }
}

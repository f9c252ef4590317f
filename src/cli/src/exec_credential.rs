//! `quiltd exec-credential`: the `exec` plugin of a kubeconfig made with `--failover`.
//!
//! The server of such a kubeconfig is a loopback address. The plugin starts `quiltd proxy` there, which forwards
//! connections to a working replica, and stops when it has been idle for `--idle-timeout`.
//!
//! client-go runs no plugin for a user with a token or a certificate. So the kubeconfig passes the credential in the
//! plugin's environment, and the plugin prints it back. The plugin sets the credential to expire before the idle proxy
//! would stop, so that a long-running client runs the plugin again.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use quilt_agent::gateway::NAME_HEADER;
use quilt_agent::replicas::PROBE_TIMEOUT;
use quilt_host::exit::{Failure, Hinted, hinted};
use quilt_host::output;
use quilt_host::tls::files;
use serde_json::{Value, json};

use crate::client::{block_on, duration, tls_address};
use crate::discovery::{DiscoveryOptions, control_plane_name};
use crate::proxy::probing_client;

pub(crate) const API_VERSION: &str = "client.authentication.k8s.io/v1";
/// The environment variable with the `status` of the ExecCredential, as JSON.
pub(crate) const CREDENTIAL: &str = "QUILTD_EXEC_CREDENTIAL";
/// The ports for proxies. They are below the node ports of Services and the ports that the kernel picks.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
/// The variables that say through which forward proxy this host reaches the replicas.
const PROXY_VARIABLES: [&str; 6] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy", "NO_PROXY", "no_proxy"];
const START_TIMEOUT: Duration = Duration::from_secs(20);
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Start the proxy of a kubeconfig that was made with --failover, and print the kubeconfig's credential.
///
/// kubectl, Helm and other clients run this command by themselves. The proxy listens at the kubeconfig's server
/// address, forwards connections to a working replica, and logs to a file in --state-dir.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd exec-credential --address https://cp-1:6443\n  quiltd exec-credential --address https://cp-1:6443 -- kubectl oidc-login get-token"
)]
pub(crate) struct ExecCredential {
    /// URL of a replica; several are separated by commas, or the flag is repeated.
    #[arg(long, required = true, value_delimiter = ',', value_parser = tls_address, value_name = "URL")]
    address: Vec<String>,
    /// The proxy stops after this time without a connection.
    #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME")]
    idle_timeout: Duration,
    #[command(flatten)]
    discovery: DiscoveryOptions,
    /// Another exec plugin, which prints the credential.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// What listens at an address.
#[derive(Debug, PartialEq, Eq)]
enum Listener {
    Nothing,
    /// A proxy of quiltd, with the hash that identifies its control plane (see `control_plane_name`).
    Proxy(String),
    Other,
}

impl ExecCredential {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let cluster = json_variable("KUBERNETES_EXEC_INFO").map(|info| info["spec"]["cluster"].clone());
        let cluster = cluster.filter(Value::is_object).ok_or_else(|| {
            let error = Failure::Usage("KUBERNETES_EXEC_INFO names no cluster: this command is run by kubectl".into());
            hinted(error, "make a kubeconfig that runs it: quiltd kubeconfig --failover")
        })?;

        // Get the credential before starting the proxy, because a login may take longer than the proxy's idle timeout.
        let mut credential = self.credential()?;
        if let Some(listen) = loopback_address(cluster["server"].as_str().unwrap_or_default()) {
            let ca = cluster["certificate-authority-data"].as_str().context("the kubeconfig has no CA certificate")?;
            self.ensure_proxy(listen, &String::from_utf8(STANDARD.decode(ca)?)?)?;
            expire_by(&mut credential["status"], Timestamp::now().saturating_add(self.idle_timeout / 2)?);
        }

        output::line(&credential.to_string());
        Ok(())
    }

    fn credential(&self) -> anyhow::Result<Value> {
        let Some((program, arguments)) = self.command.split_first() else {
            let status = json_variable(CREDENTIAL).filter(Value::is_object);
            let status = status
                .with_context(|| format!("{CREDENTIAL} has no credential"))
                .hint("make a new kubeconfig: quiltd kubeconfig --failover")?;
            return Ok(json!({"apiVersion": API_VERSION, "kind": "ExecCredential", "status": status}));
        };

        let name = program.display();
        let ran = Command::new(program).args(arguments).stdin(Stdio::inherit()).stderr(Stdio::inherit()).output();
        let ran = ran.with_context(|| format!("cannot run '{name}'"))?;
        ensure!(ran.status.success(), "'{name}' has failed: {}", ran.status);
        let printed = serde_json::from_slice::<Value>(&ran.stdout).ok();
        printed.filter(|it| it["status"].is_object()).with_context(|| format!("'{name}' has printed no ExecCredential"))
    }

    /// Starts the proxy unless it runs. Several clients may do this at the same time: the proxy that gets the port
    /// serves them all, and the others stop.
    fn ensure_proxy(&self, listen: SocketAddr, ca_pem: &str) -> anyhow::Result<()> {
        let name = control_plane_name(&self.address, ca_pem);
        let begun = Instant::now();
        let mut started: Option<Child> = None;
        let mut was_other = false;

        loop {
            let ended = started.as_mut().map(Child::try_wait).transpose()?.flatten();
            match identify(listen) {
                Listener::Proxy(found) if found == name => return Ok(()),
                Listener::Proxy(_) => return Err(port_taken(listen, "the proxy of another kubeconfig")),
                // A proxy that is just stopping also looks like another program, so the first such answer is ignored.
                Listener::Other if !was_other => was_other = true,
                // A replica on this host needs no proxy, as when the user passes `kubectl --server`.
                Listener::Other if is_replica(listen, ca_pem) => return Ok(()),
                Listener::Other => return Err(port_taken(listen, "another program")),
                Listener::Nothing if started.is_none() => started = Some(self.start_proxy(listen, ca_pem)?),
                Listener::Nothing if ended.is_none() && begun.elapsed() < START_TIMEOUT => {}
                Listener::Nothing => {
                    let command = format!("quiltd proxy --address {} --listen {listen}", self.address.join(","));
                    return Err(anyhow!("the proxy has not started")).hint(format!("see why: {command} --ca ca.crt"));
                }
            }
            std::thread::sleep(START_POLL_INTERVAL);
        }
    }

    /// Starts the proxy as a detached process. It gets neither the credential, nor the client's pipes, nor the signals
    /// of the client's terminal.
    fn start_proxy(&self, listen: SocketAddr, ca_pem: &str) -> anyhow::Result<Child> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["proxy", "--ca", "/dev/stdin", "--address", &self.address.join(",")]);
        command.args([format!("--listen={listen}"), format!("--idle-timeout={}ms", self.idle_timeout.as_millis())]);
        if self.discovery.no_discovery {
            command.arg("--no-discovery");
        }

        let mut log = Stdio::null();
        if let Some(directory) = self.discovery.directory() {
            command.arg("--state-dir").arg(&directory);
            let file = directory.join(format!("proxy-{}.log", listen.port()));
            // If the log file cannot be created, as in a read-only home directory, the proxy runs without a log.
            if let Ok(file) = files::private_dir(&directory).and_then(|()| Ok(std::fs::File::create(file)?)) {
                log = file.into();
            }
        }

        command.env_clear().current_dir("/").process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        for name in PROXY_VARIABLES {
            command.envs(std::env::var_os(name).map(|value| (name, value)));
        }
        for name in ["SSL_CERT_FILE", "SSL_CERT_DIR"] {
            let path = std::env::var_os(name).and_then(|path| std::path::absolute(path).ok());
            command.envs(path.map(|path| (name, path)));
        }

        let mut child = command.spawn().context("cannot start quiltd proxy")?;
        // An error is ignored here: if the proxy has ended already, the caller finds out.
        let _ended = child.stdin.take().map(|mut stdin| stdin.write_all(ca_pem.as_bytes()));
        Ok(child)
    }
}

/// The address for the proxy of a new kubeconfig. It is the same for all kubeconfigs of a control plane, unless another
/// program on this host uses that port.
pub(crate) fn proxy_address(addresses: &[String], ca_pem: &str) -> anyhow::Result<SocketAddr> {
    let name = control_plane_name(addresses, ca_pem);
    let first = usize::from_str_radix(&name[..6], 16)? % PORTS.len();
    let ports = PORTS.cycle().skip(first).take(PORTS.len());
    let is_usable = |address: &SocketAddr| {
        TcpListener::bind(address).is_ok() || identify(*address) == Listener::Proxy(name.clone())
    };
    ports
        .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        .find(is_usable)
        .context("127.0.0.1 has no free port")
}

fn json_variable(name: &str) -> Option<Value> {
    serde_json::from_str(std::env::var_os(name)?.to_str()?).ok()
}

/// Returns the address in the URL `server`, or `None` if it is no loopback address.
fn loopback_address(server: &str) -> Option<SocketAddr> {
    let url = reqwest::Url::parse(server).ok()?;
    let host = url.host_str()?.trim_matches(['[', ']']);
    let ip = if host == "localhost" { Ipv4Addr::LOCALHOST.into() } else { host.parse().ok()? };
    Some(SocketAddr::new(ip, url.port_or_known_default()?)).filter(|address| address.ip().is_loopback())
}

/// Finds out what listens at `address`. The connection also restarts the idle timeout of a proxy.
fn identify(address: SocketAddr) -> Listener {
    let Ok(mut stream) = TcpStream::connect_timeout(&address, PROBE_TIMEOUT) else { return Listener::Nothing };
    let mut response = Vec::new();
    let _partial = stream
        .set_read_timeout(Some(PROBE_TIMEOUT))
        .and_then(|()| stream.write_all(b"GET / HTTP/1.0\r\n\r\n"))
        .and_then(|()| stream.take(1024).read_to_end(&mut response));
    let response = String::from_utf8_lossy(&response);
    let name = response.lines().find_map(|line| line.strip_prefix(NAME_HEADER)?.strip_prefix(": "));
    name.map_or(Listener::Other, |name| Listener::Proxy(name.to_owned()))
}

fn is_replica(address: SocketAddr, ca_pem: &str) -> bool {
    let url = format!("https://{address}/livez");
    block_on(async { Ok(probing_client(ca_pem)?.get(url).timeout(PROBE_TIMEOUT).send().await?) }).is_ok()
}

fn port_taken(listen: SocketAddr, by: &str) -> anyhow::Error {
    let hint = "change the port of `server` in the kubeconfig to a free one";
    hinted(anyhow!("cannot start the proxy: {listen} is in use by {by}"), hint)
}

/// Lets the credential expire at `latest`, unless it does so earlier.
fn expire_by(status: &mut Value, latest: Timestamp) {
    let own = status["expirationTimestamp"].as_str().and_then(|time| time.parse::<Timestamp>().ok());
    if own.is_none_or(|own| own > latest) {
        status["expirationTimestamp"] = json!(format!("{latest:.0}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_on_this_host_gets_a_proxy() {
        for (server, expected) in [
            ("https://127.0.0.1:20001/clusters/a", Some("127.0.0.1:20001")),
            ("https://localhost:20001", Some("127.0.0.1:20001")),
            ("https://[::1]:20001", Some("[::1]:20001")),
            ("https://10.0.0.1:6443", None),
            ("https://cp-1:6443", None),
            ("", None),
        ] {
            assert_eq!(loopback_address(server).map(|address| address.to_string()).as_deref(), expected, "{server}");
        }
    }

    #[test]
    fn a_credential_expires_before_the_proxy_stops() {
        let latest = "2030-01-01T00:05:00.5Z".parse().expect("a time");
        for (own, expected) in [
            (Value::Null, "2030-01-01T00:05:00Z"),
            (json!("2030-01-01T01:00:00Z"), "2030-01-01T00:05:00Z"),
            (json!("2030-01-01T00:01:00Z"), "2030-01-01T00:01:00Z"),
        ] {
            let mut status = json!({"token": "t", "expirationTimestamp": own});
            expire_by(&mut status, latest);
            assert_eq!(status, json!({"token": "t", "expirationTimestamp": expected}));
        }
    }
}

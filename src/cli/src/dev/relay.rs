//! Makes servers on this machine's loopback addresses answer at the same addresses in an agent's network namespace: the
//! replicas, a resolver such as 127.0.0.53, an HTTP proxy, a registry.
//!
//! For each such server, `quiltd dev` runs a *relay*, which listens inside the namespace and forwards to the real
//! server. So the replicas stay on loopback, and `/etc/resolv.conf` and the proxy variables work unchanged. Relayed
//! traffic only uses loopback interfaces, so the host's firewall does not block it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quilt_agent::ResolvConf;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::dev::layout::Layout;

const PROXY_VARIABLES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"];
const DNS_PORT: u16 = 53;
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// The pause after an error such as "too many open files".
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The values of the proxy variables that are set.
pub(crate) fn proxies() -> Vec<String> {
    PROXY_VARIABLES.iter().filter_map(|name| std::env::var_os(name)?.into_string().ok()).collect()
}

/// Starts the relays for all agents, as tasks that run until the program ends.
pub(crate) fn start(layout: &Layout, registries_file: Option<&Path>) -> anyhow::Result<()> {
    let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
    let replicas: Vec<SocketAddr> =
        layout.replicas.iter().map(|replica| (Ipv4Addr::LOCALHOST, replica.api_port).into()).collect();
    let resolvers = loopback_resolvers(ResolvConf::read(None));
    let mut servers =
        loopback_servers(&format!("{} {}", proxies().join(" "), registries_file.map(read).unwrap_or_default()));
    servers.extend(replicas.iter().chain(&resolvers));

    for namespace in layout.agents.iter().filter_map(|agent| agent.namespace.as_deref()) {
        let bind = || {
            let listeners = servers.iter().map(std::net::TcpListener::bind).collect::<io::Result<Vec<_>>>()?;
            Ok((listeners, resolvers.iter().map(std::net::UdpSocket::bind).collect::<io::Result<Vec<_>>>()?))
        };
        let (listeners, sockets) =
            in_namespace(namespace, bind).with_context(|| format!("cannot listen in '{}'", namespace.display()))?;

        for (listener, server) in listeners.into_iter().zip(&servers) {
            listener.set_nonblocking(true)?;
            // The relay accepts a connection before it knows whether the replica is down. So it falls back to the other
            // replicas, which give the same answers.
            let others = if replicas.contains(server) { replicas.as_slice() } else { &[] };
            let targets = std::iter::once(server).chain(others).copied().collect();
            tokio::spawn(relay_connections(TcpListener::from_std(listener)?, targets));
        }

        for (socket, resolver) in sockets.into_iter().zip(&resolvers) {
            socket.set_nonblocking(true)?;
            tokio::spawn(relay_queries(Arc::new(UdpSocket::from_std(socket)?), *resolver));
        }
    }
    Ok(())
}

/// Runs `make` on a thread that has entered the network namespace. A socket stays in the namespace in which it was
/// created.
fn in_namespace<T: Send>(namespace: &Path, make: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let enter = || {
        move_into_link_name_space(File::open(namespace)?.as_fd(), Some(LinkNameSpaceType::Network))?;
        make()
    };
    std::thread::scope(|scope| scope.spawn(enter).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn loopback_resolvers(resolv_conf: ResolvConf) -> BTreeSet<SocketAddr> {
    resolv_conf.servers.into_iter().filter(IpAddr::is_loopback).map(|address| (address, DNS_PORT).into()).collect()
}

/// Returns each `HOST:PORT` in `text` whose host is a loopback address.
fn loopback_servers(text: &str) -> BTreeSet<SocketAddr> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !".:-".contains(c));
    let parse = |word: &str| word.trim_end_matches(':').replace("localhost:", "127.0.0.1:").parse::<SocketAddr>().ok();
    words.filter_map(parse).filter(|server| server.ip().is_loopback()).collect()
}

/// Relays each connection to the first of `targets` that accepts it.
async fn relay_connections(listener: TcpListener, targets: Arc<[SocketAddr]>) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };

        let targets = Arc::clone(&targets);
        tokio::spawn(async move {
            let mut server = TcpStream::connect(&*targets).await?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}

/// Relays each DNS query on `socket` to `resolver`, and its answer back.
async fn relay_queries(socket: Arc<UdpSocket>, resolver: SocketAddr) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };

        let socket = Arc::clone(&socket);
        let query = buffer[..length].to_vec();
        tokio::spawn(tokio::time::timeout(DNS_TIMEOUT, async move {
            let upstream = UdpSocket::bind((resolver.ip(), 0)).await?;
            upstream.connect(resolver).await?;
            upstream.send(&query).await?;
            let mut answer = Vec::with_capacity(DATAGRAM_BYTES_MAX);
            upstream.recv_buf(&mut answer).await?;
            socket.send_to(&answer, client).await
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_servers_on_loopback_are_relayed() {
        let texts = |servers: BTreeSet<SocketAddr>| servers.iter().map(ToString::to_string).collect::<Vec<_>>();
        let resolv_conf = "#nameserver 127.0.0.9\nnameserver 10.0.0.1\nnameserver\t127.0.0.53 # stub\nsearch a\n";
        assert_eq!(texts(loopback_resolvers(ResolvConf::parse(resolv_conf))), ["127.0.0.53:53"]);

        let text = "http://me:word@127.0.0.2:3128/ http://10.0.0.1:3128 mylocalhost:1\n\
            mirrors:\n  localhost:5000:\n    endpoint: [\"http://localhost:5001\"]";
        assert_eq!(texts(loopback_servers(text)), ["127.0.0.1:5000", "127.0.0.1:5001", "127.0.0.2:3128"]);
    }
}

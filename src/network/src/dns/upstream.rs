//! Forwards the queries for names outside the cluster to the host's name servers, which it reads from `resolv.conf`, or
//! to servers that the caller names.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;
use tracing::debug;

use super::message::{DATAGRAM_BYTES_MAX, Transport, is_response};

/// How long to wait for each server. The client that has sent the query waits 5 s in all.
const TIMEOUT: Duration = Duration::from_secs(2);
/// For how long the servers of the host are used before its `resolv.conf` is read again.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// The content of a `resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvConf {
    pub servers: Vec<IpAddr>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Reads `file`, or else the host's `/etc/resolv.conf`. The result is empty if the file cannot be read.
    #[must_use]
    pub fn read(file: Option<&Path>) -> Self {
        let file = file.unwrap_or_else(|| Path::new("/etc/resolv.conf"));
        Self::parse(&String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()))
    }

    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut parsed = Self::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => parsed.servers.extend(words.next().and_then(|word| word.parse::<IpAddr>().ok())),
                Some("search" | "domain") => {
                    let domains = words.map(|word| word.trim_end_matches('.')).filter(|word| !word.is_empty());
                    parsed.searches = domains.map(str::to_owned).collect();
                }
                Some("options") => parsed.options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }

        parsed
    }
}

#[derive(Debug)]
pub(super) struct Upstream {
    /// The address of this node's DNS server, which must not be asked.
    address: SocketAddr,
    resolv_conf: Option<PathBuf>,
    /// The host's name servers, with the time at which they were read.
    of_host: Mutex<Option<(Instant, Vec<IpAddr>)>>,
}

impl Upstream {
    pub(super) fn new(address: SocketAddr, resolv_conf: Option<PathBuf>) -> Self {
        Self { address, resolv_conf, of_host: Mutex::default() }
    }

    fn servers_of_host(&self) -> Vec<IpAddr> {
        let mut known = self.of_host.lock().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|(read_at, _)| read_at.elapsed() > REREAD_INTERVAL);
        known.get_or_insert_with(|| (Instant::now(), ResolvConf::read(self.resolv_conf.as_deref()).servers)).1.clone()
    }

    /// Asks the servers in order, and returns the first response. As on the host, each query begins with the first
    /// server, because a later one may not know the same names.
    ///
    /// `own` is the cluster IP to which Pods send DNS queries. It is skipped, like this node's DNS server, because the
    /// query would come back. If `servers` has no other address, the host's name servers are asked.
    pub(super) async fn ask(
        &self,
        query: &[u8],
        transport: Transport,
        mut servers: Vec<SocketAddr>,
        own: Option<Ipv4Addr>,
    ) -> Option<Vec<u8>> {
        let is_other = |server: &SocketAddr| {
            let server = SocketAddr::new(server.ip().to_canonical(), server.port());
            server != self.address && Some(server.ip()) != own.map(IpAddr::V4)
        };
        servers.retain(is_other);
        if servers.is_empty() {
            servers
                .extend(self.servers_of_host().into_iter().map(|server| SocketAddr::new(server, 53)).filter(is_other));
        }

        for server in servers {
            match timeout(TIMEOUT, exchange(server, query, transport)).await.unwrap_or_else(|late| Err(late.into())) {
                Ok(response) => return Some(response),
                Err(error) => debug!(%server, %error, "no response from a name server"),
            }
        }
        None
    }
}

async fn exchange(server: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream).await;
    }

    // A new port for each query makes responses hard to forge.
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    loop {
        let mut response = Vec::with_capacity(DATAGRAM_BYTES_MAX.into());
        socket.recv_buf(&mut response).await?;
        if is_response(&response) && response.get(..2) == query.get(..2) {
            return Ok(response);
        }
    }
}

pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = Vec::new();
    let received = stream.take(length.into()).read_to_end(&mut message).await?;
    if received < length.into() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    Ok(message)
}

pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

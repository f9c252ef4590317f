//! The DNS server of a node. It answers for the cluster from memory, and forwards other queries *upstream*: to the
//! host's name servers, or to those that the cluster's DNS settings name for a domain.

mod message;
pub(crate) mod neighbours;
#[cfg(test)]
mod tests;
mod upstream;
mod zone;

pub use upstream::ResolvConf;
pub use zone::DOMAIN;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::network::ClusterNetwork;
use simple_dns::RCODE;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::debug;

use self::message::{DATAGRAM_BYTES_MAX, Step, Transport, answer, find_stub_servers, refuse};
use self::upstream::{Upstream, read_message, write_message};

/// The limit of TCP connections and forwarded queries that are served at once, each of which has a socket.
const TASKS_MAX: usize = 512;
/// The share of [`TASKS_MAX`] that one client may use.
const TASKS_EACH_MAX: usize = 128;
/// Forwarded UDP queries may exceed `TASKS_MAX` and `TASKS_EACH_MAX` by this factor.
///
/// The additional queries wait for a socket for up to `BACKLOG_TIMEOUT`, which is as long as clients wait for a
/// response.
const BACKLOG: usize = 8;
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for reading a query from a TCP connection, and for writing its response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after an error that affects all clients, such as too many open files.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The time between the empty datagrams that the server sends to itself. The node's nftables rules watch for these
/// datagrams, and redirect DNS queries to other nodes once the datagrams stop.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(400);

/// Returns the response to a UDP query. `None` if the query is ignored or needs an upstream server.
#[must_use]
pub fn answer_datagram(network: &ClusterNetwork, query: &[u8]) -> Option<Vec<u8>> {
    match answer(network, query, Transport::Udp) {
        Step::Respond(response) => Some(response),
        Step::Ignore | Step::Forward | Step::Complete(..) => None,
    }
}

#[derive(Debug)]
pub struct Server {
    udp: Arc<UdpSocket>,
    tcp: TcpListener,
    upstream: Upstream,
}

struct Resolver {
    cluster: watch::Receiver<Arc<ClusterNetwork>>,
    upstream: Upstream,
}

/// The tasks that serve TCP connections and forwarded queries. No single client can reach the total limit alone.
struct Tasks {
    running: JoinSet<IpAddr>,
    sockets: Arc<Semaphore>,
    /// For each client, the number of its tasks and its share of the sockets.
    by_client: HashMap<IpAddr, (usize, Arc<Semaphore>)>,
}

impl Default for Tasks {
    fn default() -> Self {
        Self { running: JoinSet::new(), sockets: Arc::new(Semaphore::new(TASKS_MAX)), by_client: HashMap::new() }
    }
}

impl Tasks {
    /// Starts a task for a client if there is room, and returns whether there was. A TCP connection has its socket
    /// already, so it gets no backlog.
    fn spawn(
        &mut self,
        client: IpAddr,
        transport: Transport,
        task: impl Future<Output: Send> + Send + 'static,
    ) -> bool {
        while let Some(Ok(served)) = self.running.try_join_next() {
            self.by_client.entry(served).and_modify(|(count, _)| *count -= 1);
        }
        self.by_client.retain(|_, (count, _)| *count > 0);

        let (count, share) =
            self.by_client.entry(client).or_insert_with(|| (0, Arc::new(Semaphore::new(TASKS_EACH_MAX))));
        let factor = if transport == Transport::Udp { BACKLOG } else { 1 };
        let has_room = self.running.len() < TASKS_MAX * factor && *count < TASKS_EACH_MAX * factor;

        if has_room {
            *count += 1;
            let share = Arc::clone(share);
            let sockets = Arc::clone(&self.sockets);
            let task = Box::pin(task);
            self.running.spawn(async move {
                let acquire = async { (share.acquire().await, sockets.acquire().await) };
                if let Ok(_permits) = timeout(BACKLOG_TIMEOUT, acquire).await {
                    task.await;
                }
                client
            });
        }

        has_room
    }
}

impl Server {
    /// Listens with UDP and TCP. `resolv_conf` is a file to use in place of the host's `/etc/resolv.conf`.
    ///
    /// # Errors
    /// The port is in use, or the host does not have the address.
    pub async fn bind(address: SocketAddr, resolv_conf: Option<PathBuf>) -> io::Result<Self> {
        let udp = UdpSocket::bind(address).await?;
        let tcp = TcpListener::bind(address).await?;
        Ok(Self { udp: Arc::new(udp), tcp, upstream: Upstream::new(address, resolv_conf) })
    }

    /// Serves until the future is dropped. `cluster` must hold all of the cluster's nodes and Services, not only the
    /// latest changes.
    pub async fn serve(self, cluster: watch::Receiver<Arc<ClusterNetwork>>) {
        let resolver = Arc::new(Resolver { cluster, upstream: self.upstream });
        let mut tasks = Tasks::default();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX.into()];
        let mut signs_of_life = interval(SIGN_OF_LIFE_INTERVAL);
        signs_of_life.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let served = tokio::select! {
                _ = signs_of_life.tick() => self.udp.local_addr().and_then(|own| self.udp.try_send_to(&[], own)).map(drop),
                received = self.udp.recv_from(&mut buffer) => received.map(|(length, client)| {
                    resolver.serve_datagram(&self.udp, &buffer[..length], client, &mut tasks);
                }),
                accepted = self.tcp.accept() => accepted.map(|(stream, client)| {
                    tasks.spawn(client.ip(), Transport::Tcp, Arc::clone(&resolver).serve_connection(stream));
                }),
            };
            if let Err(error) = served {
                debug!(%error, "cannot receive a DNS query");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

impl Resolver {
    fn serve_datagram(self: &Arc<Self>, socket: &Arc<UdpSocket>, query: &[u8], client: SocketAddr, tasks: &mut Tasks) {
        let step = answer(&self.cluster.borrow(), query, Transport::Udp);
        let response = match step {
            Step::Ignore => return,
            Step::Respond(response) => response,
            step => {
                let resolver = Arc::clone(self);
                let socket = Arc::clone(socket);
                let owned = query.to_vec();
                let forward = async move {
                    let response = resolver.finish(step, &owned, Transport::Udp).await?;
                    socket.send_to(&response, client).await.ok()
                };
                let is_forwarded = tasks.spawn(client.ip(), Transport::Udp, forward);
                if is_forwarded {
                    return;
                }
                refuse(query, RCODE::Refused)
            }
        };

        let _client_asks_again = socket.try_send_to(&response, client);
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream) -> Option<()> {
        loop {
            let query = timeout(CONNECTION_TIMEOUT, read_message(&mut stream)).await.ok()?.ok()?;
            let step = answer(&self.cluster.borrow(), &query, Transport::Tcp);
            let response = self.finish(step, &query, Transport::Tcp).await?;
            timeout(CONNECTION_TIMEOUT, write_message(&mut stream, &response)).await.ok()?.ok()?;
        }
    }

    async fn finish(&self, step: Step, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let own = zone::server_address(&self.cluster.borrow());
        let stub = |query: &[u8]| find_stub_servers(&self.cluster.borrow(), query);

        match step {
            Step::Ignore => None,
            Step::Respond(response) => Some(response),
            Step::Forward => {
                let response = self.upstream.ask(query, transport, stub(query), own).await;
                Some(response.unwrap_or_else(|| refuse(query, RCODE::ServerFailure)))
            }
            Step::Complete(response, query) => {
                Some(response.complete(self.upstream.ask(&query, transport, stub(&query), own).await.as_deref()))
            }
        }
    }
}

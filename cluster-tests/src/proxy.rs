//! TCP proxies through which the harness injects network faults. A [`Place`] is a replica or a client, and a [`Link`]
//! is one direction between two places. A fault is set on a link, and affects every connection between those places.
//!
//! A proxy stands in front of every replica. It finds out which replica connects by looking up the process that owns
//! the other end of the connection, so that replicas need no special settings and any build can be tested. Each client
//! has a proxy of its own. Bytes from A to B pass the link (A, B) on all connections between them, so that a one-way
//! partition is one stalled link.
//!
//! The proxies know nothing about the protocols.

mod carry;
mod link;
mod owner;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use quilt_test_support::Rng;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

pub use link::{Flow, Link, Passed, Shape};
pub use owner::Owners;

/// One end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The replica with this id.
    Replica(u16),
    /// The client with this number.
    Client(u16),
}

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Replica(id) => write!(f, "replica {id}"),
            Self::Client(id) => write!(f, "client {id}"),
        }
    }
}

/// Who connects to a proxy.
#[derive(Debug, Clone, Copy)]
pub enum Dialling {
    /// Always this place.
    From(Place),
    /// Any replica, which is determined for each connection.
    Replicas,
}

/// All links and proxies. Dropping it ends all connections.
#[derive(Debug)]
pub struct Network {
    seed: u64,
    links: Arc<Links>,
    owners: Arc<Owners>,
    redirects: Arc<Redirects>,
    proxies: Mutex<Vec<JoinHandle<()>>>,
}

/// Maps each place that has been replaced to its successor and to the address to which its clients are redirected.
type Redirects = Mutex<BTreeMap<Place, (Place, SocketAddr)>>;

/// The links, keyed by sender and receiver. A link is created when it is first used.
#[derive(Debug, Default)]
struct Links(Mutex<BTreeMap<(Place, Place), Arc<Link>>>);

impl Links {
    /// Whether no link to or from this place is cut or delayed.
    fn are_open(&self, place: Place) -> bool {
        let links = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut own = links.iter().filter(|((from, to), _)| [from, to].contains(&&place));
        own.all(|(_, link)| link.shape().flow == Flow::Open && link.shape().delay.is_zero())
    }

    fn between(&self, from: Place, to: Place) -> Arc<Link> {
        let mut links = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(links.entry((from, to)).or_default())
    }
}

impl Network {
    /// Creates a network without proxies. The seed determines its jitter.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            links: Arc::default(),
            owners: Arc::default(),
            redirects: Arc::default(),
            proxies: Mutex::default(),
        }
    }

    /// Returns the table of the replicas' pids. The code that starts and stops replicas must keep it up to date.
    #[must_use]
    pub fn owners(&self) -> &Arc<Owners> {
        &self.owners
    }

    #[must_use]
    pub fn link(&self, from: Place, to: Place) -> Arc<Link> {
        self.links.between(from, to)
    }

    /// Returns all links that have been used or changed, each with its sender and receiver.
    #[must_use]
    pub fn links(&self) -> Vec<((Place, Place), Arc<Link>)> {
        let links = self.links.0.lock().unwrap_or_else(PoisonError::into_inner);
        links.iter().map(|(ends, link)| (*ends, Arc::clone(link))).collect()
    }

    /// Whether every link carries a packet of this size.
    #[must_use]
    pub fn carries_packet(&self, bytes: usize) -> bool {
        self.links().iter().all(|(_, link)| link.shape().carries_packet(bytes))
    }

    /// Removes all faults from all links.
    pub fn heal(&self) {
        for (_, link) in self.links() {
            link.heal();
        }
    }

    /// Redirects new connections whose destination is `from` to `successor` at `target`, as if a host name had moved.
    pub fn redirect(&self, from: Place, successor: Place, target: SocketAddr) {
        let mut redirects = self.redirects.lock().unwrap_or_else(PoisonError::into_inner);

        // Places that were redirected to `from` now follow it to its successor.
        for redirect in redirects.values_mut().filter(|(place, _)| *place == from) {
            *redirect = (successor, target);
        }

        redirects.insert(from, (successor, target));
    }

    /// Starts a proxy that listens at `at` and forwards connections to `target`, the address of place `to`. Returns the
    /// address at which it listens.
    pub async fn proxy(&self, at: SocketAddr, dialling: Dialling, to: Place, target: SocketAddr) -> Result<SocketAddr> {
        let listener = TcpListener::bind(at).await.with_context(|| format!("a proxy cannot listen at {at}"))?;
        let at = listener.local_addr()?;

        let proxy = Proxy {
            at,
            dialling,
            to,
            target,
            links: Arc::clone(&self.links),
            owners: Arc::clone(&self.owners),
            redirects: Arc::clone(&self.redirects),
        };
        let rng = Rng::of(self.seed, &format!("{at}"));
        let task = tokio::spawn(proxy.accept_connections(listener, rng));

        self.proxies.lock().unwrap_or_else(PoisonError::into_inner).push(task);
        Ok(at)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for task in self.proxies.get_mut().unwrap_or_else(PoisonError::into_inner) {
            task.abort();
        }
    }
}

/// One listening proxy, in front of the place `to` at the address `target`.
#[derive(Clone)]
struct Proxy {
    /// The address at which the proxy listens.
    at: SocketAddr,
    dialling: Dialling,
    to: Place,
    target: SocketAddr,
    links: Arc<Links>,
    owners: Arc<Owners>,
    redirects: Arc<Redirects>,
}

impl Proxy {
    /// Forwards connections until the task is aborted, which also ends the connections.
    async fn accept_connections(self, listener: TcpListener, mut rng: Rng) {
        let mut connections = tokio::task::JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, peer)) => {
                        connections.spawn(self.follow_redirect().forward(stream, peer, Rng::new(rng.draw())));
                    }
                    // There are no file descriptors left, or the client has gone away.
                    Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Returns a copy that leads to the successor of `to`, if there is one. Only clients are redirected.
    fn follow_redirect(&self) -> Self {
        let successor = match self.dialling {
            Dialling::From(_) => self.redirects.lock().unwrap_or_else(PoisonError::into_inner).get(&self.to).copied(),
            Dialling::Replicas => None,
        };
        let (to, target) = successor.unwrap_or((self.to, self.target));
        Self { to, target, ..self.clone() }
    }

    /// Forwards one accepted connection, which comes from the address `peer`.
    async fn forward(self, stream: TcpStream, peer: SocketAddr, rng: Rng) {
        let Self { at, dialling, to, target, links, owners, .. } = self;

        // Replicas dial a dead replica all the time, and finding the dialler is expensive. If no link of the dead
        // replica is cut or delayed, the connection is reset no matter which replica has dialled, so the lookup is
        // skipped.
        let is_dead = matches!(to, Place::Replica(id) if !owners.processes().contains_key(&id));
        if matches!(dialling, Dialling::Replicas) && is_dead && links.are_open(to) {
            return carry::reset(&stream);
        }

        let Some(from) = find_dialler(dialling, &owners, peer, at).await else { return };
        connect(stream, target, &links.between(from, to), &links.between(to, from), rng).await;
    }
}

/// Returns the place that opened the connection from `peer` to the proxy at `at`.
async fn find_dialler(dialling: Dialling, owners: &Arc<Owners>, peer: SocketAddr, at: SocketAddr) -> Option<Place> {
    match dialling {
        Dialling::From(place) => Some(place),
        Dialling::Replicas => {
            let owners = Arc::clone(owners);
            // The lookup blocks while it reads files in /proc.
            tokio::task::spawn_blocking(move || owners.find_replica(peer, at)).await.ok().flatten().map(Place::Replica)
        }
    }
}

/// Connects to `target` and forwards the connection. `up` is the link from the dialler, and `down` the link back.
async fn connect(dialled: TcpStream, target: SocketAddr, up: &Arc<Link>, down: &Arc<Link>, rng: Rng) {
    // A connection cannot be made while one direction is cut, since its first packet is lost.
    up.wait_open(true).await;
    down.wait_open(false).await;
    carry::wait_for_delay(up).await;
    carry::wait_for_delay(down).await;

    match TcpStream::connect(target).await {
        Ok(answered) => carry::carry(dialled, answered, up, down, rng).await,
        // The target does not listen. The dialler gets an error, as it would without a proxy.
        Err(_) => carry::reset(&dialled),
    }
}

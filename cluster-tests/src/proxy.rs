//! TCP proxies through which the harness controls the network. There is one [`Link`] for each direction between two
//! places, whatever connections its bytes are on.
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
    /// By id.
    Replica(u16),
    /// By number.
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

/// Places whose clients are redirected to another one.
type Redirects = Mutex<BTreeMap<Place, (Place, SocketAddr)>>;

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
    /// A network without proxies. The seed determines its jitter.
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

    /// The process of each replica. It must be kept up to date by whoever starts them.
    #[must_use]
    pub fn owners(&self) -> &Arc<Owners> {
        &self.owners
    }

    #[must_use]
    pub fn link(&self, from: Place, to: Place) -> Arc<Link> {
        self.links.between(from, to)
    }

    /// All links that were used or changed.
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

    /// Redirects new connections for `from` to `successor` at `target`, as if a host name had moved.
    pub fn redirect(&self, from: Place, successor: Place, target: SocketAddr) {
        let mut redirects = self.redirects.lock().unwrap_or_else(PoisonError::into_inner);
        for (place, at) in redirects.values_mut().filter(|(place, _)| *place == from) {
            (*place, *at) = (successor, target);
        }
        redirects.insert(from, (successor, target));
    }

    /// Listens at `at` and forwards connections to `target`, which is place `to`.
    pub async fn proxy(&self, at: SocketAddr, dialling: Dialling, to: Place, target: SocketAddr) -> Result<SocketAddr> {
        let listener = TcpListener::bind(at).await.with_context(|| format!("a proxy cannot listen at {at}"))?;
        let at = listener.local_addr()?;
        let links = Arc::clone(&self.links);
        let owners = Arc::clone(&self.owners);
        let redirects = Arc::clone(&self.redirects);
        let mut rng = Rng::of(self.seed, &format!("{at}"));
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => match accepted {
                        Ok((stream, peer)) => {
                            let links = Arc::clone(&links);
                            let owners = Arc::clone(&owners);
                            let successor = match dialling {
                                Dialling::From(_) => redirects.lock().unwrap_or_else(PoisonError::into_inner).get(&to).copied(),
                                Dialling::Replicas => None,
                            };
                            let (to, target) = successor.unwrap_or((to, target));
                            let rng = Rng::new(rng.draw());
                            connections.spawn(async move {
                                // Replicas dial a dead one all the time, and finding the dialler is expensive.
                                let is_dead = matches!(to, Place::Replica(id) if !owners.processes().contains_key(&id));
                                if matches!(dialling, Dialling::Replicas) && is_dead && links.are_open(to) {
                                    return carry::reset(&stream);
                                }
                                let Some(from) = dialler(dialling, &owners, peer, at).await else { return };
                                connect(stream, target, &links.between(from, to), &links.between(to, from), rng).await;
                            });
                        }
                        // There are no file descriptors left, or the client has gone away.
                        Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
                    },
                    Some(_) = connections.join_next() => {}
                }
            }
        });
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

async fn dialler(dialling: Dialling, owners: &Arc<Owners>, peer: SocketAddr, at: SocketAddr) -> Option<Place> {
    match dialling {
        Dialling::From(place) => Some(place),
        Dialling::Replicas => {
            let owners = Arc::clone(owners);
            // This reads files of /proc.
            tokio::task::spawn_blocking(move || owners.of(peer, at)).await.ok().flatten().map(Place::Replica)
        }
    }
}

async fn connect(dialled: TcpStream, target: SocketAddr, up: &Arc<Link>, down: &Arc<Link>, rng: Rng) {
    // A connection cannot be made while one direction is cut, since its first packet is lost.
    up.wait_open(true).await;
    down.wait_open(false).await;
    carry::wait_for_delay(up).await;
    carry::wait_for_delay(down).await;

    match TcpStream::connect(target).await {
        Ok(answered) => carry::carry(dialled, answered, up, down, rng).await,
        // Nobody listens there. The client gets an error, as without a proxy.
        Err(_) => carry::reset(&dialled),
    }
}

//! The fault [`Links`]: network links that are slow, have little bandwidth, corrupt bytes, reset connections, or limit
//! the size of packets.

use std::fmt::{self, Display, Formatter};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use quilt_test_support::Rng;
use tokio::task::JoinHandle;

use super::{Cause, Proof, Target};
use crate::cluster::Cluster;
use crate::proxy::{Flow, Link, Passed, Place, Shape};

/// 3 Mbit/s, the least bandwidth between replicas that quiltd supports.
pub const SUPPORTED_BYTES_PER_SECOND: u64 = 375_000;

/// The interval at which one-time faults (resets, half-closes and corruption) are repeated, on the connections that
/// exist then.
const REPEAT_INTERVAL: Duration = Duration::from_millis(400);
/// The byte to corrupt is chosen at random among this many bytes that pass a link next.
const CORRUPT_WITHIN: u64 = 4_000;

/// The links that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkSet {
    /// Between all replicas.
    Peers,
    /// Between these replicas and all others.
    PeersOf(Target),
    /// Between all clients and all replicas.
    Clients,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// Every byte is delayed.
    Delay {
        ms: u64,
        /// The upper bound of a random additional delay.
        jitter_ms: u64,
    },
    /// The bandwidth is limited.
    Narrow { bytes_per_second: u64 },
    /// A connection stalls at its first packet of more bytes than this. New connections work until they send one.
    PacketsUpTo(usize),
    /// Nothing passes, and neither end gets an error.
    Stall,
    /// Connections are reset repeatedly.
    Resets,
    /// One direction of connections is closed repeatedly.
    HalfCloses,
    /// A byte is corrupted repeatedly.
    Corruption,
}

impl Display for LinkSet {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peers => f.write_str("between replicas"),
            Self::PeersOf(target) => write!(f, "between {target} and the others"),
            Self::Clients => f.write_str("between clients and replicas"),
        }
    }
}

impl Display for LinkFault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delay { ms, jitter_ms: 0 } => write!(f, "round trip of {} ms", 2 * ms),
            Self::Delay { ms, jitter_ms } => write!(f, "delay of {ms} to {} ms", ms + jitter_ms),
            Self::Narrow { bytes_per_second } => write!(f, "{} Mbit/s", *bytes_per_second as f64 / 125_000.0),
            Self::PacketsUpTo(bytes) => write!(f, "loss of packets above {bytes} bytes"),
            Self::Stall => f.write_str("stall"),
            Self::Resets => f.write_str("resets"),
            Self::HalfCloses => f.write_str("half-closed connections"),
            Self::Corruption => f.write_str("changed bytes"),
        }
    }
}

#[derive(Debug)]
pub struct Links {
    fault: LinkFault,
    /// The affected links, each with its counters before the fault.
    links: Vec<(Arc<Link>, Passed)>,
    /// The task that repeats a one-time fault.
    repeated: Option<JoinHandle<()>>,
    /// The replicas whose links to each other have no fault, if they are a majority.
    pub(super) unaffected: Vec<u16>,
    /// The replicas whose links are too bad for them to take part in the control plane.
    pub(super) impaired: Vec<u16>,
}

impl Links {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, over: LinkSet, fault: LinkFault) -> Result<Self> {
        let chosen = match over {
            LinkSet::PeersOf(target) => target.choose(cluster, rng).await?,
            LinkSet::Peers | LinkSet::Clients => cluster.ids(),
        };
        let is_chosen = |from: Place, to: Place| match (from, to) {
            (Place::Replica(a), Place::Replica(b)) => {
                over != LinkSet::Clients && (chosen.contains(&a) || chosen.contains(&b))
            }
            _one_is_a_client => over == LinkSet::Clients,
        };
        let links = cluster.network().links().into_iter().filter(|((from, to), _)| is_chosen(*from, *to));
        let links: Vec<(Arc<Link>, Passed)> = links.map(|(_, link)| (Arc::clone(&link), link.passed())).collect();
        ensure!(!links.is_empty(), Cause::NoEffect.explain(format!("there is no link {over}")));

        let repeated = match fault.shape() {
            Some(shape) => {
                for (link, _) in &links {
                    link.set(shape);
                }
                None
            }
            None => {
                let links: Vec<Arc<Link>> = links.iter().map(|(link, _)| Arc::clone(link)).collect();
                Some(tokio::spawn(repeat(links, fault, Rng::new(rng.draw()))))
            }
        };

        let unaffected = super::without(cluster, if over == LinkSet::Clients { &[] } else { &chosen });
        let impaired = if over == LinkSet::Clients || fault.lets_replicas_talk() { Vec::new() } else { chosen };
        Ok(Self { fault, links, repeated, unaffected, impaired })
    }

    pub(super) fn end(self) -> Proof {
        if let Some(task) = self.repeated {
            task.abort();
        }

        let mut count = 0;
        for (link, before) in self.links {
            let now = link.passed();
            count += match self.fault {
                LinkFault::Delay { .. } | LinkFault::Narrow { .. } => now.slowed - before.slowed,
                LinkFault::Stall => now.held + now.dials_held - before.held - before.dials_held,
                LinkFault::PacketsUpTo(_) => now.held - before.held,
                LinkFault::Resets => now.resets - before.resets,
                LinkFault::HalfCloses => now.half_closes - before.half_closes,
                LinkFault::Corruption => now.corrupted - before.corrupted,
            };
            link.heal();
        }

        let what = match self.fault {
            LinkFault::Delay { .. } => "bytes delayed",
            LinkFault::Narrow { .. } => "bytes throttled",
            LinkFault::Stall => "bytes or dials held",
            LinkFault::PacketsUpTo(_) => "bytes in packets that were too large",
            LinkFault::Resets => "connections reset",
            LinkFault::HalfCloses => "connections half closed",
            LinkFault::Corruption => "bytes changed",
        };
        Proof::counted(count, what)
    }
}

impl LinkFault {
    /// Returns the settings of a link with this fault, or `None` for a one-time fault that has to be repeated.
    pub(crate) fn shape(self) -> Option<Shape> {
        let millis = Duration::from_millis;
        let good = Shape::default();
        match self {
            Self::Delay { ms, jitter_ms } => Some(Shape { delay: millis(ms), jitter: millis(jitter_ms), ..good }),
            Self::Narrow { bytes_per_second } => Some(Shape { bytes_per_second: Some(bytes_per_second), ..good }),
            Self::PacketsUpTo(bytes) => Some(Shape { packet_bytes_max: Some(bytes), ..good }),
            Self::Stall => Some(Shape { flow: Flow::Stalled, ..good }),
            Self::Resets | Self::HalfCloses | Self::Corruption => None,
        }
    }

    fn lets_replicas_talk(self) -> bool {
        match self {
            Self::Delay { .. } => true,
            Self::Narrow { bytes_per_second } => bytes_per_second >= SUPPORTED_BYTES_PER_SECOND,
            Self::PacketsUpTo(_) | Self::Stall | Self::Resets | Self::HalfCloses | Self::Corruption => false,
        }
    }
}

async fn repeat(links: Vec<Arc<Link>>, fault: LinkFault, mut rng: Rng) {
    loop {
        // Only about half of the links are hit each time, so that not all connections end at once.
        let chosen: Vec<_> = links.iter().filter(|_| rng.percent(50)).collect();
        for link in chosen {
            match fault {
                LinkFault::Resets => link.reset(),
                LinkFault::HalfCloses => link.half_close(),
                _corruption => link.corrupt(u32::try_from(rng.within(0..CORRUPT_WITHIN)).unwrap_or(0)),
            }
        }
        tokio::time::sleep(REPEAT_INTERVAL).await;
    }
}

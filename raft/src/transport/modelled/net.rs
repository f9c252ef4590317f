//! [`Net`]: the simulation's network, with its listening addresses, broken links and delays. It transfers bytes without
//! knowing their meaning.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quilt_test_support::Rng;

use super::call::Response;
use super::conn::Conn;
use super::stream::PeerStream;
use crate::base::host::modelled::{Host, now_ns, sleep};

/// A host that gets no response retries connecting after this time.
const CONNECT_RETRY: Duration = Duration::from_millis(200);
/// Delay caused by a lost segment: the sender's retransmission timeout.
const RETRANSMIT_US: (u64, u64) = (200_000, 400_000);

/// Delays and faults of messages on links that are not cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weather {
    /// Minimum and maximum one-way delay, in microseconds.
    pub delay_us: (u64, u64),
    /// How many messages in a million have an additional delay.
    pub spikes_ppm: u64,
    /// Minimum and maximum of that delay, in microseconds.
    pub spike_us: (u64, u64),
    /// How many messages in a million are lost and retransmitted.
    pub losses_ppm: u64,
    /// How many messages in a million reset their connection.
    pub resets_ppm: u64,
}

impl Weather {
    /// A quiet local network.
    #[must_use]
    pub const fn calm() -> Self {
        Self { delay_us: (100, 500), spikes_ppm: 0, spike_us: (0, 0), losses_ppm: 0, resets_ppm: 0 }
    }
}

/// A lasting weakness of one direction of a link. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkLimits {
    pub delay: Duration,
    /// All connections share this rate.
    pub bits_per_second: Option<u64>,
    /// A larger write never arrives, nor does anything after it on its connection, as with a wrong MTU.
    pub packet_bytes_max: Option<usize>,
}

/// TCP keeps the queue of a full link about this long, so a small message of another connection waits no longer.
const QUEUE_MAX_NS: u64 = 100_000_000;
const SMALL_BYTES: usize = 1_500;

/// Handles the connections and calls that a host accepts.
pub(crate) trait Accepts: Send + Sync {
    fn control(&self, stream: PeerStream) -> BoxFuture<'static, ()>;
    fn call(&self, request: http::Request<tonic::body::Body>) -> BoxFuture<'static, Response>;
}

#[derive(Clone)]
pub(crate) struct Listening {
    pub(crate) host: Host,
    pub(crate) accepts: Arc<dyn Accepts>,
}

enum Address {
    Open(Listening),
    /// The machine runs, but nothing listens.
    Refusing,
    /// The machine is down.
    Silent,
}

struct NetState {
    rng: Rng,
    weather: Weather,
    /// The directions, as pairs of sender and receiver, in which nothing arrives.
    cuts: BTreeSet<(u64, u64)>,
    /// The pairs of hosts of which the first cannot open a connection to the second.
    blocks: BTreeSet<(u64, u64)>,
    addresses: BTreeMap<String, Address>,
    conns: Vec<Weak<Conn>>,
    limits: BTreeMap<(u64, u64), LinkLimits>,
    /// For each link with a limited rate, the time at which it will have sent all that it was given.
    busy_until: BTreeMap<(u64, u64), u64>,
}

/// The network between the hosts.
pub struct Net {
    state: Mutex<NetState>,
}

impl fmt::Debug for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the modelled network")
    }
}

impl Net {
    /// A network on which every host can reach every other.
    #[must_use]
    pub fn new(rng: Rng, weather: Weather) -> Arc<Self> {
        let state = NetState {
            rng,
            weather,
            cuts: BTreeSet::new(),
            blocks: BTreeSet::new(),
            limits: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            addresses: BTreeMap::new(),
            conns: Vec::new(),
        };
        Arc::new(Self { state: Mutex::new(state) })
    }

    /// Changes delays and faults from now on.
    pub fn set_weather(&self, weather: Weather) {
        self.state.lock().weather = weather;
    }

    #[must_use]
    pub fn weather(&self) -> Weather {
        self.state.lock().weather
    }

    pub fn limit(&self, from: u64, to: u64, limits: LinkLimits) {
        self.state.lock().limits.insert((from, to), limits);
    }

    #[must_use]
    pub fn limits(&self, from: u64, to: u64) -> LinkLimits {
        self.state.lock().limits.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Returns the time that a link's limits add to a message of this size; `None` if it never arrives.
    pub(crate) fn transmit(&self, from: u64, to: u64, bytes: usize) -> Option<Duration> {
        let limits = self.limits(from, to);
        if limits.packet_bytes_max.is_some_and(|most| bytes > most) {
            return None;
        }
        let Some(rate) = limits.bits_per_second else { return Some(limits.delay) };

        let now = now_ns();
        let mut state = self.state.lock();
        let busy_until = state.busy_until.entry((from, to)).or_default();
        *busy_until = now.max(*busy_until) + bytes as u64 * 8 * 1_000_000_000 / rate;

        let queued = *busy_until - now;
        Some(limits.delay + Duration::from_nanos(if bytes <= SMALL_BYTES { queued.min(QUEUE_MAX_NS) } else { queued }))
    }

    /// Cuts one direction of a link.
    pub fn cut(&self, from: u64, to: u64) {
        self.state.lock().cuts.insert((from, to));
        self.update(|_, _| {});
    }

    /// Repairs one direction of a link.
    pub fn heal(&self, from: u64, to: u64) {
        let was_cut = self.state.lock().cuts.remove(&(from, to));
        if was_cut {
            self.update(Conn::resume);
        }
    }

    /// Prevents new connections from one host to another, as a firewall does. Open connections keep working.
    pub fn block(&self, from: u64, to: u64) {
        self.state.lock().blocks.insert((from, to));
    }

    pub fn unblock(&self, from: u64, to: u64) {
        self.state.lock().blocks.remove(&(from, to));
    }

    /// Whether a host can open a connection to another one that listens.
    #[must_use]
    pub fn can_dial(&self, from: u64, to: u64) -> bool {
        let NetState { cuts, blocks, .. } = &*self.state.lock();
        !(blocks.contains(&(from, to)) || cuts.contains(&(from, to)) || cuts.contains(&(to, from)))
    }

    /// Repairs all links.
    pub fn heal_all(&self) {
        self.state.lock().cuts.clear();
        self.state.lock().blocks.clear();
        self.state.lock().limits.clear();
        self.update(Conn::resume);
    }

    /// Number of directions that are cut.
    #[must_use]
    pub fn cuts(&self) -> usize {
        self.state.lock().cuts.len()
    }

    /// Models the end of the process on a host: the machine resets its connections and refuses new ones.
    pub fn process_ended(&self, host: &Host) {
        self.leave(host, || Address::Refusing);
        self.reset(host);
    }

    /// Resets all connections of a host, as a proxy or a firewall might.
    pub fn reset(&self, host: &Host) {
        self.update(|conn, delay| conn.reset_if(delay, |end| end == host));
    }

    /// Models a machine that has stopped without closing its connections.
    pub fn machine_gone(&self, host: &Host) {
        self.leave(host, || Address::Silent);
        self.update(|_, _| {});
    }

    /// Wakes all connections, so that they notice that a host was paused or resumed.
    pub fn looked_at(&self) {
        self.update(|_, _| {});
    }

    fn leave(&self, host: &Host, then: impl Fn() -> Address) {
        let mut state = self.state.lock();
        for address in state.addresses.values_mut() {
            if matches!(address, Address::Open(listening) if listening.host == *host) {
                *address = then();
            }
        }
    }

    pub(crate) fn listen(&self, address: String, host: Host, accepts: Arc<dyn Accepts>) {
        let id = host.id();
        self.state.lock().addresses.insert(address, Address::Open(Listening { host, accepts }));
        // Connections to the machine from before its restart are reset when the next segment arrives.
        self.update(|conn, delay| conn.reset_if(delay, |end| end.id() == id && end.is_dead()));
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.state.lock().cuts.contains(&(from, to))
    }

    /// Draws the delay of the next message, and whether it resets its connection.
    pub(crate) fn next_delivery(&self) -> (Duration, bool) {
        let mut state = self.state.lock();
        let Weather { delay_us, spikes_ppm, spike_us, losses_ppm, resets_ppm } = state.weather;
        let rng = &mut state.rng;

        let mut us = rng.between(delay_us.0, delay_us.1);
        if rng.below(1_000_000) < spikes_ppm {
            us += rng.between(spike_us.0, spike_us.1);
        }
        if rng.below(1_000_000) < losses_ppm {
            us += rng.between(RETRANSMIT_US.0, RETRANSMIT_US.1);
        }

        (Duration::from_micros(us), rng.below(1_000_000) < resets_ppm)
    }

    pub(crate) fn add(&self, conn: &Arc<Conn>) {
        let mut state = self.state.lock();
        state.conns.retain(|conn| conn.strong_count() > 0);
        state.conns.push(Arc::downgrade(conn));
    }

    /// Applies a change to all connections and wakes the tasks that wait on them.
    fn update(&self, change: impl Fn(&Conn, u64)) {
        let conns: Vec<_> = self.state.lock().conns.iter().filter_map(Weak::upgrade).collect();
        for conn in conns {
            let (delay, _) = self.next_delivery();
            change(&conn, now_ns() + u64::try_from(delay.as_nanos()).unwrap_or(0));
            conn.wake();
        }
    }

    /// Finds the host that listens at an address. Takes a round trip, and retries while there is no response.
    pub(crate) async fn reach(&self, from: &Host, address: &str) -> io::Result<Listening> {
        loop {
            let round = self.next_delivery().0 + self.next_delivery().0;
            sleep(round).await;

            let found = match self.state.lock().addresses.get(address) {
                Some(Address::Open(listening)) => Some(listening.clone()),
                Some(Address::Silent) => None,
                Some(Address::Refusing) | None => return Err(io::ErrorKind::ConnectionRefused.into()),
            };
            if let Some(listening) = found
                && !listening.host.is_paused()
                && self.can_dial(from.id(), listening.host.id())
            {
                return Ok(listening);
            }

            sleep(CONNECT_RETRY).await;
        }
    }
}

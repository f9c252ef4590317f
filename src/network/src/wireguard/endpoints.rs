//! [`Endpoints`] chooses the address at which each peer is tried. It does no IO.
//!
//! WireGuard sends to one address of a peer, its *endpoint*, and replaces that by the source of each authentic packet.
//! So it is enough that one of two nodes finds the other. As long as packets arrive, the endpoint is left alone.
//! Otherwise a *search* tries the peer's candidate addresses in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;

use super::{Change, Peer, Peers, PublicKey, Status};

/// How long each candidate is tried. WireGuard repeats its handshake after at most 5.4 s.
const TRY_FOR: Duration = Duration::from_secs(6);
/// How long an endpoint that has worked is kept in silence. WireGuard starts a new handshake after 15 s, which reaches
/// a peer that has only lost its sessions.
const KEEP_FOR: Duration = Duration::from_secs(22);

#[derive(Debug, Default)]
pub(super) struct Endpoints {
    peers: BTreeMap<PublicKey, KnownPeer>,
}

#[derive(Debug)]
struct KnownPeer {
    peer: Peer,
    received_bytes: u64,
    state: State,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Connected,
    /// Probes get no answers. A search begins at `until`, unless a packet arrives.
    Silent {
        until: Instant,
    },
    /// The candidate with the index `next` is tried at `until`, unless a packet arrives.
    Searching {
        next: usize,
        until: Instant,
    },
}

impl KnownPeer {
    fn try_candidate(&mut self, index: usize, now: Instant) -> Option<SocketAddrV4> {
        let index = index.checked_rem(self.peer.candidates.len()).unwrap_or(0);
        self.state = State::Searching { next: index + 1, until: now + TRY_FOR };
        self.peer.candidates.get(index).copied()
    }

    fn note_packets(&mut self, status: Status) {
        if std::mem::replace(&mut self.received_bytes, status.received_bytes) != status.received_bytes {
            self.state = State::Connected;
        }
    }
}

impl Endpoints {
    /// Returns the changes that give the link exactly `peers`. `found` has its present peers.
    pub(super) fn set_peers(
        &mut self,
        peers: Peers,
        found: &BTreeMap<PublicKey, Status>,
        now: Instant,
    ) -> Vec<(PublicKey, Change)> {
        let removed = found.keys().filter(|key| !peers.contains_key(key));
        let mut changes: Vec<_> = removed.map(|key| (*key, Change::Remove)).collect();

        let mut before = std::mem::take(&mut self.peers);
        for (key, peer) in peers {
            let status = found.get(&key).copied();
            let old = before.remove(&key).filter(|_| status.is_some());
            let status = status.unwrap_or_default();
            if old.as_ref().is_none_or(|old| old.peer.subnets != peer.subnets) {
                changes.push((key, Change::Subnets(peer.subnets.clone())));
            }

            // The kernel keeps its connections while the agent restarts.
            let mut known = KnownPeer { peer, received_bytes: status.received_bytes, state: State::Connected };
            let mut candidate = status.endpoint.is_none().then_some(0);
            if let Some(old) = old {
                known.state = old.state;
                known.received_bytes = old.received_bytes;
                known.note_packets(status);
                // A new candidate is tried at once, unless several nodes report the key: one of them could then keep
                // the search at its own addresses.
                if !matches!(known.state, State::Connected) {
                    let new = known.peer.candidates.iter().position(|new| !old.peer.candidates.contains(new));
                    candidate = new.filter(|_| known.peer.subnets.len() == 1);
                }
            }

            if let Some(endpoint) = candidate.and_then(|index| known.try_candidate(index, now)) {
                changes.push((key, Change::Endpoint(endpoint)));
            }
            self.peers.insert(key, known);
        }

        changes
    }

    pub(super) fn is_searching(&self) -> bool {
        self.peers.values().any(|known| !matches!(known.state, State::Connected))
    }

    /// Returns the new endpoints of the peers whose time is up. `silent` has the subnets whose last probe got no answer.
    pub(super) fn advance(
        &mut self,
        found: &BTreeMap<PublicKey, Status>,
        silent: &BTreeSet<Ipv4Net>,
        now: Instant,
    ) -> Vec<(PublicKey, Change)> {
        let mut changes = Vec::new();
        for (key, known) in &mut self.peers {
            let Some(status) = found.get(key) else { continue };
            known.note_packets(*status);

            let candidate = match known.state {
                State::Connected if known.peer.subnets.iter().all(|subnet| silent.contains(subnet)) => {
                    known.state = State::Silent { until: now + KEEP_FOR };
                    continue;
                }
                State::Silent { until } if now >= until => 0,
                State::Searching { next, until } if now >= until => next,
                _ => continue,
            };
            if let Some(endpoint) = known.try_candidate(candidate, now) {
                changes.push((*key, Change::Endpoint(endpoint)));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    const KEY: PublicKey = PublicKey([1; 32]);
    const PRIVATE: &str = "192.168.1.10:51820";
    const PUBLIC: &str = "192.0.2.1:51820";
    const MOVED: &str = "192.0.2.2:51820";

    /// A link with at most one peer, on a simulated clock.
    struct Link {
        endpoints: Endpoints,
        found: BTreeMap<PublicKey, Status>,
        subnets: Vec<Ipv4Net>,
        now: Instant,
    }

    fn subnet() -> Ipv4Net {
        "10.42.1.0/24".parse().expect("a range")
    }

    impl Link {
        fn new(candidates: &[&str]) -> Self {
            let mut link = Self {
                endpoints: Endpoints::default(),
                found: BTreeMap::new(),
                subnets: vec![subnet()],
                now: Instant::now(),
            };
            link.announce(candidates);
            link
        }

        fn announce(&mut self, candidates: &[&str]) {
            let candidates = candidates.iter().map(|text| text.parse().expect("an address")).collect();
            let peers = [(KEY, Peer { subnets: self.subnets.clone(), candidates })].into();
            let changes = self.endpoints.set_peers(peers, &self.found, self.now);
            self.apply(changes);
        }

        fn apply(&mut self, changes: Vec<(PublicKey, Change)>) {
            for (key, change) in changes {
                match change {
                    Change::Subnets(_) => _ = self.found.entry(key).or_default(),
                    Change::Endpoint(to) => self.found.get_mut(&key).expect("a peer").endpoint = Some(to.into()),
                    Change::Remove => assert!(self.found.remove(&key).is_some()),
                }
            }
        }

        fn receive_from(&mut self, source: &str) {
            let status = self.found.get_mut(&KEY).expect("a peer");
            status.endpoint = Some(source.parse().expect("an address"));
            status.received_bytes += 32;
        }

        /// Lets time pass while probes for `silent` get no answers, and returns the endpoint.
        fn after(&mut self, secs: u64, silent: &[Ipv4Net]) -> String {
            for _ in 0..secs {
                self.now += Duration::from_secs(1);
                let changes = self.endpoints.advance(&self.found, &silent.iter().copied().collect(), self.now);
                self.apply(changes);
            }
            self.found[&KEY].endpoint.as_ref().map(SocketAddr::to_string).unwrap_or_default()
        }
    }

    #[test]
    fn candidates_are_tried_in_turn_until_one_answers() {
        let mut link = Link::new(&[PRIVATE, PUBLIC]);
        assert_eq!([0, 6, 6, 6].map(|secs| link.after(secs, &[])), [PRIVATE, PUBLIC, PRIVATE, PUBLIC]);

        link.receive_from(PUBLIC);
        assert_eq!(link.after(600, &[]), PUBLIC);
        assert!(!link.endpoints.is_searching());
    }

    #[test]
    fn an_endpoint_is_kept_while_packets_arrive_from_it() {
        let mut link = Link::new(&[PRIVATE]);
        // The peer's agent does not answer probes, but its kernel acknowledges them.
        for _ in 0..5 {
            link.receive_from("192.0.2.1:1024");
            assert_eq!(link.after(10, &[subnet()]), "192.0.2.1:1024");
        }

        link.receive_from("192.0.2.1:1024");
        link.announce(&[PRIVATE, PUBLIC]);
        assert_eq!(link.after(1, &[]), "192.0.2.1:1024", "a new candidate");

        link.endpoints = Endpoints::default();
        link.announce(&[PRIVATE, PUBLIC]);
        assert_eq!(link.after(60, &[]), "192.0.2.1:1024", "a restart of the agent");
        assert_eq!(link.after(23, &[subnet()]), PRIVATE, "silence");
    }

    #[test]
    fn the_new_address_of_a_silent_peer_is_tried_at_once() {
        let mut link = Link::new(&[PRIVATE, PUBLIC]);
        link.receive_from(PUBLIC);
        assert_eq!(link.after(3, &[subnet()]), PUBLIC);

        link.announce(&[PRIVATE, MOVED, PUBLIC]);
        assert_eq!(link.after(0, &[subnet()]), MOVED);
    }

    #[test]
    fn a_node_with_the_key_of_another_does_not_hold_the_search_up() {
        let mut link = Link::new(&[PRIVATE, PUBLIC]);
        link.subnets.push("10.42.2.0/24".parse().expect("a range"));

        for port in 1..=6 {
            link.announce(&[&format!("192.0.2.9:{port}"), PUBLIC]);
            link.after(1, &[]);
        }
        assert_eq!(link.after(0, &[]), PUBLIC);
    }

    #[test]
    fn a_peer_without_candidates_gets_its_first_one() {
        let mut link = Link::new(&[]);
        assert_eq!(link.after(20, &[subnet()]), "");

        link.announce(&[PUBLIC]);
        assert_eq!(link.after(0, &[]), PUBLIC);
    }

    #[test]
    fn a_peer_that_was_removed_while_the_agent_was_stopped_is_removed() {
        let link = Link::new(&[PRIVATE]);
        let changes = Endpoints::default().set_peers(Peers::new(), &link.found, link.now);
        assert_eq!(changes, [(KEY, Change::Remove)]);
    }
}

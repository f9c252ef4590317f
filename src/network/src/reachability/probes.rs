//! [`Probes`] decides which peers to probe in each round, and which of them are unreachable. It does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use quilt_api_types::network::{UNREACHABLE_NAMES_MAX, UnreachablePeers};

/// A round probes at most this many peers that answer, and as many others, whatever the size of the cluster.
const BATCH: usize = 16;
/// How many probes in a row must fail before a peer is unreachable, and succeed before it is reachable again.
const IN_A_ROW: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) subnet: Ipv4Net,
    /// The DNS server of the peer's agent.
    pub(super) server: SocketAddrV4,
    pub(super) is_ready: bool,
}

#[derive(Debug)]
struct Peer {
    target: Target,
    /// The round of the last probe, or 0.
    round: u64,
    /// The number of probes since the last one without an answer.
    answers: u32,
    /// The number of probes since the last answer, and the time of the first of them.
    silence: Option<(u32, Instant)>,
    is_unreachable: bool,
}

impl Peer {
    fn is_in_doubt(&self) -> bool {
        self.answers == 0 || self.is_unreachable
    }
}

#[derive(Debug)]
pub(super) struct Probes {
    own_name: String,
    peers: BTreeMap<String, Peer>,
    round: u64,
    has_judged: bool,
}

impl Probes {
    pub(super) fn new(own_name: &str) -> Self {
        Self { own_name: own_name.to_owned(), peers: BTreeMap::new(), round: 0, has_judged: false }
    }

    /// Replaces the peers. One that has changed, for example by becoming ready, starts without a history.
    pub(super) fn set_targets(&mut self, targets: Vec<(String, Target)>) {
        let mut before = std::mem::take(&mut self.peers);
        for (name, target) in targets {
            let new = Peer { target, round: 0, answers: 0, silence: None, is_unreachable: false };
            let peer = before.remove(&name).filter(|known| known.target == target).unwrap_or(new);
            self.peers.insert(name, peer);
        }
    }

    /// Returns the servers to probe: those that have waited longest. Peers that are not ready are among them, because
    /// WireGuard tries other addresses only for a peer whose probes fail.
    pub(super) fn begin_round(&mut self) -> Vec<SocketAddrV4> {
        self.round += 1;

        // Each node begins with the names after its own, which spreads the load.
        let mut order: Vec<_> = self.peers.iter_mut().collect();
        order.sort_by_key(|(name, peer)| (peer.round, **name < self.own_name));
        let (in_doubt, others): (Vec<_>, Vec<_>) = order.into_iter().partition(|(_, peer)| peer.is_in_doubt());

        let mut servers = Vec::new();
        for (_, peer) in in_doubt.into_iter().take(BATCH).chain(others.into_iter().take(BATCH)) {
            peer.round = self.round;
            servers.push(peer.target.server);
        }
        servers
    }

    /// Records the answers to the probes that were sent at `begun`.
    pub(super) fn end_round(&mut self, answered: &BTreeSet<SocketAddrV4>, begun: Instant) {
        for peer in self.peers.values_mut().filter(|peer| peer.round == self.round) {
            if answered.contains(&peer.target.server) {
                peer.answers = peer.answers.saturating_add(1);
                peer.silence = None;
            } else {
                let (misses, since) = peer.silence.unwrap_or((0, begun));
                peer.answers = 0;
                peer.silence = Some((misses.saturating_add(1), since));
            }
        }
    }

    pub(super) fn list_silent(&self) -> BTreeSet<Ipv4Net> {
        self.peers.values().filter(|peer| peer.silence.is_some()).map(|peer| peer.target.subnet).collect()
    }

    /// Returns the ready peers that have been silent for `silence_max`, and have not recovered since.
    ///
    /// Returns `None` until that is known for every peer, so that a restart of the agent does not clear the condition.
    pub(super) fn judge(&mut self, silence_max: Duration, now: Instant) -> Option<UnreachablePeers> {
        let mut unreachable = UnreachablePeers::default();
        let mut is_complete = true;
        for (name, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.target.is_ready) {
            let is_lost = peer.silence.is_some_and(|(misses, since)| misses >= IN_A_ROW && now - since >= silence_max);
            peer.is_unreachable = is_lost || (peer.is_unreachable && peer.answers < IN_A_ROW);
            is_complete &= peer.is_unreachable || peer.answers > 0;

            if peer.is_unreachable {
                unreachable.count += 1;
                if unreachable.names.len() < UNREACHABLE_NAMES_MAX {
                    unreachable.names.push(name.clone());
                }
            }
        }

        self.has_judged |= is_complete;
        self.has_judged.then_some(unreachable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE_MAX: Duration = Duration::from_secs(60);
    /// The rounds after which a peer that has been silent from the start is reported.
    const ROUNDS: usize = 31;

    /// A node with the peers `n0`, `n1` and so on. The port of a peer's server is its number.
    struct Node {
        probes: Probes,
        now: Instant,
    }

    impl Node {
        fn new(peers: u16) -> Self {
            let mut node = Self { probes: Probes::new("n5"), now: Instant::now() };
            node.set_peers(peers, |_| true);
            node
        }

        fn set_peers(&mut self, peers: u16, is_ready: impl Fn(u16) -> bool) {
            let subnet = "10.42.1.0/24".parse().expect("a range");
            let target =
                |n| Target { subnet, server: SocketAddrV4::new([10, 42, 1, 1].into(), n), is_ready: is_ready(n) };
            self.probes.set_targets((0..peers).map(|n| (format!("n{n}"), target(n))).collect());
        }

        /// Runs rounds, and returns the last report.
        fn run(&mut self, rounds: usize, answers: impl Fn(u16) -> bool) -> Option<UnreachablePeers> {
            let mut report = None;
            for _ in 0..rounds {
                let asked = self.probes.begin_round();
                assert!(asked.len() <= 2 * BATCH);
                self.probes.end_round(&asked.into_iter().filter(|server| answers(server.port())).collect(), self.now);
                report = self.probes.judge(SILENCE_MAX, self.now);
                self.now += Duration::from_secs(2);
            }
            report
        }

        fn names(&mut self, rounds: usize, answers: impl Fn(u16) -> bool) -> String {
            self.run(rounds, answers).expect("a report").names.join(" ")
        }
    }

    #[test]
    fn nothing_is_reported_before_every_peer_is_judged() {
        let mut node = Node::new(3);
        assert_eq!(node.run(ROUNDS - 1, |n| n != 1), None);
        assert_eq!(node.names(1, |n| n != 1), "n1");
    }

    #[test]
    fn a_line_that_loses_packets_changes_no_report() {
        let mut node = Node::new(1);
        for _ in 0..10 {
            assert_eq!(node.names(1, |_| true), "");
            assert_eq!(node.names(ROUNDS - 1, |_| false), "");
        }

        for _ in 0..10 {
            assert_eq!(node.names(1, |_| false), "n0");
            assert_eq!(node.names(2, |_| true), "n0");
        }
        assert_eq!(node.names(1, |_| true), "");
    }

    #[test]
    fn a_peer_that_is_down_is_not_blamed_and_gets_time_when_it_is_back() {
        let mut node = Node::new(2);
        node.set_peers(2, |n| n == 0);
        assert_eq!(node.names(100, |n| n == 0), "");

        node.set_peers(2, |_| true);
        assert_eq!(node.names(ROUNDS - 1, |n| n == 0), "");
        assert_eq!(node.names(1, |n| n == 0), "n1");
    }

    #[test]
    fn a_large_cluster_is_covered_and_its_report_is_bounded() {
        let mut node = Node::new(1_000);
        assert_eq!(node.names(63, |_| true), "");
        assert_eq!(node.names(63 + ROUNDS, |n| n != 777), "n777");

        let report = node.run(63 * 4, |_| false).expect("a report");
        assert_eq!((report.count, report.names.len()), (1_000, UNREACHABLE_NAMES_MAX));
    }
}

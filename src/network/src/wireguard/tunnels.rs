//! [`Tunnels`]: WireGuard for many peers, without IO. boringtun has the protocol and the cryptography for one peer.
//! This module finds the peer of each packet, checks the source of what a peer sends, and follows a peer that moves.
//!
//! A *packet* is plain IP, and a *datagram* is its encrypted form, or a message of the handshake.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519;
use ipnet::Ipv4Net;

use super::{Change, KEEPALIVE_SECS, PrivateKey, PublicKey, Status};

/// The size of the largest packet or datagram.
pub(super) const PACKET_BYTES_MAX: usize = 65_535;
/// boringtun panics unless its buffer has room for the packet and for these bytes.
const OVERHEAD_BYTES: usize = 32;
/// Above this many checks of handshakes in a second, a sender has to prove its address with a cookie first. Each
/// handshake is checked twice.
const HANDSHAKE_CHECKS_MAX: u64 = 400;
/// The upper 24 bits of a session's index are the number of its peer.
const SESSION_BITS: u32 = 8;

/// Where the results go. Both methods may drop what they get.
pub(super) trait Output {
    fn send_datagram(&self, datagram: &[u8], to: SocketAddr);
    fn deliver_packet(&self, packet: &[u8]);
}

struct Peer {
    tunnel: Tunn,
    number: u32,
    subnets: Vec<Ipv4Net>,
    status: Status,
}

impl Peer {
    /// Sends the datagram in `result`. Returns whether it has one.
    fn send(&self, result: &TunnResult<'_>, output: &impl Output) -> bool {
        let TunnResult::WriteToNetwork(datagram) = result else { return false };
        if let Some(endpoint) = self.status.endpoint {
            output.send_datagram(datagram, endpoint);
        }
        true
    }
}

pub(super) struct Tunnels {
    key: PrivateKey,
    public_key: x25519::PublicKey,
    limiter: Arc<RateLimiter>,
    peers: HashMap<PublicKey, Peer>,
    by_number: HashMap<u32, PublicKey>,
    by_subnet: BTreeMap<Ipv4Net, PublicKey>,
    last_number: u32,
    buffer: Vec<u8>,
}

impl Tunnels {
    pub(super) fn new(key: &PrivateKey) -> Self {
        let public_key = x25519::PublicKey::from(&key.0);
        Self {
            key: key.clone(),
            public_key,
            limiter: Arc::new(RateLimiter::new(&public_key, HANDSHAKE_CHECKS_MAX)),
            peers: HashMap::new(),
            by_number: HashMap::new(),
            by_subnet: BTreeMap::new(),
            last_number: 0,
            buffer: vec![0; PACKET_BYTES_MAX + OVERHEAD_BYTES],
        }
    }

    pub(super) fn read(&self) -> BTreeMap<PublicKey, Status> {
        self.peers.iter().map(|(key, peer)| (*key, peer.status)).collect()
    }

    pub(super) fn change(&mut self, key: PublicKey, change: Change, output: &impl Output) {
        match change {
            Change::Subnets(subnets) => {
                self.forget_subnets(key);
                self.by_subnet.extend(subnets.iter().map(|subnet| (*subnet, key)));
                match self.peers.get_mut(&key) {
                    Some(peer) => peer.subnets = subnets,
                    None => self.add(key, subnets),
                }
            }
            Change::Endpoint(endpoint) => {
                let Some(peer) = self.peers.get_mut(&key) else { return };
                peer.status.endpoint = Some(endpoint.into());
                let handshake = peer.tunnel.format_handshake_initiation(&mut self.buffer, true);
                peer.send(&handshake, output);
            }
            Change::Remove => {
                self.forget_subnets(key);
                if let Some(peer) = self.peers.remove(&key) {
                    self.by_number.remove(&peer.number);
                }
            }
        }
    }

    fn add(&mut self, key: PublicKey, subnets: Vec<Ipv4Net>) {
        let mut number = self.last_number;
        while number == self.last_number || self.by_number.contains_key(&number) {
            number = (number + 1) & (u32::MAX >> SESSION_BITS);
        }
        self.last_number = number;

        let limiter = Some(Arc::clone(&self.limiter));
        let tunnel = Tunn::new(self.key.0.clone(), key.0.into(), None, Some(KEEPALIVE_SECS), number, limiter);
        self.peers.insert(key, Peer { tunnel, number, subnets, status: Status::default() });
        self.by_number.insert(number, key);
    }

    fn forget_subnets(&mut self, key: PublicKey) {
        for subnet in self.peers.get(&key).into_iter().flat_map(|peer| &peer.subnets) {
            // Another peer may have got the subnet meanwhile.
            if self.by_subnet.get(subnet) == Some(&key) {
                self.by_subnet.remove(subnet);
            }
        }
    }

    /// Encrypts a packet for the peer that has its destination. Without a session, it waits for the handshake.
    pub(super) fn send(&mut self, packet: &[u8], output: &impl Output) {
        let Some(IpAddr::V4(destination)) = Tunn::dst_address(packet) else { return };
        let nearest = self.by_subnet.range(..=Ipv4Net::from(destination)).next_back();
        let Some((_, key)) = nearest.filter(|(subnet, _)| subnet.contains(&destination)) else { return };
        let Some(peer) = self.peers.get_mut(key) else { return };

        let encrypted = peer.tunnel.encapsulate(packet, &mut self.buffer);
        peer.send(&encrypted, output);
    }

    /// Handles a datagram, which anybody may have sent.
    pub(super) fn receive(&mut self, datagram: &[u8], source: SocketAddr, output: &impl Output) {
        let message = match self.limiter.verify_packet(Some(source.ip()), datagram, &mut self.buffer) {
            Ok(message) => message,
            Err(TunnResult::WriteToNetwork(cookie)) => return output.send_datagram(cookie, source),
            Err(_) => return,
        };
        let Some(peer) = self.find_sender(&message).and_then(|key| self.peers.get_mut(&key)) else { return };

        match peer.tunnel.decapsulate(Some(source.ip()), datagram, &mut self.buffer) {
            TunnResult::Err(_) => return,
            TunnResult::WriteToNetwork(answer) => {
                output.send_datagram(answer, source);
                // A cookie is sent before the sender has proved anything.
                if matches!(Tunn::parse_incoming_packet(answer), Ok(Packet::PacketCookieReply(_))) {
                    return;
                }
            }
            TunnResult::WriteToTunnelV4(packet, from) if peer.subnets.iter().any(|subnet| subnet.contains(&from)) => {
                output.deliver_packet(packet);
            }
            // Whoever has seen a handshake can answer it with a cookie.
            _ if matches!(message, Packet::PacketCookieReply(_)) => return,
            _ => {}
        }

        peer.status.endpoint = Some(source);
        peer.status.received_bytes += datagram.len() as u64;

        // Send the packets that have waited for the session. The side that answers a handshake may use the session
        // only once the other side has used it.
        let mut may_have_more = !matches!(message, Packet::HandshakeInit(_));
        while may_have_more {
            let queued = peer.tunnel.decapsulate(None, &[], &mut self.buffer);
            may_have_more = peer.send(&queued, output);
        }
    }

    fn find_sender(&self, message: &Packet<'_>) -> Option<PublicKey> {
        let session = match message {
            Packet::HandshakeInit(initiation) => {
                let sender = parse_handshake_anon(&self.key.0, &self.public_key, initiation).ok()?;
                return Some(PublicKey(sender.peer_static_public));
            }
            Packet::HandshakeResponse(response) => response.receiver_idx,
            Packet::PacketCookieReply(cookie) => cookie.receiver_idx,
            Packet::PacketData(data) => data.receiver_idx,
        };
        self.by_number.get(&(session >> SESSION_BITS)).copied()
    }

    /// Sends the keepalives and the handshakes that are due. It has to be called every second.
    pub(super) fn tick(&mut self, output: &impl Output) {
        self.limiter.reset_count();
        for peer in self.peers.values_mut() {
            let due = peer.tunnel.update_timers(&mut self.buffer);
            peer.send(&due, output);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::net::SocketAddrV4;

    use proptest::prelude::*;

    use super::*;

    #[derive(Default)]
    struct Recorded {
        datagrams: RefCell<Vec<(Vec<u8>, SocketAddr)>>,
        packets: RefCell<Vec<Vec<u8>>>,
    }

    impl Output for Recorded {
        fn send_datagram(&self, datagram: &[u8], to: SocketAddr) {
            self.datagrams.borrow_mut().push((datagram.to_vec(), to));
        }

        fn deliver_packet(&self, packet: &[u8]) {
            self.packets.borrow_mut().push(packet.to_vec());
        }
    }

    /// Node `n` has the subnet 10.42.n.0/24.
    struct Node {
        tunnels: Tunnels,
        address: SocketAddrV4,
        output: Recorded,
    }

    fn key(n: u8) -> PrivateKey {
        PrivateKey([n; 32].into())
    }

    impl Node {
        fn new(n: u8, peer: u8) -> Self {
            let address = SocketAddrV4::new([192, 0, 2, n].into(), 51820);
            let mut node = Self { tunnels: Tunnels::new(&key(n)), address, output: Recorded::default() };
            node.change(peer, Change::Subnets(vec![format!("10.42.{peer}.0/24").parse().expect("a range")]));
            node
        }

        fn change(&mut self, peer: u8, change: Change) {
            self.tunnels.change(key(peer).public(), change, &self.output);
        }

        /// Sends a packet, and returns whether it arrives.
        fn reaches(&mut self, other: &mut Self, packet: &[u8]) -> bool {
            self.tunnels.send(packet, &self.output);
            while self.transmit(other) | other.transmit(self) {}
            other.output.packets.take() == [packet]
        }

        fn transmit(&self, other: &mut Self) -> bool {
            let datagrams = self.output.datagrams.take();
            for (datagram, _) in datagrams.iter().filter(|(_, to)| *to == other.address.into()) {
                assert!(!datagram.windows(8).any(|part| part == b"xxxxxxxx"), "plain text");
                other.tunnels.receive(datagram, self.address.into(), &other.output);
            }
            !datagrams.is_empty()
        }
    }

    fn packet(from: u8, to: u8, length: u16) -> Vec<u8> {
        let mut packet =
            [&[0x45, 0][..], &length.to_be_bytes(), &[0; 8], &[10, 42, from, 2], &[10, 42, to, 2]].concat();
        packet.resize(length.into(), b'x');
        packet
    }

    /// Only the first node knows where the other is.
    fn connect() -> (Node, Node) {
        let mut one = Node::new(1, 2);
        let mut two = Node::new(2, 1);
        one.change(2, Change::Endpoint(two.address));
        assert!(one.reaches(&mut two, &packet(1, 2, 100)));
        (one, two)
    }

    #[test]
    fn packets_of_any_size_pass_in_both_directions() {
        let (mut one, mut two) = connect();
        assert!(two.reaches(&mut one, &packet(2, 1, 20)));
        assert!(one.reaches(&mut two, &packet(1, 2, 65_000)));
    }

    #[test]
    fn a_peer_sends_only_from_its_subnet() {
        let (mut one, mut two) = connect();
        assert!(!one.reaches(&mut two, &packet(3, 2, 100)));
        assert!(!one.reaches(&mut two, &packet(1, 3, 100)));
    }

    #[test]
    fn a_peer_that_moves_is_followed_but_a_replay_is_not() {
        let (mut one, mut two) = connect();
        one.address.set_port(1024);
        one.tunnels.send(&packet(1, 2, 100), &one.output);
        let (datagram, _) = one.output.datagrams.take().remove(0);

        two.tunnels.receive(&datagram, one.address.into(), &two.output);
        two.tunnels.receive(&datagram, "192.0.2.9:9".parse().expect("an address"), &two.output);
        assert_eq!(two.output.packets.borrow().len(), 1);
        assert!(two.reaches(&mut one, &packet(2, 1, 100)));
    }

    #[test]
    fn a_removed_key_has_neither_its_session_nor_a_new_one() {
        let (mut one, mut two) = connect();
        two.change(1, Change::Remove);
        assert!(!one.reaches(&mut two, &packet(1, 2, 100)));

        one.change(2, Change::Endpoint(two.address));
        assert!(one.transmit(&mut two));
        assert!(two.output.datagrams.take().is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// The lengths are those of the four messages, and the index is that of an existing session.
        #[test]
        fn forged_datagrams_change_nothing(
            kind in 0..6_u8,
            length in prop::sample::select(vec![0, 3, 32, 64, 92, 148, PACKET_BYTES_MAX]),
            filler: u8,
        ) {
            let (mut one, mut two) = connect();
            let before = two.tunnels.read();
            let mut datagram = vec![kind, 0, 0, 0, 1, 1, 0, 0];
            datagram.resize(length, filler);

            two.tunnels.receive(&datagram, "192.0.2.9:9".parse().expect("an address"), &two.output);
            prop_assert_eq!(two.tunnels.read(), before);
            prop_assert!(one.reaches(&mut two, &packet(1, 2, 100)));
        }
    }
}

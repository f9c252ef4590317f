//! Configures the kernel's WireGuard by generic netlink.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use ipnet::Ipv4Net;
use rustix::net::netlink;

use super::{Change, KEEPALIVE_SECS, PrivateKey, PublicKey, Status};
use crate::host::messages::{
    Header, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Socket, attribute, find, split, text_attribute,
};
use crate::layout::WIREGUARD_LINK;

/// Defines constants, and for the tests a list of their names and values.
macro_rules! constants {
    ($($name:ident: $kind:ty = $value:literal;)*) => {
        $(const $name: $kind = $value;)*
        #[cfg(test)]
        fn list_constants() -> Vec<(&'static str, u32)> {
            vec![$((stringify!($name), Into::<u64>::into($name) as u32)),*]
        }
    };
}

// From linux/{genetlink,wireguard}.h and sys/socket.h.
constants! {
    GENL_ID_CTRL: u16 = 0x10;
    CTRL_CMD_GETFAMILY: u8 = 3;
    CTRL_ATTR_FAMILY_ID: u16 = 1;
    CTRL_ATTR_FAMILY_NAME: u16 = 2;
    WG_GENL_VERSION: u8 = 1;
    WG_CMD_GET_DEVICE: u8 = 0;
    WG_CMD_SET_DEVICE: u8 = 1;
    WGDEVICE_A_IFNAME: u16 = 2;
    WGDEVICE_A_PRIVATE_KEY: u16 = 3;
    WGDEVICE_A_LISTEN_PORT: u16 = 6;
    WGDEVICE_A_PEERS: u16 = 8;
    WGPEER_A_PUBLIC_KEY: u16 = 1;
    WGPEER_A_FLAGS: u16 = 3;
    WGPEER_A_ENDPOINT: u16 = 4;
    WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: u16 = 5;
    WGPEER_A_RX_BYTES: u16 = 7;
    WGPEER_A_ALLOWEDIPS: u16 = 9;
    WGPEER_F_REMOVE_ME: u32 = 1;
    WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
    WGPEER_F_UPDATE_ONLY: u32 = 4;
    WGALLOWEDIP_A_FAMILY: u16 = 1;
    WGALLOWEDIP_A_IPADDR: u16 = 2;
    WGALLOWEDIP_A_CIDR_MASK: u16 = 3;
    AF_INET: u16 = 2;
    AF_INET6: u16 = 10;
}
const WG_GENL_NAME: &str = "wireguard";
/// The most subnets of one peer that fit into an attribute, whose length has 16 bits.
const SUBNETS_MAX: usize = 2_000;

pub(super) struct Device {
    socket: Socket,
    /// The number that the kernel has given the family `wireguard`.
    family: u16,
}

impl Device {
    /// Gives the existing link its key and its port. The kernel keeps its sessions if both are unchanged.
    pub(super) fn open(key: &PrivateKey, port: u16) -> io::Result<Self> {
        let mut socket = Socket::open(netlink::GENERIC)?;
        let family = find_family(&mut socket, WG_GENL_NAME)?;
        let mut device = Self { socket, family: family.ok_or(io::ErrorKind::Unsupported)? };

        let key = attribute(WGDEVICE_A_PRIVATE_KEY, key.0.as_bytes());
        device.set(&[key, attribute(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes())].concat())?;
        Ok(device)
    }

    pub(super) fn change(&mut self, key: PublicKey, change: &Change) -> io::Result<()> {
        self.set(&encode(key, change))
    }

    fn set(&mut self, attributes: &[u8]) -> io::Result<()> {
        let header = Header { kind: self.family, flags: NLM_F_ACK, of_protocol: command(WG_CMD_SET_DEVICE) };
        let link = text_attribute(WGDEVICE_A_IFNAME, WIREGUARD_LINK);
        self.socket.request(header, &[&link, attributes].concat(), |_| {})
    }

    pub(super) fn read(&mut self) -> io::Result<BTreeMap<PublicKey, Status>> {
        let header = Header { kind: self.family, flags: NLM_F_DUMP, of_protocol: command(WG_CMD_GET_DEVICE) };
        let link = text_attribute(WGDEVICE_A_IFNAME, WIREGUARD_LINK);

        let mut peers = BTreeMap::new();
        self.socket.request(header, &link, |message| peers.extend(decode(message)))?;
        Ok(peers)
    }
}

/// Returns a `genlmsghdr`.
const fn command(command: u8) -> [u8; 4] {
    [command, WG_GENL_VERSION, 0, 0]
}

fn find_family(socket: &mut Socket, name: &str) -> io::Result<Option<u16>> {
    let header = Header { kind: GENL_ID_CTRL, flags: NLM_F_ACK, of_protocol: command(CTRL_CMD_GETFAMILY) };

    let mut family = None;
    socket.request(header, &text_attribute(CTRL_ATTR_FAMILY_NAME, name), |message| {
        family = read(message, CTRL_ATTR_FAMILY_ID).map(u16::from_ne_bytes);
    })?;
    Ok(family)
}

fn read<const N: usize>(attributes: &[u8], kind: u16) -> Option<[u8; N]> {
    find(attributes, &[kind])?.try_into().ok()
}

/// Returns an attribute that contains others. The items of a list have the type 0.
fn nest(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NLA_F_NESTED, &attributes.concat())
}

fn encode(key: PublicKey, change: &Change) -> Vec<u8> {
    let flags = |flags: u32| attribute(WGPEER_A_FLAGS, &flags.to_ne_bytes());

    let mut peer = vec![attribute(WGPEER_A_PUBLIC_KEY, &key.0)];
    match change {
        Change::Subnets(subnets) => {
            let subnets: Vec<_> = subnets.iter().take(SUBNETS_MAX).copied().map(encode_subnet).collect();
            peer.push(flags(WGPEER_F_REPLACE_ALLOWEDIPS));
            peer.push(attribute(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL, &KEEPALIVE_SECS.to_ne_bytes()));
            peer.push(nest(WGPEER_A_ALLOWEDIPS, &subnets));
        }
        Change::Endpoint(endpoint) => {
            peer.push(flags(WGPEER_F_UPDATE_ONLY));
            peer.push(attribute(WGPEER_A_ENDPOINT, &encode_endpoint(*endpoint)));
        }
        Change::Remove => peer.push(flags(WGPEER_F_REMOVE_ME)),
    }
    nest(WGDEVICE_A_PEERS, &[nest(0, &peer)])
}

fn encode_subnet(subnet: Ipv4Net) -> Vec<u8> {
    let family = attribute(WGALLOWEDIP_A_FAMILY, &AF_INET.to_ne_bytes());
    let address = attribute(WGALLOWEDIP_A_IPADDR, &subnet.network().octets());
    nest(0, &[family, address, attribute(WGALLOWEDIP_A_CIDR_MASK, &[subnet.prefix_len()])])
}

/// Returns a `sockaddr_in`.
fn encode_endpoint(endpoint: SocketAddrV4) -> Vec<u8> {
    [&AF_INET.to_ne_bytes()[..], &endpoint.port().to_be_bytes(), &endpoint.ip().octets(), &[0; 8]].concat()
}

/// Reads the peers in one message of a dump. If the subnets of a peer continue in the next message, the peer appears
/// there again without its counters, and is skipped.
fn decode(message: &[u8]) -> impl Iterator<Item = (PublicKey, Status)> {
    split(find(message, &[WGDEVICE_A_PEERS]).unwrap_or_default()).filter_map(|(_, peer)| {
        let key = PublicKey(read(peer, WGPEER_A_PUBLIC_KEY)?);
        let received_bytes = u64::from_ne_bytes(read(peer, WGPEER_A_RX_BYTES)?);
        let endpoint = find(peer, &[WGPEER_A_ENDPOINT]).and_then(decode_endpoint);
        Some((key, Status { endpoint, received_bytes }))
    })
}

/// Reads a `sockaddr_in` or a `sockaddr_in6`.
fn decode_endpoint(bytes: &[u8]) -> Option<SocketAddr> {
    let (family, rest) = bytes.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    let address = match u16::from_ne_bytes(*family) {
        AF_INET => Ipv4Addr::from(*rest.first_chunk::<4>()?).into(),
        AF_INET6 => Ipv6Addr::from(*rest.get(4..)?.first_chunk::<16>()?).into(),
        _ => return None,
    };
    Some(SocketAddr::new(address, u16::from_be_bytes(*port)))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{Command, Stdio};

    use super::*;

    const KEY: PublicKey = PublicKey([0xaa; 32]);

    /// The C compiler, which the build needs anyway, compares the constants with the headers of this machine.
    #[test]
    fn the_constants_are_those_of_the_kernel() {
        let mut source =
            "#include <netinet/in.h>\n#include <linux/genetlink.h>\n#include <linux/wireguard.h>\n".to_owned();
        let sizes = [("sizeof(struct sockaddr_in)", 16), ("sizeof(struct genlmsghdr)", 4), ("WG_KEY_LEN", 32)];
        for (name, value) in list_constants().into_iter().chain(sizes) {
            source += &format!("_Static_assert({name} == {value}, \"{name}\");\n");
        }

        let compiler = Command::new("cc").args(["-fsyntax-only", "-xc", "-"]).stdin(Stdio::piped()).spawn();
        let mut compiler = compiler.expect("a C compiler");
        compiler.stdin.take().expect("piped").write_all(source.as_bytes()).expect("writes");
        assert!(compiler.wait().expect("ends").success());
    }

    /// Each attribute is its length, its type and its value, as `linux/wireguard.h` describes them.
    #[test]
    #[cfg(target_endian = "little")]
    fn changes_are_encoded_as_the_header_describes() {
        let key = format!("2400 0100 {}", "aa".repeat(32));
        let subnet = "1c00 0080  0600 0100 0200 0000  0800 0200 0a2a0100  0500 0300 18 000000";
        for (change, expected) in [
            (Change::Remove, format!("3400 0880  3000 0080  {key}  0800 0300 01000000")),
            (
                Change::Endpoint("192.0.2.1:51820".parse().expect("an address")),
                format!(
                    "4800 0880  4400 0080  {key}  0800 0300 04000000  1400 0400 0200 ca6c c0000201 0000000000000000"
                ),
            ),
            (
                Change::Subnets(vec!["10.42.1.0/24".parse().expect("a range")]),
                format!("5c00 0880  5800 0080  {key}  0800 0300 02000000  0600 0500 1900 0000  2000 0980 {subnet}"),
            ),
        ] {
            let encoded: String = encode(KEY, &change).iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(encoded, expected.replace(' ', ""), "{change:?}");
        }
    }

    #[test]
    fn a_peer_that_continues_in_a_dump_keeps_its_status() {
        let endpoint: SocketAddrV4 = "192.0.2.1:51820".parse().expect("an address");
        let key = attribute(WGPEER_A_PUBLIC_KEY, &KEY.0);
        let counter = attribute(WGPEER_A_RX_BYTES, &148_u64.to_ne_bytes());
        let first = nest(0, &[key.clone(), counter, attribute(WGPEER_A_ENDPOINT, &encode_endpoint(endpoint))]);
        let continued = nest(0, &[key, nest(WGPEER_A_ALLOWEDIPS, &[])]);
        let message = [text_attribute(WGDEVICE_A_IFNAME, WIREGUARD_LINK), nest(WGDEVICE_A_PEERS, &[first, continued])];

        let expected = Status { endpoint: Some(endpoint.into()), received_bytes: 148 };
        assert_eq!(decode(&message.concat()).collect::<Vec<_>>(), [(KEY, expected)]);
    }

    proptest::proptest! {
        #[test]
        fn no_dump_causes_a_panic(peer: Vec<u8>, endpoint: Vec<u8>) {
            let message = nest(WGDEVICE_A_PEERS, &[nest(0, &[peer])]);
            proptest::prop_assert!(decode(&message).count() <= 1);
            proptest::prop_assert!(decode_endpoint(&endpoint).is_none() || endpoint.len() >= 8);
        }
    }

    /// Every kernel has the family `nlctrl`, by which the others are found.
    #[test]
    fn the_kernel_resolves_the_names_of_families() {
        let mut socket = Socket::open(netlink::GENERIC).expect("a socket");
        assert_eq!(find_family(&mut socket, "nlctrl").expect("answers"), Some(GENL_ID_CTRL));
    }
}

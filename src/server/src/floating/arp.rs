//! ARP probes and announcements (RFC 5227) on one Ethernet interface.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{LinkAddr, MsgFlags, bind, sendto};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, eth, socket_with};

/// How long a probe waits for an answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// The EtherType of ARP; then Ethernet and IPv4, and the lengths of their addresses.
const HEADER: [u8; 8] = [8, 6, 0, 1, 8, 0, 6, 4];
const REQUEST: [u8; 2] = [0, 1];

pub(super) struct Arp {
    /// The socket for sending. It has no protocol, and so receives nothing.
    socket: OwnedFd,
    link: LinkAddr,
}

impl Arp {
    pub(super) fn open(link: LinkAddr) -> io::Result<Self> {
        Ok(Self { socket: open_socket(None)?, link })
    }

    /// Announces to the neighbours that `ip` is now on this interface (gratuitous ARP).
    pub(super) fn announce(&self, ip: Ipv4Addr) -> io::Result<()> {
        self.broadcast_request(ip, ip)
    }

    /// Returns the MAC address of another host that has `ip`. A probe changes no neighbour's ARP cache.
    pub(super) async fn probe(&self, ip: Ipv4Addr) -> io::Result<Option<String>> {
        let socket = open_socket(Some(eth::ARP))?;
        bind(socket.as_raw_fd(), &self.link)?;
        self.broadcast_request(Ipv4Addr::UNSPECIFIED, ip)?;
        tokio::time::sleep(PROBE_TIMEOUT).await;

        let find_answer = move || {
            let mut frame = [0; 42];
            while rustix::io::read(&socket, &mut frame).is_ok() {
                let header = &frame[12..20];
                let sender_mac = &frame[22..28];
                let sender_ip = &frame[28..32];
                if header == HEADER && sender_ip == ip.octets() {
                    return Some(sender_mac.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":"));
                }
            }
            None
        };

        // The closure drops the socket on a blocking thread, because closing a packet socket takes the kernel many
        // milliseconds.
        Ok(tokio::task::spawn_blocking(find_answer).await?)
    }

    fn broadcast_request(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let mac = self.link.addr().unwrap_or_default();
        let frame = [&[0xff; 6][..], &mac, &HEADER, &REQUEST, &mac, &sender.octets(), &[0; 6], &target.octets()];
        sendto(self.socket.as_raw_fd(), &frame.concat(), &self.link, MsgFlags::empty())?;
        Ok(())
    }
}

fn open_socket(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, protocol)?)
}

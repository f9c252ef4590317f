//! [`Socket`]: a small blocking client for the netlink protocols that `rtnetlink` does not speak: netfilter and generic
//! netlink. In both, a message is the netlink header, four bytes of the protocol, and attributes.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};

// From linux/netlink.h.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
pub(crate) const NLM_F_ACK: u16 = 4;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
pub(crate) const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;
const HEADER_BYTES: usize = 16;

/// The headers of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    /// The `nfgenmsg` or the `genlmsghdr`.
    pub(crate) of_protocol: [u8; 4],
}

pub(crate) struct Socket {
    fd: OwnedFd,
    buffer: Vec<u8>,
}

impl Socket {
    pub(crate) fn open(protocol: Protocol) -> io::Result<Self> {
        let fd =
            rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol))?;
        Ok(Self { fd, buffer: vec![0; 32 * 1024] })
    }

    /// Sends a request, and calls `each` with the attributes of every object in the response. A missing object is not
    /// an error.
    pub(crate) fn request(&mut self, header: Header, attributes: &[u8], mut each: impl FnMut(&[u8])) -> io::Result<()> {
        let length = (HEADER_BYTES + header.of_protocol.len() + attributes.len()) as u32;
        let kind = header.kind.to_ne_bytes();
        let flags = (NLM_F_REQUEST | header.flags).to_ne_bytes();
        let request = [&length.to_ne_bytes()[..], &kind, &flags, &[0; 8], &header.of_protocol, attributes].concat();
        rustix::net::send(&self.fd, &request, SendFlags::empty())?;

        loop {
            let receive = || rustix::net::recv(&self.fd, &mut self.buffer[..], RecvFlags::empty());
            let (received, _) = rustix::io::retry_on_intr(receive)?;
            let mut rest = &self.buffer[..received];
            while let [a, b, c, d, e, f, ..] = *rest {
                let length = u32::from_ne_bytes([a, b, c, d]) as usize;
                let body = rest.get(HEADER_BYTES..length).and_then(<[u8]>::split_first_chunk);
                let (code, attributes) = body.ok_or(io::ErrorKind::InvalidData)?;
                match (u16::from_ne_bytes([e, f]), i32::from_ne_bytes(*code).saturating_neg()) {
                    (NLMSG_ERROR | NLMSG_DONE, code) if code <= 0 || code == Errno::NOENT.raw_os_error() => {
                        return Ok(());
                    }
                    (NLMSG_ERROR | NLMSG_DONE, code) => return Err(io::Error::from_raw_os_error(code)),
                    _ => each(attributes),
                }
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
}

pub(crate) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(value.len() as u16 + 4).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Returns an attribute whose value is a C string.
pub(crate) fn text_attribute(kind: u16, text: &str) -> Vec<u8> {
    attribute(kind, format!("{text}\0").as_bytes())
}

/// Returns the type and the value of each attribute.
pub(crate) fn split(mut attributes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let [a, b, c, d, ..] = *attributes else { return None };
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = attributes.get(4..length)?;
        attributes = attributes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([c, d]) & NLA_TYPE_MASK, value))
    })
}

/// Returns the value at a path of nested attributes.
pub(crate) fn find<'a>(attributes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(attributes, |within, wanted| Some(split(within).find(|(kind, _)| kind == wanted)?.1))
}

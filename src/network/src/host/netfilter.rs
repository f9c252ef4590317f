//! The kernel's table and its tracked connections. What is asked often goes by netlink, without a program.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use serde_json::Value;

use super::{run, run_json};
use crate::rules::{CLIENTS_PREFIX, MAIN_CHAIN, TABLE_NAME};

// From linux/netlink.h and linux/netfilter/{nfnetlink_conntrack,nf_tables}.h.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;
const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const NFT_MSG_GETTABLE: u16 = 0xa01;
const NFT_MSG_GETRULE: u16 = 0xa07;
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_HANDLE: u16 = 4;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const IPPROTO_UDP: u8 = 17;
const HEADER_BYTES: usize = 16;
/// Follows the header: the family IPv4, and a version and an ID of 0.
const IPV4_HEADER: [u8; 4] = [2, 0, 0, 0];

pub(crate) async fn apply(transaction: &str) -> Result<(), String> {
    if transaction.is_empty() { Ok(()) } else { run("nft", &["-f", "-"], transaction).await.map(drop) }
}

/// Applies a transaction that replaces the table. Clients of Services with session affinity keep their endpoints.
pub(crate) async fn replace(mut transaction: String) -> Result<(), String> {
    if transaction.contains(CLIENTS_PREFIX)
        && let Ok(listing) = run_json::<Value>("nft", &["--json", "list", "sets", "ip"]).await
    {
        let mut clients = String::new();
        for set in listing["nftables"].as_array().into_iter().flatten().map(|object| &object["set"]) {
            let is_kept = |name: &&str| name.starts_with(CLIENTS_PREFIX) && transaction.contains(&format!(" {name} "));
            let Some(name) = set["name"].as_str().filter(|_| set["table"] == TABLE_NAME).filter(is_kept) else {
                continue;
            };
            for client in set["elem"].as_array().into_iter().flatten().map(|element| &element["elem"]) {
                if let (Some(address), Some(secs @ 1..)) = (client["val"].as_str(), client["expires"].as_u64()) {
                    clients += &format!("add element ip {TABLE_NAME} {name} {{ {address} expires {secs}s }}\n");
                }
            }
        }
        if !clients.is_empty() && apply(&format!("{transaction}{clients}")).await.is_ok() {
            transaction.clear();
        }
    }
    apply(&transaction).await
}

/// Changes when another program replaces the table, as a firewall does. `None` if it is gone, or was flushed.
pub(crate) fn table_handle() -> io::Result<Option<Vec<u8>>> {
    let name = |kind, name: &str| attribute(kind, format!("{name}\0").as_bytes());
    let mut socket = Socket::open()?;
    let mut handle = None;
    let mut has_rules = false;
    socket.request(NFT_MSG_GETTABLE, NLM_F_ACK, &name(NFTA_TABLE_NAME, TABLE_NAME), |table| {
        handle = find(table, &[NFTA_TABLE_HANDLE]).map(<[u8]>::to_vec);
    })?;
    let chain = [name(NFTA_RULE_TABLE, TABLE_NAME), name(NFTA_RULE_CHAIN, MAIN_CHAIN)].concat();
    socket.request(NFT_MSG_GETRULE, NLM_F_DUMP, &chain, |_| has_rules = true)?;
    Ok(handle.filter(|_| has_rules))
}

/// A UDP flow that the kernel tracks.
#[derive(Debug)]
pub(crate) struct Flow {
    /// Where its client sends to.
    pub(crate) frontend: SocketAddrV4,
    /// Where that arrives.
    pub(crate) endpoint: SocketAddrV4,
    tuple: Vec<u8>,
}

pub(crate) fn list_udp_flows() -> io::Result<Vec<Flow>> {
    let parse = |entry: &[u8]| {
        let tuple = find(entry, &[CTA_TUPLE_ORIG])?;
        let reply = find(entry, &[CTA_TUPLE_REPLY])?;
        let address = |tuple, address, port| {
            let address: [u8; 4] = find(tuple, &[CTA_TUPLE_IP, address])?.try_into().ok()?;
            let port = u16::from_be_bytes(find(tuple, &[CTA_TUPLE_PROTO, port])?.try_into().ok()?);
            Some(SocketAddrV4::new(address.into(), port))
        };
        find(tuple, &[CTA_TUPLE_PROTO, CTA_PROTO_NUM]).filter(|protocol| *protocol == [IPPROTO_UDP])?;
        Some(Flow {
            frontend: address(tuple, CTA_IP_V4_DST, CTA_PROTO_DST_PORT)?,
            endpoint: address(reply, CTA_IP_V4_SRC, CTA_PROTO_SRC_PORT)?,
            tuple: tuple.to_vec(),
        })
    };
    let mut flows = Vec::new();
    Socket::open()?.request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &[], |entry| flows.extend(parse(entry)))?;
    Ok(flows)
}

pub(crate) fn delete_flows(flows: &[Flow]) -> io::Result<()> {
    let mut socket = Socket::open()?;
    flows.iter().try_for_each(|flow| {
        socket.request(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, &attribute(CTA_TUPLE_ORIG | NLA_F_NESTED, &flow.tuple), |_| {})
    })
}

struct Socket {
    fd: OwnedFd,
    buffer: Vec<u8>,
}

impl Socket {
    fn open() -> io::Result<Self> {
        let family = AddressFamily::NETLINK;
        let protocol = Some(netlink::NETFILTER);
        let fd = rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        Ok(Self { fd, buffer: vec![0; 32 * 1024] })
    }

    /// Calls `each` with the attributes of every object in the response. That there is none is no error.
    fn request(&mut self, kind: u16, flags: u16, attributes: &[u8], mut each: impl FnMut(&[u8])) -> io::Result<()> {
        let length = (HEADER_BYTES + IPV4_HEADER.len() + attributes.len()) as u32;
        let kind = kind.to_ne_bytes();
        let flags = (NLM_F_REQUEST | flags).to_ne_bytes();
        let request = [&length.to_ne_bytes()[..], &kind, &flags, &[0; 8], &IPV4_HEADER, attributes].concat();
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

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(value.len() as u16 + 4).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// The value at a path of nested attributes.
fn find<'a>(mut attributes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    let Some((wanted, path)) = path.split_first() else { return Some(attributes) };
    while let [a, b, c, d, ..] = *attributes {
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([c, d]) & NLA_TYPE_MASK == *wanted {
            return find(value, path);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
    None
}

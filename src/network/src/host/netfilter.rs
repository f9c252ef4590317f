//! Writes the agent's nftables table with the program `nft`, and reads and deletes conntrack entries. Frequent queries
//! use a small netlink client, so that they start no program.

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
/// The `nfgenmsg` that follows the netlink header: the family IPv4, and a version and an ID of 0.
const IPV4_HEADER: [u8; 4] = [2, 0, 0, 0];

pub(crate) async fn apply(transaction: &str) -> Result<(), String> {
    if transaction.is_empty() { Ok(()) } else { run("nft", &["-f", "-"], transaction).await.map(drop) }
}

/// Applies a transaction that replaces the table. Clients of Services with session affinity keep their endpoints.
pub(crate) async fn replace(transaction: String) -> Result<(), String> {
    if transaction.contains(CLIENTS_PREFIX)
        && let Ok(listing) = run_json::<Value>("nft", &["--json", "list", "sets", "ip"]).await
    {
        let clients = restore_clients(&listing, &transaction);
        if !clients.is_empty() {
            // If restoring the clients fails, the transaction is applied again below, without them.
            let applied = apply(&format!("{transaction}{clients}")).await;
            if applied.is_ok() {
                return Ok(());
            }
        }
    }

    apply(&transaction).await
}

/// Returns the commands that copy the current client addresses into the affinity sets that `transaction` creates.
///
/// An *affinity set* is an nftables set of the clients that session affinity keeps at one endpoint. `listing` is the
/// JSON in which `nft` lists the current sets.
fn restore_clients(listing: &Value, transaction: &str) -> String {
    let mut commands = String::new();
    for set in listing["nftables"].as_array().into_iter().flatten().map(|object| &object["set"]) {
        let Some(name) = set["name"].as_str() else { continue };
        let is_affinity_set = set["table"] == TABLE_NAME && name.starts_with(CLIENTS_PREFIX);
        if !is_affinity_set || !transaction.contains(&format!(" {name} ")) {
            continue;
        }

        for client in set["elem"].as_array().into_iter().flatten().map(|element| &element["elem"]) {
            if let (Some(address), Some(secs @ 1..)) = (client["val"].as_str(), client["expires"].as_u64()) {
                commands += &format!("add element ip {TABLE_NAME} {name} {{ {address} expires {secs}s }}\n");
            }
        }
    }

    commands
}

/// Returns the kernel's handle of the table, which changes when another program, such as a firewall, replaces the
/// table. `None` if the table is gone or was flushed.
pub(crate) fn table_handle() -> io::Result<Option<Vec<u8>>> {
    let name = |kind, name: &str| attribute(kind, format!("{name}\0").as_bytes());
    let mut socket = Socket::open()?;

    let mut handle = None;
    socket.request(NFT_MSG_GETTABLE, NLM_F_ACK, &name(NFTA_TABLE_NAME, TABLE_NAME), |table| {
        handle = find(table, &[NFTA_TABLE_HANDLE]).map(<[u8]>::to_vec);
    })?;

    let mut has_rules = false;
    let chain = [name(NFTA_RULE_TABLE, TABLE_NAME), name(NFTA_RULE_CHAIN, MAIN_CHAIN)].concat();
    socket.request(NFT_MSG_GETRULE, NLM_F_DUMP, &chain, |_| has_rules = true)?;

    Ok(if has_rules { handle } else { None })
}

/// A UDP flow that the kernel tracks.
#[derive(Debug)]
pub(crate) struct Flow {
    /// The address to which the client sends.
    pub(crate) frontend: SocketAddrV4,
    /// The address at which the packets arrive after NAT.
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

        if find(tuple, &[CTA_TUPLE_PROTO, CTA_PROTO_NUM])? != [IPPROTO_UDP] {
            return None;
        }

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

    /// Sends a request, and calls `each` with the attributes of every object in the response. A missing object is not
    /// an error.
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

/// Returns the value at a path of nested netlink attributes.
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

//! Writes the agent's nftables table with the program `nft`, and reads and deletes conntrack entries. Frequent queries
//! use a small netlink client, so that they start no program.

use std::io;
use std::net::SocketAddrV4;

use rustix::net::netlink;
use serde_json::Value;

use super::messages::{Header, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Socket, attribute, find, text_attribute};
use super::{run, run_json};
use crate::rules::{CLIENTS_PREFIX, MAIN_CHAIN, TABLE_NAME};

// From linux/netfilter/{nfnetlink_conntrack,nf_tables}.h.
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
    let mut socket = Socket::open(netlink::NETFILTER)?;

    let mut handle = None;
    socket.request(header(NFT_MSG_GETTABLE, NLM_F_ACK), &text_attribute(NFTA_TABLE_NAME, TABLE_NAME), |table| {
        handle = find(table, &[NFTA_TABLE_HANDLE]).map(<[u8]>::to_vec);
    })?;

    let mut has_rules = false;
    let chain = [text_attribute(NFTA_RULE_TABLE, TABLE_NAME), text_attribute(NFTA_RULE_CHAIN, MAIN_CHAIN)].concat();
    socket.request(header(NFT_MSG_GETRULE, NLM_F_DUMP), &chain, |_| has_rules = true)?;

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
    Socket::open(netlink::NETFILTER)?
        .request(header(IPCTNL_MSG_CT_GET, NLM_F_DUMP), &[], |entry| flows.extend(parse(entry)))?;
    Ok(flows)
}

pub(crate) fn delete_flows(flows: &[Flow]) -> io::Result<()> {
    let mut socket = Socket::open(netlink::NETFILTER)?;
    flows.iter().try_for_each(|flow| {
        socket.request(
            header(IPCTNL_MSG_CT_DELETE, NLM_F_ACK),
            &attribute(CTA_TUPLE_ORIG | NLA_F_NESTED, &flow.tuple),
            |_| {},
        )
    })
}

/// Returns the headers of a request for the family IPv4. The version and the ID in its `nfgenmsg` are 0.
const fn header(kind: u16, flags: u16) -> Header {
    Header { kind, flags, of_protocol: [2, 0, 0, 0] }
}

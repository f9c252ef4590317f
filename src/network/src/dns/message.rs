//! Parses a DNS query and builds its response from the cluster's records. It does no IO: a [`Step`] tells the caller to
//! respond, or to ask *upstream* name servers.
//!
//! The upstream servers are those of the host, except for a *stub domain*: a domain for which the cluster's DNS
//! settings name other servers.

use std::net::{Ipv4Addr, SocketAddr};

use quilt_api_types::network::ClusterNetwork;
use simple_dns::rdata::{CNAME, OPT, PTR, RData, SOA, SRV, TXT};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, Question, RCODE, ResourceRecord, TYPE};

use super::zone::{DOMAIN, Lookup, Record, look_up, look_up_host};

/// The TTL of all records and of negative answers, as in CoreDNS.
const TTL_SECS: u32 = 5;
const HEADER_BYTES: usize = 12;
/// The most that a client without EDNS takes in a datagram.
const PLAIN_BYTES_MAX: u16 = 512;
pub(super) const DATAGRAM_BYTES_MAX: u16 = 4096;
/// The most aliases that are followed, because `ExternalName` Services may form a cycle.
const ALIASES_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

#[derive(Debug)]
pub(super) enum Step {
    Ignore,
    Respond(Vec<u8>),
    /// Send the query unchanged to the upstream servers.
    Forward,
    /// The response has an alias for a name outside the cluster. Send this query upstream, and add its answers to the
    /// response.
    Complete(Response, Vec<u8>),
}

#[derive(Debug)]
pub(super) struct Response {
    packet: Packet<'static>,
    bytes_max: usize,
}

pub(super) fn answer(network: &ClusterNetwork, query: &[u8], transport: Transport) -> Step {
    if query.len() < HEADER_BYTES || is_response(query) {
        return Step::Ignore;
    }
    let Some(ParsedQuery { name, question, edns_bytes }) = parse(query) else {
        return Step::Respond(refuse(query, RCODE::FormatError));
    };

    // A name outside the cluster's zones can be a static host name in the cluster's DNS settings, or the name of a
    // node. For such a name, only queries for addresses are answered here. Its other records, such as MX, come from
    // upstream.
    let wants_address = matches!(question.qtype, QTYPE::TYPE(TYPE::A | TYPE::AAAA));
    let find = |name: &str| match look_up(network, name) {
        Lookup::Foreign if wants_address => look_up_host(network, name).map_or(Lookup::Foreign, Lookup::Found),
        lookup => lookup,
    };
    let rewritten = network.dns.as_ref().and_then(|dns| dns.rewrite_name(&name)).filter(|other| *other != name);
    let mut lookup = rewritten.map_or_else(|| find(&name), |other| Lookup::Found(vec![Record::Alias(other)]));
    if lookup == Lookup::Foreign {
        return Step::Forward;
    }

    let wanted = question.qtype;
    let mut owner = question.qname.clone();
    let mut response = Response::new(query, question, edns_bytes, transport);
    for _ in 0..ALIASES_MAX {
        match lookup {
            Lookup::Missing => *response.packet.rcode_mut() = RCODE::NameError,
            Lookup::Found(records) => {
                if let Some(target) = response.add(&owner, records, wanted) {
                    lookup = find(&target);
                    owner = name_of(&target);
                    continue;
                }
            }
            Lookup::Foreign => {
                let mut next = Packet::new_query(response.packet.id());
                next.set_flags(PacketFlag::RECURSION_DESIRED);
                next.questions.push(Question::new(owner, wanted, CLASS::IN.into(), false));
                *next.opt_mut() = Some(edns());
                return Step::Complete(response, next.build_bytes_vec().unwrap_or_default());
            }
        }
        return Step::Respond(response.encode());
    }

    Step::Respond(refuse(query, RCODE::ServerFailure))
}

/// Returns the name servers of the stub domain that a query belongs to, if there is one.
pub(super) fn find_stub_servers(network: &ClusterNetwork, query: &[u8]) -> Vec<SocketAddr> {
    let dns = network.dns.as_ref().filter(|dns| !dns.stub_domains.is_empty());
    dns.and_then(|dns| Some(dns.find_servers(&parse(query)?.name).to_vec())).unwrap_or_default()
}

pub(super) fn is_response(message: &[u8]) -> bool {
    message.get(2).is_some_and(|flags| flags & 0x80 != 0)
}

struct ParsedQuery {
    name: String,
    question: Question<'static>,
    edns_bytes: Option<u16>,
}

/// Returns the offset at which the only question of a query ends. Its name cannot have a compression pointer, since no
/// name precedes it.
fn question_end(query: &[u8]) -> Option<usize> {
    let mut at = HEADER_BYTES;
    while let length @ 1..64 = *query.get(at)? {
        at += 1 + usize::from(length);
    }

    (query[4..6] == [0, 1] && query[at] == 0 && at + 5 <= query.len()).then_some(at + 5)
}

/// Parses a query. The records after its question need not be valid.
fn parse(query: &[u8]) -> Option<ParsedQuery> {
    let end = question_end(query)?;
    let mut head = query[..end].to_vec();
    head[6..HEADER_BYTES].fill(0);
    let mut packet = Packet::parse(&head).ok().filter(|packet| packet.opcode() == OPCODE::StandardQuery)?;
    let question = packet.questions.pop()?.into_owned();

    // An OPT record (type 41) after the question has the client's datagram size in its class field.
    let edns_bytes = match query[end..] {
        [0, 0, 41, high, low, ..] => Some(u16::from_be_bytes([high, low])),
        _ => None,
    };
    Some(ParsedQuery { name: question.qname.to_string().to_ascii_lowercase(), question, edns_bytes })
}

/// Builds a response with `code` and no answers. `query` must have at least a header.
pub(super) fn refuse(query: &[u8], code: RCODE) -> Vec<u8> {
    let end = question_end(query);
    let mut response = query[..end.unwrap_or(HEADER_BYTES)].to_vec();
    // Keep the opcode and the flag RD (recursion desired), and set QR (response) and RA (recursion available).
    response[2..4].copy_from_slice(&[query[2] & 0x79 | 0x80, 0x80 | u16::from(code) as u8]);
    response[4..HEADER_BYTES].copy_from_slice(&[0, end.is_some().into(), 0, 0, 0, 0, 0, 0]);
    response
}

impl Response {
    fn new(query: &[u8], question: Question<'static>, edns_bytes: Option<u16>, transport: Transport) -> Self {
        let mut packet = Packet::new_reply(u16::from_be_bytes([query[0], query[1]]));
        packet.set_flags(PacketFlag::AUTHORITATIVE_ANSWER | PacketFlag::RECURSION_AVAILABLE);
        if query[2] & 1 != 0 {
            packet.set_flags(PacketFlag::RECURSION_DESIRED);
        }
        packet.questions.push(question);
        *packet.opt_mut() = edns_bytes.map(|_| edns());

        let bytes_max = match transport {
            Transport::Udp => edns_bytes.unwrap_or(0).clamp(PLAIN_BYTES_MAX, DATAGRAM_BYTES_MAX),
            Transport::Tcp => u16::MAX,
        };
        Self { packet, bytes_max: bytes_max.into() }
    }

    /// Adds the records of the wanted type. Returns the target of an alias that has to be followed.
    fn add(&mut self, owner: &Name<'static>, mut records: Vec<Record>, wanted: QTYPE) -> Option<String> {
        records.retain(|record| {
            wanted == type_of(record).into() || wanted == QTYPE::ANY || type_of(record) == TYPE::CNAME
        });

        // Rotate the records to spread the load, because most clients take the first address.
        let first = usize::from(self.packet.id()) % records.len().max(1);
        records.rotate_left(first);
        let mut alias = None;
        for record in records {
            let data = match record {
                Record::Address(address) => address_of(address),
                Record::Alias(target) => RData::CNAME(CNAME(name_of(alias.insert(target)))),
                Record::Pointer(target) => RData::PTR(PTR(name_of(&target))),
                Record::Text(text) => RData::TXT(TXT::new().with_string(text).unwrap_or_default()),
                Record::Service { target, port, address } => {
                    self.packet.additional_records.push(record_of(name_of(&target), address_of(address)));
                    RData::SRV(SRV { priority: 0, weight: 100, port, target: name_of(&target) })
                }
            };
            self.packet.answers.push(record_of(owner.clone(), data));
        }

        if wanted == TYPE::CNAME.into() { None } else { alias }
    }

    /// Adds the answers of an upstream server and encodes the response. The result is SERVFAIL without an upstream
    /// response, and for an extended code, which concerns only the exchange with that server.
    pub(super) fn complete(mut self, upstream: Option<&[u8]>) -> Vec<u8> {
        let upstream = upstream.and_then(|bytes| Packet::parse(bytes).ok());
        let upstream = upstream.filter(|packet| u16::from(packet.rcode()) < 16);
        *self.packet.rcode_mut() = upstream.as_ref().map_or(RCODE::ServerFailure, Packet::rcode);
        if upstream.as_ref().is_some_and(|packet| packet.has_flags(PacketFlag::TRUNCATION)) {
            self.packet.set_flags(PacketFlag::TRUNCATION);
        }

        self.packet
            .answers
            .extend(upstream.into_iter().flat_map(|packet| packet.answers).map(ResourceRecord::into_owned));
        self.encode()
    }

    /// Encodes the response. If it is too large, the additional addresses are left out first, and then answers.
    fn encode(self) -> Vec<u8> {
        let Self { mut packet, bytes_max } = self;
        if packet.answers.is_empty() {
            let mname = name_of(&format!("ns.dns.{DOMAIN}"));
            let rname = name_of(&format!("hostmaster.{DOMAIN}"));
            let soa = SOA { mname, rname, serial: 1, refresh: 7200, retry: 1800, expire: 86_400, minimum: TTL_SECS };
            let name = packet.questions.first().map(|it| it.qname.to_string().to_ascii_lowercase()).unwrap_or_default();
            let zone = ["in-addr.arpa", DOMAIN].into_iter().find(|zone| name.ends_with(zone)).unwrap_or(&name);
            packet.name_servers.push(record_of(name_of(zone), RData::SOA(soa)));
        }

        loop {
            let bytes = packet.build_bytes_vec_compressed().unwrap_or_default();
            if bytes.len() <= bytes_max || packet.answers.is_empty() {
                return bytes;
            }
            if packet.additional_records.is_empty() {
                packet.set_flags(PacketFlag::TRUNCATION);
                packet.answers.truncate(packet.answers.len() * bytes_max / bytes.len());
            }
            packet.additional_records.clear();
        }
    }
}

const fn type_of(record: &Record) -> TYPE {
    match record {
        Record::Address(_) => TYPE::A,
        Record::Alias(_) => TYPE::CNAME,
        Record::Pointer(_) => TYPE::PTR,
        Record::Service { .. } => TYPE::SRV,
        Record::Text(_) => TYPE::TXT,
    }
}

fn name_of(text: &str) -> Name<'static> {
    Name::new_unchecked(text).into_owned()
}

fn address_of(address: Ipv4Addr) -> RData<'static> {
    RData::A(address.into())
}

fn record_of(name: Name<'static>, data: RData<'static>) -> ResourceRecord<'static> {
    ResourceRecord::new(name, CLASS::IN, TTL_SECS, data)
}

const fn edns() -> OPT<'static> {
    OPT { opt_codes: Vec::new(), udp_packet_size: DATAGRAM_BYTES_MAX, version: 0, flags: 0 }
}

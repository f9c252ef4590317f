//! [`Kernel`] is a small interpreter of nftables for tests. It applies the input of `nft`, and sends packets through
//! the rules. It panics on input that the real kernel refuses, and on syntax that it does not know.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use crate::layout::{Layout, parse_cidr};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Kernel {
    /// The elements of each set and map, with an empty value in a set.
    sets: BTreeMap<String, BTreeMap<String, String>>,
    /// The hook and the rules of each chain.
    chains: BTreeMap<String, (String, Vec<String>)>,
}

/// The first packet of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packet {
    /// The link on which the packet arrives. Empty if the host itself sends it.
    pub(super) link: &'static str,
    pub(super) from: Ipv4Addr,
    pub(super) protocol: &'static str,
    pub(super) to: SocketAddrV4,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Dropped,
    Refused,
    Delivered { to: SocketAddrV4, is_masqueraded: bool },
}

impl Kernel {
    pub(super) fn apply(&mut self, transaction: &str) {
        for line in transaction.lines() {
            let words: Vec<&str> = line.splitn(6, ' ').chain(["", ""]).collect();
            let name = words[4].to_owned();
            let rest = words[5];
            let list = || rest.trim_matches(['{', '}', ' ']).split(", ");
            let is_accepted = match words[..4] {
                ["add", "table", "ip", "quilt"] => true,
                ["delete", "table", "ip", "quilt"] => {
                    *self = Self::default();
                    true
                }
                ["add", "set" | "map", ..] => self.sets.insert(name, BTreeMap::new()).is_none(),
                ["add", "chain", ..] => self.chains.insert(name, (rest.to_owned(), Vec::new())).is_none(),
                ["add", "rule", ..] => {
                    self.chains.get_mut(&name).expect(line).1.push(rest.to_owned());
                    references(rest).all(|name| self.has(name))
                }
                ["add", "element", ..] => list().all(|element| {
                    let (key, value) = element.split_once(" : ").unwrap_or((element, ""));
                    references(value).all(|name| self.has(name))
                        && self.sets.get_mut(&name).expect(line).insert(key.to_owned(), value.to_owned()).is_none()
                }),
                ["delete", "element", ..] => {
                    list().all(|key| self.sets.get_mut(&name).expect(line).remove(key).is_some())
                }
                ["flush", "chain", ..] => self.chains.get_mut(&name).map(|(_, rules)| rules.clear()).is_some(),
                ["delete", "chain", ..] => self.chains.remove(&name).is_some() && !self.uses(&name),
                ["delete", "set", ..] => self.sets.remove(&name).is_some() && !self.uses(&format!("@{name}")),
                _ => false,
            };
            assert!(is_accepted, "refused: {line}\nin:\n{transaction}");
        }
    }

    /// Empties the sets that the node's agent (the program that writes the rules) keeps refreshing, as the kernel does
    /// when the agent is down and their elements expire.
    pub(super) fn expire(&mut self) {
        for name in ["serving", "running"] {
            self.sets.get_mut(name).expect(name).clear();
        }
    }

    fn has(&self, reference: &str) -> bool {
        reference
            .strip_prefix('@')
            .map_or_else(|| self.chains.contains_key(reference), |set| self.sets.contains_key(set))
    }

    fn uses(&self, reference: &str) -> bool {
        let rules = self.chains.values().flat_map(|(_, rules)| rules);
        let mut texts = rules.chain(self.sets.values().flat_map(BTreeMap::values));
        texts.any(|text| text.contains(reference) && references(text).any(|name| name == reference))
    }

    /// Sends a packet through the rules. `roll` stands for every random number.
    pub(super) fn send(&mut self, layout: &Layout, packet: Packet, roll: usize) -> Outcome {
        let chains = &self.chains;
        let original = packet.to;
        let mut path =
            PacketPath { sets: &mut self.sets, chains, layout, packet, original, roll, is_masqueraded: false };

        let is_from_host = packet.link.is_empty();
        let result = path.pass(if is_from_host { "output" } else { "prerouting" }).and_then(|()| {
            let hooks: &[&str] = match (is_from_host, path.is_local(*path.packet.to.ip())) {
                (true, _) => &["postrouting"],
                (false, true) => &["input"],
                (false, false) => &["forward", "postrouting"],
            };
            hooks.iter().try_for_each(|hook| path.pass(hook))
        });

        result.err().unwrap_or(Outcome::Delivered { to: path.packet.to, is_masqueraded: path.is_masqueraded })
    }

    /// Returns every possible outcome for a new client, which no affinity set remembers.
    pub(super) fn outcomes(&mut self, layout: &Layout, packet: Packet) -> BTreeSet<Outcome> {
        let send = |roll| {
            let outcome = self.send(layout, packet, roll);
            for (_, set) in self.sets.iter_mut().filter(|(name, _)| name.starts_with("clients_")) {
                set.clear();
            }
            outcome
        };
        (0..4).map(send).collect()
    }
}

/// Returns the sets, with their `@`, and the chains that a rule or a verdict names.
fn references(text: &str) -> impl Iterator<Item = &str> {
    let pairs = text.split(' ').zip(text.split(' ').skip(1));
    let is_reference = |(before, word): &(&str, &str)| {
        matches!(*before, "goto" | "jump") || (word.starts_with('@') && !word.starts_with("@th,"))
    };
    pairs.filter(is_reference).map(|(_, word)| word)
}

/// The verdict that ends a chain, unless the packet is dropped or refused.
#[derive(PartialEq)]
enum Verdict {
    Accept,
    Return,
}

/// One packet on its way through the chains.
struct PacketPath<'a> {
    sets: &'a mut BTreeMap<String, BTreeMap<String, String>>,
    chains: &'a BTreeMap<String, (String, Vec<String>)>,
    layout: &'a Layout,
    packet: Packet,
    original: SocketAddrV4,
    roll: usize,
    is_masqueraded: bool,
}

impl PacketPath<'_> {
    fn is_local(&self, address: Ipv4Addr) -> bool {
        address.is_loopback() || [self.layout.node.address, self.layout.bridge_address()].contains(&address)
    }

    fn route(&self, address: Ipv4Addr) -> &str {
        match () {
            () if self.is_local(address) => "lo",
            () if self.layout.node.subnet.contains(&address) => "veth1",
            () if self.layout.service_cidr.contains(&address) => &self.layout.node.bridge_name,
            () => "eth0",
        }
    }

    fn pass(&mut self, hook: &str) -> Result<(), Outcome> {
        let priority = |declaration: &str| -> Option<i32> {
            declaration.split_once(&format!("hook {hook} priority "))?.1.split(';').next()?.parse().ok()
        };
        let chains = self.chains.iter().filter_map(|(name, (declaration, _))| Some((priority(declaration)?, name)));
        chains.collect::<BTreeSet<_>>().into_iter().try_for_each(|(_, name)| self.run_chain(name).map(drop))
    }

    fn run_chain(&mut self, name: &str) -> Result<Verdict, Outcome> {
        for rule in &self.chains[name].1 {
            if let Some(verdict) = self.run_rule(&rule.split(' ').collect::<Vec<_>>())? {
                return Ok(verdict);
            }
        }
        Ok(Verdict::Return)
    }

    /// Runs a rule, and returns its verdict. `None` means that the next rule follows.
    fn run_rule(&mut self, words: &[&str]) -> Result<Option<Verdict>, Outcome> {
        let endpoint = match words {
            ["accept"] => return Ok(Some(Verdict::Accept)),
            ["return"] => return Ok(Some(Verdict::Return)),
            ["drop"] => return Err(Outcome::Dropped),
            ["reject", ..] => return Err(Outcome::Refused),
            ["goto", chain] => return self.run_chain(chain).map(Some),
            ["jump", chain] => return Ok(Some(self.run_chain(chain)?).filter(|verdict| *verdict == Verdict::Accept)),
            ["masquerade", _] => {
                self.is_masqueraded = true;
                return Ok(Some(Verdict::Accept));
            }
            ["update", set, "{", "ip", "saddr", "}", rest @ ..] => {
                self.sets.get_mut(&set[1..]).expect(set).insert(self.packet.from.to_string(), String::new());
                return self.run_rule(rest);
            }
            ["dnat", "to", endpoint] => (*endpoint).to_owned(),
            ["dnat", "ip", "to", key @ .., "map", map] => {
                self.sets[&map[1..]][&self.read(key).expect("a key").0].replace(" . ", ":")
            }
            _ => return self.run_match(words),
        };

        self.packet.to = endpoint.parse().expect("an endpoint");
        Ok(Some(Verdict::Accept))
    }

    fn run_match(&mut self, words: &[&str]) -> Result<Option<Verdict>, Outcome> {
        let Some((value, words)) = self.read(words) else { return Ok(None) };
        let (is_negated, words) = words.strip_prefix(&["!="]).map_or((false, words), |words| (true, words));

        let (is_match, rest) = match words {
            ["vmap", map] => {
                let Some(verdict) = self.sets[&map[1..]].get(&value).cloned() else { return Ok(None) };
                return self.run_rule(&verdict.split(' ').collect::<Vec<_>>());
            }
            ["{", ..] => {
                let end = words.iter().position(|word| *word == "}").expect("an end");
                (words[1..end].iter().any(|pattern| matches(pattern, &value)), &words[end + 1..])
            }
            [set, rest @ ..] if set.starts_with('@') => (self.sets[&set[1..]].contains_key(&value), rest),
            [pattern, rest @ ..] => (matches(pattern, &value), rest),
            [] => panic!("a rule without a verdict"),
        };

        if is_match == is_negated { Ok(None) } else { self.run_rule(rest) }
    }

    /// Returns the value of the expression that `words` begin with, and the remaining words. `None` if the packet has
    /// no such field.
    fn read<'w>(&self, words: &'w [&'w str]) -> Option<(String, &'w [&'w str])> {
        let Packet { link, from, protocol, to } = self.packet;
        let either = |is_first, first: &str, second: &str| if is_first { first } else { second }.to_owned();

        let (value, length) = match words {
            ["ip", "saddr", ..] => (from.to_string(), 2),
            ["ip", "daddr", ..] => (to.ip().to_string(), 2),
            ["meta", "l4proto", ..] => (protocol.to_owned(), 2),
            [header, "dport", ..] if ["th", protocol].contains(header) => (to.port().to_string(), 2),
            [_, "dport", ..] => return None,
            [_, "sport", ..] => ("40000".to_owned(), 2),
            ["@th,96,24", ..] => (crate::layout::VXLAN_ID.to_string(), 1),
            ["iifname", ..] => (link.to_owned(), 1),
            ["oifname", ..] => (self.route(*to.ip()).to_owned(), 1),
            ["fib", "daddr", "type", ..] => (either(self.is_local(*to.ip()), "local", "unicast"), 3),
            ["fib", "saddr", "type", ..] => (either(self.is_local(from), "local", "unicast"), 3),
            ["fib", "saddr", ".", "iif", "oif", ..] => (either(self.route(from) == link, "exists", "missing"), 5),
            ["ct", "state", ..] => ("new".to_owned(), 2),
            ["ct", "status", ..] => (either(to == self.original, "none", "dnat"), 2),
            ["ct", "original", "ip", "daddr", ..] => (self.original.ip().to_string(), 4),
            ["ct", "original", "proto-dst", ..] => (self.original.port().to_string(), 3),
            ["numgen", "random", "mod", n, ..] => ((self.roll % n.parse::<usize>().expect(n)).to_string(), 4),
            _ => panic!("unknown: {words:?}"),
        };

        match &words[length..] {
            [".", more @ ..] => self.read(more).map(|(more, rest)| (format!("{value} . {more}"), rest)),
            rest => Some((value, rest)),
        }
    }
}

fn matches(pattern: &str, value: &str) -> bool {
    let number = |text: &str| text.parse().ok().or_else(|| text.parse::<Ipv4Addr>().ok().map(u32::from));
    pattern.trim_matches(['"', ',']).split(',').any(|pattern| {
        if let Some(range) = parse_cidr(pattern) {
            range.contains(&value.parse::<Ipv4Addr>().expect("an address"))
        } else if let Some((first, last)) = pattern.split_once('-') {
            (number(first)..=number(last)).contains(&number(value))
        } else {
            pattern.strip_suffix('*').map_or(pattern == value, |prefix| value.starts_with(prefix))
        }
    })
}

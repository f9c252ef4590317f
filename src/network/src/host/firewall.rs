//! Detects a firewall of the host that drops the packets of Pods, which no rule in the agent's own nftables table can
//! overrule.
//!
//! This is a heuristic: a firewall counts as dropping if a base chain of the hook `input` or `forward` ends in a drop,
//! and no rule lets Pods through before that. A rule lets them through if it is in the base chain and accepts every
//! packet, or if it is reachable from that chain, names a range with all Pod addresses, and does not drop.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::Ipv4Net;

use super::{Missing, run};
use crate::layout::{VXLAN_PORT, parse_cidr};
use crate::rules::TABLE_NAME;

#[derive(Debug, Default)]
struct Chain<'a> {
    /// The netfilter hook in lower case. Empty unless this is a base chain.
    hook: String,
    drops_by_default: bool,
    /// The words of each rule.
    rules: Vec<Vec<&'a str>>,
}

type Chains<'a> = BTreeMap<&'a str, Chain<'a>>;

/// Checks the tables of nftables and of legacy iptables.
///
/// # Errors
/// A firewall of this host would drop the packets of Pods.
pub async fn check(pod_cidr: Ipv4Net) -> Result<(), Missing> {
    let tables = run("nft", &["list", "tables"], "").await.unwrap_or_default();
    for line in tables.lines() {
        if let ["table", family @ ("ip" | "inet"), name] = line.split(' ').collect::<Vec<_>>()[..]
            && name != TABLE_NAME
            && let Ok(listing) = run("nft", &["--terse", "--stateless", "list", "table", family, name], "").await
        {
            check_chains(&parse_nft(&listing), Some(&format!("{family} {name}")), pod_cidr)?;
        }
    }

    // Run `iptables-legacy` only if its `filter` table exists, because it would otherwise load its kernel modules.
    if std::fs::read_to_string("/proc/net/ip_tables_names").is_ok_and(|names| names.contains("filter"))
        && let Ok(listing) = run("iptables-legacy", &["--wait", "--list-rules"], "").await
    {
        check_chains(&parse_iptables(&listing), None, pod_cidr)?;
    }

    Ok(())
}

fn parse_nft(listing: &str) -> Chains<'_> {
    let mut chains = Chains::new();
    let mut current = None;
    for line in listing.lines() {
        let words: Vec<&str> = line.split([' ', '\t', ',', ';']).filter(|word| !word.is_empty()).collect();
        match (&words[..], current) {
            (["chain", name, ..], _) => {
                chains.insert(name, Chain::default());
                current = Some(*name);
            }
            (["}"], _) => current = None,
            (["type", _, "hook", hook, ..], Some(name)) => {
                let hook = (*hook).to_owned();
                let drops_by_default = words.last() == Some(&"drop");
                chains.insert(name, Chain { hook, drops_by_default, rules: Vec::new() });
            }
            ([_, ..], Some(name)) => chains.entry(name).or_default().rules.push(words),
            _ => {}
        }
    }
    chains
}

fn parse_iptables(listing: &str) -> Chains<'_> {
    let mut chains = Chains::new();
    for line in listing.lines() {
        match &line.split(' ').collect::<Vec<_>>()[..] {
            ["-P", name, policy] => {
                let hook = name.to_lowercase();
                let drops_by_default = *policy == "DROP";
                chains.insert(name, Chain { hook, drops_by_default, rules: Vec::new() });
            }
            ["-N", name] => drop(chains.insert(name, Chain::default())),
            ["-A", name, rule @ ..] => chains.entry(name).or_default().rules.push(rule.to_vec()),
            _ => {}
        }
    }
    chains
}

fn is_one_of(word: &str, words: &[&str]) -> bool {
    words.iter().any(|one| one.eq_ignore_ascii_case(word))
}

/// Whether a rule gives every packet one of `verdicts`.
fn is_unconditional(rule: &[&str], verdicts: &[&str]) -> bool {
    rule.iter().find(|word| !is_one_of(word, &["counter", "-j"])).is_some_and(|word| is_one_of(word, verdicts))
}

fn drops_pods(chains: &Chains<'_>, base: &Chain<'_>, pod_cidr: Ipv4Net) -> bool {
    const DROPS: &[&str] = &["drop", "reject"];
    let end = base.rules.iter().position(|rule| is_unconditional(rule, DROPS));
    if end.is_none() && !base.drops_by_default {
        return false;
    }

    let mut rules: Vec<_> = base.rules.iter().take(end.unwrap_or(usize::MAX)).collect();
    if rules.iter().any(|rule| is_unconditional(rule, &["accept"])) {
        return false;
    }

    // Search the rules and the chains that they jump to for a rule that lets the Pods through.
    let mut seen = BTreeSet::new();
    while let Some(rule) = rules.pop() {
        let names_pods = rule.iter().filter_map(|word| parse_cidr(word)).any(|range| range.contains(&pod_cidr));
        if names_pods && !rule.iter().any(|word| is_one_of(word, DROPS)) {
            return false;
        }
        let below = rule.iter().filter_map(|word| chains.get_key_value(word)).filter(|(name, _)| seen.insert(**name));
        rules.extend(below.flat_map(|(_, chain)| &chain.rules));
    }

    true
}

/// Fails with advice if one of the chains drops the packets of Pods. `table` is the family and name of an nftables
/// table, or `None` for legacy iptables.
fn check_chains(chains: &Chains<'_>, table: Option<&str>, pod_cidr: Ipv4Net) -> Result<(), Missing> {
    let dropping: Vec<_> = chains
        .iter()
        .filter(|(_, chain)| is_one_of(&chain.hook, &["forward", "input"]) && drops_pods(chains, chain, pod_cidr))
        .collect();
    if dropping.is_empty() {
        return Ok(());
    }

    let has = |prefix| chains.keys().any(|name| name.starts_with(prefix));
    let program = if table.is_some() { "iptables" } else { "iptables-legacy" };
    let allow = |(name, chain): &(&&str, &Chain<'_>)| {
        let sides = [("saddr", "-s"), ("daddr", "-d")].into_iter().take(if chain.hook == "forward" { 2 } else { 1 });
        let command = |(field, flag)| match table {
            Some(table) if table != "ip filter" || !matches!(**name, "FORWARD" | "INPUT") => {
                format!("nft insert rule {table} {name} ip {field} {pod_cidr} accept")
            }
            _ => format!("{program} -I {name} {flag} {pod_cidr} -j ACCEPT"),
        };
        sides.map(command).collect::<Vec<_>>()
    };

    let (firewall, mut cure) = if has("ufw-") {
        (
            "ufw",
            format!("run: ufw allow from {pod_cidr}; ufw route allow from {pod_cidr}; ufw route allow to {pod_cidr}"),
        )
    } else if table == Some("inet firewalld") || has("FORWARD_ZONES") {
        let trust = format!("firewall-cmd --permanent --zone=trusted --add-source={pod_cidr}");
        ("firewalld", format!("run: {trust}; firewall-cmd --reload"))
    } else {
        let commands = dropping.iter().flat_map(allow).collect::<Vec<_>>().join("; ");
        let firewall = if has("DOCKER") { "Docker's firewall" } else { "the host's firewall" };
        (firewall, format!("run, also at each boot: {commands}"))
    };
    if dropping.iter().any(|(_, chain)| chain.hook == "input") {
        cure += &format!(" (other nodes also need UDP port {VXLAN_PORT}, and the replicas the --kubelet-port)");
    }

    let names = dropping.iter().map(|(name, _)| **name).collect::<Vec<_>>().join(" and ");
    let place = table.map_or_else(|| "legacy iptables".to_owned(), |table| format!("table {table}"));
    Err(Missing::new(format!("{firewall} drops the packets of pods, in {names} of {place}"), cure))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_cidr() -> Ipv4Net {
        parse_cidr("10.42.0.0/16").expect("a range")
    }

    /// Checks an nftables table with these `chains`, each a name with its lines. Returns the error message, if any.
    fn nft(table: &str, chains: &[(&str, &[&str])]) -> Option<String> {
        let chain =
            |(name, lines): &(&str, &[&str])| format!("\tchain {name} {{\n\t\t{}\n\t}}\n", lines.join("\n\t\t"));
        let listing = format!("table {table} {{\n{}}}\n", chains.iter().map(chain).collect::<String>());
        check_chains(&parse_nft(&listing), Some(table), pod_cidr()).err().map(|missing| missing.to_string())
    }

    const FORWARD: &str = "type filter hook forward priority filter; policy drop;";
    const INPUT: &str = "type filter hook input priority filter; policy drop;";
    const ACCEPT: &str = "ip saddr 10.42.0.0/16 counter accept";

    #[test]
    fn docker_is_found_until_it_is_cured() {
        let docker =
            |rule| nft("ip filter", &[("FORWARD", &[FORWARD, "counter jump DOCKER-USER"]), ("DOCKER-USER", &[rule])]);
        let expected = "Docker's firewall drops the packets of pods, in FORWARD of table ip filter: run, also at each boot: \
                        iptables -I FORWARD -s 10.42.0.0/16 -j ACCEPT; iptables -I FORWARD -d 10.42.0.0/16 -j ACCEPT";
        assert_eq!(docker("counter return").as_deref(), Some(expected));
        assert_eq!(docker("ip saddr 10.0.0.0/8 counter drop").as_deref(), Some(expected));
        assert_eq!(docker(ACCEPT), None);
    }

    #[test]
    fn each_hook_needs_its_own_rule() {
        let found = nft("inet filter", &[("in", &[INPUT]), ("through", &[FORWARD, ACCEPT])]).expect("found");
        assert!(found.contains("nft insert rule inet filter in ip saddr 10.42.0.0/16 accept ("), "{found}");
        let found = nft("ip filter", &[("INPUT", &[INPUT, "jump ufw-input"]), ("ufw-input", &["return"])]);
        assert!(found.expect("found").contains("ufw allow from 10.42.0.0/16"));
        assert_eq!(nft("inet filter", &[("in", &[INPUT, "counter accept"])]), None);
    }

    #[test]
    fn a_last_rule_that_rejects_is_found() {
        let open = "type filter hook forward priority filter + 10; policy accept;";
        let reject = "reject with icmpx admin-prohibited";
        assert!(nft("inet firewalld", &[("filter_FORWARD", &[open, reject])]).expect("found").contains("firewall-cmd"));
        assert!(nft("inet firewalld", &[("filter_FORWARD", &[open, reject, ACCEPT])]).is_some());
        assert_eq!(nft("inet firewalld", &[("filter_FORWARD", &[open, ACCEPT, reject])]), None);
        assert_eq!(nft("inet other", &[("forward", &[open, "ct state invalid drop"])]), None);
    }

    #[test]
    fn legacy_iptables_is_read() {
        let check = |listing| check_chains(&parse_iptables(listing), None, pod_cidr());
        assert!(
            check("-P FORWARD DROP").expect_err("found").cure.contains("iptables-legacy -I FORWARD -d 10.42.0.0/16")
        );
        assert!(check("-P INPUT ACCEPT\n-A INPUT -j REJECT --reject-with icmp-host-prohibited").is_err());
        assert_eq!(check("-P OUTPUT DROP\n-P FORWARD DROP\n-A FORWARD -s 10.42.0.0/16 -j ACCEPT"), Ok(()));
    }
}

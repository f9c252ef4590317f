//! [`DnsSettings`]: the hosts, rewrites and stub domains of a cluster. They are read from the ConfigMap in which k3s and AKS
//! keep additions to the configuration of CoreDNS, so that it works here unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The namespace and the name of the ConfigMap.
pub const CONFIG_MAP: (&str, &str) = ("kube-system", "coredns-custom");

/// Of all keys together. Every node gets the settings.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Each zone of a block gets a copy of its name servers.
const ZONES_MAX: usize = 32;
const SERVERS_MAX: usize = 15;
const WARNINGS_MAX: usize = 10;
/// Directives and options that change no answer.
const HARMLESS: [&str; 8] = ["cache", "errors", "fallthrough", "loadbalance", "loop", "no_reverse", "reload", "ttl"];

/// What the name server of a node answers besides the names of Services. Names are in lower case, without a final dot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DnsSettings {
    /// The addresses of names.
    pub hosts: BTreeMap<String, BTreeSet<Ipv4Addr>>,
    /// Names that are answered as other names.
    pub rewrites: BTreeMap<String, String>,
    /// The same for all names below a domain.
    pub suffix_rewrites: BTreeMap<String, String>,
    /// The name servers of domains, as `IP:PORT`. The empty domain is the root, and no servers stand for those of the host.
    pub stub_domains: BTreeMap<String, Vec<SocketAddr>>,
}

/// What a line is inside of.
enum Block {
    /// With its zones.
    Server(Vec<String>),
    Hosts,
    /// The options of another directive.
    Options,
    Skipped,
}

impl DnsSettings {
    /// Reads the ConfigMap. Also returns a warning for each of the first lines that have no effect.
    #[must_use]
    pub fn read(config_map: &Value) -> (Self, Vec<String>) {
        let mut settings = Self::default();
        let mut warnings = Vec::new();
        let mut room = TEXT_BYTES_MAX;
        let files = config_map["data"].as_object().into_iter().flatten();
        for (key, text) in BTreeMap::from_iter(files.map(|(key, text)| (key, text.as_str().unwrap_or_default()))) {
            let mut warn = |place: &str, why: &str| {
                warnings.extend(
                    (warnings.len() < WARNINGS_MAX)
                        .then(|| format!("data[{key}]{place} has no effect on nodes of quiltd agent: {why}")),
                );
            };
            let outermost = match key.rsplit_once('.') {
                _ if text.len() > room => Err("all keys together may have 64 KiB"),
                Some((_, "override")) => Ok(vec![Block::Server(vec![String::new()])]),
                Some((_, "server")) => Ok(Vec::new()),
                _ => Err("expected a key that ends with .override or .server"),
            };
            let Ok(mut blocks) = outermost.inspect_err(|why| warn("", why)) else { continue };
            room -= text.len();
            let depth = blocks.len();
            let lines = text.trim_start_matches('\u{feff}').lines().flat_map(|line| line.split('\r'));
            for (line, number) in lines.zip(1..) {
                for part in line.split('#').next().unwrap_or_default().split_inclusive(['{', '}']) {
                    let words: Vec<&str> = part.trim_end_matches(['{', '}']).split_whitespace().collect();
                    let inner = settings.read_words(blocks.last(), &words, part.ends_with('{'));
                    let inner =
                        inner.inspect_err(|why| warn(&format!(", line {number},"), why)).unwrap_or(Block::Skipped);
                    if part.ends_with('{') {
                        blocks.push(inner);
                    } else if part.ends_with('}') && blocks.len() > depth {
                        blocks.pop();
                    }
                }
            }
        }
        (settings, warnings)
    }

    /// Returns the block that a brace after the words opens.
    fn read_words(&mut self, within: Option<&Block>, words: &[&str], has_brace: bool) -> Result<Block, &'static str> {
        match (within, words) {
            (Some(Block::Skipped), _) => {}
            (_, []) if has_brace => return Err("expected the brace at the end of the line before"),
            (_, []) => {}
            (None, _) if !has_brace || words.len() > ZONES_MAX => {
                return Err("expected up to 32 zones and a brace, such as example.org {");
            }
            (None, zones) => {
                return zones.iter().map(|zone| parse_zone(zone)).collect::<Result<_, _>>().map(Block::Server);
            }
            (_, [first, ..]) if HARMLESS.contains(first) => {}
            (Some(Block::Options), _) => return Err("this option is not supported"),
            (Some(Block::Hosts), [address, names @ ..]) => {
                let address =
                    address.parse().ok().filter(|_| !names.is_empty()).ok_or("expected an IPv4 address and names")?;
                for name in names.iter().map(|name| parse_outside_name(name)).collect::<Result<Vec<_>, _>>()? {
                    self.hosts.entry(name).or_default().insert(address);
                }
            }
            (_, ["hosts", ..]) if has_brace => return Ok(Block::Hosts),
            (_, ["hosts", ..]) => return Err("expected the hosts in braces, not in a file"),
            (_, ["rewrite", "stop", rule @ ..] | ["rewrite", rule @ ..]) => {
                return self.add_rewrite(rule).map(|()| Block::Options);
            }
            (Some(Block::Server(zones)), ["forward", from, servers @ ..]) => {
                let from = parse_zone(from)?;
                let servers = parse_servers(servers)?;
                for zone in if from.is_empty() { zones } else { std::slice::from_ref(&from) } {
                    self.stub_domains.entry(zone.clone()).or_insert_with(|| servers.clone());
                }
                return Ok(Block::Options);
            }
            _ => return Err("expected hosts, rewrite or forward"),
        }
        Ok(Block::Skipped)
    }

    fn add_rewrite(&mut self, rule: &[&str]) -> Result<(), &'static str> {
        let (rewrites, from, to) = match *rule.strip_suffix(&["answer", "auto"]).unwrap_or(rule) {
            ["name", from, to] | ["name", "exact", from, to] => (&mut self.rewrites, from, to),
            ["name", "suffix", from, to] if from.starts_with('.') && to.starts_with('.') => {
                parse_outside_name(&from[1..])?;
                (&mut self.suffix_rewrites, &from[1..], &to[1..])
            }
            _ => return Err("expected rewrite name FROM TO, or rewrite name suffix .FROM .TO"),
        };
        rewrites.entry(parse_name(from)?).or_insert(parse_name(to)?);
        Ok(())
    }

    /// The name that is looked up in place of `name`.
    #[must_use]
    pub fn rewrite_name(&self, name: &str) -> Option<String> {
        let replace = |(dot, _)| Some(format!("{}{}", &name[..=dot], self.suffix_rewrites.get(&name[dot + 1..])?));
        self.rewrites.get(name).cloned().or_else(|| parse_name(&name.match_indices('.').find_map(replace)?).ok())
    }

    /// The name servers of the closest stub domain. Without any, those of the host are asked.
    #[must_use]
    pub fn find_servers(&self, name: &str) -> &[SocketAddr] {
        let domains = std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1));
        domains.chain([""]).find_map(|domain| self.stub_domains.get(domain)).map_or(&[], Vec::as_slice)
    }
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    let is_name = name.len() <= 253 && name.split('.').all(is_label);
    is_name.then(|| name.to_ascii_lowercase()).ok_or("expected a DNS name, such as db.example.org")
}

/// A name that neither is in the domain of the cluster, nor contains it.
fn parse_outside_name(text: &str) -> Result<String, &'static str> {
    let is_outside = |name: &String| name != "local" && !format!(".{name}").ends_with(".cluster.local");
    Some(parse_name(text)?).filter(is_outside).ok_or("expected a name outside of cluster.local")
}

fn parse_zone(text: &str) -> Result<String, &'static str> {
    match text.trim_start_matches("dns://").trim_end_matches(',').trim_end_matches(":53") {
        "." => Ok(String::new()),
        zone => parse_name(zone),
    }
}

/// The agent asks from its host, whose loopback a Pod must not reach in this way. Clouds have link-local name servers.
fn parse_servers(words: &[&str]) -> Result<Vec<SocketAddr>, &'static str> {
    let parse = |word: &&str| {
        let word = word.trim_start_matches("dns://");
        let server = word.parse().or_else(|_| word.parse().map(|ip| SocketAddr::new(ip, 53))).ok()?;
        let ip = server.ip().to_canonical();
        let needs_usual_port = !matches!(ip, IpAddr::V4(ip) if !ip.is_link_local());
        let is_refused =
            ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || needs_usual_port && server.port() != 53;
        (!is_refused).then_some(server)
    };
    if words == ["/etc/resolv.conf"] {
        return Ok(Vec::new());
    }
    let servers =
        words.iter().map(parse).collect::<Option<Vec<_>>>().filter(|all| (1..=SERVERS_MAX).contains(&all.len()));
    servers.ok_or("expected 1 to 15 name servers as IP or IPv4:PORT, none of them on loopback")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_additions_to_coredns_are_read() {
        let server = "\u{feff}corp.example:53 lab {\r\n errors\r\n cache 30 { prefetch 5 }\r\n forward . 10.1.0.1 10.1.0.2:5353 # ours\r\n}\r\n\
            nas.home { hosts { 192.0.2.7 NAS.home. nas\n fallthrough\n } }";
        let rules = "rewrite name git.example web.shop.svc.cluster.local\n\
            rewrite stop name suffix .apps .svc.cluster.local answer auto\nforward www.lab /etc/resolv.conf";
        let (settings, warnings) = DnsSettings::read(&json!({"data": {"a.server": server, "b.override": rules}}));
        assert_eq!(warnings, [""; 0]);
        assert_eq!(json!(settings.hosts), json!({"nas.home": ["192.0.2.7"], "nas": ["192.0.2.7"]}));
        assert_eq!(json!(settings.find_servers("a.b.corp.example")), json!(["10.1.0.1:53", "10.1.0.2:5353"]));
        assert_eq!(["lab", "xlab", "www.lab"].map(|name| settings.find_servers(name).len()), [2, 0, 0]);
        for name in ["git.example", "web.shop.apps"] {
            assert_eq!(settings.rewrite_name(name).as_deref(), Some("web.shop.svc.cluster.local"));
        }
        for name in ["apps", "a.git.example", &format!("{}apps", "a.".repeat(124))] {
            assert_eq!(settings.rewrite_name(name), None);
        }
    }

    #[test]
    fn a_comment_ends_with_any_line_end() {
        for end in ["\n", "\r\n", "\r"] {
            let text = ["# Ours.", "rewrite name a b", "unknown"].join(end);
            let (settings, warnings) = DnsSettings::read(&json!({"data": {"a.override": text}}));
            assert_eq!(settings.rewrite_name("a").as_deref(), Some("b"), "{end:?}");
            assert!(matches!(&warnings[..], [only] if only.contains("line 3,")), "{end:?}: {warnings:?}");
        }
    }

    #[test]
    fn what_has_no_effect_gets_one_warning() {
        for (key, text, expected) in [
            ("Corefile", "forward . 10.0.0.1", "ends with .override or .server"),
            ("a.server", "forward . 10.0.0.1", "zones and a brace"),
            ("a.server", "a:5353 {\nforward . 10.0.0.1\n}", "a DNS name"),
            ("a.override", "\ntemplate IN A {\nforward . 10.0.0.1\n}", "line 2,"),
            ("a.override", "rewrite name regex (.*).a b", "FROM TO"),
            ("a.override", "rewrite name suffix .local .example", "outside of cluster.local"),
            ("a.override", "hosts /etc/hosts", "not in a file"),
            ("a.override", "hosts { ::1 a }", "an IPv4 address"),
            ("a.override", "forward . tls://10.0.0.1", "name servers"),
            ("a.override", "forward . ::ffff:127.0.0.1", "name servers"),
            ("a.override", "forward . 169.254.0.1:80", "name servers"),
            ("a.override", &"rewrite name a b\n".repeat(4000), "64 KiB"),
        ] {
            let (settings, warnings) = DnsSettings::read(&json!({"data": {key: text}}));
            assert_eq!(settings, DnsSettings::default(), "{text}");
            assert!(matches!(&warnings[..], [only] if only.contains(expected)), "{text}: {warnings:?}");
        }
    }
}

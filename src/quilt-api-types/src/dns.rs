//! [`DnsSettings`]: the hosts, rewrites and stub domains of a cluster. They are read from the ConfigMap in which k3s
//! and AKS keep additions to the configuration of CoreDNS, so that a ConfigMap written for them works here unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The namespace and the name of the ConfigMap.
pub const CONFIG_MAP: (&str, &str) = ("kube-system", "coredns-custom");

/// The maximum size of all keys of the ConfigMap together, because every node receives the settings.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The maximum number of zones of a server block, because each zone gets a copy of the block's name servers.
const ZONES_MAX: usize = 32;
const SERVERS_MAX: usize = 15;
const WARNINGS_MAX: usize = 10;
/// Directives and options of CoreDNS that change no answer, and so are ignored without a warning.
const HARMLESS: [&str; 8] = ["cache", "errors", "fallthrough", "loadbalance", "loop", "no_reverse", "reload", "ttl"];

/// What the name server of a node answers besides the names of Services. Names are in lower case, without a final dot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DnsSettings {
    /// The addresses of names.
    pub hosts: BTreeMap<String, BTreeSet<Ipv4Addr>>,
    /// Names that are answered as other names.
    pub rewrites: BTreeMap<String, String>,
    /// Domains whose names are answered as the same names below another domain.
    pub suffix_rewrites: BTreeMap<String, String>,
    /// The name servers of domains, as `IP:PORT`. The empty domain is the root. An empty list means the name servers of
    /// the host.
    pub stub_domains: BTreeMap<String, Vec<SocketAddr>>,
}

/// The kind of `{ … }` block of a Corefile that encloses a line.
enum Block {
    /// A server block, with its zones.
    Server(Vec<String>),
    /// The entries of a `hosts` directive.
    Hosts,
    /// The options of another directive.
    Options,
    /// A block whose content is ignored.
    Skipped,
}

impl DnsSettings {
    /// Parses the ConfigMap. Also returns a warning for each line or key that has no effect, up to `WARNINGS_MAX`.
    #[must_use]
    pub fn read(config_map: &Value) -> (Self, Vec<String>) {
        let mut settings = Self::default();
        let mut warnings = Vec::new();
        let mut room = TEXT_BYTES_MAX;

        let files = config_map["data"].as_object().into_iter().flatten();
        let files: BTreeMap<_, _> = files.map(|(key, text)| (key, text.as_str().unwrap_or_default())).collect();
        for (key, text) in files {
            let mut warn = |place: &str, why: &str| {
                if warnings.len() < WARNINGS_MAX {
                    warnings.push(format!("data[{key}]{place} has no effect on nodes of quiltd agent: {why}"));
                }
            };

            // CoreDNS imports an `.override` key into the server block of the root zone, and a `.server` key at the top
            // level.
            let outermost = match key.rsplit_once('.') {
                _ if text.len() > room => Err("all keys together may have 64 KiB"),
                Some((_, "override")) => Ok(vec![Block::Server(vec![String::new()])]),
                Some((_, "server")) => Ok(Vec::new()),
                _ => Err("expected a key that ends with .override or .server"),
            };
            match outermost {
                Ok(blocks) => {
                    room -= text.len();
                    settings.read_file(text, blocks, warn);
                }
                Err(why) => warn("", why),
            }
        }

        (settings, warnings)
    }

    /// Adds the settings of one key of the ConfigMap. `blocks` is the stack of blocks that enclose its whole text.
    fn read_file(&mut self, text: &str, mut blocks: Vec<Block>, mut warn: impl FnMut(&str, &str)) {
        let depth = blocks.len();
        let lines = text.trim_start_matches('\u{feff}').lines().flat_map(|line| line.split('\r'));

        for (line, number) in lines.zip(1..) {
            let without_comment = line.split('#').next().unwrap_or_default();
            for part in without_comment.split_inclusive(['{', '}']) {
                let words: Vec<&str> = part.trim_end_matches(['{', '}']).split_whitespace().collect();
                let inner = match self.read_words(blocks.last(), &words, part.ends_with('{')) {
                    Ok(inner) => inner,
                    Err(why) => {
                        warn(&format!(", line {number},"), why);
                        Block::Skipped
                    }
                };

                if part.ends_with('{') {
                    blocks.push(inner);
                } else if part.ends_with('}') && blocks.len() > depth {
                    blocks.pop();
                }
            }
        }
    }

    /// Applies one directive, and returns the kind of block that a brace after it would open.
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
                const EXPECTED: &str = "expected an IPv4 address and names";
                let address = address.parse().ok().ok_or(EXPECTED)?;
                if names.is_empty() {
                    return Err(EXPECTED);
                }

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
                let domains = if from.is_empty() { zones } else { std::slice::from_ref(&from) };

                for zone in domains {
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

    /// Returns the name that is looked up in place of `name`. An exact rewrite wins, and then the longest suffix.
    #[must_use]
    pub fn rewrite_name(&self, name: &str) -> Option<String> {
        if let Some(exact) = self.rewrites.get(name) {
            return Some(exact.clone());
        }

        let rewritten = name.match_indices('.').find_map(|(dot, _)| {
            let suffix = self.suffix_rewrites.get(&name[dot + 1..])?;
            Some(format!("{}{suffix}", &name[..=dot]))
        })?;
        parse_name(&rewritten).ok()
    }

    /// Returns the name servers of the closest stub domain. An empty list means the name servers of the host.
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
    if !is_name {
        return Err("expected a DNS name, such as db.example.org");
    }

    Ok(name.to_ascii_lowercase())
}

/// Parses a name that is neither in the domain of the cluster, nor a parent of that domain.
fn parse_outside_name(text: &str) -> Result<String, &'static str> {
    let name = parse_name(text)?;
    if name == "local" || format!(".{name}").ends_with(".cluster.local") {
        return Err("expected a name outside of cluster.local");
    }

    Ok(name)
}

fn parse_zone(text: &str) -> Result<String, &'static str> {
    match text.trim_start_matches("dns://").trim_end_matches(',').trim_end_matches(":53") {
        "." => Ok(String::new()),
        zone => parse_name(zone),
    }
}

/// Parses the name servers of a `forward` directive. An empty list means the name servers of the host.
fn parse_servers(words: &[&str]) -> Result<Vec<SocketAddr>, &'static str> {
    if words == ["/etc/resolv.conf"] {
        return Ok(Vec::new());
    }

    let servers: Option<Vec<_>> = words.iter().map(|word| parse_server(word)).collect();
    let servers = servers.filter(|all| (1..=SERVERS_MAX).contains(&all.len()));
    servers.ok_or("expected 1 to 15 name servers as IP or IPv4:PORT, none of them on loopback")
}

/// Parses the address of one name server, and returns `None` if it is invalid or not allowed.
fn parse_server(word: &str) -> Option<SocketAddr> {
    let word = word.trim_start_matches("dns://");
    let server = word.parse().or_else(|_| word.parse().map(|ip| SocketAddr::new(ip, 53))).ok()?;

    // The agent forwards queries from its host, and a Pod must not reach the host's loopback in this way. Link-local
    // addresses are allowed on port 53, because clouds have their name servers there.
    let ip = server.ip().to_canonical();
    let needs_usual_port = !matches!(ip, IpAddr::V4(ip) if !ip.is_link_local());
    let is_refused =
        ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || (needs_usual_port && server.port() != 53);

    (!is_refused).then_some(server)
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

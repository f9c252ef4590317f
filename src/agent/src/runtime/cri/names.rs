//! Builds the hostname, the `resolv.conf` and the `hosts` file of a pod, as a kubelet does.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use quilt_network::dns::{DOMAIN, ResolvConf};

use super::api::DnsConfig;
use crate::pod::Pod;

const LABEL_BYTES_MAX: usize = 63;
/// The most name servers. The C library ignores further ones.
const SERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
/// The address of systemd-resolved, and the file with the servers that it asks.
const SYSTEMD_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
const SYSTEMD_SERVERS: &str = "/run/systemd/resolve/resolv.conf";

const LOOPBACK_HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
    fe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n";

/// Returns the hostname of a pod. It is empty for a pod in the host's network, which keeps the host's name.
pub(super) fn hostname(pod: &Pod) -> String {
    if pod.spec.host_network {
        return String::new();
    }

    let full_name = if pod.spec.set_hostname_as_fqdn { full_name(pod) } else { None };
    full_name.unwrap_or_else(|| short_name(pod).to_owned())
}

fn short_name(pod: &Pod) -> &str {
    let name = if pod.spec.hostname.is_empty() { &pod.name } else { &pod.spec.hostname };
    let name = pod.spec.hostname_override.as_ref().unwrap_or(name);
    name.get(..LABEL_BYTES_MAX).unwrap_or(name).trim_end_matches(['-', '.'])
}

fn full_name(pod: &Pod) -> Option<String> {
    let subdomain = &pod.spec.subdomain;
    let namespace = &pod.namespace;
    let has_domain = !subdomain.is_empty() && pod.spec.hostname_override.is_none();
    has_domain.then(|| format!("{}.{subdomain}.{namespace}.svc.{DOMAIN}", short_name(pod)))
}

/// Returns the DNS settings of a pod, and a warning if name servers were left out. `server` is the name server of the
/// cluster.
pub(super) fn dns_config(pod: &Pod, server: Ipv4Addr, resolv_conf: Option<&Path>) -> (DnsConfig, Option<String>) {
    let mut host = ResolvConf::read(resolv_conf);

    // If the host uses systemd-resolved, give a Pod with the DNS policy `Default` the servers that systemd-resolved
    // asks. Otherwise the Pod would get the cluster's name server in place of the loopback address, and the Pod may be
    // that name server itself.
    if pod.spec.dns_policy == "Default" && !pod.spec.host_network && host.servers == [SYSTEMD_STUB] {
        let mut servers = ResolvConf::read(Some(SYSTEMD_SERVERS.as_ref())).servers;
        servers.retain(|server| server.is_ipv4() && !server.is_loopback());
        if !servers.is_empty() {
            host.servers = servers;
        }
    }

    let mut config = merge_dns_config(pod, server, host);
    let is_cut = config.servers.len() > SERVERS_MAX;
    config.servers.truncate(SERVERS_MAX);

    let warning =
        "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is:";
    let warning = is_cut.then(|| format!("{warning} {}", config.servers.join(" ")));
    (config, warning)
}

fn merge_dns_config(pod: &Pod, server: Ipv4Addr, host: ResolvConf) -> DnsConfig {
    let base = match (pod.spec.dns_policy.as_str(), pod.spec.host_network) {
        ("None", _) => ResolvConf::default(),
        ("Default" | "ClusterFirst" | "", true) => host,
        ("Default", false) => {
            // Replace loopback and IPv6 servers, which a pod cannot reach, by the cluster's name server, which forwards
            // to them.
            let reachable = |it: IpAddr| if it.is_loopback() || it.is_ipv6() { server.into() } else { it };
            ResolvConf { servers: host.servers.into_iter().map(reachable).collect(), ..host }
        }
        _ => {
            let own = [format!("{}.svc.{DOMAIN}", pod.namespace), format!("svc.{DOMAIN}"), DOMAIN.to_owned()];
            let searches = own.into_iter().chain(host.searches).collect();
            ResolvConf { servers: vec![server.into()], searches, options: vec!["ndots:5".to_owned()] }
        }
    };

    let added = &pod.spec.dns_config;
    let mut options = base.options;
    for option in &added.options {
        options.retain(|other| other.split(':').next() != Some(&option.name));
        let value = option.value.as_ref().filter(|value| !value.is_empty());
        options.push(value.map_or_else(|| option.name.clone(), |it| format!("{}:{it}", option.name)));
    }

    let servers = base.servers.iter().map(IpAddr::to_string).chain(added.nameservers.clone());
    let searches = base.searches.into_iter().chain(added.searches.clone());
    DnsConfig { servers: distinct(servers, SERVERS_MAX + 1), searches: distinct(searches, SEARCHES_MAX), options }
}

fn distinct(words: impl Iterator<Item = String>, most: usize) -> Vec<String> {
    let mut kept = Vec::new();
    for word in words {
        if kept.len() < most && !kept.contains(&word) {
            kept.push(word);
        }
    }
    kept
}

pub(super) fn hosts_file(pod: &Pod, address: IpAddr) -> String {
    let mut text = if pod.spec.host_network {
        let host = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        format!("# Kubernetes-managed hosts file (host network).\n{host}")
    } else {
        let full_name = full_name(pod).map(|name| name + "\t").unwrap_or_default();
        format!("# Kubernetes-managed hosts file.\n{LOOPBACK_HOSTS}{address}\t{full_name}{}\n", short_name(pod))
    };

    if !pod.spec.host_aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
        text.extend(
            pod.spec.host_aliases.iter().map(|alias| format!("{}\t{}\n", alias.ip, alias.hostnames.join("\t"))),
        );
    }

    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, mut spec: Value) -> Pod {
        spec["containers"] = json!([{"name": "main"}]);
        Pod::parse(&json!({"metadata": {"name": name, "namespace": "shop", "uid": "u"}, "spec": spec})).expect("a pod")
    }

    #[test]
    fn each_policy_has_its_servers() {
        let cluster = "10.96.0.10 | shop.svc.cluster.local svc.cluster.local cluster.local example.com";
        let added =
            json!({"nameservers": ["192.0.2.9"], "options": [{"name": "ndots", "value": "1"}, {"name": "rotate"}]});

        for (spec, expected) in [
            (json!({}), format!("{cluster} | ndots:5")),
            (json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}), format!("{cluster} | ndots:5")),
            (json!({"hostNetwork": true}), "127.0.0.53 192.0.2.1 | example.com | edns0".to_owned()),
            (json!({"dnsPolicy": "Default"}), "10.96.0.10 192.0.2.1 | example.com | edns0".to_owned()),
            (json!({"dnsPolicy": "None", "dnsConfig": added}), "192.0.2.9 |  | ndots:1 rotate".to_owned()),
            (json!({"dnsConfig": added}), format!("{cluster} | ndots:1 rotate").replacen(" |", " 192.0.2.9 |", 1)),
        ] {
            let host =
                ResolvConf::parse("nameserver 127.0.0.53\nnameserver 192.0.2.1\nsearch example.com\noptions edns0");
            let DnsConfig { servers, searches, options } =
                merge_dns_config(&pod("p", spec), [10, 96, 0, 10].into(), host);
            assert_eq!([servers, searches, options].map(|words| words.join(" ")).join(" | "), expected);
        }
    }

    #[test]
    fn a_pod_knows_its_own_names() {
        assert_eq!(hostname(&pod("web", json!({"hostname": "a", "hostnameOverride": "b.example"}))), "b.example");
        assert_eq!(hostname(&pod(&format!("{}-long", "a".repeat(62)), json!({}))), "a".repeat(62));

        let aliases = json!([{"ip": "192.0.2.1", "hostnames": ["a", "b"]}]);
        let spec = json!({"hostname": "db-0", "subdomain": "db", "setHostnameAsFQDN": true, "hostAliases": aliases});
        let pod = pod("p", spec);
        assert_eq!(hostname(&pod), "db-0.db.shop.svc.cluster.local");
        let hosts = hosts_file(&pod, [10, 42, 0, 2].into());
        assert!(hosts.contains("\n10.42.0.2\tdb-0.db.shop.svc.cluster.local\tdb-0\n"), "{hosts}");
        assert!(hosts.ends_with("\n192.0.2.1\ta\tb\n"), "{hosts}");
    }
}

//! [`WebhookAllow`]: the hosts and Pod networks at which an operator lets the control plane call webhooks.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use quilt_proto::ClusterId;

use crate::store::cidr::Ipv4Block;
use crate::store::directory::Cluster;

/// The port of `https` URLs without one.
pub(crate) const HTTPS: u16 = 443;

/// One value of `--webhook-allow`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookAllow(Allowed);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Allowed {
    /// A host that URLs may name.
    Host(String, u16),
    /// A network that may have the Pods of tenants' clusters.
    Pods(Ipv4Block),
    Loopback,
}

impl WebhookAllow {
    /// Allows URLs with a loopback address or `localhost`, and any port. This cannot be set with `--webhook-allow`.
    pub const LOOPBACK: Self = Self(Allowed::Loopback);
}

#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "expected HOST[:PORT], such as hooks.example.com or 10.0.0.5:9443, or the Pod network of tenants' clusters, such as 10.42.0.0/16"
)]
pub struct NotAllowable;

impl FromStr for WebhookAllow {
    type Err = NotAllowable;

    fn from_str(text: &str) -> Result<Self, NotAllowable> {
        if text.contains('/') {
            return Ipv4Block::parse(text).map(|block| Self(Allowed::Pods(block))).map_err(|_| NotAllowable);
        }

        // The brackets of an IPv6 address are needed only before a port.
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                (host, port.parse().ok().filter(|port| *port > 0).ok_or(NotAllowable)?)
            }
            _ => (text, HTTPS),
        };

        let host = normalize_host(host);
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
        if host.is_empty() || !host.chars().all(is_name) {
            return Err(NotAllowable);
        }
        Ok(Self(Allowed::Host(host, port)))
    }
}

/// Normalizes a host for comparison: lower case, without the brackets of IPv6 and the final dot of a fully qualified
/// name.
pub(crate) fn normalize_host(host: &str) -> String {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    bare.strip_suffix('.').unwrap_or(bare).to_ascii_lowercase()
}

/// Formats a host and a port as in a URL.
pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Refuses a URL unless the operator has allowed its host and port.
pub(super) fn check_host(allowed: &[WebhookAllow], host: &str, port: u16) -> Result<(), String> {
    let matches = |allowed: &WebhookAllow| matches!(&allowed.0, Allowed::Host(own, at) if own == host && *at == port);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if allowed.iter().any(matches) || is_loopback && allowed.contains(&WebhookAllow::LOOPBACK) {
        return Ok(());
    }

    let place = authority(host, port);
    Err(format!("this control plane does not call webhooks at {place} unless it runs with --webhook-allow {place}"))
}

/// Returns the Pod network of a cluster, if the control plane may connect there. Tenants choose the networks of their
/// clusters, so the operator has to allow them.
///
/// The network of the *built-in cluster*, which every control plane has besides the clusters of its tenants, is the
/// operator's own and is always allowed.
pub(super) fn pod_network(allowed: &[WebhookAllow], cluster: &Cluster) -> Result<Ipv4Block, String> {
    let unreadable = |_| format!("the Pod network {} of the cluster is not valid", cluster.pod_cidr);
    let own = Ipv4Block::parse(&cluster.pod_cidr).map_err(unreadable)?;

    let includes_own = |allowed: &WebhookAllow| matches!(&allowed.0, Allowed::Pods(network) if network.includes(own));
    if cluster.id == ClusterId::built_in().as_str() || allowed.iter().any(includes_own) {
        return Ok(own);
    }

    Err(format!(
        "this control plane does not call webhooks in the Pod network {own} unless it runs with --webhook-allow {own}"
    ))
}

impl fmt::Display for WebhookAllow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Allowed::Host(host, port) => f.write_str(&authority(host, *port)),
            Allowed::Pods(network) => network.fmt(f),
            Allowed::Loopback => f.write_str("loopback"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allow(text: &str) -> WebhookAllow {
        text.parse().expect(text)
    }

    #[test]
    fn hosts_and_networks_are_parsed() {
        for (text, shown) in [
            ("Hooks.Example.com.", "hooks.example.com:443"),
            ("10.0.0.5:9443", "10.0.0.5:9443"),
            ("::1", "[::1]:443"),
            ("[::1]", "[::1]:443"),
            ("[::1]:9443", "[::1]:9443"),
            ("10.42.0.0/16", "10.42.0.0/16"),
        ] {
            assert_eq!(allow(text).to_string(), shown, "{text}");
        }

        for wrong in ["", ":443", "a:0", "a:x", "a:", "https://a", "a b", "*.example.com", "10.42.0.1/16"] {
            assert_eq!(wrong.parse::<WebhookAllow>(), Err(NotAllowable), "{wrong}");
        }
    }

    /// Host and port have to be allowed exactly, and the refusal names the option.
    #[test]
    fn only_allowed_hosts_are_called() {
        let allowed = [allow("hooks.example.com"), allow("10.0.0.0/8")];
        assert_eq!(check_host(&allowed, "hooks.example.com", 443), Ok(()));
        for (host, port) in [("hooks.example.com", 8443), ("x.hooks.example.com", 443), ("10.0.0.1", 443)] {
            let refused = check_host(&allowed, host, port).expect_err("refused");
            assert!(refused.contains(&format!("--webhook-allow {host}:{port}")), "{refused}");
        }
    }

    /// A tenant can create a cluster with any Pod network. That alone opens no address to the control plane.
    #[test]
    fn pod_networks_of_tenants_need_permission() {
        let cluster = |id: &str, pod_cidr: &str| Cluster {
            id: id.into(),
            tenant_id: "t".into(),
            name: "n".into(),
            pod_cidr: pod_cidr.into(),
            node_cidr_prefix: 24,
            node_timeout_secs: 40,
            placement_grace_secs: 30,
            pod_toleration_secs: None,
            pod_security_floor: quilt_api_types::tenants::PodSecurityLevel::Privileged,
            service_cidr: "10.96.0.0/12".into(),
            load_balancer_cidr: "203.0.113.0/24".into(),
            wireguard: false,
            expiry: None,
            created_at: 0,
        };

        let allowed = [allow("10.42.0.0/16"), allow("10.0.0.5")];
        assert!(pod_network(&[], &cluster("default", "10.244.0.0/16")).is_ok());
        assert!(pod_network(&allowed, &cluster("c", "10.42.0.0/16")).is_ok());
        assert!(pod_network(&allowed, &cluster("c", "10.42.8.0/24")).is_ok());
        for wider in ["10.0.0.0/8", "10.43.0.0/16", "127.0.0.0/8"] {
            let refused = pod_network(&allowed, &cluster("c", wider)).expect_err("refused");
            assert!(refused.contains(&format!("--webhook-allow {wider}")), "{refused}");
        }
    }
}

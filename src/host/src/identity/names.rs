//! The names in a replica's serving certificate: those that every certificate has, the replica's own, and the shared
//! ones from the state. Own names stay for good. Shared ones are noted in a file, so that they can be taken out again.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use quilt_kube_api::directory::SERVICE_CIDR;
use quilt_objects::rules::system_objects::api_address;

use crate::identity;
use crate::machine::specified;
use crate::tls::files::{self, ReplicaFiles};
use crate::tls::validity;

/// The last four are those of the Service `kubernetes`, as in certificates of kube-apiserver.
const ALWAYS: [&str; 7] = [
    "localhost",
    "127.0.0.1",
    "::1",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// Parses a DNS name or an IP address into the form in which it is read from a certificate.
pub fn parse(text: &str) -> Result<String, String> {
    let text = text.trim();
    let expected =
        || "expected a DNS name or an IP address, such as api.example.org, without https:// or a port".into();
    if let Ok(ip) = unbracketed(text).parse::<IpAddr>() {
        return if ip.is_unspecified() { Err(expected()) } else { Ok(ip.to_string()) };
    }
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    let is_name = name.len() <= 253 && name.strip_prefix("*.").unwrap_or(&name).split('.').all(is_label);
    // Such as 10.0.0.256.
    let is_mistyped_address = name.contains('.') && name.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if is_name && !is_mistyped_address { Ok(name) } else { Err(expected()) }
}

fn unbracketed(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// The host of `HOST:PORT`, an IPv6 address without its brackets.
pub fn host_of(address: &str) -> &str {
    unbracketed(address.rsplit_once(':').map_or(address, |(host, _)| host))
}

/// The names and addresses of this host that the flags of a replica mention. `peer` is its peer address.
pub fn configured(listen: SocketAddr, advertise: Option<SocketAddr>, peer: &str, names: &[String]) -> Vec<String> {
    let addresses = specified(listen.ip()).into_iter().chain(advertise.map(|address| address.ip()));
    addresses.map(|ip| ip.to_string()).chain(parse(host_of(peer)).ok()).chain(names.iter().cloned()).collect()
}

/// `names`, and those that every serving certificate has.
pub fn complete<'a>(names: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = names.into_iter().cloned().chain(ALWAYS.map(str::to_owned)).collect();
    // Programs in Pods connect to the address of the Service `kubernetes`, which is this one by default.
    names.extend(api_address(SERVICE_CIDR).map(|address| address.to_string()));
    names.retain(|name| name != "0.0.0.0" && name != "::");
    names
}

/// The names that the certificate in a data directory has only because they are shared.
pub fn shared_in(paths: &ReplicaFiles) -> anyhow::Result<BTreeSet<String>> {
    if paths.shared_names().exists() {
        return Ok(files::read(&paths.shared_names())?.lines().filter_map(|name| parse(name).ok()).collect());
    }
    if !paths.bootstrap().exists() {
        return Ok(BTreeSet::new());
    }
    // `quiltd init` of earlier releases wrote no such file. Its certificates have the replica's host and each `--name`.
    let first_replicas = identity::bootstrap(&paths.bootstrap())?.initial_cluster;
    let certificate = files::read(&paths.serving().0)?;
    if first_replicas.is_empty() || !validity::is_issued_by(&certificate, &files::read(&paths.serving_ca())?)? {
        return Ok(BTreeSet::new());
    }
    let hosts: Vec<String> = first_replicas.values().filter_map(|address| parse(host_of(address)).ok()).collect();
    let own = complete(&hosts);
    let names = validity::names(&certificate)?.into_iter().filter_map(|name| parse(&name).ok());
    Ok(names.filter(|name| !own.contains(name)).collect())
}

pub fn note_shared(paths: &ReplicaFiles, shared: &BTreeSet<String>) -> anyhow::Result<()> {
    let text: String = shared.iter().flat_map(|name| [name.as_str(), "\n"]).collect();
    files::write_public(&paths.shared_names(), text.as_bytes())
}

/// The names that a serving certificate should have.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// From the flags of this replica.
    pub own: Vec<String>,
    /// From the state; `None` leaves the shared names as they are.
    pub shared: Option<BTreeSet<String>>,
    /// The same for [the addresses that only Pods use](super::api_addresses).
    pub api_addresses: Option<BTreeSet<String>>,
}

impl Wanted {
    /// All names of the next certificate, and the shared ones among them. The `present` one has the `noted` shared names.
    pub fn after(&self, present: &[String], noted: &BTreeSet<String>) -> (BTreeSet<String>, BTreeSet<String>) {
        let own = complete(present.iter().filter(|name| !noted.contains(*name)).chain(&self.own));
        let shared = self.shared.as_ref().map_or_else(|| noted.clone(), |shared| shared - &own);
        (&own | &shared, shared)
    }

    /// The names that the certificate in a data directory lacks.
    pub fn missing(&self, paths: &ReplicaFiles) -> anyhow::Result<Vec<String>> {
        let present = validity::names(&files::read(&paths.serving().0)?)?;
        let wanted: BTreeSet<&String> =
            self.own.iter().chain(self.shared.iter().chain(&self.api_addresses).flatten()).collect();
        Ok(wanted.into_iter().filter(|name| !present.contains(name)).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed() {
        let valid = [(" API.Example.org.", "api.example.org"), ("*.a.b", "*.a.b"), ("[FD00:0::1]", "fd00::1")];
        for (text, name) in valid {
            assert_eq!(parse(text).as_deref(), Ok(name));
        }
        let long = "a".repeat(64);
        for wrong in ["", ".", "a..b", "a b", "https://a", "a:6443", "0.0.0.0", "10.0.0.256", "ä.org", "a.*", &long] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    /// A replica does not lose a name of its own because it was shared for a while.
    #[test]
    fn only_shared_names_are_taken_out() {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let wanted = |shared| Wanted { api_addresses: None, own: Vec::new(), shared };
        let (names, noted) = wanted(Some(set(&["api", "cp-1"]))).after(&["cp-1".into()], &set(&[]));
        assert_eq!((&names, &noted), (&complete(&set(&["api", "cp-1"])), &set(&["api"])));
        let present: Vec<String> = names.iter().cloned().collect();
        assert_eq!(wanted(None).after(&present, &noted), (names, noted.clone()));
        assert_eq!(wanted(Some(set(&[]))).after(&present, &noted), (complete(&set(&["cp-1"])), set(&[])));
    }
}

//! Decides which DNS names and IP addresses are in a replica's *serving certificate*, which it presents to clients of
//! the API. Both are called *names* here.
//!
//! Besides the names that every certificate has, there are two kinds. A replica's *own* names come from its flags, and
//! are never removed from its certificate. The *shared* names are a list in the replicated state, which every replica
//! puts into its certificate. A certificate does not show the kind of a name, so the shared names are also *noted*:
//! listed in a file beside it. When a name leaves the replicated list, that file tells the replica that it may remove
//! the name.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use quilt_kube_api::directory::SERVICE_CIDR;
use quilt_objects::rules::system_objects::api_address;

use crate::identity;
use crate::machine::specified;
use crate::tls::files::{self, ReplicaFiles};
use crate::tls::validity;

/// The names in every serving certificate. The last four belong to the Service `kubernetes`, as in certificates of
/// kube-apiserver.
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
    // A name such as 10.0.0.256 is a mistyped address.
    let is_mistyped_address = name.contains('.') && name.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if is_name && !is_mistyped_address { Ok(name) } else { Err(expected()) }
}

fn unbracketed(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// Returns the host of `HOST:PORT`. An IPv6 address loses its brackets.
pub fn host_of(address: &str) -> &str {
    unbracketed(address.rsplit_once(':').map_or(address, |(host, _)| host))
}

/// Returns the names and addresses of this host that the flags of a replica mention. `peer` is the `HOST:PORT` at which
/// other replicas reach it.
pub fn configured(listen: SocketAddr, advertise: Option<SocketAddr>, peer: &str, names: &[String]) -> Vec<String> {
    let addresses = specified(listen.ip()).into_iter().chain(advertise.map(|address| address.ip()));
    addresses.map(|ip| ip.to_string()).chain(parse(host_of(peer)).ok()).chain(names.iter().cloned()).collect()
}

/// Returns `names` together with the names that every serving certificate has.
pub fn complete<'a>(names: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = names.into_iter().cloned().chain(ALWAYS.map(str::to_owned)).collect();
    // Programs in Pods connect to the cluster IP of the Service `kubernetes`. This is its address in the default
    // Service range.
    names.extend(api_address(SERVICE_CIDR).map(|address| address.to_string()));
    names.retain(|name| name != "0.0.0.0" && name != "::");
    names
}

/// Returns the names that the certificate in a data directory has only because they are shared.
pub fn shared_in(paths: &ReplicaFiles) -> anyhow::Result<BTreeSet<String>> {
    if paths.shared_names().exists() {
        return Ok(files::read(&paths.shared_names())?.lines().filter_map(|name| parse(name).ok()).collect());
    }
    if !paths.bootstrap().exists() {
        return Ok(BTreeSet::new());
    }

    // `quiltd init`, which writes the data directories of a new control plane, wrote no file of shared names in earlier
    // releases, so derive them from the certificate. Such a certificate has the replica's host and each value of the
    // flag `quiltd init --name`. The values of that flag count as shared.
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
    /// The replica's own names, from its flags.
    pub own: Vec<String>,
    /// The shared names, from the replicated state. `None` keeps the current shared names.
    pub shared: Option<BTreeSet<String>>,
    /// The cluster IPs of the Service `kubernetes` in clusters with their own Service range, which only Pods use.
    /// `None` keeps the current addresses.
    pub api_addresses: Option<BTreeSet<String>>,
}

impl Wanted {
    /// Returns all names of the next certificate, and the shared names among them.
    ///
    /// `present` are the names of the current certificate, and `noted` are those of them that are listed in the file of
    /// shared names.
    pub fn after(&self, present: &[String], noted: &BTreeSet<String>) -> (BTreeSet<String>, BTreeSet<String>) {
        let own = complete(present.iter().filter(|name| !noted.contains(*name)).chain(&self.own));
        let shared = self.shared.as_ref().map_or_else(|| noted.clone(), |shared| shared - &own);
        (&own | &shared, shared)
    }

    /// Returns the wanted names that the certificate in a data directory lacks.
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

    /// A name from a replica's own flags stays in its certificate, even if it was also a shared name for a while.
    #[test]
    fn only_shared_names_are_taken_out() {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let wanted = |shared| Wanted { api_addresses: None, own: Vec::new(), shared };
        let (names, noted) = wanted(Some(set(&["api", "cp-1"]))).after(&["cp-1".into()], &set(&[]));
        assert_eq!(names, complete(&set(&["api", "cp-1"])));
        assert_eq!(noted, set(&["api"]));

        let present: Vec<String> = names.iter().cloned().collect();
        assert_eq!(wanted(None).after(&present, &noted), (names, noted.clone()));
        assert_eq!(wanted(Some(set(&[]))).after(&present, &noted), (complete(&set(&["cp-1"])), set(&[])));
    }
}

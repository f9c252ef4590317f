//! [`Members`]: the addresses of the replicas (the Raft members) that a client has learned from the control plane, and
//! the file that stores them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use quilt_durable as durable;
use reqwest::header::HeaderMap;
use serde::{Deserialize, Serialize};

/// The header that lists the replicas in responses to `/readyz`: `1=10.0.0.1:6443,2=,3=10.0.0.3:6443`. A member that is
/// down has no address.
pub(super) const HEADER: &str = "x-quilt-replicas";
/// The most members that are read from the header, far more than a control plane has. It limits how many addresses a
/// broken server can make a client try.
const MEMBERS_MAX: usize = 32;

/// The address of each replica, by its ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Members(BTreeMap<u64, SocketAddr>);

#[derive(Serialize, Deserialize)]
struct Stored {
    /// The configured addresses from which the members were learned. A client with other addresses may be talking to
    /// another control plane.
    given: Vec<String>,
    members: Members,
}

/// The addresses that a response to `/readyz` names, by replica ID.
#[must_use]
pub fn read_advertised(headers: &HeaderMap) -> BTreeMap<u64, SocketAddr> {
    headers.get(HEADER).and_then(|header| Members::default().updated(header.to_str().ok()?)).unwrap_or_default().0
}

impl Members {
    /// Returns the members that a header lists. Members that are down keep their known address. `None` if the header is
    /// invalid.
    pub(super) fn updated(&self, header: &str) -> Option<Self> {
        let mut members = BTreeMap::new();
        for entry in header.split(',').take(MEMBERS_MAX) {
            let (id, address) = entry.trim().split_once('=')?;
            let id = id.parse().ok()?;
            let address = if address.is_empty() { self.0.get(&id).copied() } else { Some(address.parse().ok()?) };
            if let Some(address) = address {
                members.insert(id, address);
            }
        }

        Some(Self(members))
    }

    /// Returns the URLs of the members in their normalized form, without the default port.
    pub(super) fn urls(&self) -> impl Iterator<Item = String> {
        self.0.values().map(|address| format!("https://{address}").trim_end_matches(":443").to_owned())
    }

    /// Reads the stored members. A file that is missing or damaged has none, and they are learned again.
    pub(super) fn read(file: &Path, given: &[String]) -> Self {
        let stored = std::fs::read(file).ok().and_then(|bytes| serde_json::from_slice::<Stored>(&bytes).ok());
        let is_related = |stored: &Stored| stored.given.iter().any(|url| given.contains(url));
        stored.filter(is_related).map(|stored| stored.members).unwrap_or_default()
    }

    pub(super) fn write(&self, file: &Path, given: &[String]) -> std::io::Result<()> {
        file.parent().map_or(Ok(()), durable::private_directory)?;
        durable::replace(file, &serde_json::to_vec_pretty(&Stored { given: given.to_vec(), members: self.clone() })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(members: &Members) -> String {
        members.urls().collect::<Vec<_>>().join(" ")
    }

    /// A member that is down is remembered, and one that was removed is not.
    #[test]
    fn headers_update_the_members() {
        let first = Members::default().updated("1=10.0.0.1:6443, 2=[fd00::2]:443,3=").expect("valid");
        assert_eq!(urls(&first), "https://10.0.0.1:6443 https://[fd00::2]");

        let second = first.updated("1=,3=10.0.0.3:6443").expect("valid");
        assert_eq!(urls(&second), "https://10.0.0.1:6443 https://10.0.0.3:6443");

        for invalid in ["", "1", "one=10.0.0.1:6443", "1=10.0.0.1", "1=example.org:443"] {
            assert_eq!(first.updated(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn stored_members_belong_to_the_given_addresses() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("new/replicas.json");
        let [a, b] = ["https://a", "https://b"].map(str::to_owned);
        let members = Members::default().updated("1=10.0.0.1:6443").expect("valid");
        members.write(&file, std::slice::from_ref(&a)).expect("writes");

        assert_eq!(Members::read(&file, std::slice::from_ref(&b)), Members::default());
        let both = [b, a];
        assert_eq!(Members::read(&file, &both), members);

        std::fs::write(&file, "{").expect("writes");
        assert_eq!(Members::read(&file, &both), Members::default());
    }
}

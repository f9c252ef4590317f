//! [`KnownOrigins`]: where browsers reach the replicas. Each replica tells the others its own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use parking_lot::RwLock;
use quilt_agent::replicas::read_advertised;
use quilt_raft::Replica;
use quilt_types::console::{Origins, ReplicaOrigin};
use quilt_types::status::About;
use reqwest::Url;

use crate::identity::names;
use crate::tls::files::{self, ReplicaFiles};
use crate::tls::validity;

/// Those of a replica that is down stay: its pages are the ones that need the others.
#[derive(Default)]
pub(crate) struct KnownOrigins(RwLock<BTreeMap<u64, Origins>>);

impl KnownOrigins {
    /// Never completes.
    pub(crate) async fn follow(self: Arc<Self>, replica: Replica) {
        loop {
            self.learn(&replica);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    fn learn(&self, replica: &Replica) {
        let (members, mut stored) = (replica.status().members, HeaderMap::new());
        quilt_api::endpoints::add_replicas_header(replica, &mut stored);
        let mut known = self.0.write();
        // The state has the address of one that has been down since this replica started.
        for (id, address) in read_advertised(&stored) {
            let api = of_names(&[address.ip().to_string()], address.port());
            known.entry(id).or_insert_with(|| Origins { api, ui: Vec::new() });
        }
        known.retain(|id, _| members.iter().any(|member| member.id.0 == *id));
        for member in members {
            if let Some(Ok(About { origins, .. })) = member.about.as_deref().map(serde_json::from_str) {
                known.insert(member.id.0, origins);
            }
        }
    }

    pub(super) fn contains(&self, origin: &str) -> bool {
        self.0.read().values().flat_map(|one| one.api.iter().chain(&one.ui)).any(|known| known == origin)
    }

    /// One for each replica that has such a port.
    pub(super) fn list(&self, of_port: fn(&Origins) -> &[String]) -> Vec<ReplicaOrigin> {
        let known = self.0.read();
        known
            .iter()
            .filter_map(|(id, all)| Some(ReplicaOrigin { id: *id, origin: of_port(all).first()?.clone() }))
            .collect()
    }
}

/// The advertised address, and then the names in the serving certificate, except those that only Pods use.
pub(crate) fn of_api(advertise: Option<SocketAddr>, data_dir: &Path) -> Vec<String> {
    let Some(advertise) = advertise else { return Vec::new() };
    let (own, common) = (advertise.ip().to_string(), names::complete(&Vec::new()));
    let certificate = files::read(&ReplicaFiles::new(data_dir).serving().0);
    let mut names = certificate.and_then(|pem| validity::names(&pem)).unwrap_or_default();
    names.retain(|name| !common.contains(name) || [own.as_str(), "localhost", "127.0.0.1"].contains(&name.as_str()));
    names.sort_by_key(|name| (*name != own, common.contains(name)));
    of_names(&names, advertise.port())
}

/// Wildcards are left out.
pub(super) fn of_names(names: &[String], port: u16) -> Vec<String> {
    let hosts = names.iter().map(|name| if name.contains(':') { format!("[{name}]") } else { name.clone() });
    hosts.filter_map(|host| parse(&format!("https://{host}:{port}")).ok()).collect()
}

/// An origin as browsers write it.
pub(super) fn parse(text: &str) -> Result<String, &'static str> {
    let is_host = |host: &str| !host.contains('*') && names::parse(host).is_ok();
    let url = Url::parse(text).ok().filter(|url| {
        url.scheme() == "https" && ["/", "/ui", "/ui/"].contains(&url.path()) && url.host_str().is_some_and(is_host)
    });
    url.map(|url| url.origin().ascii_serialization()).ok_or("expected a URL such as https://cp-1.example.com:8443")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_written_as_browsers_do() {
        let names = ["CP-1.example.com", "*.example.com", "fd00::1"].map(str::to_owned);
        assert_eq!(of_names(&names, 443), ["https://cp-1.example.com", "https://[fd00::1]"]);
        assert_eq!(parse("https://cp:8443/ui/").as_deref(), Ok("https://cp:8443"));
        for wrong in ["cp:8443", "http://cp", "https://cp/console", "https://cp;script-src"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}

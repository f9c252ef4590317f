//! [`KnownOrigins`] collects the web origins at which browsers reach the replicas. Each replica reports its own origins
//! to its peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use quilt_api_types::console::{Origins, ReplicaOrigin};
use quilt_api_types::status::About;
use quilt_host::identity::{api_addresses, names};
use quilt_host::tls::files::ReplicaFiles;
use quilt_host::ui_port::list_origins;
use quilt_raft::{Replica, until_next_check};

/// The origins of all members. Those of a replica that is down are kept, even across a restart, because the pages
/// loaded from that replica are the ones that need to reach the others.
pub(crate) struct KnownOrigins {
    by_replica: RwLock<BTreeMap<u64, Origins>>,
    /// The file that keeps the origins across restarts. It is only a cache: missing or damaged content is learned
    /// again.
    file: PathBuf,
}

impl KnownOrigins {
    pub(crate) fn load(data_dir: &Path) -> Arc<Self> {
        let file = data_dir.join("origins.json");
        let stored = std::fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Arc::new(Self { by_replica: RwLock::new(stored.unwrap_or_default()), file })
    }

    /// Keeps the origins current from the members' reports. It never completes.
    pub(crate) async fn follow(self: Arc<Self>, replica: Replica) {
        loop {
            let known = self.learn(&replica);
            // Ignore an empty result, because a replica that is starting may know no members yet.
            if !known.is_empty() && known != *self.by_replica.read() {
                let file = self.file.clone();
                let text = serde_json::json!(known).to_string();
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || std::fs::write(file, text)).await {
                    tracing::warn!(file = %self.file.display(), %error, "cannot store the origins of the replicas");
                }
                *self.by_replica.write() = known;
            }
            tokio::time::sleep(until_next_check(Duration::from_secs(1))).await;
        }
    }

    fn learn(&self, replica: &Replica) -> BTreeMap<u64, Origins> {
        let members = replica.status().members.into_iter().filter_map(|member| {
            let about = member.about.as_deref().and_then(|text| serde_json::from_str::<About>(text).ok());
            let before = || self.by_replica.read().get(&member.id.0).cloned();
            Some((member.id.0, about.map(|about| about.origins).or_else(before)?))
        });
        members.collect()
    }

    pub(super) fn contains(&self, origin: &str) -> bool {
        self.by_replica.read().values().flat_map(|one| one.api.iter().chain(&one.ui)).any(|known| known == origin)
    }

    /// Returns the first origin of each replica on the port that `of_port` selects.
    pub(super) fn list(&self, of_port: fn(&Origins) -> &[String]) -> Vec<ReplicaOrigin> {
        let known = self.by_replica.read();
        known
            .iter()
            .filter_map(|(id, all)| Some(ReplicaOrigin { id: *id, origin: of_port(all).first()?.clone() }))
            .collect()
    }
}

/// Returns the origins of this replica's API port: the advertised address, and then the names in the serving
/// certificate, except those that only Pods use.
pub(crate) fn list_api_origins(advertise: Option<SocketAddr>, data_dir: &Path) -> Vec<String> {
    let Some(advertise) = advertise else { return Vec::new() };

    let own = advertise.ip().to_string();
    let common = names::complete(&Vec::new());
    let mut names = api_addresses::read_other_names(&ReplicaFiles::new(data_dir)).unwrap_or_default();
    names.retain(|name| !common.contains(name) || [own.as_str(), "localhost", "127.0.0.1"].contains(&name.as_str()));
    names.sort_by_key(|name| (*name != own, common.contains(name)));

    list_origins(&names, advertise.port())
}

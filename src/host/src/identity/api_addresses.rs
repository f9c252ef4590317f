//! The addresses of the Service `kubernetes` in clusters with their own range for Services. Programs in
//! Pods expect theirs in the certificate of every replica. Tenants choose them, so a file keeps them apart from the names at
//! which clients may look for a replica.

use std::collections::BTreeSet;

use quilt_kube_api::directory;
use quilt_objects::rules::system_objects::api_address;
use quilt_proto::Revision;
use quilt_raft::{ReadError, View};

use crate::tls::files::{self, ReplicaFiles};
use crate::tls::validity;

/// Beside the serving certificate.
const FILE: &str = "api-addresses";

#[derive(Default)]
pub(super) struct ApiAddresses {
    pub(super) all: BTreeSet<String>,
    /// It is false until a new control plane has stored its first cluster.
    pub(super) has_clusters: bool,
    read_at: Option<Revision>,
}

impl ApiAddresses {
    /// Reads the clusters only if one has changed.
    pub(super) fn update(&mut self, view: &View) -> Result<(), ReadError> {
        if directory::prefix().zip(self.read_at).is_none_or(|(prefix, at)| !view.is_unchanged(&prefix, at)) {
            let mut clusters = directory::all(view)?;
            self.has_clusters = !clusters.is_empty();
            // Concurrent requests and undeletes can pass the limits. The older clusters keep their addresses then.
            clusters.sort_by_key(|cluster| cluster.created_at);
            let ranges = clusters.iter().map(|cluster| (cluster.tenant_id.as_str(), cluster.service_cidr.as_str()));
            let addresses = directory::limit_service_ranges(ranges).into_iter().filter_map(api_address);
            self.all = addresses.map(|address| address.to_string()).collect();
        }
        self.read_at = Some(view.revision());
        Ok(())
    }
}

/// The names that the serving certificate has only for Pods.
pub(super) fn read_noted(paths: &ReplicaFiles) -> anyhow::Result<BTreeSet<String>> {
    let bytes = quilt_durable::read_optional(&paths.serving().0.with_file_name(FILE))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect())
}

pub(super) fn note(paths: &ReplicaFiles, addresses: &BTreeSet<String>) -> anyhow::Result<()> {
    if read_noted(paths)? == *addresses {
        return Ok(());
    }
    let text: String = addresses.iter().flat_map(|address| [address.as_str(), "\n"]).collect();
    files::write_public(&paths.serving().0.with_file_name(FILE), text.as_bytes())
}

/// The names of the serving certificate without these addresses, also while it is being renewed.
pub fn read_other_names(paths: &ReplicaFiles) -> anyhow::Result<Vec<String>> {
    let before = read_noted(paths)?;
    let mut names = validity::names(&files::read(&paths.serving().0)?)?;
    let after = read_noted(paths)?;
    names.retain(|name| !before.contains(name) && !after.contains(name));
    Ok(names)
}

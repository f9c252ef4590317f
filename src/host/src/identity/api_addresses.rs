//! Tracks the cluster IPs of the Service `kubernetes` in clusters that have their own Service range. Programs in Pods
//! expect their cluster's address in the serving certificate of every replica.
//!
//! Tenants choose these addresses, so they must not be mistaken for names at which other clients can reach a replica.
//! To tell the two apart, the addresses are *noted*: listed in a file beside the certificate.

use std::collections::BTreeSet;

use quilt_kube_api::directory;
use quilt_objects::rules::system_objects::api_address;
use quilt_proto::Revision;
use quilt_raft::{ReadError, View};

use crate::tls::files::{self, ReplicaFiles};
use crate::tls::validity;

/// The file that lists the addresses, beside the serving certificate.
const FILE: &str = "api-addresses";

#[derive(Default)]
pub(super) struct ApiAddresses {
    pub(super) all: BTreeSet<String>,
    /// False until a new control plane has stored its first cluster.
    pub(super) has_clusters: bool,
    read_at: Option<Revision>,
}

impl ApiAddresses {
    /// Updates the addresses from the state. The clusters are read only if one of them has changed.
    pub(super) fn update(&mut self, view: &View) -> Result<(), ReadError> {
        let is_current =
            directory::prefix().zip(self.read_at).is_some_and(|(prefix, at)| view.is_unchanged(&prefix, at));
        if !is_current {
            let mut clusters = directory::all(view)?;
            self.has_clusters = !clusters.is_empty();

            // The number of Service ranges is limited, but concurrent requests, or clusters that are brought back after
            // their deletion, can exceed the limits. Sort by age, so that the older clusters' addresses are then the
            // ones that are included.
            clusters.sort_by_key(|cluster| cluster.created_at);
            let ranges = clusters.iter().map(|cluster| (cluster.tenant_id.as_str(), cluster.service_cidr.as_str()));
            let addresses = directory::limit_service_ranges(ranges).into_iter().filter_map(api_address);
            self.all = addresses.map(|address| address.to_string()).collect();
        }

        self.read_at = Some(view.revision());
        Ok(())
    }
}

/// Reads the noted addresses, which the serving certificate has only for Pods.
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

/// Returns the names of the serving certificate without the noted addresses.
pub fn read_other_names(paths: &ReplicaFiles) -> anyhow::Result<Vec<String>> {
    // Read the noted addresses both before and after the certificate, and remove both sets, because a renewal may be
    // changing the two files right now.
    let before = read_noted(paths)?;
    let mut names = validity::names(&files::read(&paths.serving().0)?)?;
    let after = read_noted(paths)?;
    names.retain(|name| !before.contains(name) && !after.contains(name));
    Ok(names)
}

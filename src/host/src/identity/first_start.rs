//! Creates the first objects of a new control plane, on its first leader: the tenant and the cluster `default`, and the
//! hashes of the first admin key and API key.
//!
//! Every control plane has that cluster, so it is called the *built-in cluster*.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::control_plane::{Authorities, Roster};
use quilt_kube_api::limits::Settings;
use quilt_kube_api::store::cidr::Ipv4Block;
use quilt_kube_api::{RootKey, directory};
use quilt_proto::ClusterId;
use quilt_raft::{Leadership, Replica};

use crate::identity;

#[derive(Clone)]
pub struct FirstObjects {
    pub admin_key_sha256: String,
    pub(crate) api_key_sha256: Option<String>,
    pub serving_ca_pem: String,
    /// The certificate authorities with their keys, if they are in this replica's data directory.
    pub authorities: Option<Authorities>,
    pub ranges: Ranges,
}

/// The address ranges of the built-in cluster `default`, from `--pod-cidr` and `--service-cidr`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    pub pods: Option<Ipv4Block>,
    pub services: Option<Ipv4Block>,
}

impl Ranges {
    /// Returns the ranges of Pods and of Services with their defaults filled in, each with the name of its flag.
    pub fn or_defaults(self) -> [(&'static str, Ipv4Block); 2] {
        [("--pod-cidr", self.pods, directory::POD_CIDR), ("--service-cidr", self.services, directory::SERVICE_CIDR)]
            .map(|(flag, given, default)| {
                (flag, given.or_else(|| Ipv4Block::parse(default).ok()).expect("the default is valid"))
            })
    }

    /// Waits until the replica is ready, and warns of each flag that differs from the range that the built-in cluster
    /// already has.
    pub async fn warn_of_ignored(self, replica: Replica) {
        let Ok(()) = replica.ready().wait_for(|ready| *ready).await.map(drop) else { return };
        let Ok(Some(entry)) = directory::find(&replica.own_view(), ClusterId::built_in().as_str()) else { return };
        let directory::Cluster { pod_cidr, service_cidr, .. } = entry.cluster;

        for (flag, given, stored) in
            [("--pod-cidr", self.pods, pod_cidr), ("--service-cidr", self.services, service_cidr)]
        {
            if given.is_some_and(|given| given.to_string() != stored) {
                tracing::warn!("{flag} has no effect after the first start: the built-in cluster keeps {stored}");
            }
        }
    }
}

/// Creates the first objects as soon as this replica leads. It runs on every replica, because creating them again
/// changes nothing.
pub async fn bootstrap(replica: Replica, first: FirstObjects, root: RootKey, deadline: Duration, data_dir: PathBuf) {
    let mut leadership = replica.leadership();
    loop {
        let leads = matches!(*leadership.borrow_and_update(), Leadership::Leader(_));
        if leads {
            match create_first_objects(&replica, &first, &root, deadline).await {
                Ok(()) => return identity::show_key_files(&data_dir),
                Err(error) => tracing::warn!(%error, "cannot create the first objects yet"),
            }
        }

        if leadership.changed().await.is_err() {
            return;
        }
    }
}

async fn create_first_objects(
    replica: &Replica,
    first: &FirstObjects,
    root: &RootKey,
    deadline: Duration,
) -> anyhow::Result<()> {
    let [pod_cidr, service_cidr] = first.ranges.or_defaults().map(|(_, range)| range.to_string());
    let control_plane = quilt_kube_api::bootstrap::ControlPlane {
        admin_key: digest(&first.admin_key_sha256)?,
        tenant_key: first.api_key_sha256.as_deref().map(digest).transpose()?,
        pod_cidr,
        service_cidr,
        serving_ca_pem: first.serving_ca_pem.clone(),
        limits: Settings::for_new_control_plane(),
    };
    quilt_kube_api::bootstrap::control_plane(replica, &control_plane, deadline).await?;

    if let Some(authorities) = &first.authorities {
        Roster::new(replica.clone(), deadline).store_authorities(root, authorities).await?;
    }
    Ok(())
}

fn digest(hex: &str) -> anyhow::Result<Digest> {
    Digest::from_hex(hex).context("a key hash in bootstrap.json is not 64 hexadecimal digits")
}

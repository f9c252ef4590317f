//! The first objects, which the first leader creates: the tenant and the cluster `default`, and the hashes of the first
//! keys.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use quilt_kube_api::RootKey;
use quilt_kube_api::authn::Digest;
use quilt_kube_api::control_plane::{Authorities, Roster};
use quilt_kube_api::limits::Settings;
use quilt_raft::{Leadership, Replica};

use crate::identity;

#[derive(Clone)]
pub struct FirstObjects {
    pub admin_key_sha256: String,
    pub(crate) api_key_sha256: Option<String>,
    pub serving_ca_pem: String,
    /// The certificate authorities with their keys, if they are in this replica's data directory.
    pub authorities: Option<Authorities>,
}

/// IP range of the built-in cluster's pods.
const POD_CIDR: &str = "10.244.0.0/16";

/// Runs on every replica, and creates the objects once this one leads. Creating them again changes nothing.
pub async fn bootstrap(replica: Replica, first: FirstObjects, root: RootKey, deadline: Duration, data_dir: PathBuf) {
    let mut leadership = replica.leadership();
    loop {
        let leads = matches!(*leadership.borrow_and_update(), Leadership::Leader(_));
        if leads {
            match create(&replica, &first, &root, deadline).await {
                Ok(()) => return identity::show_key_files(&data_dir),
                Err(error) => tracing::warn!(%error, "cannot create the first objects yet"),
            }
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

async fn create(replica: &Replica, first: &FirstObjects, root: &RootKey, deadline: Duration) -> anyhow::Result<()> {
    let control_plane = quilt_kube_api::bootstrap::ControlPlane {
        admin_key: digest(&first.admin_key_sha256)?,
        tenant_key: first.api_key_sha256.as_deref().map(digest).transpose()?,
        pod_cidr: POD_CIDR.into(),
        serving_ca_pem: first.serving_ca_pem.clone(),
        limits: Settings::of_new_control_plane(),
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

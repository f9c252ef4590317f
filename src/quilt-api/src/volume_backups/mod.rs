//! Backups of the directories of claims. Nodes run restic, and each claim has a repository of its own in the bucket of the
//! control plane. Only replicas reach that bucket.
//!
//! ```text
//! policy      what the annotations ask for, and what is due
//! tasks       a node waits for work, and reports on it
//! restic      restic's REST protocol, for the repositories that a node may use
//! transfer    files as streams, within pools
//! selection   the repositories that a user names
//! listing     the backups and their password, for users
//! catalog     what is known about each backup
//! snapshots   what restic's own files say about those of release 0.4.0
//! lineage     which epochs are those of this control plane
//! removal     users undelete and erase backups
//! sweep       the leader presumes owners, empties the trash, measures, and purges
//! overdue     which claims lack a good backup
//! deadline    when the backup of one claim is overdue
//! owners      which namespace has a directory
//! account     the budget
//! notes       what control planes with the same bucket tell each other
//! layout      the paths in the bucket
//! store       the bucket
//! ```

pub(crate) mod account;
mod catalog;
mod deadline;
mod layout;
mod lineage;
pub(crate) mod listing;
mod notes;
pub(crate) mod overdue;
mod owners;
mod policy;
pub(crate) mod removal;
pub(crate) mod restic;
mod selection;
pub(crate) mod snapshots;
pub(crate) mod store;
pub(crate) mod sweep;
pub(crate) mod tasks;
pub(crate) mod transfer;

use std::sync::Arc;

use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::{PERSISTENT_VOLUME_CLAIMS, StoredObject};
use quilt_raft::{Feature, Replica, View};
use ring::hmac;

use self::account::UnrecordedBytes;
use self::selection::SelectedRepository;
use self::snapshots::SnapshotReader;
use self::store::BackupStore;
use self::transfer::TransferPools;
use crate::request::call::Call;

use crate::response::refuse;

/// What one replica keeps in memory for the backups of volumes.
pub(crate) struct BackupState {
    /// The bucket, if this replica was started with support for one.
    pub(crate) store: Option<Arc<dyn BackupStore>>,
    transfers: TransferPools,
    unrecorded: UnrecordedBytes,
    snapshots: SnapshotReader,
    /// The epoch of the control plane, which does not change while a replica runs.
    pub(crate) epoch: u64,
}

impl BackupState {
    pub(crate) fn new(replica: &Replica) -> Self {
        let epoch = replica.status().epoch;
        let transfers = TransferPools::open(replica.pools());
        Self {
            store: None,
            transfers,
            unrecorded: UnrecordedBytes::default(),
            snapshots: SnapshotReader::default(),
            epoch,
        }
    }
}

pub struct StoreKeys {
    /// The common prefix, as restic names a repository.
    pub location: String,
    /// Passwords and grants are derived from it, so it never changes.
    pub secret: Vec<u8>,
    /// Whether this control plane only restores from the bucket.
    pub is_read_only: bool,
}

impl StoreKeys {
    fn check_writable(&self) -> Result<(), Problem> {
        if self.is_read_only {
            let hint = "an operator changes that with quiltd backup schedule --to";
            return Err(conflict("the bucket is read-only for this control plane").hint(hint));
        }
        Ok(())
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.secret)
    }

    fn derive_password(&self, cluster: &str) -> String {
        hex::encode(hmac::sign(&self.key(), format!("password {cluster}").as_bytes()))
    }

    /// Lets the cluster `reader` read a repository. The grant ends with the directory, unless that has the namespace's name.
    fn derive_grant(&self, repository: &SelectedRepository, reader: &str) -> String {
        let SelectedRepository { path, directory, .. } = repository;
        let signature = hex::encode(hmac::sign(&self.key(), format!("grant {path} {reader}").as_bytes()));
        if layout::namespace_of(directory) == directory { signature } else { format!("{signature}.{directory}") }
    }

    fn is_grant(&self, repository: &str, reader: &str, grant: &str) -> bool {
        let signed = format!("grant {repository} {reader}");
        hex::decode(grant).is_ok_and(|grant| hmac::verify(&self.key(), signed.as_bytes(), &grant).is_ok())
    }
}

fn conflict(message: impl Into<String>) -> Problem {
    refuse::with(Code::Conflict, message)
}

async fn open_store<'a>(
    backups: &'a BackupState,
    call: &Call<'_>,
) -> Result<(&'a Arc<dyn BackupStore>, StoreKeys), Problem> {
    let store = backups.store.as_ref().ok_or_else(|| conflict("this server has no backups"))?;
    if !call.has_feature(Feature::VolumeBackups).await {
        return Err(conflict("backups of volumes need feature level 3").hint("finish the upgrade of all replicas"));
    }
    Ok((store, store.open().await?))
}

/// The claim of a volume, if they are bound to each other.
fn find_claim(view: &View, volume: &StoredObject) -> Result<Option<StoredObject>, Problem> {
    let [namespace, name, uid] = ["namespace", "name", "uid"].map(|field| volume.text(&["spec", "claimRef", field]));
    let claim = PERSISTENT_VOLUME_CLAIMS.get(view, volume.key.cluster(), namespace, name)?;
    Ok(claim.filter(|claim| claim.uid() == uid && claim.text(&["spec", "volumeName"]) == volume.name()))
}

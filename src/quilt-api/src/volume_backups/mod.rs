//! Backups of the directories of PersistentVolumeClaims. Nodes run restic, and each claim has a restic *repository* of
//! its own in the S3 bucket of the control plane. Only replicas reach that bucket, and nodes go through them.
//!
//! The *epoch* of a control plane is a number that changes each time the control plane is restored from a backup of its
//! state. A restored control plane shares the bucket with its original, and both may be running.
//!
//! | file | job |
//! | --- | --- |
//! | `store` | the interface to the bucket |
//! | `layout` | the paths in the bucket |
//! | `policy` | what a claim's annotations ask for, and which task is due |
//! | `tasks` | the routes on which a node waits for work, and reports on it |
//! | `restic` | restic's REST protocol, for the repositories that a node may use |
//! | `transfer` | streams files within limited memory |
//! | `account` | counts files against the limit on the size of a tenant's backups |
//! | `catalog` | records the time, size and consistency of each backup |
//! | `snapshots` | decrypts restic's own files, for backups of quiltd 0.4.0 |
//! | `selection` | authorizes a user, and finds the repositories that a request names |
//! | `listing` | the routes that list backups and show their password |
//! | `removal` | the routes that undelete and erase backups |
//! | `sweep` | the leader's maintenance of the bucket |
//! | `overdue` | finds the claims that lack a good backup |
//! | `deadline` | computes when the backup of one claim is overdue |
//! | `owners` | decides which of several namespaces with the same name owns a directory |
//! | `lineage` | the epochs from which this control plane descends |
//! | `notes` | files by which control planes that share a bucket keep each other from deleting backups |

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

/// The location of the bucket and the secret for its repositories.
pub struct StoreKeys {
    /// The common prefix of all repositories, in restic's notation.
    pub location: String,
    /// The secret from which the passwords of repositories and the signatures that permit reading them are derived. It
    /// never changes.
    pub secret: Vec<u8>,
    /// Whether this control plane may only restore volumes from the bucket, and not write to it.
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

    /// Returns a *grant*: a signature that lets the cluster `reader` read a repository. A repository is in a directory
    /// of the bucket that is named `NAMESPACE`, or `NAMESPACE_UID` for a later namespace with the same name. In the
    /// second case, the directory's name is appended to the signature.
    fn derive_grant(&self, repository: &SelectedRepository, reader: &str) -> String {
        let SelectedRepository { path, directory, .. } = repository;
        let signature = hex::encode(hmac::sign(&self.key(), format!("grant {path} {reader}").as_bytes()));
        if layout::namespace_name(directory) == directory { signature } else { format!("{signature}.{directory}") }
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

/// Finds the claim of a volume, if they are bound to each other.
fn find_claim(view: &View, volume: &StoredObject) -> Result<Option<StoredObject>, Problem> {
    let [namespace, name, uid] = ["namespace", "name", "uid"].map(|field| volume.text(&["spec", "claimRef", field]));
    let claim = PERSISTENT_VOLUME_CLAIMS.get(view, volume.key.cluster(), namespace, name)?;
    Ok(claim.filter(|claim| claim.uid() == uid && claim.text(&["spec", "volumeName"]) == volume.name()))
}

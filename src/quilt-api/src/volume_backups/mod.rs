//! Backups of the directories of claims. Nodes run restic, and each claim has a repository of its own in the bucket of the
//! control plane. Only replicas reach that bucket.
//!
//! ```text
//! policy      what the annotations ask for, and what is due
//! tasks       a node waits for work, and reports on it
//! restic      restic's REST protocol, for the repositories that a node may use
//! listing     the backups and their password, for users
//! ```

pub(crate) mod listing;
mod policy;
pub(crate) mod restic;
pub(crate) mod tasks;

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use quilt_api_types::volume_backups::VolumeSource;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::{PERSISTENT_VOLUME_CLAIMS, StoredObject};
use quilt_raft::{Feature, View};
use quilt_values::volumes::SOURCE;
use ring::hmac;

use crate::call::Call;
use crate::{Quilt, refuse};

/// The files of all repositories. A path is relative to their common prefix, and begins with the ID of a cluster.
pub trait BackupStore: Send + Sync {
    /// Fails if no bucket is set.
    fn open(&self) -> BoxFuture<'_, Result<StoreKeys, Problem>>;
    /// `None` if the file does not exist. Has a part of it, unless the range is `None`.
    fn read(&self, path: String, range: Option<Range<u64>>) -> BoxFuture<'_, Result<Option<Bytes>, Problem>>;
    /// The size of a file, if it exists.
    fn measure(&self, path: String) -> BoxFuture<'_, Result<Option<u64>, Problem>>;
    /// The file appears whole or not at all.
    fn write(&self, path: String, content: Bytes) -> BoxFuture<'_, Result<(), Problem>>;
    fn delete(&self, path: String) -> BoxFuture<'_, Result<(), Problem>>;
    /// All files below the directories that match. A segment `*` matches any.
    fn list(&self, pattern: String) -> BoxFuture<'_, Result<Vec<StoredFile>, Problem>>;
    /// Counts the end of a task, for the metrics.
    fn count(&self, verb: &'static str, result: &'static str);
}

pub struct StoreKeys {
    /// The common prefix, as restic names a repository.
    pub location: String,
    /// Passwords and grants are derived from it, so it never changes.
    pub secret: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct StoredFile {
    pub path: String,
    pub bytes: u64,
    /// In Unix seconds.
    pub written_at: u64,
}

impl StoreKeys {
    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.secret)
    }

    fn derive_password(&self, cluster: &str) -> String {
        hex::encode(hmac::sign(&self.key(), format!("password {cluster}").as_bytes()))
    }

    /// Lets another cluster read a repository.
    fn derive_grant(&self, repository: &str, reader: &str) -> String {
        hex::encode(hmac::sign(&self.key(), format!("grant {repository} {reader}").as_bytes()))
    }

    fn is_grant(&self, repository: &str, reader: &str, grant: &str) -> bool {
        let signed = format!("grant {repository} {reader}");
        hex::decode(grant).is_ok_and(|grant| hmac::verify(&self.key(), signed.as_bytes(), &grant).is_ok())
    }
}

fn conflict(message: impl Into<String>) -> Problem {
    refuse::with(Code::Conflict, message)
}

async fn open_store<'a>(quilt: &'a Quilt, call: &Call<'_>) -> Result<(&'a dyn BackupStore, StoreKeys), Problem> {
    let store = quilt.backup_store.as_deref().ok_or_else(|| conflict("this server has no backups"))?;
    if !call.has_feature(Feature::VolumeBackups).await {
        return Err(conflict("backups of volumes need feature level 3").hint("finish the upgrade of all replicas"));
    }
    Ok((store, store.open().await?))
}

/// Whether a name of a cluster, a namespace or a claim can be one segment of a path.
fn is_segment(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    (1..=253).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}

/// The claim of a volume, if they are bound to each other.
fn find_claim(view: &View, volume: &StoredObject) -> Result<Option<StoredObject>, Problem> {
    let [namespace, name, uid] = ["namespace", "name", "uid"].map(|field| volume.text(&["spec", "claimRef", field]));
    let claim = PERSISTENT_VOLUME_CLAIMS.get(view, volume.key.cluster(), namespace, name)?;
    Ok(claim.filter(|claim| claim.uid() == uid && claim.text(&["spec", "volumeName"]) == volume.name()))
}

/// What the directory of a volume begins with. One that cannot be read is an empty source, which no node accepts.
pub(crate) fn read_source(volume: &StoredObject) -> Option<VolumeSource> {
    volume.annotation(SOURCE).map(|text| serde_json::from_str(text).unwrap_or_default())
}

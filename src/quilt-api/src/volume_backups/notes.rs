//! [`Note`]: small files in the S3 bucket of volume backups, by which control planes that share the bucket keep each
//! other from deleting backups.
//!
//! A control plane that is restored from a backup has the tenants and the bucket of its original, and both may run. A
//! number, the *epoch*, tells them apart. Each note is about one tenant, and contains the day on which it was written.
//! A note can prevent a deletion, but its absence alone never permits one: a control plane of quiltd 0.4.0 may use the
//! backups although it writes no notes.

use futures::TryStreamExt;
use quilt_kube_api::http::problem::Problem;

use super::layout::Day;
use super::store::{BackupStore, read_text};

#[derive(Clone, Copy)]
pub(super) enum Note {
    /// The control plane in this epoch has the tenant.
    Epoch(u64),
    /// The tenant is disabled or deleted, so its users cannot undelete any backup.
    Inactive,
}

impl Note {
    fn locate(self, tenant: &str) -> String {
        let directory = locate_notes(tenant);
        match self {
            Self::Epoch(epoch) => format!("{directory}/{epoch}"),
            Self::Inactive => format!("{directory}/inactive"),
        }
    }

    pub(super) async fn write(self, store: &dyn BackupStore, tenant: &str, today: Day) -> Result<(), Problem> {
        store.write(self.locate(tenant), vec![today.0.to_string().into()]).await
    }

    /// Whether the note was written within the last week. A note that cannot be parsed counts as recent.
    pub(super) async fn is_recent(self, store: &dyn BackupStore, tenant: &str, today: Day) -> Result<bool, Problem> {
        let text = read_text(store, self.locate(tenant)).await?;
        Ok(text.is_some_and(|text| Day::parse(&text).is_none_or(|day| !day.is_expired(today))))
    }
}

pub(super) fn locate_notes(tenant: &str) -> String {
    format!(".tenants/{tenant}")
}

/// Returns the epochs that have noted the tenant at any time.
pub(super) async fn list_epochs(store: &dyn BackupStore, tenant: &str) -> Result<Vec<u64>, Problem> {
    let files: Vec<_> = store.list(locate_notes(tenant)).try_collect().await?;
    Ok(files.iter().filter_map(|file| file.name().parse().ok()).collect())
}

//! The paths of volume backups in the S3 bucket. Each PersistentVolumeClaim has a restic *repository* there.
//!
//! A `DIRECTORY` is `NAMESPACE` or `NAMESPACE_UID`. Its *owner* is the namespace whose backups it has. The *epoch* of a
//! control plane is a number that changes each time the control plane is restored from a backup of its state. Control
//! planes in several epochs may share the bucket. The *catalog* records the time, size and consistency of each backup.
//!
//! The owner of `CLUSTER/NAMESPACE` is the first namespace with that name to store a backup. quiltd 0.4.0 recorded no
//! owner, so for a directory that it wrote each epoch *presumes* one: the namespace that has the name in that epoch. A
//! node that stores a file *confirms* the owner. Two epochs that run at the same time may confirm different owners.
//!
//! ```text
//! CLUSTER/NAMESPACE/.owner                 a line for each confirmed owner: its uid, and the epoch that confirmed it
//! CLUSTER/NAMESPACE/.owner.EPOCH           the uid of the owner that this epoch presumes CLUSTER/NAMESPACE/CLAIM/FILE
//! a repository of the owner CLUSTER/NAMESPACE_UID/CLAIM/FILE         a repository of a later namespace with the same
//! name CLUSTER/DIRECTORY/CLAIM/trash/DAY/FILE   a file that a node has deleted, by the day since 1970
//! CLUSTER/DIRECTORY/CLAIM/catalog/ID/...   a backup's entry in the catalog; moves to the trash with the backup
//! CLUSTER/DIRECTORY/CLAIM/check            the result of the node's last verification of the repository
//! .tenants/TENANT/EPOCH                    the last day on which a control plane in this epoch had the tenant
//! .tenants/TENANT/inactive                 the last day on which the tenant was disabled or deleted in any epoch
//! ```

use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::NAMESPACES;
use quilt_raft::View;

/// The directory to which deleted files are moved. The size of a repository is measured by listing its files in the
/// order of their paths, and this name sorts after all of restic's directories. So the listing still finds a file that
/// is moved here meanwhile.
pub(super) const TRASH: &str = "trash";
pub(super) const CATALOG: &str = "catalog";
/// The number of whole days for which a deleted file is kept.
const KEPT_DAYS: u64 = 7;

/// A day in UTC, counted from 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Day(pub(super) u64);

impl Day {
    pub(super) const fn from_wall_ms(wall_ms: u64) -> Self {
        Self(wall_ms / 86_400_000)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }

    pub(super) const fn is_expired(self, today: Self) -> bool {
        today.0.saturating_sub(self.0) > KEPT_DAYS
    }

    /// Whether no replica can still be moving a file into the trash of this day.
    pub(super) const fn is_closed(self, today: Self) -> bool {
        today.0.saturating_sub(self.0) > 1
    }

    /// Returns the day of a directory in the trash.
    pub(super) fn from_trash_path(directory: &str) -> Option<Self> {
        Self::parse(directory.rsplit('/').next()?)
    }
}

/// Returns the namespace's name from the name of a directory, `NAMESPACE` or `NAMESPACE_UID`.
pub(super) fn namespace_name(directory: &str) -> &str {
    directory.split('_').next().unwrap_or_default()
}

/// A namespace that exists.
pub(super) struct Namespace {
    pub(super) name: String,
    pub(super) uid: String,
}

impl Namespace {
    pub(super) fn find(view: &View, cluster: &str, name: &str) -> Result<Option<Self>, Problem> {
        let found = NAMESPACES.get(view, cluster, "", name)?;
        Ok(found.map(|found| Self { name: name.to_owned(), uid: found.uid().to_owned() }))
    }
}

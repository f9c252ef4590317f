//! [`Owners`]: decides which namespace owns the directory `CLUSTER/NAME` in the S3 bucket of volume backups. The
//! directory has a restic *repository* for each PersistentVolumeClaim. A namespace can be deleted and created again
//! with the same name. Only the first namespace called `NAME` owns that directory, and later ones get
//! `CLUSTER/NAME_UID`.
//!
//! For a directory without a recorded owner, the leader *presumes* that the namespace which now has that name is the
//! owner. The state of a restored control plane may be out of date, so a presumed owner is valid only in that control
//! plane's *epoch* (the time between two restores). When a node stores a file, that *confirms* the owner for later
//! epochs too. The control plane of an earlier epoch may still run, and can confirm a second owner.

use quilt_kube_api::http::problem::Problem;

use super::layout::Namespace;
use super::store::{BackupStore, read_text};

pub(super) struct Owners {
    path: String,
    /// The epoch of this control plane.
    epoch: u64,
    /// A line `UID EPOCH` for each confirmed owner: the uid of the namespace, and the epoch that has confirmed it.
    confirmed: String,
    presumed: Option<String>,
}

impl Owners {
    pub(super) async fn read(store: &dyn BackupStore, cluster: &str, name: &str, epoch: u64) -> Result<Self, Problem> {
        let path = format!("{cluster}/{name}/.owner");
        let confirmed = read_text(store, path.clone()).await?.unwrap_or_default();

        let mut owners = Self { path, epoch, confirmed, presumed: None };
        if !owners.is_confirmed() {
            owners.presumed = read_text(store, owners.locate_presumed()).await?;
        }
        Ok(owners)
    }

    /// Whether this epoch or an earlier one has confirmed an owner.
    pub(super) fn is_confirmed(&self) -> bool {
        self.list_confirmed().any(|(_, epoch)| epoch <= self.epoch)
    }

    pub(super) fn is_known(&self) -> bool {
        self.is_confirmed() || self.presumed.is_some()
    }

    /// Returns the name of the directory that has the repositories of `namespace`.
    pub(super) fn choose_directory(&self, namespace: &Namespace) -> String {
        let Namespace { name, uid } = namespace;
        let is_owner = self.presumed.as_ref() == Some(uid) || self.list_confirmed().any(|(owner, _)| owner == uid);
        if is_owner || !self.is_known() { name.clone() } else { format!("{name}_{uid}") }
    }

    pub(super) async fn presume(&self, store: &dyn BackupStore, uid: String) -> Result<(), Problem> {
        store.write(self.locate_presumed(), vec![uid.into()]).await
    }

    /// Confirms the presumed owner, or `namespace` if there is none.
    pub(super) async fn confirm(&self, store: &dyn BackupStore, namespace: &Namespace) -> Result<(), Problem> {
        let uid = self.presumed.as_ref().unwrap_or(&namespace.uid);
        let text = format!("{uid} {}\n{}", self.epoch, self.confirmed);
        store.write(self.path.clone(), vec![text.into()]).await
    }

    fn list_confirmed(&self) -> impl Iterator<Item = (&str, u64)> {
        self.confirmed.lines().filter_map(|line| {
            let (uid, epoch) = line.split_once(' ')?;
            Some((uid, epoch.parse().ok()?))
        })
    }

    fn locate_presumed(&self) -> String {
        format!("{}.{}", self.path, self.epoch)
    }
}

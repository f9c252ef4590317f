//! [`Directories`]: the directories that hold the data of PersistentVolumeClaims (*claims*) of the storage class
//! `local-path`. They outlive Pods.
//!
//! A directory is created once and deleted once. Each step happens only after the control plane has stored a *record*
//! of it, so neither step depends on what this disk remembers. The *handle* of a volume is the name of its directory. A
//! *mark* is a random string that identifies one attempt to create the directory. The record of a creation is that
//! mark, in an annotation of the PersistentVolume. To *fill* a directory is to clone or restore data into it.
//!
//! The directory that holds all volumes has these entries:
//!
//! ```text
//! HANDLE             the data
//! .new/HANDLE/MARK   a directory that waits for the record. It becomes HANDLE if MARK is what was recorded
//! .deleted/HANDLE/*  data that is being deleted, and that no Pod can find
//! .fill/*            clones and restores that are not complete yet. Each then waits as .new/HANDLE/MARK
//! .claims/HANDLE     the claim that has last used HANDLE, in case the control plane forgets it
//! .backup, .cache    what [backups](super::backup) need
//! ```

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::agents::VolumeCreation;
use quilt_api_types::volume_backups::{FILLED, VolumeSource};
use quilt_durable as durable;
use thiserror::Error;
use tokio::sync::{Mutex, Notify, watch};
use tracing::{debug, info, warn};

use super::backup::{Fills, TaskError};
use super::locate::check_unambiguous;
use super::orphans;
use crate::control_plane::session::{Session, SessionError};
use crate::host::identity;
use crate::pod::assignment::Assignment;
use crate::pod::references::Directory;
use crate::runtime::volumes::{PrivateDirectories, VolumeLayout, locate_persistent, tree};
use crate::supervisor::changed;

const NEW: &str = ".new";
const DELETED: &str = ".deleted";
/// The delay before the agent tries again to have an existing directory recorded.
const RECORD_INTERVAL: Duration = Duration::from_secs(30);

/// Why a directory could not be created, filled or deleted.
#[derive(Debug, Error)]
pub(in crate::supervisor) enum DirectoryError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    ControlPlane(#[from] SessionError),
    #[error(transparent)]
    Fill(#[from] TaskError),
    #[error("the control plane has not recorded the directory")]
    NotRecorded,
    /// The handle of the volume is invalid, or does not identify one directory.
    #[error("{0}")]
    UnclearPath(String),
    #[error("the Pod {0} still uses it")]
    InUse(String),
}

#[derive(Debug, Clone)]
pub(crate) struct Directories {
    root: PathBuf,
    session: Session,
    /// Held while a directory is created or moved away for deletion.
    changing: Arc<Mutex<()>>,
    /// Held while data is deleted, which may take minutes.
    deleting: Arc<Mutex<()>>,
    pub(super) fills: Arc<Fills>,
    /// Notified when there is a new directory.
    pub(super) created: Arc<Notify>,
}

impl Directories {
    pub(crate) fn new(root: PathBuf, session: Session) -> Self {
        Self {
            root,
            session,
            changing: Arc::default(),
            deleting: Arc::default(),
            fills: Arc::default(),
            created: Arc::default(),
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of a directory, or `None` if its name is invalid. The directory's node is not checked here: the
    /// control plane does that, since the Node object may have another name than this host.
    fn path_of(&self, directory: &Directory) -> Option<PathBuf> {
        locate_persistent(&directory.name, &self.root).ok()
    }

    /// Creates the directory if it has never existed. A directory that was lost stays missing, which is not an error
    /// here.
    pub(in crate::supervisor) async fn create_once(
        &self,
        directory: &Directory,
        layout: &'static dyn VolumeLayout,
    ) -> Result<(), DirectoryError> {
        let Some(source) = self.create(directory, layout).await? else { return Ok(()) };
        let filled = self.fills.advance(self, &self.session, directory, source, layout);
        Ok(Box::pin(filled).await?)
    }

    /// Makes a completely filled `tree` the directory of a volume, unless the volume has had a directory before.
    pub(super) async fn adopt(&self, directory: &Directory, tree: &Path) -> Result<(), DirectoryError> {
        let waiting = self.root.join(NEW).join(&directory.name);
        let changing = self.changing.lock().await;
        let is_filled = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with(FILLED);

        // An earlier filled tree is kept, because the control plane may have recorded it although the answer was lost.
        if !fs::read_dir(&waiting).is_ok_and(|entries| entries.flatten().any(is_filled)) {
            let mark = format!("{FILLED}{}", identity::new_key().map_err(io::Error::other)?);
            delete_tree(waiting.clone()).await?;
            durable::private_directory(&waiting)?;
            durable::rename(tree, &waiting.join(mark))?;
        }
        drop(changing);

        let error = match self.create(directory, &PrivateDirectories).await {
            Ok(None) => return Ok(()),
            Ok(Some(_)) => return Err(DirectoryError::NotRecorded),
            Err(error) => error,
        };

        // Delete the filled tree if the control plane answers with HTTP status 409. That status means that the volume
        // is gone, so nothing else would delete the tree.
        if matches!(error, DirectoryError::ControlPlane(SessionError::Refused { status: 409, .. })) {
            delete_tree(waiting).await?;
        }

        Err(error)
    }

    /// Creates an empty directory, or moves the directory that waits in `.new` to its place. If the control plane
    /// answers that the volume must be filled, returns the volume or backup to fill it from instead.
    async fn create(
        &self,
        directory: &Directory,
        layout: &dyn VolumeLayout,
    ) -> Result<Option<VolumeSource>, DirectoryError> {
        let is_missing =
            |path: &PathBuf| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let Some(path) = self.path_of(directory).filter(is_missing) else { return Ok(None) };

        let _changing = self.changing.lock().await;
        let waiting = self.root.join(NEW).join(&directory.name);
        let waiting_mark =
            fs::read_dir(&waiting).ok().and_then(|mut entries| entries.next()?.ok()?.file_name().into_string().ok());
        // Nothing is created if another Pod of the claim has created the directory meanwhile. Nor is it if the control
        // plane has recorded a directory but none waits in `.new`: that directory was lost, and an empty one must not
        // replace it.
        if !is_missing(&path) || waiting_mark.is_none() && directory.mark.is_some() {
            return Ok(None);
        }

        let mark = waiting_mark.map_or_else(identity::new_key, Ok).map_err(io::Error::other)?;
        let new = waiting.join(&mark);
        if !mark.starts_with(FILLED) {
            durable::private_directory(&new)?;
            fs::set_permissions(&new, Permissions::from_mode(layout.claim_directory_mode()))?;
        }

        // Sync before the request: after a power cut, the control plane must not have a record of a waiting directory
        // that the disk has lost.
        new.ancestors().take(5).try_for_each(durable::sync_dir)?;
        let request = VolumeCreation { mark, is_found: false };
        let recorded = self.session.record_volume(&directory.volume, &request).await?;

        if recorded.mark == Some(request.mark) && recorded.handle == directory.name {
            durable::rename(&new, &path)?;
            info!(volume = directory.volume, path = %path.display(), "created the directory of a volume");
            self.created.notify_one();
        }

        delete_tree(waiting).await?;
        // Without this sync, a power cut could bring the waiting directory back in `.new`. If the volume's real
        // directory were lost later, the waiting one would silently take its place.
        durable::sync_dir(&self.root.join(NEW))?;
        Ok(recorded.source)
    }

    /// Writes the namespace and name of each of a Pod's claims into the file `.claims/HANDLE` of the claim's directory.
    pub(in crate::supervisor) fn label(&self, assignment: &Assignment) {
        orphans::label_directories(&self.root, assignment);
    }

    /// Asks the control plane to record those directories of a Pod that exist without a record, as directories created
    /// by quiltd 0.3.0 do. Never completes.
    pub(in crate::supervisor) async fn record_found(&self, mut assignment: watch::Receiver<Assignment>) {
        loop {
            let current = assignment.borrow_and_update().clone();
            self.label(&current);

            let references = current.references.unwrap_or_default();
            let is_found = |it: &&Directory| it.mark.is_none() && self.path_of(it).is_some_and(|path| path.is_dir());
            let mut is_done = true;
            for directory in references.directories().filter(is_found) {
                is_done &= self.record(&directory.volume).await;
            }
            if is_done { changed(&mut assignment).await } else { tokio::time::sleep(RECORD_INTERVAL).await }
        }
    }

    /// Reports that the directory of a volume exists. Returns whether the control plane has answered.
    async fn record(&self, volume: &str) -> bool {
        let request = VolumeCreation { mark: "found".to_owned(), is_found: true };
        let Err(error) = self.session.record_volume(volume, &request).await else { return true };
        debug!(volume, %error, "cannot record the directory of a volume");
        !matches!(error, SessionError::Unavailable(_))
    }

    /// Asks the control plane to confirm the deletion of a volume, and then deletes its data. `find_user` returns the
    /// name of a Pod that still uses the directory with a given handle.
    pub(super) async fn delete(
        &self,
        volume: &str,
        find_user: impl Fn(&str) -> Option<String>,
    ) -> Result<(), DirectoryError> {
        let _deleting = self.deleting.lock().await;
        let changing = self.changing.lock().await;
        let handle = self.session.delete_volume(volume).await?.handle;
        let path = locate_persistent(&handle, &self.root).map_err(DirectoryError::UnclearPath)?;
        check_unambiguous(volume, &path, &self.root).map_err(DirectoryError::UnclearPath)?;

        // Each volume has its own directory in `.deleted`, so that data which cannot be deleted does not hold up other
        // volumes.
        let deleted = self.root.join(DELETED).join(&handle);
        if let Some(pod) = find_user(&handle) {
            return Err(DirectoryError::InUse(pod));
        }

        delete_tree(self.root.join(NEW).join(&handle)).await?;
        if path.symlink_metadata().is_ok() {
            warn!(volume, path = %path.display(), "deleting the data of a volume that is released with the policy Delete");
            durable::private_directory(&deleted)?;
            durable::rename(&path, &deleted.join(identity::new_key().map_err(io::Error::other)?))?;
        }
        drop(changing);

        delete_tree(deleted).await?;
        match fs::remove_file(orphans::locate_label(&self.root, &handle)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Completes when the deletions that have begun have freed their disk space.
    pub(super) async fn await_deletions(&self) {
        drop(self.deleting.lock().await);
    }

    /// Completes the deletions that the last run of the agent has begun. Then asks the control plane to record every
    /// existing directory.
    ///
    /// A directory created by quiltd 0.3.0 has no record, so if it were lost before any Pod uses it, an empty one would
    /// replace it.
    pub(crate) async fn catch_up_directories(self) {
        let deleting = self.deleting.lock().await;
        if let Err(error) = delete_tree(self.root.join(DELETED)).await {
            warn!(%error, "cannot finish the deletion of a volume");
        }
        drop(deleting);

        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let is_uid = |uid: &str| uid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        for volume in Vec::from_iter(names.filter(|name| name.strip_prefix("pvc-").is_some_and(is_uid))) {
            while !self.record(&volume).await {
                tokio::time::sleep(RECORD_INTERVAL).await;
            }
        }
    }
}

pub(super) async fn delete_tree(path: PathBuf) -> io::Result<()> {
    tokio::task::spawn_blocking(move || tree::delete(&path)).await?
}

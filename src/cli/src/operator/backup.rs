//! [`Backup`]: a backup of the control plane in a file or an S3 bucket. `Contents` has the keys, names and replica IDs
//! in it that a restore needs.
//!
//! The *root key* is the control plane's key that encrypts backups and sensitive data.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_api_types::backups::StoredBackup;
use quilt_host::backup_files::bucket::Bucket;
use quilt_host::backup_files::encryption::Encrypted;
use quilt_host::backup_files::{catalog, directory};
use quilt_host::exit::{Failure, Hinted};
use quilt_host::identity::root_key::KeyFile;
use quilt_host::input;
use quilt_kube_api::control_plane::{Authorities, Entry, Roster};
use quilt_raft::{NewEpoch, View};
use quilt_storage::{Manifest, SnapshotError};

use super::snapshot::Store;

pub(super) struct Backup {
    /// The path of the backup's file, or its URL in `bucket`.
    pub(super) path: PathBuf,
    pub(super) manifest: Manifest,
    pub(super) is_encrypted: bool,
    bucket: Option<Bucket>,
    copy: OnceCell<PlainCopy>,
}

/// A private directory with a downloaded or decrypted backup. It is removed when dropped.
struct PlainCopy(PathBuf);

impl PlainCopy {
    fn file(&self) -> PathBuf {
        self.0.join("backup.quilt")
    }
}

impl Drop for PlainCopy {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// What a restore needs to know of the control plane in a backup.
pub(super) struct Contents {
    /// Whether the root key was verified. It is false if the backup has neither the key's fingerprint nor an encrypted
    /// CA key to test it with.
    pub(super) is_key_checked: bool,
    pub(super) authorities: Option<Authorities>,
    pub(super) admin_key_sha256: Option<String>,
    pub(super) shared_names: BTreeSet<String>,
    pub(super) roster: Vec<Entry>,
    /// The lowest ID above those of all replicas so far.
    pub(super) next_id: u64,
}

/// Reads the file of `--root-key`.
pub(super) fn read_key(file: &Path) -> anyhow::Result<KeyFile> {
    KeyFile::parse(file, &input::read(file)?)
}

/// Returns the newest of the backups at `place`. Fails if they are from several control planes, or from copies of one
/// control plane that ran at the same time.
fn choose_newest(place: &Path, all: &[StoredBackup]) -> anyhow::Result<PathBuf> {
    let place = place.display();
    let newest = all.last().ok_or_else(|| Failure::NotFound(format!("'{place}' has no scheduled backups")));
    let newest = newest.hint("check the location, or name one backup: its name ends in .quilt")?;
    if all.iter().any(|it| it.control_plane != newest.control_plane) || !all.is_sorted_by_key(|it| it.epoch) {
        let error = format!("'{place}' has backups of several control planes, or of copies that ran at the same time");
        return Err(Failure::Refused(error)).hint(format!("name one of quiltd backup list {place}"));
    }
    Ok(newest.name.clone().into())
}

impl Backup {
    /// Opens a backup, or the newest one in a directory or under a prefix of a bucket.
    pub(super) fn find(place: &Path, store: &Store) -> anyhow::Result<Self> {
        let bucket = store.open(place)?;
        let path = match &bucket {
            Some(_) if place.to_string_lossy().ends_with(catalog::EXTENSION) => place.to_owned(),
            Some(bucket) => choose_newest(place, &bucket.list()?)?,
            None if place.is_dir() => choose_newest(place, &directory::list(place)?)?,
            None => place.to_owned(),
        };
        Self::read_header(path, bucket)
    }

    /// Opens a backup file, and reads only its header.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        Self::read_header(path.to_owned(), None)
    }

    fn read_header(path: PathBuf, bucket: Option<Bucket>) -> anyhow::Result<Self> {
        let mut backup =
            Self { path, manifest: Manifest::default(), is_encrypted: false, bucket, copy: OnceCell::new() };
        if let Some(manifest) = backup.read(|bytes| Ok(Encrypted::open(bytes)?.map(|header| header.manifest)))? {
            return Ok(Self { manifest, is_encrypted: true, ..backup });
        }

        if backup.bucket.is_some() {
            backup.make_copy(None, |bytes, mut file| Ok(std::io::copy(bytes, &mut file).map(drop)?))?;
        }
        backup.manifest = quilt_storage::inspect_backup(&backup.plain_file()).map_err(|error| match error {
            SnapshotError::NotABackup(_) => SnapshotError::NotABackup(backup.path.clone()),
            other => other,
        })?;
        Ok(backup)
    }

    fn read<T>(&self, read: impl FnOnce(&mut dyn Read) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let attempt = || match &self.bucket {
            Some(bucket) => read(&mut bucket.download(&self.path.to_string_lossy())?),
            None => read(&mut File::open(&self.path)?),
        };
        attempt().with_context(|| format!("cannot read '{}'", self.path.display()))
    }

    fn make_copy(
        &self,
        preferred: Option<&Path>,
        write: impl FnOnce(&mut dyn Read, File) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let copy = PlainCopy(self.scratch(preferred)?);
        self.read(|bytes| write(bytes, File::create(copy.file())?))?;
        self.copy.get_or_init(|| copy);
        Ok(())
    }

    /// Checks `key` against the header, and decrypts an encrypted backup into [`Self::plain_file`].
    pub(super) fn decrypt(&self, key: &KeyFile, preferred: Option<&Path>) -> anyhow::Result<()> {
        key.expect(self.manifest.root_key.as_deref(), &self.path)?;
        if !self.is_encrypted || self.copy.get().is_some() {
            return Ok(());
        }

        self.make_copy(preferred, |bytes, file| self.open_again(bytes)?.decrypt(&key.key, file))
    }

    /// Verifies the checksum, which is all that can be checked of an encrypted backup without its key.
    pub(super) fn verify_checksum(&self) -> anyhow::Result<()> {
        self.read(|bytes| self.open_again(bytes)?.verify_checksum())
    }

    fn open_again<R: Read>(&self, bytes: R) -> anyhow::Result<Encrypted<R>> {
        Encrypted::open(bytes)?.filter(|again| again.manifest == self.manifest).context("it was replaced meanwhile")
    }

    pub(super) fn plain_file(&self) -> PathBuf {
        self.copy.get().map_or_else(|| self.path.clone(), PlainCopy::file)
    }

    pub(super) fn describe(&self) -> String {
        let Manifest { revision, live_keys, cluster, epoch, .. } = &self.manifest;
        let size = self.manifest.size();
        format!("revision {revision}, {live_keys} keys, {size} bytes, control plane {cluster}, epoch {epoch}")
    }

    /// Creates a directory to unpack the backup in. It tries `preferred`, then the backup's own directory, whose disk
    /// is likely to have room for a backup. The temporary directory comes last, because it may be a small tmpfs.
    pub(super) fn scratch(&self, preferred: Option<&Path>) -> anyhow::Result<PathBuf> {
        use std::os::unix::fs::DirBuilderExt;

        let temporary = std::env::temp_dir();
        let beside = if self.bucket.is_some() { Some(Path::new(".")) } else { self.path.parent() };
        let parents = preferred.into_iter().chain(beside).chain([temporary.as_path()]);
        let mut places =
            parents.map(|parent| parent.join(format!("{}{}", directory::UNPACKED_PREFIX, uuid::Uuid::new_v4())));
        let created = places.find(|place| std::fs::DirBuilder::new().mode(0o700).create(place).is_ok());
        created.with_context(|| format!("cannot create a directory next to the backup or in '{}'", temporary.display()))
    }

    /// Reads the whole backup, and refuses a `key` that is not its root key. See [`Self::scratch`] for `preferred`.
    pub(super) fn contents(&self, key: &KeyFile, preferred: Option<&Path>) -> anyhow::Result<Contents> {
        self.decrypt(key, preferred)?;
        quilt_storage::read_backup(&self.plain_file(), &self.scratch(preferred)?, |manifest, store| {
            let view = View::offline(store)?;
            let is_key_checked = key.check(&view, &self.path)?;
            let roster = Roster::entries(&view)?;
            let members = NewEpoch::former_members(&manifest)?;
            let ids = roster.iter().map(|entry| entry.id).chain(members.iter().map(|id| id.0));
            Ok(Contents {
                is_key_checked,
                authorities: Roster::authorities(&view, &key.key)?,
                admin_key_sha256: Roster::admin_key(&view)?,
                shared_names: Roster::shared_names(&view)?.unwrap_or_default().names,
                next_id: ids.max().unwrap_or(0).saturating_add(1),
                roster,
            })
        })?
    }
}

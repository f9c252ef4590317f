//! [`Home`]: the data directory of a replica.
//!
//! ```text
//! LOCK            locked while a process uses the directory
//! identity        format, control plane, replica, epoch, feature level, fingerprint of the root key
//! log/            the Raft log
//! state/CURRENT   the name of the current state
//! state/<n>/      the current state; others are left over from an interrupted install, and removed
//! state/DAMAGED   why the current state is damaged
//! state/CONFLICT  how the current state contradicts the log of the other replicas
//! snapshots/<id>/ the newest snapshot
//! incoming/       files of a snapshot that is being received
//! members         the members of the control plane, as last known
//! damaged/        the last damaged state
//! damaged-log/    the last damaged log
//! log.new/        a log that is being built: the first one, or the replacement of a damaged one
//! restoring.begun/ empty: a restore into a directory without a replica has begun
//! restoring/      a restore that is being built
//! restoring.done/ a complete restore whose files are being moved into place
//! ```
//!
//! The *state* is the RocksDB database that results from applying the log. An *epoch* begins with each restore from a
//! backup. The *feature level* is the version of commands and formats in use. The *root key* encrypts the secrets in
//! the state.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;
use quilt_durable::Durable;
use quilt_proto::FeatureLevel;
use quilt_proto::state::MachineState;
use quilt_state::{Family, Store, StoreError, persisted_position};
use rocksdb::{Cache, ErrorKind};

use crate::damage::{self, DamageMarker};
use crate::db::{self, Memory, Presence};
use crate::format::{self, FormatError, Identity, IdentityFile};
use crate::log::directory::{log_of, read_marker};
use crate::log::{self, LogEngine, LogError, RocksLog, damage_in_manifest};
use crate::snapshot::{MEMBERS, SnapshotError, Snapshots, io_error};
use crate::state::{RocksStore, failed};
use crate::{files, restore};

/// Why a data directory could not be opened or restored.
#[derive(Debug, thiserror::Error)]
pub enum HomeError {
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Also covers files and directories that could not be read or written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("{0} is in use by another process: stop it, or choose another data directory")]
    InUse(PathBuf),
    #[error("{dir} is accessible to other users (mode {mode:o}): run chmod 700 {dir}")]
    Mode { dir: PathBuf, mode: u32 },
    #[error(
        "{dir} already has the data of epoch {epoch}: start the replica, or restore without --epoch to begin a new one"
    )]
    AlreadyRestored { dir: PathBuf, epoch: u64 },
    #[error(
        "{dir} has the data of epoch {found}, which is later than epoch {epoch}: restore the first replica without \
         --epoch to begin a new one. If that is not later either, the clock of this host is slow: correct it first"
    )]
    OlderEpoch { dir: PathBuf, found: u64, epoch: u64 },
    #[error(
        "the state in {dir} is damaged: {reason}. Start the replica: it copies the state of a peer as soon as it can \
         reach one. If it has no peers, see docs/operate/recovery.md"
    )]
    NoState { dir: PathBuf, reason: String },
    #[error(
        "{dir} is incomplete: {reason}. Remove this replica from the control plane, and let a new one join with an \
         empty directory"
    )]
    Damaged { dir: PathBuf, reason: String },
}

/// The opened data directory of a replica. Locked against other processes.
pub struct Home {
    pub log: Arc<RocksLog>,
    pub state: RocksStore,
    pub snapshots: Snapshots,
    dir: PathBuf,
    stored: IdentityFile,
    /// The lock of the directory. It is the last field, so that it is released after the databases are closed.
    _lock: Arc<File>,
}

impl std::fmt::Debug for Home {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Home").field("dir", &self.dir).field("identity", &self.stored.identity).finish_non_exhaustive()
    }
}

impl Home {
    /// Opens a data directory, and creates it if it does not exist.
    ///
    /// # Errors
    /// See [`HomeError`]. A directory that belongs to another replica is not changed.
    pub fn open(dir: &Path, identity: Identity) -> Result<Self, HomeError> {
        let memory = Memory::for_replica(identity.replica);
        Self::open_with(dir, identity, memory)
    }

    /// Opens a data directory like [`Home::open`], but with the given memory budgets.
    ///
    /// # Errors
    /// The errors of [`Home::open`].
    pub fn open_with(dir: &Path, identity: Identity, memory: Memory) -> Result<Self, HomeError> {
        let lock = lock(dir)?;
        restore::settle(dir)?;
        let log_dir = log_of(dir);
        log::directory::finish(dir).map_err(io_error(&log_dir))?;

        let stored = match format::read(dir)? {
            Some(stored) => {
                format::check_owner(dir, &stored, &identity)?;
                stored
            }
            None if log_dir.exists() => {
                return Err(HomeError::Damaged { dir: dir.into(), reason: "its identity file is missing".into() });
            }
            None => {
                let stored = IdentityFile::new(identity, 0);
                format::write(dir, &stored, &FeatureLevel::default())?;
                stored
            }
        };

        if let Some(reason) = find_lost_log(dir).map_err(io_error(&log_dir))? {
            return Err(HomeError::Damaged { dir: dir.into(), reason });
        }

        // The log is created after `state/CURRENT`. So without both, this is a first start, or one that was
        // interrupted.
        if !log_dir.exists() && !pointer(dir).exists() {
            first_state(dir)?;
        }
        log::directory::create_first(dir, &memory)?;

        let log = match RocksLog::open(&log_dir, &memory) {
            Err(LogError::Lost { reason, .. }) => {
                tracing::error!(reason, "the log is damaged; its intact part is recovered");
                log::salvage(dir, &memory, &reason)?;
                RocksLog::open(&log_dir, &memory)?
            }
            opened => opened?,
        };

        let lock = Arc::new(lock);
        log.hold(Arc::clone(&lock));
        let log = Arc::new(log);

        let log_is_empty = log.outline().is_empty();
        let presence = if log_is_empty { Presence::Create } else { Presence::Required };
        let cache = db::block_cache(&memory);
        let opener = StateOpener { dir, memory, cache, presence };
        let (state, missing) = match opener.open_current()? {
            OpenedState::Intact(state) => {
                fit_log_to_state(dir, &log, &state)?;
                (state, None)
            }
            // The log is empty too, so the vote is lost. Refuse to start: under its old id, the replica could vote
            // twice in one term.
            OpenedState::Damaged(reason) if log_is_empty => return Err(HomeError::Damaged { dir: dir.into(), reason }),
            OpenedState::Damaged(reason) => {
                tracing::error!(reason, "the state is damaged or missing, and has to be restored");
                (opener.set_aside(&reason)?, Some(reason))
            }
        };

        let is_missing = missing.is_some();
        let StateOpener { memory, cache, .. } = opener;
        let snapshots = Snapshots::open(dir, stored.clone(), memory, cache, state.clone(), missing)?;
        if is_missing {
            snapshots.restore_own(log.bounds().purged.map(|purged| purged.index));
        }

        Ok(Self { log, state, snapshots, dir: dir.to_owned(), stored, _lock: lock })
    }

    /// Opens a copy of the state with an empty log, which can be changed without a change of this replica. The copy
    /// shares the tables of the state. The next start or restore deletes it.
    ///
    /// # Errors
    /// The state is damaged, or a file cannot be written.
    pub fn copy_state(&self) -> Result<Self, HomeError> {
        let dir = self.dir.join(restore::RESTORING);
        files::remove_dir(&dir).map_err(io_error(&dir))?;
        Self::prepare(&dir, self.identity().clone(), self.epoch())?;
        let copy = Self::open(&dir, self.identity().clone())?;

        match self.snapshots.build() {
            Err(SnapshotError::Empty) => {}
            built => copy.snapshots.install_own(&*built?)?,
        }
        Ok(copy)
    }

    /// Prepares an empty directory for a new replica of a control plane that is in `epoch`. Does nothing if the
    /// directory already belongs to this replica.
    ///
    /// # Errors
    /// See [`HomeError`]. A directory that belongs to another replica is not changed.
    pub fn prepare(dir: &Path, identity: Identity, epoch: u64) -> Result<(), HomeError> {
        let _lock = lock(dir)?;
        match format::read(dir)? {
            Some(stored) => format::check_owner(dir, &stored, &identity)?,
            None => format::write(dir, &IdentityFile::new(identity, epoch), &FeatureLevel::default())?,
        }
        Ok(())
    }

    /// The owner of a data directory; `None` if it is empty. Works while another process uses the directory.
    ///
    /// # Errors
    /// The identity file cannot be read, or has a newer format.
    pub fn identity_of(dir: &Path) -> Result<Option<Identity>, HomeError> {
        Ok(format::read(&restore::find_holder(dir, "identity"))?.map(|stored| stored.identity))
    }

    /// The feature level of the data in a directory; `None` if it is empty. Works while another process uses the
    /// directory.
    ///
    /// # Errors
    /// The identity file cannot be read, or has a newer format.
    pub fn feature_level_of(dir: &Path) -> Result<Option<u32>, HomeError> {
        Ok(format::read_level(dir)?)
    }

    /// The fingerprint of the root key that the data in a directory needs, if it is known.
    ///
    /// # Errors
    /// The identity file cannot be read, or has a newer format.
    pub fn root_key_of(dir: &Path) -> Result<Option<String>, HomeError> {
        Ok(format::read(dir)?.and_then(|stored| stored.root_key))
    }

    /// Records the fingerprint of the root key in a directory with data, unless it has one.
    ///
    /// # Errors
    /// The identity file cannot be read or written.
    pub fn name_root_key(dir: &Path, fingerprint: &str) -> Result<(), HomeError> {
        Ok(format::name_root_key(dir, fingerprint)?)
    }

    /// Locks a directory for reading: no replica can start in it until the returned file is closed. Writes nothing.
    /// `None` if the directory was never used.
    ///
    /// # Errors
    /// A replica uses the directory, or it cannot be read.
    pub fn reserve(dir: &Path) -> Result<Option<File>, HomeError> {
        let path = dir.join("LOCK");
        let lock = match File::open(&path) {
            Ok(lock) => lock,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error(&path)(error).into()),
        };

        match lock.try_lock_shared() {
            Ok(()) => Ok(Some(lock)),
            Err(TryLockError::WouldBlock) => Err(HomeError::InUse(dir.into())),
            Err(TryLockError::Error(source)) => Err(io_error(&path)(source).into()),
        }
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.stored.identity
    }

    /// Every restore begins a new epoch. Replicas of different epochs reject each other.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.stored.epoch
    }

    /// Checks that there is a state, for commands that need one.
    ///
    /// # Errors
    /// [`HomeError::NoState`] if the state is damaged and has not been restored yet.
    pub fn require_state(&self) -> Result<(), HomeError> {
        match self.snapshots.missing() {
            None => Ok(()),
            Some(reason) => Err(HomeError::NoState { dir: self.dir.clone(), reason }),
        }
    }

    /// Whether the state is intact, but will be replaced by a peer's state, because the directory was reverted to an
    /// older copy and the log has lost entries.
    #[must_use]
    pub fn has_reverted_state(&self) -> bool {
        self.log.loss().is_some() && log::was_reverted(&self.dir) && self.snapshots.missing().is_none()
    }

    /// Whether a replica marked its state or its log as damaged. The next start repairs them.
    #[must_use]
    pub fn is_marked_damaged(dir: &Path) -> bool {
        [damage::read_marker(dir), read_marker(&log_of(dir))].iter().any(|marker| matches!(marker, Ok(Some(_))))
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Creates the directory if necessary, and locks it for this process.
pub(crate) fn lock(dir: &Path) -> Result<File, HomeError> {
    create_private(dir)?;

    let path = dir.join("LOCK");
    lock_file(files::create_file(&path).map_err(io_error(&path))?, dir)
}

/// Locks a file that stands for the directory `dir`, until the result is closed.
pub(crate) fn lock_file(file: File, dir: &Path) -> Result<File, HomeError> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(HomeError::InUse(dir.into())),
        Err(TryLockError::Error(source)) => Err(io_error(dir)(source).into()),
    }
}

/// Creates a data directory if necessary. The directories above it are not private, or the replica's user could not
/// enter them.
pub(crate) fn create_private(dir: &Path) -> Result<(), HomeError> {
    if let Some(parent) = dir.parent() {
        std::fs::create_dir_all(parent).map_err(io_error(parent))?;
    }
    quilt_durable::durable_directory(dir).map_err(io_error(dir))?;

    check_mode_unless_empty(dir)?;
    if check_mode(dir).is_err() {
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700)).map_err(io_error(dir))?;
    }
    Ok(())
}

/// The mode of an empty directory can be corrected, since it was created for this replica. If it has data, the operator
/// has to decide about its mode.
pub(crate) fn check_mode_unless_empty(dir: &Path) -> Result<(), HomeError> {
    let Err(error) = check_mode(dir) else { return Ok(()) };
    if files::names(dir).map_err(io_error(dir))?.is_empty() { Ok(()) } else { Err(error) }
}

/// Says why a directory without a log is not a new one: its replica has been a member, so it has lost its vote.
pub(crate) fn find_lost_log(dir: &Path) -> io::Result<Option<String>> {
    let is_lost = dir.join(MEMBERS).exists() && log::directory::is_unborn(&log::directory::locate(dir))?;
    Ok(is_lost.then(|| "the replica has run before, but its log is missing".to_owned()))
}

/// Refuses a directory that other users can access.
pub(crate) fn check_mode(dir: &Path) -> Result<(), HomeError> {
    let mode = std::fs::metadata(dir).map_err(io_error(dir))?.permissions().mode() & 0o777;
    if mode & 0o077 == 0 { Ok(()) } else { Err(HomeError::Mode { dir: dir.into(), mode }) }
}

/// The directory that holds the states.
pub(crate) fn states(home: &Path) -> PathBuf {
    home.join("state")
}

/// The file with the name of the current state.
pub(crate) fn pointer(home: &Path) -> PathBuf {
    states(home).join("CURRENT")
}

fn state_name(number: u64) -> String {
    format!("{number:010}")
}

/// The result of opening the current state.
enum OpenedState {
    Intact(RocksStore),
    /// Why the state is damaged or missing.
    Damaged(String),
}

/// Opens the state of a data directory.
struct StateOpener<'a> {
    dir: &'a Path,
    memory: Memory,
    cache: Cache,
    presence: Presence,
}

impl StateOpener<'_> {
    /// Opens the current state, and removes others that an interrupted install left. Removes nothing if it is damaged.
    fn open_current(&self) -> Result<OpenedState, HomeError> {
        let states = states(self.dir);
        files::create_dir(&states).map_err(io_error(&states))?;
        if let Some(reason) = damage::read_marker(self.dir).map_err(io_error(&states))? {
            return Ok(OpenedState::Damaged(reason));
        }

        let path = pointer(self.dir);
        let Some(content) = files::read_optional(&path).map_err(io_error(&path))? else {
            return Ok(OpenedState::Damaged("state/CURRENT is missing".into()));
        };
        let name = String::from_utf8_lossy(&content).trim().to_owned();
        if name.parse::<u64>().is_err() || !states.join(&name).is_dir() {
            return Ok(OpenedState::Damaged(format!("state/CURRENT names {name:?}, which does not exist")));
        }

        let state = states.join(&name);
        if let Some(damage) = damage_in_manifest(&state).map_err(io_error(&state))? {
            return Ok(OpenedState::Damaged(damage));
        }
        let db = match db::open_state(&state, &self.memory, &self.cache, self.presence) {
            Ok(db) => db,
            Err(error) if error.kind() == ErrorKind::InvalidArgument || damage::is_damage(&error) => {
                return Ok(OpenedState::Damaged(format!("cannot open {}: {error}", state.display())));
            }
            Err(error) => return Err(failed(error).into()),
        };
        let store = RocksStore::new(db, DamageMarker::for_home(self.dir));

        // Reading this row now detects damage while the state can still be restored.
        let machine = store.get(Family::Meta, quilt_state::row::MACHINE).map(Option::unwrap_or_default);
        match machine.map(MachineState::decode) {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                return Ok(OpenedState::Damaged(format!("cannot decode the row of the state machine: {error}")));
            }
            Err(error) => return Ok(OpenedState::Damaged(error.to_string())),
        }

        for other in files::names(&states).map_err(io_error(&states))? {
            let dir = states.join(&other);
            if other != name && dir.is_dir() {
                tracing::info!(dir = %dir.display(), "removing an unused state");
                files::remove_dir(&dir).map_err(io_error(&dir))?;
            }
        }
        Ok(OpenedState::Intact(store))
    }

    /// Moves a damaged state aside and opens an empty database in its place. The damage marker remains, so that no
    /// start uses the empty database as the state before a snapshot has replaced it.
    fn set_aside(&self, reason: &str) -> Result<RocksStore, HomeError> {
        let states = states(self.dir);
        damage::write_marker(self.dir, reason).map_err(io_error(&states))?;
        if let Some(aside) = damage::set_aside(self.dir).map_err(io_error(&states))? {
            tracing::warn!(dir = %aside.display(), "the damaged state was set aside; keep it until you know the cause");
        }

        let (_, empty) = next_state(self.dir).map_err(io_error(&states))?;
        files::create_dir(&empty).map_err(io_error(&empty))?;
        let db = db::open_state(&empty, &self.memory, &self.cache, Presence::Create).map_err(failed)?;
        Ok(RocksStore::new(db, DamageMarker::for_home(self.dir)))
    }
}

/// Creates an empty directory for the first state, and makes it the current one.
pub(crate) fn first_state(home: &Path) -> Result<PathBuf, HomeError> {
    let states = states(home);
    files::create_dir(&states).map_err(io_error(&states))?;
    let name = state_name(1);
    let dir = states.join(&name);
    files::remove_dir(&dir).map_err(io_error(&dir))?;
    files::create_dir(&dir).map_err(io_error(&dir))?;
    point_to_state(home, &name).map_err(io_error(&states))?;
    Ok(dir)
}

/// Name and directory for a state that will replace the current one.
pub(crate) fn next_state(home: &Path) -> io::Result<(String, PathBuf)> {
    let states = states(home);
    let highest = files::names(&states)?.iter().filter_map(|name| name.parse::<u64>().ok()).max();
    let name = state_name(highest.unwrap_or(0) + 1);
    let dir = states.join(&name);
    Ok((name, dir))
}

/// Makes a state the current one, atomically.
pub(crate) fn point_to_state(home: &Path, name: &str) -> io::Result<Durable> {
    quilt_durable::switch_pointer(&pointer(home), name)
}

/// Finishes a purge whose position a power cut has kept from the disk, and refuses a log that does not belong to the
/// state.
fn fit_log_to_state(dir: &Path, log: &RocksLog, state: &RocksStore) -> Result<(), HomeError> {
    let applied = persisted_position(state).map_err(|error| StoreError(error.to_string()))?;
    if let Some(applied) = applied
        && log.outline().is_completed_by(applied.index)
    {
        tracing::info!(upto = applied.index, "finishing an interrupted purge of the log");
        log::write_durably(|done| log.resolve_loss(applied, done))?;
    }

    match log.outline().find_mismatch(applied.unwrap_or_default().index) {
        Some(reason) => Err(HomeError::Damaged { dir: dir.into(), reason }),
        None => Ok(()),
    }
}

//! The errors of backups, verifications, prunings, restores and clones.
//!
//! A *task* is one such operation. A restore or a clone *fills* a new directory for a PersistentVolumeClaim. A
//! *repository* is restic's store of backups in an object storage bucket. The text of a [`TaskError`] is what the user
//! reads in the status of the task. Code decides by the variant, or by the [`Cause`] of a failed run of restic.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::StatusCode;
use quilt_values::size::format_size;
use thiserror::Error;

use super::hooks::HookError;
use crate::supervisor::volumes::directories::DirectoryError;

const LOST_KEYS_ADVICE: &str = "if the repository has lost its file config or its keys, put them back, or begin anew \
    with quiltd backup volume erase CLAIM --which all";
const REPAIR_NOTE: &str = "the next backup tries to repair it";
const ROOM_ADVICE: &str = "make room on the node, or choose another one";

/// Why a task on the directory of a claim has failed.
#[derive(Debug, Clone, Error)]
pub(in crate::supervisor) enum TaskError {
    /// The control plane has sent the task together with the reason why it cannot be done.
    #[error("{0}")]
    Rejected(String),
    /// The agent could not create an HTTP client or a random name.
    #[error("{0}")]
    Setup(String),
    #[error("{0}")]
    InvalidHandle(String),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: Arc<io::Error> },
    /// `action` is a phrase such as "run cp".
    #[error("cannot {action}: {error}")]
    Io { action: &'static str, error: Arc<io::Error> },
    #[error(transparent)]
    Relay(#[from] RelayError),
    #[error(transparent)]
    Restic(#[from] ResticError),
    #[error(transparent)]
    Hook(#[from] HookError),
    #[error(transparent)]
    Room(#[from] RoomError),

    // Opening and repairing a repository.
    #[error("the server is of an earlier release")]
    OutdatedServer,
    #[error("the repository has data, but no file config; {LOST_KEYS_ADVICE}")]
    LostConfig,
    #[error("{0}; {LOST_KEYS_ADVICE}")]
    IndexNotRebuilt(ResticError),

    // Taking a backup.
    #[error("it has no name")]
    UnnamedDirectory,
    #[error("restic cannot read {0}")]
    UnreadableFile(String),
    #[error("files of the repository were deleted or overwritten during the backup")]
    RepositoryChanged,
    #[error("restic has written no snapshot")]
    NoSnapshot,
    #[error("the server has refused the snapshot")]
    SnapshotRefused,

    // Verifying and pruning.
    #[error("the repository is damaged, and {REPAIR_NOTE}: {0}")]
    DamagedRepository(String),
    #[error("the repository is damaged, so nothing was deleted; {REPAIR_NOTE}")]
    TooDamagedToPrune,
    /// The repository is consistent, but some backups have lost data. Holds the summary of the verification.
    #[error("{0}")]
    DamagedBackupsRemain(String),
    #[error("restic forget has an unknown output: {0}")]
    UnknownPruningPlan(String),

    // Filling a new directory.
    #[error("it is still being filled from its source")]
    StillFilling,
    #[error("the source of the volume names neither a volume nor a backup")]
    NoSource,
    #[error("the ID of a backup must have 8 to 64 hexadecimal digits")]
    InvalidBackupId,
    /// The backup that was to be restored lacks data.
    #[error("{0}")]
    DamagedBackup(ResticError),
    #[error("the backup was not made by an agent: it does not consist of one directory")]
    ForeignBackup,
    #[error("cp has failed: {0}")]
    CopyFailed(String),
    #[error("the source was deleted while it was copied")]
    SourceDeleted,
    #[error("the copy does not have the files of its source")]
    IncompleteCopy,
    /// The filled directory could not become the directory of its volume.
    #[error("{0}")]
    NotAdopted(Arc<DirectoryError>),
}

impl TaskError {
    /// Returns a function for `map_err` that adds the path to an I/O error.
    pub(super) fn file(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::File { path: path.to_owned(), error: Arc::new(error) }
    }

    /// Returns a function for `map_err` that adds the failed action to an I/O error.
    pub(super) fn io(action: &'static str) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { action, error: Arc::new(error) }
    }
}

/// Why a request for a file of the repository has failed. The agent sends such requests to a replica of the control
/// plane, which accesses the bucket.
#[derive(Debug, Clone, Error)]
pub(in crate::supervisor) enum RelayError {
    /// No replica has answered, or the answer has broken off.
    #[error("{0}")]
    Transport(String),
    #[error("{message}")]
    Refused { status: StatusCode, message: String },
    #[error("the list of {kind} is invalid: {reason}")]
    InvalidList { kind: String, reason: String },
    /// restic has asked for the list of snapshots, and the agent could not get it from a replica, even with retries.
    #[error("{0}")]
    SnapshotsNotListed(Box<RelayError>),
}

impl RelayError {
    /// Whether repeating the request is pointless.
    pub(super) fn is_final(&self) -> bool {
        match self {
            Self::Transport(_) => false,
            Self::Refused { status, .. } => matches!(status.as_u16(), 401 | 403 | 409 | 413),
            Self::InvalidList { .. } | Self::SnapshotsNotListed(_) => true,
        }
    }
}

/// A run of restic that has failed.
#[derive(Debug, Clone, Error)]
#[error("{message}")]
pub(in crate::supervisor) struct ResticError {
    pub(super) cause: Cause,
    pub(super) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// restic could not be started, or was killed. The agent itself kills restic when a request is refused for good.
    Interrupted,
    /// Another process holds a lock on the repository.
    Locked,
    /// A backup lacks files that could not be read.
    Incomplete,
    /// A request to the bucket has failed.
    Transfer,
    /// All requests were answered, so the fault is in the files of the repository.
    Content,
}

/// Why the disk cannot take a new directory.
#[derive(Debug, Clone, Copy, Error)]
pub(in crate::supervisor) enum RoomError {
    #[error("the free room of the disk is unknown")]
    Unknown,
    /// All sizes are in bytes.
    #[error(
        "the disk has no room: the data takes {}, {} is free, and {} must stay free; {ROOM_ADVICE}",
        format_size(*.needed),
        format_size(*.free),
        format_size(*.reserve)
    )]
    TooSmall { needed: u64, free: u64, reserve: u64 },
    /// There was room at first, but it ran out while the directory was filled.
    #[error("the disk has no room any more; {ROOM_ADVICE}")]
    Exhausted,
}

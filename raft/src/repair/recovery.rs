//! Offline work on the data of a replica that is not running: reading its Raft state, replaying its log to the end, and
//! starting a new epoch with given voters from a backup.
//!
//! Restoring a backup and recovering from a lost quorum are the same step: the state in a backup becomes the start of a
//! new membership, and everything committed since is given up. Each such start begins an *epoch*. Replicas refuse peers
//! of an older epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use openraft::EntryPayload;
use quilt_proto::{Key, ReplicaId, Revision};
use quilt_state::{EpochOptions, Input, Machine, Position, feature, persisted_position};
use quilt_storage::{
    Home, HomeError, Identity, LogEngine, LogPosition, Loss, Manifest, RestoreOptions, RocksStore, StagedRestore,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::codec;
use crate::base::types::{Entry, Membership, Node, Vote, log_id};
use crate::repair::rebuild::find_conflict;
use crate::state::applied::Applied;
use crate::state::view::View;

/// Entries applied in one batch.
const BATCH_ENTRIES: u64 = 256;

/// Why offline work failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The data directory or the backup cannot be used.
    #[error(transparent)]
    Home(#[from] HomeError),
    /// The stored data cannot be decoded.
    #[error("the data is damaged: {0}")]
    Damaged(String),
    /// The given voters are not a valid membership.
    #[error("{0}")]
    Members(String),
    /// The number of the new epoch, which is taken from this host's clock, is not above the backup's epoch and
    /// revision.
    #[error(
        "epoch {epoch} is not later than the backup's epoch {of_backup} and revision {revision}: \
         this host's clock is slow, set it first"
    )]
    Clock {
        /// The requested epoch.
        epoch: u64,
        of_backup: u64,
        revision: u64,
    },
    /// The epoch belongs to another backup.
    #[error(
        "epoch {epoch} was not made from this backup: every replica of a restored control plane needs the same file"
    )]
    OtherBackup { epoch: EpochName },
}

fn damaged(error: impl fmt::Display) -> RecoveryError {
    RecoveryError::Damaged(error.to_string())
}

/// The Raft state in a replica's data.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Findings {
    pub replica: u64,
    pub cluster: String,
    pub epoch: u64,
    /// The highest term in which the replica has voted.
    pub term: u64,
    /// The term of the last entry of the log.
    pub last_term: u64,
    /// The index of the last entry of the log.
    pub last_index: u64,
    /// The highest index that the replica knew to be committed; later entries may have been committed too.
    pub committed_index: u64,
    /// The last index applied to the state.
    pub applied_index: u64,
    /// The revision of the state.
    pub revision: u64,
    /// The members according to the state and the log, with their peer addresses.
    pub members: BTreeMap<u64, String>,
    /// The voters among the members.
    pub voters: BTreeSet<u64>,
    /// Whether the replica has lost its log, and would not vote after a start.
    #[serde(default)]
    pub has_lost_log: bool,
    /// Whether the replica's history contradicts that of other replicas, so that it would not vote after a start.
    #[serde(default)]
    pub has_conflict: bool,
}

/// Reads the Raft state in a replica's data. Changes nothing.
///
/// # Errors
/// The data is damaged.
pub fn examine(home: &Home) -> Result<Findings, RecoveryError> {
    let machine = Machine::open(Arc::new(home.state.clone())).map_err(damaged)?;
    let position = machine.position().unwrap_or_default();
    let mut membership = match machine.membership() {
        bytes if bytes.is_empty() => Membership::default(),
        bytes => codec::decode_membership_at(bytes).map_err(damaged)?.1,
    };

    // If the log has lost entries, report the position of the state as its end, because only what was applied is
    // certain.
    let held = last_of_intact_log(home)?.filter(|last| last.index >= position.index);
    let (last_term, last_index) = held.map_or((position.term, position.index), |last| (last.term, last.index));

    // A membership is in force as soon as it is in the log.
    for_each_entry(home, machine.position().map(|position| position.index), |entry| {
        if let EntryPayload::Membership(newer) = entry.payload {
            membership = newer;
        }
        Ok(())
    })?;

    let vote = home.log.vote().map(|bytes| codec::decode_vote(&bytes)).transpose().map_err(damaged)?;
    let committed = home.log.committed().map(|bytes| codec::decode_log_id(&bytes)).transpose().map_err(damaged)?;
    let conflict = home.snapshots.read_conflict().map_err(HomeError::from)?;

    Ok(Findings {
        replica: home.identity().replica,
        cluster: home.identity().cluster.clone(),
        epoch: home.epoch(),
        term: vote.map_or(0, |vote| vote.leader_id.term),
        last_term,
        last_index,
        committed_index: committed.map_or(0, |id| id.index).max(position.index),
        applied_index: position.index,
        revision: machine.horizon().revision.get(),
        members: membership.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
        voters: membership.voter_ids().collect(),
        has_lost_log: home.log.loss() == Some(Loss::Unknown),
        has_conflict: conflict.is_some(),
    })
}

impl View {
    /// The newest state in a store that no replica is using.
    ///
    /// # Errors
    /// The data is damaged.
    pub fn offline(store: RocksStore) -> Result<Self, RecoveryError> {
        let store = Arc::new(store);
        let machine = Machine::open(Arc::clone(&store)).map_err(damaged)?;
        let term = machine.position().unwrap_or_default().term;
        Ok(Self::newest(&Arc::new(Applied::new(store, machine.horizon(), term, machine.hash().halves()))))
    }
}

/// Applies every entry of the log of `home` to `copy`, a [copy of its state](Home::copy_state), whether the entry is
/// known to be committed or not, and takes a snapshot there. Returns the number of entries.
///
/// Use this only after the quorum is lost permanently: the replay also keeps entries that no majority had.
///
/// # Errors
/// The data is damaged, or cannot be written.
pub fn replay(home: &Home, copy: &Home) -> Result<u64, RecoveryError> {
    let mut machine = Machine::open(Arc::new(copy.state.clone())).map_err(damaged)?;
    let from = machine.position().map(|position| position.index);

    let mut inputs = Vec::new();
    let mut applied = 0;
    for_each_entry(home, from, |entry| {
        inputs.push(codec::input(&entry)?);
        applied += 1;
        if inputs.len() as u64 >= BATCH_ENTRIES {
            apply(copy, &mut machine, &std::mem::take(&mut inputs))?;
        }
        Ok(())
    })?;
    if !inputs.is_empty() {
        apply(copy, &mut machine, &inputs)?;
    }

    copy.snapshots.build().map_err(HomeError::from)?;
    Ok(applied)
}

fn apply(home: &Home, machine: &mut Machine<RocksStore>, inputs: &[Input]) -> Result<(), RecoveryError> {
    if let Some(level) = feature::raised(inputs) {
        home.snapshots.raise_level(level).map_err(HomeError::from)?;
    }
    machine.apply(inputs).map(drop).map_err(damaged)
}

/// The last position of the log; `None` if it is empty, has lost entries, or ends with entries that the state has
/// replaced.
fn last_of_intact_log(home: &Home) -> Result<Option<LogPosition>, RecoveryError> {
    if home.log.loss().is_some() {
        return Ok(None);
    }

    if let Some(applied) = persisted_position(&home.state).map_err(damaged)?
        && find_conflict(&*home.log, applied).map_err(damaged)?.is_some()
    {
        return Ok(None);
    }
    Ok(home.log.bounds().last)
}

/// Visits the log entries after an index, or all of them without one. Visits none if the log has lost entries.
fn for_each_entry(
    home: &Home,
    after: Option<u64>,
    mut visit: impl FnMut(Entry) -> Result<(), RecoveryError>,
) -> Result<(), RecoveryError> {
    let Some(last) = last_of_intact_log(home)? else { return Ok(()) };

    // The first entry of a log has index 0.
    let purged = home.log.bounds().purged.map(|purged| purged.index);
    let mut next = after.max(purged).map_or(0, |index| index + 1);
    while next <= last.index {
        let end = (next + BATCH_ENTRIES).min(last.index + 1);
        for record in home.log.read(next..end).map_err(damaged)? {
            visit(codec::from_record(record).map_err(damaged)?)?;
        }
        next = end;
    }

    Ok(())
}

impl From<codec::CodecError> for RecoveryError {
    fn from(error: codec::CodecError) -> Self {
        damaged(error)
    }
}

/// An epoch as operators pass it from replica to replica, in the form `NUMBER-BACKUP`: the epoch's number, and a
/// fingerprint of the backup that it starts from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochName {
    /// The time at which the epoch was created, in microseconds since the Unix epoch.
    pub number: u64,
    backup: u32,
}

impl EpochName {
    /// The epoch that starts from `backup`. `number` is the wall-clock time in microseconds for a new epoch, or the
    /// known number of an existing one.
    ///
    /// Such numbers only grow, and two restores of one backup get different numbers. The number also becomes the
    /// epoch's first revision. It is higher than any revision that an older epoch can have assigned: the revisions of
    /// the older epoch started at that epoch's own number, so to catch up they would have needed a write in every
    /// microsecond since. The number stays below 2^53 until the year 2255.
    #[must_use]
    pub fn for_backup(number: u64, backup: &Manifest) -> Self {
        Self { number, backup: fingerprint(backup) }
    }
}

/// A fingerprint that is equal only for backups of the same state, whichever replica they were taken from.
fn fingerprint(backup: &Manifest) -> u32 {
    let Manifest { epoch, revision, index, term, hash_high, hash_low, .. } = backup;
    let bytes = [epoch, revision, index, term, hash_high, hash_low].map(|part| part.to_be_bytes()).concat();
    let [a, b, c, d, ..] = xxh3_64(&bytes).to_be_bytes();
    u32::from_be_bytes([a, b, c, d])
}

impl fmt::Display for EpochName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.number, self.backup)
    }
}

/// The text is not a valid [`EpochName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("pass the epoch as the first restore printed it, for example 1795340000123456-1c9fe3a0")]
pub struct NoEpochName;

impl FromStr for EpochName {
    type Err = NoEpochName;

    fn from_str(text: &str) -> Result<Self, NoEpochName> {
        let (number, backup) = text.split_once('-').ok_or(NoEpochName)?;
        let number: u64 = number.parse().map_err(|_| NoEpochName)?;
        // The number becomes the revision, which must be exact in JSON and must never overflow.
        if number >= 1 << 53 {
            return Err(NoEpochName);
        }

        let name = Self { number, backup: u32::from_str_radix(backup, 16).map_err(|_| NoEpochName)? };
        // Accept the canonical form only.
        if name.to_string() == text { Ok(name) } else { Err(NoEpochName) }
    }
}

/// The control plane to start from a backup.
pub struct NewEpoch<'a> {
    /// The replica that the new data directory is for.
    pub identity: Identity,
    /// The new epoch, see [`EpochName::for_backup`]; the same for every replica.
    pub epoch: EpochName,
    /// All voters and their peer addresses; the same for every replica.
    pub voters: BTreeMap<ReplicaId, String>,
    /// Selects keys to leave out.
    pub forget: &'a dyn Fn(&Key) -> bool,
}

impl NewEpoch<'_> {
    /// The members of the control plane when a backup was taken.
    ///
    /// # Errors
    /// The backup is damaged.
    pub fn former_members(backup: &Manifest) -> Result<Vec<ReplicaId>, RecoveryError> {
        let (_, membership) = codec::decode_membership_at(&backup.membership)?;
        Ok(membership.nodes().map(|(id, _)| ReplicaId(*id)).collect())
    }

    /// Checks that [`restore`] would accept this epoch for a backup and a directory. Changes nothing.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub fn check(&self, backup: &Manifest, dir: &Path) -> Result<(), RecoveryError> {
        if self.epoch.backup != fingerprint(backup) {
            return Err(RecoveryError::OtherBackup { epoch: self.epoch });
        }

        let epoch = self.epoch.number;
        if epoch <= backup.epoch || epoch <= backup.revision {
            return Err(RecoveryError::Clock { epoch, of_backup: backup.epoch, revision: backup.revision });
        }

        let replica = self.identity.replica;
        if !self.voters.contains_key(&ReplicaId(replica)) {
            return Err(RecoveryError::Members(format!("the voters do not include replica {replica} itself")));
        }

        Ok(quilt_storage::check_restore(dir, &self.identity, epoch)?)
    }
}

/// Builds a data directory that starts a new epoch with the state of a backup. Every voter creates its own directory,
/// from the same backup and with the same epoch and voters; then all voters are started as usual. See
/// [`quilt_storage::restore`].
///
/// # Errors
/// See [`RecoveryError`]. The directory is unchanged then.
pub fn restore(backup: &Path, dir: &Path, new: &NewEpoch<'_>) -> Result<StagedRestore, RecoveryError> {
    let manifest = quilt_storage::inspect_backup(backup).map_err(HomeError::from)?;
    new.check(&manifest, dir)?;

    let epoch = new.epoch.number;
    let voters: BTreeSet<u64> = new.voters.keys().map(|id| id.0).collect();
    let nodes: BTreeMap<u64, Node> = new.voters.iter().map(|(id, at)| (id.0, Node::new(at.clone()))).collect();
    let membership = Membership::new(vec![voters], nodes).map_err(|error| RecoveryError::Members(error.to_string()))?;

    // The new epoch starts one above the old index and term, so that neither goes back.
    let position = Position { index: manifest.index + 1, term: manifest.term + 1, leader: 0 };
    let id = log_id(position.term, position.index);
    let options = RestoreOptions {
        identity: new.identity.clone(),
        epoch,
        state: EpochOptions {
            revision: Revision::new(epoch),
            position,
            membership: codec::encode_membership_at(&id, &membership),
            forget: new.forget,
        },
        // A vote for no replica: the first election of the new epoch starts the next term.
        vote: codec::encode_vote(&Vote::new(position.term, 0)),
    };

    Ok(quilt_storage::restore(backup, dir, &options)?)
}

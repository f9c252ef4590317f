//! [`Manifest`] describes the content and the files of a snapshot. It is sent before the files.
//!
//! A manifest comes from another machine, so it has to pass [`Manifest::accept`] before it is used.
//!
//! A snapshot is a copy of the *state*, the database that results from applying the Raft log. A *feature level* is a
//! version of the commands and formats that the replicas use. A *release* is a release of quiltd.

use bytes::Bytes;
use prost::Message;
use quilt_proto::FeatureLevel;
use quilt_proto::state::MachineState;
use quilt_state::{Unsupported, feature};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use crate::format::{FORMAT, FORMAT_WITHOUT_LEVEL, IdentityFile, format_at};
use crate::log::LogPosition;

const MAGIC: &[u8; 8] = b"QLTSNAP1";

/// The maximum number of files of one snapshot. With 64 MiB each, that is more than 6 TB.
const FILES_MAX: usize = 100_000;

/// The maximum size of an encoded manifest: enough for [`FILES_MAX`] files.
const BYTES_MAX: usize = 16 << 20;

#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    /// On-disk format of the files.
    #[prost(uint64, tag = "1")]
    pub format: u64,
    /// Id of the control plane.
    #[prost(string, tag = "2")]
    pub cluster: String,
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// Latest revision.
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    /// Last applied log entry, with its term and leader.
    #[prost(uint64, tag = "5")]
    pub index: u64,
    #[prost(uint64, tag = "6")]
    pub term: u64,
    #[prost(uint64, tag = "7")]
    pub leader: u64,
    /// Raft membership as of that entry, encoded by the Raft layer.
    #[prost(bytes = "bytes", tag = "8")]
    pub membership: Bytes,
    /// Hash of the state.
    #[prost(uint64, tag = "9")]
    pub hash_high: u64,
    #[prost(uint64, tag = "10")]
    pub hash_low: u64,
    #[prost(message, repeated, tag = "11")]
    pub files: Vec<ManifestFile>,
    #[prost(uint64, tag = "12")]
    pub live_keys: u64,
    /// Wall time of the last applied entry, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "13")]
    pub wall_ms: u64,
    /// The version of commands and formats that the state uses. Absent at level 0, which is that of the first release.
    #[prost(message, optional, tag = "14")]
    pub feature_level: Option<FeatureLevel>,
    /// Fingerprint of the key that encrypts the secrets in the state. Only in backups, and not in those of earlier
    /// releases.
    #[prost(string, optional, tag = "15")]
    pub root_key: Option<String>,
}

/// One file of a snapshot.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ManifestFile {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// Identifies the file while it is received.
    #[prost(bytes = "bytes", tag = "3")]
    pub sha256: Bytes,
}

/// Why a manifest is invalid, or its snapshot not usable by this replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("the snapshot manifest is damaged: {0}")]
    Damaged(String),
    #[error(
        "the snapshot has format {found}, but this quiltd reads only formats up to {FORMAT}: upgrade this replica to \
         the release that wrote it"
    )]
    Newer { found: u64 },
    /// Only versions before the first release wrote such snapshots.
    #[error("the snapshot has format {found}, but this quiltd reads only formats {FORMAT_WITHOUT_LEVEL} to {FORMAT}")]
    Older { found: u64 },
    #[error("cannot read the snapshot: {0}")]
    Unsupported(#[from] Unsupported),
    #[error("the snapshot belongs to control plane {found}, but this replica belongs to {expected}")]
    Foreign { found: String, expected: String },
    #[error("the snapshot is from epoch {found}, but this replica is in epoch {expected}")]
    Epoch { found: u64, expected: u64 },
    #[error("the snapshot manifest has an invalid file name: {0:?}")]
    FileName(String),
    #[error("there is no snapshot file {file}: the snapshot has {files} files, counted from 0")]
    NoFile { file: usize, files: usize },
}

impl Manifest {
    /// Describes a state, without its files.
    pub(crate) fn from_state(machine: &MachineState, stored: &IdentityFile) -> Self {
        Self {
            format: format_at(machine.feature_level.as_ref().map_or(0, |stored| stored.level)),
            cluster: stored.identity.cluster.clone(),
            epoch: stored.epoch,
            revision: machine.revision,
            index: machine.applied_index,
            term: machine.applied_term,
            leader: machine.applied_leader,
            membership: machine.membership.clone(),
            hash_high: machine.hash_high,
            hash_low: machine.hash_low,
            files: Vec::new(),
            live_keys: machine.live_keys,
            wall_ms: machine.wall_ms,
            feature_level: machine.feature_level.clone(),
            root_key: None,
        }
    }

    /// Name of the snapshot. Names sort by position.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{:020}-{:010}-{}", self.index, self.term, self.leader)
    }

    pub(crate) fn level(&self) -> FeatureLevel {
        self.feature_level.clone().unwrap_or_default()
    }

    /// Position of the last applied log entry.
    #[must_use]
    pub const fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term, leader: self.leader }
    }

    /// Total size of the files.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    /// Whether both describe the same state. The files may differ.
    pub(crate) fn same_state(&self, other: &Self) -> bool {
        let summarize =
            |manifest: &Self| (manifest.position(), manifest.revision, manifest.hash_high, manifest.hash_low);
        summarize(self) == summarize(other) && self.membership == other.membership
    }

    pub(crate) fn file(&self, file: usize) -> Result<&ManifestFile, ManifestError> {
        self.files.get(file).ok_or(ManifestError::NoFile { file, files: self.files.len() })
    }

    /// Whether a file of a checkpoint is part of the snapshot. RocksDB creates the others when it opens the database.
    pub(crate) fn is_snapshot_file(name: &str) -> bool {
        let digits = |text: &str| !text.is_empty() && text.len() <= 20 && text.bytes().all(|b| b.is_ascii_digit());
        name == "CURRENT"
            || name.strip_suffix(".sst").is_some_and(digits)
            || name.strip_prefix("MANIFEST-").is_some_and(digits)
    }

    /// Encodes the manifest after a magic number and its checksum.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let body = self.encode_to_vec();
        [MAGIC, digest(&SHA256, &body).as_ref(), &body].concat().into()
    }

    /// Decodes the bytes that [`Manifest::encode`] returned.
    ///
    /// # Errors
    /// The bytes are not a manifest, or are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        let damaged = |reason: &str| ManifestError::Damaged(reason.into());
        if bytes.len() > BYTES_MAX {
            return Err(damaged("it is too long"));
        }

        let rest = bytes.strip_prefix(MAGIC).ok_or_else(|| damaged("it does not begin with the magic number"))?;
        let (sum, body) = rest.split_at_checked(SHA256_OUTPUT_LEN).ok_or_else(|| damaged("it is too short"))?;
        if digest(&SHA256, body).as_ref() != sum {
            return Err(damaged("its checksum does not match"));
        }

        let manifest: Self = Message::decode(body).map_err(|error| ManifestError::Damaged(error.to_string()))?;

        // No file can be longer than `i64::MAX`, and with this limit later sums of sizes cannot overflow.
        let total_size = manifest.files.iter().try_fold(0_i64, |sum, file| sum.checked_add_unsigned(file.size));
        if total_size.is_none() {
            return Err(damaged("the sizes of its files are impossible"));
        }
        Ok(manifest)
    }

    /// Checks that a replica may install this snapshot.
    pub(crate) fn accept(&self, stored: &IdentityFile) -> Result<(), ManifestError> {
        let expected = &stored.identity.cluster;
        if &self.cluster != expected {
            return Err(ManifestError::Foreign { found: self.cluster.clone(), expected: expected.clone() });
        }
        if self.epoch != stored.epoch {
            return Err(ManifestError::Epoch { found: self.epoch, expected: stored.epoch });
        }
        self.check_files()
    }

    /// Checks that this release can read the snapshot, and that its file names and checksums are valid.
    pub(crate) fn check_files(&self) -> Result<(), ManifestError> {
        if self.format > FORMAT {
            return Err(ManifestError::Newer { found: self.format });
        }
        if self.format < FORMAT_WITHOUT_LEVEL {
            return Err(ManifestError::Older { found: self.format });
        }
        feature::check(&self.level(), feature::SUPPORTED)?;

        if self.files.len() > FILES_MAX {
            return Err(ManifestError::Damaged("it has too many files".into()));
        }

        let mut names = std::collections::BTreeSet::new();
        for file in &self.files {
            if !Self::is_snapshot_file(&file.name) || !names.insert(&file.name) {
                return Err(ManifestError::FileName(file.name.clone()));
            }
            if file.sha256.len() != SHA256_OUTPUT_LEN {
                return Err(ManifestError::Damaged(format!("the checksum of {} has a wrong length", file.name)));
            }
        }
        Ok(())
    }
}

impl ManifestFile {
    /// The checksum in hexadecimal.
    #[must_use]
    pub fn checksum(&self) -> String {
        hex::encode(&self.sha256)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Identity;

    /// A manifest with any changed byte, or without its end, is refused.
    #[test]
    fn damaged_manifests_are_refused() {
        let stored = IdentityFile::new(Identity { cluster: "plane-1".into(), replica: 1 }, 0);
        let whole = Manifest::from_state(&MachineState::default(), &stored).encode();
        assert!(Manifest::decode(&whole).is_ok());

        for at in 0..whole.len() {
            let mut changed = whole.to_vec();
            changed[at] ^= 0x20;
            assert!(Manifest::decode(&changed).is_err(), "byte {at}");
            assert!(Manifest::decode(&whole[..at]).is_err(), "{at} bytes");
        }
    }

    #[test]
    fn sizes_that_would_overflow_are_refused() {
        for sizes in [[u64::MAX, 12], [u64::MAX - 20, 0], [1 << 63, 1 << 63]] {
            let files = sizes.map(|size| ManifestFile { size, ..ManifestFile::default() }).into();
            let refused = Manifest::decode(&Manifest { files, ..Manifest::default() }.encode());
            assert_eq!(refused, Err(ManifestError::Damaged("the sizes of its files are impossible".into())));
        }
    }

    /// The first release can read snapshots at feature level 0. Snapshots at higher levels contain their level, and an
    /// unsupported level is refused with an error that names the release to start.
    #[test]
    fn the_format_depends_on_the_feature_level() {
        let stored = IdentityFile::new(Identity { cluster: "plane-1".into(), replica: 1 }, 0);
        let at = |level| {
            let level = FeatureLevel { level, release: "0.9.0".into() };
            let machine =
                MachineState { feature_level: Some(level).filter(|of| of.level > 0), ..MachineState::default() };
            let manifest = Manifest::from_state(&machine, &stored);
            (manifest.format, manifest.accept(&stored))
        };

        assert_eq!(at(0), (FORMAT_WITHOUT_LEVEL, Ok(())));
        assert_eq!(at(feature::SUPPORTED), (FORMAT, Ok(())));

        let (format, refused) = at(feature::SUPPORTED + 1);
        let Err(ManifestError::Unsupported(why)) = refused else { panic!("{refused:?}") };
        assert!(format == FORMAT, "{why}");
        assert!(why.to_string().contains("start quiltd 0.9.0"), "{why}");
    }
}

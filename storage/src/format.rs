//! The identity file of a data directory: version of the on-disk format, control plane, replica, epoch, feature
//! level, and the fingerprint of the root key.
//!
//! An *epoch* begins with each restore from a backup. A *feature level* is a version of the commands and formats that
//! the replicas use; it is raised once all of them support it. The *root key* encrypts the secrets in the state.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use quilt_proto::FeatureLevel;
use quilt_state::{Feature, Unsupported, feature};

use crate::files;

/// Version of the on-disk format. Raised when older releases can no longer read the data.
pub const FORMAT: u64 = 4;

/// Format of data at feature level 0, and the oldest one that this release reads. The only difference to [`FORMAT`] is
/// that it does not contain the level.
pub(crate) const FORMAT_WITHOUT_LEVEL: u64 = 3;

/// The format for data of a feature level: the older one as long as earlier releases may have to read the data.
pub(crate) const fn format_at(level: u32) -> u64 {
    if Feature::LevelInData.is_active_at(level) { FORMAT } else { FORMAT_WITHOUT_LEVEL }
}

const FILE: &str = "identity";

/// Held during each read-modify-write of the identity file of a directory in use.
static UPDATING: Mutex<()> = Mutex::new(());

/// The owner of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Id of the control plane.
    pub cluster: String,
    pub replica: u64,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(
        "{dir} has data of format {found}, but this quiltd reads only formats up to {FORMAT}: start the newer quiltd \
         release that wrote the data, or restore a backup from before the upgrade into an empty directory"
    )]
    Newer { dir: PathBuf, found: u64 },
    /// Only versions before the first release wrote such data.
    #[error(
        "{dir} has data of format {found}, but this quiltd reads only formats {FORMAT_WITHOUT_LEVEL} to {FORMAT}: \
         use an empty directory"
    )]
    Older { dir: PathBuf, found: u64 },
    #[error("cannot use {dir}: {reason}")]
    Unsupported {
        dir: PathBuf,
        #[source]
        reason: Unsupported,
    },
    #[error(
        "{dir} belongs to replica {} of control plane {}, not to replica {} of {}: check the path of the data \
         directory, or join with a new replica id and an empty directory",
        found.replica, found.cluster, expected.replica, expected.cluster
    )]
    Foreign { dir: PathBuf, found: Identity, expected: Identity },
    #[error(
        "{path} is damaged: {reason}. Remove this replica from the control plane, and let a new one join with an empty \
         directory"
    )]
    Damaged { path: PathBuf, reason: String },
    #[error("invalid control plane id {0:?}: it must have 1 to 128 characters, only letters, digits, '-', '_' and '.'")]
    Name(String),
    #[error("{path}: {source}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The content of the identity file, except for the feature level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IdentityFile {
    pub(crate) identity: Identity,
    /// Every restore begins a new epoch. Replicas of different epochs reject each other.
    pub(crate) epoch: u64,
    /// Fingerprint of the key that encrypts the secrets in the state. Earlier releases ignore it, and may drop it.
    pub(crate) root_key: Option<String>,
}

impl IdentityFile {
    pub(crate) const fn new(identity: Identity, epoch: u64) -> Self {
        Self { identity, epoch, root_key: None }
    }
}

/// Reads the identity file of a data directory; `None` if there is none.
pub(crate) fn read(dir: &Path) -> Result<Option<IdentityFile>, FormatError> {
    let Some((stored, level)) = read_with_level(dir)? else { return Ok(None) };
    feature::check(&level, feature::SUPPORTED)
        .map_err(|reason| FormatError::Unsupported { dir: dir.to_owned(), reason })?;
    Ok(Some(stored))
}

/// Reads the feature level in the identity file of a data directory; `None` if there is no such file.
pub(crate) fn read_level(dir: &Path) -> Result<Option<u32>, FormatError> {
    Ok(read_with_level(dir)?.map(|(_, level)| level.level))
}

/// Reads the identity file and its feature level, without checking that the level is supported.
fn read_with_level(dir: &Path) -> Result<Option<(IdentityFile, FeatureLevel)>, FormatError> {
    let path = dir.join(FILE);
    let content = files::read_optional(&path).map_err(|source| FormatError::Io { path: path.clone(), source })?;
    let Some(content) = content else { return Ok(None) };

    let damaged = |reason: &str| FormatError::Damaged { path: path.clone(), reason: reason.into() };
    let text = String::from_utf8(content).map_err(|_| damaged("it is not text"))?;
    let fields: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once(" = ")).collect();
    let number = |name: &str| -> Result<u64, FormatError> {
        let value = fields.get(name).ok_or_else(|| damaged(&format!("it has no field {name:?}")))?;
        value.parse().map_err(|_| damaged(&format!("{name:?} is not a number")))
    };

    // Check the format first, because the other fields may have another meaning in a newer one.
    let found = number("format")?;
    if found > FORMAT {
        return Err(FormatError::Newer { dir: dir.to_owned(), found });
    }
    if found < FORMAT_WITHOUT_LEVEL {
        return Err(FormatError::Older { dir: dir.to_owned(), found });
    }

    let cluster = fields.get("cluster").ok_or_else(|| damaged("it has no field \"cluster\""))?;
    let identity = Identity { cluster: (*cluster).to_owned(), replica: number("replica")? };
    let level = if found == FORMAT_WITHOUT_LEVEL {
        FeatureLevel::default()
    } else {
        let level = u32::try_from(number("feature_level")?).map_err(|_| damaged("\"feature_level\" is too large"))?;
        FeatureLevel { level, release: fields.get("release").copied().unwrap_or_default().to_owned() }
    };

    let root_key = fields.get("root_key").map(|fingerprint| (*fingerprint).to_owned());
    Ok(Some((IdentityFile { identity, epoch: number("epoch")?, root_key }, level)))
}

/// Raises the feature level in the identity file, so that releases that do not support it refuse the directory. Has to
/// be called before data of that level is written. Never lowers the level.
pub(crate) fn raise_level(dir: &Path, to: &FeatureLevel) -> Result<(), FormatError> {
    let _updating = UPDATING.lock();
    match read_with_level(dir)? {
        Some((stored, level)) if level.level < to.level => write(dir, &stored, to),
        _ => Ok(()),
    }
}

/// Adds the fingerprint of the root key to the identity file, unless it has one.
pub(crate) fn name_root_key(dir: &Path, fingerprint: &str) -> Result<(), FormatError> {
    let _updating = UPDATING.lock();
    match read_with_level(dir)? {
        Some((stored, level)) if stored.root_key.is_none() => {
            write(dir, &IdentityFile { root_key: Some(fingerprint.to_owned()), ..stored }, &level)
        }
        _ => Ok(()),
    }
}

/// Writes the identity file.
pub(crate) fn write(dir: &Path, stored: &IdentityFile, level: &FeatureLevel) -> Result<(), FormatError> {
    let cluster = &stored.identity.cluster;
    let usable = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if cluster.is_empty() || cluster.len() > 128 || !cluster.chars().all(usable) {
        return Err(FormatError::Name(cluster.clone()));
    }

    let path = dir.join(FILE);
    let replica = stored.identity.replica;
    let epoch = stored.epoch;
    let format = format_at(level.level);
    let mut text = format!("format = {format}\ncluster = {cluster}\nreplica = {replica}\nepoch = {epoch}\n");
    if format > FORMAT_WITHOUT_LEVEL {
        let FeatureLevel { level, release } = level;
        // Remove control characters: the name of the release comes from another replica, and a line break in it would
        // add fields to the file.
        let release: String = release.chars().filter(|c| !c.is_control()).collect();
        text.push_str(&format!("feature_level = {level}\nrelease = {release}\n"));
    }
    if let Some(fingerprint) = &stored.root_key {
        text.push_str(&format!("root_key = {fingerprint}\n"));
    }
    files::replace(&path, text.as_bytes()).map_err(|source| FormatError::Io { path, source })
}

/// Checks that a data directory belongs to the replica that was started.
pub(crate) fn check_owner(dir: &Path, stored: &IdentityFile, expected: &Identity) -> Result<(), FormatError> {
    if &stored.identity == expected {
        return Ok(());
    }
    Err(FormatError::Foreign { dir: dir.to_owned(), found: stored.identity.clone(), expected: expected.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A newer or older format, another owner, and a damaged file are refused with an error that says what to do. An
    /// invalid control plane id is never written.
    #[test]
    fn unusable_directories_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster: "plane-1".into(), replica: 2 };
        let stored = IdentityFile::new(identity.clone(), 7);
        assert_eq!(read(dir.path()).unwrap(), None);
        let none = FeatureLevel::default();
        write(dir.path(), &stored, &none).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(stored.clone()));
        check_owner(dir.path(), &stored, &identity).unwrap();

        let other = Identity { cluster: "plane-1".into(), replica: 3 };
        let text = check_owner(dir.path(), &stored, &other).unwrap_err().to_string();
        assert!(text.contains("belongs to replica 2 of control plane plane-1, not to replica 3"), "{text}");

        std::fs::write(dir.path().join(FILE), "format = 9\nsomething = else\n").unwrap();
        let text = read(dir.path()).unwrap_err().to_string();
        assert!(text.contains("format 9"), "{text}");
        assert!(text.contains("newer quiltd"), "{text}");
        std::fs::write(dir.path().join(FILE), format!("format = {FORMAT}\ncluster = a\nreplica = x\nepoch = 0\n"))
            .unwrap();
        assert!(read(dir.path()).unwrap_err().to_string().contains("\"replica\" is not a number"));

        std::fs::write(dir.path().join(FILE), "format = 1\n").unwrap();
        let text = read(dir.path()).unwrap_err().to_string();
        assert!(text.contains("format 1"), "{text}");
        assert!(text.contains("empty directory"), "{text}");

        let bad = IdentityFile::new(Identity { cluster: "a\nreplica = 5".into(), replica: 1 }, 0);
        assert!(matches!(write(dir.path(), &bad, &none), Err(FormatError::Name(_))));
    }

    #[test]
    fn the_fingerprint_of_the_root_key_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let stored = IdentityFile::new(Identity { cluster: "plane-1".into(), replica: 2 }, 7);
        write(dir.path(), &stored, &FeatureLevel::default()).unwrap();
        name_root_key(dir.path(), "first").unwrap();
        raise_level(dir.path(), &FeatureLevel { level: 1, release: "0.2.0".into() }).unwrap();
        name_root_key(dir.path(), "second").unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(IdentityFile { root_key: Some("first".into()), ..stored }));
    }

    /// At level 0 the file is the same as in the first release. From level 1 on it has a format that the first release
    /// refuses. An unsupported level is refused with the release to start, and the level is never lowered.
    #[test]
    fn the_format_depends_on_the_feature_level() {
        let dir = tempfile::tempdir().unwrap();
        let stored = IdentityFile::new(Identity { cluster: "plane-1".into(), replica: 2 }, 7);
        let text = || std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        let level_of = |level| FeatureLevel { level, release: "0.9.0\nreplica = 5".into() };

        write(dir.path(), &stored, &level_of(0)).unwrap();
        assert_eq!(text(), "format = 3\ncluster = plane-1\nreplica = 2\nepoch = 7\n");

        for level in [1, 0, 1] {
            raise_level(dir.path(), &level_of(level)).unwrap();
            assert!(text().starts_with("format = 4\n"), "{}", text());
            assert!(text().contains("\nfeature_level = 1\n"), "{}", text());
            assert_eq!(read(dir.path()).unwrap(), Some(stored.clone()));
        }

        raise_level(dir.path(), &level_of(feature::SUPPORTED + 1)).unwrap();
        let refused = read(dir.path()).unwrap_err().to_string();
        assert!(refused.contains(&format!("feature level {}", feature::SUPPORTED + 1)), "{refused}");
        assert!(refused.contains("start quiltd 0.9.0"), "{refused}");
    }
}

//! Makes sure that a replica has the *root key* that encrypts its data. With another key it could read no Secret, and
//! would encrypt new Secrets so that no single key opens all of them.
//!
//! The key's fingerprint is recorded in the replicated state and in the file `identity` of the data directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quilt_kube_api::RootKey;
use quilt_kube_api::control_plane::{KeyMatch, Roster};
use quilt_kube_api::seal::fingerprint;
use quilt_raft::{Replica, View};
use quilt_storage::Home;

use crate::exit::{Failure, hinted};
use crate::tls::files::{self, ReplicaFiles};

/// How often a new replica checks whether its state has arrived from the leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const WRITE_DEADLINE: Duration = Duration::from_secs(5);

/// A key ring, which has several root keys during a rotation, and the file that it was read from.
#[derive(Clone, Debug)]
pub struct KeyFile {
    pub key: RootKey,
    pub path: PathBuf,
}

impl KeyFile {
    pub fn parse(path: &Path, text: &str) -> anyhow::Result<Self> {
        let Some(key) = RootKey::parse(text) else {
            let error =
                anyhow::anyhow!("'{}' is not a root key: expected 64 hexadecimal digits on each line", path.display());
            return Err(hinted(error, "use root.key from the data directory of any replica"));
        };
        Ok(Self { key, path: path.to_owned() })
    }

    /// Reads `root.key` in a data directory.
    pub fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let path = ReplicaFiles::new(data_dir).root_key();
        Self::parse(&path, &files::read_private(&path)?)
    }

    /// Returns the content for the file `root.key`.
    pub fn text(&self) -> String {
        self.key.text()
    }

    pub fn fingerprint(&self) -> String {
        fingerprint(&self.key)
    }

    /// Fails unless the ring has a key with the `expected` fingerprint. `data` is the directory or backup that expects
    /// it, for the message.
    pub fn expect(&self, expected: Option<&str>, data: &Path) -> anyhow::Result<()> {
        match expected {
            Some(expected) if self.key.only(expected).is_none() => Err(self.refusal(Some(expected), data)),
            _ => Ok(()),
        }
    }

    /// Fails if this is not the root key of the state in `view`. Returns false if the state does not reveal its key.
    /// `data` is the state's location, for the message.
    pub fn check(&self, view: &View, data: &Path) -> anyhow::Result<bool> {
        match Roster::match_root_key(view, &self.key) {
            Ok(KeyMatch::Same) => Ok(true),
            Ok(KeyMatch::Other(expected)) => Err(self.refusal(expected.as_deref(), data)),
            // An unreadable state is no error here. It is repaired elsewhere, and the key is checked after that.
            Ok(KeyMatch::Unknown) | Err(_) => Ok(false),
        }
    }

    fn refusal(&self, expected: Option<&str>, data: &Path) -> anyhow::Error {
        let why = match expected {
            Some(expected) => format!("its fingerprint is {}, not {expected}", self.fingerprint()),
            None => "it does not decrypt the keys of the CAs there".to_owned(),
        };
        let error = format!("'{}' is not the root key of '{}': {why}", self.path.display(), data.display());
        hinted(
            Failure::Refused(error),
            "use root.key of this control plane: every replica has it in its data directory",
        )
    }
}

/// Refuses a data directory whose `identity` names another key than its `root.key`. Changes nothing.
pub fn check_identity(data_dir: &Path) -> anyhow::Result<()> {
    let Some(expected) = Home::root_key_of(data_dir)? else { return Ok(()) };
    KeyFile::read(data_dir)?.expect(Some(&expected), data_dir)
}

/// Checks the key against the stored state before the replica starts, if the directory's `identity` has no fingerprint.
pub fn check_state(key: &KeyFile, home: &Home) -> anyhow::Result<()> {
    if Home::root_key_of(home.dir())?.is_none()
        && let Ok(view) = View::offline(home.state.clone())
    {
        key.check(&view, home.dir())?;
    }
    Ok(())
}

/// Checks the key as soon as the replica has a state, and then records its fingerprint in `identity` and in the state.
/// Completes only if the key is wrong.
pub async fn guard(key: &KeyFile, replica: &Replica, data_dir: &Path) -> anyhow::Error {
    loop {
        let checked = key.check(&replica.own_view(), data_dir);
        match checked {
            Ok(true) => break,
            Ok(false) => tokio::time::sleep(CHECK_INTERVAL).await,
            Err(error) => return error,
        }
    }

    if let Err(error) = Home::name_root_key(data_dir, &key.fingerprint()) {
        tracing::warn!(%error, "cannot record the fingerprint of the root key before the next start");
    }

    let roster = Roster::new(replica.clone(), WRITE_DEADLINE);
    while let Err(error) = roster.store_fingerprint(&key.key).await {
        tracing::debug!(%error, "cannot store the fingerprint of the root key yet");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_as_editors_save_it() {
        let parsed = |text: &str| KeyFile::parse(Path::new("k"), text).map(|file| file.text());
        assert_eq!(parsed(&format!("\u{feff}{}\r\n", "AB".repeat(32))).expect("a key"), "ab".repeat(32));

        for wrong in ["", "qa_secret", &"ab".repeat(31), &"ab".repeat(33)] {
            let error = parsed(wrong).expect_err("no key").to_string();
            assert!(error.starts_with("'k' is not a root key: expected 64"), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}

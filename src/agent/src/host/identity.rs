//! [`DataDirectory`]: the private directory of an agent. Its main entries are:
//!
//! ```text
//! agent.lock         locked while an agent uses the directory
//! ca.json            the control plane's new CAs, which replace those given on the command line
//! registration.json  the request that registers the node, until its response has arrived
//! identity.json      ID, name and token of the node
//! control-plane      the id of the control plane that has last accepted the node
//! host.json          the ID that distinguishes this host from a copy of it
//! refused            exists if the control plane has refused this host, because another host runs the node
//! kubelet.{crt,key}  the certificate of the kubelet endpoint
//! gateway.port       the port at which containers reach the API
//! replicas.json      the replicas that the agent has learned
//! restart            the control plane's last request that the agent restart
//! finished/          the last status reports of pods that have finished and were deleted
//! pods/<uid>/        a pod: its state, its volumes and its logs
//! ```

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use quilt_durable as durable;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::fs::FlockOperation;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::AgentError;

/// A registered node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) cluster: String,
    pub(crate) node_id: String,
    pub(crate) name: String,
    pub(crate) token: String,
    /// The pod network of the node as the control plane has allocated it, for tools that set up networking.
    pub(crate) allocation: Value,
}

impl Identity {
    /// Checks that `--name`, if given, is the name of this node.
    ///
    /// # Errors
    /// The node has another name than the one in the options.
    pub(crate) fn check_name(&self, given: Option<&str>) -> Result<(), AgentError> {
        let Some(given) = given.filter(|given| given.to_lowercase() != self.name.to_lowercase()) else { return Ok(()) };
        Err(AgentError::OtherName { given: given.to_owned(), name: self.name.clone() })
    }
}

/// A request to register the node. Sending it again with the same key and body returns the first response, with the
/// node's token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Registration {
    pub(crate) cluster: String,
    pub(crate) idempotency_key: String,
    pub(crate) body: Value,
    /// Whether an attempt may have taken effect although its response was lost.
    pub(crate) answer_was_lost: bool,
}

/// Returns 32 random hexadecimal digits, for use as an idempotency key, a secret or a unique name.
pub(crate) fn new_key() -> Result<String, AgentError> {
    let mut bytes = [0_u8; 16];
    SystemRandom::new().fill(&mut bytes).map_err(|_unspecified| AgentError::NoRandomness)?;
    Ok(hex::encode(bytes))
}

#[derive(Debug)]
pub(crate) struct DataDirectory {
    path: PathBuf,
    lock: Option<File>,
}

impl Drop for DataDirectory {
    /// Unlocks the directory. Closing the file is not enough: a child process has a copy of the descriptor until it
    /// executes its program.
    fn drop(&mut self) {
        if let Some(lock) = &self.lock {
            let _closed_anyway = lock.unlock();
        }
    }
}

impl DataDirectory {
    /// Creates the directory if necessary, and locks it.
    pub(crate) fn open(path: &Path) -> Result<Self, AgentError> {
        durable::private_directory(path).map_err(AgentError::file(path))?;

        let lock_path = path.join("agent.lock");
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&lock_path)
            .map_err(AgentError::file(lock_path))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_held| AgentError::DirectoryInUse { path: path.to_owned() })?;

        // The path must be absolute: containers get paths below it, and do not have the agent's working directory.
        let path = std::fs::canonicalize(path).map_err(AgentError::file(path))?;
        Ok(Self { path, lock: Some(lock) })
    }

    /// Opens the directory of an agent that may be running, for reading.
    pub(crate) fn without_lock(path: &Path) -> Self {
        Self { path: path.to_owned(), lock: None }
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(crate) fn identity(&self) -> Result<Option<Identity>, AgentError> {
        self.read("identity.json")
    }

    /// Returns the identity that the host had before its node was last removed.
    pub(crate) fn retired_identity(&self) -> Option<Identity> {
        self.read("identity.removed.json").ok().flatten()
    }

    /// Stores the identity, and deletes the registration that it results from.
    pub(crate) fn store_identity(&self, identity: &Identity) -> Result<(), AgentError> {
        self.write("identity.json", identity)?;
        self.delete_registration()
    }

    /// Renames the identity's file after the node was removed, so that the next start joins as a new node.
    pub(crate) fn retire_identity(&self) -> Result<(), AgentError> {
        let path = self.join("identity.json");
        match std::fs::rename(&path, self.join("identity.removed.json")) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(AgentError::file(path)(error)),
        }
    }

    pub(crate) fn successor(&self) -> Result<Option<Successor>, AgentError> {
        self.read("ca.json")
    }

    pub(crate) fn store_successor(&self, successor: &Successor) -> Result<(), AgentError> {
        self.write("ca.json", successor)
    }

    pub(crate) fn registration(&self) -> Result<Option<Registration>, AgentError> {
        self.read("registration.json")
    }

    pub(crate) fn store_registration(&self, registration: &Registration) -> Result<(), AgentError> {
        self.write("registration.json", registration)
    }

    pub(crate) fn delete_registration(&self) -> Result<(), AgentError> {
        let path = self.join("registration.json");
        durable::remove_optional(&path).map_err(AgentError::file(path))
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, AgentError> {
        let path = self.join(name);
        let Some(bytes) = durable::read_optional(&path).map_err(AgentError::file(&path))? else {
            return Ok(None);
        };
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| AgentError::Content { path, reason: error.to_string() })
    }

    pub(crate) fn write<T: Serialize>(&self, name: &str, value: &T) -> Result<(), AgentError> {
        let path = self.join(name);
        let bytes = serde_json::to_vec_pretty(value)
            .map_err(|error| AgentError::Content { path: path.clone(), reason: error.to_string() })?;
        durable::replace(&path, &bytes).map_err(AgentError::file(path))
    }
}

/// The CAs that have replaced the CA file that the operator has given.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Successor {
    /// SHA-256 of the replaced file. If the operator gives another file, that file takes precedence over these CAs.
    pub(crate) given: String,
    pub(crate) pem: String,
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::{DataDirectory, Identity};
    use crate::error::AgentError;

    /// Only the owner can read the identity, and a second agent cannot use the directory.
    #[test]
    fn the_directory_is_private_and_locked() {
        let directory = tempfile::tempdir().expect("a directory");
        let data = DataDirectory::open(directory.path()).expect("opens");
        assert!(data.identity().expect("reads").is_none());

        let identity = Identity {
            cluster: "c".into(),
            node_id: "n".into(),
            name: "node-a".into(),
            token: "qn_secret".into(),
            allocation: serde_json::json!({}),
        };
        data.store_identity(&identity).expect("writes");

        assert_eq!(data.identity().expect("reads").expect("there").token, "qn_secret");
        let mode = std::fs::metadata(data.join("identity.json")).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        assert!(matches!(DataDirectory::open(directory.path()), Err(AgentError::DirectoryInUse { .. })));

        data.retire_identity().expect("moves");
        assert!(data.identity().expect("reads").is_none());
    }
}

//! [`AgentError`]: errors that stop an agent. Transient errors are not here, because the agent retries.

use std::net::SocketAddr;
use std::path::PathBuf;

use thiserror::Error;

/// The name of the file, in the directory of a pod, that stores the pod's state for the next start of the agent.
pub(crate) const POD_RECORD: &str = "pod.json";

#[derive(Debug, Error)]
pub enum AgentError {
    #[error("invalid {option}: {reason}")]
    Option {
        /// The flag on the command line.
        option: &'static str,
        reason: String,
    },
    #[error("cannot use {}", path.display())]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("invalid content of {}: {reason}", path.display())]
    Content { path: PathBuf, reason: String },
    #[error("data directory {} is in use by another agent", path.display())]
    DirectoryInUse { path: PathBuf },
    #[error("data directory {} belongs to node \"{name}\" of cluster \"{cluster}\"", path.display())]
    OtherCluster { path: PathBuf, cluster: String, name: String },
    #[error("--name is \"{given}\", but this host has joined as node \"{name}\", and a node cannot be renamed")]
    OtherName { given: String, name: String },
    #[error("data directory {} belongs to an agent with {flags}, whose containers may still run", path.display())]
    OtherRuntime { path: PathBuf, flags: String },
    #[error("{} is not the data directory of an agent", path.display())]
    NoDataDirectory { path: PathBuf },
    /// The agent cannot open a listening socket, such as that of its kubelet endpoint or its metrics.
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    /// The host lacks a program or feature that containers need, or refuses an operation.
    #[error("{problem}")]
    Host { problem: String, cure: String },
    #[error("cannot set up TLS: {0}")]
    Tls(String),
    #[error("the operating system returns no random bytes")]
    NoRandomness,
    #[error("this host is not a node yet, and joining needs a join token")]
    JoinTokenMissing,
    #[error("the control plane refused the join token for cluster \"{cluster}\"")]
    JoinTokenRefused { cluster: String },
    #[error("node name \"{name}\" is already in use in this cluster{}", if *.answer_was_lost { ", possibly by an earlier attempt of this agent whose response was lost" } else { "" })]
    NameTaken {
        name: String,
        /// Whether an earlier attempt of this agent to register, whose response was lost, may have taken the name.
        answer_was_lost: bool,
    },
    #[error("the control plane refused the registration ({status}): {message}")]
    RegistrationRefused { status: u16, message: String },
    #[error("node \"{name}\" was removed from its cluster")]
    NodeRemoved { name: String },
}

impl AgentError {
    /// Returns what an operator can do about the error.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        match self {
            Self::Host { cure, .. } => Some(cure),
            Self::Listen { source, .. } if source.kind() == std::io::ErrorKind::AddrNotAvailable => Some(
                "give --node-ip an address that ip address shows on this host; an address behind NAT belongs in --node-external-ip",
            ),
            Self::JoinTokenMissing => {
                Some("create one with quiltd cluster join-token, and pass its file with --join-token-file")
            }
            Self::JoinTokenRefused { .. } => Some(
                "create a new one with quiltd cluster join-token: this one is unknown, expired, revoked, used up or for another cluster",
            ),
            Self::NameTaken { .. } => Some("remove the old node with kubectl delete node, or choose another --name"),
            Self::OtherName { .. } => Some("leave out --name; or, to join as a new node, first run quiltd agent reset"),
            Self::OtherCluster { .. } => Some("use another --data-dir for another cluster"),
            Self::NodeRemoved { .. } => Some(
                "to join as a new node, start the agent with a new --join-token-file; if its cluster was deleted by mistake, \
                 run quiltd cluster undelete and start the agent again",
            ),
            Self::DirectoryInUse { .. } => Some("stop the other agent, or use another --data-dir"),
            Self::OtherRuntime { .. } => {
                Some("start the agent with those flags, or remove all that it has made with quiltd agent reset")
            }
            Self::NoDataDirectory { .. } => Some("pass the --data-dir with which the agent ran"),
            Self::File { path, .. } if path.ends_with(POD_RECORD) => Some(
                "this is the record of a Pod that may still run: repair its permissions or its disk; or, to give up that Pod \
                 and its emptyDir volumes, delete only this file, and with --runtime process end the Pod's processes",
            ),
            _ => None,
        }
    }

    /// Returns a function for `map_err` that adds the path to an I/O error.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }
}

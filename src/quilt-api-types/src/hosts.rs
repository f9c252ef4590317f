//! Hosts. A *host* is a machine that `quiltd setup host` has given a replica, a node in the built-in cluster, and an
//! admin key. These are its *parts*.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A host, with those of its parts that still exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Host {
    /// The name with which its node registers.
    pub name: String,
    /// The address at which other replicas reach its replica, `HOST:PORT`.
    pub address: String,
    pub replica: Option<u64>,
    pub node: Option<HostNode>,
    /// The IDs of its admin keys.
    pub keys: Vec<String>,
}

/// The Node object of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HostNode {
    pub name: String,
    pub uid: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Hosts {
    pub hosts: Vec<Host>,
}

/// The parts that a host has found on its own disk.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HostParts {
    /// The name with which its node registers.
    pub name: String,
    /// The address at which other replicas reach its replica, `HOST:PORT`.
    pub address: String,
    pub replica: Option<u64>,
    pub node_id: Option<String>,
    /// The IDs of its admin keys.
    #[serde(default)]
    pub keys: Vec<String>,
}

/// A host that asks to join.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewHost {
    pub parts: HostParts,
    /// Without a key, the host is only checked, and the token is not used up.
    pub key: Option<HostKey>,
}

/// The admin key of a host. The host generates and stores the secret first, so a lost response loses no key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HostKey {
    pub name: String,
    /// The SHA-256 of the secret in lower-case hexadecimal. The secret begins with `qa_`.
    pub sha256: String,
}

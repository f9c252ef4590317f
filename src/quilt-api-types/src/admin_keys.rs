//! Admin keys, with which operators authenticate; login tokens, which are exchanged for admin keys; and the root key,
//! which encrypts Secrets, private keys and backups. Times are in Unix seconds.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

words! {
    /// What an admin key may do.
    AdminRole {
        /// Everything.
        Admin = "admin",
        /// Read only, and no sensitive data such as Secrets, the contents of backups and the root key.
        View = "view",
    }
}

/// An admin key, without its secret.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AdminKey {
    pub id: String,
    pub name: String,
    pub role: AdminRole,
    pub created_at: u64,
    pub expires_at: Option<u64>,
}

/// The valid keys and unused login tokens, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AdminKeys {
    pub keys: Vec<AdminKey>,
    /// The unused login tokens. Their `name` is empty.
    pub login_tokens: Vec<AdminKey>,
    /// The ID of the key that has sent the request.
    pub own_id: String,
}

/// An admin key to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAdminKey {
    /// A name for people and for the audit log. It need not be unique.
    pub name: String,
    pub role: Option<AdminRole>,
    /// Seconds until the key expires. By default it does not expire.
    pub ttl_secs: Option<u64>,
}

/// An admin key with its secret.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreatedAdminKey {
    pub id: String,
    pub name: String,
    /// The key itself. It is shown only here.
    pub key: String,
    pub role: AdminRole,
    pub expires_at: Option<u64>,
}

/// A login token to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewLoginToken {
    /// How long the token can be used: an hour by default, at most a day.
    pub ttl_secs: Option<u64>,
    /// The role of the key that the login creates.
    pub role: Option<AdminRole>,
    /// How long the key is valid after the login. By default it does not expire.
    pub key_ttl_secs: Option<u64>,
}

/// A token that can be exchanged once for an admin key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LoginToken {
    pub id: String,
    pub token: String,
    pub expires_at: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The name of the new key.
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RootKeyStatus {
    /// The fingerprint of the root key in use.
    pub fingerprint: String,
    pub rotation: Option<Rotation>,
}

/// A replacement of the root key that is under way.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Rotation {
    /// The fingerprint of the old key.
    pub replaces: String,
    pub requested_at: u64,
    /// A sentence that says what the rotation is doing or waiting for.
    pub progress: String,
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct ExportedRootKey {
    /// The text of the file `root.key` in a replica's data directory.
    pub root_key: String,
}

/// Confirms that an exported root key is on the operator's disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SavedRootKey {
    pub fingerprint: String,
}

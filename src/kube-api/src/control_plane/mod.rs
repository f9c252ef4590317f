//! [`Roster`]: reads and writes the records of the control plane itself. This file has the *roster* proper: the list of
//! all replicas that ever joined, with their ids. The submodules have the tokens and CAs by which more replicas can
//! join, the admin keys, the root key (which encrypts sensitive data) and the settings.
//!
//! Only Raft knows who votes. The roster makes sure that no id is used twice: Raft forgets removed members, and a
//! replica that returned under its old id without its data could vote twice in one term. The roster is also the queue
//! of the replicas that still have to become voters.

mod admin_keys;
mod agents;
mod authorities;
mod hosts;
mod names;
mod reseal;
mod root_key;
mod settings;
mod tokens;

use std::time::Duration;

use quilt_proto::{Compare, Key, KeyPrefix, Op, ReplicaId, Revision, Txn};
use quilt_raft::{Limit, ProposeError, ReadError, Replica, View};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::access::authn::bound::GENERATIONS_MAX;
use crate::http::problem::Refusal;
use crate::http::query::DryRun;
use crate::store::commit::{WritePlan, plan_and_commit, plan_and_commit_with};
use crate::store::put_record;
use crate::store::{TENANT_RANGE_GROUP, tenant_range};

pub use agents::{AgentsWithout, agents_without};
pub use authorities::{Authorities, KeyMatch, PemPair};
pub use hosts::{HOST_LABEL, HostConflict};
pub use names::SharedNames;
pub use root_key::{Export, RootKeyRecord};
pub use tokens::NewToken;

const RESOURCE: &str = "replicas";
/// A limit that the roster never reaches: a control plane has a handful of replicas, and the entries of removed ones
/// add up slowly.
const ALL: Limit = Limit { records: 10_000, bytes: 16 << 20 };

/// The state of a replica in the roster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// The replica has joined with a token. The leader adds it as a learner, and makes it a voter once it has caught
    /// up.
    Joining,
    /// The replica is a member. Raft's own configuration says whether it votes.
    Member,
    Removed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: u64,
    /// The `HOST:PORT` at which its peers reach the replica.
    pub address: String,
    pub standing: Standing,
    /// When `standing` last changed, in seconds since the Unix epoch.
    pub since: u64,
    /// Set if the replica joined with a token. It can then repeat its request to join with the same token and public
    /// key, and gets the same id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined_by: Option<JoinedBy>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinedBy {
    /// SHA-256 of the token in hexadecimal.
    pub token: String,
    /// SHA-256 of the replica's public key in hexadecimal.
    pub key: String,
}

#[derive(Debug, thiserror::Error)]
pub enum RosterError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Propose(ProposeError),
    /// Other writers kept changing the same entries.
    #[error("the roster was not changed before the deadline")]
    Deadline,
    #[error("number {id} belonged to a replica that was removed and is never used again; the next free one is {next}")]
    NumberUsed { id: u64, next: u64 },
    #[error("the replica token is unknown, used up, expired or revoked")]
    Token,
    #[error("replica {id} already has the address {address}")]
    AddressTaken { id: u64, address: String },
    #[error("there is no replica token {0}")]
    NoToken(String),
    #[error("there is no cluster {0}")]
    NoCluster(String),
    #[error("a valid admin key is required")]
    AdminKey,
    #[error("the login token is unknown, used, expired or revoked")]
    LoginToken,
    #[error("there is no admin key {0}")]
    NoAdminKey(String),
    #[error("the last key with the role admin that does not expire cannot be revoked")]
    LastAdminKey,
    #[error("this key is the last of {GENERATIONS_MAX} short-lived keys that created each other")]
    Generations,
    #[error(transparent)]
    Host(#[from] HostConflict),
    /// A stored record cannot be used.
    #[error("{0}")]
    Stored(String),
}

impl From<ProposeError> for RosterError {
    fn from(error: ProposeError) -> Self {
        Self::Propose(error)
    }
}

impl Refusal for RosterError {}

#[derive(Clone, Debug)]
pub struct Roster {
    replica: Replica,
    deadline: Duration,
}

impl Roster {
    /// Returns the roster of `replica`. `deadline` applies to each call.
    #[must_use]
    pub const fn new(replica: Replica, deadline: Duration) -> Self {
        Self { replica, deadline }
    }

    /// Returns all entries, in no particular order.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn entries(view: &View) -> Result<Vec<Entry>, RosterError> {
        Ok(stored(view)?.into_iter().map(|(_, _, entry)| entry).collect())
    }

    /// Returns the key prefix of the entries, for watching them.
    #[must_use]
    pub fn prefix() -> Option<KeyPrefix> {
        KeyPrefix::resource("", TENANT_RANGE_GROUP, RESOURCE).ok()
    }

    /// Returns the id of the replica whose entry has this key.
    #[must_use]
    pub fn id_of(key: &Key) -> Option<u64> {
        let parts = key.parts();
        let is_entry = (key.cluster(), parts.group, parts.resource) == ("", TENANT_RANGE_GROUP, RESOURCE);
        if !is_entry {
            return None;
        }
        parts.name.parse().ok()
    }

    /// Adds a replica that joins without a token, because an operator has added it by its id and address.
    ///
    /// # Errors
    /// See [`RosterError`]; [`RosterError::NumberUsed`] when a removed replica had this id.
    pub async fn add_member(&self, id: ReplicaId, address: &str) -> Result<(), RosterError> {
        let since = self.now_secs();
        self.write_membership(|view| {
            let all = stored(view)?;
            match all.iter().find(|(_, _, entry)| entry.id == id.0) {
                Some((_, _, entry)) if entry.standing == Standing::Removed => {
                    Err(RosterError::NumberUsed { id: id.0, next: next_id(&all, []) })
                }
                Some(_) => Ok(WritePlan::Unchanged(())),
                None => {
                    let key = key(id.0)?;
                    let entry = Entry {
                        id: id.0,
                        address: address.to_owned(),
                        standing: Standing::Member,
                        since,
                        joined_by: None,
                    };
                    Ok(WritePlan::commit(vec![Compare::absent(&key)], vec![put(&key, &entry)], ()))
                }
            }
        })
        .await
    }

    /// Changes the state of a replica in the roster. A removed replica stays removed.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn set_standing(&self, id: ReplicaId, standing: Standing) -> Result<(), RosterError> {
        let since = self.now_secs();
        self.write_membership(|view| {
            let all = stored(view)?;
            let (key, compare, entry) = match all.into_iter().find(|(_, _, entry)| entry.id == id.0) {
                Some((_, _, entry)) if [standing, Standing::Removed].contains(&entry.standing) => {
                    return Ok(WritePlan::Unchanged(()));
                }
                Some((key, revision, entry)) => {
                    let compare = Compare::at(&key, revision);
                    (key, compare, Entry { standing, since, ..entry })
                }
                None => {
                    let key = key(id.0)?;
                    let compare = Compare::absent(&key);
                    (key, compare, Entry { id: id.0, address: String::new(), standing, since, joined_by: None })
                }
            };
            Ok(WritePlan::commit(vec![compare], vec![put(&key, &entry)], ()))
        })
        .await
    }

    fn now_secs(&self) -> u64 {
        self.replica.wall_ms() / 1000
    }

    async fn write<T>(&self, plan: impl FnMut(&View) -> Result<WritePlan<T>, RosterError>) -> Result<T, RosterError> {
        let until = Instant::now() + self.deadline;
        let outcome = plan_and_commit(&self.replica, until, DryRun::Off, plan, || RosterError::Deadline).await?;
        Ok(outcome.answer)
    }

    /// Writes the records for a change of members. The write may use the disk space that is reserved for emergencies,
    /// since changing members is a way to recover from a full disk.
    async fn write_membership<T>(
        &self,
        plan: impl FnMut(&View) -> Result<WritePlan<T>, RosterError>,
    ) -> Result<T, RosterError> {
        let until = Instant::now() + self.deadline;
        let late = || RosterError::Deadline;
        let complete = |txn| Txn { uses_reserve: true, ..txn };
        Ok(plan_and_commit_with(complete, &self.replica, until, DryRun::Off, plan, late).await?.answer)
    }
}

fn key(id: u64) -> Result<Key, RosterError> {
    tenant_range(RESOURCE, "", &id.to_string())
        .ok_or_else(|| RosterError::Stored("a replica id cannot be in a key".into()))
}

fn put(key: &Key, entry: &Entry) -> Op {
    put_record(key, &serde_json::json!(entry))
}

fn stored(view: &View) -> Result<Vec<(Key, Revision, Entry)>, RosterError> {
    let prefix = Roster::prefix().ok_or_else(|| RosterError::Stored("the roster has no key prefix".into()))?;
    let page = view.scan(&prefix, None, ALL)?;

    let mut entries = Vec::new();
    for (key, record) in page.records {
        let entry = serde_json::from_slice(&record.value)
            .map_err(|error| RosterError::Stored(format!("an entry of the roster is corrupt: {error}")))?;
        entries.push((key, Revision::new(record.mod_revision), entry));
    }

    Ok(entries)
}

/// Returns one more than the highest id that was ever used. `members` are the ids that Raft knows.
fn next_id(all: &[(Key, Revision, Entry)], members: impl IntoIterator<Item = u64>) -> u64 {
    let used = all.iter().map(|(_, _, entry)| entry.id).chain(members);
    used.max().unwrap_or(0) + 1
}

#[cfg(test)]
mod tests;

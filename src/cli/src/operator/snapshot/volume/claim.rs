//! [`Claim`]: the namespace and name of a PersistentVolumeClaim (*claim*), which need not exist. Also has small
//! functions that the commands of `quiltd backup volume` share.

use std::fmt;
use std::time::Duration;

use quilt_api_types::volume_backups::VolumeBackup;
use quilt_host::output;
use quilt_values::field;
use quilt_values::volumes::FILLED_FOR;
use serde_json::Value;

use super::requests::{VOLUMES, name_of, namespace_of};
use crate::client::Connection;
use crate::scope::TenantCluster;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
    let is_name = text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.bytes().all(is_allowed);
    if is_name { Ok(text.to_owned()) } else { Err("expected a name of lower-case letters, digits, '-' and '.'") }
}

/// Prints the progress of a long wait, and leaves out a note that repeats the one before.
#[derive(Default)]
pub(super) struct ProgressNotes(String);

impl ProgressNotes {
    pub(super) fn show(&mut self, text: &str) {
        if self.0 != text {
            output::note(&output::printable(text));
            text.clone_into(&mut self.0);
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl fmt::Display for Claim {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "claim '{}/{}'", self.namespace, self.name)
    }
}

impl Claim {
    pub(super) fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(super) fn from_object(object: &Value) -> Self {
        Self::new(namespace_of(object), name_of(object))
    }

    /// Returns the claim that a volume has, has had, or is being filled for.
    pub(super) fn of_volume(volume: &Value) -> Self {
        let intended = field::text(volume, &["metadata", "annotations", FILLED_FOR]);
        if let Some((namespace, name)) = intended.and_then(|text| text.split_once('/')) {
            return Self::new(namespace, name);
        }

        let read = |name| field::text_or_empty(volume, &["spec", "claimRef", name]);
        Self::new(read("namespace"), read("name"))
    }

    /// Returns the API path of a resource, such as `pods`, in the claim's namespace.
    pub(super) fn collection(&self, resource: &str) -> String {
        format!("api/v1/namespaces/{}/{resource}", self.namespace)
    }

    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.collection("persistentvolumeclaims"), self.name)
    }

    pub(super) fn has_backup(&self, backup: &VolumeBackup) -> bool {
        backup.namespace == self.namespace && backup.claim == self.name
    }

    pub(super) async fn list_backups(
        &self,
        connection: &Connection,
        cluster: &TenantCluster,
    ) -> anyhow::Result<Vec<VolumeBackup>> {
        let query = [("namespace", Some(&*self.namespace)), ("claim", Some(&*self.name))];
        Ok(super::list_backups(connection, &cluster.id, &query).await?.backups)
    }
}

/// Returns the volume that is bound to `claim`.
pub(super) async fn read_volume(cluster: &TenantCluster, claim: &Value) -> anyhow::Result<Option<Value>> {
    let Some(name) = claim["spec"]["volumeName"].as_str().filter(|name| !name.is_empty()) else { return Ok(None) };
    let volume = cluster.read_object(&format!("{VOLUMES}/{name}")).await?;
    Ok(volume.filter(|volume| volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]))
}

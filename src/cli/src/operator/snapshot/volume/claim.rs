//! [`Claim`]: the requests about a claim, its volume and its Pods.

use std::fmt;
use std::time::Duration;

use quilt_api_types::volume_backups::VolumeBackup;
use quilt_host::output;
use quilt_values::volumes::{RESTORE_SUFFIX, ephemeral_claim_name};
use quilt_values::{condition, field};
use reqwest::Method;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::client::Connection;
use crate::scope::{TenantCluster, is_missing};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
    let is_name = text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.bytes().all(is_allowed);
    if is_name { Ok(text.to_owned()) } else { Err("expected a name of lower-case letters, digits, '-' and '.'") }
}

/// Shows each state of a long wait once.
#[derive(Default)]
pub(super) struct Notes(String);

impl Notes {
    pub(super) fn show(&mut self, text: &str) {
        if self.0 != text {
            output::note(&output::printable(text));
            text.clone_into(&mut self.0);
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) cluster: &'a TenantCluster,
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
}

impl fmt::Display for Claim<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "claim '{}/{}'", self.namespace, self.name)
    }
}

impl Claim<'_> {
    /// The path of a resource in its namespace.
    pub(super) fn collection(&self, resource: &str) -> String {
        format!("api/v1/namespaces/{}/{resource}", self.namespace)
    }

    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.collection("persistentvolumeclaims"), self.name)
    }

    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Option<Value>> {
        match self.cluster.session.get(&self.cluster.kubernetes(path)).await {
            Err(error) if is_missing(&error) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(super) async fn send(&self, method: &Method, path: &str, body: &Value) -> anyhow::Result<()> {
        self.cluster.session.request(method, &self.cluster.kubernetes(path), body).await.map(|IgnoredAny| ())
    }

    pub(super) async fn patch(&self, path: &str, change: &Value) -> anyhow::Result<()> {
        self.send(&Method::PATCH, path, change).await
    }

    /// Deletes an object, and no later one with its name.
    pub(super) async fn delete(&self, path: &str, object: &Value, grace_secs: Option<u64>) -> anyhow::Result<()> {
        let uid = &object["metadata"]["uid"];
        let options = json!({"preconditions": {"uid": uid}, "gracePeriodSeconds": grace_secs});
        match self.send(&Method::DELETE, path, &options).await {
            Err(error) if self.get(path).await?.is_some_and(|now| now["metadata"]["uid"] == *uid) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) async fn read(&self) -> anyhow::Result<Option<Value>> {
        self.get(&self.path()).await
    }

    /// The volume that is bound to `claim`.
    pub(super) async fn read_volume(&self, claim: &Value) -> anyhow::Result<Option<Value>> {
        let Some(name) = claim["spec"]["volumeName"].as_str().filter(|name| !name.is_empty()) else { return Ok(None) };
        let volume = self.get(&format!("api/v1/persistentvolumes/{name}")).await?;
        Ok(volume.filter(|volume| volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]))
    }

    pub(super) async fn is_ready(&self, node: &str) -> anyhow::Result<bool> {
        Ok(self.get(&format!("api/v1/nodes/{node}")).await?.is_some_and(|node| condition::is_true(&node, "Ready")))
    }

    /// The Pods that name it, and have not ended.
    pub(super) async fn list_users(&self) -> anyhow::Result<Vec<Value>> {
        let pods = self.get(&self.collection("pods")).await?.unwrap_or_default();
        let is_user = |pod: &&Value| {
            let names = |volume: &Value| {
                let [pod, own] = [&pod["metadata"]["name"], &volume["name"]].map(|it| it.as_str().unwrap_or_default());
                volume["persistentVolumeClaim"]["claimName"] == self.name
                    || volume["ephemeral"].is_object() && ephemeral_claim_name(pod, own) == self.name
            };
            !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
                && field::items(pod, &["spec", "volumes"]).iter().any(names)
        };
        Ok(field::items(&pods, &["items"]).iter().filter(is_user).cloned().collect())
    }

    pub(super) async fn list_backups(&self, connection: &Connection) -> anyhow::Result<Vec<VolumeBackup>> {
        let query = [("namespace", Some(self.namespace)), ("claim", Some(self.name))];
        super::list_backups(connection, &self.cluster.id, &query).await
    }

    /// As [`Claim::list_backups`], with grants for its own cluster. Only an owner gets them.
    pub(super) async fn list_granted_backups(&self, connection: &Connection) -> anyhow::Result<Vec<VolumeBackup>> {
        let query =
            [("namespace", Some(self.namespace)), ("claim", Some(self.name)), ("into", Some(&*self.cluster.id))];
        super::list_backups(connection, &self.cluster.id, &query).await
    }

    /// Has the next volume of a claim with this name begin with a backup, which may be of another `cluster`.
    /// `manifest` is the claim that is going to be created.
    pub(super) async fn order_backup(
        &self,
        backup: &VolumeBackup,
        cluster: Option<&str>,
        manifest: Option<&Value>,
    ) -> anyhow::Result<()> {
        let (all, name) = (self.collection("configmaps"), format!("{}{RESTORE_SUFFIX}", self.name));
        let mut data = json!({"claim": backup.claim, "backup": backup.id});
        if let Some(manifest) = manifest {
            data["manifest"] = manifest.to_string().into();
        }
        if let Some(cluster) = cluster {
            data["cluster"] = json!(cluster);
        }
        if let Some(grant) = &backup.grant {
            data["grant"] = json!(grant);
        }
        let order = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        match self.send(&Method::PUT, &format!("{all}/{name}"), &order).await {
            Err(error) if is_missing(&error) => self.send(&Method::POST, &all, &order).await,
            replaced => replaced,
        }
    }
}

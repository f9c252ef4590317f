//! The requests with which the commands of `quiltd backup volume` read, write and delete Kubernetes objects.

use quilt_values::{condition, field};
use reqwest::Method;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::scope::{TenantCluster, is_missing, items};

pub(super) const NODES: &str = "api/v1/nodes";
pub(super) const VOLUMES: &str = "api/v1/persistentvolumes";

pub(super) fn name_of(object: &Value) -> &str {
    field::text_or_empty(object, &["metadata", "name"])
}

pub(super) fn namespace_of(object: &Value) -> &str {
    field::text_or_empty(object, &["metadata", "namespace"])
}

pub(super) fn is_terminating(object: &Value) -> bool {
    field::get(object, &["metadata", "deletionTimestamp"]).is_some()
}

impl TenantCluster {
    pub(super) async fn read_object(&self, path: &str) -> anyhow::Result<Option<Value>> {
        match self.session.get(&self.kubernetes(path)).await {
            Err(error) if is_missing(&error) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(super) async fn list_objects(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        items(self.session.get(&self.kubernetes(path)).await?, "items")
    }

    pub(super) async fn write_object(&self, method: &Method, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.session.request(method, &self.kubernetes(path), body).await
    }

    pub(super) async fn patch_object(&self, path: &str, change: &Value) -> anyhow::Result<()> {
        self.write_object(&Method::PATCH, path, change).await.map(drop)
    }

    /// Deletes an object. It is no error if the object does not exist.
    pub(super) async fn delete_object(&self, path: &str, preconditions: &Value) -> anyhow::Result<()> {
        let options = json!({"preconditions": preconditions, "propagationPolicy": "Background"});
        match self.session.request(&Method::DELETE, &self.kubernetes(path), &options).await {
            Err(error) if !is_missing(&error) => Err(error),
            Ok(IgnoredAny) | Err(_) => Ok(()),
        }
    }

    pub(super) async fn is_node_ready(&self, node: &str) -> anyhow::Result<bool> {
        let node = self.read_object(&format!("{NODES}/{node}")).await?;
        Ok(node.is_some_and(|node| condition::is_true(&node, "Ready")))
    }
}

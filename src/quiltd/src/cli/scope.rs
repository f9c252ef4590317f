//! [`Scope`]: the flags of commands that work in one of a tenant's clusters, and [`TenantCluster`], the requests they
//! send.

use reqwest::Method;
use serde_json::Value;

use crate::cli::client::Connection;
use crate::cli::find;
use crate::cli::session::{Limit, Request, Session};

const CLUSTERS: &str = "/api/clusters";

/// Kubernetes objects without spec and status, and lists of them.
pub(crate) const METADATA: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection options")]
pub(crate) struct Scope {
    /// Name or ID of the cluster; by default the only one that the key opens.
    #[arg(long, global = true, env = "QUILTD_CLUSTER", value_name = "CLUSTER")]
    cluster: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

impl Scope {
    pub(crate) async fn open(&self) -> anyhow::Result<TenantCluster> {
        let session = Session::open(&self.connection, Limit::Total)?;
        let clusters = session.get(CLUSTERS).await?;
        let id = match &self.cluster {
            Some(word) => find::cluster(&clusters, word)?,
            None => find::only_cluster(&clusters)?,
        };
        Ok(TenantCluster { id, session, connection: self.connection.clone() })
    }
}

pub(crate) struct TenantCluster {
    pub(crate) id: String,
    pub(crate) session: Session,
    connection: Connection,
}

impl TenantCluster {
    /// The Quilt route `rest` of this cluster.
    pub(crate) fn route(&self, rest: &str) -> String {
        format!("{CLUSTERS}/{}/{rest}", self.id)
    }

    /// The path `rest` in this cluster's Kubernetes API.
    pub(crate) fn kubernetes(&self, rest: &str) -> String {
        format!("/clusters/{}/{rest}", self.id)
    }

    pub(crate) async fn get(&self, route: &str) -> anyhow::Result<Value> {
        self.session.get(&self.route(route)).await
    }

    /// The objects at a route whose last part is the name of its list.
    pub(crate) async fn list(&self, plural: &str) -> anyhow::Result<Vec<Value>> {
        Ok(items(self.get(plural).await?, plural))
    }

    pub(crate) async fn send(&self, method: &Method, route: &str, body: Option<&Value>) -> anyhow::Result<Value> {
        self.session.request(method, &self.route(route), body).await
    }

    /// The `metadata` of the objects at a path of the Kubernetes API.
    pub(crate) async fn metadata(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let path = self.kubernetes(path);
        let request = Request { accept: METADATA, ..Request::get(&path) };
        let list = self.session.read(&request).await?;
        Ok(items(list, "items").into_iter().map(|item| item["metadata"].clone()).collect())
    }

    /// A session for watches.
    pub(crate) fn watching(&self) -> anyhow::Result<Session> {
        Session::open(&self.connection, Limit::Begin)
    }
}

/// Takes a list out of a response.
pub(crate) fn items(mut response: Value, field: &str) -> Vec<Value> {
    match response.get_mut(field).map(Value::take) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

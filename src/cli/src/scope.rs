//! [`Scope`]: the flags of commands that work in one of a tenant's clusters, and [`TenantCluster`], the requests they
//! send.
//!
//! A *key* is an API key. A tenant's key gives access to that tenant's clusters, and an *admin key* is an operator's
//! key for the whole control plane.

use std::time::Duration;

use quilt_api_types::Verbatim;
use quilt_api_types::clusters::{Cluster, Clusters};
use quilt_host::exit::{Failure, hinted};
use reqwest::Method;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::client::Connection;
use crate::client::session::{Limit, Request, Session};
use crate::find::{self, Listed};

pub(crate) const CLUSTERS: &str = "/api/clusters";
/// The clusters of all tenants that a key may use, with only their IDs, names and tenants.
const ACCESSIBLE_CLUSTERS: &str = "/api/console/clusters";

/// The media type that asks Kubernetes for only the metadata of objects and lists.
pub(crate) const METADATA: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection options")]
pub(crate) struct Scope {
    /// Name or ID of the cluster; by default the only cluster that your API key grants access to.
    #[arg(long, global = true, env = "QUILTD_CLUSTER", value_name = "CLUSTER")]
    pub(crate) cluster: Option<String>,
    #[command(flatten)]
    pub(crate) connection: Connection,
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

    /// Opens the cluster for a command that only uses the Kubernetes API. That API accepts an admin key in the clusters
    /// of all tenants.
    pub(crate) async fn open_any(&self) -> anyhow::Result<TenantCluster> {
        Ok(self.find_any().await?.1)
    }

    /// Works like [`Scope::open_any`], and also returns the cluster's name and tenant. If there is a tenant's key, its
    /// clusters are searched first.
    pub(crate) async fn find_any(&self) -> anyhow::Result<(Cluster, TenantCluster)> {
        let Connection { token_file, tenant_key_file, .. } = &self.connection;
        if tenant_key_file.is_some() && (token_file.is_none() || self.connection.has_admin_key()?) {
            match self.find_with(self.connection.with_only_key(tenant_key_file.clone())).await {
                Err(error) if is_missing(&error) && token_file.is_some() && self.cluster.is_some() => {}
                found => return found,
            }
        }
        self.find_with(self.connection.with_only_key(token_file.clone())).await
    }

    async fn find_with(&self, connection: Connection) -> anyhow::Result<(Cluster, TenantCluster)> {
        let session = Session::open(&connection, Limit::Total)?;
        let Clusters { clusters } = session.get(ACCESSIBLE_CLUSTERS).await?;
        let found = self.choose(&clusters, "this key has access to")?;
        let id = found.id.clone();
        Ok((found, TenantCluster { id, session, connection }))
    }

    /// Chooses the cluster that `--cluster` names among `all`. If no cluster or several match, the error message begins
    /// with `owner`, which says where `all` comes from. For example, `the backup has` gives "the backup has no
    /// cluster".
    pub(crate) fn choose(&self, all: &[Cluster], owner: &str) -> anyhow::Result<Cluster> {
        let word = self.cluster.as_ref();
        if let Some(found) = all.iter().find(|cluster| Some(&cluster.id) == word) {
            return Ok(found.clone());
        }

        let matching: Vec<&Cluster> = all.iter().filter(|it| word.is_none_or(|word| it.name == *word)).collect();
        let named = word.map(|word| format!(" '{word}'")).unwrap_or_default();
        let (failure, choices) = match matching.len() {
            1 => return Ok(matching[0].clone()),
            0 => (Failure::NotFound(format!("{owner} no cluster{named}")), all.iter().collect()),
            count => (Failure::Usage(format!("{owner} {count} clusters{named}")), matching),
        };

        let choices = choices.iter().map(|it| format!("\n  {} (ID {}, tenant {})", it.name, it.id, it.tenant_id));
        Err(hinted(failure, format!("choose one by its name or ID:{}", choices.collect::<String>())))
    }
}

pub(crate) fn is_missing(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Failure::NotFound(_)))
}

pub(crate) struct TenantCluster {
    pub(crate) id: String,
    pub(crate) session: Session,
    connection: Connection,
}

impl TenantCluster {
    pub(crate) fn open(id: &str, connection: Connection) -> anyhow::Result<Self> {
        Ok(Self { id: id.to_owned(), session: Session::open(&connection, Limit::Total)?, connection })
    }

    /// Opens the cluster again with a timeout that is longer by `duration`, for requests that take that long on the
    /// server.
    pub(crate) fn with_extra_time(&self, duration: Duration) -> anyhow::Result<Self> {
        Self::open(&self.id, self.connection.with_extra_time(duration))
    }

    /// The path `rest` of this cluster in quiltd's own REST API, the Quilt API.
    pub(crate) fn route(&self, rest: &str) -> String {
        format!("{CLUSTERS}/{}/{rest}", self.id)
    }

    /// The path `rest` in this cluster's Kubernetes API.
    pub(crate) fn kubernetes(&self, rest: &str) -> String {
        format!("/clusters/{}/{rest}", self.id)
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, route: &str) -> anyhow::Result<T> {
        self.session.get(&self.route(route)).await
    }

    pub(crate) async fn list<T: Listed>(&self) -> anyhow::Result<Vec<Verbatim<T>>> {
        items(self.get(T::PLURAL).await?, T::PLURAL)
    }

    /// Lists the nodes or workloads that have one of `words` as their ID or name, and perhaps others: the route filters by
    /// only one word, and a replica of quiltd 0.5.0 by none.
    pub(crate) async fn list_candidates<T: Listed>(
        &self,
        words: &[impl AsRef<str>],
    ) -> anyhow::Result<Vec<Verbatim<T>>> {
        let [word] = words else { return self.list().await };
        let query = serde_urlencoded::to_string([("match", word.as_ref())])?;
        items(self.get(&format!("{}?{query}", T::PLURAL)).await?, T::PLURAL)
    }

    /// Sends a request without a body, whose response only matters if it is an error.
    pub(crate) async fn execute(&self, method: &Method, route: &str) -> anyhow::Result<()> {
        self.session.request(method, &self.route(route), &()).await.map(|IgnoredAny| ())
    }

    /// The `metadata` of the objects at a path of the Kubernetes API.
    pub(crate) async fn metadata(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let path = self.kubernetes(path);
        let request = Request { accept: METADATA, ..Request::get(&path) };
        let list = self.session.read(&request).await?;
        Ok(items::<Value>(list, "items")?.into_iter().map(|item| item["metadata"].clone()).collect())
    }

    /// A session for watches.
    pub(crate) fn watching(&self) -> anyhow::Result<Session> {
        Session::open(&self.connection, Limit::Begin)
    }
}

/// Takes a list out of a response.
pub(crate) fn items<T: DeserializeOwned>(mut response: Value, field: &str) -> anyhow::Result<Vec<T>> {
    let items: Option<Vec<T>> = serde_json::from_value(response.get_mut(field).map(Value::take).unwrap_or_default())?;
    Ok(items.unwrap_or_default())
}

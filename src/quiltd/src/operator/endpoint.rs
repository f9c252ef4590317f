//! `/api/admin/endpoint`: the names that all replicas share, and the one that kubeconfigs use.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use quilt_api::roster::{Roster, SharedNames};
use quilt_raft::Feature;
use quilt_types::operators::{Endpoint, NewName};

use super::Operator;
use super::body::AdminBody;
use super::refusal::Refusal;
use crate::identity::names;
use crate::tls::files::ReplicaFiles;

/// Every TLS handshake carries all of them.
const NAMES_MAX: usize = 64;
/// A new control plane raises its feature level in its first seconds.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);
/// For a replica that does not know its own address.
const DEFAULT_PORT: u16 = 6443;

pub(super) fn routes() -> Router<Operator> {
    Router::new()
        .route("/api/admin/endpoint", get(show))
        .route("/api/admin/endpoint/names", post(add))
        .route("/api/admin/endpoint/names/{name}", delete(remove))
}

/// Needs no credentials: tenants write kubeconfigs too, and every client sees the names in the certificate.
async fn show(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<Endpoint>, Refusal> {
    // An administrator sees a change at once, on any replica.
    let is_admin = operator.api.replica.is_led() && super::is_admin(&headers, &operator.api.replica.own_view())?;
    let view = if is_admin { operator.admin(&headers).await? } else { operator.api.replica.own_view() };
    Ok(document(&operator.shared_names(&view)?))
}

async fn add(
    State(operator): State<Operator>,
    AdminBody(NewName { name, is_endpoint, port }): AdminBody<NewName>,
) -> Result<Json<Endpoint>, Refusal> {
    let name = parse(&name)?;
    if is_endpoint && name.starts_with('*') {
        let hint = format!("put it into the certificates only: quiltd operator endpoint add '{name}'");
        return Err(Refusal::invalid(format!("clients cannot connect to the wildcard {name}"), hint));
    }
    let port = port.map_or_else(|| operator.api.options.advertise.map_or(DEFAULT_PORT, |own| own.port()), u16::from);
    let add = |shared: &mut SharedNames| {
        if shared.names.len() < NAMES_MAX {
            shared.names.insert(name.clone());
        }
        if is_endpoint && shared.names.contains(&name) {
            shared.endpoint = Some((name.clone(), port));
        }
    };
    let shared = operator.change_shared_names(add).await?;
    if !shared.names.contains(&name) {
        let hint = "remove one first: quiltd operator endpoint remove NAME";
        return Err(Refusal::conflict(format!("the limit of {NAMES_MAX} shared names is reached"), hint));
    }
    Ok(document(&shared))
}

async fn remove(
    State(operator): State<Operator>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Endpoint>, Refusal> {
    operator.admin(&headers).await?;
    let name = parse(&name)?;
    let remove = |shared: &mut SharedNames| {
        shared.names.remove(&name);
        shared.endpoint.take_if(|(endpoint, _)| *endpoint == name);
    };
    Ok(document(&operator.change_shared_names(remove).await?))
}

impl Operator {
    /// The names in the state, or until they are there those that `quiltd init` gave this replica.
    pub(super) fn shared_names(&self, view: &quilt_raft::View) -> Result<SharedNames, Refusal> {
        Roster::shared_names(view)?.map_or_else(|| self.first_names(), Ok)
    }

    fn first_names(&self) -> Result<SharedNames, Refusal> {
        let names = names::shared_in(&ReplicaFiles::new(&self.data_dir));
        Ok(SharedNames { names: names.map_err(|error| Refusal::unavailable(&error))?, endpoint: None })
    }

    async fn change_shared_names(&self, change: impl Fn(&mut SharedNames)) -> Result<SharedNames, Refusal> {
        if tokio::time::timeout(ACTIVATION_TIMEOUT, self.api.replica.activation(Feature::SharedNames)).await.is_err() {
            let hint = "upgrade and start all replicas; quiltd status shows which one holds the feature level back";
            return Err(Refusal::conflict("a replica of an earlier release would not use shared names", hint));
        }
        Ok(self.roster.change_shared_names(&self.first_names()?.names, change).await?)
    }
}

fn parse(name: &str) -> Result<String, Refusal> {
    names::parse(name).map_err(|why| Refusal::invalid(format!("invalid name {name:?}"), why))
}

fn document(shared: &SharedNames) -> Json<Endpoint> {
    let endpoint = shared.endpoint.as_ref().map(|(name, _)| name.clone());
    Json(Endpoint { url: shared.url(), endpoint, names: shared.names.clone() })
}

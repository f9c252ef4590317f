//! Counts requests of the Quilt API. A tenant's key has the same limits here and in the Kubernetes API, and a node those
//! of a kubelet.

use http::Method;
use quilt_kube_api::access::identity::{Identity, IdentityKind, NODE_USER, NODES, Scope};
use quilt_kube_api::access::limits::{Class, Demand, Permit, Refused, Standing};
use quilt_kube_api::http::problem::Problem;
use serde_json::{Map, Value};

use super::agent::usage::METRICS;
use super::call::Call;
use super::path::AgentVerb;
use super::path::{Credential, Route};

/// Counts a request to a route for tenants. Fails if its credential is invalid.
pub(super) async fn admit_tenant(
    call: &Call<'_>,
    route: &Route<'_>,
    method: &Method,
    standing: &mut Standing,
) -> Result<Permit, Problem> {
    match class_of(route, method) {
        Some(class) if route.credential() == Credential::Tenant && *route != Route::Apply => {
            count_tenant(call, class, standing).await
        }
        _ => Ok(Permit::default()),
    }
}

/// Counts a request of a node whose token was checked.
pub(super) async fn admit_node(
    call: &Call<'_>,
    route: &Route<'_>,
    method: &Method,
    standing: &mut Standing,
) -> Result<(), Problem> {
    let Route::Agent { cluster, node, .. } = *route else { return Ok(()) };
    let Some(class) = class_of(route, method).filter(|_| call.api.limits.apply_to(Some(cluster))) else {
        return Ok(());
    };
    count(call, &node_identity(cluster, node), class, standing).await.map(drop)
}

/// Counts the requests for which that depends on their body: an apply, which may be a dry run, and registrations and
/// heartbeats that write much. A heartbeat that repeats the last one does not get here.
pub(super) async fn admit_body(
    call: &Call<'_>,
    route: &Route<'_>,
    body: &Map<String, Value>,
    standing: &mut Standing,
) -> Result<Option<Permit>, Problem> {
    let limits = &call.api.limits;
    let is_bounded = |cluster| limits.bound_tenants() && limits.apply_to(Some(cluster));
    let (identity, stored) = match *route {
        Route::Apply => {
            let class = if body.get("dry_run") == Some(&Value::Bool(true)) { Class::Get } else { Class::Write };
            return count_tenant(call, class, standing).await.map(Some);
        }
        // All nodes that join a cluster count as one.
        Route::Register { cluster } if is_bounded(cluster) => (node_identity(cluster, "joining"), 0),
        Route::Agent { cluster, node, verb: AgentVerb::Heartbeat } if is_bounded(cluster) => {
            // The route itself deals with an invalid token.
            let Ok(agent) = call.check(|view| call.agent(view, cluster, node)).await else { return Ok(None) };
            (node_identity(cluster, node), agent.node.value.to_string().len())
        }
        _ => return Ok(None),
    };
    let sent: usize = body.iter().filter(|(name, _)| *name != METRICS).map(|(_, value)| value.to_string().len()).sum();
    if !limits.is_free(&identity, stored + sent) {
        count(call, &identity, Class::Write, standing).await?;
    }
    Ok(None)
}

fn node_identity(cluster: &str, node: &str) -> Identity {
    Identity {
        user: format!("{NODE_USER}{node}"),
        groups: vec![NODES.into()],
        scope: Scope::Cluster(cluster.into()),
        kind: IdentityKind::User,
        ..Identity::control_plane()
    }
}

async fn count_tenant(call: &Call<'_>, class: Class, standing: &mut Standing) -> Result<Permit, Problem> {
    if !call.api.limits.apply_to(None) {
        return Ok(Permit::default());
    }
    let tenant = call.check(|view| call.tenant(view)).await?;
    count(call, &tenant.identity(), class, standing).await
}

/// These credentials name their tenant or their cluster themselves.
async fn count(call: &Call<'_>, identity: &Identity, class: Class, standing: &mut Standing) -> Result<Permit, Problem> {
    match call.api.limits.admit(identity, Demand::new("", class)).await {
        Ok(permit) => {
            standing.clone_from(permit.standing());
            Ok(permit)
        }
        Err(Refused { problem, standing: refused }) => {
            *standing = refused;
            Err(problem)
        }
    }
}

/// The class of a request of the Quilt API; `None` for operators, and for what [`admit_body`] counts only if it is large.
fn class_of(route: &Route<'_>, method: &Method) -> Option<Class> {
    if !matches!(route.credential(), Credential::Tenant | Credential::NodeToken) {
        return None;
    }
    Some(match route {
        Route::Agent { verb: AgentVerb::Heartbeat, .. } => return None,
        // Agents wait there for changes.
        Route::Agent { verb: AgentVerb::Placements | AgentVerb::Revisions | AgentVerb::Network, .. } => Class::Watch,
        // They are sent with POST, but change nothing.
        Route::Schema | Route::Validate | Route::Diff | Route::Export => Class::Get,
        _ if *method == Method::DELETE => Class::Delete,
        _ if *method != Method::GET => Class::Write,
        Route::Clusters
        | Route::DeletedClusters
        | Route::Nodes { .. }
        | Route::Workloads { .. }
        | Route::Placements { .. }
        | Route::Resources
        | Route::Agent { verb: AgentVerb::Peers, .. } => Class::List,
        _ => Class::Get,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openapi::{find, paths};

    /// Every route for tenants has a class for each of its methods.
    #[test]
    fn routes_have_classes() {
        let class = |method: Method, path: &str| class_of(&find(path).expect("a route").1, &method);
        for (method, path, expected) in [
            (Method::GET, "/api/clusters", Some(Class::List)),
            (Method::POST, "/api/clusters", Some(Class::Write)),
            (Method::GET, "/api/clusters/c", Some(Class::Get)),
            (Method::DELETE, "/api/clusters/c", Some(Class::Delete)),
            (Method::POST, "/api/k8s/validate", Some(Class::Get)),
            (Method::POST, "/api/agent/clusters/c/nodes/n/heartbeat", None),
            (Method::GET, "/api/admin/tenants", None),
            (Method::GET, "/health", None),
        ] {
            assert_eq!(class(method, path), expected, "{path}");
        }
        for path in paths().filter(|path| path.credential() == Credential::Tenant) {
            for operation in path.operations {
                let method = operation.method.parse().expect("a method");
                assert!(class(method, path.template).is_some(), "{} {}", operation.method, path.template);
            }
        }
    }
}

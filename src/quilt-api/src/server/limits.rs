//! Admits a request before its handler runs: authenticates the sender, tells the *gate* (which divides the replica's
//! CPU and memory among tenants) whose request it is, and counts the request against the sender's rate limits.
//!
//! Admission returns a *permit*, which can also give a *seat*: one of the sender's limited slots for concurrent
//! requests. A tenant's key has the same limits here as in the Kubernetes API, and a node has the limits of a kubelet.

use http::Method;
use http::request::Parts;
use quilt_kube_api::access::identity::{Identity, IdentityKind, NODE_USER, NODES, Scope};
use quilt_kube_api::access::limits::{Class, Demand, Permit, Purpose, Refused, Standing};
use quilt_kube_api::gate::{self, TenantState};
use quilt_kube_api::http::problem::Problem;
use quilt_shares::Holder;
use serde_json::{Map, Value};

use super::Quilt;
use super::sender::{check_sender, knows_node_token};
use crate::openapi::route::{AgentVerb, Credential, Route};
use crate::request::call::Call;
use crate::resources::node_report::usage::METRICS;
use crate::response::refuse;

/// Admits a request. The credential may be accepted here on stale state, so the handler checks it again in the state
/// that it reads or changes.
pub(super) async fn admit(
    quilt: &Quilt,
    call: &Call<'_>,
    route: &Route<'_>,
    parts: &Parts,
    standing: &mut Standing,
) -> Result<Permit, Problem> {
    let limits = &call.api.limits;
    let method = if parts.method == Method::HEAD { &Method::GET } else { &parts.method };
    let class = classify(route, method);

    match route.credential() {
        Credential::None => {}
        Credential::AdminKey => {
            check_sender(call, route, parts).await?;
            gate::identify(&Holder::operators(), TenantState::Active).await?;
        }
        Credential::Tenant => {
            let identity = call.check(|view| call.tenant(view)).await?.identity();
            limits.identify(&identity, "", Purpose::Other).await?;
            // An apply of a manifest is counted later, by `admit_body`, because only its body says whether it is a dry
            // run, which counts as a read.
            if let Some(class) = class
                && *route != Route::Apply
            {
                let permit = count(call, &identity, Demand::new("", class), standing).await?;
                if !waits_for_bucket(route) {
                    return Ok(permit);
                }
            }
        }
        Credential::JoinToken => {
            check_sender(call, route, parts).await?;
            limits.identify_agent(route.cluster().unwrap_or_default(), Purpose::Other).await?;
        }
        Credential::NodeToken => return admit_node(quilt, call, route, parts, class, standing).await,
    }

    Ok(Permit::default())
}

/// Whether a route waits for the object storage bucket that holds volume backups. Such a route takes no seat.
/// Otherwise, while the bucket is slow, these requests could occupy all seats of their sender, whose other requests
/// would have to wait.
const fn waits_for_bucket(route: &Route<'_>) -> bool {
    matches!(route, Route::VolumeBackups { .. } | Route::UndeleteBackups { .. } | Route::EraseBackups { .. })
}

/// Admits a request of a node. Heartbeats and long polls take no seats.
async fn admit_node(
    quilt: &Quilt,
    call: &Call<'_>,
    route: &Route<'_>,
    parts: &Parts,
    class: Option<Class>,
    standing: &mut Standing,
) -> Result<Permit, Problem> {
    let Route::Agent { cluster, node, verb } = *route else { return Err(refuse::unauthorized()) };
    let limits = &call.api.limits;
    let purpose = if verb == AgentVerb::Heartbeat { Purpose::Heartbeat } else { Purpose::Other };

    // A *usual* heartbeat has the token with which its node's last heartbeat was accepted, a few seconds ago. So skip
    // the check of the token here. It is checked later, in one batch with the heartbeats of many other nodes.
    if quilt.is_usual_heartbeat(call, route, parts) {
        return limits.identify_agent(cluster, purpose).await.map(|()| Permit::default());
    }

    // The full check of the sender reads the Node, which can be large. So if this replica knows the node's token, the
    // gate is told the tenant before that check, and charges the cost of the check to that tenant.
    let is_known = knows_node_token(call, cluster, node);
    if !is_known {
        check_sender(call, route, parts).await?;
    }
    limits.identify_agent(cluster, purpose).await?;
    if is_known && !parts.method.is_safe() {
        check_sender(call, route, parts).await?;
    }

    let Some(class) = class else { return Ok(Permit::default()) };
    // The list of a node's peers comes from an index, and is usually unchanged.
    let seated_as = if class == Class::List { Class::Get } else { class };
    let demand = Demand { seated_as, is_by_agent: true, ..Demand::new("", class) };
    let permit = count(call, &node_identity(cluster, node), demand, standing).await?;

    if class == Class::Watch {
        gate::mark_long_lived();
        return Ok(Permit::default());
    }
    Ok(permit)
}

/// Counts the requests whose rate limit class depends on their body.
///
/// An apply of a manifest counts as a read if it is a dry run. A registration or a heartbeat of a node counts only once
/// its sender has used up an allowance of bytes that it may write for free. A heartbeat that repeats the last one does
/// not get here.
pub(super) async fn admit_body(
    call: &Call<'_>,
    route: &Route<'_>,
    body: &Map<String, Value>,
    standing: &mut Standing,
) -> Result<Option<Permit>, Problem> {
    let limits = &call.api.limits;
    let is_bounded = |cluster| limits.apply_to(cluster);

    let (identity, stored) = match *route {
        Route::Apply => {
            let class = if body.get("dry_run") == Some(&Value::Bool(true)) { Class::Get } else { Class::Write };
            return count_tenant(call, class, standing).await.map(Some);
        }
        // All nodes that join a cluster count as one sender.
        Route::Register { cluster } if is_bounded(cluster) => (node_identity(cluster, "joining"), 0),
        Route::Agent { cluster, node, verb: AgentVerb::Heartbeat } if is_bounded(cluster) => {
            // Do not count a request with an invalid token, because the handler will refuse it.
            let Ok(agent) = call.check(|view| call.agent(view, cluster, node)).await else { return Ok(None) };
            (node_identity(cluster, node), agent.node.value.to_string().len())
        }
        _ => return Ok(None),
    };

    let sent: usize = body.iter().filter(|(name, _)| *name != METRICS).map(|(_, value)| value.to_string().len()).sum();
    if !limits.is_free(&identity, stored + sent) {
        count(call, &identity, Demand::new("", Class::Write), standing).await?;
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
    let tenant = call.check(|view| call.tenant(view)).await?;
    count(call, &tenant.identity(), Demand::new("", class), standing).await
}

/// Counts a request against the limits of `identity`, and copies the state of that limit to `standing`.
/// `demand` names no cluster, because these identities name their tenant or their cluster themselves.
async fn count(
    call: &Call<'_>,
    identity: &Identity,
    demand: Demand<'_>,
    standing: &mut Standing,
) -> Result<Permit, Problem> {
    match call.api.limits.admit(identity, demand).await {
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

/// Returns the rate limit class of a request. `None` for operators, for routes without a credential, and for the
/// registrations and heartbeats of nodes, which [`admit_body`] counts.
fn classify(route: &Route<'_>, method: &Method) -> Option<Class> {
    if !matches!(route.credential(), Credential::Tenant | Credential::NodeToken) {
        return None;
    }

    Some(match route {
        Route::Agent { verb: AgentVerb::Heartbeat, .. } => return None,
        // These are long polls.
        Route::Agent { verb: AgentVerb::Placements | AgentVerb::Revisions | AgentVerb::Network, .. } => Class::Watch,
        // These routes change nothing, although most of them use POST.
        Route::Schema | Route::Validate | Route::Diff | Route::Export => Class::Get,
        _ if *method == Method::DELETE => Class::Delete,
        _ if *method != Method::GET => Class::Write,
        Route::Clusters
        | Route::DeletedClusters
        | Route::JoinTokens { .. }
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
        let class = |method: Method, path: &str| classify(&find(path).expect("a route").1, &method);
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

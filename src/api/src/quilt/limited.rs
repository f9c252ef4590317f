//! Counts requests of the Quilt API. A tenant's key has the same budgets here and in the Kubernetes API, and a node those
//! of a kubelet.

use http::Method;

use super::call::Call;
use super::path::{Credential, Route};
use crate::identity::{Identity, IdentityKind, NODE_USER, NODES, Scope};
use crate::limits::{self, Admission, Refused, Standing};
use crate::problem::Problem;

/// Counts a request to a route for tenants. Fails if its credential is invalid.
pub(super) async fn admit_tenant(
    call: &Call<'_>,
    route: &Route<'_>,
    method: &Method,
    standing: &mut Option<Standing>,
) -> Result<Admission, Problem> {
    if route.credential() != Credential::Tenant || !call.api.limits.are_on() {
        return Ok(Admission::default());
    }
    let tenant = call.check(|view| call.tenant(view)).await?;
    admit(call, route, method, &tenant.identity(), standing).await
}

/// Counts a request of a node whose token was checked.
pub(super) async fn admit_node(
    call: &Call<'_>,
    route: &Route<'_>,
    method: &Method,
    standing: &mut Option<Standing>,
) -> Result<(), Problem> {
    let Route::Agent { cluster, node, .. } = *route else { return Ok(()) };
    if limits::of_route(route, method).is_none() || !call.api.limits.are_on() {
        return Ok(());
    }
    let identity = Identity {
        user: format!("{NODE_USER}{node}"),
        groups: vec![NODES.into()],
        scope: Scope::Cluster(cluster.into()),
        kind: IdentityKind::User,
        ..Identity::control_plane()
    };
    admit(call, route, method, &identity, standing).await.map(drop)
}

async fn admit(
    call: &Call<'_>,
    route: &Route<'_>,
    method: &Method,
    identity: &Identity,
    standing: &mut Option<Standing>,
) -> Result<Admission, Problem> {
    let Some(class) = limits::of_route(route, method) else { return Ok(Admission::default()) };
    match call.api.limits.admit(identity, "", class, false).await {
        Ok(admission) => {
            *standing = admission.standing();
            Ok(admission)
        }
        Err(Refused { problem, standing: budget }) => {
            *standing = budget;
            Err(problem)
        }
    }
}

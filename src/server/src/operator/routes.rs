//! Binds each operator route (a route that administers the control plane) to its handler, by the route's ID in the
//! OpenAPI document.
//!
//! The paths and methods come from the route table of `quilt-api`.

use std::any::type_name;

use axum::Router;
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::on;

use super::{
    Operator, add_ons, backup, certificates, endpoint, hosts, join, keys, limits, members, metrics, restart, status,
    support,
};

#[derive(Default)]
pub(super) struct Routes {
    pub(super) router: Router<Operator>,
    /// The IDs of the routes, with the types that their handlers take and return.
    signatures: Vec<(&'static str, &'static str)>,
}

pub(super) fn bind_all() -> Routes {
    Routes::default()
        .bind("getStatus", status::status)
        .bind("getMetrics", metrics::metrics)
        .bind("addReplica", members::add)
        .bind("removeReplica", members::remove)
        .bind("promoteReplica", members::promote)
        .bind("demoteReplica", members::demote)
        .bind("listHosts", hosts::list)
        .bind("recordHost", hosts::record)
        .bind("admitHost", hosts::admit)
        .bind("joinReplica", join::join)
        .bind("listReplicaTokens", join::list_tokens)
        .bind("createReplicaToken", join::create_token)
        .bind("revokeReplicaToken", join::revoke_token)
        .bind("transferLeadership", members::transfer_leadership)
        .bind("submitRestart", restart::submit)
        .bind("listAgents", restart::list_agents)
        .bind("listAddOns", add_ons::list)
        .bind("getLimits", limits::show)
        .bind("setLimits", limits::set)
        .bind("setLimitRule", limits::put_rule)
        .bind("removeLimitRule", limits::remove_rule)
        .bind("getLogLevel", support::show)
        .bind("setLogLevel", support::set)
        .bind("resetLogLevel", support::reset)
        .bind("getConfiguration", support::show_configuration)
        .bind("getRecentLog", support::show_log)
        .bind("getCa", join::ca)
        .bind("renewCertificates", certificates::renew)
        .bind("replaceCa", certificates::replace_ca)
        .bind("retireCa", certificates::retire_ca)
        .bind("listAgentsWithoutCa", certificates::agents)
        .bind("revokeClients", certificates::revoke_clients)
        .bind("getSharedNames", endpoint::show)
        .bind("addSharedName", endpoint::add)
        .bind("removeSharedName", endpoint::remove)
        .bind("setFloatingAddress", endpoint::set_vip)
        .bind("listAdminKeys", keys::list_keys)
        .bind("createAdminKey", keys::create_key)
        .bind("revokeAdminKey", keys::revoke_key)
        .bind("createLoginToken", keys::create_login_token)
        .bind("logIn", keys::log_in)
        .bind("getRootKeyStatus", keys::show_root_key)
        .bind("exportRootKey", keys::export_root_key)
        .bind("confirmRootKeyExport", keys::confirm_export)
        .bind("rotateRootKey", keys::rotate_root_key)
        .bind("downloadBackup", backup::snapshot)
        .bind("listBackups", backup::list)
        .bind("takeBackup", backup::take)
        .bind("pruneBackups", backup::prune)
        .bind("getSchedule", backup::show_schedule)
        .bind("setSchedule", backup::change_schedule)
        .bind("listBackupClusters", backup::list_clusters)
        .bind("exportFromBackup", backup::export)
}

impl Routes {
    fn bind<H: Handler<T, Operator> + Signature<T>, T: 'static>(mut self, id: &'static str, handler: H) -> Self {
        let route = quilt_api::operator_routes().find(|route| route.id == id).expect("a test finds every ID");
        let method = route.method.parse::<Method>().ok().and_then(|method| method.try_into().ok());

        self.router = self.router.route(route.template, on(method.expect("the table has methods of HTTP"), handler));
        self.signatures.push((id, H::describe()));
        self
    }
}

/// Names the argument and result types of a handler, so that a test can compare them with the OpenAPI document. `T` is
/// axum's tuple for the arguments: a marker, followed by their types.
trait Signature<T> {
    fn describe() -> &'static str;
}

macro_rules! signatures {
    ($(($($argument:ident),+))+) => {$(
        impl<F: FnOnce($($argument),+) -> R, R: Future, M, $($argument),+> Signature<(M, $($argument),+)> for F {
            fn describe() -> &'static str {
                type_name::<($($argument,)+ R::Output)>()
            }
        }
    )+};
}

signatures!((A)(A, B)(A, B, C));

#[cfg(test)]
mod tests {
    use super::*;

    /// The handlers that decode or encode their JSON themselves: after checking a token, with a smaller size limit, or
    /// on another thread.
    const READ_THEMSELVES: [&str; 4] = ["admitHost", "joinReplica", "logIn", "setLogLevel"];
    const WRITE_THEMSELVES: [&str; 1] = ["exportFromBackup"];

    #[test]
    fn handlers_have_the_types_of_the_document() {
        let Routes { signatures, .. } = bind_all();
        assert_eq!(signatures.len(), quilt_api::operator_routes().count());

        for route in quilt_api::operator_routes() {
            let (id, signature) = signatures.iter().find(|(id, _)| *id == route.id).expect(route.id);
            let inside = |wrapper: &str| Some(signature.split_once(wrapper)?.1.split_once('>')?.0);
            if !READ_THEMSELVES.contains(id) {
                assert_eq!(inside("AdminBody<").unwrap_or("()"), route.request, "{id}");
            }
            if !WRITE_THEMSELVES.contains(id) {
                assert_eq!(inside("Json<").unwrap_or_else(|| type_name::<String>()), route.answer, "{id}");
            }
        }
    }
}

//! The routes of the web console that need a credential: login, logout, and the list of clusters.
//! `quilt_api_types::console` has the types of the requests and responses.
//!
//! A login exchanges the credential of an operator or a tenant, such as an API key, or a login at an OpenID Connect
//! issuer, for a *console token*, which is stored in the replicated state and expires.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::IntoResponse;
use axum::{Json, Router};
use http::{Request, Response};
use quilt_api_types::console::{Cluster, Clusters, Login, Provider, SESSION_PATH, Session, Traffic, UserKind};
use quilt_api_types::service::SUCCESS;
use quilt_proto::Op;
use quilt_raft::{Consistency, View};
use tokio::time::Instant;

use super::Mount;
use super::refused_headers::refusal_of;
use crate::access::audit::PendingEvent;
use crate::access::authn::console_token::{self, Parent};
use crate::access::authn::credential::{TenantRecord, bearer};
use crate::access::authn::{Authenticated, PresentedKeys, Principal, Role};
use crate::access::identity::{Identity, KEY_NAME};
use crate::access::limits::{Class, Demand, Permit, Purpose};
use crate::access::{identity, unavailable_while_starting};
use crate::http::problem::{Abandon, Code, Envelope, Problem};
use crate::http::query::DryRun;
use crate::kubernetes::context::Api;
use crate::store::commit::{WritePlan, plan_and_commit};
use crate::store::{directory, tenant_range, typed_record};

const CLUSTERS_PATH: &str = "/api/console/clusters";
const LOGIN_BYTES_MAX: usize = 16 << 10;
/// How long to wait for a leader before a credential is checked against this replica's own state.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the leader looks for console tokens of changed or removed OpenID Connect issuers, even if its own
/// configuration of issuers has not changed since it last looked. Another replica may still have the old configuration,
/// and have issued a token under it.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// The routes. `cluster-tests/neighbours/console.txt` is generated from this table. The test of noisy neighbours, which
/// checks that one tenant cannot slow down another, needs a case for each route in that file.
const ROUTES: [(&str, &str, Action); 4] = [
    ("POST", SESSION_PATH, Action::LogIn),
    ("GET", SESSION_PATH, Action::ShowSession),
    ("DELETE", SESSION_PATH, Action::LogOut),
    ("GET", CLUSTERS_PATH, Action::ListClusters),
];

enum Action {
    LogIn,
    ShowSession,
    LogOut,
    ListClusters,
}

impl Api {
    /// Returns the router of the console. It has to be mounted before the Quilt API.
    #[must_use]
    pub fn console_mount(self: Arc<Self>) -> Mount {
        let router = Router::new().fallback(move |request: Request<Body>| serve(Arc::clone(&self), request));
        Mount { serves: |path| ROUTES.iter().any(|(_, known, _)| *known == path), router }
    }

    #[must_use]
    pub fn console_providers(&self) -> Vec<Provider> {
        self.options.external.as_ref().map(|external| external.providers()).unwrap_or_default()
    }

    /// Returns the totals of requests for the console's charts. `uptime_ms` is not set.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.requests.traffic.lock().clone()
    }

    /// While this replica leads, deletes the console tokens of users whose OpenID Connect issuer was changed or
    /// removed. Never returns.
    pub async fn end_outdated_console_tokens(self: Arc<Self>) {
        let mut swept = Vec::new();
        let mut next = Instant::now();
        loop {
            tokio::time::sleep(quilt_raft::until_next_check(Duration::from_secs(1))).await;
            let current =
                self.options.external.as_ref().map(|external| external.console_configurations()).unwrap_or_default();
            if self.replica.leadership().borrow().held().is_none() || current == swept && Instant::now() < next {
                continue;
            }

            let is_done = commit(&self, |view| {
                let ops = console_token::delete_outdated(view, &current)?;
                Ok(if ops.is_empty() { WritePlan::Unchanged(true) } else { WritePlan::commit(Vec::new(), ops, false) })
            });
            let is_done = is_done.await.unwrap_or(false);
            if is_done {
                swept = current;
                next = Instant::now() + SWEEP_INTERVAL;
            }
        }
    }
}

async fn commit<T>(api: &Api, plan: impl FnMut(&View) -> Result<WritePlan<T>, Problem>) -> Result<T, Problem> {
    let until = Instant::now() + api.options.deadline;
    let contended = || Problem::unavailable("the credential keeps changing");
    Ok(Box::pin(plan_and_commit(&api.replica, until, DryRun::Off, plan, contended)).await?.answer)
}

async fn serve(api: Arc<Api>, request: Request<Body>) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let call = ConsoleRequest {
        api: &api,
        bearer: bearer(&parts.headers).unwrap_or_default(),
        audit_event: PendingEvent::from_extensions(&parts.extensions),
    };

    let route = ROUTES.into_iter().find(|(method, path, _)| parts.method == *method && parts.uri.path() == *path);
    let response = match route.map(|(.., action)| action) {
        Some(Action::LogIn) => Box::pin(call.log_in(body)).await.map(|session| Json(session).into_response()),
        Some(Action::ShowSession) => call.show().await.map(|session| Json(session).into_response()),
        Some(Action::LogOut) => call.log_out().await.map(|()| Json(SUCCESS).into_response()),
        Some(Action::ListClusters) => call.list_clusters().await.map(|clusters| Json(clusters).into_response()),
        None => Err(Problem::method_not_allowed(None, parts.method.as_str())),
    };

    response.unwrap_or_else(|problem| {
        let mut response = refusal_of(&problem, &parts.headers);
        if !problem.is_answerable() {
            response.extensions_mut().insert(Abandon);
        }
        response
    })
}

fn unauthorized(message: &str, hint: &str) -> Problem {
    Problem::unauthorized().with_envelope(Envelope::new(Code::Unauthorized, message)).hint(hint)
}

fn unknown_key() -> Problem {
    unauthorized("the key or token is not valid", "it may have expired or been revoked; log in with another one")
}

/// One request to a route of the console.
struct ConsoleRequest<'a> {
    api: &'a Api,
    /// The Bearer token. Empty if there is none.
    bearer: &'a str,
    audit_event: PendingEvent,
}

impl ConsoleRequest<'_> {
    /// Authenticates the sender. Also returns the view of the replicated state in which its credential was accepted.
    /// Without a leader, a view that may be stale is used, so that users can still see the status of the control plane.
    async fn authenticate(&self) -> Result<(Authenticated, View), Problem> {
        let Api { replica, options, store, .. } = self.api;
        if self.bearer.is_empty() {
            return Err(unauthorized("the request has no key or token", "send one as Authorization: Bearer"));
        }

        if let Some(external) = &options.external
            && let Some(user) = Box::pin(external.identify_text(store, self.bearer)).await
        {
            let found = Authenticated { principal: Principal::User(Box::new(user)), compares: Vec::new() };
            return Ok((found, replica.own_view()));
        }

        let presented = PresentedKeys::from_text(self.bearer, replica.cluster_time_ms());
        let newest = if replica.contact().has_leader() {
            replica.read(Consistency::Linearizable, LEADER_TIMEOUT).await.ok()
        } else {
            None
        };
        let view = newest.unwrap_or_else(|| replica.own_view());
        if let Some(found) = presented.authenticate(&view, |_| true)? {
            return Ok((found, view));
        }

        // The view may have been stale, so a refused credential is checked again on a linearizable view.
        let view = replica.read(Consistency::Linearizable, options.deadline).await?;
        Ok((
            presented.authenticate(&view, |_| true)?.ok_or_else(|| unavailable_while_starting(&view, unknown_key()))?,
            view,
        ))
    }

    /// Returns the identity of the sender, and records it for the audit log.
    fn identify(&self, sender: &Authenticated) -> Identity {
        let identity = identity(sender.principal.clone(), sender.compares.clone());
        self.audit_event.sent_by(&identity);
        self.audit_event.allowed(String::new);
        identity
    }

    async fn count(&self, identity: &Identity, class: Class) -> Result<Permit, Problem> {
        self.api.limits.identify(identity, "", Purpose::Other).await?;
        self.api.limits.admit(identity, Demand::new("", class)).await.map_err(|refused| refused.problem)
    }

    async fn show(&self) -> Result<Session, Problem> {
        let (sender, view) = self.authenticate().await?;
        let mut session = describe(&sender.principal, self.identify(&sender));
        if let Some(key) = console_token::record_key(self.bearer) {
            session.expires_at = console_token::find(&view, &key)?.map(|(record, _)| record.expires_at);
        }
        Ok(session)
    }

    async fn log_in(&self, body: Body) -> Result<Session, Problem> {
        let body = self.api.read_body(body, LOGIN_BYTES_MAX).await?;
        let login = if body.is_empty() { Ok(Login::default()) } else { serde_json::from_slice(&body) };
        let Login { code, oidc } = login.map_err(|error| Problem::bad_request(format!("invalid login: {error}")))?;

        if code.is_some() {
            return Err(unauthorized("only quiltd ui knows this code", "open the URL that it has printed"));
        }

        if let Some(code) = oidc {
            let redeeming = self.api.console_logins.try_take(&crate::gate::holder(), 1);
            let _redeeming = redeeming.map_err(|_| Problem::unavailable("too many logins are under way"))?;
            let refused = || unauthorized("the login was refused", "try again; the log of the replica has the reason");
            let external = self.api.options.external.as_ref().ok_or_else(refused)?;
            let parent = external.redeem(&self.api.store, &code).await.ok_or_else(refused)?;
            let sender = parent.clone().authenticate(&self.api.replica.own_view(), 0, 0)?.ok_or_else(refused)?;
            return self.issue(&parent, &sender).await;
        }

        let (sender, _) = self.authenticate().await?;
        if let Some(parent) = Parent::from_credential(self.bearer, &sender.principal)
            && self.api.replica.contact().has_leader()
        {
            match self.issue(&parent, &sender).await {
                Err(problem) if problem.code() >= 500 => {}
                outcome => return outcome,
            }
        }

        Ok(describe(&sender.principal, self.identify(&sender)))
    }

    async fn issue(&self, parent: &Parent, sender: &Authenticated) -> Result<Session, Problem> {
        let identity = self.identify(sender);
        let replica = &self.api.replica;

        let permit = self.count(&identity, Class::Write).await?;
        let _seat = permit.begin().await?;

        let issued = commit(self.api, |view| {
            let valid = parent
                .clone()
                .authenticate(view, replica.cluster_time_ms(), replica.wall_ms() / 1000)?
                .ok_or_else(unknown_key)?;
            let (ops, token, expires_at) = console_token::plan(replica, view, parent, &valid.principal)?;
            Ok(WritePlan::commit(valid.compares, ops, (token, expires_at)))
        });
        let (token, expires_at) = issued.await?;
        Ok(Session { token: Some(token), expires_at: Some(expires_at), ..describe(&sender.principal, identity) })
    }

    async fn log_out(&self) -> Result<(), Problem> {
        let Some(key) = console_token::record_key(self.bearer) else { return self.show().await.map(drop) };
        // The token is deleted even if it is refused now. Otherwise the token of a disabled tenant would become valid
        // again when the tenant is enabled.
        if let Ok((sender, _)) = self.authenticate().await {
            self.identify(&sender);
        }

        let delete = |view: &View| {
            console_token::find(view, &key)?.ok_or_else(unknown_key)?;
            Ok(WritePlan::commit(Vec::new(), vec![Op::delete(&key)], ()))
        };
        commit(self.api, delete).await
    }

    async fn list_clusters(&self) -> Result<Clusters, Problem> {
        // This read fails without a leader. That is intended: the names of clusters must not be shown for a credential
        // that only a stale view accepts.
        let view = self.api.replica.read(Consistency::Linearizable, self.api.options.deadline).await?;
        let identity = self.identify(&self.authenticate().await?.0);
        let permit = self.count(&identity, Class::List).await?;
        let _seat = permit.begin().await?;

        let mut clusters = Vec::new();
        for cluster in directory::all(&view)?.into_iter().filter(|cluster| identity.scope.covers(cluster)) {
            let directory::Cluster { id, name, tenant_id, .. } = cluster;
            let Some(key) = tenant_range("tenants", "", &tenant_id) else { continue };
            let Some((tenant, _)) = typed_record::<TenantRecord>(&view, &key)? else { continue };
            clusters.push(Cluster { id, name, tenant_id, tenant_name: tenant.name });
        }

        clusters.sort_by(|a, b| (&a.tenant_name, &a.name).cmp(&(&b.tenant_name, &b.name)));
        Ok(Clusters { clusters })
    }
}

fn describe(principal: &Principal, identity: Identity) -> Session {
    let (kind, role, tenant) = match principal {
        Principal::Admin(key) => (UserKind::Operator, Some(key.role.name()), None),
        Principal::Tenant { id, .. } => (UserKind::Tenant, Some(Role::Owner.name()), Some(id)),
        Principal::Limited(key) => (UserKind::Tenant, Some(key.role.name()), Some(&key.tenant)),
        Principal::User(_) => (UserKind::User, None, None),
    };
    Session {
        key_name: identity.extra.get(KEY_NAME).and_then(|names| names.first().cloned()),
        user: identity.user,
        groups: identity.groups,
        kind,
        role: role.map(str::to_owned),
        tenant_id: tenant.cloned(),
        ..Session::default()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_list_has_every_route() {
        let list = super::ROUTES.map(|(method, path, _)| format!("{method} {path}\n")).concat();

        quilt_test_support::page::check("cluster-tests/neighbours/console.txt", &list);
    }
}

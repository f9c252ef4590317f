//! Decides who sends a request, and whether and how often they may: authentication ([`authn`]), authorization
//! ([`authz`]), request [`limits`] and the [`audit`] log.
//!
//! [`authorize`] is synchronous and reads only the view of the replicated state that it is given. This has two uses.
//! Before a request is refused, the check can be repeated on a linearizable view. And a write can check its credential
//! in the same view from which it reads its object. The records that the decision depends on become the *guards* of the
//! identity: each transaction that the request commits requires that those records have not changed.
//!
//! *Cluster time* is the clock of the replicated state, which all replicas share. *Root paths* are those that do not
//! begin with `/clusters/{id}`. The *built-in cluster* is the cluster `default`, which every control plane has.

pub mod audit;
pub mod authn;
pub mod author;
pub mod authz;
pub(crate) mod earlier_namespace;
pub mod identity;
pub(crate) mod leaf;
pub mod limits;
pub mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use quilt_proto::{ClusterId, Compare};
use quilt_raft::{Replica, View};

use crate::access::audit::PendingEvent;
use crate::access::authn::bootstrap_token::BootstrapToken;
use crate::access::authn::credential::{active_tenant, bearer};
use crate::access::authn::logins::Method;
use crate::access::authn::{PresentedKeys, Principal};
use crate::access::authz::{Attributes, Authorizer, Impersonation};
use crate::access::identity::{
    ANONYMOUS, AUTHENTICATED, Identity, IdentityKind, PeerCertificate, Scope, TENANT_ADMINS, UNAUTHENTICATED,
};
use crate::http::problem::Problem;
use crate::store::Store;
use crate::store::directory::{self, Entry};

/// All that a request to the Kubernetes API presents to prove who has sent it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    presented: PresentedKeys,
    /// The owner of the bearer token, if an external service has issued or reviewed the token. Can also be the
    /// anonymous user.
    reviewed: Option<Identity>,
    audit_event: PendingEvent,
    /// The user that the client acts as.
    impersonation: Option<Arc<Impersonation>>,
}

impl Credentials {
    /// Takes the credentials from `headers`. `now_ms` is cluster time. `reviewed` is the owner of the bearer token
    /// according to an external login service. The caller asks that service before the state is read, because asking
    /// may need the network.
    pub(crate) fn new(headers: &HeaderMap, now_ms: u64, reviewed: Option<Identity>) -> Self {
        Self {
            presented: PresentedKeys::any(headers, now_ms),
            reviewed,
            audit_event: PendingEvent::default(),
            impersonation: None,
        }
    }

    pub(crate) fn acting_as(self, user: Option<Impersonation>) -> Self {
        Self { impersonation: user.map(Arc::new), ..self }
    }

    /// Sets the user `system:anonymous` in place of missing credentials.
    pub(crate) fn anonymous_in(self, cluster: &ClusterId) -> Self {
        let user = Identity {
            user: ANONYMOUS.into(),
            uid: String::new(),
            groups: vec![UNAUTHENTICATED.into()],
            extra: BTreeMap::new(),
            scope: Scope::Cluster(cluster.0.clone()),
            kind: IdentityKind::User,
            guards: Vec::new(),
            bound: None,
        };
        Self { reviewed: Some(user), ..self }
    }

    /// Whether the client acts as another user.
    pub(crate) const fn is_impersonating(&self) -> bool {
        self.impersonation.is_some()
    }

    /// Returns the kind of credential, for metrics.
    pub(crate) fn method(&self) -> Method {
        if self.reviewed.is_some() { Method::External } else { self.presented.method() }
    }

    /// Whether another service has issued or reviewed the credential.
    pub(crate) const fn is_reviewed(&self) -> bool {
        self.reviewed.is_some()
    }

    /// Returns the credentials for a check at the current time. They may have expired since the request began.
    pub(crate) fn now(self, replica: &Replica) -> Self {
        self.after(replica, Duration::ZERO)
    }

    /// Returns the credentials for a check at `time` from now.
    pub(crate) fn after(self, replica: &Replica, time: Duration) -> Self {
        let now_ms = replica.cluster_time_ms().saturating_add(time.as_secs().saturating_mul(1000));
        let now_secs = (replica.wall_ms() / 1000).saturating_add(time.as_secs());
        Self { presented: self.presented.at(now_ms, now_secs), ..self }
    }

    /// Sets the audit event in which the authenticated user is recorded.
    pub(crate) fn with_audit_event(self, audit_event: PendingEvent) -> Self {
        Self { audit_event, ..self }
    }

    pub(crate) const fn audit_event(&self) -> &PendingEvent {
        &self.audit_event
    }

    /// Adds the client certificate of the connection. `now_secs` is wall time.
    pub(crate) fn or_certificate(self, peer: Option<&PeerCertificate>, now_secs: u64) -> Self {
        // A certificate is used only if the request has no other credential. `presented` does not know about a token of
        // an external service, so that case is checked here.
        let peer = if self.reviewed.is_none() { peer } else { None };
        Self { presented: self.presented.or_certificate(peer, now_secs), ..self }
    }

    /// Adds the bearer token, if it has the form of a bootstrap token. It is looked up only in `cluster`, by default
    /// the built-in cluster.
    pub(crate) fn or_bootstrap_token(self, headers: &HeaderMap, cluster: Option<&str>, store: &Store) -> Self {
        let built_in = ClusterId::built_in();
        let cluster = cluster.unwrap_or_else(|| built_in.as_str());
        let token = bearer(headers).and_then(|text| BootstrapToken::parse(text, cluster, store));
        Self { presented: self.presented.or_bootstrap_token(token), ..self }
    }

    /// Whether there is no credential at all, so that the request can be refused without reading state.
    pub(crate) fn is_empty(&self) -> bool {
        self.presented.is_empty() && self.reviewed.is_none()
    }

    /// Returns the cluster that has issued the credential. The root paths address that cluster, because programs in
    /// Pods send their requests without the prefix `/clusters/{id}`.
    pub(crate) fn home(&self) -> Option<&str> {
        self.presented.home().or_else(|| self.reviewed.as_ref()?.scope.home())
    }

    /// Authenticates the request in `view`, and records the sender in the audit event.
    pub(crate) fn identify(&self, view: &View) -> Result<Option<Identity>, Problem> {
        let authenticated = self.presented.authenticate(view, |_| true)?;
        let identity = authenticated
            .map(|authenticated| identity(authenticated.principal, authenticated.compares))
            .or_else(|| self.reviewed.clone());

        if let Some(identity) = &identity {
            self.audit_event.sent_by(identity);
        }
        Ok(identity)
    }
}

/// Returns the identity of an authenticated principal.
pub fn identity(principal: Principal, guards: Vec<Compare>) -> Identity {
    match principal {
        Principal::Admin(key) => key.identity(guards),
        Principal::Tenant { id, key_id, extra, bound } => Identity {
            user: format!("quilt:tenant:{id}"),
            uid: key_id,
            groups: vec![TENANT_ADMINS.into(), AUTHENTICATED.into()],
            extra,
            scope: Scope::Tenant(id),
            kind: IdentityKind::Tenant,
            guards,
            bound,
        },
        Principal::Limited(key) => key.identity(guards),
        Principal::User(identity) => Identity { guards, ..*identity },
    }
}

/// The cluster that a path addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterPath {
    pub id: ClusterId,
    /// Whether the path names the cluster. Root paths address the client's own cluster, or else the built-in one.
    pub named: bool,
}

impl ClusterPath {
    /// Chooses the cluster. `named` is the id in the path, and `home` is the cluster that has issued the client's
    /// credential.
    pub(crate) fn resolve(named: Option<&str>, home: Option<&str>) -> Self {
        match (named, home) {
            (Some(id), _) => Self { id: ClusterId(id.to_owned()), named: true },
            (None, Some(id)) => Self { id: ClusterId(id.to_owned()), named: false },
            (None, None) => Self { id: ClusterId::built_in(), named: false },
        }
    }

    /// Returns the text before `/api` in this cluster's URLs.
    pub(crate) fn prefix(&self) -> String {
        if self.named { format!("/clusters/{}", self.id) } else { String::new() }
    }
}

/// Returns `refusal` for an unknown credential, or 503 while a new control plane has not stored its first admin and API
/// keys yet. Clients retry after a 503, but give up on a 401.
pub fn unavailable_while_starting(view: &View, refusal: Problem) -> Problem {
    match directory::find(view, ClusterId::built_in().as_str()) {
        Ok(None) => Problem::unavailable("the control plane is starting: its first keys are not stored yet"),
        Ok(Some(_)) | Err(_) => refusal,
    }
}

/// An identity that may make its request, and the cluster that the request addresses.
#[derive(Clone, Debug)]
pub struct Authorized {
    pub identity: Identity,
    pub cluster: directory::Cluster,
}

/// Checks the credentials, that the cluster exists and is visible to them, and that they permit the request. The
/// records that this decision depends on are added to the identity's guards.
pub(crate) fn authorize(
    authorizer: &Authorizer,
    view: &View,
    credentials: &Credentials,
    path: &ClusterPath,
    attributes: &Attributes,
) -> Result<Authorized, Problem> {
    let mut identity =
        credentials.identify(view)?.ok_or_else(|| unavailable_while_starting(view, Problem::unauthorized()))?;

    let found = directory::find(view, path.id.as_str())?;
    let Some(Entry { cluster, key, .. }) = found else { return Err(Problem::no_such_path()) };
    // Answer a request for a cluster outside the identity's scope as if the cluster did not exist. Do so also if the
    // cluster was taken from a credential and not from the path, because any client can forge a token that names a
    // cluster as its issuer, and send that token next to a valid key.
    let is_named = path.named || path.id != ClusterId::built_in();
    if is_named && !identity.scope.covers(&cluster) {
        credentials.audit_event.forbidden();
        return Err(Problem::no_such_path());
    }

    // External login services do not know that a tenant is disabled, so that is checked here. The users of these
    // services are recognized by their guards: they have none, or only the guard on the record of their login token for
    // the web console.
    if identity.guards.iter().all(authn::console_token::is_guard) {
        let tenant = active_tenant(view, &cluster.tenant_id)?.ok_or_else(Problem::unauthorized)?;
        identity.guards.push(tenant.unchanged);
    }

    let audit_if_forbidden = |problem: &Problem| {
        if problem.code() == 403 {
            credentials.audit_event.forbidden();
        }
    };
    if let Some(user) = &credentials.impersonation {
        identity = user.assume(authorizer, view, &cluster, &identity).inspect_err(audit_if_forbidden)?;
        credentials.audit_event.impersonates(&identity);
    }

    let grant = authz::check(authorizer, view, &cluster, &identity, attributes).inspect_err(audit_if_forbidden)?;
    credentials.audit_event.allowed(|| grant.reason(&identity));
    identity.guards.extend(grant.compares);

    // Require that the cluster still exists. The objects of a deleted cluster stay for a while, so only this guard
    // stops writes to the cluster and ends watches of it.
    if path.id != ClusterId::built_in() {
        identity.guards.push(Compare::exists(&key));
    }

    Ok(Authorized { identity, cluster })
}

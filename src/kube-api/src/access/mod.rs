//! Who sends a request, and whether and how often they may: authentication, authorization, limits and the audit log.
//!
//! [`authorize`] is synchronous and reads only that view. So a refusal can be repeated on a linearizable view, and a write
//! checks its credential in the same state as its object.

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

#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    presented: PresentedKeys,
    /// Whom the bearer token belongs to, if another service has issued or reviewed it. Or the anonymous user.
    reviewed: Option<Identity>,
    audit_event: PendingEvent,
    /// The user that the client acts as.
    impersonation: Option<Arc<Impersonation>>,
}

impl Credentials {
    /// `now_ms` is cluster time. `reviewed` is resolved before the first view, because that may need the network.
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

    /// The user `system:anonymous`, in place of credentials that are missing.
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

    /// The kind of credential, for metrics.
    pub(crate) fn method(&self) -> Method {
        if self.reviewed.is_some() { Method::External } else { self.presented.method() }
    }

    /// Whether another service has issued or reviewed the credential.
    pub(crate) const fn is_reviewed(&self) -> bool {
        self.reviewed.is_some()
    }

    /// The same credentials now, when they may have expired since the request began.
    pub(crate) fn now(self, replica: &Replica) -> Self {
        self.after(replica, Duration::ZERO)
    }

    /// The same credentials `time` from now.
    pub(crate) fn after(self, replica: &Replica, time: Duration) -> Self {
        let now_ms = replica.cluster_time_ms().saturating_add(time.as_secs().saturating_mul(1000));
        let now_secs = (replica.wall_ms() / 1000).saturating_add(time.as_secs());
        Self { presented: self.presented.at(now_ms, now_secs), ..self }
    }

    /// Whom they belong to is recorded in `audit_event`.
    pub(crate) fn with_audit_event(self, audit_event: PendingEvent) -> Self {
        Self { audit_event, ..self }
    }

    pub(crate) const fn audit_event(&self) -> &PendingEvent {
        &self.audit_event
    }

    /// Adds the client certificate of the connection. `now_secs` is wall time.
    pub(crate) fn or_certificate(self, peer: Option<&PeerCertificate>, now_secs: u64) -> Self {
        // A token of another service is a credential too.
        let peer = peer.filter(|_| self.reviewed.is_none());
        Self { presented: self.presented.or_certificate(peer, now_secs), ..self }
    }

    /// Adds the bearer token, if it has the form of a bootstrap token. Only `cluster` knows it, by default the built-in one.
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

    /// The cluster whose authority has issued the credential. The root paths mean that cluster: programs in Pods know no
    /// other path.
    pub(crate) fn home(&self) -> Option<&str> {
        self.presented.home().or_else(|| self.reviewed.as_ref()?.scope.home())
    }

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

/// The identity of an authenticated principal.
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
    /// Whether the path names the cluster. Root paths mean the client's own, or else the built-in one.
    pub named: bool,
}

impl ClusterPath {
    /// `home` is the cluster whose authority has issued the client's credential.
    pub(crate) fn of(named: Option<&str>, home: Option<&str>) -> Self {
        match (named, home) {
            (Some(id), _) => Self { id: ClusterId(id.to_owned()), named: true },
            (None, Some(id)) => Self { id: ClusterId(id.to_owned()), named: false },
            (None, None) => Self { id: ClusterId::built_in(), named: false },
        }
    }

    /// What comes before `/api` in this cluster's URLs.
    pub(crate) fn prefix(&self) -> String {
        if self.named { format!("/clusters/{}", self.id) } else { String::new() }
    }
}

/// The refusal of an unknown credential, or 503 while a new control plane has not stored its first keys yet: clients repeat
/// that, and give up on a 401.
pub fn unless_starting(view: &View, refusal: Problem) -> Problem {
    match directory::find(view, ClusterId::built_in().as_str()) {
        Ok(None) => Problem::unavailable("the control plane is starting: its first keys are not stored yet"),
        Ok(Some(_)) | Err(_) => refusal,
    }
}

/// An identity that may do what it asks.
#[derive(Clone, Debug)]
pub struct Authorized {
    pub identity: Identity,
    pub cluster: directory::Cluster,
}

/// Checks the credentials, that the cluster exists and is visible to them, and that they permit the request. What that
/// rests on becomes part of the identity's guards.
pub(crate) fn authorize(
    authorizer: &Authorizer,
    view: &View,
    credentials: &Credentials,
    path: &ClusterPath,
    attributes: &Attributes,
) -> Result<Authorized, Problem> {
    let mut identity = credentials.identify(view)?.ok_or_else(|| unless_starting(view, Problem::unauthorized()))?;
    let found = directory::find(view, path.id.as_str())?;
    let Some(Entry { cluster, key, .. }) = found else { return Err(Problem::no_such_path()) };
    // Anybody can write a token that names a cluster as its issuer, and send it next to a valid key.
    let is_named = path.named || path.id != ClusterId::built_in();
    if is_named && !identity.scope.covers(&cluster) {
        credentials.audit_event.forbidden();
        return Err(Problem::no_such_path());
    }
    // Other services, whose users have no guards but that of a console token, do not know that a tenant is disabled.
    if identity.guards.iter().all(authn::console_token::is_guard) {
        let tenant = active_tenant(view, &cluster.tenant_id)?.ok_or_else(Problem::unauthorized)?;
        identity.guards.push(tenant.unchanged);
    }
    let forbid = |problem: &Problem| {
        if problem.code() == 403 {
            credentials.audit_event.forbidden();
        }
    };
    if let Some(user) = &credentials.impersonation {
        identity = user.assume(authorizer, view, &cluster, &identity).inspect_err(forbid)?;
        credentials.audit_event.impersonates(&identity);
    }
    let grant = authz::check(authorizer, view, &cluster, &identity, attributes).inspect_err(forbid)?;
    credentials.audit_event.allowed(|| grant.reason(&identity));
    identity.guards.extend(grant.compares);
    // The objects of a deleted cluster stay for a while, so only this stops its writes and ends its watches.
    if path.id != ClusterId::built_in() {
        identity.guards.push(Compare::exists(&key));
    }
    Ok(Authorized { identity, cluster })
}

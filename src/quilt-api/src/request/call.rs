//! [`Call`]: one request, with its authentication and its access to the replicated state.
//!
//! [`Call::read`] and [`Call::write`] implement the consistency of the Quilt API. Reads are linearizable. A write is
//! *planned* (its transaction is built) on a *view*, a snapshot of this replica's state. The transaction has *compares*
//! (preconditions) for everything that the plan depends on. If a compare fails, the write is planned again on a newer
//! view. An error that depends on the state is returned only after a linearizable view has confirmed it.
//!
//! A tenant authenticates with an API key or a token, and an *operator* of the control plane with an admin key. An
//! agent registers its node with a *join token*, and then uses its *node token*. A client may send an *idempotency
//! key*, so that a repetition of its request gets the first reply and is not executed again.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use quilt_api_types::admin_keys::AdminRole;
use quilt_api_types::console::TENANT_HEADER;
use quilt_kube_api::Api;
use quilt_kube_api::access::audit::PendingEvent;
use quilt_kube_api::access::authn::token::{self, JOIN_TOKEN_HEADER, JoinToken, NODE_TOKEN_HEADER, NodeToken};
use quilt_kube_api::access::authn::{AdminKey, Authenticated, Bound, PresentedKeys, Principal, Role};
use quilt_kube_api::access::identity::Identity;
use quilt_kube_api::access::{self, Authorized};
use quilt_kube_api::http::problem::{Code, Problem, Refusal};
use quilt_kube_api::http::query::{DryRun, Query};
use quilt_kube_api::store::commit::{WriteOutcome, WritePlan};
use quilt_kube_api::store::directory::{self, Entry};
use quilt_kube_api::store::index::{Index, Indexes};
use quilt_kube_api::write::Attempts;
use quilt_proto::Compare;
use quilt_raft::{Consistency, Feature, Replica, View};
use tokio::time::Instant;

use super::idempotency::{Completeness, IdempotentRequest};
use super::lookup::{find_tenant, find_usable_join_token};
use crate::response::refuse;
use crate::response::reply::Reply;

/// The context that every handler gets for one request.
pub(crate) struct Call<'a> {
    pub(crate) api: &'a Arc<Api>,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) client_address: Option<IpAddr>,
    /// The credentials for routes of tenants.
    pub(crate) tenant_keys: &'a PresentedKeys,
    /// The time at which the request fails if it is still waiting for a leader.
    pub(crate) deadline: Instant,
    /// Whether the client accepts a stale read of local state.
    pub(crate) stale: bool,
    /// Set for requests with an idempotency key.
    pub(crate) idempotency: Option<Arc<IdempotentRequest>>,
    /// The state that is shared by all attempts to commit this request's write.
    pub(crate) attempts: &'a Arc<Attempts>,
    pub(crate) audit_event: &'a PendingEvent,
    /// The lowest role that a key needs for this route.
    pub(crate) role: Role,
}

/// An owned copy of a [`Call`], for work that continues on another thread.
pub(crate) struct OwnedCall {
    api: Arc<Api>,
    headers: HeaderMap,
    client_address: Option<IpAddr>,
    tenant_keys: PresentedKeys,
    deadline: Instant,
    stale: bool,
    idempotency: Option<Arc<IdempotentRequest>>,
    attempts: Arc<Attempts>,
    audit_event: PendingEvent,
    role: Role,
}

impl OwnedCall {
    pub(crate) fn replica(&self) -> &Replica {
        &self.api.replica
    }

    pub(crate) fn call(&self) -> Call<'_> {
        Call {
            api: &self.api,
            headers: &self.headers,
            client_address: self.client_address,
            tenant_keys: &self.tenant_keys,
            deadline: self.deadline,
            stale: self.stale,
            idempotency: self.idempotency.clone(),
            attempts: &self.attempts,
            audit_event: &self.audit_event,
            role: self.role,
        }
    }
}

impl Call<'_> {
    /// Whether a feature is active. A feature becomes active only once all replicas support it. Waits a moment if it is
    /// not active yet.
    pub(crate) async fn has_feature(&self, feature: Feature) -> bool {
        self.api.store.has_feature(feature).await
    }

    pub(crate) fn owned(&self) -> OwnedCall {
        OwnedCall {
            api: Arc::clone(self.api),
            headers: self.headers.clone(),
            client_address: self.client_address,
            tenant_keys: self.tenant_keys.clone(),
            deadline: self.deadline,
            stale: self.stale,
            idempotency: self.idempotency.clone(),
            attempts: Arc::clone(self.attempts),
            audit_event: self.audit_event.clone(),
            role: self.role,
        }
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.api.replica
    }

    /// Returns the time that is left until the deadline.
    pub(crate) fn remaining(&self) -> Duration {
        self.attempts.extend(self.deadline).saturating_duration_since(Instant::now())
    }

    async fn linearizable_view(&self) -> Result<View, Problem> {
        Ok(self.replica().read(Consistency::Linearizable, self.remaining()).await?)
    }

    /// Runs `check` on a linearizable view, or on local state if the client accepts that.
    pub(crate) async fn read<T>(&self, check: impl Fn(&View) -> Result<T, Problem>) -> Result<T, Problem> {
        self.replica().refuse_if_aside()?;
        if self.stale { self.check(check).await } else { check(&self.linearizable_view().await?) }
    }

    /// Runs `check` on local state, and repeats it on a linearizable view before it returns an error. Use this only if
    /// success may depend on stale state: because a later step checks again, or because the client accepts that.
    pub(crate) async fn check<T>(&self, check: impl Fn(&View) -> Result<T, Problem>) -> Result<T, Problem> {
        let local = self.replica().read(Consistency::Stale, self.remaining()).await?;
        match check(&local) {
            Err(problem) if problem.rests_on_state() => check(&self.linearizable_view().await?),
            other => other,
        }
    }

    /// Plans a write and commits it. If a compare fails, plans again on a newer view, until the deadline. Fails if the
    /// request has already been executed under its idempotency key.
    pub(crate) async fn write<T>(
        &self,
        mut plan: impl FnMut(&View) -> Result<WritePlan<T>, Problem>,
    ) -> Result<WriteOutcome<T>, Problem> {
        let plan_if_first = |view: &View| {
            if let Some(request) = &self.idempotency {
                request.must_be_first(view)?;
            }
            plan(view)
        };

        self.write_plain(plan_if_first).await
    }

    /// Adds a write of the reply to the planned transaction, so that a repetition of this request with the same
    /// idempotency key gets the same reply.
    pub(crate) fn record_reply<T>(
        &self,
        plan: WritePlan<T>,
        reply: impl FnOnce(&T) -> Reply,
    ) -> Result<WritePlan<T>, Problem> {
        match &self.idempotency {
            Some(request) => request.record_reply(plan, Completeness::Final, reply),
            None => Ok(plan),
        }
    }

    /// Like [`Call::record_reply`], for a reply that may contain more by the time it is sent.
    pub(crate) fn record_provisional_reply<T>(
        &self,
        plan: WritePlan<T>,
        reply: impl FnOnce(&T) -> Reply,
    ) -> Result<WritePlan<T>, Problem> {
        match &self.idempotency {
            Some(request) => request.record_reply(plan, Completeness::Provisional, reply),
            None => Ok(plan),
        }
    }

    /// Like [`Call::write`], but ignores the idempotency key.
    pub(crate) async fn write_plain<T>(
        &self,
        plan: impl FnMut(&View) -> Result<WritePlan<T>, Problem>,
    ) -> Result<WriteOutcome<T>, Problem> {
        self.attempts.commit(self.deadline, DryRun::Off, plan, refuse::contended).await
    }

    /// Authenticates the request, and returns its tenant: the owner of the credential, or the tenant that an operator
    /// names in a header.
    ///
    /// # Errors
    /// 401, and 403 if the key may not use this route.
    pub(crate) fn tenant(&self, view: &View) -> Result<Tenant, Problem> {
        let named = self.headers.get(TENANT_HEADER).map(|id| id.to_str().unwrap_or_default());
        let accepts = |principal: &Principal| match principal {
            Principal::Tenant { .. } | Principal::Limited(_) => true,
            Principal::Admin(_) => named.is_some(),
            Principal::User(_) => false,
        };
        let authenticated = self.tenant_keys.authenticate(view, accepts)?;
        let mut tenant = authenticated
            .and_then(|found| Tenant::from_authenticated(found, named))
            .ok_or_else(|| unknown_key(view))?;

        if self.audit_event.is_on() {
            self.audit_event.sent_by(&tenant.identity());
        }
        self.attempts.set_author(|| {
            let user = tenant.identity().author();
            let names_runs = self.replica().is_active(Feature::Commands);
            if names_runs { access::author::of_request(user, self.headers) } else { user }
        });

        if matches!(tenant.principal, Principal::Admin(_)) {
            let (_, key, revision) = find_tenant(view, &tenant.id)?;
            tenant.compares.push(Compare::at(&key, revision));
        } else if named.is_some_and(|id| id != tenant.id) {
            return Err(refuse::not_found("tenant"));
        }

        if let Err(problem) = tenant.must_have(self.role) {
            self.audit_event.forbidden();
            return Err(problem);
        }
        self.audit_event.allowed(String::new);

        Ok(tenant)
    }

    /// Authenticates the request, and returns its tenant and that tenant's cluster `id`.
    pub(crate) fn tenant_cluster(&self, view: &View, id: &str) -> Result<(Tenant, Entry), Problem> {
        let mut tenant = self.tenant(view)?;
        let entry = match directory::find_owned(view, id, &tenant.id)? {
            Some(entry) if tenant.sees(id) => entry,
            _ => return Err(refuse::not_found("cluster")),
        };

        tenant.compares.push(entry.exists());
        Ok((tenant, entry))
    }

    /// Checks that the request has an admin key that may use this route. Returns the compares for the transaction.
    pub(crate) fn operator(&self, view: &View) -> Result<Vec<Compare>, Problem> {
        Ok(self.admin_key(view)?.1)
    }

    /// Like [`Call::operator`], and returns the key too.
    pub(crate) fn admin_key(&self, view: &View) -> Result<(AdminKey, Vec<Compare>), Problem> {
        let presented = PresentedKeys::for_admin(self.headers, self.replica().cluster_time_ms());
        let (key, compares) = presented.authenticate_admin(view)?.ok_or_else(|| unknown_key(view))?;

        if let Err(problem) = check_admin_role(&key, self.role) {
            self.audit_event.forbidden();
            return Err(problem);
        }

        Ok((key, compares))
    }

    /// Authenticates a node that registers, and returns the cluster and the join token of the request.
    pub(crate) fn joining(&self, view: &View, cluster: &str) -> Result<(Entry, JoinToken), Problem> {
        let digest = token::presented(self.headers, JOIN_TOKEN_HEADER).ok_or_else(refuse::unauthorized)?;
        let entry = directory::find(view, cluster)?.ok_or_else(refuse::unauthorized)?;

        let token = find_usable_join_token(self.replica(), view, &entry.cluster, &digest);
        let token = token.map_err(dropped_is_unauthorized)?;
        Ok((entry, token.ok_or_else(refuse::unauthorized)?))
    }

    /// Authenticates an agent by its node token, which must belong to the node with the id `node`.
    pub(crate) fn agent(&self, view: &View, cluster: &str, node: &str) -> Result<Agent, Problem> {
        let digest = token::presented(self.headers, NODE_TOKEN_HEADER).ok_or_else(refuse::unauthorized)?;
        let unknown = || super::removed_node::refuse_node(self.api, cluster, node, &digest);

        let entry = directory::find(view, cluster)?.ok_or_else(unknown)?;
        let token = token::node_token(view, cluster, &digest).map_err(dropped_is_unauthorized)?;
        let token = token.filter(|token| token.node_id == node).ok_or_else(unknown)?;

        let stored = quilt_kube_api::store::NODES
            .get(view, cluster, "", &token.node_name)
            .map_err(dropped_is_unauthorized)?
            .filter(|stored| stored.uid() == node)
            .ok_or_else(unknown)?;

        self.audit_event.sent_by_node(node);
        self.attempts.set_author(|| format!("quilt:node:{}", token.node_name));
        Ok(Agent { entry, token, node: stored })
    }

    /// Builds the cluster's in-memory index in `indexes` on worker threads, unless it exists. Before that,
    /// authenticates the request as the agent of `node`.
    pub(crate) async fn build_index<I: Index + Send + 'static>(
        &self,
        indexes: &Arc<Indexes<I>>,
        cluster: &str,
        node: &str,
    ) -> Result<(), Problem> {
        self.build_index_after(indexes, cluster, |view| self.agent(view, cluster, node).map(drop)).await
    }

    /// Works like [`Self::build_index`], for a request of the cluster's tenant.
    pub(crate) async fn build_tenant_index<I: Index + Send + 'static>(
        &self,
        indexes: &Arc<Indexes<I>>,
        cluster: &str,
    ) -> Result<(), Problem> {
        self.build_index_after(indexes, cluster, |view| self.tenant_cluster(view, cluster).map(drop)).await
    }

    async fn build_index_after<I: Index + Send + 'static>(
        &self,
        indexes: &Arc<Indexes<I>>,
        cluster: &str,
        authenticate: impl Fn(&View) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        if !indexes.is_built(cluster) {
            self.check(authenticate).await?;
            let view = self.replica().read(Consistency::Stale, self.remaining()).await?;
            indexes.build(self.api.store.parsers.place(Some(cluster), usize::MAX), &view, cluster).await;
        }
        Ok(())
    }

    /// Parses the query of a request for a tenant's cluster. A wrong credential is reported before a wrong query.
    pub(crate) async fn parse_query(&self, cluster: &str, query: &str) -> Result<Query, Problem> {
        let parsed = Query::parse(Some(query));
        if parsed.is_err() {
            self.check(|view| self.tenant_cluster(view, cluster)).await?;
        }
        parsed
    }
}

fn check_admin_role(key: &AdminKey, needed: Role) -> Result<(), Problem> {
    if key.role == AdminRole::View && needed > Role::View {
        let (error, hint) = AdminKey::READ_ONLY;
        return Err(refuse::with(Code::Forbidden, error).hint(hint));
    }
    Ok(())
}

fn unknown_key(view: &View) -> Problem {
    access::unavailable_while_starting(view, refuse::unauthorized())
}

/// Converts a read error. A deleted cluster whose data is gone gives 401 instead of 404, as a wrong credential does.
fn dropped_is_unauthorized(error: quilt_raft::ReadError) -> Problem {
    match Problem::from(error) {
        problem if problem.envelope().code == Code::NotFound => refuse::unauthorized(),
        problem => problem,
    }
}

/// An authenticated tenant.
pub(crate) struct Tenant {
    pub(crate) id: String,
    principal: Principal,
    /// Set if the request's own credential is short-lived. It limits the lifetime of credentials that the request
    /// creates.
    pub(crate) bound: Option<Arc<Bound>>,
    /// Compares for the transaction: credential, tenant, and the cluster if the path names one.
    pub(crate) compares: Vec<Compare>,
}

impl Tenant {
    /// Returns `None` for a principal that cannot act as a tenant. `named` is the tenant in the request's header.
    fn from_authenticated(authenticated: Authenticated, named: Option<&str>) -> Option<Self> {
        let Authenticated { principal, compares } = authenticated;
        let (id, bound) = match &principal {
            Principal::Tenant { id, bound, .. } => (id.clone(), bound.clone()),
            Principal::Limited(key) => (key.tenant.clone(), key.bound.clone()),
            Principal::Admin(key) => (named?.to_owned(), key.bound.clone()),
            Principal::User(_) => return None,
        };

        Some(Self { id, principal, bound, compares })
    }

    /// Returns the scope of this sender's idempotency keys. Senders with the same scope can get each other's recorded
    /// replies by repeating a request, and a reply can contain a new credential. An API key with a limited role, or a
    /// short-lived credential, must not get a stronger credential that way, so it has a scope of its own.
    pub(crate) fn sender(&self) -> String {
        match &self.principal {
            Principal::Limited(key) => format!("key:{}", key.id),
            Principal::Admin(key) => format!("operator:{}:{}", key.id, self.id),
            Principal::Tenant { key_id, .. } if self.bound.is_some() => format!("short-lived:{}:{key_id}", self.id),
            _ => format!("tenant:{}", self.id),
        }
    }

    /// Whether the key grants access to this cluster of the tenant.
    pub(crate) fn sees(&self, cluster: &str) -> bool {
        match &self.principal {
            Principal::Limited(key) => key.cluster.as_deref().is_none_or(|own| own == cluster),
            _ => true,
        }
    }

    /// Checks that the key has at least this role.
    ///
    /// # Errors
    /// 403 if the key has a lower role.
    pub(crate) fn must_have(&self, role: Role) -> Result<(), Problem> {
        match &self.principal {
            Principal::Limited(key) if key.role < role => Err(refuse::role(key.role, role)),
            Principal::Admin(key) => check_admin_role(key, role),
            _ => Ok(()),
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        access::identity(self.principal.clone(), self.compares.clone())
    }

    /// Authorizes writes of Kubernetes objects in the tenant's cluster.
    pub(crate) fn authorized(self, entry: Entry) -> Authorized {
        Authorized { identity: access::identity(self.principal, self.compares), cluster: entry.cluster }
    }
}

/// An authenticated agent.
pub(crate) struct Agent {
    pub(crate) entry: Entry,
    pub(crate) token: NodeToken,
    pub(crate) node: quilt_kube_api::store::StoredObject,
}

impl Agent {
    /// Authorizes writes as the control plane, because agents themselves have no permission to write objects.
    pub(crate) fn authorized(&self) -> Authorized {
        let guards = vec![self.token.compare.clone(), self.entry.exists()];
        Authorized { identity: Identity { guards, ..Identity::control_plane() }, cluster: self.entry.cluster.clone() }
    }
}

//! [`KubeRequest`]: one request on a Kubernetes path, with the ways it reads and writes state.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use quilt_objects::admission::review::Operation;
use quilt_objects::kinds::Kind;
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{Consistency, ReadError, View};
use quilt_values::status::Status;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::field_manager;
use crate::access::authz::{self, Attributes};
use crate::access::earlier_namespace::find_later_creation;
use crate::access::identity::{Identity, IdentityKind};
use crate::access::{Authorized, ClusterPath, Credentials, authorize};
use crate::http::negotiate::{PatchType, patch_type};
use crate::http::problem::{Problem, Refusal};
use crate::http::query::{DryRun, Query, ReadAt};
use crate::kubernetes::context::Api;
use crate::store::cluster_kinds::DefinitionVersion;
use crate::store::commit::{WriteOutcome, WritePlan};
use crate::write::admission::configured;
use crate::write::admission::reviews::{InProgress, Sent, review_body};
use crate::write::conversion::Hook;
use crate::write::{Attempts, ObjectWrite, object_key};

const BODY_BYTES_MAX: usize = 3 << 20;

/// The longest a read of a newer resourceVersion waits for this replica to catch up, and discovery for a leader.
const CATCH_UP: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(crate) struct KubeRequest {
    pub(crate) api: Arc<Api>,
    pub(crate) cluster: ClusterPath,
    pub(crate) kind: Arc<Kind>,
    /// The definition that `kind` was made from. `None` for built-in kinds.
    pub(crate) definition: Option<DefinitionVersion>,
    /// Empty for all namespaces, and for cluster-scoped kinds.
    pub(crate) namespace: String,
    /// Empty for the collection.
    pub(crate) name: String,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    /// Whether the answer is sent as protobuf. The headers then ask for the JSON from which it is made.
    pub(crate) wants_protobuf: bool,
    pub(crate) credentials: Credentials,
    /// What authorization decides on.
    pub(crate) attributes: Arc<Attributes>,
    /// Who sent the request and in which cluster, once it was authorized. A write can be planned on it, because its
    /// transaction requires that the credential has not changed.
    pub(crate) authorized: Option<Arc<Authorized>>,
    /// How long the request may wait for the replicas.
    pub(crate) deadline: Duration,
    /// The connection, if the client asks for another protocol on it.
    pub(crate) upgrade: Option<OnUpgrade>,
    pub(crate) in_progress: Weak<InProgress>,
}

impl KubeRequest {
    pub(crate) fn authorize(&self, view: &View) -> Result<Authorized, Problem> {
        authorize(&self.api.writer.authorizer, view, &self.credentials, &self.cluster, &self.attributes)
    }

    /// Checks that the definition of a custom kind has not changed since the request found it.
    fn check_definition(&self, view: &View) -> Result<(), Problem> {
        self.definition.as_ref().map_or(Ok(()), |definition| definition.check(view))
    }

    /// Whether the definition of a custom kind is unchanged in the latest state.
    pub(crate) async fn has_current_kind(&self) -> Result<bool, Problem> {
        let view = self.linearizable_view().await?;
        Ok(self.check_definition(&view).is_ok())
    }

    /// Whether it is a server-side apply.
    pub(crate) fn is_apply(&self) -> bool {
        self.attributes.verb == "patch" && patch_type(&self.headers) == Ok(PatchType::Apply)
    }

    /// `None` if no webhook converts the objects of this kind.
    pub(crate) fn conversion_hook(&self) -> Option<Hook> {
        let (cluster, timeout) = (self.cluster.id.as_str(), Hook::timeout_of(&self.query));
        Hook::new(&self.api.writer, cluster, &self.kind, self.definition.as_ref()?, timeout)
    }

    /// The record of an object, in the version of this request.
    pub(crate) async fn converted(&self, key: Key, record: Record) -> Result<Record, Problem> {
        let Some(hook) = self.conversion_hook() else { return Ok(record) };
        let mut records = [(key, record)];
        Box::pin(hook.records(&mut records)).await?;
        let [(_, record)] = records;
        Ok(record)
    }

    /// The key of object `name` of this request's kind and namespace.
    pub(crate) fn key(&self, name: &str) -> Result<Key, Problem> {
        self.key_of(&self.kind, &self.namespace, name)
    }

    /// The key of an object of any kind in this request's cluster.
    pub(crate) fn key_of(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Key, Problem> {
        object_key(self.cluster.id.as_str(), kind, namespace, name)
    }

    /// The prefix of this request's collection.
    pub(crate) fn prefix(&self) -> Result<KeyPrefix, Problem> {
        let (cluster, group, resource) = (self.cluster.id.as_str(), &self.kind.storage_group, &self.kind.plural);
        if self.namespace.is_empty() {
            KeyPrefix::resource(cluster, group, resource)
        } else {
            KeyPrefix::namespace(cluster, group, resource, &self.namespace)
        }
        .map_err(|error| Problem::bad_request(error.to_string()))
    }

    async fn stale_view(&self) -> Result<View, Problem> {
        Ok(self.api.replica.read(Consistency::Stale, self.deadline).await?)
    }

    pub(crate) async fn linearizable_view(&self) -> Result<View, Problem> {
        Ok(self.api.replica.read(Consistency::Linearizable, self.deadline).await?)
    }

    /// A view at `version` or newer; waits a little for this replica to get there.
    async fn view_not_older_than(&self, version: u64) -> Result<View, Problem> {
        let wait = self.deadline.min(CATCH_UP);
        match self.api.replica.read(Consistency::AtLeast(version.into()), wait).await {
            Ok(view) => Ok(view),
            Err(ReadError::Ahead { current }) => Err(Problem::version_ahead(version, current.get())),
            Err(error) => Err(error.into()),
        }
    }

    /// The latest state, or that of this replica while there is no leader.
    pub(crate) async fn newest_view(&self) -> Result<View, Problem> {
        match self.api.replica.read(Consistency::Linearizable, self.deadline.min(CATCH_UP)).await {
            Ok(view) => {
                self.authorize(&view)?;
                Ok(view)
            }
            Err(ReadError::NoLeader) => self.view(ReadAt::Any).await,
            Err(error) => Err(error.into()),
        }
    }

    /// The view that a read asks for, once the request is authorized.
    pub(crate) async fn view(&self, at: ReadAt) -> Result<View, Problem> {
        Ok(self.authorized_view(at).await?.0)
    }

    /// As [`KubeRequest::view`], with the authorized client. A refusal that depends on state is only returned from a
    /// linearizable view.
    pub(crate) async fn authorized_view(&self, at: ReadAt) -> Result<(View, Authorized), Problem> {
        let view = match at {
            ReadAt::Latest => self.linearizable_view().await?,
            ReadAt::Any => self.stale_view().await?,
            ReadAt::NotOlderThan(version) | ReadAt::Exact(version) => self.view_not_older_than(version).await?,
        };
        let check = |view: &View| {
            let authorized = self.authorize(view)?;
            // The kind is from a state of this replica, which is sufficient for a read of any state.
            if at != ReadAt::Any {
                self.check_definition(view)?;
            }
            Ok::<_, Problem>(authorized)
        };
        let (authorized, view) = match check(&view) {
            Ok(authorized) => (authorized, view),
            Err(refusal) if at == ReadAt::Latest || !refusal.rests_on_state() => return Err(refusal),
            Err(_) => {
                let latest = self.linearizable_view().await?;
                (check(&latest)?, latest)
            }
        };
        let ReadAt::Exact(version) = at else { return Ok((view, authorized)) };
        // The past is read with the permissions of the present.
        let Authorized { identity, cluster } = &authorized;
        if let Some(created) = find_later_creation(&view, &cluster.id, &self.attributes.namespace, version.into())? {
            let everywhere = Attributes { namespace: String::new(), ..Attributes::clone(&self.attributes) };
            if authz::allows(&self.api.writer.authorizer, &view, cluster, identity, &everywhere)?.is_none() {
                return Err(Status::too_old(version, created.get()).into());
            }
        }
        Ok((view.at(version.into())?, authorized))
    }

    /// Who sends the request, for what does not depend on permissions. `None` if this replica does not know the
    /// credential. A write needs its authorization anyway, so that is kept.
    ///
    /// Whoever acts as another user is still the sender, so that nobody gets the limits of others. Only operators count as
    /// that user: they have no limits themselves.
    pub(crate) async fn sender(&mut self, writes: bool) -> Result<Option<Cow<'_, Identity>>, Problem> {
        if self.credentials.is_impersonating() {
            let client = self.credentials.identify(&self.stale_view().await?)?;
            if client.as_ref().is_none_or(|client| client.kind != IdentityKind::Admin) {
                return Ok(client.map(Cow::Owned));
            }
        }
        if self.authorized.is_none() && (writes || self.credentials.is_impersonating()) {
            match self.authorized_view(ReadAt::Any).await {
                Ok((_, authorized)) => self.authorized = Some(Arc::new(authorized)),
                Err(refusal) if refusal.code() == 403 => {}
                Err(refusal) => return Err(refusal),
            }
        }
        match &self.authorized {
            Some(known) => Ok(Some(Cow::Borrowed(&known.identity))),
            None => Ok(self.credentials.identify(&self.stale_view().await?)?.map(Cow::Owned)),
        }
    }

    /// Refuses the request with `problem`, unless it is unauthorized: then that is the error.
    pub(crate) async fn refuse<T>(&self, problem: Problem) -> Result<T, Problem> {
        self.view(ReadAt::Any).await?;
        Err(problem)
    }

    /// Receives the body. Only an authorized client can make the replica spend memory on one.
    pub(crate) async fn read_body(&mut self, body: Body) -> Result<Bytes, Problem> {
        // The lookup of a custom kind has authorized the client already.
        if self.authorized.is_none() {
            self.authorized = Some(Arc::new(self.authorized_view(ReadAt::Any).await?.1));
        }
        Ok(self.api.read_body(body, BODY_BYTES_MAX).await?)
    }

    /// Commits what `plan` decides. The first plan uses the authorization from before the body was read. It is repeated
    /// on every later view, and the transaction requires that the credential is still valid.
    pub(crate) async fn write<T: Send>(
        &self,
        dry_run: DryRun,
        mut plan: impl FnMut(&ObjectWrite<'_>, &View) -> Result<WritePlan<T>, Problem> + Send,
    ) -> Result<WriteOutcome<T>, Problem> {
        let until = Instant::now() + self.deadline;
        let turn = Mutex::new(self.turn(until).await);
        let attempts = Attempts::of_request(&self.api.writer, self.credentials.trail().clone(), self.sent());
        // Whether an apply is a conflict depends on the owners of the fields.
        let converted = self.conversion_hook().map(|hook| attempts.converted_kind(hook, self.is_apply()));
        let mut known = self.authorized.clone();
        let mut authorized_plan = |view: &View| {
            let authorized = match known.take() {
                Some(known) => known,
                None => Arc::new(self.authorize(view)?),
            };
            let Authorized { identity, cluster } = &*authorized;
            let author = self.author(view, identity)?;
            attempts.set_author(|| author);
            self.check_definition(view)?;
            let write = ObjectWrite {
                writer: &self.api.writer,
                attempts: &attempts,
                identity,
                cluster,
                kind: converted.as_ref().unwrap_or(&self.kind),
                namespace: &self.namespace,
                name: &self.name,
                field_manager: Some(field_manager::of(self)?),
                dry_run,
            };
            let definition = self.definition.iter().map(DefinitionVersion::unchanged).collect();
            let planned = plan(&write, view);
            // Nobody waits for the webhooks of another request.
            attempts.require_complete().inspect_err(|_| *turn.lock() = None)?;
            Ok(planned?.with_compares(identity.guards.clone()).with_compares(definition))
        };
        let outcome = loop {
            let was_contended = AtomicBool::new(false);
            let contended = || {
                was_contended.store(true, Ordering::Relaxed);
                Problem::conflict(&self.kind, &self.name, "too many other writers changed it at the same time")
            };
            let outcome = attempts.commit(until, dry_run, &mut authorized_plan, contended).await;
            if outcome.is_ok() || !was_contended.into_inner() || turn.lock().is_some() {
                break outcome;
            }
            // Others have charged the same quota, and the next ones take turns.
            let Some(taken) = self.turn(attempts.extend(until)).await else { break outcome };
            *turn.lock() = Some(taken);
        };
        if let Some(request) = self.in_progress.upgrade() {
            request.warnings.lock().extend(attempts.take_warnings());
        }
        outcome
    }

    /// How the history names the sender, who acts as `identity`.
    pub(crate) fn author(&self, view: &View, identity: &Identity) -> Result<String, Problem> {
        if !self.credentials.is_impersonating() {
            return Ok(identity.author());
        }
        let sender = self.credentials.identify(view)?.ok_or_else(Problem::unauthorized)?;
        Ok(format!("{} as {}", sender.author(), identity.author()))
    }

    fn sent(&self) -> Sent {
        let option = |name| self.query.get(name).map(str::to_owned);
        let is_binding = self.attributes.group.is_empty() && self.attributes.resource == "bindings";
        Sent {
            subresource: if is_binding { "binding".to_owned() } else { self.attributes.subresource.clone() },
            field_manager: option("fieldManager"),
            field_validation: option("fieldValidation"),
            in_progress: Weak::clone(&self.in_progress),
        }
    }

    /// Has webhooks and policies review the body of a request to a subresource. Returns it with their changes.
    pub(crate) async fn review(&self, operation: Operation, dry_run: DryRun, body: Value) -> Result<Value, Problem> {
        if configured::in_force(&self.api.writer, self.cluster.id.as_str())?.is_none() {
            return Ok(body);
        }
        let reviewed = self
            .write(dry_run, |write, view| review_body(write, view, operation, body.clone()).map(WritePlan::Unchanged));
        Ok(Box::pin(reviewed).await?.answer)
    }

    /// Waits for this request's turn, if it may create an object in a namespace with quotas. One that names its object
    /// seldom competes with others.
    async fn turn(&self, until: Instant) -> Option<OwnedMutexGuard<()>> {
        if !self.name.is_empty() {
            return None;
        }
        self.api.writer.turns.take(self.cluster.id.as_str(), &self.namespace, until).await
    }
}

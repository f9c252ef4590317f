//! [`KubeRequest`]: a request about objects of one kind. [`KubeRequest::write`] is how every verb commits its changes.
//!
//! Concurrent writes that charge the same ResourceQuota make each other fail. So requests that create objects in a
//! namespace with quotas run one at a time: a request has its *turn* while it holds the namespace's lock.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quilt_objects::admission::review::Operation;
use quilt_objects::kinds::Kind;
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{Feature, View};
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::cluster_request::ClusterRequest;
use super::field_manager;
use crate::access::limits::ListSeats;
use crate::access::{Authorized, author};
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::store::candidates::Listing;
use crate::store::cluster_kinds::DefinitionVersion;
use crate::store::commit::{WriteOutcome, WritePlan};
use crate::write::admission::configured;
use crate::write::admission::reviews::{Sent, review_body};
use crate::write::conversion::Hook;
use crate::write::{Attempts, ObjectWrite};

#[derive(Clone)]
pub(crate) struct KubeRequest {
    pub(crate) common: ClusterRequest,
    pub(crate) kind: Arc<Kind>,
}

impl Deref for KubeRequest {
    type Target = ClusterRequest;

    fn deref(&self) -> &ClusterRequest {
        &self.common
    }
}

impl DerefMut for KubeRequest {
    fn deref_mut(&mut self) -> &mut ClusterRequest {
        &mut self.common
    }
}

impl KubeRequest {
    /// Exchanges the seats of a read for those of a long list. Returns `None` for a request that takes no seats.
    pub(crate) async fn take_list_seats(&self, listing: Listing) -> Result<Option<ListSeats>, Problem> {
        let Some(place) = &self.place else { return Ok(None) };
        if let Some(request) = self.in_progress.upgrade() {
            *request.seat.lock() = None;
        }
        Box::pin(ListSeats::take(place, listing)).await.map(Some)
    }

    /// Returns the conversion webhook of this kind, if it has one.
    pub(crate) fn conversion_hook(&self) -> Option<Hook> {
        let cluster = self.cluster.id.as_str();
        let timeout = Hook::timeout_of(&self.query);
        Hook::new(&self.api.writer, cluster, &self.kind, self.definition.as_ref()?, timeout)
    }

    /// Converts the record of an object to the API version of this request, if a webhook has to do that.
    pub(crate) async fn converted(&self, key: Key, record: Record) -> Result<Record, Problem> {
        let Some(hook) = self.conversion_hook() else { return Ok(record) };
        let mut records = [(key, record)];
        Box::pin(hook.records(&mut records)).await?;
        let [(_, record)] = records;
        Ok(record)
    }

    /// Returns the key of the object `name` in this request's kind and namespace.
    pub(crate) fn key(&self, name: &str) -> Result<Key, Problem> {
        self.key_of(&self.kind, &self.namespace, name)
    }

    /// Returns the key prefix of this request's collection.
    pub(crate) fn prefix(&self) -> Result<KeyPrefix, Problem> {
        let cluster = self.cluster.id.as_str();
        let group = &self.kind.storage_group;
        let resource = &self.kind.plural;
        if self.namespace.is_empty() {
            KeyPrefix::resource(cluster, group, resource)
        } else {
            KeyPrefix::namespace(cluster, group, resource, &self.namespace)
        }
        .map_err(|error| Problem::bad_request(error.to_string()))
    }

    /// Commits the transaction that `plan` builds from a snapshot of the state. `plan` is called again if another write
    /// interferes.
    ///
    /// The first attempt reuses the authorization that was made before the request's body was read. Every later attempt
    /// authorizes the request again. The transaction requires that the credential is still valid.
    pub(crate) async fn write<T: Send>(
        &self,
        dry_run: DryRun,
        mut plan: impl FnMut(&ObjectWrite<'_>, &View) -> Result<WritePlan<T>, Problem> + Send,
    ) -> Result<WriteOutcome<T>, Problem> {
        let until = Instant::now() + self.deadline;
        let turn = Mutex::new(self.take_quota_turn(until).await);
        let attempts = Attempts::of_request(&self.api.writer, self.credentials.audit_event().clone(), self.sent());
        // Some calls of the conversion webhook only serve to update `managedFields`. If such a call fails, a
        // server-side apply must fail too, because `managedFields` decides whether the apply is a conflict.
        let converted = self.conversion_hook().map(|hook| attempts.converted_kind(hook, self.is_apply()));

        let mut known = self.authorized.clone();
        let mut authorized_plan = |view: &View| {
            let authorized = match known.take() {
                Some(known) => known,
                None => Arc::new(self.authorize(view)?),
            };

            let Authorized { identity, cluster } = &*authorized;
            let author = self.author(view, identity)?;
            let records_commands = self.api.replica.is_active(Feature::Commands);
            attempts.set_author(|| if records_commands { author::of_request(author, &self.headers) } else { author });

            self.check_definition(view)?;
            let write = ObjectWrite {
                writer: &self.api.writer,
                attempts: &attempts,
                identity,
                cluster,
                kind: converted.as_ref().unwrap_or(&self.kind),
                namespace: &self.namespace,
                name: &self.name,
                field_manager: Some(field_manager::for_request(self)?),
                dry_run,
            };
            let definition = self.definition.iter().map(DefinitionVersion::unchanged).collect();

            let planned = plan(&write, view);
            if let Err(unanswered) = attempts.require_complete() {
                // An admission or conversion webhook has to be called first. Give up the turn, so that other requests
                // do not wait for that call.
                *turn.lock() = None;
                return Err(unanswered);
            }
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

            // Every attempt has conflicted with other writes. If the namespace has quotas, those writes may all be
            // charging the same quota, so wait for the turn and try again.
            let Some(taken) = self.take_quota_turn(attempts.extend(until)).await else { break outcome };
            *turn.lock() = Some(taken);
        };

        if let Some(request) = self.in_progress.upgrade() {
            request.warnings.lock().extend(attempts.take_warnings());
        }
        outcome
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

    /// Lets admission webhooks and policies review `body`, the object that a client has sent to a subresource. Returns
    /// the object with their changes.
    pub(crate) async fn review(&self, operation: Operation, dry_run: DryRun, body: Value) -> Result<Value, Problem> {
        if configured::in_force(&self.api.writer, self.cluster.id.as_str())?.is_none() {
            return Ok(body);
        }

        let reviewed = self
            .write(dry_run, |write, view| review_body(write, view, operation, body.clone()).map(WritePlan::Unchanged));
        Ok(Box::pin(reviewed).await?.answer)
    }

    /// Waits for this request's turn, if it may create an object in a namespace with quotas. A request whose path names
    /// an object seldom competes with others, and takes no turn.
    async fn take_quota_turn(&self, until: Instant) -> Option<OwnedMutexGuard<()>> {
        if !self.name.is_empty() {
            return None;
        }
        self.api.writer.turns.take(self.cluster.id.as_str(), &self.namespace, until).await
    }
}

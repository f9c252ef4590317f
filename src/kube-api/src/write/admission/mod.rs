//! Runs [the admission chain](quilt_objects::admission::admit) for a write through the Kubernetes API or the Quilt API,
//! and plans the transaction that stores the admitted object.
//!
//! The chain itself is pure. [`ApiHost`] gives it access to the stored state, and adds the steps that depend on the
//! author of the write or on the cluster's free addresses and ports.

pub(crate) mod configured;
mod effects;
pub(crate) mod escalation;
mod k3s;
pub(crate) mod node_restriction;
mod parameters;
mod reserved;
mod reviewer;
pub mod reviews;
mod stored_form;
pub(crate) mod turns;

use quilt_api_types::tenants::PodSecurityLevel;
pub use quilt_objects::admission::Part;
use quilt_objects::admission::pod_security::{self, Level, Policy};
use quilt_objects::admission::priority::Class;
use quilt_objects::admission::review::Reviews;
use quilt_objects::admission::warning::Topic;
use quilt_objects::admission::{self as chain, Author, Host, Outcome, Request, Resource, Settings, dynamic};
use quilt_objects::apply;
use quilt_objects::codec::record::put_back;
use quilt_objects::kinds::Kind;
use quilt_objects::rules::hooks::default_service_account;
use quilt_objects::rules::validate::Rules;
use quilt_proto::{Compare, Key, KeyPrefix, Op, Record, Revision};
use quilt_raft::{Feature, Limit, View};
use quilt_values::field;
use quilt_values::status::Status;
use serde_json::Value;

pub use self::reviewer::reviewer_of_controller;
use super::lifecycle::{self, Claims, priorities};
use super::{ObjectWrite, api_only, metadata};
use crate::access::identity::IdentityKind;
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::store::commit::WritePlan;
use crate::store::directory::Cluster;
use crate::store::{self, NAMESPACES, StoredObject, records};

/// The most bytes of other objects that are read only to warn about them.
const SAMPLE_BYTES_MAX: usize = 16 << 20;

/// Fills in the defaults of a new object and validates it, with those steps of admission that need no stored state.
///
/// # Errors
/// The object is invalid.
pub fn create(kind: &Kind, object: &mut Value) -> Result<(), Problem> {
    Ok(chain::check_alone(kind, object)?)
}

/// Admits `object`, and plans the transaction that writes it at `key`. `stored` is the version that it replaces, both
/// parsed and as a record.
pub(super) fn plan(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    key: &Key,
    stored: Option<(&Value, &Record)>,
    mut object: Value,
) -> Result<WritePlan<Value>, Problem> {
    let replica = &write.store().replica;
    let scrutiny = reviews::for_object(write, view)?;
    let unreviewed = Reviews::default();

    // The control plane writes under its own identity what the agent of a node reports, and the objects that replicas
    // keep up to date. Refusing such a write under newer validation rules would only leave the object outdated, so the
    // write is validated by the oldest rules.
    let is_own = write.identity.kind == IdentityKind::ControlPlane;
    let request = Request {
        cluster: &write.cluster.id,
        kind: write.kind,
        namespace: write.namespace,
        part,
        old: stored.map(|(old, _)| old),
        author: Author::Client { user: &write.identity.user, groups: &write.identity.groups },
        is_dry_run: write.dry_run == DryRun::All,
        now: write.attempts.now(),
        settings: Settings {
            pod_checks: true,
            service_account_tokens: true,
            toleration_secs: Some(write.cluster.toleration_secs().into()),
            pod_security_floor: Some(pod_security_floor(write.cluster)),
            rules: if is_own { Rules::LEVEL_1 } else { Rules::at(replica.feature_level()) },
        },
        reviews: scrutiny.reviews.as_deref().unwrap_or(&unreviewed),
    };
    let request = Request { settings: api_only::adjust(write, request.settings), ..request };
    let has_no_account = api_only::stays_without_account(write, &object);

    // Discard the warnings of an earlier attempt to plan this write.
    write.attempts.take_warnings();
    let mut host =
        ApiHost { write, view, part, key, stored, has_no_account, claims: Claims::default(), outcome: Outcome::Stored };
    let charged = chain::admit(&mut host, &request, &mut object)?;

    if part == Part::Main && write.store().api_only.is_none() {
        effects::warn_of_no_effect(&host, key, request.old, &object)?;
        if !replica.is_active(Feature::K3sConventions)
            && let Some(warning) = k3s::check_before_upgrade(key, &object)
        {
            host.warn(Topic::NoEffect, warning);
        }
    }

    let write_op = match (host.outcome, stored) {
        // The chain has given the object the stored resourceVersion too.
        (Outcome::Unchanged, Some(_)) => return Ok(WritePlan::Unchanged(object)),
        (Outcome::Removed, _) => Op::delete(key),
        _ => records::put(write.store(), write.kind, key, &object)?,
    };
    let is_still_as_read = match stored {
        Some((_, record)) => Compare::at(key, Revision::new(record.mod_revision)),
        None => Compare::absent(key),
    };

    let mut ops = vec![write_op];
    let mut compares = vec![is_still_as_read];

    compares.extend(host.claims.compares);
    ops.extend(host.claims.ops);

    // Require that each ResourceQuota whose usage this write raises (*charges*) is unchanged, so that two writers that
    // charge the same quota cannot both succeed at once, whichever replicas they use.
    compares.extend(charged.iter().map(|quota| Compare::at(&quota.key, quota.revision)));
    ops.extend(charged.iter().map(|quota| Op::from(put_back(quota))));

    if let Some(guard) = scrutiny.guard {
        compares.push(guard);
    }

    // The object is itself an admission webhook configuration, a policy or a policy's binding.
    if write.kind.group == dynamic::GROUP {
        compares.extend(parameters::check_access(write, view, request.old, &object)?);
        if let Some(marker) = configured::mark_change(&write.cluster.id) {
            ops.push(marker);
        }
    }

    if !charged.is_empty() {
        write.writer.turns.note_quota_charge(&write.cluster.id, write.namespace);
    }

    Ok(WritePlan::commit(compares, ops, object))
}

const fn pod_security_floor(cluster: &Cluster) -> Level {
    match cluster.pod_security_floor {
        PodSecurityLevel::Privileged => Level::Privileged,
        PodSecurityLevel::Baseline => Level::Baseline,
        PodSecurityLevel::Restricted => Level::Restricted,
    }
}

/// The admission chain's access to the state, for one write through the API.
struct ApiHost<'a> {
    write: &'a ObjectWrite<'a>,
    view: &'a View,
    part: Part,
    key: &'a Key,
    stored: Option<(&'a Value, &'a Record)>,
    /// Whether the object is a Pod that is stored without the default service account.
    has_no_account: bool,
    /// The preconditions and operations that the steps of admission add to the transaction.
    claims: Claims,
    outcome: Outcome,
}

impl<'a> ApiHost<'a> {
    fn old(&self) -> Option<&'a Value> {
        self.stored.map(|(old, _)| old)
    }
}

impl Host for ApiHost<'_> {
    type Error = Problem;

    fn get(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Result<Option<StoredObject>, Problem> {
        let Ok(key) = Key::new(&self.write.cluster.id, resource.group, resource.plural, namespace, name) else {
            return Ok(None);
        };
        Ok(self.view.get(&key)?.map(|record| store::parse(&key, &record)).transpose()?)
    }

    fn list(&self, resource: Resource<'_>, namespace: &str) -> Result<Vec<StoredObject>, Problem> {
        let prefix = KeyPrefix::namespace(&self.write.cluster.id, resource.group, resource.plural, namespace);
        Ok(store::list(self.view, prefix.ok(), |_| true)?)
    }

    fn list_first(
        &self,
        resource: Resource<'_>,
        namespace: &str,
        count: usize,
    ) -> Result<(Vec<StoredObject>, usize), Problem> {
        let Ok(prefix) = KeyPrefix::namespace(&self.write.cluster.id, resource.group, resource.plural, namespace)
        else {
            return Ok((Vec::new(), 0));
        };

        let page = self.view.scan(&prefix, None, Limit { records: count, bytes: SAMPLE_BYTES_MAX })?;
        let total = if page.more { self.view.revisions(&prefix)?.len() } else { page.records.len() };
        let objects = page.records.iter().map(|(key, record)| store::parse(key, record));
        Ok((objects.collect::<Result<_, _>>()?, total))
    }

    fn pod_security_policy(&self, namespace: &str) -> Result<Policy, Problem> {
        let Some(key) = NAMESPACES.key(&self.write.cluster.id, "", namespace) else { return Ok(Policy::default()) };

        // This runs for every new Pod, so only a namespace that mentions a Pod Security label is parsed.
        let has_labels = |record: &Record| store::contains(&record.value, pod_security::PREFIX.as_bytes());
        let Some(record) = self.view.get_cached(&key)?.filter(has_labels) else { return Ok(Policy::default()) };

        let namespace = store::parse(&key, &record)?.value;
        Ok(Policy::read(|label| field::text(&namespace, &["metadata", "labels", label])))
    }

    fn warn(&self, topic: Topic, warning: String) {
        self.write.attempts.warn(topic, warning);
    }

    fn annotate(&self, key: &'static str, value: &str) {
        self.write.attempts.audit_event().annotate(key, value);
    }

    fn default_classes(&self) -> Result<Vec<Class>, Problem> {
        priorities::defaults(self.view, &self.write.cluster.id)
    }

    fn record_owners(&self, object: &mut Value) {
        match self.old() {
            Some(old) => reserved::keep_placement(self.write.identity, self.write.kind, old, object),
            None => reserved::forget_placement(self.write.identity, self.write.kind, object),
        }

        if self.has_no_account {
            api_only::remove_default_account(object);
        }
        self.write.track(self.part, self.old(), object);

        // Put the default service account back for validation, which compares the new Pod with the stored Pod. For that
        // comparison, the stored Pod was given the default account too.
        if self.has_no_account
            && let Some(spec) = field::get_mut(object, &["spec"])
        {
            default_service_account(spec);
        }
    }

    fn check(&mut self, object: &mut Value) -> Result<(), Problem> {
        let ObjectWrite { identity, kind, .. } = *self.write;
        if self.has_no_account {
            api_only::remove_default_account(object);
        }

        api_only::check(self.write, self.view, self.stored.is_none(), object)?;
        reserved::check(identity, kind, self.old(), object)?;
        node_restriction::restrict(identity, kind, self.part, self.old(), object)?;

        self.claims = (lifecycle::for_kind(kind).admit)(self.write, self.view, self.part, self.old(), object)?;
        if self.stored.is_none() && self.view.get(self.key)?.is_some() {
            return Err(Status::already_exists(kind.into(), self.key.parts().name).into());
        }

        Ok(())
    }

    fn allocate(&mut self, object: &mut Value) -> Result<Outcome, Problem> {
        let lifecycle = lifecycle::for_kind(self.write.kind);
        let context = self.write.allocation(self.view);

        let is_deletion_complete = metadata::is_deleting(object)
            && metadata::finalizers(object).is_empty()
            && field::int(object, &["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0) == 0
            && (lifecycle.is_removable)(object);
        if is_deletion_complete {
            self.claims = (lifecycle.allocate)(&context, self.old(), None)?;
            self.outcome = Outcome::Removed;
            return Ok(self.outcome);
        }

        let allocated = (lifecycle.allocate)(&context, self.old(), Some(object))?;
        self.claims.compares.extend(allocated.compares);
        self.claims.ops.extend(allocated.ops);

        if let Some((old, record)) = self.stored {
            apply::keep_times(old, object);
            if records::same(old, object) && records::is_in_storage_version(self.write.kind, record) {
                self.outcome = Outcome::Unchanged;
            }
        }

        Ok(self.outcome)
    }
}

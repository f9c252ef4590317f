//! Runs [the admission chain](quilt_objects::admission::admit) for what controllers write, on their own view of the
//! cluster.

use std::sync::Arc;

use quilt_objects::admission::pod_security::Policy;
use quilt_objects::admission::priority::Class;
use quilt_objects::admission::review::{Action, Operation, Reviewer, Reviews, Subject, Unanswered};
use quilt_objects::admission::{self as chain, Author, Host, Part, Request, Resource, Settings};
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::validate::Rules;
use quilt_proto::Key;
use quilt_values::document;
use quilt_values::status::Status;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::object::Facts;
use crate::pace::choose_pause;
use crate::plan::{EventType, ObjectReference, Plan, Write};
use crate::reconcile::Controller;
use crate::view::{Allowance, LoadError, View};
use crate::{pods, typed};

/// A refused object is tried again after this time. What makes room for it wakes its owner before.
const RETRY_SECS: u64 = 30;
/// The same if a webhook or a policy has refused it. Nothing tells when that would allow it.
const REVIEW_RETRY_SECS: u64 = 5;

impl Controller {
    /// The service account in `kube-system` that it appears as to webhooks and policies while it reconciles `key`.
    pub(crate) fn account(self, key: &Key) -> &'static str {
        match self {
            Self::Autoscaler => "horizontal-pod-autoscaler",
            Self::Workload => "workload-controller",
            Self::Deployment => "deployment-controller",
            Self::ReplicaSet if key.parts().group.is_empty() => "replication-controller",
            Self::ReplicaSet => "replicaset-controller",
            Self::StatefulSet => "statefulset-controller",
            Self::DaemonSet => "daemon-set-controller",
            Self::CronJob => "cronjob-controller",
            Self::Job => "job-controller",
            Self::Endpoints => "endpoint-controller",
            Self::LoadBalancer => "service-controller",
            Self::Budget => "disruption-controller",
            Self::Node => "node-controller",
            Self::Termination => "pod-garbage-collector",
            Self::Garbage => "generic-garbage-collector",
            Self::NamespaceDefaults => "service-account-controller",
            Self::Namespace => "namespace-controller",
            Self::Aggregation => "clusterrole-aggregation-controller",
            Self::Quota => "resourcequota-controller",
            Self::Claim | Self::Volume => "persistent-volume-binder",
            Self::Ephemeral => "ephemeral-volume-controller",
            Self::Attachment => "attachdetach-controller",
            _ => "quilt-controller",
        }
    }

    /// The reviews of one reconcile.
    pub(crate) fn reviews(self, reviewer: Option<Arc<dyn Reviewer>>) -> Reviews {
        Reviews::new(reviewer).through(if self == Self::Autoscaler { "scale" } else { "" })
    }
}

/// Why an object is not written.
struct Refusal {
    message: String,
    retry_secs: u64,
}

/// How the owner of a new object reports about it.
pub struct Report<'a> {
    pub owner: &'a ObjectReference,
    /// The message if the object is created.
    pub created: String,
    /// The start of the message if it is refused.
    pub refused: &'a str,
}

impl<'a> Report<'a> {
    /// The report about a Pod.
    #[must_use]
    pub fn pod(owner: &'a ObjectReference, name: &str) -> Self {
        Self { owner, created: format!("Created pod: {name}"), refused: "Error creating: " }
    }
}

impl Plan {
    /// Creates an object if it is admitted, and reports that in an Event. Returns whether it is.
    ///
    /// Once an object was refused, the plan creates no others in this way: most likely they would be refused too.
    ///
    /// # Errors
    /// State could not be read.
    pub fn admit(
        &mut self,
        view: &View<'_>,
        key: Key,
        mut value: Value,
        now: Timestamp,
        report: Report<'_>,
    ) -> Result<bool, LoadError> {
        if self.refusal.is_some() {
            return Ok(false);
        }
        if view.settings.rules >= Rules::LEVEL_2 && key.parts().resource == "pods" {
            pods::set_name_prefix(&mut value);
        }
        let refusal = match view.allowance {
            Allowance::Refused(why) => Some(Refusal { message: why.to_owned(), retry_secs: RETRY_SECS }),
            Allowance::Objects(most) if !self.may_admit(most) => return Ok(false),
            Allowance::Objects(_) => self.run_chain(view, &key, None, &mut value, now)?,
        };
        if let Some(Refusal { message: refusal, retry_secs }) = refusal {
            let message = format!("{}{refusal}", report.refused);
            self.record_event(report.owner.clone(), EventType::Warning, "FailedCreate", message);
            self.requeue(now.plus_secs(retry_secs));
            self.refusal = Some(refusal);
            return Ok(false);
        }
        self.record_event(report.owner.clone(), EventType::Normal, "SuccessfulCreate", report.created);
        self.admitted.insert(key.clone());
        self.pause += choose_pause(&value);
        self.create(key, value);
        Ok(true)
    }

    /// Admits what the plan writes without [`Plan::admit`]. If anything is refused, the whole plan has to wait. So it does if
    /// a reviewer has not answered yet.
    pub(crate) fn admit_others(mut self, view: &View<'_>, now: Timestamp) -> Result<Self, LoadError> {
        for at in 0..self.writes.len() {
            if let Some(Refusal { message, retry_secs }) = self.admit_write(view, at, now)? {
                tracing::info!(refusal = message, "admission keeps a controller from its work");
                let mut waiting = Self::nothing();
                waiting.requeue(now.plus_secs(retry_secs));
                return Ok(waiting);
            }
        }
        Ok(if view.reviews.are_incomplete() { Self::nothing() } else { self })
    }

    /// Admits the write at this position. Only a reviewer has a say in updates and deletions.
    fn admit_write(&mut self, view: &View<'_>, at: usize, now: Timestamp) -> Result<Option<Refusal>, LoadError> {
        let (key, old) = match &self.writes[at] {
            Write::Create { key, .. } if !self.admitted.contains(key) => (key.clone(), None),
            Write::Delete { key, .. } => {
                let Some((kind, old)) = load_if_reviewed(view, key)? else { return Ok(None) };
                return review_deletion(view, kind, &old);
            }
            Write::Update(new) => {
                let Some((kind, old)) = load_if_reviewed(view, &new.key)? else { return Ok(None) };
                if is_deleted(&new.value) && !is_deleted(&old.value) {
                    return review_deletion(view, kind, &old);
                }
                // What is charged to a quota is a part of admission, and not reviewed itself.
                let update = view.reviews.update(kind, Part::Whole, &old.value, &new.value);
                if kind.plural == "resourcequotas" || !view.reviews.are_wanted(update) {
                    return Ok(None);
                }
                (old.key, Some(old.value))
            }
            _ => return Ok(None),
        };
        let mut value = self.writes[at].value_mut().map(Value::take).unwrap_or_default();
        let refusal = self.run_chain(view, &key, old.as_ref(), &mut value, now)?;
        if let Some(written) = self.writes[at].value_mut() {
            *written = value;
        }
        Ok(refusal)
    }

    /// Completes an object and charges its quotas. Returns why it is refused, if it is.
    fn run_chain(
        &mut self,
        view: &View<'_>,
        key: &Key,
        old: Option<&Value>,
        value: &mut Value,
        now: Timestamp,
    ) -> Result<Option<Refusal>, LoadError> {
        let parts = key.parts();
        let Some(kind) = registry().stored(parts.group, parts.resource) else { return Ok(None) };
        let request = Request {
            cluster: view.cluster.id(),
            kind,
            namespace: parts.namespace,
            part: Part::Whole,
            old,
            author: Author::Controller,
            is_dry_run: false,
            now,
            settings: Settings {
                pod_checks: true,
                service_account_tokens: true,
                toleration_secs: Some(view.settings.pod_toleration_secs),
                pod_security_floor: view.settings.pod_security_floor,
                rules: view.settings.rules,
            },
            reviews: view.reviews,
        };
        match chain::admit(&mut ControllerHost { view, plan: self }, &request, value) {
            Ok(charged) => charged.into_iter().for_each(|quota| self.replace(quota)),
            // The plan goes on to find all its questions, and is then discarded.
            Err(Stop::Unanswered) => {}
            Err(Stop::Refused(why)) => return Ok(Some(why)),
            Err(Stop::Unreadable(error)) => return Err(error),
        }
        if old.is_none() {
            self.rely_on_namespace(view, parts.namespace);
        }
        Ok(None)
    }

    /// A new quota rewrites its namespace, as a Pod Security label does. So an object that was planned without either is not
    /// created after it.
    fn rely_on_namespace(&mut self, view: &View<'_>, namespace: &str) {
        let namespace = view.cluster.key("", "namespaces", "", namespace).filter(|_| !namespace.is_empty());
        if let Some(namespace) = namespace.and_then(|key| view.cluster.get(&key))
            && !self.relies_on.iter().any(|(key, _)| *key == namespace.key)
        {
            self.rely_on(&namespace.key, namespace.revision);
        }
    }

    /// Writes an object, in place of the version that the plan writes already.
    fn replace(&mut self, object: StoredObject) {
        match self.writes.iter_mut().find(|write| matches!(write, Write::Update(known) if known.key == object.key)) {
            Some(known) => *known = Write::Update(object),
            None => self.writes.push(Write::Update(object)),
        }
    }
}

/// The stored object and its kind, if the reviewer may want to see any change of it.
fn load_if_reviewed(view: &View<'_>, key: &Key) -> Result<Option<(&'static Kind, StoredObject)>, LoadError> {
    if !view.reviews.are_on() {
        return Ok(None);
    }
    let parts = key.parts();
    let Some(kind) = registry().stored(parts.group, parts.resource) else { return Ok(None) };
    let is_wanted = |operation, subresource| view.reviews.are_wanted(Action { operation, kind, subresource });
    if is_wanted(Operation::Delete, "")
        || ["", "status", "scale"].into_iter().any(|part| is_wanted(Operation::Update, part))
    {
        return Ok(view.load(key)?.map(|old| (kind, old)));
    }
    Ok(None)
}

fn is_deleted(object: &Value) -> bool {
    typed::Metadata(object).deletion_timestamp().is_some()
}

/// An object that is marked as deleted was reviewed when it got the mark.
fn review_deletion(view: &View<'_>, kind: &Kind, old: &StoredObject) -> Result<Option<Refusal>, LoadError> {
    if is_deleted(&old.value) {
        return Ok(None);
    }
    let (parts, options) = (old.key.parts(), json!({"preconditions": {"uid": old.uid()}}));
    let subject = Subject {
        action: Action { operation: Operation::Delete, kind, subresource: "" },
        namespace: parts.namespace,
        name: parts.name,
        old: Some(&old.value),
        options: Some(&options),
        is_dry_run: false,
    };
    let namespace = || {
        let key = view.cluster.key("", "namespaces", "", parts.namespace);
        let found = key.map_or(Ok(None), |key| view.load(&key));
        found.map(|found| found.map(|stored| stored.value)).map_err(Stop::Unreadable)
    };
    match view.reviews.ask_about_body(&subject, Value::Null, namespace, drop) {
        Ok(_) | Err(Stop::Unanswered) => Ok(None),
        Err(Stop::Refused(refusal)) => Ok(Some(refusal)),
        Err(Stop::Unreadable(error)) => Err(error),
    }
}

struct ControllerHost<'a> {
    view: &'a View<'a>,
    plan: &'a Plan,
}

enum Stop {
    Refused(Refusal),
    Unanswered,
    Unreadable(LoadError),
}

impl From<Status> for Stop {
    fn from(status: Status) -> Self {
        let retry_secs = if status.decided.is_some() { REVIEW_RETRY_SECS } else { RETRY_SECS };
        Self::Refused(Refusal { message: status.message, retry_secs })
    }
}

impl From<Unanswered> for Stop {
    fn from(Unanswered: Unanswered) -> Self {
        Self::Unanswered
    }
}

impl Host for ControllerHost<'_> {
    type Error = Stop;

    fn get(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Result<Option<StoredObject>, Stop> {
        let key = self.view.cluster.key(resource.group, resource.plural, namespace, name);
        key.map_or(Ok(None), |key| self.view.load(&key)).map_err(Stop::Unreadable)
    }

    fn list(&self, resource: Resource<'_>, namespace: &str) -> Result<Vec<StoredObject>, Stop> {
        let all = || self.view.cluster.resource(resource.group, resource.plural, namespace);
        let records: Result<Vec<_>, _> = all().map(|cached| self.view.source.record(&cached.key)).collect();
        if !document::fit_when_parsed(
            records.map_err(Stop::Unreadable)?.iter().flatten().map(|record| &record.value[..]),
        ) {
            return Err(Status::too_large(document::TOO_MANY_VALUES).into());
        }
        let mut found = Vec::new();
        for cached in all() {
            let written = self.plan.writes.iter().find_map(|write| match write {
                Write::Update(written) if written.key == cached.key => Some(written.clone()),
                _ => None,
            });
            found.extend(match written {
                Some(written) => Some(written),
                None => self.view.load_if_current(cached).map_err(Stop::Unreadable)?,
            });
        }
        Ok(found)
    }

    fn pod_security_policy(&self, namespace: &str) -> Result<Policy, Stop> {
        let cluster = self.view.cluster;
        let namespace = cluster.key("", "namespaces", "", namespace).and_then(|key| cluster.get(&key));
        Ok(Policy::read(|label| namespace?.labels.get(label).map(String::as_str)))
    }

    fn default_classes(&self) -> Result<Vec<Class>, Stop> {
        let classes = self.view.cluster.resource("scheduling.k8s.io", "priorityclasses", "");
        let marked = classes.filter_map(|class| match &class.facts {
            Facts::Priority(class) if class.global_default => Some(class.as_ref().clone()),
            _ => None,
        });
        Ok(marked.collect())
    }
}

//! Passes the scheduler's writes for one Pod through admission webhooks and policies. They see the same requests that
//! Kubernetes' scheduler would make.

use std::sync::Arc;

use quilt_objects::admission::pod_security::Policy;
use quilt_objects::admission::priority::Class;
use quilt_objects::admission::review::{Action, Operation, Reviewer, Reviews, Subject, Unanswered};
use quilt_objects::admission::{self as chain, Author, Host, Part, Request, Resource, Settings};
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::validate::Rules;
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::status::Status;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::bind::ReadRecord;
use crate::pod::Pod;

/// The settings of the admission chain. The scheduler only updates objects, and no field that it changes has a default
/// or is checked by Pod Security.
const SETTINGS: Settings = Settings {
    pod_checks: false,
    service_account_tokens: false,
    toleration_secs: None,
    pod_security_floor: None,
    rules: Rules::LEVEL_1,
};

/// The state of one attempt to schedule a Pod. When a webhook has answered, the scheduler chooses the Pod's node again,
/// and keeps this state.
pub(crate) struct SchedulingAttempt {
    pub(crate) reviews: Reviews,
    /// The timestamp for the Pod's conditions. It stays the same during the attempt, because a new timestamp would
    /// change the admission request, and the webhook would have to be asked again.
    pub(crate) now: Timestamp,
    /// The first explanation of why no node takes the Pod. It is reused because in a busy cluster the text changes
    /// faster than a webhook answers, and each new text would need a new review.
    pub(crate) explanation: Option<String>,
    /// Why admission has refused to bind the Pod to the chosen node. The attempt then only writes this reason into the
    /// Pod's condition.
    pub(crate) failure: Option<String>,
}

/// Why a write is not made.
#[derive(Debug)]
pub(crate) enum WriteBlocked {
    /// Admission has refused the write, with this message.
    Refused(String),
    /// A webhook has not answered yet.
    Unanswered,
    /// An object has changed since the decision.
    Outdated,
}

impl From<Status> for WriteBlocked {
    fn from(status: Status) -> Self {
        Self::Refused(status.message)
    }
}

impl From<Unanswered> for WriteBlocked {
    fn from(Unanswered: Unanswered) -> Self {
        Self::Unanswered
    }
}

impl SchedulingAttempt {
    pub(crate) fn new(reviewer: Option<Arc<dyn Reviewer>>, now: Timestamp) -> Self {
        Self { reviews: Reviews::new(reviewer), now, explanation: None, failure: None }
    }

    /// Returns the action for an admission request, if a webhook or policy may want to review it.
    fn find_action(&self, operation: Operation, key: &Key, subresource: &'static str) -> Option<Action<'static>> {
        if !self.reviews.are_on() {
            return None;
        }

        let parts = key.parts();
        let action = Action { operation, kind: registry().stored(parts.group, parts.resource)?, subresource };
        self.reviews.are_wanted(action).then_some(action)
    }

    /// Whether a webhook or policy may want to review updates of the object's status.
    pub(crate) fn reviews_status(&self, key: &Key) -> bool {
        self.find_action(Operation::Update, key, "status").is_some()
    }

    /// Whether a webhook or policy may want to review the binding of a Pod.
    pub(crate) fn reviews_binding(&self, pod: &Key) -> bool {
        self.find_action(Operation::Create, pod, "binding").is_some()
    }

    /// Passes the Binding of `pod` to `node` through admission. Returns the Binding as admission has changed it, or
    /// null if no webhook or policy reviews it.
    pub(crate) fn admit_binding(&self, pod: &Pod, node: &str, read: ReadRecord<'_>) -> Result<Value, WriteBlocked> {
        let key = &pod.key;
        let Some(action) = self.find_action(Operation::Create, key, "binding") else { return Ok(Value::Null) };

        let binding = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": key.parts().name, "namespace": pod.namespace(), "uid": &*pod.uid},
            "target": {"kind": "Node", "name": node},
        });
        self.ask_about_body(key, &describe_request(action, key), binding, read)
    }

    /// Asks admission whether a Pod may be deleted.
    pub(crate) fn admit_deletion(&self, pod: &StoredObject, read: ReadRecord<'_>) -> Result<(), WriteBlocked> {
        let Some(action) = self.find_action(Operation::Delete, &pod.key, "") else { return Ok(()) };

        let options = json!({});
        let subject = Subject { old: Some(&pod.value), options: Some(&options), ..describe_request(action, &pod.key) };
        self.ask_about_body(&pod.key, &subject, Value::Null, read).map(drop)
    }

    /// Applies `change` to a part of an object, and passes the result through admission. Returns whether the object is
    /// different now.
    pub(crate) fn update_object(
        &self,
        object: &mut StoredObject,
        part: Part,
        read: ReadRecord<'_>,
        change: impl FnOnce(&mut Value),
    ) -> Result<bool, WriteBlocked> {
        let mut new = object.value.clone();
        change(&mut new);

        let (subresource, fixed) = if part == Part::Status { ("status", "spec") } else { ("", "status") };
        let action = self.find_action(Operation::Update, &object.key, subresource);
        if let Some(action) = action
            && new != object.value
        {
            let parts = object.key.parts();
            let request = Request {
                cluster: parts.cluster,
                kind: action.kind,
                namespace: parts.namespace,
                part,
                old: Some(&object.value),
                author: Author::Controller,
                is_dry_run: false,
                now: self.now,
                settings: SETTINGS,
                reviews: &self.reviews,
            };
            chain::admit(&mut SchedulerHost { cluster: parts.cluster, read }, &request, &mut new)?;
            field::keep(&mut new, &object.value, &[fixed]);
            field::keep(&mut new, &object.value, &["metadata", "ownerReferences"]);
        }

        let is_changed = new != object.value;
        object.value = new;
        Ok(is_changed)
    }

    fn ask_about_body(
        &self,
        key: &Key,
        subject: &Subject<'_>,
        body: Value,
        read: ReadRecord<'_>,
    ) -> Result<Value, WriteBlocked> {
        let host = SchedulerHost { cluster: key.parts().cluster, read };
        let namespace =
            || Ok(host.get(Resource::new("", "namespaces"), "", subject.namespace)?.map(|found| found.value));
        self.reviews.ask_about_body(subject, body, namespace, drop)
    }
}

fn describe_request<'a>(action: Action<'a>, key: &'a Key) -> Subject<'a> {
    let parts = key.parts();
    Subject { action, namespace: parts.namespace, name: parts.name, old: None, options: None, is_dry_run: false }
}

/// The view of the cluster that the admission chain gets. No write of the scheduler concerns quotas, limit ranges, Pod
/// Security or priority classes, so this view has none of them.
struct SchedulerHost<'a> {
    cluster: &'a str,
    read: ReadRecord<'a>,
}

impl Host for SchedulerHost<'_> {
    type Error = WriteBlocked;

    fn get(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Result<Option<StoredObject>, WriteBlocked> {
        let Ok(key) = Key::new(self.cluster, resource.group, resource.plural, namespace, name) else { return Ok(None) };
        Ok((self.read)(&key).and_then(|record| StoredObject::parse(key, &record).ok()))
    }

    fn list(&self, _resource: Resource<'_>, _namespace: &str) -> Result<Vec<StoredObject>, WriteBlocked> {
        Ok(Vec::new())
    }

    fn pod_security_policy(&self, _namespace: &str) -> Result<Policy, WriteBlocked> {
        Ok(Policy::read(|_| None))
    }

    fn default_classes(&self) -> Result<Vec<Class>, WriteBlocked> {
        Ok(Vec::new())
    }
}

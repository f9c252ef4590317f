//! Admits what controllers create, as the API admits what clients create: with the limits and quotas of the namespace,
//! and for Pods with their priority class and service account.

use quilt_objects::admission::priority;
use quilt_objects::admission::quota::{self, Effect};
use quilt_objects::admission::{Resource, limits};
use quilt_objects::kind::Kind;
use quilt_objects::registry::registry;
use quilt_objects::status::Status;
use quilt_objects::stored::StoredObject;
use quilt_objects::system_objects::SERVICE_ACCOUNT;
use quilt_objects::timestamp::Timestamp;
use quilt_objects::{place, validate};
use quilt_proto::Key;
use serde_json::Value;

use crate::object::Facts;
use crate::plan::{EventType, ObjectReference, Plan, Write};
use crate::view::{LoadError, View, complete};

/// A refused object is tried again after this time. What makes room for it wakes its owner before.
const RETRY_SECS: u64 = 30;

/// How the owner of a new object reports about it.
pub struct Report<'a> {
    pub owner: &'a ObjectReference,
    /// The message if the object is created.
    pub created: String,
    /// Begin of the message if it is refused.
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
    /// Creates an object if its namespace permits that. Returns whether it does.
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
        if view.settings.quotas {
            complete(&key, &mut value);
            let refusal = match check(view, &key, &mut value)? {
                Ok(()) => self.charge(view, &key, &value, now)?,
                Err(refusal) => Some(refusal),
            };
            if let Some(refusal) = refusal {
                let message = format!("{}{refusal}", report.refused);
                self.record_event(report.owner.clone(), EventType::Warning, "FailedCreate", message);
                self.requeue(now.plus_secs(RETRY_SECS));
                self.refusal = Some(refusal);
                return Ok(false);
            }
        }
        self.record_event(report.owner.clone(), EventType::Normal, "SuccessfulCreate", report.created);
        self.create(key, value);
        Ok(true)
    }

    /// Charges the quotas for objects that the plan creates without [`Plan::admit`]. If one does not fit, the whole plan
    /// has to wait.
    pub(crate) fn charge_others(mut self, view: &View<'_>, now: Timestamp) -> Result<Self, LoadError> {
        if !view.settings.quotas {
            return Ok(self);
        }
        let others = self.writes.iter().filter_map(|write| match write {
            Write::Create { key, value } if !self.charged.contains(key) => Some((key, value)),
            _ => None,
        });
        let has_quotas = |key: &Key| quotas(view, key.parts().namespace).next().is_some();
        // A copy is needed only for quotas.
        let others: Vec<(Key, Option<Value>)> =
            others.map(|(key, value)| (key.clone(), has_quotas(key).then(|| value.clone()))).collect();
        for (key, value) in others {
            let Some(value) = value else {
                self.rely_on_namespace(view, key.parts().namespace);
                continue;
            };
            if let Some(refusal) = self.charge(view, &key, &value, now)? {
                tracing::info!(?key, refusal, "a quota keeps a controller from its work");
                let mut waiting = Self::nothing();
                waiting.requeue(now.plus_secs(RETRY_SECS));
                return Ok(waiting);
            }
        }
        Ok(self)
    }

    /// Charges all quotas of the namespace for a new object, or none. Returns why the object is refused, if it is.
    fn charge(
        &mut self,
        view: &View<'_>,
        key: &Key,
        value: &Value,
        now: Timestamp,
    ) -> Result<Option<String>, LoadError> {
        let parts = key.parts();
        let Some(kind) = registry().stored(parts.group, parts.resource) else { return Ok(None) };
        let resource = Resource::from(kind);
        if parts.namespace.is_empty() || resource.is_exempt() {
            return Ok(None);
        }
        let mut charged = Vec::new();
        for quota in quotas(view, parts.namespace) {
            let known = self.writes.iter().find_map(|write| match write {
                Write::Update(known) if known.key == quota.key => Some(known.clone()),
                _ => None,
            });
            let Some(mut quota) = known.map_or_else(|| view.load_if_current(quota), |known| Ok(Some(known)))? else {
                continue;
            };
            match quota::charge(&mut quota.value, resource, None, value, now) {
                Ok(Effect::Nothing) => {}
                Ok(Effect::Write) => charged.push(quota),
                Err(why) => return Ok(Some(forbidden(kind, value, &why))),
            }
        }
        for quota in charged {
            self.replace(quota);
        }
        self.charged.insert(key.clone());
        self.rely_on_namespace(view, parts.namespace);
        Ok(None)
    }

    /// A new quota rewrites its namespace. So an object that was planned without the quota is not created after it.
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
        let known = self.writes.iter_mut().find_map(|write| match write {
            Write::Update(known) if known.key == object.key => Some(known),
            _ => None,
        });
        match known {
            Some(known) => *known = object,
            None => self.writes.push(Write::Update(object)),
        }
    }
}

fn quotas<'a>(view: &View<'a>, namespace: &str) -> impl Iterator<Item = &'a crate::object::Object> + use<'a> {
    view.cluster.resource("", "resourcequotas", namespace).map(|quota| &**quota)
}

fn forbidden(kind: &Kind, object: &Value, why: &str) -> String {
    Status::forbidden(kind.into(), place::text_or_empty(object, &["metadata", "name"]), why).message
}

/// Completes a new object, and checks everything but quotas.
fn check(view: &View<'_>, key: &Key, object: &mut Value) -> Result<Result<(), String>, LoadError> {
    let parts = key.parts();
    let Some(kind) = registry().stored(parts.group, parts.resource) else { return Ok(Ok(())) };
    let resource = Resource::from(kind);
    if !limits::apply_to(resource) {
        return Ok(Ok(()));
    }
    let mut ranges = Vec::new();
    for range in view.cluster.resource("", "limitranges", parts.namespace) {
        ranges.extend(view.load_if_current(range)?);
    }
    if limits::set_defaults(ranges.iter().map(|range| &range.value), object) {
        let errors = validate::create(kind, object);
        if !errors.is_empty() {
            let name = place::text_or_empty(object, &["metadata", "name"]);
            return Ok(Err(Status::invalid(kind.into(), name, &errors).message));
        }
    }
    if parts.resource == "pods" {
        let refusal = match service_account(view, parts.namespace, object)? {
            Ok(()) => set_priority(view, object),
            refusal => refusal,
        };
        if let Err(why) = refusal {
            return Ok(Err(forbidden(kind, object, &why)));
        }
    }
    let found = ranges.iter().try_for_each(|range| limits::check(&range.value, resource, object));
    Ok(found.map_err(|why| forbidden(kind, object, &why)))
}

/// The account that a Pod names must exist, except for the default one: a controller creates it, maybe later.
fn service_account(view: &View<'_>, namespace: &str, pod: &Value) -> Result<Result<(), String>, LoadError> {
    let name = place::text_or_empty(pod, &["spec", "serviceAccountName"]);
    if name.is_empty() || name == SERVICE_ACCOUNT {
        return Ok(Ok(()));
    }
    let key = view.cluster.key("", "serviceaccounts", namespace, name);
    if key.map_or(Ok(None), |key| view.source.record(&key))?.is_some() {
        return Ok(Ok(()));
    }
    let why = format!("error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found");
    Ok(Err(why))
}

fn set_priority(view: &View<'_>, pod: &mut Value) -> Result<(), String> {
    let classes = || {
        let classes = view.cluster.resource("scheduling.k8s.io", "priorityclasses", "");
        classes.filter_map(|class| match &class.facts {
            Facts::Priority(class) => Some(class),
            _ => None,
        })
    };
    let find = |name: &str| Ok(classes().find(|class| class.name == name).cloned());
    let default = || Ok(priority::default_of(classes().filter(|class| class.global_default).cloned()));
    let set: Result<_, std::convert::Infallible> = priority::set(pod, find, default);
    let Ok(set) = set;
    set
}

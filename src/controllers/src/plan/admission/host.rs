//! [`ControllerHost`]: the state that the admission chain reads when it checks a write of a controller's *plan*, the
//! transaction that one reconcile returns.

use std::sync::Arc;

use quilt_objects::admission::pod_security::Policy;
use quilt_objects::admission::priority::Class;
use quilt_objects::admission::review::Unanswered;
use quilt_objects::admission::{Host, Resource};
use quilt_values::document;
use quilt_values::status::Status;
use quilt_values::stored::StoredObject;

use super::Refusal;
use crate::cache::object::Facts;
use crate::view::{LoadError, View};

pub(super) struct ControllerHost<'a> {
    pub(super) view: &'a View<'a>,
    /// The ResourceQuotas that earlier writes of the plan have *charged*: their usage includes those writes.
    pub(super) quotas: &'a [Arc<StoredObject>],
}

/// Why the chain has not admitted an object. `Unanswered` means that a webhook's answer is still missing.
pub(super) enum Stop {
    Refused(Refusal),
    Unanswered,
    Unreadable(LoadError),
}

impl From<Status> for Stop {
    fn from(status: Status) -> Self {
        Self::Refused(status.into())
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
        let records = records.map_err(Stop::Unreadable)?;
        if !document::fit_when_parsed(records.iter().flatten().map(|record| &record.value[..])) {
            return Err(Status::too_large(document::TOO_MANY_VALUES).into());
        }

        drop(records);

        let mut found = Vec::new();
        for cached in all() {
            // Prefer a quota that this plan has charged, because it is newer than the stored one.
            if let Some(charged) = self.quotas.iter().find(|charged| charged.key == cached.key) {
                found.push(StoredObject::clone(charged));
            } else if let Some(stored) = self.view.load_if_current(cached).map_err(Stop::Unreadable)? {
                found.push(stored);
            }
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

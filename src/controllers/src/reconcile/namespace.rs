//! Deletion of namespaces: first their Pods, then all other objects in them, then the namespace. Pods are deleted first
//! because they may use the other objects (configuration, policies, Services) until they have ended.
//!
//! While objects remain, the conditions of the namespace say which, in the words of Kubernetes. If admission refuses to
//! delete an object, the namespace stays, and so do the objects of the same resource that follow in key order. If that
//! object is a Pod, the objects of all other resources stay too.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::{BTreeMap, BTreeSet};

use quilt_objects::kinds::Scope;
use quilt_objects::kinds::registry::registry;
use quilt_proto::{Key, KeyPrefix};
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::plan::admission::Refusal;
use crate::plan::deletion::{delete_object, delete_pod, remove};
use crate::plan::{Plan, Write};
use crate::typed::{self, kind};
use crate::view::{LoadError, ReconcileContext, View, WRITES_MAX, parse};

const FINALIZER: &str = "kubernetes";
const CONTENT_FAILURE: &str = "NamespaceDeletionContentFailure";
/// The time until the remaining objects are checked again, if no change causes a reconcile before.
const REQUEUE_SECS: u64 = 5;
/// Time that a node has after a Pod's grace period to report its end, before the Pod counts as stuck.
const REPORT_SECS: u64 = 10;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(mut namespace) = view.load_as::<kind::Namespace>(key)? else { return Ok(plan) };
    if typed::Metadata(&namespace.value).deletion_timestamp().is_none() {
        return Ok(plan);
    }

    if namespace.fields().status_phase() != "Terminating" {
        field::set(&mut namespace.value, &["status", "phase"], "Terminating");
        plan.update(namespace);
        plan.more = true;
        return Ok(plan);
    }

    let mut content = Content { is_retry: condition::is_true(&namespace.value, CONTENT_FAILURE), ..Content::default() };
    content.delete_pods(&mut plan, view, key.parts().name, context.now)?;
    if content.remains.is_empty() {
        for (group, resource) in list_namespaced_resources(view) {
            content.delete_resource(&mut plan, view, key.parts().name, &group, &resource, context.now)?;
            if plan.is_full() {
                break;
            }
        }
    }

    if !plan.writes.is_empty() {
        // Make the plan fail if the namespace has changed: if an earlier version of the namespace is restored, its
        // deletion is cancelled and its objects must stay.
        plan.rely_on(key, namespace.revision);
        // Ask for another plan. The remaining objects are reported only once all of them are being deleted.
        plan.more = true;
        return Ok(plan);
    }

    let mut changed = content.describe(&mut namespace.value, context.now);
    if !content.remains.is_empty() || plan.has_refusals() {
        // Objects with finalizers or a grace period are removed later, which causes another reconcile.
        plan.requeue(context.now.plus_secs(REQUEUE_SECS));
        if changed {
            plan.update(namespace);
        }
        return Ok(plan);
    }

    let held = namespace.fields().finalizers().len();
    field::retain(&mut namespace.value, &["spec", "finalizers"], |finalizer| finalizer.as_str() != Some(FINALIZER));
    let left = namespace.fields().finalizers().len();
    changed |= left != held;
    if left == 0 && typed::Metadata(&namespace.value).finalizers().is_empty() {
        remove(&mut plan, view.cluster, &namespace);
    } else if changed {
        plan.update(namespace);
    }
    Ok(plan)
}

/// The objects that a namespace still contains.
#[derive(Default)]
struct Content {
    /// The number of objects, by resource and group.
    remains: BTreeMap<(String, String), usize>,
    /// The number of objects, by the finalizer that holds them.
    held: BTreeMap<String, usize>,
    /// Descriptions of the objects that cannot be removed: their deletion is refused, they are unreadable, or they are
    /// stuck Pods.
    failures: BTreeSet<String>,
    /// The messages of the deletions that admission has refused.
    refusals: Vec<String>,
    /// Whether the namespace's conditions say that an earlier attempt to delete its objects has failed.
    is_retry: bool,
}

impl Content {
    fn count<'a>(&mut self, group: &str, resource: &str, finalizers: impl Iterator<Item = &'a str>) {
        *self.remains.entry((resource.to_owned(), group.to_owned())).or_default() += 1;
        for finalizer in finalizers {
            *self.held.entry(finalizer.to_owned()).or_default() += 1;
        }
    }

    /// Notes the outcome of a deletion, and returns whether to go on with the later objects of its resource.
    fn note_deletion(&mut self, plan: &Plan, key: &Key, refusal: Option<Refusal>) -> bool {
        let parts = key.parts();
        if let Some(refusal) = refusal {
            self.failures.insert(format!("{}/{}", parts.resource, parts.name));
            self.refusals.push(refusal.message);
            return false;
        }

        // On a retry, stop after the first object of the resource until the admission webhooks have answered about that
        // object. Its deletion is most likely refused again, and asking about the later objects would then be wasted.
        let is_alike = |write: &&Write| write.key().parts().resource == parts.resource;
        !(self.is_retry && plan.lacks_answers() && plan.writes.iter().filter(is_alike).count() == 1)
    }

    fn delete_pods(
        &mut self,
        plan: &mut Plan,
        view: &View<'_>,
        namespace: &str,
        now: Timestamp,
    ) -> Result<(), LoadError> {
        let mut goes_on = true;
        for pod in view.cluster.resource("", "pods", namespace) {
            if plan.is_full() {
                return Ok(());
            }
            if goes_on {
                let refusal = delete_pod(plan, view, pod, now)?;
                goes_on = self.note_deletion(plan, &pod.key, refusal);
            }

            self.count("", "pods", pod.finalizers.iter().map(String::as_str));
            if pod.finalizers.is_empty() && pod.deletion.is_some_and(|due| due.plus_secs(REPORT_SECS) <= now) {
                self.failures.insert(format!(
                    "unexpected items still remain in namespace: {namespace} for gvr: /v1, Resource=pods"
                ));
            }
        }
        Ok(())
    }

    /// Deletes all objects of one resource, as far as the plan has room.
    fn delete_resource(
        &mut self,
        plan: &mut Plan,
        view: &View<'_>,
        namespace: &str,
        group: &str,
        resource: &str,
        now: Timestamp,
    ) -> Result<(), LoadError> {
        let Ok(prefix) = KeyPrefix::namespace(view.cluster.id(), group, resource, namespace) else { return Ok(()) };

        let mut after: Option<Key> = None;
        loop {
            let page = view.source.page(&prefix, after.as_ref(), u32::try_from(WRITES_MAX).unwrap_or(u32::MAX))?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());

            for (place, record) in &page {
                if plan.is_full() {
                    return Ok(());
                }
                match parse(place, record) {
                    Ok(loaded) => {
                        let finalizers = typed::Metadata(&loaded.value).finalizers().to_vec();
                        let refusal = delete_object(plan, view, loaded, now)?;
                        if !self.note_deletion(plan, place, refusal) {
                            return Ok(());
                        }
                        self.count(group, resource, finalizers.iter().filter_map(Value::as_str));
                    }
                    // One unreadable object must not block the others, but the condition must name it.
                    Err(error) => {
                        self.count(group, resource, std::iter::empty());
                        self.failures.insert(format!("{}.{resource}.{group}: {error}", place.parts().name));
                    }
                }
            }
        }
    }

    fn describe_failures(&self, namespace: &Value) -> Option<String> {
        if self.failures.is_empty() {
            return None;
        }

        let failures = self.failures.iter().cloned().collect::<Vec<_>>().join(", ");
        let summary = format!("Failed to delete all resource types, {} remaining: {failures}", self.failures.len());
        if self.refusals.is_empty() {
            return Some(summary);
        }

        // Keep the stored message if it names the same objects. The text of a refusal may differ each time, and each
        // new message would change the namespace, which causes another attempt at once.
        let start = format!("{summary}: ");
        match condition::get(namespace, CONTENT_FAILURE).map(|known| typed::Condition(known).message()) {
            Some(known) if known.starts_with(&start) => Some(known.to_owned()),
            _ => Some(start + &self.refusals.join("; ")),
        }
    }

    /// Writes the conditions of the namespace; returns whether any changed.
    fn describe(&self, namespace: &mut Value, now: Timestamp) -> bool {
        let list = |items: Vec<String>| items.join(", ");
        let remains = self
            .remains
            .iter()
            .map(|((resource, group), count)| format!("{resource}.{group} has {count} resource instances"));
        let held = self.held.iter().map(|(finalizer, count)| format!("{finalizer} in {count} resource instances"));
        let remains = list(remains.collect());
        let held = list(held.collect());
        let failures = self.describe_failures(namespace);

        let mut changed = false;
        for (kind, problem, reason, ok_reason, ok_message) in [
            (
                "NamespaceDeletionDiscoveryFailure",
                None,
                "",
                "ResourcesDiscovered",
                "All resources successfully discovered",
            ),
            (
                "NamespaceDeletionGroupVersionParsingFailure",
                None,
                "",
                "ParsedGroupVersions",
                "All legacy kube types successfully parsed",
            ),
            (
                CONTENT_FAILURE,
                failures,
                "ContentDeletionFailed",
                "ContentDeleted",
                "All content successfully deleted, may be waiting on finalization",
            ),
            (
                "NamespaceContentRemaining",
                (!remains.is_empty()).then(|| format!("Some resources are remaining: {remains}")),
                "SomeResourcesRemain",
                "ContentRemoved",
                "All content successfully removed",
            ),
            (
                "NamespaceFinalizersRemaining",
                (!held.is_empty()).then(|| format!("Some content in the namespace has finalizers remaining: {held}")),
                "SomeFinalizersRemain",
                "ContentHasNoFinalizers",
                "All content-preserving finalizers finished",
            ),
        ] {
            let (status, reason, message) = match &problem {
                Some(problem) => ("True", reason, problem.as_str()),
                None => ("False", ok_reason, ok_message),
            };
            changed |= condition::set(
                namespace,
                json!({
                    "type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": now,
                }),
            );
        }
        changed
    }
}

/// Returns the group and the name of every namespaced resource of the cluster, built-in or custom.
fn list_namespaced_resources(view: &View<'_>) -> BTreeSet<(String, String)> {
    let built_in = registry()
        .kinds()
        .iter()
        .filter(|kind| kind.scope == Scope::Namespaced && !kind.list_kind.is_empty())
        .map(|kind| (kind.storage_group.to_string(), kind.plural.to_string()));
    let definitions = view.cluster.definitions().map(|(_, definition)| definition);
    let custom = definitions
        .filter(|definition| definition.scope == Scope::Namespaced)
        .map(|definition| (definition.group.clone(), definition.names.plural.clone()));
    built_in.chain(custom).collect()
}

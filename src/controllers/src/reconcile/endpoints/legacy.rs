//! [`Addresses`]: the Endpoints of a Service, which preceded EndpointSlices.
//!
//! They are one object however many Pods there are, so large Endpoints are not written for every change: a *pause*
//! without writes follows each write. The pause does not delay the EndpointSlices (*slices*). A *member* is a Pod that
//! the Service selects.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_proto::{Key, Record};
use quilt_values::canonical::{self, Canonical};
use quilt_values::field;
use serde_json::{Value, json};

use super::members::Member;
use super::{SLICE_MAX, labels};
use crate::plan::{EventType, ObjectReference, Plan, size};
use crate::reconcile::{mirroring, subsets};
use crate::typed::{self, Loaded, kind};
use crate::view::{self, LoadError, ReconcileContext, Urgency, View};

/// Endpoints whose subsets are larger than this would exceed the size limit of a stored object.
///
/// They are truncated to 1000 addresses as in Kubernetes, ready ones first, and get the annotation [`OVER_CAPACITY`].
const SUBSETS_BYTES_MAX: usize = 1_400 << 10;
const TRUNCATED_ADDRESSES: usize = 1_000;
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// The longest pause. For Endpoints with more addresses than fit into a slice, the pause lasts one millisecond per
/// address.
const PAUSE_MS_MAX: usize = 1_000;

/// The reasons of the Events about a refused write.
pub(super) const FAILED_TO_CREATE: &str = "FailedToCreateEndpoint";
pub(super) const FAILED_TO_UPDATE: &str = "FailedToUpdateEndpoint";

/// Whether the member is not ready, and the member. Addresses sort in the order in which truncated Endpoints keep them.
type Address = (bool, Arc<Member>);

#[derive(Default)]
pub(super) struct Addresses {
    /// The Service has ports, so a Pod that serves none of them is left out.
    needs_port: bool,
    all: BTreeSet<Address>,
    /// The size of all addresses as JSON.
    bytes: usize,
    /// The last address that is kept, if the Endpoints were truncated.
    last: Option<Address>,
    compared: Compared,
    /// The revision and the uid that the Endpoints had last.
    seen: Option<(u64, String)>,
    /// When the pause ends, in cluster time (the clock that leaders stamp on log entries).
    paused_until_ms: u64,
}

/// What is known about whether the stored Endpoints list the right addresses. This knowledge is reset whenever an
/// address changes, unless truncation leaves that address out.
#[derive(Default)]
enum Compared {
    #[default]
    Nothing,
    /// The Endpoints are right once they have this content.
    Planned(Canonical),
    /// The Endpoints are right at this revision.
    Right(u64),
}

impl Addresses {
    pub(super) fn new(service: &Loaded<kind::Service>) -> Self {
        Self { needs_port: !service.fields().ports().is_empty(), ..Self::default() }
    }

    pub(super) fn insert(&mut self, member: &Arc<Member>) {
        if self.needs_port && &*member.ports == "[]" {
            return;
        }

        // A terminating Pod is listed only if it counts as ready, which it does only with `publishNotReadyAddresses`.
        if member.ready || !member.terminating {
            let address = (!member.ready, Arc::clone(member));
            self.bytes += size(&member.address());
            self.note_change(&address);
            self.all.insert(address);
        }
    }

    pub(super) fn remove(&mut self, member: &Arc<Member>) {
        let address = (!member.ready, Arc::clone(member));
        if self.all.remove(&address) {
            self.bytes -= size(&member.address());
            self.note_change(&address);
        }
    }

    fn note_change(&mut self, address: &Address) {
        if self.bytes <= SUBSETS_BYTES_MAX || self.last.as_ref().is_none_or(|last| address <= last) {
            self.compared = Compared::Nothing;
        }
    }

    /// Makes the Endpoints at `key` list the addresses, now or after their pause.
    pub(super) fn write(
        &mut self,
        plan: &mut Plan,
        view: &View<'_>,
        key: &Key,
        service: &Loaded<kind::Service>,
        context: &mut ReconcileContext,
    ) -> Result<(), LoadError> {
        let Some(record) = view.source.record(key)? else {
            return self.create(plan, view, key, service, context);
        };

        let uid = self.observe(key, &record, context.cluster_ms)?;
        // Mirrored slices may be left from a time when the Service had no selector.
        mirroring::remove(plan, view, &uid, context.now)?;
        if matches!(self.compared, Compared::Right(revision) if revision == record.mod_revision) {
            return Ok(());
        }

        let left_ms = self.paused_until_ms.saturating_sub(context.cluster_ms);
        if left_ms > 0 && self.all.len() > SLICE_MAX && view.urgency == Urgency::Normal {
            plan.requeue(context.after_ms(left_ms));
            return Ok(());
        }

        let mut endpoints = view::parse(key, &record)?;
        if self.fill(&mut endpoints.value, service) {
            let is_large = self.all.len() > SLICE_MAX;
            self.compared =
                if is_large { Compared::Planned(canonical::encode(&endpoints.value)) } else { Compared::Nothing };

            let reference = ObjectReference::from_object("v1", "Endpoints", &endpoints.value);
            let request = plan.begin_group();
            plan.update(endpoints);
            if let Some(refusal) = plan.admit_group(request, view, context.now)? {
                let message = format!(
                    "Failed to update endpoint {}/{}: {}",
                    service.namespace(),
                    service.name(),
                    refusal.message
                );
                plan.record_event(reference, EventType::Warning, FAILED_TO_UPDATE, message);
            }
        } else {
            self.compared = Compared::Right(record.mod_revision);
        }
        Ok(())
    }

    fn create(
        &mut self,
        plan: &mut Plan,
        view: &View<'_>,
        key: &Key,
        service: &Loaded<kind::Service>,
        context: &mut ReconcileContext,
    ) -> Result<(), LoadError> {
        self.compared = Compared::Nothing;
        if view.cluster.is_terminating(service.namespace()) {
            return Ok(());
        }

        let mut value = json!({ "metadata": context.new_metadata(service.namespace(), service.name()) });
        self.fill(&mut value, service);
        // Leave the uid out of the Event's subject. Each attempt has another uid, which would make each refusal a new
        // Event.
        let reference =
            ObjectReference { uid: String::new(), ..ObjectReference::from_object("v1", "Endpoints", &value) };

        let request = plan.begin_group();
        plan.create(key.clone(), value);
        if let Some(refusal) = plan.admit_group(request, view, context.now)? {
            let message = format!(
                "Failed to create endpoint for service {}/{}: {}",
                service.namespace(),
                service.name(),
                refusal.message
            );
            plan.record_event(reference, EventType::Warning, FAILED_TO_CREATE, message);
        }
        Ok(())
    }

    /// Begins a pause if the stored Endpoints have changed. Planning a write is not enough for that, since the plan may
    /// still be rejected. Returns the uid of the Endpoints.
    fn observe(&mut self, key: &Key, record: &Record, cluster_ms: u64) -> Result<String, LoadError> {
        let revision = record.mod_revision;
        let is_planned =
            matches!(&self.compared, Compared::Planned(planned) if planned.splice(revision) == record.value);
        let uid = match &self.seen {
            Some((seen, uid)) if *seen == revision => return Ok(uid.clone()),
            Some((_, uid)) if is_planned => uid.clone(),
            _ => read_uid(key, record)?,
        };

        if is_planned {
            self.compared = Compared::Right(revision);
        }
        if self.seen.is_some() {
            self.paused_until_ms = cluster_ms + self.all.len().min(PAUSE_MS_MAX) as u64;
        }

        self.seen = Some((revision, uid.clone()));
        Ok(uid)
    }

    /// Writes the subsets, the labels and the annotation `OVER_CAPACITY` into `endpoints`. Returns whether that changes
    /// anything.
    fn fill(&mut self, endpoints: &mut Value, service: &Loaded<kind::Service>) -> bool {
        let all = (self.bytes <= SUBSETS_BYTES_MAX).then(|| self.subsets(usize::MAX));
        let all = all.filter(|all| all.iter().map(size).sum::<usize>() <= SUBSETS_BYTES_MAX);
        let is_truncated = all.is_none();
        self.last = if is_truncated { self.all.iter().nth(TRUNCATED_ADDRESSES - 1).cloned() } else { None };
        let subsets = all.unwrap_or_else(|| self.subsets(TRUNCATED_ADDRESSES));

        let mut labels = labels(service.fields());
        labels.insert("endpoints.kubernetes.io/managed-by".into(), "endpoint-controller".into());
        let fields: [(&[&str], Option<Value>); 3] = [
            (&["subsets"], (!subsets.is_empty()).then(|| subsets.into())),
            (&["metadata", "labels"], Some(labels.into())),
            (&["metadata", "annotations", OVER_CAPACITY], is_truncated.then(|| "truncated".into())),
        ];

        let is_changed = fields.iter().any(|(path, value)| field::get(endpoints, path) != value.as_ref());
        for (path, value) in fields {
            field::set_or_remove(endpoints, path, value);
        }
        is_changed
    }

    /// Returns the subsets of the Endpoints, with at most `most` addresses together.
    fn subsets(&self, most: usize) -> Vec<Value> {
        let mut subsets: BTreeMap<&str, Value> = BTreeMap::new();
        for (_, member) in self.all.iter().take(most) {
            let subset = subsets.entry(&*member.ports).or_insert_with(|| match member.port_list() {
                Value::Array(ports) if !ports.is_empty() => json!({ "ports": ports }),
                _ => json!({}),
            });
            field::push(subset, &[if member.ready { "addresses" } else { "notReadyAddresses" }], member.address());
        }

        let subsets: Vec<Value> = subsets.into_values().collect();
        if subsets.len() > 1 { subsets::repack(subsets) } else { subsets }
    }
}

/// Reads the uid of stored Endpoints without building a document of their addresses.
fn read_uid(key: &Key, record: &Record) -> Result<String, LoadError> {
    #[derive(serde::Deserialize)]
    struct Head {
        #[serde(default)]
        metadata: Value,
    }

    let head: Head =
        serde_json::from_slice(&record.value).map_err(|source| LoadError::Corrupt { key: key.clone(), source })?;
    Ok(typed::ObjectMeta(&head.metadata).uid().to_owned())
}

//! [`Slices`]: the EndpointSlices of one *owner*, which is a Service or, for mirrored slices, an Endpoints object. An
//! endpoint stays in its slice, so that a change of one Pod changes only one slice, however many slices there are.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction. Its size is limited.

use std::collections::HashMap;

use quilt_proto::{Key, Revision};
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::{MANAGED_BY, SERVICE_NAME};
use serde_json::{Map, Value, json};

use crate::cache::object::Object;
use crate::plan::admission::Refusal;
use crate::plan::{Plan, deletion};
use crate::typed::{self, Kind, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

pub(crate) const SLICES: (&str, &str) = ("discovery.k8s.io", "endpointslices");
/// The values of the label `managed-by`, which says which controller maintains a slice.
pub(super) const POD_MANAGER: &str = "endpointslice-controller.k8s.io";
pub(super) const MIRROR_MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// A generated name begins with at most this many bytes of the Service's name.
const BASE_BYTES_MAX: usize = 57;

/// Endpoints that can share a slice.
pub(super) struct Group {
    /// `IPv4` or `IPv6`.
    address_type: &'static str,
    ports: Value,
    endpoints: Vec<Value>,
}

/// The properties that all slices of one owner have in common.
pub(super) struct Slices<'a> {
    /// The value of the label that says which controller maintains the slices.
    pub(super) manager: &'static str,
    /// Most endpoints in one slice.
    pub(super) capacity: usize,
    pub(super) namespace: &'a str,
    pub(super) service: &'a str,
    /// The owner reference.
    pub(super) owner: Value,
    /// The owner is being deleted, so it gets no new slices.
    pub(super) is_terminating: bool,
    pub(super) labels: Map<String, Value>,
    /// The annotations of the slices. `None` leaves theirs as they are.
    pub(super) annotations: Option<Map<String, Value>>,
}

/// The endpoints that one slice is to contain.
#[derive(Default)]
struct Slice {
    /// The index of the slice's group; `None` if the slice is not needed.
    group: Option<usize>,
    /// Indexes of endpoints in that group.
    members: Vec<usize>,
}

/// A slice that needs no write.
pub(super) struct Unchanged {
    pub(super) key: Key,
    pub(super) revision: Revision,
    /// The index of the slice's group.
    pub(super) group: usize,
    /// Indexes of endpoints in that group.
    pub(super) listed: Vec<usize>,
}

/// The slices that [`Slices::write`] has not written.
#[derive(Default)]
pub(super) struct Unwritten {
    pub(super) unchanged: Vec<Unchanged>,
    /// The first refusal of a write by admission.
    pub(super) refusal: Option<Refusal>,
}

/// Where a stored slice differs from what it should be.
enum Difference {
    Nowhere,
    Metadata,
    /// The slice only has to lose terminating endpoints, which get no new traffic while a ready one exists.
    Terminated,
    Content,
}

impl Slices<'_> {
    /// Makes `existing` and new slices contain these groups. An empty group gets an empty slice.
    pub(super) fn write(
        mut self,
        plan: &mut Plan,
        view: &View<'_>,
        existing: Vec<Loaded<kind::EndpointSlice>>,
        mut groups: Vec<Group>,
        context: &mut ReconcileContext,
    ) -> Result<Unwritten, LoadError> {
        self.labels.insert(SERVICE_NAME.into(), self.service.into());
        self.labels.insert(MANAGED_BY.into(), self.manager.into());
        let slices = distribute(&existing, &groups, self.capacity);
        let may_create = !self.is_terminating && !view.cluster.is_terminating(self.namespace);

        let mut existing = existing.into_iter();
        let mut unwritten = Unwritten::default();
        let mut relabeled = Vec::new();
        let mut cleaned = 0;
        for Slice { group, members } in slices {
            if plan.is_full() {
                break;
            }

            let content = group.and_then(|number| Some((number, groups.get_mut(number)?.take(&members))));
            let request = plan.begin_group();
            match (existing.next(), content) {
                (Some(mut known), Some((group, content))) => match self.update(&mut known, content) {
                    Difference::Content => plan.update(known),
                    Difference::Terminated => {
                        cleaned += 1;
                        plan.update(known);
                    }
                    Difference::Metadata => relabeled.push(known),
                    Difference::Nowhere => {
                        let known = known.into_stored();
                        unwritten.unchanged.push(Unchanged {
                            key: known.key,
                            revision: known.revision,
                            group,
                            listed: members,
                        });
                    }
                },
                (Some(surplus), None) => {
                    deletion::delete_object(plan, view, surplus, context.now)?;
                }
                (None, Some((_, content))) if may_create => self.create(plan, view, content, context),
                (None, _) => {}
            }
            unwritten.refusal = unwritten.refusal.or(plan.admit_group(request, view, context.now)?);
        }

        // Write the updates that change only metadata last. A mutating webhook may undo them each time, so they could
        // otherwise fill every plan before the slices with changed endpoints are reached.
        for slice in relabeled {
            if plan.is_full() {
                break;
            }
            let request = plan.begin_group();
            plan.update(slice);
            unwritten.refusal = unwritten.refusal.or(plan.admit_group(request, view, context.now)?);
        }

        // The replacement of a terminated Pod is likely to change the slice again soon.
        if cleaned > 0 && cleaned == plan.writes.len() && unwritten.refusal.is_none() {
            plan.let_linger();
        }
        Ok(unwritten)
    }

    fn create(&self, plan: &mut Plan, view: &View<'_>, slice: Group, context: &mut ReconcileContext) {
        let base = &self.service[..self.service.floor_char_boundary(BASE_BYTES_MAX)];
        let name = format!("{base}-{}", context.entropy.suffix());
        let Some(key) = view.cluster.key(SLICES.0, SLICES.1, self.namespace, &name) else { return };

        let mut value = json!({
            "metadata": {
                "name": name, "generateName": format!("{}-", self.service), "namespace": self.namespace,
                "uid": context.entropy.uid(), "generation": 1, "creationTimestamp": context.now.rfc3339(),
                "labels": self.labels, "ownerReferences": [self.owner],
            },
            "addressType": slice.address_type,
        });
        field::set(&mut value, &["endpoints"], slice.endpoints);
        field::set(&mut value, &["ports"], slice.ports);
        self.annotate(&mut value);
        plan.create(key, value);
    }

    /// Gives a stored slice its endpoints and metadata, and returns where it differed.
    fn update(&self, known: &mut Loaded<kind::EndpointSlice>, slice: Group) -> Difference {
        let metadata = known.value.get("metadata").cloned();
        let has_content = known.fields().endpoints() == slice.endpoints && slice.has_ports_of(known);
        if !has_content || typed::Metadata(&known.value).labels() != Some(&self.labels) {
            let generation = typed::Metadata(&known.value).generation().unwrap_or_default();
            field::set(&mut known.value, &["metadata", "generation"], generation + 1);
        }

        field::set(&mut known.value, &["metadata", "labels"], self.labels.clone());
        self.annotate(&mut known.value);

        if !has_content {
            let is_cleaned =
                slice.has_ports_of(known) && lacks_only_terminating(&slice.endpoints, known.fields().endpoints());
            field::set(&mut known.value, &["endpoints"], slice.endpoints);
            field::set(&mut known.value, &["ports"], slice.ports);
            return if is_cleaned { Difference::Terminated } else { Difference::Content };
        }
        if known.value.get("metadata") == metadata.as_ref() { Difference::Nowhere } else { Difference::Metadata }
    }

    fn annotate(&self, slice: &mut Value) {
        if let Some(annotations) = &self.annotations {
            let annotations = (!annotations.is_empty()).then(|| annotations.clone().into());
            field::set_or_remove(slice, &["metadata", "annotations"], annotations);
        }
    }
}

impl Group {
    /// Creates a group. `ports` have the form that they have in Endpoints.
    pub(super) fn new(address_type: &'static str, mut ports: Value, endpoints: Vec<Value>) -> Self {
        name_ports(&mut ports);
        Self { address_type, ports, endpoints }
    }

    /// Whether a slice can hold this group. The address type of a slice never changes.
    fn fits(&self, slice: &Loaded<kind::EndpointSlice>) -> bool {
        slice.fields().address_type() == self.address_type
    }

    fn has_ports_of(&self, slice: &Loaded<kind::EndpointSlice>) -> bool {
        slice.fields().ports() == field::items(&self.ports, &[])
    }

    /// Moves some endpoints to a group of their own.
    fn take(&mut self, members: &[usize]) -> Self {
        let endpoints = members.iter().filter_map(|member| self.endpoints.get_mut(*member).map(Value::take));
        Self { address_type: self.address_type, endpoints: endpoints.collect(), ports: self.ports.clone() }
    }
}

/// Whether `wanted` is `stored` without some endpoints that are terminating and not ready.
fn lacks_only_terminating(wanted: &[Value], stored: &[Value]) -> bool {
    let mut wanted = wanted.iter().peekable();
    for endpoint in stored {
        let conditions = &endpoint["conditions"];
        let is_terminating = conditions["terminating"] == true && conditions["ready"] == false;
        if wanted.next_if_eq(&endpoint).is_none() && !is_terminating {
            return false;
        }
    }
    wanted.next().is_none()
}

/// Returns the address and the name of the target, which identify an endpoint whatever its conditions are.
fn identity(endpoint: &Value) -> (&str, &str) {
    let address = typed::Endpoint(endpoint).addresses().first().and_then(Value::as_str);
    (address.unwrap_or_default(), typed::Endpoint(endpoint).target_ref_name())
}

/// Leaves endpoints where they are. Returns what stays in each slice, and the endpoints of each group that are in none.
fn leave_in_place(
    existing: &[Loaded<kind::EndpointSlice>],
    groups: &[Group],
    capacity: usize,
) -> (Vec<Slice>, Vec<Vec<usize>>) {
    let mut slices: Vec<Slice> = existing.iter().map(|_| Slice::default()).collect();
    let mut unplaced = Vec::with_capacity(groups.len());
    for (number, group) in groups.iter().enumerate() {
        let mut left: HashMap<_, usize> = group.endpoints.iter().map(identity).zip(0..).collect();
        for (slice, known) in slices.iter_mut().zip(existing) {
            if slice.group.is_some() || !group.fits(known) || !group.has_ports_of(known) {
                continue;
            }
            let endpoints = known.fields().endpoints().iter();
            slice.members = endpoints.filter_map(|endpoint| left.remove(&identity(endpoint))).take(capacity).collect();
            slice.group = (!slice.members.is_empty()).then_some(number);
        }

        let mut left: Vec<usize> = left.into_values().collect();
        left.sort_unstable();
        unplaced.push(left);
    }
    (slices, unplaced)
}

/// Counts, for each group, the endpoints that are in none of these slices.
pub(super) fn count_unplaced(
    existing: &[Loaded<kind::EndpointSlice>],
    groups: &[Group],
    capacity: usize,
) -> Vec<usize> {
    leave_in_place(existing, groups, capacity).1.iter().map(Vec::len).collect()
}

/// Returns the contents of the existing slices, and then of new ones. New endpoints fill the slices of their group,
/// then slices that are not needed, then new ones.
fn distribute(existing: &[Loaded<kind::EndpointSlice>], groups: &[Group], capacity: usize) -> Vec<Slice> {
    let (mut slices, unplaced) = leave_in_place(existing, groups, capacity);
    for (number, (group, left)) in groups.iter().zip(unplaced).enumerate() {
        let mut left = left.into_iter();
        for slice in slices.iter_mut().filter(|slice| slice.group == Some(number)) {
            slice.members.extend(left.by_ref().take(capacity - slice.members.len()));
        }

        let mut needs_empty_slice = group.endpoints.is_empty();
        while left.len() > 0 || needs_empty_slice {
            needs_empty_slice = false;
            let filled = Slice { group: Some(number), members: left.by_ref().take(capacity).collect() };
            match slices.iter().zip(existing).position(|(slice, known)| slice.group.is_none() && group.fits(known)) {
                Some(unused) => slices[unused] = filled,
                None => slices.push(filled),
            }
        }
    }
    slices
}

/// Returns the cached slices of the owner `uid` that `manager` maintains, in the order of their keys. Slices that are
/// being deleted are left out, so that their endpoints are put into other slices.
pub(super) fn cached<'a>(view: &View<'a>, uid: &str, manager: &str) -> Vec<&'a Object> {
    let owned = view.cluster.owned_by(uid).filter(|object| kind::EndpointSlice::is_stored_at(&object.key));
    let own = owned.filter(|object| object.labels.get(MANAGED_BY).is_some_and(|by| by == manager));
    own.filter(|object| object.deletion.is_none()).map(|object| &**object).collect()
}

/// Returns the name of the Service, if the object is a slice whose labels say that it lists the Pods of that Service.
pub(crate) fn find_service(object: &Object) -> Option<&str> {
    let parts = object.key.parts();
    if (parts.group, parts.resource) != SLICES || object.labels.get(MANAGED_BY)? != POD_MANAGER {
        return None;
    }
    object.labels.get(SERVICE_NAME).map(String::as_str)
}

/// Deletes the slices that are labelled for this Service but not owned by it. They were left by an earlier Service of
/// this name, or restored from a backup. Nothing else would stop traffic from going to their addresses.
pub(super) fn delete_strays(
    plan: &mut Plan,
    view: &View<'_>,
    service: &StoredObject,
    now: Timestamp,
) -> Result<Option<Refusal>, LoadError> {
    let name = service.name();
    let prefix = name.get(..BASE_BYTES_MAX).map_or_else(|| format!("{name}-"), str::to_owned);
    let Some(start) = view.cluster.key(SLICES.0, SLICES.1, service.namespace(), &prefix) else { return Ok(None) };

    for slice in view.cluster.after(Some(&start)) {
        if slice.namespace() != service.namespace() || !slice.name().starts_with(&prefix) {
            break;
        }

        let is_stray = find_service(slice) == Some(name) && slice.owners.iter().all(|owner| owner.uid != service.uid());
        if is_stray
            && !plan.is_full()
            && let Some(loaded) = view.load_if_current(slice)?
            && let Some(refusal) = deletion::delete_object(plan, view, loaded, now)?
        {
            return Ok(Some(refusal));
        }
    }

    Ok(None)
}

pub(super) fn load<'a>(
    view: &View<'_>,
    slices: impl IntoIterator<Item = &'a Object>,
) -> Result<Vec<Loaded<kind::EndpointSlice>>, LoadError> {
    slices.into_iter().filter_map(|slice| view.load_as::<kind::EndpointSlice>(&slice.key).transpose()).collect()
}

/// Gives each port without a name an empty one. Clients rely on every port of a slice having a name.
fn name_ports(ports: &mut Value) {
    for port in ports.as_array_mut().into_iter().flatten().filter(|port| port.get("name").is_none()) {
        field::set(port, &["name"], "");
    }
}

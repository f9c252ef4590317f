//! [`Slices`]: the EndpointSlices of one owner. An endpoint stays in its slice, so that a change of one Pod is a change of
//! one slice, however many there are.

use std::collections::HashMap;

use quilt_objects::place;
use quilt_objects::stored::StoredObject;
use quilt_objects::well_known::{MANAGED_BY, SERVICE_NAME};
use serde_json::{Map, Value, json};

use crate::deletion;
use crate::plan::Plan;
use crate::view::{LoadError, ReconcileContext, View};

const SLICES: (&str, &str) = ("discovery.k8s.io", "endpointslices");

/// Endpoints that can share a slice.
pub(super) struct Group {
    /// `IPv4` or `IPv6`.
    pub(super) address_type: &'static str,
    /// Those of Endpoints.
    pub(super) ports: Value,
    pub(super) endpoints: Vec<Value>,
}

/// What all slices of one owner have in common.
pub(super) struct Slices<'a> {
    /// Value of the label that says which controller maintains them.
    pub(super) manager: &'static str,
    /// Most endpoints in one of them.
    pub(super) capacity: usize,
    pub(super) namespace: &'a str,
    pub(super) service: &'a str,
    /// The owner reference.
    pub(super) owner: Value,
    pub(super) labels: Map<String, Value>,
    /// `None` leaves them as they are.
    pub(super) annotations: Option<Map<String, Value>>,
}

/// What one slice is to contain.
struct Slice {
    /// `None` for a new one.
    known: Option<StoredObject>,
    /// Index of its group; `None` if it has no use.
    group: Option<usize>,
    /// Indexes of endpoints in that group.
    members: Vec<usize>,
}

impl Slices<'_> {
    /// Makes the owner's slices contain these groups. An empty group gets an empty slice.
    pub(super) fn write(
        mut self,
        plan: &mut Plan,
        view: &View<'_>,
        mut groups: Vec<Group>,
        context: &mut ReconcileContext,
    ) -> Result<(), LoadError> {
        let existing = existing(view, place::text_or_empty(&self.owner, &["uid"]), self.manager)?;
        self.labels.insert(SERVICE_NAME.into(), self.service.into());
        self.labels.insert(MANAGED_BY.into(), self.manager.into());
        groups.iter_mut().for_each(|group| name_ports(&mut group.ports));
        for Slice { known, group, members } in distribute(existing, &groups, self.capacity) {
            if plan.is_full() {
                break;
            }
            let content = group.and_then(|group| groups.get_mut(group)).map(|group| group.take(&members));
            match (known, content) {
                (Some(known), Some(content)) => self.update(plan, known, content),
                (Some(surplus), None) => deletion::delete_object(plan, view, surplus, context.now)?,
                (None, Some(content)) => self.create(plan, view, content, context),
                (None, None) => {}
            }
        }
        Ok(())
    }

    fn create(&self, plan: &mut Plan, view: &View<'_>, slice: Group, context: &mut ReconcileContext) {
        let base = &self.service[..self.service.floor_char_boundary(57)];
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
        place::set(&mut value, &["endpoints"], slice.endpoints);
        place::set(&mut value, &["ports"], slice.ports);
        self.annotate(&mut value);
        plan.create(key, value);
    }

    fn update(&self, plan: &mut Plan, mut known: StoredObject, slice: Group) {
        let metadata = known.value.get("metadata").cloned();
        if place::items(&known.value, &["endpoints"]) != slice.endpoints
            || known.value.get("ports") != Some(&slice.ports)
        {
            place::set(&mut known.value, &["endpoints"], slice.endpoints);
            place::set(&mut known.value, &["ports"], slice.ports);
            let generation = place::int(&known.value, &["metadata", "generation"]).unwrap_or_default();
            place::set(&mut known.value, &["metadata", "generation"], generation + 1);
        }
        place::set(&mut known.value, &["metadata", "labels"], self.labels.clone());
        self.annotate(&mut known.value);
        if known.value.get("metadata") != metadata.as_ref() {
            plan.update(known);
        }
    }

    fn annotate(&self, slice: &mut Value) {
        if let Some(annotations) = &self.annotations {
            let annotations = (!annotations.is_empty()).then(|| annotations.clone().into());
            place::set_or_remove(slice, &["metadata", "annotations"], annotations);
        }
    }
}

impl Group {
    /// Moves some endpoints to a group of their own.
    fn take(&mut self, members: &[usize]) -> Self {
        let endpoints = members.iter().filter_map(|member| self.endpoints.get_mut(*member).map(Value::take));
        Self { address_type: self.address_type, endpoints: endpoints.collect(), ports: self.ports.clone() }
    }
}

/// What distinguishes an endpoint from the others, whatever its conditions are.
fn identity(endpoint: &Value) -> String {
    let address = place::items(endpoint, &["addresses"]).first().and_then(Value::as_str);
    [address.unwrap_or_default(), place::text_or_empty(endpoint, &["targetRef", "name"])].join(" ")
}

/// Leaves endpoints where they are. New ones fill the slices of their group, then slices without a use, then new ones.
fn distribute(existing: Vec<StoredObject>, groups: &[Group], capacity: usize) -> Vec<Slice> {
    let unused = |known| Slice { known: Some(known), group: None, members: Vec::new() };
    let mut slices: Vec<Slice> = existing.into_iter().map(unused).collect();
    // The type of a slice never changes.
    let can_hold = |slice: &Slice, group: &Group| {
        slice.group.is_none()
            && slice.known.as_ref().is_some_and(|known| known.text(&["addressType"]) == group.address_type)
    };
    let mut unplaced = Vec::with_capacity(groups.len());
    for (number, group) in groups.iter().enumerate() {
        let mut left: HashMap<_, usize> = group.endpoints.iter().map(identity).zip(0..).collect();
        for slice in slices.iter_mut().filter(|slice| can_hold(slice, group)) {
            let Some(known) = slice.known.as_ref().filter(|known| known.value.get("ports") == Some(&group.ports))
            else {
                continue;
            };
            let endpoints = place::items(&known.value, &["endpoints"]).iter();
            slice.members = endpoints.filter_map(|endpoint| left.remove(&identity(endpoint))).take(capacity).collect();
            slice.group = (!slice.members.is_empty()).then_some(number);
        }
        let mut left: Vec<usize> = left.into_values().collect();
        left.sort_unstable();
        unplaced.push(left);
    }
    for (number, (group, left)) in groups.iter().zip(unplaced).enumerate() {
        let mut left = left.into_iter();
        for slice in slices.iter_mut().filter(|slice| slice.group == Some(number)) {
            slice.members.extend(left.by_ref().take(capacity - slice.members.len()));
        }
        let mut needs_empty_slice = group.endpoints.is_empty();
        while left.len() > 0 || std::mem::take(&mut needs_empty_slice) {
            let members = left.by_ref().take(capacity).collect();
            match slices.iter_mut().find(|slice| can_hold(slice, group)) {
                Some(unused) => (unused.group, unused.members) = (Some(number), members),
                None => slices.push(Slice { known: None, group: Some(number), members }),
            }
        }
    }
    slices
}

/// The slices of the owner `uid` that `manager` maintains.
pub(super) fn existing(view: &View<'_>, uid: &str, manager: &str) -> Result<Vec<StoredObject>, LoadError> {
    let owned = view.cluster.owned_by(uid).filter(|object| object.key.parts().resource == SLICES.1);
    let own = owned.filter(|object| object.labels.get(MANAGED_BY).is_some_and(|by| by == manager));
    let mut existing = Vec::new();
    for object in own {
        existing.extend(view.load(&object.key)?);
    }
    Ok(existing)
}

/// Clients rely on every port of a slice having a name, even an empty one.
fn name_ports(ports: &mut Value) {
    for port in ports.as_array_mut().into_iter().flatten().filter(|port| port.get("name").is_none()) {
        place::set(port, &["name"], "");
    }
}

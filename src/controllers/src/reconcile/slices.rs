//! [`Slices`]: the EndpointSlices of one owner. Those that it has are used again.

use quilt_objects::place;
use quilt_objects::stored::StoredObject;
use quilt_objects::well_known::{MANAGED_BY, SERVICE_NAME};
use serde_json::{Map, Value, json};

use crate::deletion;
use crate::plan::Plan;
use crate::view::{LoadError, ReconcileContext, View};

const SLICES: (&str, &str) = ("discovery.k8s.io", "endpointslices");

/// The content of one slice.
pub(super) struct Slice {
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
    pub(super) namespace: &'a str,
    pub(super) service: &'a str,
    /// The owner reference.
    pub(super) owner: Value,
    pub(super) labels: Map<String, Value>,
    /// `None` leaves them as they are.
    pub(super) annotations: Option<Map<String, Value>>,
}

impl Slices<'_> {
    /// Makes the owner's slices those that are `wanted`.
    pub(super) fn write(
        mut self,
        plan: &mut Plan,
        view: &View<'_>,
        wanted: Vec<Slice>,
        context: &mut ReconcileContext,
    ) -> Result<(), LoadError> {
        let mut existing = existing(view, place::text_or_empty(&self.owner, &["uid"]), self.manager)?;
        self.labels.insert(SERVICE_NAME.into(), self.service.into());
        self.labels.insert(MANAGED_BY.into(), self.manager.into());
        for slice in wanted {
            // The type of a slice never changes.
            let reusable = existing.iter().position(|known| known.text(&["addressType"]) == slice.address_type);
            match reusable {
                Some(index) => self.update(plan, existing.remove(index), slice),
                None => self.create(plan, view, slice, context),
            }
        }
        for surplus in existing {
            deletion::delete_object(plan, view, surplus, context.now)?;
        }
        Ok(())
    }

    fn create(&self, plan: &mut Plan, view: &View<'_>, slice: Slice, context: &mut ReconcileContext) {
        let base = &self.service[..self.service.floor_char_boundary(57)];
        let name = format!("{base}-{}", context.entropy.suffix());
        let Some(key) = view.cluster.key(SLICES.0, SLICES.1, self.namespace, &name) else { return };
        let mut value = json!({
            "metadata": {
                "name": name, "generateName": format!("{}-", self.service), "namespace": self.namespace,
                "uid": context.entropy.uid(), "generation": 1, "creationTimestamp": context.now.rfc3339(),
                "labels": self.labels, "ownerReferences": [self.owner],
            },
            "addressType": slice.address_type, "endpoints": slice.endpoints, "ports": named(slice.ports),
        });
        self.annotate(&mut value);
        plan.create(key, value);
    }

    fn update(&self, plan: &mut Plan, mut known: StoredObject, slice: Slice) {
        let before = known.value.clone();
        place::set(&mut known.value, &["endpoints"], slice.endpoints);
        place::set(&mut known.value, &["ports"], named(slice.ports));
        let has_new_content = known.value != before;
        place::set(&mut known.value, &["metadata", "labels"], self.labels.clone());
        self.annotate(&mut known.value);
        if known.value == before {
            return;
        }
        if has_new_content {
            let generation = place::int(&known.value, &["metadata", "generation"]).unwrap_or_default();
            place::set(&mut known.value, &["metadata", "generation"], generation + 1);
        }
        plan.update(known);
    }

    fn annotate(&self, slice: &mut Value) {
        if let Some(annotations) = &self.annotations {
            let annotations = (!annotations.is_empty()).then(|| annotations.clone().into());
            place::set_or_remove(slice, &["metadata", "annotations"], annotations);
        }
    }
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

/// The ports of a slice. Clients rely on every port having a name, even an empty one.
fn named(mut ports: Value) -> Value {
    for port in ports.as_array_mut().into_iter().flatten().filter(|port| port.get("name").is_none()) {
        place::set(port, &["name"], "");
    }
    ports
}

//! Records in `metadata.managedFields` which fields the controllers of the control plane own.
//!
//! A *record* is one field manager's entry in `managedFields`. Controllers write often, and records take up a third of
//! an object. So the objects that controllers create have no records: it is known that the controllers own their
//! fields. In other objects controllers own the status, and the record for the status changes only when fields are
//! added to the status or removed.

use quilt_values::field;
use serde_json::Value;

use super::fields::FieldSet;
use super::managers::{Manager, Managers, Operation, Record};
use super::step::Step;
use super::topology::Type;
use crate::kinds::Kind;

/// The field manager of all controllers, named as clients know it from Kubernetes.
pub(super) const CONTROLLERS: &str = "kube-controller-manager";

/// The owner of the rules of aggregated `ClusterRoles`.
const AGGREGATION: &str = "clusterrole-aggregation-controller";

/// Prefix of the annotations that the controller of Deployments writes.
const DEPLOYMENT: &str = "deployment.kubernetes.io/";

/// Whether a controller created the object. Any other object without records was stored by a release of quiltd that did
/// not record ownership.
pub(super) fn is_controlled(object: &Value) -> bool {
    field::items(object, &["metadata", "ownerReferences"]).iter().any(|owner| field::flag(owner, &["controller"]))
}

/// Records the controllers as the owner of the whole status after a controller has written it. Objects without records
/// get none.
///
/// Objects of the core group are skipped too, since the status of Nodes and Pods comes from the nodes, not from
/// controllers.
pub fn own_status(kind: &Kind, object: &mut Value) {
    let entries = field::items(object, &["metadata", "managedFields"]);
    if entries.is_empty() || kind.group.is_empty() {
        return;
    }

    let mut fields = FieldSet::default();
    if let Some(status) = field::get(object, &["status"]) {
        fields.put(Step::Field("status".to_owned()), Type::root(kind.node()).member("status").owned(status));
    }
    for key in field::map(object, &["metadata", "annotations"]).into_iter().flat_map(serde_json::Map::keys) {
        if key.starts_with(DEPLOYMENT) {
            fields.insert(&["metadata", "annotations", key]);
        }
    }

    let text = |entry, field| field::text_or_empty(entry, &[field]);
    let own = entries.iter().find(|entry| {
        text(entry, "manager") == CONTROLLERS
            && text(entry, "subresource") == "status"
            && text(entry, "operation") == "Update"
    });
    if fields.is_empty() || own.and_then(|entry| entry.get("fieldsV1")) == Some(&fields.to_value()) {
        return;
    }

    let Ok(mut managers) = Managers::read(object) else { return };
    let manager = Manager {
        name: CONTROLLERS.to_owned(),
        operation: Operation::Update,
        api_version: kind.api_version(),
        subresource: "status".to_owned(),
    };
    managers.set(Record { manager, fields, time: String::new() });
    managers.merge_oldest();
    managers.write(object);
}

/// Records the aggregation controller as the only owner of `rules`, as if it had applied them by force. An apply of other
/// rules is then a conflict, and one without rules keeps them. Roles without records get none.
pub fn own_rules(role: &mut Value, now: &str) {
    let Some(mut managers) = Managers::read(role).ok().filter(|managers| !managers.records.is_empty()) else { return };

    let mut fields = FieldSet::default();
    fields.insert(&["rules"]);
    for record in &mut managers.records {
        record.fields.subtract_trees(&fields);
    }
    managers.drop_empty();

    let manager = Manager {
        name: AGGREGATION.to_owned(),
        operation: Operation::Apply,
        api_version: "rbac.authorization.k8s.io/v1".to_owned(),
        subresource: String::new(),
    };
    managers.set(Record { manager, fields, time: now.to_owned() });
    managers.write(role);
}

/// Whether a role has records, but not the one that [`own_rules`] writes.
#[must_use]
pub fn lacks_owner_of_rules(role: &Value) -> bool {
    let entries = field::items(role, &["metadata", "managedFields"]);
    let is_own = |entry| field::text(entry, &["manager"]) == Some(AGGREGATION);
    !entries.is_empty() && !entries.iter().any(is_own) && Managers::read(role).is_ok()
}

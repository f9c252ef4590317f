//! [`Force::Supersede`](super::Force::Supersede): a field that leaves a manifest leaves the object.
//!
//! An ordinary apply keeps it while anybody else owns it, such as the tool that has created the object. So the records
//! are changed before the apply.

use quilt_values::field;
use quilt_values::well_known::LAST_APPLIED;
use serde_json::Value;

use super::fields::FieldSet;
use super::managers::{Manager, Managers, Operation, Record};
use super::step::Step;
use super::topology::Type;
use super::{drop_identity, last_applied};
use crate::kinds::schema::Shape;
use crate::kinds::{Kind, pod_spec};
use crate::rules::hooks;

/// Makes `writer` the only owner of what its last manifest had and `applied` lacks, so that the apply removes it.
pub(super) fn prepare(kind: &Kind, live: &Value, applied: &Value, writer: &Manager, managers: &mut Managers) {
    let mut last = managers.take(writer).unwrap_or_else(|| Record {
        manager: writer.clone(),
        fields: applied_by_kubectl(kind, live, managers),
        time: String::new(),
    });
    last.fields = as_stored(kind, last.fields);
    add_leftovers(kind, applied, &mut last.fields);
    let ty = Type::root(kind.node());
    let kept = ty.owned(applied);
    for Record { manager, fields, .. } in &mut managers.records {
        // Other appliers, and autoscalers, still want their fields.
        if manager.subresource.is_empty() && (manager.operation == Operation::Update || is_kubectl(manager)) {
            release(ty, fields, &last.fields, Some(&kept));
        }
    }
    managers.set(last);
}

fn is_kubectl(manager: &Manager) -> bool {
    manager.name == last_applied::KUBECTL && manager.operation == Operation::Apply && manager.subresource.is_empty()
}

/// The manifest before the first one: what `kubectl apply` has set, on the client's side or on the server's.
fn applied_by_kubectl(kind: &Kind, live: &Value, managers: &Managers) -> FieldSet {
    let mut fields = FieldSet::default();
    if let Some(mut configuration) = last_applied::configuration(kind, live) {
        hooks::merge_string_data(kind, &mut configuration);
        field::remove(&mut configuration, &["status"]);
        fields = last_applied::unchanged_in(kind, &configuration, live);
        // It would keep the values that are removed, also those of a Secret.
        fields.insert(&["metadata", "annotations", LAST_APPLIED]);
    }
    for record in managers.records.iter().filter(|record| is_kubectl(&record.manager)) {
        fields.add(&record.fields);
    }
    drop_identity(&mut fields);
    fields
}

/// Who has applied a Secret's `stringData` is recorded as the owner of that, although it is stored as `data`.
pub(super) fn as_stored(kind: &Kind, mut fields: FieldSet) -> FieldSet {
    if (&*kind.group, &*kind.kind) == ("", "Secret")
        && let Some(keys) = fields.children.remove(&Step::Field("stringData".into()))
    {
        fields.put(Step::Field("data".into()), FieldSet { here: false, ..keys });
    }
    fields
}

/// Adds defaults that have to go with a field: they would bring it back, or contradict its new value.
fn add_leftovers(kind: &Kind, applied: &Value, last: &mut FieldSet) {
    if let Some(spec) = pod_spec::path(kind) {
        let [name, alias] = ["serviceAccountName", "serviceAccount"].map(|field| {
            let mut set = FieldSet::default();
            set.insert(&[spec, &[field]].concat());
            set
        });
        if last.contains(&name) || last.contains(&alias) {
            last.add(&name);
            last.add(&alias);
        }
    }
    for strategy in ["strategy", "updateStrategy"] {
        if kind.group == "apps"
            && matches!(field::text(applied, &["spec", strategy, "type"]), Some("Recreate" | "OnDelete"))
        {
            last.insert(&["spec", strategy, "rollingUpdate"]);
        }
    }
}

/// Removes from `others` the fields that are in `last` and not in `kept`.
fn release(ty: Type<'_>, others: &mut FieldSet, last: &FieldSet, kept: Option<&FieldSet>) {
    others.children.retain(|step, theirs| {
        let Some(last) = last.children.get(step) else { return true };
        let ty = ty.at(step);
        let kept = kept.and_then(|kept| kept.children.get(step));
        // A probe or a container goes with its defaults. Of a map or a list, the entries of others stay.
        let is_struct = matches!(ty, Type::Declared { node, .. } if matches!(node.shape(), Shape::Object(_)));
        if kept.is_none() && is_struct && !ty.is_implied() {
            return false;
        }
        release(ty, theirs, last, kept);
        // Controllers write annotations without owning them, and an unowned map would go as a whole.
        let stays = kept.is_some() || matches!(step, Step::Field(name) if name == "annotations");
        !theirs.children.is_empty() || (theirs.here && stays)
    });
}

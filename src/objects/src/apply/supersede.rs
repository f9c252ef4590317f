//! Implements [`Force::Supersede`](super::Force::Supersede): a field that is removed from a manifest is also removed
//! from the object.
//!
//! An ordinary server-side apply keeps such a field while another manager owns it, such as the tool that created the
//! object. So the records in `metadata.managedFields` are changed before the apply.
//!
//! A *record* is one field manager's entry there. The *writer* is the manager that applies the manifest.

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

/// Makes `writer` the only owner of the fields that its last manifest had and `applied` lacks, so that the apply
/// removes them.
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
        // Managers that apply (except kubectl) or that write through a subresource, as autoscalers do, keep their
        // fields.
        if manager.subresource.is_empty() && (manager.operation == Operation::Update || is_kubectl(manager)) {
            release(ty, fields, &last.fields, Some(&kept));
        }
    }

    managers.set(last);
}

fn is_kubectl(manager: &Manager) -> bool {
    manager.name == last_applied::KUBECTL && manager.operation == Operation::Apply && manager.subresource.is_empty()
}

/// Returns the fields that `kubectl apply` has set, client-side or server-side. They stand in for the last manifest at
/// the writer's first apply.
fn applied_by_kubectl(kind: &Kind, live: &Value, managers: &Managers) -> FieldSet {
    let mut fields = FieldSet::default();
    if let Some(mut configuration) = last_applied::configuration(kind, live) {
        hooks::merge_string_data(kind, &mut configuration);
        field::remove(&mut configuration, &["status"]);
        fields = last_applied::unchanged_in(kind, &configuration, live);
        // The annotation is removed too, since it would keep the removed values, even those of a Secret.
        fields.insert(&["metadata", "annotations", LAST_APPLIED]);
    }

    for record in managers.records.iter().filter(|record| is_kubectl(&record.manager)) {
        fields.add(&record.fields);
    }

    drop_identity(&mut fields);
    fields
}

/// Renames `stringData` to `data` in the fields of a Secret. A manager that applies `stringData` is recorded as its
/// owner, although the values are stored in `data`.
pub(super) fn as_stored(kind: &Kind, mut fields: FieldSet) -> FieldSet {
    if (&*kind.group, &*kind.kind) == ("", "Secret")
        && let Some(keys) = fields.children.remove(&Step::Field("stringData".into()))
    {
        fields.put(Step::Field("data".into()), FieldSet { here: false, ..keys });
    }
    fields
}

/// Adds to `last` the defaulted fields that must be removed together with another field, because they would bring it
/// back or contradict its new value.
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

/// Removes from `others`, the fields of another manager, those that the last manifest had (`last`) and the new manifest
/// (`kept`) lacks.
fn release(ty: Type<'_>, others: &mut FieldSet, last: &FieldSet, kept: Option<&FieldSet>) {
    others.children.retain(|step, theirs| {
        let Some(last) = last.children.get(step) else { return true };
        let ty = ty.at(step);
        let kept = kept.and_then(|kept| kept.children.get(step));

        // If the manifest drops a struct, such as a probe or a container, the other manager loses all of it, so that it
        // is removed with its defaults. In a map or a list, the other manager keeps its own entries.
        let is_struct = matches!(ty, Type::Declared { node, .. } if matches!(node.shape(), Shape::Object(_)));
        if kept.is_none() && is_struct && !ty.is_implied() {
            return false;
        }

        release(ty, theirs, last, kept);
        // Let the other manager keep the `annotations` map itself. A map without an owner would be removed as a whole,
        // including the annotations that controllers write without owning them.
        let stays = kept.is_some() || matches!(step, Step::Field(name) if name == "annotations");
        !theirs.children.is_empty() || (theirs.here && stays)
    });
}

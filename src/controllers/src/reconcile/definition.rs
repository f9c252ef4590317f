//! Accepts the names of CustomResourceDefinitions (*definitions*), and sets their condition `Established`.
//!
//! Each reconcile handles a whole API group instead of a single definition. Names are unique within a group, so one
//! plan decides on all of its definitions. Otherwise two plans could accept the same name for two definitions, because
//! neither would see the other.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::HashMap;

use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::custom::approval::{self, Approval};
use quilt_objects::rules::custom::{self, establish};
use quilt_proto::Key;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field, well_known};
use serde_json::{Value, json};

use crate::cache::definition::{Definition, FINALIZER, Names};
use crate::cache::object::Object;
use crate::plan::Plan;
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// The API group under which the control plane stores its internal records. No definition may expose them.
const INTERNAL: &str = well_known::INTERNAL_GROUP;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let group = key.parts().name;
    let mut definitions: Vec<(&Object, &Definition)> =
        view.cluster.definitions().filter(|(_, definition)| definition.group == group).collect();

    // If several definitions request the same free name, the oldest gets it.
    definitions.sort_by_key(|(object, _)| (object.created, &object.key));

    let mut in_use = NamesInUse::built_in(group);
    for (_, definition) in &definitions {
        in_use.add(&definition.accepted);
    }

    for (object, definition) in definitions {
        if object.deletion.is_some() {
            // The definition keeps its names until its objects are deleted.
            continue;
        }
        if plan.is_full() {
            break;
        }

        in_use.remove(&definition.accepted);
        let (accepted, conflict) = accept(&definition.names, &definition.accepted, &in_use);
        in_use.add(&accepted);

        let mut outline = describe(object, definition, &accepted, conflict.as_ref(), context.now);
        let is_kept = object.finalizers.iter().any(|finalizer| finalizer == FINALIZER);
        let is_checked = is_schema_checked(definition);
        if outline == definition.outline && is_kept && is_checked {
            continue;
        }

        let Some(mut loaded) = view.load_if_current(object)? else { continue };
        if !is_checked {
            check_schema(&mut outline, &loaded.value, definition.generation, context.now);
        }
        field::set_or_remove(&mut loaded.value, &["status"], outline.get_mut("status").map(Value::take));
        if !is_kept {
            field::push(&mut loaded.value, &["metadata", "finalizers"], FINALIZER);
        }

        // Admit the status and the finalizer together. Without its finalizer, an established definition would be
        // deleted before its objects.
        let group = plan.begin_group();
        plan.update(loaded);
        if plan.admit_group(group, view, context.now)?.is_some() {
            in_use.remove(&accepted);
            in_use.add(&definition.accepted);
        }
    }

    Ok(plan)
}

/// The names and kinds in use in a group, with the number of their users.
struct NamesInUse {
    /// Plural, singular and short names.
    resources: HashMap<String, usize>,
    kinds: HashMap<String, usize>,
    /// Whether no name at all is free, as in the control plane's own group.
    everything: bool,
}

impl NamesInUse {
    fn built_in(group: &str) -> Self {
        let mut in_use = Self { resources: HashMap::new(), kinds: HashMap::new(), everything: group == INTERNAL };
        for kind in registry().kinds().iter().filter(|kind| kind.group == group) {
            in_use.add(&Names {
                plural: kind.plural.to_string(),
                singular: kind.singular.to_string(),
                short_names: kind.short_names.iter().map(ToString::to_string).collect(),
                kind: kind.kind.to_string(),
                list_kind: kind.list_kind.to_string(),
                categories: Vec::new(),
            });
        }
        in_use
    }

    fn add(&mut self, names: &Names) {
        for name in resource_names(names) {
            *self.resources.entry(name.to_owned()).or_default() += 1;
        }
        for kind in [&names.kind, &names.list_kind] {
            *self.kinds.entry(kind.clone()).or_default() += 1;
        }
    }

    fn remove(&mut self, names: &Names) {
        let release = |counts: &mut HashMap<String, usize>, name: &str| {
            if let Some(count) = counts.get_mut(name) {
                *count = count.saturating_sub(1);
            }
        };
        for name in resource_names(names) {
            release(&mut self.resources, name);
        }
        for kind in [&names.kind, &names.list_kind] {
            release(&mut self.kinds, kind);
        }
    }

    /// Returns the message of Kubernetes about the names in `wanted` that are in use, if any.
    fn conflict(&self, users: &HashMap<String, usize>, wanted: &[&String]) -> Option<String> {
        let taken =
            |name: &str| !name.is_empty() && (self.everything || users.get(name).is_some_and(|users| *users > 0));

        let mut messages: Vec<String> =
            wanted.iter().filter(|name| taken(name)).map(|name| format!("{name:?} is already in use")).collect();
        if messages.len() > 1 { Some(format!("[{}]", messages.join(", "))) } else { messages.pop() }
    }
}

fn resource_names(names: &Names) -> impl Iterator<Item = &str> {
    [&names.plural, &names.singular].into_iter().chain(&names.short_names).map(String::as_str)
}

/// Reason and message of condition `NamesAccepted`.
type Conflict = (&'static str, String);

/// Returns the names that a definition gets: those that it requests, except that it keeps an old name if the new one is
/// in use.
/// If there are several conflicts, the last one is reported.
fn accept(wanted: &Names, held: &Names, in_use: &NamesInUse) -> (Names, Option<Conflict>) {
    let mut accepted = Names { categories: wanted.categories.clone(), ..held.clone() };
    let mut conflict = None;
    let mut is_free = |users, names: &[&String], reason| match in_use.conflict(users, names) {
        None => true,
        Some(message) => {
            conflict = Some((reason, message));
            false
        }
    };

    let resources = &in_use.resources;
    let kinds = &in_use.kinds;
    if is_free(resources, &[&wanted.plural], "PluralConflict") {
        accepted.plural.clone_from(&wanted.plural);
    }
    if is_free(resources, &[&wanted.singular], "SingularConflict") {
        accepted.singular.clone_from(&wanted.singular);
    }
    if is_free(resources, &wanted.short_names.iter().collect::<Vec<_>>(), "ShortNamesConflict") {
        accepted.short_names.clone_from(&wanted.short_names);
    }
    if is_free(kinds, &[&wanted.kind], "KindConflict") {
        accepted.kind.clone_from(&wanted.kind);
    }
    if is_free(kinds, &[&wanted.list_kind], "ListKindConflict") {
        accepted.list_kind.clone_from(&wanted.list_kind);
    }

    (accepted, conflict)
}

/// Returns the definition's *outline*, the part of it that the controllers' cache holds, with its new status.
fn describe(
    object: &Object,
    definition: &Definition,
    accepted: &Names,
    conflict: Option<&Conflict>,
    now: Timestamp,
) -> Value {
    let mut outline = definition.outline.clone();
    field::set(&mut outline, &["status", "acceptedNames"], json!(accepted));

    if let Some(version) = definition.storage_version() {
        let stored = typed::DefinitionOutline(&outline).status_stored_versions();
        if !stored.iter().any(|stored| stored.as_str() == Some(version)) {
            field::push(&mut outline, &["status", "storedVersions"], version);
        }
    }

    let mut set = |kind: &str, (status, reason, message): (&str, &str, &str)| {
        let condition =
            json!({"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": now});
        condition::set(&mut outline, condition);
    };
    match conflict {
        None => set("NamesAccepted", establish::NAMES_ACCEPTED),
        Some((reason, message)) => set("NamesAccepted", ("False", reason, message)),
    }
    if is_built_in(definition) || (conflict.is_some() && !definition.is_established()) {
        set("Established", ("False", "NotAccepted", "not all names are accepted"));
    } else if !definition.is_established() && !definition.has_valid_ca_bundle {
        set("Established", ("False", "InvalidCABundle", "The conversion webhook CABundle is invalid"));
    } else if !definition.is_established() {
        set("Established", establish::ESTABLISHED);
    }

    if approval::is_needed(&definition.group) {
        let annotation = object.annotation(well_known::API_APPROVAL).unwrap_or_default();
        let (status, reason, message) = approval(annotation);
        set("KubernetesAPIApprovalPolicyConformant", (status, reason, &message));
    }

    outline
}

/// Whether the objects of a definition would be stored among those of a built-in kind or of the control plane itself.
pub(super) fn is_built_in(definition: &Definition) -> bool {
    definition.group == INTERNAL || registry().stored(&definition.group, &definition.names.plural).is_some()
}

/// Returns the status, reason and message of the condition `KubernetesAPIApprovalPolicyConformant`.
fn approval(annotation: &str) -> (&'static str, &'static str, String) {
    let (approval, message) = Approval::from_annotation(annotation);
    let (status, reason) = match approval {
        Approval::Given => ("True", "ApprovedAnnotation"),
        Approval::Waived => ("False", "UnapprovedAnnotation"),
        Approval::Missing => ("False", "MissingAnnotation"),
        Approval::Invalid => ("False", "InvalidAnnotation"),
    };
    (status, reason, message)
}

const NON_STRUCTURAL: &str = "NonStructuralSchema";

/// Whether the definition's schemas have already been checked for being structural. The API refuses other schemas, so
/// only definitions that an earlier release of quiltd has stored can have them. Each definition is checked once, and
/// again after each change as long as there are violations.
fn is_schema_checked(definition: &Definition) -> bool {
    condition::get(&definition.outline, "Established").is_some()
        && condition::get(&definition.outline, NON_STRUCTURAL)
            .is_none_or(|known| typed::Condition(known).observed_generation() == Some(definition.generation))
}

fn check_schema(outline: &mut Value, definition: &Value, generation: i64, now: Timestamp) {
    let Some((status, reason, message)) = custom::non_structural(definition) else {
        condition::remove(outline, NON_STRUCTURAL);
        return;
    };

    let condition = json!({
        "type": NON_STRUCTURAL, "status": status, "reason": reason, "message": message,
        "observedGeneration": generation, "lastTransitionTime": now,
    });
    condition::set(outline, condition);
}

//! ControllerRevisions: the earlier Pod templates of a StatefulSet or DaemonSet, for partial updates and rollbacks.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::cell::OnceCell;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use super::folded::Folded;
use crate::cache::object::Object;
use crate::plan::deletion::delete_object;
use crate::plan::{Plan, pods};
use crate::typed::{self, Loaded, Revisioned, kind};
use crate::view::{LoadError, ReconcileContext, View, complete};

const GROUP: &str = "apps";
const RESOURCE: &str = "controllerrevisions";
const TEMPLATE: [&str; 2] = ["spec", "template"];
/// Maximum length of the owner's part of a name.
const OWNER_BYTES_MAX: usize = 223;

/// One ControllerRevision.
pub(super) struct Revision {
    /// The object without its data, which is kept as text in `folded` to save memory.
    object: Loaded<kind::ControllerRevision>,
    folded: Folded,
    owner: Key,
    has_wanted_template: bool,
    template: OnceCell<Value>,
    change: Change,
}

/// What the plan has to write of a revision.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Updated,
    Created,
}

impl Revision {
    pub(super) fn name(&self) -> &str {
        self.object.name()
    }

    pub(super) fn label(&self, name: &str) -> &str {
        typed::Metadata(&self.object.value).label(name).unwrap_or_default()
    }

    /// Returns the Pod template, with the defaults that the running release of quiltd applies.
    pub(super) fn template(&self) -> &Value {
        self.template.get_or_init(|| template_of(&self.unfold().value, &self.owner))
    }

    /// Whether the revision has the present template of its owner.
    pub(super) const fn has_wanted_template(&self) -> bool {
        self.has_wanted_template
    }

    fn unfold(&self) -> Loaded<kind::ControllerRevision> {
        let mut whole = self.object.clone();
        self.folded.restore(&mut whole.value);
        whole
    }

    fn number(&self) -> i64 {
        self.object.fields().revision().unwrap_or_default()
    }
}

/// The revisions of one owner, oldest first.
pub(super) struct History {
    revisions: Vec<Revision>,
    /// How often the name for a new revision was already taken: `status.collisionCount` of the owner.
    pub(super) collisions: i64,
}

impl History {
    /// Loads the revisions of `owner`, and adopts matching orphans. Returns `None` if the cached version of a revision
    /// is outdated: its change will cause another reconcile.
    ///
    /// # Errors
    /// A revision cannot be loaded.
    pub(super) fn load(
        view: &View<'_>,
        owner: &Loaded<impl Revisioned>,
        selector: &LabelSelector,
        reference: &Value,
    ) -> Result<Option<Self>, LoadError> {
        let mut revisions = Vec::new();
        for object in view.cluster.resource(GROUP, RESOURCE, owner.namespace()) {
            let is_own = object.controller().is_some_and(|controller| controller.uid == owner.uid());
            if !is_own && !is_orphan(object, selector) {
                continue;
            }

            let Some(mut loaded) = view.load_current_as::<kind::ControllerRevision>(object)? else { return Ok(None) };
            if !is_own {
                field::push(&mut loaded.value, &["metadata", "ownerReferences"], reference.clone());
            }

            let has_wanted_template =
                template_of(&loaded.value, &owner.key) == *owner.revisioned_fields().template_or_null();
            let folded = Folded::take(&mut loaded.value, &[&["data"]]);
            let change = if is_own { Change::None } else { Change::Updated };
            revisions.push(Revision {
                object: loaded,
                folded,
                owner: owner.key.clone(),
                has_wanted_template,
                template: OnceCell::new(),
                change,
            });
        }

        revisions.sort_by(|a, b| (a.number(), a.name()).cmp(&(b.number(), b.name())));
        let collisions = owner.revisioned_fields().status_collision_count().unwrap_or_default();
        Ok(Some(Self { revisions, collisions }))
    }

    /// Makes the owner's template the newest revision: gives the revision that has it the highest number, or creates
    /// one. The label `hash_label` gets the hash that the name ends with.
    pub(super) fn record(
        &mut self,
        view: &View<'_>,
        owner: &Loaded<impl Revisioned>,
        reference: &Value,
        hash_label: &str,
        context: &mut ReconcileContext,
    ) {
        let template = owner.revisioned_fields().template().cloned().unwrap_or_default();
        let number = self.revisions.last().map_or(0, Revision::number).saturating_add(1);

        // If several revisions have the template, prefer one that is not being deleted. quiltd 0.4.0 replaced a
        // revision that was being deleted with a successor of the same template, and the Pods name that successor, even
        // if its number is lower.
        let equal = self.revisions.iter().enumerate().filter(|(_, revision)| revision.has_wanted_template);
        if let Some((index, _)) = equal.max_by_key(|(_, revision)| !revision.object.is_terminating()) {
            if index + 1 < self.revisions.len() {
                let mut revision = self.revisions.remove(index);
                if revision.number() != number {
                    field::set(&mut revision.object.value, &["revision"], number);
                    revision.change = Change::Updated;
                }
                self.revisions.push(revision);
            }
            return;
        }

        let mut replacing = template.clone();
        field::set(&mut replacing, &["$patch"], "replace");
        // `kubectl rollout undo` sends `data` as a patch, which has to replace the template instead of merging with it.
        let data = json!({ "spec": { "template": replacing } });
        let Some((hash, key)) = self.free_name(view, owner, &data) else { return };

        let mut metadata = context.new_metadata(owner.namespace(), key.parts().name);
        let mut labels = typed::Metadata(&template).labels().cloned().unwrap_or_default();
        labels.insert(hash_label.to_owned(), hash.into());
        field::set(&mut metadata, &["labels"], labels);
        let annotations = typed::Metadata(&owner.value).annotations_json().cloned();
        field::set_or_remove(&mut metadata, &["annotations"], annotations);
        field::set(&mut metadata, &["ownerReferences"], json!([reference]));

        let value = json!({ "metadata": metadata, "data": data, "revision": number });
        self.revisions.push(Revision {
            object: Loaded::new(StoredObject::new(key, value)),
            folded: Folded::default(),
            owner: owner.key.clone(),
            has_wanted_template: true,
            template: template.into(),
            change: Change::Created,
        });
    }

    /// Returns the hash of `data`, and a key that ends with it and is not taken. Each collision changes the hash.
    fn free_name(&mut self, view: &View<'_>, owner: &StoredObject, data: &Value) -> Option<(String, Key)> {
        let name = owner.name();
        let prefix = &name[..name.floor_char_boundary(OWNER_BYTES_MAX)];
        loop {
            let hash = pods::hash_of(data, (self.collisions > 0).then_some(self.collisions));
            let key = view.cluster.key(GROUP, RESOURCE, owner.namespace(), &format!("{prefix}-{hash}"))?;
            if view.cluster.get(&key).is_none() {
                return Some((hash, key));
            }
            self.collisions += 1;
        }
    }

    /// Returns the revision with the owner's template, once that is recorded.
    pub(super) fn newest(&self) -> Option<&Revision> {
        self.revisions.last()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Revision> {
        self.revisions.iter().find(|revision| revision.name() == name)
    }

    pub(super) fn revisions(&self) -> &[Revision] {
        &self.revisions
    }

    /// Writes the revisions that have changed. Returns whether the newest revision has passed admission. If it has not,
    /// no Pod may be created from it.
    pub(super) fn write_changes(&self, plan: &mut Plan, view: &View<'_>, now: Timestamp) -> Result<bool, LoadError> {
        let Some((newest, older)) = self.revisions.split_last() else { return Ok(true) };
        for revision in older.iter().filter(|revision| revision.change == Change::Updated) {
            if !plan.is_full() {
                plan.update(revision.unfold());
            }
        }

        let group = plan.begin_group();
        match newest.change {
            Change::Created => plan.create(newest.object.key.clone(), newest.object.value.clone()),
            Change::Updated => plan.update(newest.unfold()),
            Change::None => {}
        }
        Ok(plan.admit_group(group, view, now)?.is_none())
    }

    /// Deletes the revisions that are no longer in use according to `is_live`, except for the newest `kept` of them.
    pub(super) fn delete_unused(
        &self,
        plan: &mut Plan,
        view: &View<'_>,
        kept: usize,
        is_live: impl Fn(&Revision) -> bool,
        now: Timestamp,
    ) -> Result<(), LoadError> {
        let unused: Vec<&Revision> = self.revisions.iter().filter(|revision| !is_live(revision)).collect();
        let surplus = unused.iter().take(unused.len().saturating_sub(kept));

        // A revision that this plan adopts is left to the next plan.
        let deletable = surplus.filter(|revision| revision.change == Change::None && !revision.object.is_terminating());
        for revision in deletable {
            if plan.is_full() {
                break;
            }
            delete_object(plan, view, revision.unfold(), now)?;
        }
        Ok(())
    }
}

fn is_orphan(object: &Object, selector: &LabelSelector) -> bool {
    object.controller().is_none() && object.deletion.is_none() && selector.matches_labels(&object.labels)
}

/// Returns the Pod template of a revision, with the defaults that the owner at `owner` would give it today.
fn template_of(revision: &Value, owner: &Key) -> Value {
    let mut template = field::get(revision, &["data", "spec", "template"]).cloned().unwrap_or_default();
    field::remove(&mut template, &["$patch"]);
    let mut with_defaults = json!({ "spec": { "template": template } });
    complete(owner, &mut with_defaults);
    field::remove(&mut with_defaults, &TEMPLATE).unwrap_or_default()
}

//! [`Set`]: a `ReplicaSet` as its Deployment sees it, and how the Deployment claims and writes its sets.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use quilt_values::label_selector::LabelSelector;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::Value;

use super::{DESIRED, HISTORY, REVISION, Rollout, Stop, annotation, comparable_template, raise_generation};
use crate::cache::object::Object;
use crate::plan::{Write, pods};
use crate::reconcile::folded::Folded;
use crate::reconcile::replicaset::{self, FAILED_DELETE, REPLICA_FAILURE};
use crate::typed::{self, Kind, Loaded, kind};
use crate::view::View;

pub(super) struct Set {
    /// The set without its template and selector, which are kept as text in `folded` to save memory.
    pub(super) loaded: Loaded<kind::ReplicaSet>,
    folded: Folded,
    created: Timestamp,
    has_wanted_template: bool,
    /// Whether the plan updates or deletes the set.
    pub(super) is_written: bool,
    /// The number of Pods that are neither being deleted nor finished. It is 0 if the set cannot delete its Pods, since
    /// a rollout would otherwise wait for ever for their deletion.
    pub(super) active: i64,
}

impl Set {
    fn new(view: &View<'_>, object: &Object, mut loaded: Loaded<kind::ReplicaSet>, wanted_template: &Value) -> Self {
        let failure = condition::get(&loaded.value, REPLICA_FAILURE).map(|failure| typed::Condition(failure).reason());
        let can_delete = object.deletion.is_none() && failure != Some(FAILED_DELETE);
        let active = if can_delete { replicaset::active_pods(view, object) } else { 0 };

        Self {
            has_wanted_template: comparable_template(&loaded.value) == *wanted_template,
            folded: Folded::take(&mut loaded.value, &[&["spec", "template"], &["spec", "selector"]]),
            loaded,
            created: object.created,
            is_written: false,
            active: i64::try_from(active).unwrap_or(i64::MAX),
        }
    }

    /// Returns the whole object.
    pub(super) fn unfold(&self) -> Loaded<kind::ReplicaSet> {
        let mut whole = self.loaded.clone();
        self.folded.restore(&mut whole.value);
        whole
    }

    pub(super) fn replicas(&self) -> i64 {
        self.loaded.fields().replicas().unwrap_or(1)
    }

    pub(super) fn available(&self) -> i64 {
        self.loaded.fields().status_available_replicas().unwrap_or_default().min(self.replicas())
    }

    /// Returns the number of Pods that exist or may still be created.
    pub(super) fn possible(&self) -> i64 {
        self.replicas().max(self.active)
    }

    /// Returns the replicas that the Deployment had when it last scaled this set.
    pub(super) fn scaled_for(&self) -> Option<i64> {
        annotation(&self.loaded.value, DESIRED).parse().ok()
    }

    pub(super) fn name(&self) -> &str {
        typed::Metadata(&self.loaded.value).name()
    }

    pub(super) fn revision(&self) -> i64 {
        annotation(&self.loaded.value, REVISION).parse().unwrap_or_default()
    }

    fn first_revision(&self) -> i64 {
        let earliest = annotation(&self.loaded.value, HISTORY).split(',').next();
        earliest.and_then(|number| number.parse().ok()).unwrap_or_else(|| self.revision())
    }

    /// Returns a number from the set's status.
    pub(super) fn count(&self, field: &str) -> i64 {
        field::int(&self.loaded.value, &["status", field]).unwrap_or_default()
    }
}

impl Rollout<'_> {
    /// Loads the Deployment's sets. If it has to adopt matching orphans, or to release sets that no longer match, the
    /// plan does only that, and the rest of the reconcile is postponed.
    pub(super) fn claim_sets(&mut self, deployment: &Object, selector: &LabelSelector) -> Result<(), Stop> {
        let view = self.view;
        let owner = pods::controller_reference("apps/v1", "Deployment", &self.before);
        let wanted = comparable_template(&self.before);

        let mut is_settled = true;
        for object in view.cluster.resource("apps", "replicasets", deployment.namespace()) {
            let is_own = match object.controller() {
                Some(controller) if *controller.uid == *deployment.uid => true,
                None if object.deletion.is_none() => false,
                _ => continue,
            };
            let matches = selector.matches_labels(&object.labels);

            if is_own && matches {
                let loaded = view.load_current_as::<kind::ReplicaSet>(object)?.ok_or(Stop::Postponed)?;
                self.sets.push(Set::new(view, object, loaded, &wanted));
            } else if is_own != matches && deployment.deletion.is_none() {
                is_settled = false;
                let reference = matches.then_some(&owner);
                replicaset::replace_owner(&mut self.plan, view, object, &deployment.uid, reference)?;
            }
        }

        // Several sets may be created within one second, so the revision breaks ties.
        self.sets.sort_by_cached_key(|set| (set.created, set.first_revision()));
        let candidates = self.sets.iter().enumerate().filter(|(_, set)| set.has_wanted_template);
        self.new = candidates.min_by_key(|(_, set)| (set.created, set.name())).map(|(index, _)| index);

        if is_settled { Ok(()) } else { Err(Stop::Postponed) }
    }

    /// Replaces a set by `changed`, which lacks the template and the selector like `loaded`. A plan can write each set
    /// once.
    pub(super) fn update_set(&mut self, index: usize, mut changed: Value) -> Result<(), Stop> {
        let set = &mut self.sets[index];
        if changed == set.loaded.value {
            return Ok(());
        }
        if set.is_written || self.plan.is_full() {
            return Err(Stop::Postponed);
        }

        if changed.get("spec") != set.loaded.value.get("spec") {
            raise_generation(&mut changed);
        }
        set.folded.restore(&mut changed);

        let group = self.plan.begin_group();
        self.plan.update(StoredObject { value: changed, ..set.loaded.clone().into_stored() });
        if self.plan.admit_group(group, self.view, self.context.now)?.is_some() {
            return Err(Stop::Postponed);
        }

        // Read the size back from the plan, because a mutating webhook or policy may have changed it, or have undone
        // the whole update.
        if let Some(Write::Update(admitted)) = self.plan.writes.iter().rfind(|write| *write.key() == set.loaded.key) {
            let replicas = kind::ReplicaSet::fields_of(admitted).and_then(typed::ReplicaSet::replicas);
            field::set(&mut set.loaded.value, &["spec", "replicas"], replicas);
            set.is_written = true;
        }
        Ok(())
    }
}

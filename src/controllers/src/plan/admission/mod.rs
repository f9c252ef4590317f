//! Decides which writes of a plan are stored: each passes [the admission chain](quilt_objects::admission::admit).
//! A *plan* is the writes and Events that one reconcile wants to make. A *reviewer* runs admission webhooks and
//! policies. A *mutation* is a change that a webhook or a policy makes to the object of a write.
//!
//! A refused write is taken out of the plan, and the others stay. Writes that depend on each other, and Events that report
//! them, form a [`Group`], which is admitted or refused as a whole.
//!
//! A write that a webhook has not answered yet counts as allowed, so that one run of a reconcile collects the webhook
//! requests for many writes. The runtime discards such a plan, fetches the answers, and runs the reconcile again.

mod host;
mod mutations;
mod requests;

use std::collections::BTreeSet;
use std::sync::Arc;

use quilt_objects::rules::validate::Rules;
use quilt_proto::{Key, Revision};
use quilt_values::status::Status;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

pub(crate) use self::requests::is_any_change_wanted;
use self::requests::{Requests, Verdict};
use crate::plan::pace::choose_pause;
use crate::plan::{EventType, ObjectReference, Plan, Size, Write, pods};
pub use crate::view::reviews::AccountReviews;
use crate::view::{Allowance, LoadError, View};

/// A refused object is tried again after this time. A change that frees quota wakes its owner earlier.
const RETRY_SECS: u64 = 30;
/// The time until a retry if a webhook or a policy has refused the object. It is short, because no change of an object
/// signals that they would now allow it.
const REVIEW_RETRY_SECS: u64 = 5;
/// The more refused writes a cluster has, the longer each waits for its retry, so that about this many are retried in a
/// second.
const RETRIED_PER_SEC: u64 = 50;
/// The longest wait for a retry, however many refused writes the cluster has.
const RETRY_SECS_MAX: u64 = 60;
/// A plan is *full*, so that the controller adds no more writes to it, after this many refused writes, or once the
/// refused objects reach `REFUSED_BYTES_MAX`.
const REFUSED_MAX: usize = 1_000;
const REFUSED_BYTES_MAX: usize = 8 << 20;

/// The reason of the Event about a refusal that the controller does not report itself.
pub(crate) const FAILED_ADMISSION: &str = "FailedAdmission";

/// Why a write is not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub message: String,
    retry_secs: u64,
}

impl Refusal {
    const fn new(message: String) -> Self {
        Self { message, retry_secs: RETRY_SECS }
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        let retry_secs = if status.decided.is_some() { REVIEW_RETRY_SECS } else { RETRY_SECS };
        Self { message: status.message, retry_secs }
    }
}

/// The Events in which the owner of a new object reports its creation.
pub struct Report<'a> {
    pub owner: &'a ObjectReference,
    /// The message if the object is created.
    pub created: String,
    /// The start of the message if it is refused.
    pub refused: &'a str,
}

impl<'a> Report<'a> {
    /// The report about a Pod.
    #[must_use]
    pub fn pod(owner: &'a ObjectReference, name: &str) -> Self {
        Self { owner, created: format!("Created pod: {name}"), refused: "Error creating: " }
    }
}

/// The state of a plan before writes that depend on each other. A refusal rolls the plan back to this state.
#[derive(Debug)]
#[must_use = "a group ends with `Plan::admit_group`"]
pub struct Group {
    writes: usize,
    events: usize,
    refusals: usize,
    size: Size,
    quotas: Vec<Arc<StoredObject>>,
}

/// What admission has decided about a plan so far.
#[derive(Debug, Default)]
pub(crate) struct Decisions {
    /// How far each write of the plan has come. The newest writes may lack an entry.
    stages: Vec<Stage>,
    /// The ResourceQuotas to whose usage the admitted writes have added, with that new usage.
    quotas: Vec<Arc<StoredObject>>,
    refusals: Vec<Refusal>,
    pub(crate) refused_writes: usize,
    refused_bytes: usize,
    /// The stored versions of the objects whose writes were dropped.
    dropped: Vec<(Key, Revision)>,
    /// How many requests a reviewer has not answered yet.
    unanswered: usize,
    /// The resources, such as `pods`, of which this plan has a new object that needs no further answer of a reviewer.
    allowed_resources: BTreeSet<String>,
    /// The plan has stopped at the first new object of a resource, to wait for a reviewer's answer about that object.
    is_starting_slowly: bool,
    /// The webhooks and policies that have changed an object.
    pub(crate) mutators: BTreeSet<String>,
    /// A new object was refused, because a mutation has changed it so that its owner would not recognize it.
    pub(crate) has_estranged_object: bool,
    /// The key of an updated object in which a mutation has undone all of the controller's changes.
    pub(crate) overridden: Option<Key>,
}

/// How far a write has come in admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    New,
    Admitted,
    /// The controller writes the stored object back unchanged, as an optimistic lock. See [`Plan::creates_objects`].
    Lock,
}

impl Decisions {
    pub(crate) const fn has_too_many_refusals(&self) -> bool {
        self.refused_writes >= REFUSED_MAX || self.refused_bytes >= REFUSED_BYTES_MAX
    }
}

impl Plan {
    /// Begins a group of writes and Events, which [`Plan::admit_group`] ends.
    pub fn begin_group(&self) -> Group {
        Group {
            writes: self.writes.len(),
            events: self.events.len(),
            refusals: self.decisions.refusals.len(),
            size: self.size,
            quotas: self.decisions.quotas.clone(),
        }
    }

    /// Admits the writes since the start of the group. If one is refused, also in an inner group, all writes and Events
    /// of the group are taken out of the plan, and the reconcile is repeated later.
    ///
    /// # Errors
    /// State could not be read.
    pub fn admit_group(&mut self, group: Group, view: &View<'_>, now: Timestamp) -> Result<Option<Refusal>, LoadError> {
        for (write, stage) in self.take_writes(group.writes) {
            if stage == Stage::New && self.decisions.refusals.len() == group.refusals {
                self.admit_write(write, view, now)?;
            } else {
                self.keep_write(write, stage);
            }
        }

        let Some(refusal) = self.decisions.refusals.get(group.refusals).cloned() else { return Ok(None) };

        for (write, _) in self.take_writes(group.writes) {
            self.decisions.refused_writes += 1;
            self.drop_write(&write);
        }

        self.events.truncate(group.events);
        self.decisions.refused_bytes += self.size.count_bytes().saturating_sub(group.size.count_bytes());
        self.decisions.quotas = group.quotas;
        self.size = group.size;
        Ok(Some(refusal))
    }

    /// Creates an object if it is admitted, and reports the outcome in an Event. Returns whether the object is created.
    ///
    /// Once an object was refused, the plan creates no others in this way: most likely they would be refused too. For the
    /// same reason, webhooks are asked about the first object of a resource before they are asked about the others.
    ///
    /// # Errors
    /// State could not be read.
    pub fn admit(
        &mut self,
        view: &View<'_>,
        key: Key,
        mut value: Value,
        now: Timestamp,
        report: Report<'_>,
    ) -> Result<bool, LoadError> {
        if self.refusal.is_some() {
            return Ok(false);
        }

        if view.settings.rules >= Rules::LEVEL_2 && key.parts().resource == "pods" {
            pods::set_name_prefix(&mut value);
        }

        let refusal = match view.allowance {
            Allowance::Refused(why) => {
                self.requeue(now.plus_secs(RETRY_SECS));
                Some(why.to_owned())
            }
            Allowance::Objects(most) if !self.may_admit(most) => return Ok(false),
            Allowance::Objects(_) => self.admit_new_object(view, key, value, now)?.map(|refusal| refusal.message),
        };

        if let Some(refusal) = refusal {
            let message = format!("{}{refusal}", report.refused);
            self.record_event(report.owner.clone(), EventType::Warning, "FailedCreate", message);
            self.refusal = Some(refusal);
            return Ok(false);
        }

        self.record_event(report.owner.clone(), EventType::Normal, "SuccessfulCreate", report.created);
        Ok(true)
    }

    fn admit_new_object(
        &mut self,
        view: &View<'_>,
        key: Key,
        value: Value,
        now: Timestamp,
    ) -> Result<Option<Refusal>, LoadError> {
        let resource = key.parts().resource.to_owned();
        let unanswered = self.decisions.unanswered;

        let group = self.begin_group();
        self.create(key, value);
        if let Some(refusal) = self.admit_group(group, view, now)? {
            return Ok(Some(refusal));
        }

        self.size.admitted += 1;
        self.size.pause += self.writes.last().and_then(Write::value).map(choose_pause).unwrap_or_default();

        if self.decisions.unanswered == unanswered {
            self.decisions.allowed_resources.insert(resource);
        } else if !self.decisions.allowed_resources.contains(&resource) {
            self.decisions.is_starting_slowly = true;
            self.close();
        }
        Ok(None)
    }

    /// Takes the writes of the keys that `is_withdrawn` selects out of the plan, and returns them. A controller calls
    /// this when admission has refused or changed something that these writes depend on. No group may be open.
    pub fn withdraw_writes(&mut self, is_withdrawn: impl Fn(&Key) -> bool) -> Vec<Write> {
        let mut withdrawn = Vec::new();
        for (write, stage) in self.take_writes(0) {
            if is_withdrawn(write.key()) {
                self.drop_write(&write);
                withdrawn.push(write);
            } else {
                self.keep_write(write, stage);
            }
        }
        withdrawn
    }

    /// Whether the plan counts on answers that a reviewer has not given yet. Such a plan must not be written.
    #[must_use]
    pub const fn lacks_answers(&self) -> bool {
        self.decisions.unanswered > 0
    }

    /// Whether admission has refused a write.
    #[must_use]
    pub const fn has_refusals(&self) -> bool {
        !self.decisions.refusals.is_empty()
    }

    /// Admits each write that is in no group, and completes the plan for the object at `key`.
    pub(crate) fn finish_admission(&mut self, view: &View<'_>, key: &Key, now: Timestamp) -> Result<(), LoadError> {
        // Return early, so that no webhook is asked about the owner's status. This plan has stopped after the first new
        // object of a resource, so that status would count too few objects. The reconcile runs again once the webhook
        // has answered about that object.
        if self.decisions.is_starting_slowly {
            return Ok(());
        }

        self.admit_single_writes(view, now)?;
        self.settle_locks(view, key)?;

        let quotas = std::mem::take(&mut self.decisions.quotas);
        self.writes.extend(quotas.into_iter().map(|quota| Write::Update(Arc::unwrap_or_clone(quota))));

        // Admission has left no write in this plan. Do not ask for another reconcile at once, because the same writes
        // would be refused or dropped again.
        if self.writes.is_empty() && (self.has_refusals() || !self.decisions.dropped.is_empty()) {
            self.more = false;
        }

        self.relies_on.append(&mut self.decisions.dropped);

        self.report_refusals(view, key, now);
        Ok(())
    }

    /// Admits the writes that are in no group. The allocation of a Service's address ([`Write::Claim`]) is dropped
    /// together with the write after it, and its release ([`Write::Free`]) together with the write before it.
    fn admit_single_writes(&mut self, view: &View<'_>, now: Timestamp) -> Result<(), LoadError> {
        let mut claims = Vec::new();
        let mut is_last_stored = true;

        for (write, stage) in self.take_writes(0) {
            match write {
                Write::Claim { .. } if stage == Stage::New => {
                    claims.push(write);
                    continue;
                }
                Write::Free { .. } if stage == Stage::New && !is_last_stored => {}
                _ if stage == Stage::New => is_last_stored = self.admit_write(write, view, now)?,
                _ => {
                    self.keep_write(write, stage);
                    is_last_stored = true;
                }
            }

            if !is_last_stored {
                claims.clear();
            }
            for claim in std::mem::take(&mut claims) {
                self.keep_write(claim, Stage::Admitted);
            }
        }
        Ok(())
    }

    /// Admits a write, and puts the admitted part back into the plan. Returns whether the whole write is admitted.
    fn admit_write(&mut self, mut write: Write, view: &View<'_>, now: Timestamp) -> Result<bool, LoadError> {
        let refusals = self.decisions.refusals.len();
        let planned_bytes = write.count_bytes();
        let verdict = Requests { view, now, decisions: &mut self.decisions }.admit(&mut write)?;
        self.size.bytes += write.count_bytes().saturating_sub(planned_bytes);

        let is_refused = self.decisions.refusals.len() > refusals;
        self.decisions.refused_writes += usize::from(is_refused);

        match verdict {
            Verdict::Store => {
                if let Write::Create { key, .. } = &write {
                    self.rely_on_namespace(view, key.parts().namespace);
                }
                self.keep_write(write, Stage::Admitted);
            }
            Verdict::Unchanged => self.keep_write(write, Stage::Lock),
            Verdict::Drop => self.drop_write(&write),
        }
        Ok(verdict != Verdict::Drop && !is_refused)
    }

    /// Removes the writes from the position `start` on, and returns them.
    fn take_writes(&mut self, start: usize) -> impl Iterator<Item = (Write, Stage)> + use<> {
        self.decisions.stages.resize(self.writes.len(), Stage::New);
        self.writes.split_off(start).into_iter().zip(self.decisions.stages.split_off(start))
    }

    fn keep_write(&mut self, write: Write, stage: Stage) {
        self.writes.push(write);
        self.decisions.stages.push(stage);
    }

    /// Discards a write. The version that the write would have replaced stays a precondition of the plan, because the
    /// plan's other writes were decided on that version.
    fn drop_write(&mut self, write: &Write) {
        if let Write::Update(StoredObject { key, revision, .. }) | Write::Delete { key, at: revision } = write {
            self.decisions.dropped.push((key.clone(), *revision));
        }
    }

    /// Decides which locks (writes of unchanged objects) stay in the plan: they stay only if it creates objects. Such a
    /// plan must write the objects' owner, so if the owner's update was dropped, the owner is written back unchanged.
    fn settle_locks(&mut self, view: &View<'_>, owner: &Key) -> Result<(), LoadError> {
        let creates_objects = self.creates_objects();
        for (write, stage) in self.take_writes(0) {
            if stage == Stage::Lock && !creates_objects {
                self.drop_write(&write);
            } else {
                self.keep_write(write, stage);
            }
        }

        let was_dropped = self.decisions.dropped.iter().any(|(key, _)| key == owner);
        let is_written = || self.writes.iter().any(|write| write.key() == owner);
        if creates_objects
            && was_dropped
            && !is_written()
            && let Some(unchanged) = view.load(owner)?
        {
            self.writes.push(Write::Update(unchanged));
        }
        Ok(())
    }

    /// Queues the retry, and names the first refusal in an Event, unless the controller has reported it.
    fn report_refusals(&mut self, view: &View<'_>, key: &Key, now: Timestamp) {
        let refusals = &self.decisions.refusals;
        let Some(retry_secs) = refusals.iter().map(|refusal| refusal.retry_secs).min() else { return };
        let message = refusals[0].message.clone();

        let refused_writes = self.decisions.refused_writes + view.reviews.refused_elsewhere;
        let least_secs = (refused_writes as u64 / RETRIED_PER_SEC).min(RETRY_SECS_MAX);
        self.requeue(now.plus_secs(retry_secs.max(least_secs)));

        let is_reported = self.events.iter().any(|event| event.message.contains(&message));
        if !is_reported && let Some(regarding) = view.cluster.refer_to(key) {
            self.record_event(regarding, EventType::Warning, FAILED_ADMISSION, message);
        }
    }

    /// Adds the precondition that the Namespace object is unchanged. Creating a quota rewrites that object, and so does
    /// setting a Pod Security label. A plan that was admitted without the new quota or label is therefore rejected.
    fn rely_on_namespace(&mut self, view: &View<'_>, namespace: &str) {
        if !namespace.is_empty()
            && let Some(key) = view.cluster.key("", "namespaces", "", namespace)
            && let Some(namespace) = view.cluster.get(&key)
            && !self.relies_on.iter().any(|(known, _)| *known == key)
        {
            self.rely_on(&key, namespace.revision);
        }
    }
}

//! [`JobSync`]: one reconcile of a Job that has not finished. It counts the Pods that have ended, then creates or
//! deletes Pods, and writes the Job's status.
//!
//! A Pod keeps the Job's finalizer until it is *counted*, which means added to the counters in the Job's status.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction. Its size is limited.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::counts::Counts;
use super::create::JobPodBuilder;
use super::ended::{End, Ended};
use super::finish::{self, Finish, Outcome};
use super::indexes::Indexes;
use super::ledger::{Ledger, release_pod};
use super::spec::Spec;
use super::{FINALIZER, backoff, is_tracked};
use crate::cache::object::{Object, Phase};
use crate::plan::admission::Report;
use crate::plan::deletion::delete_object;
use crate::plan::{EventType, ObjectReference, Plan, pods};
use crate::reconcile::replicaset::note_refused_plan;
use crate::typed::{Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View, WRITES_MAX};

/// The maximum number of ended Pods that one plan counts. The rest of the plan is left for creating their replacements.
const COUNTED_MAX: usize = 90;

pub(super) struct JobSync<'a> {
    view: &'a View<'a>,
    object: &'a Object,
    job: Loaded<kind::Job>,
    spec: Spec,
    pods: Vec<Arc<Object>>,
    /// Pods that run or will run, without those that this plan deletes.
    active: Vec<Arc<Object>>,
    created: usize,
    /// The number of Pods that are being deleted and have not ended.
    terminating: usize,
    ledger: Ledger,
    reference: ObjectReference,
    /// A Pod that should be counted keeps its finalizer, so the Job cannot finish yet.
    has_uncounted: bool,
    /// Not every ended Pod was read. Until all have been read, no Pods are created and the Job does not finish.
    is_partial: bool,
    plan: Plan,
}

impl<'a> JobSync<'a> {
    pub(super) fn new(view: &'a View<'a>, object: &'a Object, job: Loaded<kind::Job>, pods: Vec<Arc<Object>>) -> Self {
        let spec = Spec::read(job.fields());
        let is_terminating = |pod: &&Arc<Object>| {
            pod.deletion.is_some() && pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded)
        };
        Self {
            view,
            object,
            ledger: Ledger::read(job.fields(), &spec, &pods),
            reference: ObjectReference::from_object("batch/v1", "Job", &job.value),
            has_uncounted: false,
            spec,
            job,
            active: pods.iter().filter(|pod| pod.is_active_pod()).cloned().collect(),
            created: 0,
            terminating: pods.iter().filter(is_terminating).count(),
            pods,
            is_partial: false,
            plan: Plan::nothing(),
        }
    }

    pub(super) fn run(mut self, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
        let now = context.now;
        let before = self.job.value.get("status").cloned();
        let is_deleted = self.object.deletion.is_some();
        if !self.spec.is_suspended && self.job.fields().status_start_time_json().is_none() {
            field::set(&mut self.job.value, &["status", "startTime"], now);
        }

        let ended = self.find_ended_pods()?;
        let mut expected = self.ledger.counts.clone();
        for ended in &ended {
            expected.add(&self.spec, ended);
        }
        let mut finish = finish::decide(self.job.fields(), &self.spec, &self.pods, &ended, &expected, now);

        let held =
            if finish.is_none() && !is_deleted { self.find_held_pods(&ended, &expected) } else { BTreeMap::new() };
        let mut due = ended.iter().filter(|ended| !is_held(&held, ended));
        for ended in due.by_ref().take(COUNTED_MAX) {
            self.count_pod(ended, now)?;
        }
        self.has_uncounted |= due.next().is_some();

        if let Some(decided) = &finish {
            if !self.stop_pods(decided, now)? {
                finish = None;
            }
        } else {
            if !is_deleted {
                self.scale_pods(&expected, &held, context)?;
            }
            if self.is_complete(&expected) {
                finish = Some(Finish::completed());
            } else if !is_deleted {
                self.note_suspension(now);
            }
        }

        self.store_status(before.as_ref(), finish.as_ref(), now)
    }

    /// Completes the plan with the status.
    fn store_status(
        mut self,
        before: Option<&Value>,
        finish: Option<&Finish>,
        now: Timestamp,
    ) -> Result<Plan, LoadError> {
        let stored = Counts::read(self.job.fields(), &self.spec);
        self.write_status();
        if let Some(status) = field::get_mut(&mut self.job.value, &["status"]) {
            note_refused_plan(status, self.view, &self.plan, now);
        }

        if let Some(deadline) = finish::deadline(self.job.fields(), &self.spec).filter(|deadline| *deadline > now) {
            self.plan.requeue(deadline);
        }

        let group = self.plan.begin_group();
        if let Some(finish) = finish {
            let all_ended = !self.is_partial && !self.has_uncounted && self.active.is_empty() && self.terminating == 0;
            finish.write(&mut self.job, all_ended, now, &mut self.plan);
        }
        if self.job.value.get("status") != before || self.plan.creates_objects() {
            self.plan.update(self.job);
        } else if !self.plan.writes.is_empty() {
            self.plan.rely_on(&self.object.key, self.job.revision);
        }
        self.plan.admit_group(group, self.view, now)?;

        self.ledger.confirm_counts(&mut self.plan, &self.spec, &self.object.key, &stored);
        Ok(self.plan)
    }

    /// Returns the Pods that should lose their finalizer. The Pods whose end the status has recorded already come last.
    fn find_ended_pods(&mut self) -> Result<Vec<Ended>, LoadError> {
        let announced = Finish::announced(&self.job.value).map(|finish| finish.outcome);

        let mut new = Vec::new();
        let mut recorded = Vec::new();
        for pod in self.pods.iter().filter(|pod| is_tracked(pod)) {
            if let Some(end) = self.ledger.find_recorded_end(&self.spec, pod) {
                let is_stopped = announced.is_some() && end != End::Success;
                recorded.push(Ended::new(&self.spec, pod, if is_stopped { End::Stopped } else { end }));
                continue;
            }

            // Stop reading once the plan has enough Pods to count, unless the Job has `backoffLimitPerIndex`. In such a
            // Job, a failed Pod may have to wait for its replacement before it is counted, so all Pods are read.
            if new.len() >= COUNTED_MAX && self.spec.backoff_limit_per_index.is_none() {
                self.is_partial = true;
                continue;
            }

            let has_ended = self.spec.has_failed(pod) || pod.pod().is_some_and(|facts| facts.phase == Phase::Succeeded);
            if let Some(outcome) = announced
                && pod.deletion.is_some()
            {
                new.push(Ended::new(&self.spec, pod, end_of_stopped_pod(outcome)));
            } else if has_ended {
                match Ended::read(self.view, self.job.fields(), &self.spec, pod)? {
                    Some(ended) => new.push(ended),
                    None => self.is_partial = true,
                }
            } else if self.object.deletion.is_some() {
                new.push(Ended::new(&self.spec, pod, End::Dismissed));
            }
        }

        if self.spec.backoff_limit_per_index.is_none() {
            for ended in new.iter().filter(|ended| matches!(ended.end, End::Failure(_))) {
                backoff::note_failure(self.view, self.object, &ended.pod)?;
            }
        }

        new.append(&mut recorded);
        Ok(new)
    }

    /// Returns the *held* Pods by index: failed Pods whose index gets another Pod. They are counted only when that
    /// replacement is created, because it inherits their number of failures.
    fn find_held_pods<'e>(&self, ended: &'e [Ended], expected: &Counts) -> BTreeMap<i64, &'e Ended> {
        let mut held: BTreeMap<i64, &Ended> = BTreeMap::new();
        if self.spec.backoff_limit_per_index.is_none() {
            return held;
        }

        let active: BTreeSet<i64> = self.active.iter().filter_map(|pod| self.spec.index_of(pod)).collect();
        for ended in ended {
            let Some(index) = ended.index else { continue };
            let is_done = expected.completed.contains(index) || expected.failed_indexes.contains(index);
            let known = held.get(&index);
            if !is_done
                && !active.contains(&index)
                && known.is_none_or(|known| known.failures_of_index() < ended.failures_of_index())
            {
                held.insert(index, ended);
            }
        }

        held
    }

    /// Adds a Pod to the counters, if its finalizer can be removed.
    fn count_pod(&mut self, ended: &Ended, now: Timestamp) -> Result<(), LoadError> {
        if !self.plan.is_full() && release_pod(&mut self.plan, self.view, &ended.pod, now)? {
            self.ledger.count_pod(&self.spec, ended);
        } else {
            self.ledger.list_pod(&self.spec, ended);
            self.has_uncounted = true;
        }
        Ok(())
    }

    /// Deletes the Pods that still run. They keep their finalizers, and the next plan counts them.
    ///
    /// Returns whether the Job may get the condition `SuccessCriteriaMet` or `FailureTarget`, which announces its
    /// outcome. As in Kubernetes, the Job gets neither while admission refuses a deletion, unless the Job fails because
    /// of its `podFailurePolicy`.
    fn stop_pods(&mut self, finish: &Finish, now: Timestamp) -> Result<bool, LoadError> {
        let mut is_refused = false;
        for pod in std::mem::take(&mut self.active) {
            if self.plan.is_full() || self.plan.writes.iter().any(|write| *write.key() == pod.key) {
                self.active.push(pod);
            } else if pods::delete_owned_pod(&mut self.plan, self.view, &self.reference, &pod, now)? {
                self.terminating += 1;
            } else {
                is_refused |= self.view.load_if_current(&pod)?.is_some();
                self.active.push(pod);
            }
        }
        Ok(!is_refused || finish.is_caused_by_pod())
    }

    /// Deletes a surplus Pod without counting it. Returns whether the plan does that.
    fn dismiss_pod(&mut self, pod: &Object, now: Timestamp) -> Result<bool, LoadError> {
        let Some(mut loaded) = self.view.load_if_current(pod)? else { return Ok(false) };
        field::retain(&mut loaded.value, &["metadata", "finalizers"], |held| held != FINALIZER);

        let refusal = delete_object(&mut self.plan, self.view, loaded, now)?;
        pods::report_deletion(&mut self.plan, &self.reference, pod, refusal.as_ref());
        Ok(refusal.is_none())
    }

    /// Creates or deletes Pods until as many run as the Job wants.
    fn scale_pods(
        &mut self,
        expected: &Counts,
        held: &BTreeMap<i64, &Ended>,
        context: &mut ReconcileContext,
    ) -> Result<(), LoadError> {
        let active = self.active.len();
        let wanted = match self.spec.completions {
            _ if self.spec.is_suspended => 0,
            None if expected.succeeded(&self.spec) > 0 => active,
            None => self.spec.parallelism,
            Some(completions) => {
                let left = completions.saturating_sub(expected.succeeded(&self.spec));
                usize::try_from(left).unwrap_or_default().min(self.spec.parallelism)
            }
        };

        let surplus = self.take_surplus(active.saturating_sub(wanted));
        if !surplus.is_empty() {
            for pod in surplus {
                if !self.plan.is_full() && self.dismiss_pod(&pod, context.now)? {
                    self.terminating += 1;
                } else {
                    self.active.push(pod);
                }
            }
            return Ok(());
        }

        let terminating = if self.spec.replaces_only_failed { self.terminating } else { 0 };
        let missing = wanted.saturating_sub(active + terminating);
        if missing == 0 || self.is_partial || self.view.cluster.is_terminating(self.object.namespace()) {
            return Ok(());
        }

        if self.spec.backoff_limit_per_index.is_none()
            && let Some(due) = backoff::after_failures(self.view, self.object, &self.pods)
            && due > context.now
        {
            self.plan.requeue(due);
            return Ok(());
        }

        self.create(missing, expected, held, context)
    }

    fn create(
        &mut self,
        missing: usize,
        expected: &Counts,
        held: &BTreeMap<i64, &Ended>,
        context: &mut ReconcileContext,
    ) -> Result<(), LoadError> {
        let indexes: Vec<Option<i64>> = if self.spec.is_indexed {
            self.pending_indexes(missing, expected).into_iter().map(Some).collect()
        } else {
            vec![None; missing.min(WRITES_MAX)]
        };
        if indexes.is_empty() {
            return Ok(());
        }

        let builder = JobPodBuilder::new(self.job.fields());
        let counts_failures = self.spec.backoff_limit_per_index.is_some();
        for index in indexes {
            if self.plan.is_full() {
                break;
            }

            let replaced = index.and_then(|index| held.get(&index)).copied();
            if let Some(replaced) = replaced
                && !self.is_due(replaced, context.now)?
            {
                continue;
            }

            let Some((key, pod)) = builder.pod(self.view, self.object, index, counts_failures, replaced, context)
            else {
                break;
            };
            if let Some(replaced) = replaced
                && self.view.load_if_current(&replaced.pod)?.is_none()
            {
                break;
            }

            let report = Report::pod(&self.reference, key.parts().name);
            if !self.plan.admit(self.view, key, pod, context.now, report)? {
                break;
            }
            self.created += 1;

            if let Some(replaced) = replaced {
                // If the plan is full, the next plan counts the replaced Pod. Its replacement has inherited its number
                // of failures already.
                self.count_pod(replaced, context.now)?;
            }
        }
        Ok(())
    }

    /// Whether the backoff after the failure of an index is over. If not, the Job is reconciled again when the backoff
    /// ends.
    fn is_due(&mut self, failed: &Ended, now: Timestamp) -> Result<bool, LoadError> {
        let (counted, ignored) = failed.failures_of_index();
        let failures = usize::try_from(counted.saturating_add(ignored)).unwrap_or(usize::MAX);
        let due = backoff::end(failures, backoff::find_failure_time(self.view, &failed.pod)?);
        if due > now {
            self.plan.requeue(due);
        }
        Ok(due <= now)
    }

    /// Returns the first indexes that need a Pod.
    fn pending_indexes(&self, missing: usize, expected: &Counts) -> Vec<i64> {
        let waits_for = |pod: &&Arc<Object>| {
            pod.is_active_pod()
                || (self.spec.replaces_only_failed
                    && pod.deletion.is_some()
                    && pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded))
        };
        let taken = self.pods.iter().filter(waits_for).filter_map(|pod| self.spec.index_of(pod)).collect();
        let done = [&expected.completed, &expected.failed_indexes];
        Indexes::missing(&done, &taken, self.spec.completions.unwrap_or_default(), missing)
    }

    /// Takes the Pods to be deleted from the active ones: every Pod with an invalid or duplicate index, and further
    /// Pods until `count` are taken. The Pods that have made the least progress go first.
    fn take_surplus(&mut self, count: usize) -> Vec<Arc<Object>> {
        let view = self.view;
        self.active.sort_by_cached_key(|pod| {
            let facts = pod.pod().cloned().unwrap_or_default();
            let ready_since = facts.ready_since.unwrap_or_default();
            let progress = (!facts.node.is_empty(), facts.phase, view.is_ready(pod));
            (progress, Reverse(ready_since), Reverse(facts.most_restarts), Reverse(pod.created), pod.key.clone())
        });

        let mut surplus = Vec::new();
        let mut kept = Vec::new();
        let mut taken = BTreeSet::new();
        // Of several Pods with one index, the one that has made the most progress stays.
        for pod in std::mem::take(&mut self.active).into_iter().rev() {
            let is_wanted = !self.spec.is_indexed || self.spec.index_of(&pod).is_some_and(|index| taken.insert(index));
            let list = if is_wanted { &mut kept } else { &mut surplus };
            list.push(pod);
        }

        kept.reverse();
        let more = count.saturating_sub(surplus.len()).min(kept.len());
        surplus.extend(kept.drain(..more));
        self.active = kept;
        surplus
    }

    fn is_complete(&self, expected: &Counts) -> bool {
        let succeeded = expected.succeeded(&self.spec);
        let enough = match self.spec.completions {
            Some(completions) => succeeded >= completions,
            None => succeeded > 0,
        };
        enough && !self.is_partial && self.active.len() + self.created == 0
    }

    /// Sets the condition `Suspended`. A Job that is resumed gets a new `startTime`.
    fn note_suspension(&mut self, now: Timestamp) {
        let is_suspended = condition::is_true(&self.job.value, "Suspended");
        if is_suspended == self.spec.is_suspended {
            return;
        }

        let (status, reason, message, event) = if self.spec.is_suspended {
            ("True", "JobSuspended", "Job suspended", "Suspended")
        } else {
            field::set(&mut self.job.value, &["status", "startTime"], now);
            ("False", "JobResumed", "Job resumed", "Resumed")
        };

        condition::set(&mut self.job.value, finish::job_condition("Suspended", status, reason, message, now));
        self.plan.record_event(self.reference.clone(), EventType::Normal, event, message.to_owned());
    }

    fn write_status(&mut self) {
        let ready = self.active.iter().filter(|pod| self.view.is_ready(pod)).count();
        let active = self.active.len() + self.created;

        let job = &mut self.job.value;
        field::set_or_remove(job, &["status", "active"], (active > 0).then(|| json!(active)));
        field::set(job, &["status", "ready"], ready);
        field::set(job, &["status", "terminating"], self.terminating);
        self.ledger.write(&self.spec, job);
    }
}

/// Returns how a Pod is counted that its Job has stopped.
const fn end_of_stopped_pod(outcome: Outcome) -> End {
    match outcome {
        Outcome::Complete => End::Dismissed,
        Outcome::Failed => End::Stopped,
    }
}

/// Whether `ended` is the Pod that is held for its index, and so is counted only when its replacement is created.
fn is_held(held: &BTreeMap<i64, &Ended>, ended: &Ended) -> bool {
    let same = |index| held.get(&index).is_some_and(|held| held.pod.key == ended.pod.key);
    ended.index.is_some_and(same)
}

//! [`JobSync`]: one reconcile of a Job that has not finished. It counts the Pods that have ended, then creates or deletes
//! Pods, and writes the status with them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::counts::Counts;
use super::create::Maker;
use super::ended::Ended;
use super::finish::{self, Finish, Outcome};
use super::indexes::Indexes;
use super::spec::Spec;
use super::{FINALIZER, backoff, is_tracked};
use crate::admission::Report;
use crate::deletion::{mark_deleted, remove_finalizer};
use crate::object::{Object, Phase};
use crate::plan::{EventType, ObjectReference, Plan};
use crate::reconcile::replicaset::note_refused_plan;
use crate::typed;
use crate::view::{LoadError, ReconcileContext, View};

/// Most Pods that one plan counts, so that it has room to replace them.
const COUNTED_MAX: usize = 90;

pub(super) struct JobSync<'a> {
    view: &'a View<'a>,
    object: &'a Object,
    job: StoredObject,
    spec: Spec,
    pods: Vec<Arc<Object>>,
    /// Pods that run or will run, without those that this plan deletes.
    active: Vec<Arc<Object>>,
    created: usize,
    /// Pods that are being deleted and have not ended.
    terminating: usize,
    counts: Counts,
    /// Not every Pod could be handled. Others are created, and the Job finishes, only after that.
    is_partial: bool,
    plan: Plan,
}

impl<'a> JobSync<'a> {
    pub(super) fn new(view: &'a View<'a>, object: &'a Object, job: StoredObject, pods: Vec<Arc<Object>>) -> Self {
        let spec = Spec::read(&job.value);
        let is_terminating = |pod: &&Arc<Object>| {
            pod.deletion.is_some() && pod.pod().is_some_and(|facts| facts.phase < Phase::Succeeded)
        };
        Self {
            view,
            object,
            counts: Counts::read(&job.value, &spec),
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
        if !self.spec.is_suspended && typed::Job(&self.job.value).status_start_time_json().is_none() {
            field::set(&mut self.job.value, &["status", "startTime"], now);
        }
        let ended = self.ended()?;
        let mut expected = self.counts.clone();
        ended.iter().for_each(|ended| expected.add(&self.spec, ended));
        let mut finish = finish::decide(&self.job.value, &self.spec, &self.pods, &ended, &expected, now);
        let held = if finish.is_none() && !is_deleted { self.held(&ended, &expected) } else { BTreeMap::new() };
        for ended in ended.iter().filter(|ended| !is_held(&held, ended)) {
            self.count(ended)?;
        }
        if let Some(finish) = &finish {
            self.stop(finish.outcome, now)?;
        } else if is_deleted {
            self.release()?;
        } else {
            self.manage(&expected, &held, context)?;
            if self.is_complete(&expected) {
                finish = Some(Finish::completed());
            } else {
                self.note_suspension(now);
            }
        }
        self.write_status();
        if let Some(status) = field::get_mut(&mut self.job.value, &["status"]) {
            note_refused_plan(status, self.view, &self.plan, now);
        }
        if let Some(finish) = &finish {
            let all_ended = !self.is_partial && self.active.is_empty() && self.terminating == 0;
            finish.write(&mut self.job.value, all_ended, now, &mut self.plan);
        } else if let Some(deadline) = finish::deadline(&self.job.value, &self.spec) {
            self.plan.requeue(deadline);
        }
        if self.job.value.get("status") != before.as_ref() || self.plan.creates_objects() {
            self.plan.update(self.job);
        } else if !self.plan.writes.is_empty() {
            self.plan.rely_on(&self.object.key, self.job.revision);
        }
        Ok(self.plan)
    }

    /// Pods that have ended and are not counted.
    fn ended(&mut self) -> Result<Vec<Ended>, LoadError> {
        let mut ended = Vec::new();
        for pod in self.pods.iter().filter(|pod| is_tracked(pod)) {
            // Those of Jobs with a limit per index may have to wait for their replacement, so all of them are read.
            if ended.len() >= COUNTED_MAX && self.spec.backoff_limit_per_index.is_none() {
                (self.is_partial, self.plan.more) = (true, true);
                break;
            }
            ended.extend(Ended::read(self.view, &self.job.value, &self.spec, pod)?);
        }
        Ok(ended)
    }

    /// Failed Pods whose index gets another one. They are counted when that is created, because it gets their number of
    /// failures.
    fn held<'e>(&self, ended: &'e [Ended], expected: &Counts) -> BTreeMap<i64, &'e Ended> {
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

    /// Adds a Pod to the counters and removes its finalizer.
    fn count(&mut self, ended: &Ended) -> Result<(), LoadError> {
        if self.plan.is_full() {
            self.is_partial = true;
            return Ok(());
        }
        let Some(loaded) = self.view.load_if_current(&ended.pod)? else {
            self.is_partial = true;
            return Ok(());
        };
        remove_finalizer(&mut self.plan, self.view.cluster, loaded, FINALIZER);
        self.counts.add(&self.spec, ended);
        Ok(())
    }

    /// Lets go of the other Pods of a Job that is being deleted.
    fn release(&mut self) -> Result<(), LoadError> {
        let pods: Vec<_> = self.pods.iter().filter(|pod| is_tracked(pod)).cloned().collect();
        for pod in pods {
            if self.plan.is_full() {
                break;
            }
            if self.plan.writes.iter().any(|write| *write.key() == pod.key) {
                continue;
            }
            if let Some(loaded) = self.view.load_if_current(&pod)? {
                remove_finalizer(&mut self.plan, self.view.cluster, loaded, FINALIZER);
            }
        }
        Ok(())
    }

    /// Deletes the Pods that still run. They count as failed if the Job has failed.
    fn stop(&mut self, outcome: Outcome, now: Timestamp) -> Result<(), LoadError> {
        for pod in std::mem::take(&mut self.active) {
            let is_counted = is_tracked(&pod) && (!self.spec.is_indexed || self.spec.index_of(&pod).is_some());
            if self.delete(&pod, now)? && is_counted && outcome == Outcome::Failed {
                self.counts.failed = self.counts.failed.saturating_add(1);
            }
        }
        Ok(())
    }

    /// Deletes a Pod that is no longer wanted, without counting it. Returns whether the plan has room for that.
    fn delete(&mut self, pod: &Arc<Object>, now: Timestamp) -> Result<bool, LoadError> {
        let loaded = if self.plan.is_full() { None } else { self.view.load_if_current(pod)? };
        let Some(mut loaded) = loaded else {
            self.is_partial = true;
            self.active.push(Arc::clone(pod));
            return Ok(false);
        };
        field::retain(&mut loaded.value, &["metadata", "finalizers"], |held| held.as_str() != Some(FINALIZER));
        let is_bound = pod.pod().is_some_and(|facts| !facts.node.is_empty());
        if is_bound || typed::Metadata(&loaded.value).finalizers_json().is_some() {
            let grace = typed::Pod(&loaded.value).termination_grace_period_seconds().unwrap_or(30);
            mark_deleted(&mut loaded.value, now, if is_bound { u64::try_from(grace).unwrap_or_default() } else { 0 });
            self.plan.update(loaded);
            self.terminating += 1;
        } else {
            self.plan.delete_cached(pod);
        }
        self.record("SuccessfulDelete", format!("Deleted pod: {}", pod.name()));
        Ok(true)
    }

    /// Brings the number of Pods to what is wanted.
    fn manage(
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
                self.delete(&pod, context.now)?;
            }
            return Ok(());
        }
        let terminating = if self.spec.replaces_only_failed { self.terminating } else { 0 };
        let missing = wanted.saturating_sub(active + terminating);
        if missing == 0 || self.is_partial || self.view.cluster.is_terminating(self.object.namespace()) {
            return Ok(());
        }
        if self.spec.backoff_limit_per_index.is_none()
            && let Some(due) = backoff::after_failures(&self.pods)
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
            let indexes = self.pending_indexes(missing, expected);
            indexes.into_iter().filter(|index| self.is_due(held.get(index), context.now)).map(Some).collect()
        } else {
            vec![None; missing.min(crate::plan::WRITES_MAX)]
        };
        if indexes.is_empty() {
            return Ok(());
        }
        let maker = Maker::new(&self.job.value);
        let counts_failures = self.spec.backoff_limit_per_index.is_some();
        for index in indexes {
            if self.plan.is_full() {
                break;
            }
            let replaced = index.and_then(|index| held.get(&index)).copied();
            let Some((key, pod)) = maker.pod(self.view, self.object, index, counts_failures, replaced, context) else {
                break;
            };
            if let Some(replaced) = replaced
                && self.view.load_if_current(&replaced.pod)?.is_none()
            {
                break;
            }
            let reference = ObjectReference::of("batch/v1", "Job", &self.job.value);
            let report = Report::pod(&reference, key.parts().name);
            if !self.plan.admit(self.view, key, pod, context.now, report)? {
                break;
            }
            self.created += 1;
            if let Some(replaced) = replaced {
                // If the plan is full, the next one counts it: its replacement has its number of failures already.
                self.count(replaced)?;
            }
        }
        Ok(())
    }

    /// Whether the delay after the failure of an index is over. If not, the plan looks again then.
    fn is_due(&mut self, failed: Option<&&Ended>, now: Timestamp) -> bool {
        let Some(failed) = failed else { return true };
        let (counted, ignored) = failed.failures_of_index();
        let failures = usize::try_from(counted.saturating_add(ignored)).unwrap_or(usize::MAX);
        let due = backoff::end(failures, backoff::ended_at(&failed.pod));
        if due > now {
            self.plan.requeue(due);
        }
        due <= now
    }

    /// The first indexes that need a Pod.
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

    /// Takes Pods to be deleted from the active ones: all whose index is invalid or has another Pod, and at least `count`.
    /// Those that have done the least go first.
    fn take_surplus(&mut self, count: usize) -> Vec<Arc<Object>> {
        let view = self.view;
        self.active.sort_by_cached_key(|pod| {
            let facts = pod.pod().cloned().unwrap_or_default();
            let ready_since = facts.ready_since.unwrap_or_default();
            let progress = (!facts.node.is_empty(), facts.phase, view.is_ready(pod));
            (progress, Reverse(ready_since), Reverse(facts.restarts), Reverse(pod.created), pod.key.clone())
        });
        let (mut surplus, mut kept) = (Vec::new(), Vec::new());
        let mut taken = BTreeSet::new();
        // The Pod that has done the most keeps its index.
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

    /// Sets condition Suspended. A Job that is resumed gets a new start.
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
        self.record(event, message.to_owned());
    }

    fn write_status(&mut self) {
        let ready = self.active.iter().filter(|pod| self.view.is_ready(pod)).count();
        let active = self.active.len() + self.created;
        let job = &mut self.job.value;
        field::set_or_remove(job, &["status", "active"], (active > 0).then(|| json!(active)));
        field::set(job, &["status", "ready"], ready);
        field::set(job, &["status", "terminating"], self.terminating);
        field::set(job, &["status", "uncountedTerminatedPods"], Value::Object(serde_json::Map::new()));
        self.counts.write(&self.spec, job);
    }

    fn record(&mut self, reason: &'static str, message: String) {
        let reference = ObjectReference::of("batch/v1", "Job", &self.job.value);
        self.plan.record_event(reference, EventType::Normal, reason, message);
    }
}

/// Whether this very Pod waits for its replacement.
fn is_held(held: &BTreeMap<i64, &Ended>, ended: &Ended) -> bool {
    let same = |index| held.get(&index).is_some_and(|held| held.pod.key == ended.pod.key);
    ended.index.is_some_and(same)
}

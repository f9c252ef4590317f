//! [`Ledger`]: counts each ended Pod of a Job exactly once, even if admission refuses some of the writes.
//!
//! A Pod is added to the counters in the Job's status by the transaction that removes the Pod's finalizer. While an
//! ended Pod has to keep the finalizer, the status lists it in `uncountedTerminatedPods`. If admission refuses the
//! write of the status, all Pods keep their finalizers.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use super::counts::Counts;
use super::ended::{End, Ended};
use super::policy::Action;
use super::spec::Spec;
use super::{FINALIZER, is_tracked};
use crate::cache::object::{Object, Phase};
use crate::plan::deletion::remove_finalizer;
use crate::plan::{Plan, Write};
use crate::typed::{self, Kind, kind};
use crate::view::{LoadError, View};

/// The maximum number of uids in `uncountedTerminatedPods`.
const LISTED_MAX: usize = 500;
/// If the removal of a finalizer has failed, it is tried again after this time at the latest.
const RETRY_SECS: u64 = 30;

pub(super) struct Ledger {
    pub(super) counts: Counts,
    /// The uids of Pods that have succeeded and keep their finalizer.
    succeeded: BTreeSet<String>,
    /// The uids of Pods that have failed and keep their finalizer.
    failed: BTreeSet<String>,
    /// The Pods that this plan counts.
    counted: HashSet<Key>,
}

impl Ledger {
    pub(super) fn read(job: typed::Job<'_>, spec: &Spec, pods: &[Arc<Object>]) -> Self {
        let tracked: HashSet<&str> = pods.iter().filter(|pod| is_tracked(pod)).map(|pod| pod.uid.as_str()).collect();
        // A listed Pod whose finalizer another client has removed is counted now.
        let read_list = |uids: &[Value], counter: &mut i64| {
            let mut listed = BTreeSet::new();
            for uid in uids.iter().filter_map(Value::as_str) {
                if tracked.contains(uid) {
                    listed.insert(uid.to_owned());
                } else {
                    *counter = counter.saturating_add(1);
                }
            }
            listed
        };

        let mut counts = Counts::read(job, spec);
        let succeeded = read_list(job.status_uncounted_succeeded(), &mut counts.successes);
        let failed = read_list(job.status_uncounted_failed(), &mut counts.failed);
        Self { counts, succeeded, failed, counted: HashSet::new() }
    }

    /// Returns how a Pod has ended, if the Job's status has recorded that. The recorded outcome applies whatever the
    /// Pod reports later.
    pub(super) fn find_recorded_end(&self, spec: &Spec, pod: &Object) -> Option<End> {
        if pod.is_active_pod() {
            return None;
        }
        if self.failed.contains(pod.uid.as_str()) {
            return Some(End::Failure(Action::Count));
        }

        let has_completed_index = pod.pod().is_some_and(|facts| facts.phase == Phase::Succeeded)
            && spec.index_of(pod).is_some_and(|index| self.counts.completed.contains(index));
        (has_completed_index || self.succeeded.contains(pod.uid.as_str())).then_some(End::Success)
    }

    /// Counts a Pod whose finalizer the plan removes.
    pub(super) fn count_pod(&mut self, spec: &Spec, ended: &Ended) {
        self.succeeded.remove(ended.pod.uid.as_str());
        self.failed.remove(ended.pod.uid.as_str());
        self.counts.add(spec, ended);
        self.counted.insert(ended.pod.key.clone());
    }

    /// Records the end of a Pod that keeps its finalizer for now.
    pub(super) fn list_pod(&mut self, spec: &Spec, ended: &Ended) {
        self.counts.add_index(spec, ended);
        if self.succeeded.len() + self.failed.len() >= LISTED_MAX {
            return;
        }

        if ended.end == End::Success && !spec.is_indexed {
            self.succeeded.insert(ended.pod.uid.to_string());
        } else if ended.counts_as_failure() {
            self.failed.insert(ended.pod.uid.to_string());
        }
    }

    pub(super) fn write(&self, spec: &Spec, job: &mut Value) {
        let mut uncounted = json!({});
        for (name, uids) in [("succeeded", &self.succeeded), ("failed", &self.failed)] {
            field::set_or_remove(&mut uncounted, &[name], (!uids.is_empty()).then(|| json!(uids)));
        }
        field::set(job, &["status", "uncountedTerminatedPods"], uncounted);
        self.counts.write(spec, job);
    }

    /// Withdraws the removal of the counted Pods' finalizers, unless the plan stores the counters as this ledger has
    /// them.
    pub(super) fn confirm_counts(&self, plan: &mut Plan, spec: &Spec, job: &Key, stored: &Counts) {
        let written = plan.writes.iter().rev().find_map(|write| match write {
            Write::Update(written) if written.key == *job => Some(Counts::read(kind::Job::fields_of(written)?, spec)),
            _ => None,
        });
        if !self.counts.agree_with(written.as_ref().unwrap_or(stored), spec) {
            plan.withdraw_writes(|key| self.counted.contains(key));
        }
    }
}

/// Removes the finalizer from a Pod. Returns whether the plan does that.
pub(super) fn release_pod(plan: &mut Plan, view: &View<'_>, pod: &Object, now: Timestamp) -> Result<bool, LoadError> {
    let Some(loaded) = view.load_if_current(pod)? else { return Ok(false) };
    let group = plan.begin_group();
    remove_finalizer(plan, view.cluster, loaded, FINALIZER);
    plan.admit_group(group, view, now)?;

    let is_released = match plan.writes.iter().rfind(|write| *write.key() == pod.key) {
        // A mutating webhook or policy may have put the finalizer back.
        Some(Write::Update(written)) => {
            typed::Metadata(&written.value).finalizers().iter().all(|held| held != FINALIZER)
        }
        Some(_) => true,
        None => false,
    };
    if !is_released {
        plan.withdraw_writes(|key| *key == pod.key);
        plan.requeue(now.plus_secs(RETRY_SECS));
    }
    Ok(is_released)
}

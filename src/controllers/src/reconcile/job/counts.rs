//! [`Counts`]: the succeeded and failed Pods and indexes in the status of a Job.

use quilt_values::field;
use serde_json::{Value, json};

use super::ended::{End, Ended};
use super::indexes::Indexes;
use super::spec::Spec;
use crate::typed;

#[derive(Clone)]
pub(super) struct Counts {
    /// The number of Pods that have succeeded, in a Job without indexes.
    pub(super) successes: i64,
    pub(super) failed: i64,
    pub(super) completed: Indexes,
    pub(super) failed_indexes: Indexes,
}

impl Counts {
    pub(super) fn read(job: typed::Job<'_>, spec: &Spec) -> Self {
        let end = spec.completions.unwrap_or_default();
        let indexes = |text| Indexes::parse(text, end);
        Self {
            successes: job.status_succeeded().unwrap_or_default().max(0),
            failed: job.status_failed().unwrap_or_default().max(0),
            completed: indexes(job.status_completed_indexes()),
            failed_indexes: indexes(job.status_failed_indexes()),
        }
    }

    pub(super) fn succeeded(&self, spec: &Spec) -> i64 {
        if spec.is_indexed { self.completed.len() } else { self.successes }
    }

    pub(super) fn add(&mut self, spec: &Spec, ended: &Ended) {
        self.add_index(spec, ended);
        if ended.end == End::Success && !spec.is_indexed {
            self.successes = self.successes.saturating_add(1);
        }
        if ended.counts_as_failure() {
            self.failed = self.failed.saturating_add(1);
        }
    }

    /// Marks the index of an ended Pod as completed or failed, if it is. Doing that twice changes nothing.
    pub(super) fn add_index(&mut self, spec: &Spec, ended: &Ended) {
        let Some(index) = ended.index else { return };
        if ended.end == End::Success {
            self.completed.insert(index);
        } else if ended.fails_index(spec) {
            self.failed_indexes.insert(index);
        }
    }

    /// Whether both counts have the same numbers of successes and failures.
    pub(super) fn agree_with(&self, other: &Self, spec: &Spec) -> bool {
        self.succeeded(spec) == other.succeeded(spec) && self.failed == other.failed
    }

    pub(super) fn write(&self, spec: &Spec, job: &mut Value) {
        let some = |count: i64| (count > 0).then(|| json!(count));
        field::set_or_remove(job, &["status", "succeeded"], some(self.succeeded(spec)));
        field::set_or_remove(job, &["status", "failed"], some(self.failed));

        if spec.is_indexed {
            let completed = Some(self.completed.to_string()).filter(|text| !text.is_empty());
            field::set_or_remove(job, &["status", "completedIndexes"], completed.map(Value::from));
        }
        if spec.backoff_limit_per_index.is_some() {
            field::set(job, &["status", "failedIndexes"], self.failed_indexes.to_string());
        }
    }
}

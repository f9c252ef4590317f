//! Defaults of Jobs and CronJobs, and the generated selector of a Job.

use quilt_values::field;
use serde_json::{Value, json};

use super::pod;

pub(super) fn job_defaults(object: &mut Value) {
    pod::template(object, &["spec", "template"]);
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };

    // A Job with neither `completions` nor `parallelism` runs one Pod once. A Job with only `parallelism` is a work
    // queue.
    if field::get(spec, &["completions"]).is_none() && field::get(spec, &["parallelism"]).is_none() {
        field::fill(spec, "completions", 1);
    }
    field::fill(spec, "parallelism", 1);

    let per_index = field::get(spec, &["backoffLimitPerIndex"]).is_some();
    field::fill(spec, "backoffLimit", if per_index { i64::from(i32::MAX) } else { 6 });

    field::fill(spec, "completionMode", "NonIndexed");
    field::fill(spec, "suspend", false);
    field::fill(spec, "manualSelector", false);

    let failure_policy = field::get(spec, &["podFailurePolicy"]).is_some();
    field::fill(spec, "podReplacementPolicy", if failure_policy { "Failed" } else { "TerminatingOrFailed" });
    failure_policy_defaults(spec);
}

fn failure_policy_defaults(spec: &mut Value) {
    for rule in field::items_mut(spec, &["podFailurePolicy", "rules"]) {
        for pattern in field::items_mut(rule, &["onPodConditions"]) {
            field::fill_text(pattern, "status", "True");
        }
    }
}

/// Generates the selector. A Job without labels then gets the labels of its template, including the generated labels.
pub(super) fn job_prepare(new: &mut Value, old: Option<&Value>) {
    generate_selector(new, old);

    let labels = |path: &[&str]| field::get(new, path).filter(|labels| **labels != json!({}));
    if let (None, Some(template_labels)) =
        (labels(&["metadata", "labels"]), labels(&["spec", "template", "metadata", "labels"]))
    {
        let labels = template_labels.clone();
        field::set(new, &["metadata", "labels"], labels);
    }
}

/// Makes a new Job select its Pods by the Job's uid, so that two Jobs never share a Pod, unless it sets
/// `manualSelector`. An update that omits the selector keeps the old selector and its labels.
fn generate_selector(new: &mut Value, old: Option<&Value>) {
    if let Some(old) = old {
        if field::get(new, &["spec", "selector"]).is_none() {
            field::keep(new, old, &["spec", "selector"]);
            for label in JOB_LABELS {
                let path = ["spec", "template", "metadata", "labels", label];
                if field::get(new, &path).is_none() && field::get(old, &path).is_some() {
                    field::keep(new, old, &path);
                }
            }
        }
        return;
    }

    if field::flag(new, &["spec", "manualSelector"]) || field::get(new, &["spec"]).is_none() {
        return;
    }

    let uid = field::text_or_empty(new, &["metadata", "uid"]).to_owned();
    let name = field::text_or_empty(new, &["metadata", "name"]).to_owned();
    for label in JOB_LABELS {
        let value = if label.ends_with("controller-uid") { &uid } else { &name };
        field::set(new, &["spec", "template", "metadata", "labels", label], value.as_str());
    }
    field::set(new, &["spec", "selector"], json!({"matchLabels": {"batch.kubernetes.io/controller-uid": uid}}));
}

/// The labels that a Job generates for its Pods: the Job's uid and name, each also under the older key without a
/// prefix, which clients still use.
pub const JOB_LABELS: [&str; 4] =
    ["batch.kubernetes.io/controller-uid", "batch.kubernetes.io/job-name", "controller-uid", "job-name"];

pub(super) fn cron_job_defaults(object: &mut Value) {
    pod::template(object, &["spec", "jobTemplate", "spec", "template"]);
    let Some(spec) = field::get_mut(object, &["spec"]) else { return };

    field::fill_text(spec, "concurrencyPolicy", "Allow");
    field::fill(spec, "suspend", false);
    field::fill(spec, "successfulJobsHistoryLimit", 3);
    field::fill(spec, "failedJobsHistoryLimit", 1);

    if let Some(job) = field::get_mut(spec, &["jobTemplate", "spec"]) {
        failure_policy_defaults(job);
    }
}

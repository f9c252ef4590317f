//! Jobs and CronJobs. The policies of Jobs are in [`super::job_policy`].

use serde_json::Value;

use super::apps::{Restart, restarting_template, selected_template};
use super::{FieldError, Path, immutable, job_policy, not_negative, one_of, required_text};
use crate::hooks;
use crate::names;
use crate::place;
use crate::schedule::Schedule;

/// Highest parallelism and number of failed indexes of an indexed Job.
const INDEXES_MAX: i64 = 100_000;
/// The same for Jobs with more completions than [`INDEXES_MAX`] and a limit of failures for each index.
const INDEXES_OF_LARGE_MAX: i64 = 10_000;
const MANAGED_BY_BYTES_MAX: usize = 63;
/// Longest name of a CronJob: names of its Jobs have a dash and ten digits more and must be valid labels.
const CRON_JOB_NAME_BYTES_MAX: usize = 52;

pub(crate) fn job(object: &Value, errors: &mut Vec<FieldError>) {
    let spec = &object["spec"];
    job_spec(spec, &Path::new("spec"), errors);
    selected_template(object, "job", Restart::NotAlways, errors);
    let (name, completions) = (place::text_or_empty(object, &["metadata", "name"]), place::int(spec, &["completions"]));
    if let Some(last) = completions.filter(|count| *count > 0 && is_indexed(spec)).map(|count| count - 1) {
        let host = format!("{name}-{last}");
        if !name.is_empty() && !names::dns1123_label(&host).is_empty() {
            let detail = format!("will not able to create pod with invalid DNS label: {host}");
            errors.push(FieldError::invalid(&Path::new("metadata.name"), &name.into(), &detail));
        }
    }
}

fn is_indexed(spec: &Value) -> bool {
    place::text(spec, &["completionMode"]) == Some("Indexed")
}

fn job_spec(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        not_negative(spec, field, at, errors);
    }
    let int = |field: &str| place::int(spec, &[field]);
    if int("maxFailedIndexes").is_some() && int("backoffLimitPerIndex").is_none() {
        errors.push(FieldError::required(&at.child("backoffLimitPerIndex"), "when maxFailedIndexes is specified"));
    }
    managed_by(spec, at, errors);
    one_of(spec, "completionMode", &["NonIndexed", "Indexed"], at, errors);
    if is_indexed(spec) {
        indexed(spec, at, errors);
    } else {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes"] {
            if let Some(limit) = int(field) {
                errors.push(FieldError::invalid(&at.child(field), &limit.into(), "requires indexed completion mode"));
            }
        }
    }
    let failure_policy = place::get(spec, &["podFailurePolicy"]);
    if let Some(policy) = failure_policy {
        job_policy::on_failure(spec, policy, &at.child("podFailurePolicy"), errors);
        one_of(spec, "podReplacementPolicy", &["Failed"], at, errors);
        if place::text(spec, &["template", "spec", "restartPolicy"]) == Some("OnFailure") {
            let at = at.child("template").child("spec").child("restartPolicy");
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            errors.push(FieldError::invalid(&at, &"OnFailure".into(), detail));
        }
    }
    if let Some(policy) = place::get(spec, &["successPolicy"]) {
        let at = at.child("successPolicy");
        if is_indexed(spec) {
            job_policy::on_success(policy, int("completions").unwrap_or_default(), &at, errors);
        } else {
            errors.push(FieldError::invalid(&at, policy, "requires indexed completion mode"));
        }
    }
}

fn managed_by(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(name) = place::text(spec, &["managedBy"]) else { return };
    let at = at.child("managedBy");
    let is_path = name.split_once('/').is_some_and(|(domain, path)| {
        names::dns1123_subdomain(domain).is_empty() && !path.is_empty() && !path.contains(char::is_whitespace)
    });
    if !is_path {
        let detail = "must be a domain-prefixed path (such as \"acme.io/foo\")";
        errors.push(FieldError::invalid(&at, &name.into(), detail));
    }
    if name.len() > MANAGED_BY_BYTES_MAX {
        errors.push(FieldError::too_long(&at, MANAGED_BY_BYTES_MAX));
    }
}

/// The limits of an indexed Job. They bound the lists of indexes in its status.
fn indexed(spec: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let int = |field: &str| place::int(spec, &[field]);
    let completions = int("completions");
    if completions.is_none() {
        errors.push(FieldError::required(&at.child("completions"), "when completion mode is Indexed"));
    }
    let mut limit = |field: &str, max: i64, rest: &str| {
        if let Some(value) = int(field).filter(|value| *value > max) {
            let detail = format!("must be less than or equal to {max}{rest}");
            errors.push(FieldError::invalid(&at.child(field), &value.into(), &detail));
        }
    };
    limit("parallelism", INDEXES_MAX, " when completion mode is Indexed");
    limit("maxFailedIndexes", INDEXES_MAX, "");
    let is_large = completions.is_some_and(|count| count > INDEXES_MAX) && int("backoffLimitPerIndex").is_some();
    if is_large {
        let rest = format!(" when completions are above {INDEXES_MAX} and used with backoff limit per index");
        limit("parallelism", INDEXES_OF_LARGE_MAX, &rest);
        limit("maxFailedIndexes", INDEXES_OF_LARGE_MAX, &rest);
    }
    match (int("maxFailedIndexes"), completions) {
        (Some(failed), Some(completions)) if failed > completions => {
            let detail = "must be less than or equal to completions";
            errors.push(FieldError::invalid(&at.child("maxFailedIndexes"), &failed.into(), detail));
        }
        (None, _) if is_large => {
            let detail = format!("must be specified when completions is above {INDEXES_MAX}");
            errors.push(FieldError::required(&at.child("maxFailedIndexes"), &detail));
        }
        _ => {}
    }
}

pub(crate) fn job_update(new: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let (new, old, at) = (&new["spec"], &old["spec"], Path::new("spec"));
    for field in
        ["selector", "completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"]
    {
        immutable(new, old, field, &at, errors);
    }
    let completions = place::get(new, &["completions"]);
    if !is_indexed(new) {
        immutable(new, old, "completions", &at, errors);
    } else if let Some(count) = completions.filter(|count| place::get(old, &["completions"]) != Some(*count))
        && place::get(new, &["parallelism"]) != Some(count)
    {
        let detail = "can only be modified in tandem with spec.parallelism";
        errors.push(FieldError::invalid(&at.child("completions"), count, detail));
    }
    let (new, mut before) = (with_host_ports(new), with_host_ports(old));
    if place::flag(old, &["suspend"]) {
        adopt_placement(&mut before, &new);
    }
    immutable(&new, &before, "template", &at, errors);
}

fn with_host_ports(spec: &Value) -> Value {
    let mut spec = spec.clone();
    if let Some(pod) = place::get_mut(&mut spec, &["template", "spec"]) {
        hooks::default_host_ports(pod);
    }
    spec
}

/// Takes over what queues may change while a Job is suspended: where its Pods run, and what they need.
fn adopt_placement(before: &mut Value, new: &Value) {
    const MUTABLE: [&[&str]; 6] = [
        &["metadata", "labels"],
        &["metadata", "annotations"],
        &["spec", "nodeSelector"],
        &["spec", "tolerations"],
        &["spec", "schedulingGates"],
        &["spec", "affinity", "nodeAffinity"],
    ];
    let (Some(before), Some(new)) = (place::get_mut(before, &["template"]), place::get(new, &["template"])) else {
        return;
    };
    for path in MUTABLE {
        place::keep(before, new, path);
    }
    if place::map(before, &["spec", "affinity"]).is_some_and(serde_json::Map::is_empty) {
        place::keep(before, new, &["spec", "affinity"]);
    }
    for list in ["initContainers", "containers"] {
        let containers = place::items_mut(before, &["spec", list]).iter_mut();
        for (container, new) in containers.zip(place::items(new, &["spec", list])) {
            place::keep(container, new, &["resources"]);
        }
    }
}

pub(crate) fn cron_job(object: &Value, errors: &mut Vec<FieldError>) {
    let (spec, at) = (&object["spec"], Path::new("spec"));
    let name = place::text_or_empty(object, &["metadata", "name"]);
    if name.len() > CRON_JOB_NAME_BYTES_MAX {
        let detail = format!("must be no more than {CRON_JOB_NAME_BYTES_MAX} characters");
        errors.push(FieldError::invalid(&Path::new("metadata.name"), &name.into(), &detail));
    }
    if let Some(schedule) = required_text(spec, "schedule", &at, errors) {
        if schedule.contains("TZ") {
            let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
            errors.push(FieldError::invalid(&at.child("schedule"), &schedule.into(), detail));
        } else if let Err(error) = Schedule::parse(schedule, None) {
            errors.push(FieldError::invalid(&at.child("schedule"), &schedule.into(), &error.to_string()));
        }
    }
    if let Some(zone) = place::text(spec, &["timeZone"])
        && let Some(detail) = time_zone_problem(zone)
    {
        errors.push(FieldError::invalid(&at.child("timeZone"), &zone.into(), &detail));
    }
    one_of(spec, "concurrencyPolicy", &["Allow", "Forbid", "Replace"], &at, errors);
    for field in ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        not_negative(spec, field, &at, errors);
    }
    let at = at.child("jobTemplate").child("spec");
    let Some(job) = place::get(spec, &["jobTemplate", "spec"]) else {
        errors.push(FieldError::required(&at.child("template"), ""));
        return;
    };
    job_spec(job, &at, errors);
    restarting_template(place::get(job, &["template"]), &at, Restart::NotAlways, errors);
    if let Some(selector) = place::get(job, &["selector"]) {
        errors.push(FieldError::invalid(&at.child("selector"), selector, "`selector` will be auto-generated"));
    }
    if place::flag(job, &["manualSelector"]) {
        errors.push(FieldError::not_supported(&at.child("manualSelector"), &true.into(), &["nil", "false"]));
    }
}

fn time_zone_problem(zone: &str) -> Option<String> {
    if zone.is_empty() {
        return Some("timeZone must be nil or non-empty string".to_owned());
    }
    if zone.eq_ignore_ascii_case("Local") {
        let detail = "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        return Some(detail.to_owned());
    }
    Schedule::parse("@daily", Some(zone)).err().map(|error| error.to_string())
}

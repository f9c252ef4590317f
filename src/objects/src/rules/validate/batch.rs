//! Checks that relate several fields of a Job or a CronJob. The rule table `batch.rules` calls them, and has the checks
//! of single fields. Failure and success policies are checked in [`super::job_policy`].

use std::collections::BTreeSet;

use quilt_values::field_error::{FieldError, Path};
use quilt_values::label_selector::LabelSelector;
use quilt_values::schedule::Schedule;
use quilt_values::{condition, field, names};
use serde_json::{Value, json};

use super::job_policy::{invalid_without_value, parse_indexes};
use super::pod::refuse_field;
use super::tables::{Findings, Subject};
use super::{IMMUTABLE, Rules, apps, invalid};
use crate::rules::hooks;

/// Highest parallelism and number of failed indexes of an indexed Job.
const INDEXES_MAX: i64 = 100_000;
/// The limit that replaces [`INDEXES_MAX`] for a Job with more completions than that and with `backoffLimitPerIndex`.
const INDEXES_OF_LARGE_MAX: i64 = 10_000;

fn is_indexed(spec: &Value) -> bool {
    spec["completionMode"] == "Indexed"
}

pub(super) fn check_selector(subject: &Subject<'_>, findings: &mut Findings) {
    // Only the oldest rules (`Rules::LEVEL_1`) refuse an empty selector.
    let empty = if subject.rules < Rules::LEVEL_2 { Some("job") } else { None };
    apps::check_selector(subject, findings, empty, None);
}

/// Checks that a Job without `manualSelector` has its own uid and name as labels of its template, and selects by
/// nothing else.
pub(super) fn check_generated_selector(subject: &Subject<'_>, findings: &mut Findings) {
    let job = subject.value;
    let Some(uid) = field::text(job, &["metadata", "uid"]) else { return };
    let labels = field::at(job, &["spec", "template", "metadata", "labels"]);

    let mut generated = json!({});
    for label in hooks::JOB_LABELS {
        let value =
            if label.ends_with("controller-uid") { uid } else { field::text_or_empty(job, &["metadata", "name"]) };
        if labels[label] != value {
            let at = Path::new("spec.template.metadata.labels");
            let detail = format!("must be '{value}'");
            findings.errors.push(match labels.get(label) {
                Some(_) => FieldError::invalid(&at.key(label), labels, &detail),
                None => FieldError::required(&at.key(label), &detail),
            });
        }
        field::set(&mut generated, &[label], value);
    }

    if subject.old.is_none() && *field::at(job, &["metadata", "labels"]) == generated {
        // Drop the errors in the Job's own labels. They are a copy of the template's labels, whose errors are already
        // reported.
        findings.errors.retain(|error| error.field != "metadata.labels");
    }

    let selector = LabelSelector::from_object(field::get(job, &["spec", "selector"]));
    if selector.is_ok_and(|selector| !selector.matches(generated.as_object())) {
        refuse_field(subject, findings, "spec.selector", "`selector` not auto-generated");
    }
}

pub(super) fn refuse_manual_selector(subject: &Subject<'_>, findings: &mut Findings) {
    findings.errors.push(FieldError::not_supported(&subject.path(), subject.value, &["nil", "false"]));
}

/// Checks that the host names of an indexed Job's Pods, which are the Job's name and an index, are DNS labels.
pub(super) fn check_host_names(subject: &Subject<'_>, findings: &mut Findings) {
    let name = field::text_or_empty(subject.value, &["metadata", "name"]);
    let spec = &subject.value["spec"];
    if let Some(count) = field::int(spec, &["completions"]).filter(|count| *count > 0 && is_indexed(spec)) {
        let host = format!("{name}-{}", count - 1);
        if !name.is_empty() && !names::dns1123_label(&host).is_empty() {
            let detail = format!("will not able to create pod with invalid DNS label: {host}");
            refuse_field(subject, findings, "metadata.name", &detail);
        }
    }
}

pub(super) fn check_managed_by(subject: &Subject<'_>, findings: &mut Findings) {
    let name = subject.text();
    let Some((domain, path)) = name.split_once('/').filter(|(domain, path)| !domain.is_empty() && !path.is_empty())
    else {
        if name.is_empty() {
            return findings.errors.push(FieldError::required(&subject.path(), ""));
        }
        return findings.refuse(subject, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    };
    invalid(&mut findings.errors, &subject.path(), domain, names::dns1123_subdomain(domain));

    let is_allowed = |letter: char| {
        if subject.rules < Rules::LEVEL_2 {
            return !letter.is_whitespace();
        }
        letter.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(letter)
    };
    if !path.chars().all(is_allowed) {
        let detail = "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
        findings.errors.push(FieldError::invalid(&subject.path(), &path.into(), detail));
    }
}

/// Checks the limits of an indexed Job, which bound the lists of indexes in its status.
pub(super) fn check_index_limits(subject: &Subject<'_>, findings: &mut Findings) {
    let int = |field: &str| field::int(subject.value, &[field]);
    let mut limit = |field: &str, max: Option<i64>, words: &str| {
        if int(field).zip(max).is_some_and(|(value, max)| value > max) {
            refuse_field(subject, findings, field, &format!("must be less than or equal to {words}"));
        }
    };

    limit("maxFailedIndexes", int("completions"), "completions");
    limit("maxFailedIndexes", Some(INDEXES_MAX), &INDEXES_MAX.to_string());

    if int("completions") > Some(INDEXES_MAX) && int("backoffLimitPerIndex").is_some() {
        let words = format!(
            "{INDEXES_OF_LARGE_MAX} when completions are above {INDEXES_MAX} and used with backoff limit per index"
        );
        limit("parallelism", Some(INDEXES_OF_LARGE_MAX), &words);
        limit("maxFailedIndexes", Some(INDEXES_OF_LARGE_MAX), &words);
        if int("maxFailedIndexes").is_none() {
            let detail = format!("must be specified when completions is above {INDEXES_MAX}");
            findings.errors.push(FieldError::required(&subject.path().child("maxFailedIndexes"), &detail));
        }
    }
}

/// Warns if the spec of an indexed Job has too many completions and too high a parallelism to track its indexes.
pub(super) fn warn_of_size(subject: &Subject<'_>, findings: &mut Findings) {
    let int = |field: &str| field::int(subject.value, &[field]);
    if int("completions") > Some(INDEXES_MAX) && int("parallelism") > Some(INDEXES_OF_LARGE_MAX) {
        findings.warnings.push(format!(
            "{}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, \
             Kubernetes might not be able to track completedIndexes when a big number of indexes fail",
            subject.path()
        ));
    }
}

/// Checks a change of `completions`. Only an indexed Job can grow and shrink.
pub(super) fn check_completions(subject: &Subject<'_>, findings: &mut Findings) {
    let spec = subject.value;
    let completions = &subject.value["completions"];
    if subject.old.is_none_or(|old| old["completions"] == *completions) {
        return;
    }

    if !is_indexed(spec) {
        refuse_field(subject, findings, "completions", IMMUTABLE);
    } else if !completions.is_null() && spec["parallelism"] != *completions {
        refuse_field(subject, findings, "completions", "can only be modified in tandem with spec.parallelism");
    }
}

pub(super) fn check_template_update(subject: &Subject<'_>, findings: &mut Findings) {
    let (Some(old), Some(job)) = (subject.old.filter(|old| *old != subject.value), subject.old_object) else { return };

    let [new, mut before] = [subject.value, old].map(|template| {
        let mut template = template.clone();
        if let Some(spec) = field::get_mut(&mut template, &["spec"]) {
            hooks::default_host_ports(spec);
        }
        template
    });

    let has_stopped = (field::get(job, &["status", "startTime"]).is_none() || condition::is_true(job, "Suspended"))
        && field::int(job, &["status", "active"]).unwrap_or(0) == 0;
    if field::flag(job, &["spec", "suspend"]) && (has_stopped || subject.rules < Rules::LEVEL_2) {
        adopt_placement(&mut before, &new);
    }

    if new != before {
        findings.refuse(subject, IMMUTABLE);
    }
}

/// Copies from `new` the fields that may change while a Job is suspended: where its Pods run, and their labels,
/// annotations and resources.
fn adopt_placement(before: &mut Value, new: &Value) {
    const MUTABLE: [&[&str]; 6] = [
        &["metadata", "labels"],
        &["metadata", "annotations"],
        &["spec", "nodeSelector"],
        &["spec", "tolerations"],
        &["spec", "schedulingGates"],
        &["spec", "affinity", "nodeAffinity"],
    ];

    for path in MUTABLE {
        field::keep(before, new, path);
    }
    if field::map(before, &["spec", "affinity"]).is_some_and(serde_json::Map::is_empty) {
        field::keep(before, new, &["spec", "affinity"]);
    }

    for list in ["initContainers", "containers"] {
        let containers = field::items_mut(before, &["spec", list]).iter_mut();
        for (container, new) in containers.zip(field::items(new, &["spec", list])) {
            field::keep(container, new, &["resources"]);
        }
    }
}

pub(super) fn judge_schedule(schedule: &str) -> Vec<String> {
    if schedule.contains("TZ") {
        return vec!["cannot use TZ or CRON_TZ in schedule, use timeZone field instead".into()];
    }
    Schedule::parse(schedule, None).err().iter().map(ToString::to_string).collect()
}

pub(super) fn judge_time_zone(zone: &str) -> Vec<String> {
    if zone.is_empty() {
        return vec!["timeZone must be nil or non-empty string".into()];
    }
    if zone.eq_ignore_ascii_case("Local") {
        return vec!["timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones".into()];
    }
    Schedule::parse("@daily", Some(zone)).err().iter().map(ToString::to_string).collect()
}

pub(super) fn check_uncounted(subject: &Subject<'_>, findings: &mut Findings) {
    let mut known = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        for (index, uid) in field::items(subject.value, &[list]).iter().enumerate() {
            let at = || subject.path().child(list).index(index);
            if *uid == "" {
                findings.errors.push(FieldError::invalid(&at(), uid, "must not be empty"));
            } else if !known.insert(uid.as_str()) {
                findings.errors.push(FieldError::duplicate(&at(), uid));
            }
        }
    }

    if !known.is_empty() && ["Complete", "Failed"].into_iter().any(|kind| condition::is_true(subject.object, kind)) {
        findings.refuse(subject, "must be empty for finished job");
    }
}

/// Checks the invariants of a Job's status that clients may rely on, whichever controller runs the Job.
pub(super) fn check_status(subject: &Subject<'_>, findings: &mut Findings) {
    let status = subject.value;
    let spec = &subject.object["spec"];
    let [is_complete, has_failed, is_failing, is_succeeding] =
        ["Complete", "Failed", "FailureTarget", "SuccessCriteriaMet"]
            .map(|kind| condition::is_true(subject.object, kind));
    let is_finished = is_complete || has_failed;

    for (is_wrong, detail) in [
        (is_complete && has_failed, "Complete=True and Failed=true conditions"),
        (is_complete && is_failing, "Complete=True and FailureTarget=true conditions"),
        (has_failed && !is_failing, "Failed=True condition without the FailureTarget=true condition"),
        (is_complete && !is_succeeding, "Complete=True condition without the SuccessCriteriaMet=true condition"),
        (is_succeeding && has_failed, "SuccessCriteriaMet=True and Failed=true conditions"),
        (is_succeeding && is_failing, "SuccessCriteriaMet=True and FailureTarget=true conditions"),
        (
            is_complete && !is_succeeding && spec.get("successPolicy").is_some(),
            "Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
        ),
    ] {
        if is_wrong {
            findings
                .errors
                .push(invalid_without_value(&subject.path().child("conditions"), &format!("cannot set {detail}")));
        }
    }

    // Times are in canonical form, so they sort as text.
    let [start, end] = ["startTime", "completionTime"].map(|field| field::text(status, &[field]));
    let never_runs = spec["suspend"] == true && spec["completions"] == 0;
    for (is_missing, field, whose) in [
        (is_complete && end.is_none(), "completionTime", "Complete jobs"),
        (is_finished && start.is_none() && !never_runs, "startTime", "finished job"),
    ] {
        if is_missing {
            let detail = format!("{field} is required for {whose}");
            findings.errors.push(FieldError::required(&subject.path().child(field), &detail));
        }
    }

    let count = |field: &str| field::int(status, &[field]).unwrap_or(0);
    for (is_wrong, field, detail) in [
        (
            end.is_some() && !is_complete,
            "completionTime",
            "cannot set completionTime when there is no Complete=True condition",
        ),
        (end.is_some() && end < start, "completionTime", "must be equal to or after `startTime`"),
        (is_finished && count("active") > 0, "active", "active>0 is invalid for finished job"),
        (
            !is_indexed(spec) && !field::text_or_empty(status, &["completedIndexes"]).is_empty(),
            "completedIndexes",
            "cannot set non-empty completedIndexes when non-indexed completion mode",
        ),
        (
            spec.get("backoffLimitPerIndex").is_none() && status.get("failedIndexes").is_some(),
            "failedIndexes",
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        ),
        (is_finished && count("terminating") > 0, "terminating", "terminating>0 is invalid for finished job"),
        (
            status.get("ready").is_some() && count("ready") > count("active"),
            "ready",
            "cannot set more ready pods than active",
        ),
    ] {
        if is_wrong {
            refuse_field(subject, findings, field, detail);
        }
    }

    check_indexes(subject, findings);
}

/// Checks that `completedIndexes` and `failedIndexes` are well-formed and do not overlap.
fn check_indexes(subject: &Subject<'_>, findings: &mut Findings) {
    let spec = &subject.object["spec"];
    let Some(completions) = field::int(spec, &["completions"]) else { return };
    let [completed, failed] = ["completedIndexes", "failedIndexes"].map(|field| {
        parse_indexes(field::text_or_empty(subject.value, &[field]), completions).unwrap_or_else(|problem| {
            if field == "completedIndexes" || spec.get("backoffLimitPerIndex").is_some() {
                refuse_field(subject, findings, field, &format!("error parsing {field}: {problem}"));
            }
            Vec::new()
        })
    });

    let mut intervals = [completed, failed].concat();
    intervals.sort_unstable();
    if let Some((_, (index, _))) = intervals.iter().zip(intervals.iter().skip(1)).find(|(one, next)| next.0 <= one.1) {
        let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
        refuse_field(subject, findings, "failedIndexes", &detail);
    }
}

/// Checks that a status update takes nothing back: terminal conditions stay, counters do not fall, and times do not
/// change.
///
/// As exceptions, `succeeded` may fall in an indexed Job that can shrink, and `startTime` may change while the Job is
/// suspended or resumes.
pub(super) fn check_status_update(subject: &Subject<'_>, findings: &mut Findings) {
    let (Some(old), Some(old_job)) = (subject.old, subject.old_object) else { return };
    let status = subject.value;
    let job = subject.object;
    let spec = &subject.object["spec"];
    let at = |field: &str| subject.path().child(field);

    for (kind, word) in
        [("Failed", "terminal "), ("Complete", "terminal "), ("FailureTarget", "terminal "), ("SuccessCriteriaMet", "")]
    {
        if condition::is_true(old_job, kind) && !condition::is_true(job, kind) {
            findings.errors.push(invalid_without_value(
                &at("conditions"),
                &format!("cannot disable the {word}{kind}=True condition"),
            ));
        }
    }

    let can_shrink = is_indexed(spec) && spec["completions"] == spec["parallelism"];
    for field in ["failed", "succeeded"] {
        let [now, before] = [status, old].map(|status| field::int(status, &[field]).unwrap_or(0));
        if now < before && !(can_shrink && field == "succeeded") {
            findings.errors.push(FieldError::invalid(
                &at(field),
                &now.into(),
                &format!("cannot decrease the {field} counter"),
            ));
        }
    }

    let has_changed = |field: &str| field::get(old, &[field]).is_some_and(|before| *before != status[field]);
    if has_changed("completionTime") && !status["completionTime"].is_null() {
        refuse_field(subject, findings, "completionTime", IMMUTABLE);
    }

    let is_resuming = condition::is_true(old_job, "Suspended") && !condition::is_true(job, "Suspended");
    if has_changed("startTime") && !is_resuming && spec["suspend"] != true {
        findings.errors.push(FieldError::required(&at("startTime"), "startTime cannot be removed for unsuspended job"));
    }
}

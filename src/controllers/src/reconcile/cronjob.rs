//! CronJobs: create a Job at each time of a schedule, and delete old ones.
//!
//! The name of a Job is made from its scheduled time, so each time has one Job, even if the Raft leader changes.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::hooks;
use quilt_proto::Key;
use quilt_values::schedule::Schedule;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::job::is_finished;
use crate::cache::object::Object;
use crate::plan::admission::Report;
use crate::plan::deletion::delete_object;
use crate::plan::pods::controller_reference;
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{self, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
const ACTIVE: [&str; 2] = ["status", "active"];
/// If more start times than this were missed, an Event warns of it.
const MISSED_MAX: usize = 100;
/// The maximum number of Jobs that one reconcile reports as unexpected: running, but not listed in `status.active`.
const UNEXPECTED_MAX: usize = 10;

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(object) = view.cluster.get(key) else { return Ok(plan) };
    let Some(mut cron) = view.load_current_as::<kind::CronJob>(object)? else { return Ok(plan) };
    let before = cron.value.get("status").cloned();

    let mut jobs = load_jobs(view, object)?;
    delete_old_jobs(&mut plan, view, &mut cron, &mut jobs, context.now)?;
    observe_jobs(&mut plan, view, &mut cron, &jobs)?;
    jobs.retain(|job| !is_finished(&job.value));
    report_unexpected_jobs(&mut plan, &cron, &jobs);
    if object.deletion.is_none() {
        start_due_job(&mut plan, view, object, &mut cron, &jobs, context)?;
    }

    if cron.value.get("status") != before.as_ref() || plan.creates_objects() {
        plan.update(cron);
    } else if !plan.writes.is_empty() {
        plan.rely_on(key, cron.revision);
    }
    Ok(plan)
}

/// Returns the Jobs that the CronJob controls. There may be many, so their specs and managed fields are removed to save
/// memory.
fn load_jobs(view: &View<'_>, cron: &Object) -> Result<Vec<Loaded<kind::Job>>, LoadError> {
    let mut jobs = Vec::new();
    for job in view.cluster.owned_by(&cron.uid) {
        let parts = job.key.parts();
        if (parts.group, parts.resource) == ("batch", "jobs")
            && parts.namespace == cron.namespace()
            && job.controller().is_some_and(|owner| owner.uid == cron.uid)
        {
            let Some(mut job) = view.load_as::<kind::Job>(&job.key)?.filter(|loaded| loaded.uid() == job.uid) else {
                continue;
            };
            field::remove(&mut job.value, &["spec"]);
            field::remove(&mut job.value, &["metadata", "managedFields"]);
            jobs.push(job);
        }
    }

    Ok(jobs)
}

fn record(plan: &mut Plan, cron: &Loaded<kind::CronJob>, kind: EventType, reason: &'static str, message: String) {
    plan.record_event(ObjectReference::from_object("batch/v1", "CronJob", &cron.value), kind, reason, message);
}

/// Removes the Jobs that have finished or do not exist from `status.active`, and notes the last success.
fn observe_jobs(
    plan: &mut Plan,
    view: &View<'_>,
    cron: &mut Loaded<kind::CronJob>,
    jobs: &[Loaded<kind::Job>],
) -> Result<(), LoadError> {
    let mut active = cron.fields().status_active().to_vec();
    let by_uid: HashMap<&str, &Loaded<kind::Job>> = jobs.iter().map(|job| (job.uid(), job)).collect();

    let mut gone = HashSet::new();
    let mut uids_by_name = HashMap::new();
    for entry in &active {
        let uid = typed::ObjectReference(entry).uid().unwrap_or_default();
        let name = typed::ObjectReference(entry).name();
        match by_uid.get(uid) {
            Some(job) if is_finished(&job.value) => {
                let outcome = if condition::is_true(&job.value, "Complete") { "Complete" } else { "Failed" };
                let message = format!("Saw completed job: {name}, condition: {outcome}");
                record(plan, cron, EventType::Normal, "SawCompletedJob", message);
            }
            Some(_) => continue,
            None => {
                // A Job that the CronJob no longer controls stays in the list as long as it exists.
                let key = view.cluster.key("batch", "jobs", cron.namespace(), name);
                if let Some(key) = key
                    && !uids_by_name.contains_key(name)
                {
                    uids_by_name.insert(name, view.load(&key)?.map(|job| job.uid().to_owned()));
                }
                if uids_by_name.get(name).and_then(Option::as_deref) == Some(uid) {
                    continue;
                }
                record(plan, cron, EventType::Normal, "MissingJob", format!("Active job went missing: {name}"));
            }
        }
        gone.insert(uid.to_owned());
    }

    active.retain(|entry| !gone.contains(typed::ObjectReference(entry).uid().unwrap_or_default()));
    field::set_or_remove(&mut cron.value, &ACTIVE, (!active.is_empty()).then(|| json!(active)));

    let successes = jobs.iter().filter(|job| condition::is_true(&job.value, "Complete"));
    let last = successes.filter_map(|job| job.fields().status_completion_time().and_then(Timestamp::parse)).max();
    let known = cron.fields().status_last_successful_time().and_then(Timestamp::parse);
    if let Some(last) = last
        && known.is_none_or(|known| last > known)
    {
        field::set(&mut cron.value, &["status", "lastSuccessfulTime"], last);
    }
    Ok(())
}

fn list_active_uids(cron: &Loaded<kind::CronJob>) -> HashSet<&str> {
    cron.fields().status_active().iter().filter_map(|entry| typed::ObjectReference(entry).uid()).collect()
}

/// Reports running Jobs that the status does not list, such as those of `kubectl create job --from`.
fn report_unexpected_jobs(plan: &mut Plan, cron: &Loaded<kind::CronJob>, unfinished: &[Loaded<kind::Job>]) {
    let active = list_active_uids(cron);
    for job in unfinished.iter().filter(|job| !active.contains(job.uid())).take(UNEXPECTED_MAX) {
        let message = format!("Saw a job that is not among the active ones: {}", job.name());
        record(plan, cron, EventType::Warning, "UnexpectedJob", message);
    }
}

/// Whether a Job was scheduled after the CronJob's `lastScheduleTime`. That happens if admission has allowed the Job
/// but refused the update of the CronJob's status.
fn is_unrecorded(cron: &Loaded<kind::CronJob>, job: &Loaded<kind::Job>) -> bool {
    let last = cron.fields().status_last_schedule_time().and_then(Timestamp::parse);
    job.annotation(SCHEDULED_AT).and_then(Timestamp::parse) > last
}

/// Deletes the oldest finished Jobs beyond the limits of the history.
fn delete_old_jobs(
    plan: &mut Plan,
    view: &View<'_>,
    cron: &mut Loaded<kind::CronJob>,
    jobs: &mut [Loaded<kind::Job>],
    now: Timestamp,
) -> Result<(), LoadError> {
    jobs.sort_by_cached_key(|job| {
        let started = job.fields().status_start_time().and_then(Timestamp::parse);
        Reverse((started.unwrap_or(Timestamp(u64::MAX)), job.key.clone()))
    });

    // Keep the newest Job that was scheduled after `lastScheduleTime`. It is the only evidence that a Job was already
    // created for its scheduled time.
    let kept = jobs.iter().find(|job| is_unrecorded(cron, job)).map(|job| job.uid());

    let limits = [
        ("Complete", cron.fields().successful_jobs_history_limit()),
        ("Failed", cron.fields().failed_jobs_history_limit()),
    ];
    for (outcome, limit) in limits {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
            continue;
        };

        let finished = jobs.iter().filter(|job| condition::is_true(&job.value, outcome));
        for job in finished.skip(limit) {
            if plan.is_full() {
                return Ok(());
            }
            if !job.is_terminating() && kept != Some(job.uid()) {
                delete_job(plan, view, cron, job, now)?;
            }
        }
    }
    Ok(())
}

/// Deletes a Job and removes it from `status.active`. Returns whether admission allows that.
fn delete_job(
    plan: &mut Plan,
    view: &View<'_>,
    cron: &mut Loaded<kind::CronJob>,
    job: &Loaded<kind::Job>,
    now: Timestamp,
) -> Result<bool, LoadError> {
    // Delete the Job at the revision that `job` has, so that the plan fails if the Job has changed since it was chosen
    // for deletion.
    let whole = view.load(&job.key)?.unwrap_or_else(|| StoredObject::clone(job));
    if let Some(refusal) = delete_object(plan, view, StoredObject { revision: job.revision, ..whole }, now)? {
        record(plan, cron, EventType::Warning, "FailedDelete", format!("Error deleting job: {}", refusal.message));
        return Ok(false);
    }

    record(plan, cron, EventType::Normal, "SuccessfulDelete", format!("Deleted job {}", job.name()));
    field::retain(&mut cron.value, &ACTIVE, |entry| typed::ObjectReference(entry).uid() != Some(job.uid()));
    Ok(true)
}

/// Deletes the Jobs that the Job at `successor` replaces. Returns whether none is left.
fn delete_replaced_jobs(
    plan: &mut Plan,
    view: &View<'_>,
    cron: &mut Loaded<kind::CronJob>,
    unfinished: &[Loaded<kind::Job>],
    successor: &Key,
    now: Timestamp,
) -> Result<bool, LoadError> {
    let active = list_active_uids(cron);
    let is_replaced =
        |job: &&Loaded<kind::Job>| job.key != *successor && (active.contains(job.uid()) || is_unrecorded(cron, job));
    let replaced: Vec<&Loaded<kind::Job>> = unfinished.iter().filter(is_replaced).collect();

    for job in replaced {
        if plan.is_full() || !delete_job(plan, view, cron, job, now)? {
            return Ok(false);
        }
    }
    field::remove(&mut cron.value, &ACTIVE);
    Ok(true)
}

/// Creates the Job of the latest scheduled time that has passed, if there is one. Earlier times that were missed get no
/// Job.
fn start_due_job(
    plan: &mut Plan,
    view: &View<'_>,
    object: &Object,
    cron: &mut Loaded<kind::CronJob>,
    unfinished: &[Loaded<kind::Job>],
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let now = context.now;
    if cron.fields().suspend() || view.cluster.is_terminating(object.namespace()) {
        return Ok(());
    }

    let text = cron.fields().schedule();
    let schedule = match Schedule::parse(text, cron.fields().time_zone()) {
        Ok(schedule) => schedule,
        Err(error) => {
            let message = format!("unparseable schedule: {text:?} : {error}");
            record(plan, cron, EventType::Warning, "UnparseableSchedule", message);
            return Ok(());
        }
    };

    let Some(next) = schedule.next(now) else {
        record(
            plan,
            cron,
            EventType::Warning,
            "InvalidSchedule",
            format!("invalid schedule: {text} : no such time comes"),
        );
        return Ok(());
    };
    plan.requeue(next);

    let last = cron.fields().status_last_schedule_time().and_then(Timestamp::parse);
    let deadline = cron.fields().starting_deadline_seconds().and_then(|secs| u64::try_from(secs).ok());
    let since = last.unwrap_or(object.created);
    let since = deadline.map_or(since, |deadline| since.max(now.minus_secs(deadline)));
    let Some(due) = schedule.latest(since, now) else { return Ok(()) };

    let missed = std::iter::successors(schedule.next(since), |time| schedule.next(*time));
    if missed.take_while(|time| *time <= now).take(MISSED_MAX + 1).count() > MISSED_MAX {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        record(plan, cron, EventType::Warning, "TooManyMissedTimes", message.to_owned());
    }

    let name = format!("{}-{}", object.name(), due.unix_secs() / 60);
    let Some(key) = view.cluster.key("batch", "jobs", object.namespace(), &name) else { return Ok(()) };
    let active = cron.fields().status_active();
    if active.iter().any(|entry| typed::ObjectReference(entry).name() == name) {
        return Ok(());
    }

    let policy = cron.fields().concurrency_policy();
    let is_busy = !active.is_empty() || unfinished.iter().any(|job| job.key != key && is_unrecorded(cron, job));
    if policy == "Forbid" && is_busy {
        let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
        record(plan, cron, EventType::Normal, "JobAlreadyActive", message.to_owned());
        return Ok(());
    }
    if policy == "Replace" && !delete_replaced_jobs(plan, view, cron, unfinished, &key, now)? {
        return Ok(());
    }

    if let Some(existing) = view.cluster.get(&key) {
        if existing.controller().is_none_or(|owner| owner.uid != object.uid) {
            return Ok(());
        }
        if unfinished.iter().any(|job| job.key == key) {
            list_as_active(cron, &name, &existing.uid);
        }
    } else {
        let job = build_job(cron, object, &name, &schedule.format(due), context);
        let uid = typed::Metadata(&job).uid().to_owned();
        let owner = ObjectReference::from_object("batch/v1", "CronJob", &cron.value);
        let report = Report { owner: &owner, created: format!("Created job {name}"), refused: "Error creating job: " };
        if !plan.admit(view, key, job, now, report)? {
            return Ok(());
        }
        list_as_active(cron, &name, &uid);
    }

    field::set(&mut cron.value, &["status", "lastScheduleTime"], due);
    Ok(())
}

fn list_as_active(cron: &mut Loaded<kind::CronJob>, name: &str, uid: &str) {
    let namespace = cron.namespace();
    let entry = json!({ "apiVersion": "batch/v1", "kind": "Job", "namespace": namespace, "name": name, "uid": uid });
    field::push(&mut cron.value, &ACTIVE, entry);
}

/// Builds the Job for one scheduled time, as the API would make it from the template.
fn build_job(
    cron: &Loaded<kind::CronJob>,
    object: &Object,
    name: &str,
    scheduled_at: &str,
    context: &mut ReconcileContext,
) -> Value {
    let template = cron.fields().job_template().unwrap_or(&Value::Null);
    let mut metadata = context.new_metadata(object.namespace(), name);
    for field in ["labels", "annotations"] {
        field::keep(&mut metadata, typed::Metadata(template).metadata().unwrap_or(&Value::Null), &[field]);
    }
    field::set(&mut metadata, &["annotations", SCHEDULED_AT], scheduled_at);
    field::set(&mut metadata, &["ownerReferences"], json!([controller_reference("batch/v1", "CronJob", &cron.value)]));

    let spec = typed::JobTemplateSpec(template).spec().cloned().unwrap_or_default();
    let mut job = json!({ "metadata": metadata, "spec": spec });

    if let Some(kind) = registry().stored("batch", "jobs") {
        hooks::complete(kind, &mut job);
        hooks::prepare_for_create(kind, &mut job);
    }
    job
}

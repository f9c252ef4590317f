//! `GET .../backup-tasks` and `POST .../volumes/{v}/report`: a node waits until a task for one of its volumes is due,
//! and reports on that task.
//!
//! A *task* takes a backup with restic, verifies or prunes the backups, or fills a new volume from a backup or from
//! another volume. Reports are kept in an annotation of the PersistentVolume, and the end of a task creates an Event
//! for the PersistentVolumeClaim.

use std::collections::BTreeSet;
use std::time::Duration;

use http::request::Parts;
use quilt_api_types::volume_backups::{
    BackupTask, BackupTasks, Consistency, Outcome, REQUEST, STATUS, TaskReport, VOLUMES_MAX, Verb, VolumeStatus,
};
use quilt_kube_api::access::authn::secret::fresh_id;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, ResourceKind, StoredObject};
use quilt_kube_api::write::admission::Part;
use quilt_proto::{Key, Revision};
use quilt_raft::{Feature, View};
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::LOCAL_VOLUMES;
use quilt_values::{field, volumes};
use serde_json::{Map, Value, json};

use super::account::check_tenant_is_active;
use super::policy::Policy;
use super::{BackupState, conflict, find_claim};
use crate::agent::changes::wait_for_change;
use crate::agent::volumes::{find, find_directory, is_segment};
use crate::request::call::{Agent, Call};
use crate::request::fields;
use crate::request::objects::ObjectTarget;
use crate::request::query::{query_value, wait_secs};
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

pub(crate) const CLASSES: ResourceKind = ResourceKind {
    group: "storage.k8s.io",
    resource: "storageclasses",
    api_version: "storage.k8s.io/v1",
    kind: "StorageClass",
};
const EVENTS: ResourceKind = ResourceKind { group: "", resource: "events", api_version: "v1", kind: "Event" };
const MESSAGE_CHARS_MAX: usize = 1_000;

pub(super) fn read_policy(view: &View, claim: &StoredObject) -> Result<Policy, Problem> {
    let class = CLASSES.get(view, claim.key.cluster(), "", volumes::class_name(&claim.value).unwrap_or_default())?;
    Ok(Policy::read(claim, class.as_ref()))
}

/// The next task of each volume, and the keys whose change could alter them.
struct PlannedTasks {
    node: Key,
    revision: Revision,
    /// Each task with the time at which it is due, the earliest first.
    tasks: Vec<(u64, BackupTask)>,
    dependencies: Vec<Key>,
    /// The requested names that are not those of volumes on this node.
    unknown: Vec<String>,
}

fn plan_tasks(view: &View, agent: Agent, names: &[&str], now_ms: u64) -> Result<PlannedTasks, Problem> {
    let cluster = agent.node.key.cluster();

    let mut unknown = Vec::new();
    let mut tasks = Vec::new();
    let mut dependencies = BTreeSet::new();
    for name in names {
        dependencies.extend(PERSISTENT_VOLUMES.key(cluster, "", name));
        let volume = PERSISTENT_VOLUMES.get(view, cluster, "", name)?;
        let Some((directory, volume)) = volume.and_then(|volume| Some((find_directory(&volume, &agent)?, volume)))
        else {
            unknown.push((*name).to_owned());
            continue;
        };
        let Some(claim) = find_claim(view, &volume)? else { continue };
        dependencies.extend(CLASSES.key(cluster, "", volumes::class_name(&claim.value).unwrap_or_default()));

        let status = VolumeStatus::read(&volume.value);
        if let Some((at, task)) = read_policy(view, &claim)?.plan(&status, volume.created_at(), now_ms / 1_000) {
            // Tell the node to clear restic's locks until the claim has had a backup since its creation. The backups
            // belong to the claim's name, so a claim that is created again, with another volume, inherits them. The
            // node of the former volume may have left locks on them, which that node can no longer remove.
            let clears_locks = status.backed_up_at.is_none_or(|backed_up_at| backed_up_at <= claim.created_at());
            let volume = (*name).to_owned();
            tasks.push((
                at,
                BackupTask { volume, handle: directory.handle, issued_at_ms: now_ms, clears_locks, ..task },
            ));
        }
        dependencies.insert(claim.key);
    }

    tasks.sort_by_key(|(at, _)| *at);
    Ok(PlannedTasks {
        node: agent.node.key,
        revision: view.revision(),
        tasks,
        dependencies: dependencies.into_iter().collect(),
        unknown,
    })
}

/// Returns the tasks that are due. If there are none, waits until there may be one.
pub(crate) async fn list(
    backups: &BackupState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    parts: &Parts,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(drop)).await?;
    let query = parts.uri.query().unwrap_or_default();
    let asked = query_value(query, "volumes").unwrap_or_default().replace("%2C", ",");
    let names: Vec<&str> = asked.split(',').collect();
    if names.len() > VOLUMES_MAX || !names.iter().all(|name| is_segment(name)) {
        let expected = format!("1 to {VOLUMES_MAX} names, separated by commas");
        return Err(refuse::invalid("volumes", format!("volumes must have {expected}"), &[&expected], clip(&asked)));
    }

    let wait = wait_secs(parts)?;
    let now_ms = call.replica().wall_ms();
    let now = now_ms / 1_000;

    let plan = |view: &View| {
        let agent = call.agent(view, cluster, node)?;
        let refusal = check_tenant_is_active(view, &agent.entry.cluster.tenant_id).err();
        let mut planned = plan_tasks(view, agent, &names, now_ms)?;
        // A disabled or deleted tenant cannot store backups, so its tasks get an error. The node reports that error
        // instead of running the task. Otherwise the node would begin the backup, for which it may pause the
        // application.
        if let Some(refusal) = refusal
            && call.replica().is_active(Feature::BackupBudgets)
        {
            for (_, task) in &mut planned.tasks {
                task.error = Some(refusal.to_string());
            }
        }
        Ok(planned)
    };

    let planned = call.read(plan).await?;
    let wait = planned.tasks.first().map_or(wait, |(at, _)| at.saturating_sub(now).min(wait));
    let mut unknown = planned.unknown;

    if wait > 0 {
        tokio::select! {
            _ = wait_for_change(call.replica(), &planned.node, &planned.dependencies, planned.revision) => {
                // If the change has removed a volume, report that in this response. The node's next poll would find no
                // task and wait, so the node would learn of it only after that wait.
                unknown = plan(&call.replica().own_view()).map_or(unknown, |changed| changed.unknown);
            }
            () = tokio::time::sleep(Duration::from_secs(wait)) => {}
            () = call.api.unavailable() => {}
        }
    }

    let tasks = planned.tasks.into_iter().filter(|(at, _)| *at <= now).map(|(_, task)| task).collect();
    Ok(Reply::ok(&BackupTasks { tasks, unknown: Some(unknown), epoch: backups.epoch }))
}

/// Records the progress or the outcome of a task. An outcome also creates an Event. If a user has requested the task
/// with an annotation on the claim, the outcome removes that annotation.
pub(crate) async fn report(
    backups: &BackupState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    name: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(drop)).await?;
    let TaskReport { verb, state, message, request, consistency, is_damaged } = fields::read(body)?;

    let consistency = consistency.as_deref().and_then(Consistency::parse).unwrap_or_default();
    let verb = Verb::parse(&verb).ok_or_else(|| refuse::unknown_word("verb", &Verb::ALL.map(Verb::name), &verb))?;
    let states = [TaskReport::RUNNING, TaskReport::SUCCEEDED, TaskReport::FAILED];
    let state =
        states.into_iter().find(|it| *it == state).ok_or_else(|| refuse::unknown_word("state", &states, &state))?;

    let outcome = Outcome {
        at: call.replica().wall_ms() / 1_000,
        is_failed: state == TaskReport::FAILED,
        message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
    };

    let find_bound = |view: &View| {
        let agent = call.agent(view, cluster, node)?;
        let (volume, _) = find(view, &agent, name)?;
        let claim = find_claim(view, &volume)?.ok_or_else(|| conflict("the volume has no claim any more"))?;
        Ok::<_, Problem>((agent, claim))
    };
    let is_asked = |claim: &StoredObject| request.is_some() && claim.annotation(REQUEST) == request.as_deref();

    // The Event is written first, so that a client that sees the outcome also finds the Event.
    if state != TaskReport::RUNNING {
        let uid = fresh_id();
        let announced = call.write_plain(|view| {
            let (agent, claim) = find_bound(view)?;
            let event = build_event(&claim, &uid, verb, &outcome, consistency);
            ObjectTarget::new(call, agent.authorized(), EVENTS.kind(), claim.namespace(), "").create(view, event, &uid)
        });
        // Ignore a failure, because the Event is optional. It cannot be created in a namespace that is being deleted.
        if let Err(problem) = announced.await {
            tracing::debug!(%problem, "the end of a task has no Event");
        }
    }

    let recorded = call.write_plain(|view| {
        let (agent, claim) = find_bound(view)?;
        let annotate = |volume: &mut Value| {
            let mut status = VolumeStatus::read(volume);
            status.progress = (state == TaskReport::RUNNING).then(|| outcome.message.clone());
            if status.progress.is_none() {
                let answered = if is_asked(&claim) { request.as_ref() } else { None };
                note_outcome(&mut status, verb, answered, &outcome);
                note_findings(&mut status, verb, &outcome, consistency, is_damaged);
            }
            field::set(volume, &["metadata", "annotations", STATUS], json!(status).to_string());
            Ok(())
        };
        ObjectTarget::new(call, agent.authorized(), PERSISTENT_VOLUMES.kind(), "", name).update(
            view,
            Part::Whole,
            annotate,
        )
    });
    recorded.await?;

    if state == TaskReport::RUNNING {
        return Ok(Reply::success());
    }

    let answered = call.write_plain(|view| {
        let (agent, claim) = find_bound(view)?;
        if !is_asked(&claim) {
            return Ok(WritePlan::Unchanged(()));
        }

        let remove_request = |claim: &mut Value| {
            field::remove(claim, &["metadata", "annotations", REQUEST]);
            Ok(())
        };
        let kind = PERSISTENT_VOLUME_CLAIMS.kind();
        let target = ObjectTarget::new(call, agent.authorized(), kind, claim.namespace(), claim.name());
        Ok(target.update(view, Part::Whole, remove_request)?.map(drop))
    });
    answered.await?;

    if let Some(store) = &backups.store {
        store.count(verb.name(), state);
    }
    Ok(Reply::success())
}

fn note_outcome(status: &mut VolumeStatus, verb: Verb, request: Option<&String>, outcome: &Outcome) {
    match verb {
        Verb::Take => status.backup = Some(outcome.clone()),
        Verb::Maintain => status.maintenance = Some(outcome.clone()),
        Verb::Fill => status.fill = Some(outcome.clone()),
        Verb::Verify | Verb::Prune => {}
    }
    if let Some(request) = request {
        status.answer = Some((request.chars().take(MESSAGE_CHARS_MAX).collect(), outcome.clone()));
    }
}

fn note_findings(
    status: &mut VolumeStatus,
    verb: Verb,
    outcome: &Outcome,
    consistency: Consistency,
    is_damaged: Option<bool>,
) {
    // A user can configure a command that runs before each backup, such as a database dump. If that command was
    // skipped, the backup does not count, because it may contain a dump of any age.
    if verb == Verb::Take && !outcome.is_failed && consistency != Consistency::CommandSkipped {
        status.backed_up_at = Some(outcome.at);
    }

    let Some(is_damaged) = is_damaged else { return };
    let is_cured = !is_damaged && (status.is_damaged || verb == Verb::Verify);
    if is_cured && verb != Verb::Maintain {
        // The backups are found intact now. Forget a failed *maintenance* (the daily verification and pruning), so that
        // it is due again at once.
        status.maintenance.take_if(|last| last.is_failed);
    }
    status.is_damaged = is_damaged;
}

fn build_event(claim: &StoredObject, uid: &str, verb: Verb, outcome: &Outcome, consistency: Consistency) -> Value {
    let subject = match verb {
        Verb::Take => "Backup",
        Verb::Verify | Verb::Prune | Verb::Maintain => "BackupMaintenance",
        Verb::Fill => "Fill",
    };
    let (kind, result) = if outcome.is_failed {
        ("Warning", "Failed")
    } else if consistency.describe_fault().is_some() {
        ("Warning", "Inconsistent")
    } else {
        ("Normal", "Succeeded")
    };

    let now = Timestamp(outcome.at.saturating_mul(1_000)).rfc3339();
    json!({
        "apiVersion": EVENTS.api_version, "kind": EVENTS.kind,
        "metadata": {"namespace": claim.namespace(), "name": format!("claim.{uid}")},
        "involvedObject": {
            "apiVersion": "v1", "kind": PERSISTENT_VOLUME_CLAIMS.kind,
            "namespace": claim.namespace(), "name": claim.name(), "uid": claim.uid(),
        },
        "type": kind, "reason": format!("{subject}{result}"), "message": outcome.message, "count": 1,
        "firstTimestamp": now, "lastTimestamp": now, "source": {"component": LOCAL_VOLUMES},
    })
}

//! Executes a request for a restore: finds its source and its scope, makes its *plan* (the list of all its writes), and
//! commits the plan unless the request is a dry run.
//!
//! A dry run returns an id with a digest of its plan. A request that names this id fails if its own plan differs, and
//! takes effect only once. A restore that is too large for one transaction is *staged*: its plan is stored, and the
//! leader writes it in batches.
//!
//! The *source* is the earlier state that the objects come from, and the *scope* selects among them. An *undo* takes
//! back a *command*: a group of writes by one user, such as one run of kubectl. A *switch* gives a
//! PersistentVolumeClaim (*claim*) another volume.

use std::collections::HashSet;
use std::sync::Arc;

use quilt_api_types::restore::{ClaimSwitch, Restore, RestoreRequest, State};
use quilt_proto::{Compare, Key, Op, Revision, Txn};
use quilt_raft::{Decision, Feature, Meter, ProposeError, View};
use serde_json::value::RawValue;

use super::plan::{RestorePlan, RestoreTask, plan};
use super::select::{CallerAccess, Scope};
use super::slot::RestoreSlot;
use super::source::ObjectSource;
use super::staged::{Receipt, Running};
use super::undo::Undo;
use super::{conflict, rules};
use crate::access::{Authorized, author};
use crate::history::page::may_read_objects;
use crate::history::{commands, find_kind, revision_at};
use crate::http::problem::Problem;
use crate::http::query::{DryRun, ReadAt};
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::write::Attempts;
use crate::write::admission::reviews::Sent;

/// A restore of more objects than this is staged, even if it would fit into one transaction, because all other writes
/// would wait for that transaction.
const OBJECTS_MAX: usize = 2_000;
/// The most times that a restore is planned when concurrent writes keep invalidating its plan.
const PLANS_MAX: usize = 32;
/// The most claims that one request may switch to other volumes. All switches of a request must fit into one
/// transaction, and each takes several operations.
const SWITCHES_MAX: usize = 500;

/// Parses the id of a plan, `PLANNED-SOURCE-DIGEST`: the revision at which it was made, the revision of its source, and
/// its digest. Returns the last two.
pub(super) fn parse_id(id: &str) -> Result<(u64, &str), Problem> {
    let parse = || {
        let (planned, rest) = id.split_once('-')?;
        let (source, digest) = rest.split_once('-')?;
        let is_valid = id.len() < 80 && planned.parse::<u64>().is_ok() && hex::decode(digest).is_ok();
        if !is_valid {
            return None;
        }
        Some((source.parse().ok()?, digest))
    };

    parse().ok_or_else(|| Problem::bad_request(format!("plan is \"{id:.80}\", expected the id from a dry run")))
}

pub(super) async fn execute(
    mut request: ClusterRequest,
    mut body: RestoreRequest,
    slot: RestoreSlot,
) -> Result<Restore, Problem> {
    let (view, caller) = request.authorized_view(ReadAt::Latest).await?;
    let api = Arc::clone(&request.api);
    let cluster = caller.cluster.id.as_str();
    let shown = body.plan.as_deref().map(parse_id).transpose()?.map(|(source, _)| source);

    // If this plan was already executed, return the report of that execution. This check comes first, because the
    // revision of the source may have been compacted away since.
    if let Some(id) = &body.plan
        && let Some(receipt) = Receipt::find(&view, cluster, id)?
    {
        return Ok(receipt.report);
    }

    let origin = find_origin(&request, &view, &caller, &mut body, shown)?;
    let find_former_kind = |typed: &str| {
        if !matches!(origin, NamedSource::Sent(_)) && !may_read_objects(&request, &view, &caller)? {
            return Ok(None);
        }
        Ok(origin.read_source(&request, &view)?.find_custom(typed))
    };
    let scope = read_scope(&request, &view, &body, find_former_kind)?;

    let switches = read_switches(cluster, &body)?;

    // An undo or a switch without a scope needs no permission for the whole cluster: each of its objects is authorized
    // by itself.
    let is_plain_restore = body.undo.is_none() && switches.is_empty();
    if is_plain_restore || scope.resource.is_some() || scope.namespace.is_some() {
        request.attributes = Arc::new(scope.permission());
        request.authorized_view(ReadAt::Latest).await?;
    }
    if let NamedSource::Command(undo) = &origin {
        undo.authorize(
            &scope,
            CallerAccess { authorizer: &api.writer.authorizer, view: &view, authorized: &caller, slot: &slot },
        )?;
    }

    let source = origin.read_source(&request, &view)?;
    let revision = if switches.is_empty() { source.revision() } else { None };
    let undo = origin.into_undo();
    let sent = Sent { in_progress: request.in_progress.clone(), ..Sent::default() };
    let task = RestoreTask {
        writer: Arc::clone(&api.writer),
        attempts: Attempts::of_request(&api.writer, request.credentials.audit_event().clone(), sent),
        source,
        scope,
        slot,
        prune: body.prune || undo.is_some(),
        undo,
        switches,
        defer: body.defer,
        dry_run: if body.dry_run { DryRun::All } else { DryRun::Off },
    };

    for _ in 0..PLANS_MAX {
        if let Some(report) = task.attempts.run(|| attempt(&request, &task, revision, body.plan.as_deref())).await? {
            return Ok(report);
        }
    }
    Err(conflict("others kept changing the same objects; nothing was changed: try again, or restore fewer at once"))
}

/// The source that a request names, before any of its objects is parsed.
enum NamedSource {
    /// A revision in the history.
    Past(Revision),
    /// A list of objects in the request, such as an export.
    Sent(Box<RawValue>),
    /// The state before a command that is to be undone.
    Command(Box<Undo>),
}

impl NamedSource {
    fn read_source(&self, request: &ClusterRequest, view: &View) -> Result<ObjectSource, Problem> {
        let root = &request.api.store.root_key;
        let cluster = request.cluster.id.as_str();
        match self {
            Self::Past(revision) => ObjectSource::stored(&view.at(*revision)?, root, cluster),
            Self::Sent(objects) => ObjectSource::sent(view, cluster, objects),
            Self::Command(undo) => ObjectSource::since(&view.at(undo.found.before)?, view, root, cluster),
        }
    }

    fn into_undo(self) -> Option<Undo> {
        if let Self::Command(undo) = self { Some(*undo) } else { None }
    }
}

/// Finds the source that the request names. `shown` is the revision of the source in the dry run that the request
/// refers to.
fn find_origin(
    request: &ClusterRequest,
    view: &View,
    caller: &Authorized,
    body: &mut RestoreRequest,
    shown: Option<u64>,
) -> Result<NamedSource, Problem> {
    let api = &request.api;
    let cluster = request.cluster.id.as_str();
    if body.force && body.undo.is_none() {
        return Err(Problem::bad_request("force is only for undo: other restores have no conflicts"));
    }

    match (&body.at, body.objects.take(), body.undo, &body.switch[..]) {
        (None, None, None, [_, ..]) => Ok(NamedSource::Past(view.revision())),
        (Some(at), None, None, []) => {
            // A time or a duration must mean the same revision as in the dry run.
            let at = match shown {
                Some(revision) if at.parse::<u64>().is_err() => revision.to_string(),
                _ => at.clone(),
            };
            Ok(NamedSource::Past(revision_at(view, cluster, &at, api.replica.wall_ms())?))
        }
        (None, Some(objects), None, []) => Ok(NamedSource::Sent(objects)),
        (None, None, Some(asked), []) => {
            if !may_read_objects(request, view, caller)? {
                return Err(commands::no_such_command(asked));
            }
            let found = commands::find(view, cluster, asked)?;
            Ok(NamedSource::Command(Box::new(Undo { found, asked, force: body.force })))
        }
        _ => Err(Problem::bad_request(
            "expected either at, a point in the history, or objects, the items of an export, or undo, the revision of a \
             change, or switch, claims with their new volumes",
        )),
    }
}

/// Validates the request's `switch`, which gives claims other volumes. Returns the key of each claim with the name of
/// its new volume.
fn read_switches(cluster: &str, body: &RestoreRequest) -> Result<Vec<(Key, String)>, Problem> {
    let selects = body.resource.is_some() || body.namespace.is_some() || body.name.is_some() || !body.only.is_empty();
    if !body.switch.is_empty() && (selects || body.prune || body.defer) {
        return Err(Problem::bad_request(
            "switch names its claims itself: leave out resource, namespace, name, only, prune and defer",
        ));
    }
    if body.switch.len() > SWITCHES_MAX {
        return Err(Problem::bad_request(format!("switch has more than {SWITCHES_MAX} claims: send fewer at once")));
    }

    let mut claims = HashSet::new();
    let mut switches = Vec::new();
    for (index, ClaimSwitch { namespace, claim, volume }) in body.switch.iter().enumerate() {
        let has_names = [namespace, claim, volume].iter().all(|name| (1..=253).contains(&name.len()));
        let key = match Key::new(cluster, rules::CLAIMS.0, rules::CLAIMS.1, namespace, claim) {
            Ok(key) if has_names => key,
            _ => {
                return Err(Problem::bad_request(format!(
                    "switch[{index}]: expected the names of a namespace, a claim and a volume"
                )));
            }
        };

        let is_first = claims.insert(key.clone());
        if !is_first {
            return Err(Problem::bad_request(format!("switch[{index}]: {} is there twice", rules::describe(&key))));
        }
        switches.push((key, volume.clone()));
    }
    Ok(switches)
}

/// Reads which objects the request selects. `find_former_kind` looks for a custom kind that only the source has, and
/// returns its group, its plural and whether it is namespaced.
fn read_scope(
    request: &ClusterRequest,
    view: &View,
    body: &RestoreRequest,
    find_former_kind: impl FnOnce(&str) -> Result<Option<(String, String, bool)>, Problem>,
) -> Result<Scope, Problem> {
    // An unset variable in a script must not select the whole cluster.
    let is_empty = |field: &Option<String>| field.as_deref() == Some("");
    if is_empty(&body.resource) || is_empty(&body.name) || (is_empty(&body.namespace) && body.name.is_none()) {
        return Err(Problem::bad_request("resource, namespace or name is empty: give it a value, or leave it out"));
    }

    let namespace = body.namespace.clone().filter(|name| !name.is_empty());
    let name = body.name.clone();
    let only = body.only.iter().cloned().collect();
    let Some(typed) = &body.resource else {
        if name.is_some() {
            return Err(Problem::bad_request("name needs a resource, such as deployments.apps"));
        }
        return Ok(Scope { resource: None, namespace, name, only });
    };

    let (group, plural, is_namespaced) = match find_kind(request, view, typed) {
        Ok(kind) => (kind.storage_group.to_string(), kind.plural.to_string(), kind.is_namespaced()),
        Err(unknown) => find_former_kind(typed)?.ok_or(unknown)?,
    };
    if !rules::is_restored((&group, &plural)) && (&*group, &*plural) != rules::NODES {
        return Err(Problem::bad_request(format!(
            "{plural} are never restored: the cluster and its nodes make them anew"
        )));
    }

    let namespace = if name.is_none() {
        namespace
    } else if is_namespaced {
        Some(namespace.unwrap_or_else(|| "default".into()))
    } else {
        None
    };
    Ok(Scope { resource: Some((group, plural)), namespace, name, only })
}

/// Plans the restore once, and commits it. Returns `None` if another write came first, so that it has to be planned
/// again. `shown` is the id from the dry run, if the request has one.
async fn attempt(
    request: &ClusterRequest,
    task: &RestoreTask,
    source: Option<Revision>,
    shown: Option<&str>,
) -> Result<Option<Restore>, Problem> {
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let cluster = request.cluster.id.as_str();
    if let Some(id) = shown
        && let Some(receipt) = Receipt::find(&view, cluster, id)?
    {
        return Ok(Some(receipt.report));
    }

    if Running::read(&view, cluster)?.is_some() {
        return Err(conflict("another restore is running in this cluster: wait until it is done"));
    }

    let mut plan = plan(task, &view, &authorized)?;

    let source = source.map(Revision::get);
    let digest = hex::encode(&plan.digest.clone().sign().as_ref()[..16]);
    plan.report.source_revision = source;
    plan.report.id =
        shown.map_or_else(|| format!("{}-{}-{digest}", view.revision(), source.unwrap_or(0)), str::to_owned);
    plan.report.errors = std::mem::take(&mut plan.errors);

    if let Some(first) = &plan.refusal
        && task.dry_run == DryRun::Off
    {
        let mut status = first.status().clone();
        let others = plan.refused - 1;
        let others = if others == 0 { String::new() } else { format!(" (and {others} more, which a dry run lists)") };
        status.message = format!("nothing was restored: {}{others}", plan.report.errors[0]);
        return Err(status.into());
    }

    let is_forced = task.undo.as_ref().is_some_and(|undo| undo.force);
    if !plan.report.conflicts.is_empty() && !is_forced && task.dry_run == DryRun::Off {
        return Err(conflict(&format!("nothing was undone:\n{}", plan.report.conflicts.join("\n"))));
    }

    let (_, expected_digest) = parse_id(&plan.report.id)?;
    if expected_digest != digest {
        return Err(conflict(
            "objects have changed since the plan was made; nothing was restored: look at the plan again",
        ));
    }

    let is_large = plan.report.counts.written() > OBJECTS_MAX || !plan.draft.is_within(90);
    if is_large && plan.has_switch {
        return Err(conflict(
            "claims would get other volumes, which takes one transaction, and this is too large for one; nothing was \
             changed: first restore only the persistentvolumeclaims of each namespace, or fewer of them at once",
        ));
    }
    if is_large {
        plan.report
            .notes
            .push("It takes several transactions. Once it has begun, it is finished even if you leave.".into());
    }

    if task.dry_run == DryRun::All {
        return Ok(Some(plan.report));
    }

    plan.report.state = State::Done;
    if plan.report.counts.written() == 0 {
        return Ok(Some(plan.report));
    }

    let mut author = request.author(&view, &authorized.identity)?;
    if request.api.replica.is_active(Feature::Commands) {
        let program = if task.undo.is_some() { "quiltd undo" } else { "quiltd restore" };
        author = if task.switches.is_empty() {
            author::format_for_restore(&author, program, &request.headers, &plan.report.id)
        } else {
            // A client prepares the new volumes before it asks for a switch. The history records the switch as a part
            // of that same command, and not as a restore of its own.
            author::of_request(author, &request.headers)
        };
    }
    commit(request, &view, author, plan, is_large).await
}

/// Commits the plan's transaction, or stages the plan if it `is_large`. Returns `None` if a precondition of the
/// transaction has failed.
async fn commit(
    request: &ClusterRequest,
    view: &View,
    author: String,
    plan: RestorePlan,
    is_large: bool,
) -> Result<Option<Restore>, Problem> {
    let api = &request.api;
    let cluster = request.cluster.id.as_str();
    let RestorePlan { mut report, draft, steps, grants, .. } = plan;
    let changes = std::mem::take(&mut report.changes);
    let conflicts = std::mem::take(&mut report.conflicts);
    if is_large {
        report.state = State::Running;
    }

    let mut txn = draft.into_txn(&author);
    let receipt = Receipt { author, report: report.clone() };
    let guards = grants.into_list().into_iter().chain(receipt.guards(cluster)?);

    if is_large {
        // A restore must not begin if it would exceed the tenant's storage budget halfway. The budget is checked again
        // after staging, because the records that store the plan count against it too.
        let check_budget = || {
            api.budgets
                .admit(&txn, &|key| view.get(key).ok().flatten())
                .map(drop)
                .map_err(|refusal| ProposeError::OverBudget(refusal.into()))
        };
        api.budgets.wait_for_count().await;
        check_budget()?;

        let (running, pieces) = Running::stage(&api.store, cluster, receipt, steps, request.deadline).await?;
        if let Err(refusal) = check_budget() {
            api.replica
                .propose(Txn::new(Vec::new(), pieces.iter().map(Op::delete).collect()), request.deadline)
                .await?;
            return Err(refusal.into());
        }

        txn = Txn::new(pieces.iter().map(Compare::exists).collect(), vec![running.put(cluster)?]);
    } else {
        txn.ops.push(receipt.put(cluster)?);
    }

    txn.compares.extend(guards);
    let decision = api.replica.propose(txn, request.deadline).await?;
    Ok(matches!(decision, Decision::Applied { .. }).then_some(Restore { changes, conflicts, ..report }))
}

//! Plans a restore: builds its transaction and its report, one object at a time.
//!
//! Each object passes authorization and admission as a write of the caller. The *source* is the earlier state that the
//! objects come from, and the *present* is the cluster as it is now. This file has the [`Planner`] and its loop; the
//! submodules plan the single objects.
//!
//! Two restores are special: an *undo* takes back a *command*, such as one run of kubectl, and a *switch* gives a
//! PersistentVolumeClaim (*claim*) another volume.
//!
//! An object *waits* if its admission webhook cannot be called until this restore has brought back the webhook's
//! server. The restore skips such an object, and the client restores it with a second request.

mod delete;
mod object;
mod put;
mod report;
mod rollout;
mod switch;

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use quilt_api_types::restore::Restore;
use quilt_objects::kinds::Kind;
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::field;
use quilt_values::well_known::INTERNAL_GROUP;
use ring::hmac;
use serde_json::{Value, json};

use self::switch::ClaimUsers;
use super::draft::Draft;
use super::not_found;
use super::note::Note;
use super::rules::{self, OWNERS};
use super::select::{CallerAccess, Scope, Selection, is_gone, map_dependents};
use super::slot::RestoreSlot;
use super::source::ObjectSource;
use super::staged::Step;
use super::undo::{Findings, Undo};
use super::waiting::WaitingObjects;
use crate::access::Authorized;
use crate::access::authz::{self, Attributes};
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::outbound::webhook;
use crate::store::cluster_kinds::DefinitionVersion;
use crate::store::commit::Compares;
use crate::store::{self, Head};
use crate::write::conversion::Hook;
use crate::write::{Attempts, ObjectWrite, Writer};

/// The most refusals that a report lists, and the most characters of each.
const ERRORS_MAX: usize = 100;
const ERROR_CHARS_MAX: usize = 8_000;

/// The parameters of a restore, which stay the same when it is planned again.
pub(super) struct RestoreTask {
    pub(super) writer: Arc<Writer>,
    pub(super) attempts: Attempts,
    pub(super) source: ObjectSource,
    pub(super) scope: Scope,
    pub(super) slot: RestoreSlot,
    /// Whether objects that the source lacks are deleted.
    pub(super) prune: bool,
    pub(super) undo: Option<Undo>,
    /// The PersistentVolumeClaims that the request's `switch` names, each with the name of its new volume.
    pub(super) switches: Vec<(Key, String)>,
    /// Whether objects may be skipped until the server of their admission webhook is back.
    pub(super) defer: bool,
    pub(super) dry_run: DryRun,
}

pub(super) struct RestorePlan {
    pub(super) report: Restore,
    /// The error of the first object that was refused.
    pub(super) refusal: Option<Problem>,
    /// The messages of the first [`ERRORS_MAX`] refusals.
    pub(super) errors: Vec<String>,
    /// The number of refused objects.
    pub(super) refused: usize,
    pub(super) draft: Draft,
    /// The same writes as in `draft`, one step for each object. They are used if the writes are too many for one
    /// transaction.
    pub(super) steps: Vec<Step>,
    /// Whether a claim gets another volume. The writes of a switch are not in `steps`, since a switch has to be one
    /// transaction.
    pub(super) has_switch: bool,
    /// The preconditions that the records which grant the caller's permissions are unchanged at the commit.
    pub(super) grants: Compares,
    /// A digest of what is written and what is overwritten, to compare the plan with its dry run. It is an HMAC,
    /// because the objects may be Secrets.
    pub(super) digest: hmac::Context,
}

/// Plans a restore.
///
/// The restore is planned a second time, without the refused objects, if three conditions hold: the request has the
/// option `defer`, every refusal was caused by a webhook that is down, and the restore brings those webhooks back.
pub(super) fn plan(task: &RestoreTask, view: &View, authorized: &Authorized) -> Result<RestorePlan, Problem> {
    let first = plan_without(task, view, authorized, WaitingObjects::default())?;
    if !task.defer || first.waiting.refused == 0 || first.waiting.refused < first.plan.refused {
        return Ok(first.plan);
    }

    let cluster = &authorized.cluster.id;
    let written = first.plan.steps.iter().filter(|step| step.action.is_some()).map(|step| step.key(cluster));
    let written = written.collect::<Result<_, _>>()?;
    if !first.waiting.is_helped_by(view, cluster, &written)? {
        return Ok(first.plan);
    }

    // Discard the first plan and start again, because a refused object may have left a part of its writes in it.
    drop(first.plan);
    Ok(plan_without(task, view, authorized, first.waiting)?.plan)
}

/// Plans all objects but those that are `waiting`.
fn plan_without<'a>(
    task: &'a RestoreTask,
    view: &'a View,
    authorized: &'a Authorized,
    waiting: WaitingObjects,
) -> Result<Planner<'a>, Problem> {
    let store = &task.writer.store;
    let cluster = &authorized.cluster.id;
    let reader = CallerAccess { authorizer: &task.writer.authorizer, view, authorized, slot: &task.slot };
    let present = ObjectSource::stored(view, &store.root_key, cluster)?;

    let (selection, mut findings) = match &task.undo {
        Some(undo) => undo.select(&task.source, &task.scope, reader)?,
        None if task.switches.is_empty() => select(task, reader, &present)?,
        None => (Selection::new(&task.source, &task.scope, Some(reader)), Findings::default()),
    };
    let surplus = std::mem::take(&mut findings.surplus);

    let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &store.root_key.bytes()), b"restore plan");
    let plan = RestorePlan {
        report: Restore { notes: selection.notes(), undo_revision: view.revision().get(), ..Restore::default() },
        refusal: None,
        errors: Vec::new(),
        refused: 0,
        draft: Draft::new(store, view),
        steps: Vec::new(),
        has_switch: false,
        grants: Compares::default(),
        digest: hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_ref())),
    };

    let deleted = if task.prune { surplus.clone() } else { Vec::new() };
    let chooses_uids = task.source.is_sent() || !task.switches.is_empty();
    let mut planner = Planner {
        dependents: map_dependents(&present, &deleted)?,
        task,
        reader,
        present,
        plan,
        findings,
        waiting,
        unplanned: selection.objects.keys().cloned().collect(),
        surplus: surplus.iter().cloned().collect(),
        created: HashSet::new(),
        refused: HashSet::new(),
        claim_users: HashMap::new(),
        uids: if chooses_uids { uids_in_use(view, cluster)? } else { HashSet::new() },
        notes: Vec::new(),
        creates_storage_without_data: false,
        details_bytes: 0,
    };
    planner.plan.grants.add(view, authorized.identity.guards.clone());

    // Deletions come first: they free addresses and quota.
    for key in surplus {
        let (object, _) = planner.present.get(&key)?.unwrap_or_default();
        planner.visit(&key, object, Planner::prune)?;
    }
    for (key, content) in selection.into_ordered() {
        planner.visit(&key, content.into_object(&task.source, &key)?, Planner::restore)?;
    }
    for (key, volume) in &task.switches {
        planner.visit(key, json!({"apiVersion": "v1", "spec": {"volumeName": volume}}), Planner::switch_as_asked)?;
    }

    task.attempts.require_complete()?;
    planner.complete_report()?;
    Ok(planner)
}

/// Selects the objects of a restore that is neither an undo nor a switch.
fn select<'a>(
    task: &'a RestoreTask,
    reader: CallerAccess<'a>,
    present: &ObjectSource,
) -> Result<(Selection<'a>, Findings), Problem> {
    let mut selection = Selection::read(&task.source, &task.scope, Some(reader), Some(reader.view))?;
    let surplus = selection.surplus(present)?;
    if selection.objects.is_empty() && surplus.is_empty() {
        return Err(not_found(
            "there is nothing to restore: the source has no such object, or only one that was being deleted, a credential, or \
             one that a controller makes, such as the Pod of a Deployment",
        ));
    }

    Ok((selection, Findings { surplus, ..Findings::default() }))
}

fn uids_in_use(view: &View, cluster: &str) -> Result<HashSet<String>, Problem> {
    let mut uids = HashSet::new();
    store::visit(view, &KeyPrefix::cluster(cluster).map_err(|_| Problem::no_such_path())?, |key, record| {
        if key.parts().group != INTERNAL_GROUP {
            uids.insert(Head::read(key, record)?.uid);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(uids)
}

/// The state of one pass over the objects of a restore.
struct Planner<'a> {
    task: &'a RestoreTask,
    reader: CallerAccess<'a>,
    present: ObjectSource,
    plan: RestorePlan,
    findings: Findings,
    waiting: WaitingObjects,
    /// The selected objects that have not been planned successfully yet.
    unplanned: HashSet<Key>,
    /// The objects of the present that the source lacks.
    surplus: HashSet<Key>,
    /// For each object, the objects that would be deleted with it.
    dependents: HashMap<Key, Vec<Key>>,
    created: HashSet<Key>,
    refused: HashSet<Key>,
    /// The Pods that use each claim, keyed by namespace, and read on first use.
    claim_users: HashMap<String, ClaimUsers>,
    /// The uids that are taken. Objects that a client sends may repeat a uid, for example if the user has copied an
    /// object in an export, but no two objects may get the same uid.
    uids: HashSet<String>,
    /// The notes about the object that is being planned.
    notes: Vec<Note>,
    /// Whether the restore creates a PersistentVolume or a claim without giving it existing data.
    creates_storage_without_data: bool,
    /// The memory that the changed fields and warnings in the report take.
    details_bytes: usize,
}

/// A method of the planner that plans one object.
type Visitor<T> = fn(&mut T, &ObjectWrite<'_>, &Key, Value) -> Result<(), Problem>;

impl Planner<'_> {
    /// Whether the command that is being undone has itself written this object.
    fn is_undone(&self, key: &Key) -> bool {
        self.task.undo.as_ref().is_some_and(|undo| undo.found.writes.contains_key(key))
    }

    /// Whether the object, or an object that it needs, has to wait for a webhook.
    fn has_to_wait(&self, key: &Key, object: &Value) -> bool {
        let owners = field::items(object, &OWNERS).iter().filter_map(|owner| self.task.source.owner_key(key, owner));
        let mut needed = owners.chain(rules::parents(key)).chain(rules::prerequisite(key, object));
        self.waiting.objects.contains(key) || needed.any(|needed| self.waiting.objects.contains(&needed))
    }

    /// Plans one object with `plan`. A refusal is only recorded, so that planning the other objects still shows what
    /// else is wrong, and which admission webhooks have to be called.
    fn visit(&mut self, key: &Key, object: Value, plan: Visitor<Self>) -> Result<(), Problem> {
        let has_to_wait = self.has_to_wait(key, &object);
        if has_to_wait {
            self.waiting.objects.insert(key.clone());
        }

        if rules::parents(key).any(|parent| self.refused.contains(&parent)) {
            return Ok(());
        }

        self.notes.clear();
        self.task.attempts.take_warnings();
        let planned = self.plan_object(key, object, has_to_wait, plan);

        // If the request has exceeded its limit of memory or CPU time, or was cancelled, the whole plan fails. That is
        // not recorded as a refusal of this object.
        allowance::charge()?;

        match planned {
            Ok(()) => {
                self.unplanned.remove(key);
                Ok(())
            }
            Err(problem) => self.record_refusal(key, problem),
        }
    }

    /// Finds the kind of an object, and calls `plan` with its write, unless the object has to wait for a webhook.
    fn plan_object(&mut self, key: &Key, object: Value, has_to_wait: bool, plan: Visitor<Self>) -> Result<(), Problem> {
        let RestoreTask { writer, attempts, dry_run, .. } = self.task;
        let Authorized { identity, cluster } = self.reader.authorized;

        let (mut kind, definition) = self.plan.draft.kind(key, &object)?;
        self.plan.draft.add(definition.iter().map(DefinitionVersion::unchanged).collect(), Vec::new())?;
        if kind.has_webhook() && object["apiVersion"] == kind.api_version() && is_gone(&self.plan.draft.view, key)? {
            // The object is created in the version in which it was stored, because the conversion webhook may have
            // no server yet.
            kind = Arc::new(Kind { storage_version: kind.version.clone(), ..Kind::clone(&kind) });
        } else if let Some(hook) =
            definition.and_then(|definition| Hook::new(writer, &cluster.id, &kind, &definition, webhook::TIMEOUT))
        {
            kind = attempts.converted_kind(hook, false);
        }

        if has_to_wait {
            let is_deleted = self.task.prune && self.surplus.contains(key);
            let verb = if is_deleted { "deleted" } else { "written" };
            let action = self.skip(format!("it is {verb} when its webhook answers again"));
            if is_deleted {
                self.note_contents(key)?;
            }
            self.report(action, &kind, key, None);
            return Ok(());
        }

        let write = ObjectWrite {
            writer,
            attempts,
            identity,
            cluster,
            kind: &kind,
            namespace: key.parts().namespace,
            name: key.parts().name,
            // The fields get back the managers that they had, so that the next apply has no conflict.
            field_manager: None,
            dry_run: *dry_run,
        };
        plan(self, &write, key, object)
    }

    /// Records that an object was refused. Fails instead if the replicated state can no longer be read, since `problem`
    /// is then not caused by the object.
    fn record_refusal(&mut self, key: &Key, problem: Problem) -> Result<(), Problem> {
        self.reader.view.check_readable(&self.reader.authorized.cluster.id)?;

        self.refused.insert(key.clone());
        self.waiting.note(key, &problem);
        if self.plan.errors.len() < ERRORS_MAX {
            self.plan.errors.push(format!("{}: {:.ERROR_CHARS_MAX$}", rules::describe(key), problem.to_string()));
        }
        self.plan.refusal.get_or_insert(problem);
        self.plan.refused += 1;
        Ok(())
    }

    /// Authorizes the caller to use `verb` on the object of `write`.
    fn allow(&mut self, verb: &str, write: &ObjectWrite<'_>) -> Result<(), Problem> {
        let attributes =
            Attributes::object(verb, write.kind, write.namespace, if verb == "create" { "" } else { write.name });
        let grant = authz::check(self.reader.authorizer, self.reader.view, write.cluster, write.identity, &attributes)?;
        self.plan.grants.add(self.reader.view, grant.compares);
        Ok(())
    }

    /// Adds a fact about an object to the plan's digest.
    fn digest(&mut self, key: &Key, what: &str, version: &str) {
        for part in [&key.bytes()[..], what.as_bytes(), version.as_bytes()] {
            self.plan.digest.update(part);
        }
    }
}

//! Plans a restore: each object is authorized and admitted as a write of the caller.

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
use super::rules::{self, OWNERS};
use super::select::{Reader, Scope, Selection, is_gone, map_dependents};
use super::slot::Slot;
use super::source::Source;
use super::staged::Step;
use super::undo::{Findings, Undo};
use super::waiting::Waiting;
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

const ERRORS_MAX: usize = 100;
const ERROR_CHARS_MAX: usize = 8_000;

/// What stays the same when a restore is planned again.
pub(super) struct Task {
    pub(super) writer: Arc<Writer>,
    pub(super) attempts: Attempts,
    pub(super) source: Source,
    pub(super) scope: Scope,
    pub(super) slot: Slot,
    pub(super) prune: bool,
    pub(super) undo: Option<Undo>,
    /// The claims of the request's `switch`, each with the name of its volume.
    pub(super) switches: Vec<(Key, String)>,
    /// Whether objects may be skipped until the server of their webhook is back.
    pub(super) defer: bool,
    pub(super) dry_run: DryRun,
}

pub(super) struct Plan {
    pub(super) report: Restore,
    /// The first one whole, the texts of the first few, and their number.
    pub(super) refusal: Option<Problem>,
    pub(super) errors: Vec<String>,
    pub(super) refused: usize,
    pub(super) draft: Draft,
    /// The same writes, in case they are too many for one transaction.
    pub(super) steps: Vec<Step>,
    /// Whether a claim gets another volume. That has no steps, since it has to be one transaction.
    pub(super) has_switch: bool,
    /// What the caller's permissions rest on.
    pub(super) grants: Compares,
    /// Of what is written and what is overwritten. It has a key, because both may be Secrets.
    pub(super) digest: hmac::Context,
}

pub(super) fn plan(task: &Task, view: &View, authorized: &Authorized) -> Result<Plan, Problem> {
    let first = plan_without(task, view, authorized, Waiting::default())?;
    if !task.defer || first.waiting.refused == 0 || first.waiting.refused < first.plan.refused {
        return Ok(first.plan);
    }
    let cluster = &authorized.cluster.id;
    let written = first.plan.steps.iter().filter(|step| step.action.is_some()).map(|step| step.key(cluster));
    if !first.waiting.is_helped_by(view, cluster, &written.collect::<Result<_, _>>()?)? {
        return Ok(first.plan);
    }
    // A refused object may have left a part of its writes in the first draft.
    drop(first.plan);
    Ok(plan_without(task, view, authorized, first.waiting)?.plan)
}

/// Plans all objects but those that are `waiting`.
fn plan_without<'a>(
    task: &'a Task,
    view: &'a View,
    authorized: &'a Authorized,
    waiting: Waiting,
) -> Result<Planner<'a>, Problem> {
    let store = &task.writer.store;
    let cluster = &authorized.cluster.id;
    let reader = Reader { authorizer: &task.writer.authorizer, view, authorized, slot: &task.slot };
    let present = Source::stored(view, &store.root_key, cluster)?;
    let (selection, mut findings) = match &task.undo {
        Some(undo) => undo.select(&task.source, &task.scope, reader)?,
        None if task.switches.is_empty() => select(task, reader, &present)?,
        None => (Selection::new(&task.source, &task.scope, Some(reader)), Findings::default()),
    };
    let surplus = std::mem::take(&mut findings.surplus);
    let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &store.root_key.bytes()), b"restore plan");
    let plan = Plan {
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
    let deleted = Vec::from_iter(surplus.iter().filter(|_| task.prune).cloned());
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

fn select<'a>(task: &'a Task, reader: Reader<'a>, present: &Source) -> Result<(Selection<'a>, Findings), Problem> {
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

struct Planner<'a> {
    task: &'a Task,
    reader: Reader<'a>,
    present: Source,
    plan: Plan,
    findings: Findings,
    waiting: Waiting,
    unplanned: HashSet<Key>,
    /// What the source does not have.
    surplus: HashSet<Key>,
    /// What would be deleted with it.
    dependents: HashMap<Key, Vec<Key>>,
    created: HashSet<Key>,
    refused: HashSet<Key>,
    /// By namespace.
    claim_users: HashMap<String, ClaimUsers>,
    /// No two objects may have the same, as they would after an export was edited.
    uids: HashSet<String>,
    /// About the object that is being planned.
    notes: Vec<String>,
    details_bytes: usize,
}

type Visitor<T> = fn(&mut T, &ObjectWrite<'_>, &Key, Value) -> Result<(), Problem>;

impl Planner<'_> {
    /// Whether the command that is undone has written this very object.
    fn is_undone(&self, key: &Key) -> bool {
        self.task.undo.as_ref().is_some_and(|undo| undo.found.writes.contains_key(key))
    }

    /// Whether the object or something that it needs has to wait for a webhook.
    fn has_to_wait(&self, key: &Key, object: &Value) -> bool {
        let owners = field::items(object, &OWNERS).iter().filter_map(|owner| self.task.source.owner_key(key, owner));
        let mut needed = owners.chain(rules::parents(key)).chain(rules::prerequisite(key, object));
        self.waiting.objects.contains(key) || needed.any(|needed| self.waiting.objects.contains(&needed))
    }

    /// Plans one object. If it is refused, the others still show what else is wrong, and which reviews are needed.
    fn visit(&mut self, key: &Key, object: Value, plan: Visitor<Self>) -> Result<(), Problem> {
        let has_to_wait = self.has_to_wait(key, &object);
        if has_to_wait {
            self.waiting.objects.insert(key.clone());
        }
        if rules::parents(key).any(|parent| self.refused.contains(&parent)) {
            return Ok(());
        }
        let Task { writer, attempts, dry_run, .. } = self.task;
        let Authorized { identity, cluster } = self.reader.authorized;
        self.notes.clear();
        attempts.take_warnings();
        let planned = self.plan.draft.kind(key, &object).and_then(|(mut kind, definition)| {
            self.plan.draft.add(definition.iter().map(DefinitionVersion::unchanged).collect(), Vec::new())?;
            if kind.has_webhook() && object["apiVersion"] == kind.api_version() && is_gone(&self.plan.draft.view, key)?
            {
                // It stays in the version in which it was stored: the webhook may have no server yet.
                kind = Arc::new(Kind { storage_version: kind.version.clone(), ..Kind::clone(&kind) });
            } else if let Some(hook) =
                definition.and_then(|it| Hook::new(writer, &cluster.id, &kind, &it, webhook::TIMEOUT))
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
            let namespace = key.parts().namespace;
            let name = key.parts().name;
            let dry_run = *dry_run;
            // The fields get back the managers that they had, so the next apply has no conflict.
            let field_manager = None;
            let write = ObjectWrite {
                writer,
                attempts,
                identity,
                cluster,
                kind: &kind,
                namespace,
                name,
                field_manager,
                dry_run,
            };
            plan(self, &write, key, object)
        });
        // The end of the allowance is not the refusal of one object.
        allowance::charge()?;
        match planned {
            Ok(()) => {
                self.unplanned.remove(key);
            }
            Err(problem) => {
                self.reader.view.check_readable(&cluster.id)?;
                self.refused.insert(key.clone());
                self.waiting.note(key, &problem);
                if self.plan.errors.len() < ERRORS_MAX {
                    self.plan.errors.push(format!(
                        "{}: {:.ERROR_CHARS_MAX$}",
                        rules::describe(key),
                        problem.to_string()
                    ));
                }
                self.plan.refusal.get_or_insert(problem);
                self.plan.refused += 1;
            }
        }
        Ok(())
    }

    fn allow(&mut self, verb: &str, write: &ObjectWrite<'_>) -> Result<(), Problem> {
        let attributes =
            Attributes::object(verb, write.kind, write.namespace, if verb == "create" { "" } else { write.name });
        let grant = authz::check(self.reader.authorizer, self.reader.view, write.cluster, write.identity, &attributes)?;
        self.plan.grants.add(self.reader.view, grant.compares);
        Ok(())
    }

    fn digest(&mut self, key: &Key, what: &str, version: &str) {
        for part in [&key.bytes()[..], what.as_bytes(), version.as_bytes()] {
            self.plan.digest.update(part);
        }
    }
}

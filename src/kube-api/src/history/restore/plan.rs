//! Plans a restore: each object is authorized and admitted as a write of the caller.

mod rollout;
mod switch;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use quilt_api_types::restore::{Action, PlannedChange, Restore, STAYS};
use quilt_objects::codec::convert;
use quilt_objects::codec::decode::{self, FieldValidation};
use quilt_objects::kinds::Kind;
use quilt_proto::{Compare, Key, KeyPrefix};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::document::Parsed;
use quilt_values::field;
use quilt_values::well_known::INTERNAL_GROUP;
use ring::hmac;
use serde_json::{Value, json};
use uuid::Uuid;

use self::switch::ClaimUsers;
use super::draft::Draft;
use super::rules::{
    self, ACCOUNTS, CLAIMS, DEFINITIONS, FINALIZERS, JOBS, NODES, OWNERS, PODS, UID, VOLUMES, resource_of,
};
use super::select::{Reader, Scope, Selection, is_gone, list_contents, map_dependents};
use super::slot::Slot;
use super::source::Source;
use super::staged::{Step, fingerprint};
use super::undo::{Findings, Undo};
use super::waiting::Waiting;
use super::{adapt, not_found, sets};
use crate::access::Authorized;
use crate::access::authz::{self, Attributes};
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::outbound::webhook;
use crate::store::cluster_kinds::DefinitionVersion;
use crate::store::commit::{Compares, WritePlan};
use crate::store::{self, Head, records};
use crate::write::admission::Part;
use crate::write::admission::reviews::review_deletion;
use crate::write::conversion::Hook;
use crate::write::{Attempts, ObjectWrite, Writer, create, definitions, field_changes, metadata, update};

const STORED_VERSIONS: [&str; 2] = ["status", "storedVersions"];
const ERRORS_MAX: usize = 100;
/// Once the changed fields and the warnings of a plan take this much memory, those of further objects are left out.
const DETAILS_BYTES_MAX: usize = 32 << 20;
/// Of what a deleted Namespace or definition contains, in its note.
const CONTENTS_MAX: usize = 20;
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
    fn complete_report(&mut self) -> Result<(), Problem> {
        let report = &mut self.plan.report;
        let findings = std::mem::take(&mut self.findings);
        let keeps_data = |change: &PlannedChange| {
            change.notes.iter().any(|note| {
                [adapt::DATA_IS_KEPT, adapt::DATA_IS_AWAY].contains(&&**note) || note.starts_with(adapt::GETS_VOLUME)
            })
        };
        let is_new_storage = |change: &PlannedChange| {
            matches!(change.action, Action::Create | Action::Replace)
                && [CLAIMS.1, VOLUMES.1].contains(&change.resource.as_str())
        };
        if report.changes.iter().any(|change| is_new_storage(change) && !keeps_data(change)) {
            report.notes.push("The contents of volumes are not restored.".into());
        }
        if self.created.iter().any(|key| resource_of(key) == ACCOUNTS && !rules::is_default_account(key)) {
            report.notes.push(
                "Unexpired tokens that this cluster has issued for the service accounts are valid again. Secrets with such \
                 tokens are not restored."
                    .into(),
            );
        }
        if let count @ 1.. = self.task.source.count_left_out()? {
            report
                .notes
                .push(format!("Left out, as credentials, deleted, or made by the cluster: {count} of the objects."));
        }
        report.notes.extend(findings.notes);
        report.counts.unchanged += findings.unchanged;
        (report.conflicts, report.missed) = (findings.conflicts, findings.missed);
        report.incomplete = findings.incomplete;
        report.command = self.task.undo.as_ref().map(|undo| undo.found.command.clone());
        report.waiting = self.waiting.objects.iter().map(rules::describe).collect();
        Ok(())
    }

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

    fn report(&mut self, action: Action, kind: &Kind, key: &Key, versions: Option<(&Value, &Value)>) {
        *super::count_of(&mut self.plan.report.counts, action) += 1;
        let has_room = self.details_bytes < DETAILS_BYTES_MAX;

        let warnings = self.task.attempts.take_warnings();
        if has_room {
            self.details_bytes += warnings.iter().map(String::len).sum::<usize>();
            self.notes.extend(warnings);
        } else if !warnings.is_empty() {
            self.notes.push("its warnings are not shown: the plan is too long".to_owned());
        }

        let fields = versions.map(|(old, new)| {
            if !has_room {
                return vec![field_changes::mark_omission("the plan is too long")];
            }
            let found = field_changes::between_masking(&records::sensitive(kind), old, new, !adapt::has_status(kind));
            self.details_bytes += found.bytes;
            found.changes
        });
        self.plan.report.changes.push(PlannedChange {
            action,
            api_version: kind.api_version(),
            kind: kind.kind.to_string(),
            resource: rules::qualify(resource_of(key)),
            namespace: key.parts().namespace.to_owned(),
            name: key.parts().name.to_owned(),
            fields: fields.unwrap_or_default(),
            notes: std::mem::take(&mut self.notes),
        });
    }

    #[expect(clippy::needless_pass_by_value, reason = "the signature of a `Visitor`")]
    fn prune(&mut self, write: &ObjectWrite<'_>, key: &Key, current: Value) -> Result<(), Problem> {
        if self.task.prune {
            self.allow("delete", write)?;
            self.plan.draft.delete(write, field::text_or_empty(&current, &UID))?;
            self.note_contents(key)?;
            let finalizers = field::items(&current, &FINALIZERS).iter().filter_map(Value::as_str);
            if let finalizers @ [_, ..] = &Vec::from_iter(finalizers)[..] {
                self.notes.push(format!("{STAYS}: {:.500}", finalizers.join(", ")));
            }
            let version = fingerprint(write.kind, &current);
            self.digest(key, "delete", &version);
            let object = json!({"apiVersion": current["apiVersion"]});
            self.plan.steps.push(Step::new(key, Some(Action::Delete), Some(version), &object, false));
        }
        self.report(if self.task.prune { Action::Delete } else { Action::Keep }, write.kind, key, None);
        Ok(())
    }

    /// Says what is deleted with an object. For an undo, what the command has not created is a conflict.
    fn note_contents(&mut self, key: &Key) -> Result<(), Problem> {
        if matches!(resource_of(key), CLAIMS | VOLUMES) {
            self.notes.push("its data may be deleted with it".to_owned());
        }
        let contents = list_contents((&self.present, self.reader.view), (&self.dependents, &self.surplus), key)?;
        // What the command has only given an owner loses that again.
        let stays = |it: &Key| self.is_undone(it) && !rules::parents(it).any(|parent| parent == *key);
        let names = self.name_readable(contents.iter().filter(|it| !stays(it)))?;
        if self.task.undo.is_some() {
            let conflict =
                |name| format!("{name}: it was created since, and would be deleted with {}", rules::describe(key));
            self.findings.add_conflicts(names.iter().map(conflict));
        }
        self.note_deletions(key, names);
        Ok(())
    }

    /// Describes objects of the present, without the names of those that the caller may not list.
    fn name_readable<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> Result<Vec<String>, Problem> {
        let mut names = Vec::new();
        for key in keys {
            names.push(match self.reader.may_read(key, false, None)? {
                true => rules::describe(key),
                false => "an object that you may not list".to_owned(),
            });
        }
        names.dedup();
        Ok(names)
    }

    fn note_deletions(&mut self, key: &Key, mut names: Vec<String>) {
        if names.is_empty() {
            return;
        }
        self.digest(key, "contents", &names.concat());
        if names.len() > CONTENTS_MAX {
            let rest = names.drain(CONTENTS_MAX..).count();
            names.push(format!("{rest} more"));
        }
        self.notes.push(format!("this also deletes {}", names.join(", ")));
    }

    fn restore(&mut self, write: &ObjectWrite<'_>, key: &Key, mut object: Value) -> Result<(), Problem> {
        let kind = write.kind;
        // An undo has the status of the present in its objects.
        let source = if self.task.undo.is_some() { fingerprint(kind, &object) } else { object.to_string() };
        self.digest(key, "source", &source);
        let current = self.plan.draft.get(key, kind)?;
        let live = current.as_ref().filter(|current| !metadata::is_deleting(current));
        let owners = field::items(&object, &OWNERS).iter().filter_map(|owner| self.task.source.owner_key(key, owner));
        let owner_returns = owners.into_iter().any(|owner| self.created.contains(&owner));
        // Controllers may be deleting it right now.
        let is_endangered = owner_returns || rules::parents(key).any(|parent| self.created.contains(&parent));
        let is_asked_for = self.task.scope.names(key) || self.is_undone(key) || !self.task.scope.only.is_empty();
        if let Some(live) = live.filter(|_| resource_of(key) == NODES && self.task.undo.is_none()) {
            object = adapt::to_existing_node(&object, live);
        }
        if rules::is_derived(key, &object) && !is_asked_for {
            let is_wanted =
                is_endangered && self.reader.may(&Attributes::object("create", kind, write.namespace, ""))?;
            if !is_wanted {
                return Ok(());
            }
        }
        let missing_owner = self.follow_owners(key, &mut object)?;
        let action = match &missing_owner {
            Some(missing) => Some(self.skip(format!("its owner is gone: restore {}", rules::describe(missing)))),
            None => self.write(write, key, object, current.as_ref())?,
        };
        let live_set = live.filter(|_| resource_of(key) == rules::SETS);
        let Some(action) = action else {
            self.leave(kind, key, current.as_ref().unwrap_or(&Value::Null), is_endangered)?;
            return live_set.map_or(Ok(()), |set| self.replace_stuck_pods(write, key, set, set));
        };
        let lacks_data = self.notes.iter().any(|note| adapt::tells_of_missing_data(note));
        if lacks_data {
            self.findings.add_incomplete(&rules::describe(key), &self.notes.join("; "));
            // Clients of release 0.4.0 do not read `incomplete`.
            self.findings.missed += usize::from(self.task.undo.is_some());
        }
        if action == Action::Skip {
            // The note of its claim says that a volume is gone.
            if resource_of(key) != VOLUMES || current.is_some() || is_asked_for {
                if !lacks_data {
                    self.judge_skip(key, missing_owner.as_ref())?;
                }
                self.report(action, kind, key, None);
            }
            return Ok(());
        }
        if self.notes.iter().any(|note| note == adapt::DATA_IS_KEPT) {
            self.digest(key, "data", "");
        }
        let new = self.plan.draft.get(key, kind)?.unwrap_or_default();
        let version = live.map(|live| fingerprint(kind, live));
        // A plan stays the same while the deletion that it undoes goes on.
        if version.is_some() || !is_endangered {
            let what = if action == Action::Update { "update" } else { "create" };
            self.digest(key, what, version.as_deref().unwrap_or_default());
        }
        if let Some(set) = live_set {
            self.note_scaled_claims(key, set, &new)?;
        }
        self.report(action, kind, key, live.map(|live| (live, &new)));
        let has_owners = live.is_some_and(|live| !field::items(live, &OWNERS).is_empty());
        let sets_finalizers = live.is_some_and(|live| metadata::finalizers(live) != metadata::finalizers(&new));
        let mut step = Step::new(key, Some(action), version, &new, is_endangered || has_owners);
        step.sets_finalizers = sets_finalizers;
        self.plan.steps.push(step);
        live_set.map_or(Ok(()), |set| self.replace_stuck_pods(write, key, set, &new))
    }

    /// Names the claims that a StatefulSet deletes once the restore has scaled it down from `old` to `new`.
    fn note_scaled_claims(&mut self, key: &Key, old: &Value, new: &Value) -> Result<(), Problem> {
        let claims = sets::find_scaled_claims(&self.present, key, old, new)?;
        let names = self.name_readable(claims.iter())?;
        self.note_deletions(key, names);
        Ok(())
    }

    /// Records that an object does not come back, unless it had done its work or was going with its owner anyway.
    fn judge_skip(&mut self, key: &Key, missing_owner: Option<&Key>) -> Result<(), Problem> {
        if self.notes == [adapt::HAS_ENDED] {
            return Ok(());
        }
        let why = self.notes.join("; ");
        if self.is_undone(key) {
            self.findings.miss(format!("{}: {why}", rules::describe(key)));
            return Ok(());
        }

        let is_harmless = match missing_owner {
            Some(owner) if matches!(resource_of(owner), JOBS | NODES | PODS) => true,
            Some(owner) => self.task.source.restorable(owner)?.is_none(),
            None => false,
        };
        if !is_harmless {
            self.findings.add_incomplete(&rules::describe(key), &why);
        }
        Ok(())
    }

    fn skip(&mut self, why: impl Into<String>) -> Action {
        self.notes.push(why.into());
        Action::Skip
    }

    /// The object is as it should be.
    fn leave(&mut self, kind: &Kind, key: &Key, current: &Value, is_endangered: bool) -> Result<(), Problem> {
        self.plan.report.counts.unchanged += 1;
        if !is_endangered {
            return Ok(());
        }
        let is_only_marked = !metadata::finalizers(current).is_empty() || resource_of(key) == PODS;
        self.plan.steps.push(Step::new(key, None, Some(fingerprint(kind, current)), current, true));
        // Its status may change all the time.
        if is_only_marked {
            self.plan.draft.rely_on(key)
        } else {
            self.plan.draft.add(vec![Compare::exists(key)], Vec::new())
        }
    }

    /// Refers to the owners that have the same names now. Returns one of them if all are gone.
    fn follow_owners(&self, key: &Key, object: &mut Value) -> Result<Option<Key>, Problem> {
        let view = &self.plan.draft.view;
        let mut missing = None;
        let mut has_owner = false;
        for reference in field::items_mut(object, &OWNERS) {
            if let Some(owner) = self.task.source.owner_key(key, reference) {
                if is_gone(view, &owner)? {
                    if !self.unplanned.contains(&owner) {
                        missing = Some(owner);
                        continue;
                    }
                } else if let Some(record) = view.get(&owner)? {
                    field::set(reference, &["uid"], Head::read(&owner, &record)?.uid);
                }
            }
            has_owner = true;
        }
        Ok(missing.filter(|_| !has_owner))
    }

    /// Makes `object` of `current`. `None` if that changes nothing.
    fn write(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        object: Value,
        current: Option<&Value>,
    ) -> Result<Option<Action>, Problem> {
        let kind = write.kind;
        if let Some(current) = current
            && let Some(action) = self.switch_back(write, key, &object, current)?
        {
            return Ok(Some(action));
        }

        let Some(live) = current.filter(|current| !metadata::is_deleting(current)) else {
            return self.create(write, key, object, current).map(Some);
        };
        if rules::is_left_out(key, live) {
            return Ok(Some(self.skip("a credential or the object of a controller has its name now")));
        }
        let is_change = |object: &Value| !adapt::has_same_written_part(kind, object, live);
        let mut new = object.clone();
        adapt::to_existing(key, &mut new, live);
        let is_same = field::get(&object, &UID) == field::get(live, &UID);
        if self.is_undone(key) && is_same {
            field::keep(&mut new, &object, &FINALIZERS);
        }
        if !is_change(&new) {
            if !self.notes.is_empty() {
                return Ok(Some(Action::Skip));
            }
            // What a switch has written to a volume follows from what becomes of its claim.
            let follows_claim = rules::claim_of(key, live).is_some_and(|claim| self.is_undone(&claim));
            let is_missed = self.is_undone(key) && is_same && is_change(&object) && !follows_claim;
            return Ok(is_missed.then(|| self.skip("controllers have acted on the change, so it cannot be taken back")));
        }
        self.allow("update", write)?;
        let mut new = self.decode(kind, new)?;
        let update = |new: &Value| update::plan(write, &self.plan.draft.view, Part::Main, &|_| Ok(new.clone()));
        match adapt::with_free_addresses(key, &mut new, &mut self.notes, update) {
            Ok(WritePlan::Commit(change)) if is_change(&change.answer) => {
                self.plan.draft.add(change.compares, change.ops)?;
                Ok(Some(Action::Update))
            }
            Ok(_) if self.is_undone(key) && is_same => Ok(Some(self.skip("admission puts the change back"))),
            Ok(_) => Ok((!self.notes.is_empty()).then_some(Action::Skip)),
            // What a webhook or a policy refuses is not tried in another way.
            Err(problem) if problem.code() == 422 && problem.status().decided.is_none() => {
                let causes = problem.status().details.iter().flat_map(|details| &details.causes);
                let fields: BTreeSet<&str> = causes.map(|cause| cause.field.as_str()).collect();
                self.notes.retain(|note| note == adapt::STAYS_WITHOUT_DATA);
                self.notes.push(format!("{} cannot be changed back", Vec::from_iter(fields).join(", ")));
                if rules::has_contents(key) || resource_of(key) == NODES || !metadata::finalizers(live).is_empty() {
                    return Ok(Some(self.skip("to replace it, delete it first")));
                }
                self.create(write, key, object, current).map(Some)
            }
            Err(problem) => Err(problem),
        }
    }

    fn decode(&mut self, kind: &Kind, mut value: Value) -> Result<Value, Problem> {
        if field::text_or_empty(&value, &["apiVersion"]) != kind.api_version() {
            convert::to_served(kind, &mut value)?;
        }
        let decoded = decode::parsed(kind.target(), Parsed { value, ..Parsed::default() }, FieldValidation::Warn)?;
        self.notes.extend(decoded.warnings);
        Ok(decoded.object)
    }

    /// Returns whether a new object may have this uid.
    fn take_uid(&mut self, uid: &str) -> bool {
        Uuid::try_parse(uid).is_ok_and(|parsed| parsed.to_string() == uid) && self.uids.insert(uid.to_owned())
    }

    fn create(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        object: Value,
        current: Option<&Value>,
    ) -> Result<Action, Problem> {
        if let Some(why) = adapt::reason_to_skip(key, &object, current.is_none()) {
            return Ok(self.skip(why));
        }
        let is_same = current.is_some_and(|current| field::get(current, &UID) == field::get(&object, &UID));
        // A Job that is known to have finished comes back as such.
        let stays_finished = resource_of(key) == JOBS && (is_same || adapt::is_finished(&object));
        if !stays_finished && !self.task.scope.names(key) && adapt::has_ended_since(self.reader.view, key, &object)? {
            return Ok(self.skip(adapt::HAS_ENDED));
        }
        self.allow("create", write)?;
        let mut object = self.decode(write.kind, object)?;
        let stored_versions = field::items(&object, &STORED_VERSIONS).to_vec();
        // The operator of a copy would take over what that of the original has made.
        if self.task.source.is_sent()
            && rules::is_custom(resource_of(key))
            && adapt::has_status(write.kind)
            && field::remove(&mut object, &["status"]).is_some()
        {
            self.notes.push("its status starts empty, so its operator sees a new object".to_owned());
        }
        if let Some(current) = current {
            self.allow("delete", write)?;
            if metadata::is_deleting(current) {
                // As for the removal of its finalizers.
                self.allow("update", write)?;
                self.notes.push("its deletion is stopped".to_owned());
            }
            let guard = review_deletion(write, &self.plan.draft.view, current, || json!({"gracePeriodSeconds": 0}))?;
            self.plan.draft.add(guard.into_iter().collect(), Vec::new())?;
            self.plan.draft.remove(write, current)?;
            self.uids.remove(field::text_or_empty(current, &UID));
        }
        if !self.take_uid(field::text_or_empty(&object, &UID)) {
            field::remove(&mut object, &UID);
        }
        let draft = &mut self.plan.draft;
        self.notes
            .extend(adapt::to_new(draft, write.cluster, (key, write.kind), &mut object, current)?.map(str::to_owned));
        let create = |object: &Value| create::plan(write, &draft.view, object, field::text(object, &UID));
        if let WritePlan::Commit(change) = adapt::with_free_addresses(key, &mut object, &mut self.notes, create)? {
            draft.add(change.compares, change.ops)?;
            let status = field::get(&object, &["status"]).filter(|_| adapt::has_status(write.kind));
            if status.is_some() || resource_of(key) == DEFINITIONS {
                let mut new = change.answer.clone();
                if let Some(status) = status {
                    field::set(&mut new, &["status"], status.clone());
                } else {
                    definitions::establish(write.store(), &draft.view, &write.cluster.id, &mut new)?;
                    // Its objects come back in the versions in which they were stored.
                    if !stored_versions.is_empty() {
                        field::set(&mut new, &STORED_VERSIONS, stored_versions);
                    }
                }
                draft.put(write, Some(&change.answer), new)?;
            }
        }
        self.created.insert(key.clone());
        Ok(if current.is_some() { Action::Replace } else { Action::Create })
    }
}

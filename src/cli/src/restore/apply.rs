//! Carries out a restore or an undo: shows its plan, asks for confirmation, executes the plan, and reports what could
//! not be restored.
//!
//! A *restore* returns objects to an earlier state, from the cluster's history or from a backup. The server answers a
//! dry run with the *plan*: the list of objects to create, update or delete. An *undo* takes back one *command*: all
//! the writes of one run of a program, such as kubectl or Helm.

use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use quilt_api_types::restore::{Action, PlannedChange, Restore, RestoreRequest, STAYS};
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;
use serde_json::Value;
use tokio::time::Instant;

use super::{SERVER_TIME, count_objects, leftovers, plan};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::scope::{TenantCluster, is_missing};

/// How long to wait for an admission webhook whose own server has just been restored.
const WEBHOOK_TIME: Duration = Duration::from_secs(300);
const WEBHOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long finalizers may take. A PersistentVolumeClaim waits for its Pods, whose grace period is 30 s by default.
const DELETION_TIME: Duration = Duration::from_secs(45);
const DELETION_INTERVAL: Duration = Duration::from_millis(500);

/// The options of `quiltd restore` or `quiltd undo` that decide how a plan is shown and executed.
#[derive(Clone, Copy)]
pub(crate) struct Applier<'a> {
    pub(crate) dry_run: bool,
    pub(crate) confirm: Confirm,
    pub(crate) output: &'a Output,
    pub(crate) subject: Subject,
}

/// How the user has chosen what to undo.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The user has given the command's ID. If that command is undone already, as when a script repeats the undo, this
    /// counts as a success.
    NamedCommand,
    /// The user has asked for the last command. If that has nothing to undo, this is an error, because the user must
    /// have meant another command.
    LastCommand,
}

impl Applier<'_> {
    /// Plans `request`, asks for confirmation, and executes it. `name` is the name of the cluster.
    pub(crate) async fn apply(
        self,
        cluster: &TenantCluster,
        name: &str,
        mut request: RestoreRequest,
    ) -> anyhow::Result<()> {
        let cluster = &cluster.with_extra_time(SERVER_TIME)?;

        request.dry_run = true;
        let mut planned = plan::send(cluster, &request).await?;
        if !planned.waiting.is_empty() {
            // Objects whose webhooks do not answer are left out for now, and written in a second step.
            request.defer = true;
            planned = plan::send(cluster, &request).await?;
        }

        plan::describe(&planned, self.output.detail()).iter().for_each(|line| self.say(line));
        for warning in leftovers::find(cluster, &request, &planned).await? {
            output::note(&format!("warning: {warning}"));
        }
        let check = check_plan(&planned, &request);
        if self.dry_run || planned.counts.written() > 0 {
            planned.incomplete.iter().for_each(|loss| output::note(&format!("warning: {loss}")));
        }

        if self.dry_run || planned.counts.written() == 0 || check.is_err() {
            let shown = self.output.show(&planned, |_| {});
            check?;
            if !self.dry_run {
                check_empty_plan(&planned, self.subject)?;
            }
            self.say("nothing was changed");
            return shown;
        }

        planned.conflicts.iter().for_each(|conflict| output::note(&format!("warning: {conflict}")));
        self.confirm.ask(&phrase_question(&planned, name))?;
        let mut done = execute(cluster, &mut request, &planned).await?;

        if done.changes.is_empty() {
            done.changes.clone_from(&planned.changes);
        }
        for note in done.notes.iter().filter(|note| !planned.notes.contains(note)) {
            output::note(&format!("warning: {note}"));
        }
        let mut missed = done.counts.skip.saturating_sub(planned.counts.skip) + planned.missed;
        let mut incomplete = done.incomplete.clone();
        self.say(&format!("{}; the state before is revision {}", phrase_result(&done), done.undo_revision));
        self.output.show(&done, |_| {})?;

        if !planned.waiting.is_empty() {
            let rest = self.write_waiting(cluster, request, planned).await?;
            missed += rest.missed;
            incomplete.extend(rest.incomplete.into_iter().filter(|loss| !done.incomplete.contains(loss)));
        }

        check_completeness("not everything came back", &incomplete)?;
        ensure!(missed == 0, "{} could not be restored: see the warnings", count_objects(missed));
        await_deletions(cluster, &done).await
    }

    /// Writes the objects that the plan `first` has deferred, once their webhooks answer. In the result, `missed`
    /// counts the objects that this step has skipped.
    async fn write_waiting(
        self,
        cluster: &TenantCluster,
        request: RestoreRequest,
        first: Restore,
    ) -> anyhow::Result<Restore> {
        self.say(&format!("waiting for the webhooks of {}", count_objects(first.waiting.len())));
        let at = request.at.as_ref().and(first.source_revision).map(|at| at.to_string());
        let mut request =
            RestoreRequest { at, only: first.waiting, defer: false, plan: None, dry_run: true, ..request };

        let deadline = Instant::now() + WEBHOOK_TIME;
        let planned = loop {
            let planned = plan::send(cluster, &request).await?;
            if planned.waiting.is_empty() || Instant::now() >= deadline {
                break planned;
            }
            tokio::time::sleep(WEBHOOK_INTERVAL).await;
        };

        // `--force` covers only the conflicts that the user has seen in the first plan.
        let conflicts = planned.conflicts.iter().filter(|conflict| !first.conflicts.contains(conflict));
        let reasons = Vec::from_iter(planned.errors.iter().chain(conflicts).cloned());
        if !reasons.is_empty() {
            let again = match (request.undo, &request.at) {
                (Some(id), _) => format!("run quiltd undo {id}"),
                (_, Some(at)) => format!("repeat the command with --at {at}"),
                _ => "repeat the command".to_owned(),
            };
            let left = request.only.join(", ");
            let reasons = reasons.join("\n  ");
            return Err(anyhow!("all is restored but {left}, because:\n  {reasons}"))
                .hint(format!("once that is solved, {again}"));
        }

        let done = execute(cluster, &mut request, &planned).await?;
        for skipped in planned.changes.iter().filter(|change| change.action == Action::Skip) {
            output::note(&format!("warning: {}/{}: {}", skipped.resource, skipped.name, skipped.notes.join("; ")));
        }

        self.say(&phrase_result(&done));
        await_deletions(cluster, &planned).await?;
        Ok(Restore { missed: done.counts.skip, ..done })
    }

    /// Prints a line for people. It goes to standard error if `-o` has chosen a format for programs, such as JSON.
    pub(crate) fn say(self, line: &str) {
        if self.output.detail().is_some() { output::line(&output::printable(line)) } else { output::note(line) }
    }
}

/// Waits until the objects that an undo has deleted are gone, since an object still has its effect while a finalizer
/// keeps it.
async fn await_deletions(cluster: &TenantCluster, done: &Restore) -> anyhow::Result<()> {
    if done.command.is_none() {
        return Ok(());
    }

    let deadline = Instant::now() + DELETION_TIME;
    for change in &done.changes {
        let Some(note) = change.notes.iter().find(|note| note.starts_with(STAYS)) else { continue };
        let PlannedChange { api_version, resource, namespace, name, .. } = change;
        let root = if api_version.contains('/') { "apis" } else { "api" };
        let plural = resource.split('.').next();
        let scope = if namespace.is_empty() { String::new() } else { format!("namespaces/{namespace}/") };
        let path = format!("{root}/{api_version}/{scope}{}", plural.unwrap_or_default());
        let is_ending = |it: &Value| it["name"] == **name && it["deletionTimestamp"].is_string();

        loop {
            match cluster.metadata(&path).await {
                Ok(all) if all.iter().any(is_ending) => {}
                Err(error) if !is_missing(&error) => return Err(error),
                _ => break,
            }
            if Instant::now() >= deadline {
                return Err(anyhow!("{resource}/{name} is being deleted, but {}", output::printable(note)))
                    .hint("see why their controllers wait, or remove the finalizers with kubectl edit");
            }
            tokio::time::sleep(DELETION_INTERVAL).await;
        }
    }

    Ok(())
}

/// Decides whether a plan that writes nothing is a success. It is one for a restore to the present state, and for the
/// undo of a named command that is undone already.
fn check_empty_plan(planned: &Restore, subject: Subject) -> anyhow::Result<()> {
    check_completeness("nothing was changed, and this cannot come back", &planned.incomplete)?;
    let Some(command) = &planned.command else { return Ok(()) };
    ensure!(planned.counts.skip + planned.missed == 0, "nothing was changed: what the command did cannot be undone");

    let reason = format!("command {} is undone already, or has left nothing to undo", command.id);
    if subject == Subject::NamedCommand {
        output::note(&reason);
        return Ok(());
    }
    let message = format!("nothing was changed: {reason}");
    Err(Failure::NotFound(message)).hint("to choose another command, list them: quiltd undo")
}

/// Fails with the message `outcome` if `incomplete` lists anything that cannot be restored.
fn check_completeness(outcome: &str, incomplete: &[String]) -> anyhow::Result<()> {
    if incomplete.is_empty() {
        return Ok(());
    }

    let lines = Vec::from_iter(incomplete.iter().map(|loss| output::printable(loss)));
    let error = anyhow!("{outcome}:\n  {}", lines.join("\n  "));
    if incomplete.iter().any(|loss| loss.starts_with("persistentvolumeclaims ")) {
        return Err(error).hint("if a claim has backups, get its data from them: quiltd backup volume restore CLAIM");
    }
    Err(error)
}

/// Fails if the plan has errors, or has conflicts that the request does not force.
fn check_plan(planned: &Restore, request: &RestoreRequest) -> anyhow::Result<()> {
    let conflicts = if request.force { &[][..] } else { &planned.conflicts };
    let reasons = [conflicts, &planned.errors].concat();
    if reasons.is_empty() {
        return Ok(());
    }

    let message = format!("nothing was changed, because:\n  {}", reasons.join("\n  "));
    match &planned.command {
        Some(command) if !conflicts.is_empty() => Err(anyhow!(message)).hint(format!(
            "undo the later commands first, or go on in spite of this: quiltd undo {} --force",
            command.id
        )),
        _ if !planned.waiting.is_empty() => {
            Err(anyhow!(message)).hint("start the server of the webhook, or delete the webhook's configuration")
        }
        _ => bail!(message),
    }
}

/// Executes the plan that the user has confirmed. A temporary error gets a hint on how to repeat the command.
async fn execute(cluster: &TenantCluster, request: &mut RestoreRequest, planned: &Restore) -> anyhow::Result<Restore> {
    request.dry_run = false;
    request.plan = Some(planned.id.clone());

    plan::execute(cluster, request).await.map_err(|error| {
        if !exit::is_temporary(&error) {
            return error;
        }

        let how = match (&planned.command, planned.source_revision) {
            (Some(command), _) => format!(" as quiltd undo {}", command.id),
            (None, Some(at)) => format!(" with --at {at}"),
            (None, None) => String::new(),
        };
        let hint = format!("it takes effect completely or not at all, and is safe to repeat{how}");
        exit::reworded(error, |text| format!("{text}\nhint: {hint}"))
    })
}

/// Returns a phrase such as `delete 1 object and change 2 objects`, with the given verbs.
fn phrase_counts(plan: &Restore, delete: &str, write: &str) -> String {
    let deleted = plan.counts.delete;
    let others = plan.counts.written() - plan.counts.delete;
    let deletion = format!("{delete} {}", count_objects(deleted));
    let rest = format!("{write} {}", count_objects(others));

    match (deleted, others) {
        (0, _) => rest,
        (_, 0) => deletion,
        _ => format!("{deletion} and {rest}"),
    }
}

fn phrase_question(plan: &Restore, cluster: &str) -> String {
    format!("{} in cluster '{cluster}'?", phrase_counts(plan, "delete", "change"))
}

/// Returns the summary of a finished restore. Only an undo reports its deletions separately. Other restores count them
/// as restored objects, because scripts read that line.
fn phrase_result(done: &Restore) -> String {
    match done.command {
        Some(_) => phrase_counts(done, "deleted", "restored"),
        None => format!("restored {}", count_objects(done.counts.written())),
    }
}

//! [`Applier`]: shows the plan of a restore or an undo, asks, executes it, and says what is left.

use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use quilt_api_types::restore::{Restore, RestoreRequest};
use quilt_host::exit::{self, Hinted};
use quilt_host::output;
use tokio::time::Instant;

use super::{SERVER_TIME, count_objects, leftovers, plan};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::scope::TenantCluster;

/// How long the restored server of a webhook may take to answer.
const WEBHOOK_TIME: Duration = Duration::from_secs(300);
const WEBHOOK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(crate) struct Applier<'a> {
    pub(crate) dry_run: bool,
    pub(crate) confirm: Confirm,
    pub(crate) output: &'a Output,
}

impl Applier<'_> {
    /// `name` is that of the cluster.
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
            request.defer = true;
            planned = plan::send(cluster, &request).await?;
        }
        plan::describe(&planned, self.output.detail()).iter().for_each(|line| self.say(line));
        for warning in leftovers::find(cluster, &request, &planned).await? {
            output::note(&format!("warning: {warning}"));
        }
        let check = check_plan(&planned, &request);
        if self.dry_run || planned.counts.written() == 0 || check.is_err() {
            let shown = self.output.show(&planned, |_| {});
            check?;
            let is_left = request.undo.is_some() && !self.dry_run && planned.counts.skip + planned.missed > 0;
            ensure!(!is_left, "nothing was changed: what the command did cannot be undone");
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
        let missed = done.counts.skip.saturating_sub(planned.counts.skip) + planned.missed;
        self.say(&format!("{}; the state before is revision {}", phrase_result(&done), done.undo_revision));
        self.output.show(&done, |_| {})?;
        if !planned.waiting.is_empty() {
            self.write_waiting(cluster, request, planned).await?;
        }
        ensure!(missed == 0, "{} could not be restored: see the warnings", count_objects(missed));
        Ok(())
    }

    /// Writes the objects that `first` has skipped, once their webhooks answer.
    async fn write_waiting(
        self,
        cluster: &TenantCluster,
        request: RestoreRequest,
        first: Restore,
    ) -> anyhow::Result<()> {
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
        let conflicts = if request.force { &[][..] } else { &planned.conflicts };
        let reasons = [&planned.errors[..], conflicts].concat();
        if !reasons.is_empty() {
            let again = match (request.undo, &request.at) {
                (Some(id), _) => format!("run quiltd undo {id}"),
                (_, Some(at)) => format!("repeat the command with --at {at}"),
                _ => "repeat the command".to_owned(),
            };
            let (left, reasons) = (request.only.join(", "), reasons.join("\n  "));
            return Err(anyhow!("all is restored but {left}, because:\n  {reasons}"))
                .hint(format!("once that is solved, {again}"));
        }
        self.say(&phrase_result(&execute(cluster, &mut request, &planned).await?));
        Ok(())
    }

    /// Prints a line for people: to standard error if a program reads the output.
    pub(crate) fn say(self, line: &str) {
        if self.output.detail().is_some() { output::line(&output::printable(line)) } else { output::note(line) }
    }
}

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

async fn execute(cluster: &TenantCluster, request: &mut RestoreRequest, planned: &Restore) -> anyhow::Result<Restore> {
    (request.dry_run, request.plan) = (false, Some(planned.id.clone()));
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

/// The numbers of objects that are deleted and that are otherwise written, each with its verb.
fn phrase_counts(plan: &Restore, [delete, write]: [&str; 2]) -> String {
    let (deleted, others) = (plan.counts.delete, plan.counts.written() - plan.counts.delete);
    let (deletion, rest) =
        (format!("{delete} {}", count_objects(deleted)), format!("{write} {}", count_objects(others)));
    match (deleted, others) {
        (0, _) => rest,
        (_, 0) => deletion,
        _ => format!("{deletion} and {rest}"),
    }
}

fn phrase_question(plan: &Restore, cluster: &str) -> String {
    format!("{} in cluster '{cluster}'?", phrase_counts(plan, ["delete", "change"]))
}

/// Scripts read the line of a restore to a point, which counts deletions as restored objects.
fn phrase_result(done: &Restore) -> String {
    match done.command {
        Some(_) => phrase_counts(done, ["deleted", "restored"]),
        None => format!("restored {}", count_objects(done.counts.written())),
    }
}

//! Sends requests to the API's route for restores, and renders as text the *plan* that it returns: the list of objects
//! to create, update or delete.

use std::collections::BTreeMap;
use std::time::Duration;

use quilt_api_types::history::Command;
use quilt_api_types::restore::{Action, PlannedChange, Restore, RestoreRequest, State};
use quilt_host::exit::Failure;
use quilt_host::output::{self, Table};
use reqwest::Method;

use super::SERVER_TIME;
use crate::client::session::RESTORE;
use crate::format::{Detail, resource};
use crate::history::field_lines;
use crate::scope::TenantCluster;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many rows a plan shows for each action without `-o wide`. Deletions and objects with notes are always shown.
const ROWS_MAX: usize = 20;

pub(super) async fn send(cluster: &TenantCluster, request: &RestoreRequest) -> anyhow::Result<Restore> {
    cluster.session.request(&Method::POST, &cluster.kubernetes(RESTORE), request).await
}

/// Sends a restore, and waits until it is done.
pub(super) async fn execute(cluster: &TenantCluster, request: &RestoreRequest) -> anyhow::Result<Restore> {
    let mut restore = send(cluster, request).await?;
    if restore.state != State::Running {
        return Ok(restore);
    }

    output::note("waiting until the leader has written all objects");
    cluster.session.persist();
    let path = cluster.kubernetes(&format!("{RESTORE}?plan={}", restore.id));
    let wait = async {
        while restore.state == State::Running {
            tokio::time::sleep(POLL_INTERVAL.max(cluster.session.pause())).await;
            restore = Restore { changes: restore.changes, ..cluster.session.get(&path).await? };
        }
        Ok(restore)
    };

    let done = tokio::time::timeout(SERVER_TIME, wait).await;
    done.map_err(|_| Failure::TimedOut(format!("the restore has not ended after {SERVER_TIME:?}")))?
}

/// Returns the lines of a plan. Without `detail`, the table of changes is left out.
pub(super) fn describe(plan: &Restore, detail: Option<Detail>) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(command) = &plan.command {
        lines.push(name_command(command));
    }
    if let Some(detail) = detail {
        lines.extend(list_changes(&plan.changes, detail));
    }
    lines.extend(plan.notes.iter().map(|note| format!("note: {note}")));

    let counts = &plan.counts;
    let numbers = [
        (counts.create, "to create"),
        (counts.update, "to update"),
        (counts.replace, "to replace"),
        (counts.delete, "to delete"),
        (counts.keep, "to keep (--prune would delete)"),
        (counts.skip, "to skip"),
    ];
    let numbers = numbers.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}, "));
    lines.push(format!("plan: {}{} unchanged", numbers.collect::<String>(), counts.unchanged));
    lines
}

fn name_command(Command { id, time, user, program, .. }: &Command) -> String {
    let program = if program.is_empty() { String::new() } else { format!("{program} ") };
    let time = time.as_ref().map(|time| format!(" at {time}")).unwrap_or_default();
    format!("command {id}: {program}by {}{time}", user.as_deref().unwrap_or("<unknown>"))
}

/// Returns a table of the changes, with the changed fields and the notes below each row.
pub(super) fn list_changes(changes: &[PlannedChange], detail: Detail) -> Vec<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut shown = Vec::new();
    for change in changes {
        let count = counts.entry(name_action(change.action)).or_default();
        *count += 1;

        let is_always_shown = change.action == Action::Delete || !change.notes.is_empty();
        if *count <= ROWS_MAX || detail == Detail::Wide || is_always_shown {
            shown.push(change);
        }
    }

    let row = |it: &&PlannedChange| {
        let object = format!("{}/{}", resource(&it.api_version, &it.kind), it.name);
        vec![name_action(it.action).to_owned(), it.namespace.clone(), object]
    };
    let rows: Vec<_> = shown.iter().map(row).collect();
    let mut rows = Table::new(&["ACTION", "NAMESPACE", "OBJECT"]).render(&rows).into_iter();

    let mut lines = Vec::new();
    if let Some(header) = rows.next()
        && !shown.is_empty()
    {
        lines.push(header);
    }
    for (row, change) in rows.zip(&shown) {
        lines.push(row);
        lines.extend(field_lines(&change.fields));
        lines.extend(change.notes.iter().map(|note| format!("  {note}")));
    }

    if shown.len() < changes.len() {
        lines.push(format!("and {} more; -o wide shows all", changes.len() - shown.len()));
    }
    lines
}

const fn name_action(action: Action) -> &'static str {
    match action {
        Action::Create => "create",
        Action::Update => "update",
        Action::Replace => "replace",
        Action::Delete => "delete",
        Action::Keep => "keep",
        Action::Skip => "skip",
    }
}

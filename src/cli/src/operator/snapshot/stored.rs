//! `quiltd backup take`, `list` and `prune`: the backups on a replica's disk and in the bucket.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use quilt_api_types::backups::{BackupList, Prune, StoredBackup};
use quilt_host::backup_files::directory;
use quilt_host::exit::Failure;
use quilt_host::output;
use quilt_values::size::format_size;
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::store::Store;
use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::{age, now};

/// The extra time for a request. It is longer than a replica waits for a silent S3 store, so that the replica's error
/// arrives.
const STORE_TIME: Duration = Duration::from_secs(60);
const BACKUP_TIME: Duration = Duration::from_secs(3_600);
/// How many backups one request deletes, so that their names fit into the request's body.
const PRUNED_AT_ONCE: usize = 50;

/// Sends a request to `path` below the API's route for backups.
pub(super) fn request<T: DeserializeOwned>(
    connection: &Connection,
    method: &Method,
    path: &str,
    body: &impl Serialize,
) -> anyhow::Result<T> {
    let connection = connection.with_extra_time(if method == Method::POST { BACKUP_TIME } else { STORE_TIME });
    connection.request(method, &format!("/api/admin/backups{path}"), body)
}

pub(super) fn take(connection: &Connection, output: &Output) -> anyhow::Result<()> {
    output::note("waiting until the backup is written and verified");
    show(&request(connection, &Method::POST, "", &())?, output)
}

pub(super) fn list(
    place: Option<&Path>,
    store: &Store,
    connection: &Connection,
    output: &Output,
) -> anyhow::Result<()> {
    let list = if let Some(place) = place {
        let backups = match store.open(place)? {
            Some(bucket) => bucket.list()?,
            None if place.exists() => directory::list(place)?,
            None => return Err(Failure::NotFound(format!("directory '{}' not found", place.display())).into()),
        };
        BackupList { backups, ..BackupList::default() }
    } else {
        store.require_unused()?;
        request(connection, &Method::GET, "", &())?
    };

    show(&list, output)?;
    if list.backups.is_empty() {
        output::note("no backups found");
    }
    Ok(())
}

pub(super) fn prune(dry_run: bool, confirm: Confirm, connection: &Connection, output: &Output) -> anyhow::Result<()> {
    let send = |body: Prune| request::<BackupList>(connection, &Method::POST, "/prune", &body);
    let plan = send(Prune { dry_run: true, only: None })?;
    if dry_run || plan.backups.is_empty() {
        output::note(&format!("{} to delete; nothing was changed", describe_amount(&plan.backups)));
        return show(&plan, output);
    }

    confirm.ask(&format!("delete {} that the schedule no longer keeps?", describe_amount(&plan.backups)))?;
    let mut done = BackupList { replica: plan.replica, ..BackupList::default() };
    for some in plan.backups.chunks(PRUNED_AT_ONCE) {
        let deleted = send(Prune { dry_run: false, only: Some(some.iter().map(|it| it.name.clone()).collect()) })?;
        done.backups.extend(deleted.backups);
        done.errors.extend(deleted.errors);
    }

    output::note(&format!("deleted {}", describe_amount(&done.backups)));
    if done.backups.len() < plan.backups.len() && done.errors.is_empty() {
        output::note("warning: the others are gone already, or the store forbids deletion");
    }
    show(&done, output)
}

/// Prints what has succeeded, and then fails if anything has not.
fn show(list: &BackupList, output: &Output) -> anyhow::Result<()> {
    let row = |backup: &StoredBackup| {
        // A backup on a replica's disk is named by its path, and one in the bucket by its URL.
        let replica = if backup.name.starts_with('/') { list.replica } else { None };
        let replica = replica.map_or_else(|| "-".to_owned(), |id| id.to_string());
        vec![age(backup.taken_at, now()), format_size(backup.bytes), replica, backup.name.clone()]
    };

    output.show(list, |list| {
        if !list.backups.is_empty() {
            output::table(&["AGE", "SIZE", "REPLICA", "NAME"], &list.backups.iter().map(row).collect::<Vec<_>>());
        }
    })?;
    ensure!(list.errors.is_empty(), list.errors.join("; "));
    Ok(())
}

fn describe_amount(backups: &[StoredBackup]) -> String {
    let size = format_size(backups.iter().map(|backup| backup.bytes).fold(0, u64::saturating_add));
    format!("{} ({size})", output::counted(backups.len() as u64, "backup", "backups"))
}

//! Verifies the backups of a PersistentVolumeClaim, and prunes those that its retention policy no longer keeps.
//!
//! Each backup is a snapshot in a restic repository. A *task* is the control plane's order to verify, prune, or both.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use quilt_api_types::volume_backups::{BackupTask, Retention, Verb};
use serde::Deserialize;

use super::repository::{Repository, WHOLE};
use super::restic::Restic;
use super::{Progress, Summary, TaskError};

/// How many backups one `restic forget` deletes, so that their IDs fit on a command line.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// Verifies, prunes, or does both, as the task says. Nothing is deleted after a verification has failed.
pub(super) async fn run(
    repository: &mut Repository<'_>,
    task: &BackupTask,
    progress: &Progress,
) -> Result<Summary, TaskError> {
    let mut done = Vec::new();
    if task.verb == Verb::Prune {
        if repository.check.needs_repair || repository.look_for_damage().await?.is_some() {
            repository.save().await?;
            return Err(TaskError::TooDamagedToPrune);
        }
    } else {
        done.push(verify(repository, &task.part).await?);
    }

    if task.verb != Verb::Verify {
        done.push(prune(repository, task, progress).await?);
    }

    if let Some(sentence) = repository.describe_damaged_backups() {
        done.push(sentence);
    }
    let message = done.join("; ");
    if task.verb == Verb::Verify && !repository.check.damaged.is_empty() {
        return Err(TaskError::DamagedBackupsRemain(message));
    }
    Ok(Summary { message, consistency: None })
}

async fn verify(repository: &mut Repository<'_>, part: &str) -> Result<String, TaskError> {
    // Check the damaged backups again. A later backup, or the undoing of a deletion in the bucket, may have brought
    // back the data that they lack.
    if !repository.check.needs_repair {
        repository.find_damaged_backups().await?;
    }

    let part = repository.widen_part(part);
    if let Some(damage) = repository.verify(part).await? {
        return Err(TaskError::DamagedRepository(damage));
    }

    let which = if repository.check.damaged.is_empty() { "the backups" } else { "the undamaged backups" };
    let part = if part == WHOLE { "all".to_owned() } else { format!("part {part}") };
    Ok(format!("{which} are intact: read {part} of their data"))
}

async fn prune(repository: &mut Repository<'_>, task: &BackupTask, progress: &Progress) -> Result<String, TaskError> {
    let restic = repository.restic;
    let (expired, kept) = select_expired(repository, task).await?;

    restic.relay.hide_snapshots(Vec::new());
    for chunk in expired.chunks(FORGOTTEN_AT_ONCE) {
        let arguments = Vec::from_iter(["forget", "--quiet"].into_iter().chain(chunk.iter().map(String::as_str)));
        restic.run(&arguments, &restic.scratch, drop).await?;
    }
    repository.check.damaged.retain(|id| !expired.contains(id));

    // `restic prune` refuses to run while a backup is damaged. If none is damaged, run it even if no backup has
    // expired, because an interrupted backup leaves unused data.
    let mut remark = "";
    if repository.check.damaged.is_empty() {
        let pruned = restic.run_reading(&["prune", "--quiet"], "pruning", progress).await;
        if pruned.is_err() && restic.relay.has_met_budget.load(Ordering::Relaxed) {
            restic.run_reading(&["prune", "--quiet", "--max-repack-size=0"], "pruning", progress).await?;
            remark = "the budget has no room to rewrite files that are partly unused; ";
        } else {
            pruned?;
        }
        repository.accept_remaining_files().await?;
    }

    repository.save().await?;
    Ok(format!("{remark}deleted {} and kept {kept}", expired.len()))
}

/// Returns the IDs of the backups to delete, and how many intact backups stay.
///
/// Damaged backups do not count towards the numbers that the retention policy keeps. Nor do the backups in the
/// repository's list `check.of_copies`, which are never deleted here. Those were taken by another control plane that
/// was restored as a copy of this one.
async fn select_expired(repository: &Repository<'_>, task: &BackupTask) -> Result<(Vec<String>, usize), TaskError> {
    let restic = repository.restic;
    let damaged = &repository.check.damaged;
    let of_copies = &repository.check.of_copies;

    restic.relay.hide_snapshots([damaged.as_slice(), of_copies].concat());
    let (mut expired, kept) = plan_pruning(restic, task.keep).await?.select();

    if task.verb == Verb::Prune {
        expired.extend(damaged.iter().cloned());
    } else if !damaged.is_empty() {
        restic.relay.hide_snapshots(of_copies.clone());
        let (aged, _) = plan_pruning(restic, task.keep).await?.select();
        expired.extend(aged.into_iter().filter(|id| damaged.contains(id)));
    }
    Ok((expired, kept))
}

#[derive(Deserialize)]
struct Snapshot {
    id: String,
    /// The name of the PersistentVolume that was backed up.
    hostname: String,
}

/// The snapshots that restic would keep and remove under a retention policy. Each list has the newest first.
#[derive(Default, Deserialize)]
struct Pruning {
    keep: Option<Vec<Snapshot>>,
    remove: Option<Vec<Snapshot>>,
}

async fn plan_pruning(restic: &Restic, keep: Retention) -> Result<Pruning, TaskError> {
    let counts = format!("--keep-last={} --keep-daily={} --keep-weekly={}", keep.last, keep.daily, keep.weekly);
    let arguments =
        Vec::from_iter(["forget", "--dry-run", "--json", "--group-by="].into_iter().chain(counts.split(' ')));
    let mut groups = Ok(Vec::new());
    restic.run(&arguments, &restic.scratch, |line| groups = serde_json::from_value(line)).await?;

    let mut groups = groups.map_err(|error| TaskError::UnknownPruningPlan(error.to_string()))?;
    Ok(groups.pop().unwrap_or_default())
}

impl Pruning {
    /// Returns the IDs to delete, and how many backups stay. The last backup of each volume always stays: a claim that
    /// was created again may be empty, and its backups must not displace those of its earlier volume.
    fn select(self) -> (Vec<String>, usize) {
        let [keep, remove] = [self.keep, self.remove].map(Option::unwrap_or_default);
        let all = keep.len() + remove.len();
        let mut volumes: BTreeSet<String> = keep.into_iter().map(|snapshot| snapshot.hostname).collect();

        let mut expired = Vec::new();
        for snapshot in remove {
            let is_last_of_volume = volumes.insert(snapshot.hostname);
            if !is_last_of_volume {
                expired.push(snapshot.id);
            }
        }

        let kept = all - expired.len();
        (expired, kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_backup_of_each_volume_stays() {
        let snapshots =
            |ids: &[&str]| Some(ids.iter().map(|id| Snapshot { id: (*id).into(), hostname: id[..1].into() }).collect());
        let pruning = Pruning { keep: snapshots(&["c2"]), remove: snapshots(&["c1", "b2", "b1", "a1"]) };

        assert_eq!(pruning.select(), (vec!["c1".to_owned(), "b1".to_owned()], 3));
    }
}

//! Verifies the backups of a claim, and deletes those that it no longer keeps.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use quilt_api_types::volume_backups::{BackupTask, Retention, Verb};
use serde::Deserialize;

use super::Progress;
use super::restic::Restic;

/// Their IDs fit on a command line.
const FORGOTTEN_AT_ONCE: usize = 1_000;

/// Returns a summary. Nothing is deleted after a verification has failed.
pub(super) async fn run(restic: &Restic, task: &BackupTask, progress: &Progress) -> Result<String, String> {
    let mut done = Vec::new();
    if task.verb != Verb::Prune {
        restic.run_reading(&["check", "--read-data-subset", &task.part], "verifying", progress).await?;
        let part = if task.part == "1/1" { "all".to_owned() } else { format!("part {}", task.part) };
        done.push(format!("the backups are intact: read {part} of their data"));
    }
    if task.verb != Verb::Verify {
        let (expired, kept) = plan_pruning(restic, task.keep).await?.select();
        for some in expired.chunks(FORGOTTEN_AT_ONCE) {
            let arguments = Vec::from_iter(["forget", "--quiet"].into_iter().chain(some.iter().map(String::as_str)));
            restic.run(&arguments, &restic.scratch, drop).await?;
        }
        // Also without an expired one: an interrupted backup has left data.
        let pruned = restic.run_reading(&["prune", "--quiet"], "pruning", progress).await;
        if pruned.is_err() && restic.relay.has_met_budget.load(Ordering::Relaxed) {
            restic.run_reading(&["prune", "--quiet", "--max-repack-size=0"], "pruning", progress).await?;
            done.push("the budget has no room to rewrite files that are partly unused".to_owned());
        } else {
            pruned?;
        }
        done.push(format!("deleted {} and kept {kept}", expired.len()));
    }
    Ok(done.join("; "))
}

#[derive(Deserialize)]
struct Snapshot {
    id: String,
    /// The name of its PersistentVolume.
    hostname: String,
}

/// What restic makes of a retention. Each list has the newest first.
#[derive(Default, Deserialize)]
struct Pruning {
    keep: Option<Vec<Snapshot>>,
    remove: Option<Vec<Snapshot>>,
}

async fn plan_pruning(restic: &Restic, keep: Retention) -> Result<Pruning, String> {
    let counts = format!("--keep-last={} --keep-daily={} --keep-weekly={}", keep.last, keep.daily, keep.weekly);
    let arguments =
        Vec::from_iter(["forget", "--dry-run", "--json", "--group-by="].into_iter().chain(counts.split(' ')));
    let mut groups = Ok(Vec::new());
    restic.run(&arguments, &restic.scratch, |line| groups = serde_json::from_value(line)).await?;
    Ok(groups.map_err(|error| format!("restic forget has an unknown output: {error}"))?.pop().unwrap_or_default())
}

impl Pruning {
    /// The IDs to delete, and how many stay. A claim that was created again may be empty, so its backups never push out
    /// the last one of an earlier volume.
    fn select(self) -> (Vec<String>, usize) {
        let [keep, remove] = [self.keep, self.remove].map(Option::unwrap_or_default);
        let all = keep.len() + remove.len();
        let mut volumes: BTreeSet<String> = keep.into_iter().map(|snapshot| snapshot.hostname).collect();
        let expired =
            Vec::from_iter(remove.into_iter().filter_map(|it| (!volumes.insert(it.hostname)).then_some(it.id)));
        let kept = all - expired.len();
        (expired, kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_backup_of_each_volume_stays() {
        let of =
            |ids: &[&str]| Some(ids.iter().map(|id| Snapshot { id: (*id).into(), hostname: id[..1].into() }).collect());
        let pruning = Pruning { keep: of(&["c2"]), remove: of(&["c1", "b2", "b1", "a1"]) };
        assert_eq!(pruning.select(), (vec!["c1".to_owned(), "b1".to_owned()], 3));
    }
}

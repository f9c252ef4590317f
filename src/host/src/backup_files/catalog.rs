//! The file names of backups, and the retention policy that decides which backups are kept. Files with other names are
//! never listed or deleted.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use quilt_api_types::backups::{BackupClusters, Schedule, StoredBackup};
use quilt_raft::View;
use quilt_storage::Manifest;

pub const EXTENSION: &str = ".quilt";
pub const SCHEDULED: &str = "scheduled";
pub const DAY_SECONDS: u64 = 86_400;
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// How many backups are kept for each reason other than `scheduled`. A backup's *reason* is the word in its file name
/// that says why it was taken, such as `manual`.
const KEEP_OTHERS: u16 = 3;

/// Returns the file name of a backup: `TIME_CONTROLPLANE_EPOCH_REASON.quilt`. The epoch is a number that rises each
/// time the control plane is restored from a backup.
pub fn format_name(taken_at: u64, manifest: &Manifest, reason: &str) -> String {
    let time = Timestamp::from_second(taken_at.cast_signed()).unwrap_or_default().strftime(TIME_FORMAT);
    let reason = reason.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    format!("{time}_{}_{}_{reason}{EXTENSION}", manifest.cluster, manifest.epoch)
}

/// Describes a backup from its path or URL. Returns `None` if the file name is not that of a backup.
pub fn parse_name(name: &str, bytes: u64) -> Option<StoredBackup> {
    let parts: Vec<&str> = name.rsplit('/').next()?.strip_suffix(EXTENSION)?.split('_').collect();
    let [time, control_plane, epoch, reason] = parts[..] else { return None };
    Some(StoredBackup {
        name: name.to_owned(),
        taken_at: time.parse::<Timestamp>().ok()?.as_second().try_into().ok()?,
        control_plane: control_plane.to_owned(),
        epoch: epoch.parse().ok()?,
        reason: reason.to_owned(),
        bytes,
    })
}

/// Returns the backups among files with these names and sizes, the oldest first.
pub(crate) fn parse_names(files: impl IntoIterator<Item = (String, u64)>) -> Vec<StoredBackup> {
    let mut all: Vec<_> = files.into_iter().filter_map(|(name, bytes)| parse_name(&name, bytes)).collect();
    all.sort_by_key(|backup| (backup.taken_at, backup.epoch));
    all
}

/// Returns the backups to delete. Both `all` and the result are sorted with the oldest first.
///
/// The schedule keeps the most recent backups, and the newest backup of each of a number of days and weeks. Only days
/// and weeks that have a backup count, so nothing expires while no backups are taken. A backup that would bring the
/// total size above `bytes_max` expires too. But the newest backup up to `now` always stays. Backups dated after `now`,
/// by a clock that was ahead, do not displace it.
pub fn select_expired(all: &[StoredBackup], schedule: &Schedule, bytes_max: u64, now: u64) -> Vec<StoredBackup> {
    let (past, future) = all.split_at(all.partition_point(|backup| backup.taken_at <= now));

    let mut counts = BTreeMap::<&str, usize>::new();
    let mut days = BTreeSet::new();
    let mut weeks = BTreeSet::new();
    let mut bytes = 0_u64;
    let mut expired = Vec::new();
    for (place, backup) in past.iter().rev().chain(future.iter().rev()).enumerate() {
        let count = counts.entry(&backup.reason).or_default();
        *count += 1;
        let is_recent = *count <= usize::from(if backup.reason == SCHEDULED { schedule.keep } else { KEEP_OTHERS });

        let day = backup.taken_at / DAY_SECONDS;
        let is_newest_of_day = days.insert(day);
        let is_daily = is_newest_of_day && days.len() <= usize::from(schedule.keep_daily);
        // Weeks begin on Monday, and day 0 of Unix time was a Thursday.
        let is_newest_of_week = weeks.insert((day + 3) / 7);
        let is_weekly = is_newest_of_week && weeks.len() <= usize::from(schedule.keep_weekly);

        let fits = bytes.saturating_add(backup.bytes) <= bytes_max;
        if place == 0 || (fits && (is_recent || is_daily || is_weekly)) {
            bytes = bytes.saturating_add(backup.bytes);
        } else {
            expired.push(backup.clone());
        }
    }

    expired.sort_by_key(|backup| backup.taken_at);
    expired
}

/// Lists the clusters in the state of a backup.
pub fn list_clusters(view: &View) -> anyhow::Result<BackupClusters> {
    // The stored record of a cluster has all fields of the listed type, so JSON converts one into the other.
    let stored = serde_json::to_value(quilt_kube_api::directory::all(view)?)?;
    Ok(BackupClusters { clusters: serde_json::from_value(stored)? })
}

#[cfg(test)]
mod tests {
    use quilt_test_support::Rng;

    use super::*;

    fn backup(taken_at: u64, reason: &str, bytes: u64) -> StoredBackup {
        let manifest = Manifest { cluster: "a-b".into(), epoch: 7, ..Manifest::default() };
        parse_name(&format!("s3://b/x_y/{}", format_name(taken_at, &manifest, reason)), bytes).expect("a name")
    }

    #[test]
    fn only_our_names_are_backups() {
        let ours = backup(90_061, "before level_2", 1);
        assert_eq!(ours.name, "s3://b/x_y/19700102T010101Z_a-b_7_before-level-2.quilt");
        assert_eq!(ours.taken_at, 90_061);
        assert_eq!(ours.control_plane, "a-b");
        assert_eq!(ours.epoch, 7);

        for other in ["", "cp.quilt", "a_b_1_c.quilt", "19700102T010101Z_a_x_c.quilt", &format!("{}.new", ours.name)] {
            assert_eq!(parse_name(other, 1), None, "{other}");
        }
    }

    /// Takes hourly backups for sixty days, the last of which is a Sunday, and checks which ones the default schedule
    /// keeps.
    #[test]
    fn hours_days_and_weeks_are_kept() {
        let mut all = vec![backup(0, "manual", 1)];
        let end = 60 * 24 - 1;
        for hour in 1..=end {
            all.push(backup(hour * 3_600, SCHEDULED, 1));
            let expired = select_expired(&all, &Schedule::default(), u64::MAX, hour * 3_600);
            all.retain(|backup| !expired.contains(backup));
        }

        let ages: Vec<u64> = all.iter().rev().map(|backup| end - backup.taken_at / 3_600).collect();
        let expected = (0..24).chain([1, 2, 3, 4, 5, 6, 7, 14, 21].map(|days| days * 24)).chain([end]);
        assert_eq!(ages, expected.collect::<Vec<_>>());
        assert_eq!(select_expired(&all, &Schedule::default(), u64::MAX, 1_000 * DAY_SECONDS), []);
    }

    #[test]
    fn the_newest_stays_and_the_others_fit() {
        let mut rng = Rng::new(1);
        for _ in 0..300 {
            let mut all: Vec<_> = (0..rng.between(1, 40))
                .map(|n| {
                    backup(n * 20_000 + rng.below(20_000), rng.one::<&str>(&[SCHEDULED, "manual"]), rng.below(100))
                })
                .collect();
            let newest = rng.one(&all).clone();
            let bytes_max = rng.below(600);
            let schedule = Schedule { keep: rng.between(1, 4) as u16, ..Schedule::default() };

            let expired = select_expired(&all, &schedule, bytes_max, newest.taken_at);
            all.retain(|backup| !expired.contains(backup));
            assert!(all.contains(&newest));
            assert!(all.len() == 1 || all.iter().map(|backup| backup.bytes).sum::<u64>() <= bytes_max);
        }
    }
}

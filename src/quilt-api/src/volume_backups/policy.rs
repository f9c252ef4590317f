//! [`Policy`]: the backups that the annotations of a PersistentVolumeClaim and its StorageClass ask for, and which task
//! is due when.
//!
//! A *task* is work that a node does with restic for one volume: it takes a backup, or verifies or prunes the claim's
//! *repository*, where restic keeps the backups. *Maintenance* is a verification followed by pruning.

use quilt_api_types::volume_backups::{BackupTask, Outcome, REQUEST, Retention, Verb, VolumeStatus};
use quilt_kube_api::store::StoredObject;
use quilt_values::duration;
use quilt_values::volumes::BACKUP_EVERY;

use crate::response::refuse::clip;

const KEEP: &str = "volumes.quilt.sh/backup-keep";
const KEEP_DAILY: &str = "volumes.quilt.sh/backup-keep-daily";
const KEEP_WEEKLY: &str = "volumes.quilt.sh/backup-keep-weekly";
/// The shortest interval between two scheduled backups. A backup starts restic at least once, which takes about a
/// second.
const EVERY_SECS_MIN: u64 = 10;
/// The longest delay after a failed backup, and before the first backup of a new volume, which is empty at first. It
/// also replaces an invalid interval, and is the tolerance for a time in the future.
const RETRY_SECS: u64 = 300;
const MAINTENANCE_RETRY_SECS: u64 = 3_600;
const DAY_SECS: u64 = 86_400;
/// The daily verification reads one of this many parts of a repository, so all data is read within this many days.
const PARTS: u64 = 7;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    every_secs: Option<u64>,
    keep: Retention,
    request: Option<(Verb, String)>,
    /// The message about the first annotation that is invalid.
    error: Option<String>,
}

impl Policy {
    /// Reads the annotations. An annotation of the claim overrides the same annotation of the class.
    pub(super) fn read(claim: &StoredObject, class: Option<&StoredObject>) -> Self {
        let find = |name: &str| claim.annotation(name).or_else(|| class?.annotation(name));

        let mut error = None;
        let mut refuse = |name: &str, text: &str, expected: &str| {
            error.get_or_insert_with(|| format!("the annotation {name} is \"{}\": expected {expected}", clip(text)));
        };

        let every_secs = find(BACKUP_EVERY).filter(|text| *text != "off").map(|text| {
            let secs = duration::parse(text).and_then(|nanos| u64::try_from(nanos / 1_000_000_000).ok());
            secs.filter(|secs| *secs >= EVERY_SECS_MIN).unwrap_or_else(|| {
                refuse(BACKUP_EVERY, text, "off, or a time of at least 10s, such as 30m or 24h");
                RETRY_SECS
            })
        });

        let mut count = |name: &str, least: u16, default: u16| {
            let Some(text) = find(name) else { return default };
            text.parse().ok().filter(|count| *count >= least).unwrap_or_else(|| {
                refuse(name, text, &format!("a number from {least} to {}", u16::MAX));
                default
            })
        };
        let keep =
            Retention { last: count(KEEP, 1, 24), daily: count(KEEP_DAILY, 0, 7), weekly: count(KEEP_WEEKLY, 0, 4) };

        let request = claim.annotation(REQUEST).map(|text| {
            let verb = text.split(' ').next().and_then(Verb::parse).filter(|verb| *verb != Verb::Fill);
            if verb.is_none() {
                refuse(REQUEST, text, "take, verify or prune");
            }
            (verb.unwrap_or_default(), text.to_owned())
        });

        Self { every_secs, keep, request, error }
    }

    pub(super) const fn every_secs(&self) -> Option<u64> {
        self.every_secs
    }

    pub(super) const fn is_wanted(&self) -> bool {
        self.every_secs.is_some() || self.request.is_some()
    }

    /// Returns when the next task is due, and that task. The caller fills in the fields that name the volume. Times are
    /// Unix seconds.
    pub(super) fn plan(&self, status: &VolumeStatus, created_at: u64, now: u64) -> Option<(u64, BackupTask)> {
        let task = |verb, part: String| BackupTask {
            verb,
            part,
            keep: self.keep,
            error: self.error.clone(),
            ..BackupTask::default()
        };
        let whole = || "1/1".to_owned();

        if let Some((verb, request)) = &self.request {
            // A task that a user has requested is due at the time when the claim's previous requested task ended. A
            // node gets its tasks in the order in which they became due. So a series of requests cannot hold up the
            // node's other claims, whose tasks have been due for longer.
            let at = status.answer.as_ref().map_or(0, |(_, last)| last.at.min(now));
            return Some((at, BackupTask { request: Some(request.clone()), ..task(*verb, whole()) }));
        }

        let every = self.every_secs?;
        // Treat a task as due at once if the time of the previous one is in the future. Such a time comes from a clock
        // that was wrong, and must not put off all backups until then.
        let after = |at: u64, secs: u64| if at > now.saturating_add(RETRY_SECS) { 0 } else { at.saturating_add(secs) };
        let backup_at = match &status.backup {
            // A new error in the annotations is reported at once.
            last if self.error.is_some() && last.as_ref().map(|last| &last.message) != self.error.as_ref() => 0,
            // After damage was found, the next backup is due within an hour, because the task that takes it also reads
            // the whole repository and repairs it.
            Some(Outcome { at, .. }) if status.is_damaged => after(*at, every.min(MAINTENANCE_RETRY_SECS)),
            Some(Outcome { at, is_failed: false, .. }) => after(*at, every),
            Some(Outcome { at, .. }) => after(*at, every.min(RETRY_SECS)),
            None => after(created_at, every.min(RETRY_SECS)),
        };

        let has_backup = status.backed_up_at.is_some() || status.backup.as_ref().is_some_and(|last| !last.is_failed);
        let (maintenance_at, part) = match &status.maintenance {
            _ if !has_backup || status.is_damaged || self.error.is_some() => (u64::MAX, whole()),
            None => (0, whole()),
            // A verification normally reads one part of the data. After a failure it reads all data, because success on
            // another part would hide the damage that was found.
            Some(Outcome { at, is_failed: true, .. }) => (after(*at, MAINTENANCE_RETRY_SECS), whole()),
            Some(Outcome { at, .. }) => (after(*at, DAY_SECS), format!("{}/{PARTS}", now / DAY_SECS % PARTS + 1)),
        };

        Some(if backup_at <= maintenance_at {
            (backup_at, task(Verb::Take, whole()))
        } else {
            (maintenance_at, task(Verb::Maintain, part))
        })
    }
}

#[cfg(test)]
mod tests {
    use quilt_kube_api::store::PERSISTENT_VOLUME_CLAIMS;
    use serde_json::{Value, json};

    use super::*;

    const NOW: u64 = 10 * DAY_SECS;

    fn read(claim: &Value, class: &Value) -> Policy {
        let key = PERSISTENT_VOLUME_CLAIMS.key("c", "default", "data").expect("a key");
        let [claim, class] =
            [claim, class].map(|all| StoredObject::new(key.clone(), json!({"metadata": {"annotations": all}})));
        Policy::read(&claim, Some(&class))
    }

    #[test]
    fn a_claim_overrules_its_class() {
        let class = json!({BACKUP_EVERY: "1h", KEEP: "3"});
        let policy = read(&json!({KEEP_DAILY: "0"}), &class);

        assert_eq!(policy.every_secs, Some(3_600));
        assert_eq!(policy.keep, Retention { last: 3, daily: 0, weekly: 4 });
        assert!(!read(&json!({BACKUP_EVERY: "off"}), &class).is_wanted());
    }

    /// An invalid annotation gives a task that is due at once and carries an error. The node fails such a task, so it
    /// does not prune backups by a default that the user has not meant.
    #[test]
    fn an_invalid_annotation_fails_at_once() {
        let done = Outcome { at: NOW, ..Outcome::default() };
        let status = VolumeStatus { backed_up_at: Some(NOW), backup: Some(done), ..VolumeStatus::default() };
        for (name, text) in
            [(BACKUP_EVERY, "daily"), (BACKUP_EVERY, "-1h"), (BACKUP_EVERY, "1s"), (KEEP, "0"), (REQUEST, "fill")]
        {
            let (at, task) =
                read(&json!({name: text}), &json!({BACKUP_EVERY: "1h"})).plan(&status, 0, NOW).expect("a task");
            assert!(at == 0, "{task:?}");
            assert!(task.error.as_ref().is_some_and(|error| error.contains(name)), "{task:?}");
        }
    }

    #[test]
    fn damage_is_followed_by_a_backup() {
        let policy = read(&json!({BACKUP_EVERY: "48h"}), &json!({}));
        let backup = Some(Outcome { at: NOW, ..Outcome::default() });
        let status = VolumeStatus { backed_up_at: Some(NOW), backup, is_damaged: true, ..VolumeStatus::default() };

        let (at, task) = policy.plan(&status, NOW, NOW).expect("a task");
        assert_eq!(at, NOW + 3_600);
        assert_eq!(task.verb, Verb::Take);
    }

    #[test]
    fn tasks_follow_the_outcomes() {
        let policy = read(&json!({BACKUP_EVERY: "48h"}), &json!({}));
        let ended = |at, is_failed| Some(Outcome { at, is_failed, message: String::new() });

        for (backup, maintenance, expected) in [
            (None, None, (NOW + 300, Verb::Take, "1/1")),
            (ended(NOW, true), None, (NOW + 300, Verb::Take, "1/1")),
            (ended(NOW, false), None, (0, Verb::Maintain, "1/1")),
            (ended(NOW, false), ended(NOW, true), (NOW + 3_600, Verb::Maintain, "1/1")),
            (ended(NOW, false), ended(NOW, false), (NOW + DAY_SECS, Verb::Maintain, "4/7")),
            (ended(DAY_SECS, false), ended(NOW, false), (3 * DAY_SECS, Verb::Take, "1/1")),
            (ended(2 * NOW, false), ended(NOW, false), (0, Verb::Take, "1/1")),
        ] {
            let backed_up_at = backup.as_ref().filter(|backup| !backup.is_failed).map(|backup| backup.at);
            let status = VolumeStatus { backed_up_at, backup, maintenance, ..VolumeStatus::default() };
            let (at, task) = policy.plan(&status, NOW, NOW).expect("a task");
            assert_eq!((at, task.verb, &*task.part), expected, "{status:?}");
        }
    }
}

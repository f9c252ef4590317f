//! [`Progress`] decides which step of the backup schedule is due, and raises an alarm when backups have stopped. It
//! reads no clock: the caller passes the time.

use quilt_api_types::backups::{BackupStatus, Outcome, Schedule, StoredBackup};
use quilt_host::backup_files::catalog::DAY_SECONDS;
use quilt_objects::views::table::duration_text;

/// No backup is taken for this long after a start. A replica that has just started, or keeps restarting, has other work
/// to do.
const START_DELAY_SECONDS: u64 = 300;
const RETRY_SECONDS: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Writing a backup to the replica's own disk.
    Local,
    /// Uploading a backup to the target bucket, which only the leader does.
    Upload,
    /// Downloading the newest upload to verify it, which the leader does once a day.
    ReadBack,
}

/// The current time in seconds, by the wall clock and since the replica started.
#[derive(Clone, Copy)]
pub(super) struct Now {
    pub(super) wall: u64,
    pub(super) uptime: u64,
}

#[derive(Default)]
struct StepProgress {
    outcome: Outcome,
    /// The uptime before which there is no further attempt.
    not_before: u64,
    /// The uptime of the last success, or else the uptime since which a success is expected.
    since: u64,
}

#[derive(Default)]
pub(super) struct Progress {
    replica: u64,
    schedule: Schedule,
    is_leader: bool,
    tracks: [StepProgress; 3],
}

impl Progress {
    pub(super) fn start(&mut self, replica: u64, schedule: &Schedule, now: Now) {
        self.replica = replica;
        self.change_schedule(schedule, now);
        for track in &mut self.tracks {
            track.not_before = now.uptime + START_DELAY_SECONDS.min(schedule.every_seconds);
        }
    }

    /// Adopts a new schedule. Steps that are due are tried at once, so that the operator sees the result.
    pub(super) fn change_schedule(&mut self, schedule: &Schedule, now: Now) {
        for (step, track) in self.tracks.iter_mut().enumerate() {
            track.not_before = 0;
            track.since = now.uptime;
            if step != Step::Local as usize && schedule.target != self.schedule.target {
                track.outcome = Outcome { failures: track.outcome.failures, ..Outcome::default() };
            }
        }

        self.schedule = schedule.clone();
    }

    /// Records whether this replica leads, and returns whether it has just become the leader.
    pub(super) fn note_leadership(&mut self, is_leader: bool, now: Now) -> bool {
        let is_new = is_leader && !self.is_leader;
        if is_leader != self.is_leader {
            for step in [Step::Upload, Step::ReadBack] {
                let track = &mut self.tracks[step as usize];
                track.since = now.uptime;
                track.outcome.error = None;
            }
        }

        self.is_leader = is_leader;
        is_new
    }

    /// Records the newest existing backup as the step's last success. Backups that a wrong clock has dated in the
    /// future are ignored.
    pub(super) fn note_existing(&mut self, step: Step, all: &[StoredBackup], now: Now) {
        let newest = all.iter().rfind(|backup| backup.taken_at <= now.wall + self.schedule.every_seconds);
        let outcome = &mut self.tracks[step as usize].outcome;
        if outcome.taken_at < newest.map(|newest| newest.taken_at) {
            outcome.error = None;
        }
        outcome.taken_at = newest.map(|newest| newest.taken_at);
        outcome.bytes = newest.map_or(0, |newest| newest.bytes);
    }

    pub(super) fn note_success(&mut self, step: Step, backup: &StoredBackup, now: Now) {
        let StepProgress { outcome, not_before, since } = &mut self.tracks[step as usize];
        outcome.taken_at = Some(backup.taken_at);
        outcome.bytes = backup.bytes;
        outcome.error = None;
        *since = now.uptime;
        *not_before = if step == Step::ReadBack { now.uptime + DAY_SECONDS } else { 0 };
    }

    pub(super) fn note_failure(&mut self, step: Step, error: String, now: Now) {
        let track = &mut self.tracks[step as usize];
        track.outcome.error = Some(error);
        track.outcome.failures += 1;
        track.not_before = now.uptime + RETRY_SECONDS.min(self.schedule.every_seconds);
    }

    fn is_expected(&self, step: Step) -> bool {
        self.schedule.every_seconds > 0 && (step == Step::Local || (self.is_leader && self.schedule.target.is_some()))
    }

    /// Whether a step should run now. Each period of wall time gets one backup. Followers take theirs at different
    /// times within the period, so that backups never slow down a majority of the replicas at once.
    pub(super) fn is_due(&self, step: Step, now: Now) -> bool {
        let track = &self.tracks[step as usize];
        let period = self.schedule.every_seconds;
        if !self.is_expected(step) || now.uptime < track.not_before {
            return false;
        }
        if step == Step::ReadBack {
            return self.tracks[Step::Upload as usize].outcome.taken_at.is_some();
        }

        let offset = if self.is_leader { 0 } else { period / 12 * (1 + self.replica % 5) };
        let begin = now.wall.saturating_sub(offset) / period * period;
        track.outcome.taken_at.is_none_or(|newest| !(begin..=now.wall + period).contains(&newest))
    }

    fn find_alarm(&self, step: Step, now: Now) -> Option<String> {
        if !self.is_expected(step) {
            return None;
        }

        let StepProgress { outcome, since, .. } = &self.tracks[step as usize];
        let verb = match step {
            Step::Local => "taken",
            Step::Upload => "uploaded",
            Step::ReadBack => return Some(format!("a backup cannot be read back: {}", outcome.error.as_ref()?)),
        };

        let limit = 2 * self.schedule.every_seconds;
        let waited = now.uptime.saturating_sub(*since);
        let age = outcome.taken_at.map_or(waited, |newest| now.wall.saturating_sub(newest));

        // Raise the alarm only after a failed attempt or a long wait, so that after a start an old backup raises none
        // before the first attempt.
        let why = outcome.error.as_deref().or_else(|| (waited > limit).then_some("the next one is not finished"))?;
        (age > limit)
            .then(|| format!("no backup was {verb} for more than {}: {why}", duration_text(limit.cast_signed())))
    }

    pub(super) fn status(&self, now: Now) -> BackupStatus {
        let alarms = [Step::Local, Step::Upload, Step::ReadBack].map(|step| self.find_alarm(step, now));
        let [local, upload, read_back] = self.tracks.each_ref().map(|track| track.outcome.clone());
        BackupStatus {
            alarm: alarms.into_iter().flatten().reduce(|all, next| format!("{all}; {next}")),
            every_seconds: self.schedule.every_seconds,
            target: self.schedule.target.as_ref().map(|target| target.url.clone()),
            local,
            upload,
            read_back,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use quilt_api_types::backups::Target;

    use super::*;

    fn at(minute: u64) -> Now {
        Now { wall: 100 * DAY_SECONDS + 60 * minute, uptime: 60 * minute }
    }

    fn start(replica: u64) -> Progress {
        let mut progress = Progress::default();
        progress.start(replica, &Schedule { target: Some(Target::default()), ..Schedule::default() }, at(0));
        progress.note_leadership(replica == 1, at(0));
        progress
    }

    fn taken_at(taken_at: u64) -> StoredBackup {
        StoredBackup { taken_at, ..StoredBackup::default() }
    }

    /// Simulates the `minutes`, and returns those in which the step runs.
    fn run(progress: &mut Progress, step: Step, minutes: Range<u64>, works: bool) -> Vec<u64> {
        let mut attempts = Vec::new();
        for minute in minutes {
            let now = at(minute);
            match progress.is_due(step, now) {
                true if works => progress.note_success(step, &taken_at(now.wall), now),
                true => progress.note_failure(step, "broken".into(), now),
                false => continue,
            }
            attempts.push(minute);
        }

        attempts
    }

    #[test]
    fn replicas_take_turns_and_the_leader_uploads() {
        for (replica, minutes) in [(1, [5, 60, 120]), (2, [5, 75, 135]), (3, [5, 80, 140])] {
            let mut progress = start(replica);
            assert_eq!(run(&mut progress, Step::Local, 0..180, true), minutes);
            let uploads = run(&mut progress, Step::Upload, 0..180, true);
            let read = run(&mut progress, Step::ReadBack, 180..2_000, true);
            assert_eq!(uploads, if replica == 1 { minutes.into() } else { vec![] });
            assert_eq!(read, if replica == 1 { vec![180, 1_620] } else { vec![] });
        }
    }

    #[test]
    fn two_missed_periods_are_an_alarm() {
        let mut progress = start(2);
        run(&mut progress, Step::Local, 0..60, true);
        assert!(progress.status(at(126)).alarm.is_some_and(|alarm| alarm.ends_with("is not finished")));

        assert_eq!(run(&mut progress, Step::Local, 60..90, false), [75, 80, 85]);
        assert_eq!(progress.status(at(125)).alarm, None);
        assert_eq!(progress.status(at(126)).alarm.as_deref(), Some("no backup was taken for more than 120m: broken"));

        run(&mut progress, Step::Local, 126..127, true);
        assert_eq!(progress.status(at(127)).alarm, None);

        progress.change_schedule(&Schedule { every_seconds: 0, ..Schedule::default() }, at(127));
        assert!(progress.status(at(999)).alarm.is_none());
        assert!(!progress.is_due(Step::Local, at(999)));
    }

    #[test]
    fn restarts_and_wrong_clocks_hide_nothing() {
        let mut progress = start(2);
        progress.note_existing(Step::Local, &[taken_at(DAY_SECONDS), taken_at(900 * DAY_SECONDS)], at(0));
        assert_eq!(progress.status(at(4)).alarm, None);

        assert_eq!(run(&mut progress, Step::Local, 0..6, false), [5]);
        assert!(progress.status(at(6)).alarm.is_some());

        progress.note_success(Step::Local, &taken_at(900 * DAY_SECONDS), at(7));
        assert!(progress.is_due(Step::Local, at(8)));
    }
}

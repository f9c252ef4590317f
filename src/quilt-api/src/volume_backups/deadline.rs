//! [`WatchedClaim`]: computes when the backup of one PersistentVolumeClaim is overdue. That raises an alarm for the
//! operator, as does a failed verification of the claim's backups. In both cases the claim is *at risk*. Times are Unix
//! seconds.

use quilt_api_types::volume_backups::{Outcome, VolumeStatus};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, StoredObject};
use quilt_proto::Key;
use quilt_raft::View;
use quilt_values::volumes::{BoundVolume, FILLED_FOR, Location, SOURCE, is_stand_in};
use quilt_values::well_known::AGENT_VERSION;

use super::tasks::read_policy;
use crate::response::refuse::clip;

/// A backup is overdue after two periods plus this time. The *period* is the interval at which a claim asks for
/// backups.
const SLACK_SECS: u64 = 30;
/// After an outage of the control plane, nodes get at most this time to make the backups that they have missed.
const CATCH_UP_SECS: u64 = 900;
/// A backup whose time is further in the future than this is ignored. It was dated by a wrong clock, and would hide the
/// absence of later backups.
const CLOCK_ERROR_SECS: u64 = 300;
/// The agents of these quiltd releases create the directory of a volume without recording that in the PersistentVolume.
const RELEASES_WITHOUT_MARKS: [&str; 3] = ["quilt-agent/0.1.", "quilt-agent/0.2.", "quilt-agent/0.3."];

/// A claim with data that asks for scheduled backups, or whose backups are damaged.
pub(super) struct WatchedClaim {
    pub(super) volume: Key,
    volume_uid: String,
    /// The greatest age that the claim's last good backup may have, if the claim has a backup schedule.
    age_limit: Option<u64>,
    pub(super) backed_up_at: Option<u64>,
    /// Since when the claim has asked for backups of this volume. If that is not known, it is the creation of the
    /// volume.
    due_since: u64,
    /// A claim whose schedule is new is not overdue before this time.
    excused_until: u64,
    has_failed_backup: bool,
    /// Whether the claim's backups are known to be damaged, or their last daily verification and pruning has failed.
    pub(super) is_unverified: bool,
    /// The explanation for the operator, if the claim is at risk.
    pub(super) cause: String,
}

impl WatchedClaim {
    /// Reads a claim and its volume. Returns `None` for a claim that needs no watching.
    pub(super) fn read(view: &View, key: &Key, now: u64) -> Result<Option<Self>, Problem> {
        let Some((claim, volume)) = read_bound_pair(view, key)? else { return Ok(None) };
        // The temporary claim of a restore has no backups. Damage that the restore finds is in the backups of another
        // claim. The restore reports it, and that claim raises the alarm if it still has a node that verifies them.
        let parts = key.parts();
        if is_stand_in(parts.namespace, parts.name) && volume.annotation(FILLED_FOR).is_some() {
            return Ok(None);
        }

        let status = VolumeStatus::read(&volume.value);
        let every_secs = read_policy(view, &claim)?.every_secs();
        let location = BoundVolume::read(&volume.value).location;
        if !status.is_damaged && (every_secs.is_none() || !has_data(view, &volume, &location)?) {
            return Ok(None);
        }

        Ok(Some(Self {
            volume_uid: volume.uid().to_owned(),
            age_limit: every_secs.map(|every| every.saturating_mul(2).saturating_add(SLACK_SECS)),
            backed_up_at: status.backed_up_at.filter(|at| *at <= now + CLOCK_ERROR_SECS),
            due_since: volume.created_at().min(now),
            excused_until: 0,
            has_failed_backup: find_error(status.backup.as_ref()).is_some(),
            is_unverified: status.is_damaged || find_error(status.maintenance.as_ref()).is_some(),
            cause: explain_risk(&status, &location),
            volume: volume.key,
        }))
    }

    /// Sets `due_since` and `excused_until` for a claim that has just changed. `earlier` is the claim before the
    /// change, if it was watched.
    pub(super) fn continue_from(&mut self, earlier: Option<&Self>, now: u64) {
        let Some(limit) = self.age_limit else { return };
        let after_limit = now.saturating_add(limit);
        let Some(earlier) = earlier.filter(|earlier| earlier.is_scheduled() && earlier.volume_uid == self.volume_uid)
        else {
            self.due_since = now;
            self.excused_until = after_limit;
            return;
        };

        self.due_since = earlier.due_since;
        self.excused_until = if earlier.age_limit == self.age_limit {
            earlier.excused_until
        } else {
            // The period has changed. Give the claim a full `limit` from now, so that the change raises no alarm at
            // once. But keep an earlier deadline, so that the change does not put off an alarm that was coming.
            earlier.find_deadline().map_or(after_limit, |deadline| deadline.min(after_limit))
        };
    }

    pub(super) const fn is_scheduled(&self) -> bool {
        self.age_limit.is_some()
    }

    /// Returns the time since which changes of the claim's data are in no backup.
    pub(super) fn unprotected_since(&self) -> u64 {
        self.backed_up_at.unwrap_or(self.due_since)
    }

    fn find_deadline(&self) -> Option<u64> {
        Some(self.unprotected_since().saturating_add(self.age_limit?).max(self.excused_until))
    }

    /// Whether the backup is overdue. The control plane has been available since `served_since`. It may have been down
    /// before that, so the node first gets some time to make the backup, unless its last backup has failed.
    pub(super) fn is_overdue(&self, served_since: u64, now: u64) -> bool {
        let Some((limit, deadline)) = self.age_limit.zip(self.find_deadline()) else { return false };
        let has_had_time = now > served_since + limit.min(CATCH_UP_SECS);
        now > deadline && (has_had_time || self.has_failed_backup)
    }
}

/// Returns a claim and its volume, if they are bound to each other.
pub(super) fn read_bound_pair(view: &View, key: &Key) -> Result<Option<(StoredObject, StoredObject)>, Problem> {
    let parts = key.parts();
    let claim = PERSISTENT_VOLUME_CLAIMS.get(view, key.cluster(), parts.namespace, parts.name)?;
    let Some(claim) = claim else { return Ok(None) };

    let volume = PERSISTENT_VOLUMES.get(view, key.cluster(), "", claim.text(&["spec", "volumeName"]))?;
    let volume = volume.filter(|volume| volume.text(&["spec", "claimRef", "uid"]) == claim.uid());
    Ok(volume.map(|volume| (claim, volume)))
}

/// Whether a volume may have data. Only a volume whose directory its node has not created yet is known to have none.
/// The node records the creation as the `mark` of the volume's location.
fn has_data(view: &View, volume: &StoredObject, location: &Location) -> Result<bool, Problem> {
    let Location::Directory { node, mark: None, .. } = location else { return Ok(true) };
    if volume.annotation(SOURCE).is_some() {
        return Ok(false);
    }

    let node = NODES.get(view, volume.key.cluster(), "", node)?;
    let version = node.as_ref().and_then(|node| node.annotation(AGENT_VERSION)).unwrap_or_default();
    Ok(RELEASES_WITHOUT_MARKS.iter().any(|release| version.starts_with(release)))
}

fn find_error(outcome: Option<&Outcome>) -> Option<&str> {
    outcome.filter(|outcome| outcome.is_failed).map(|outcome| outcome.message.as_str())
}

fn explain_risk(status: &VolumeStatus, location: &Location) -> String {
    if let Some(error) = find_error(status.backup.as_ref()).or_else(|| find_error(status.maintenance.as_ref())) {
        return clip(error);
    }

    match location {
        _ if status.is_damaged => "its backups are damaged".to_owned(),
        Location::Directory { node, .. } => match &status.backup {
            // The last backup has succeeded, but does not count as good. Its message says why.
            Some(last) if Some(last.at) > status.backed_up_at => clip(&last.message),
            _ => format!("its node {} has reported no result", clip(node)),
        },
        _ => "only the directories that agents keep can be backed up".to_owned(),
    }
}

//! The rules of a rolling restart, as functions of the leader's status: the order, what is done, and whose turn it is.

use std::cmp::Ordering;

use quilt_api_types::restart::{ReplicaStep, RestartReport, RestartState, Roll};
use quilt_api_types::status::{Member, Status};

/// A member that has not answered the leader for longer counts as down.
const SILENCE_MS_MAX: u64 = 2_000;
/// The feature level of 0.4.0, the oldest release that can run beside this one.
pub(super) const OLDEST_RELEASE_LEVEL: u32 = 3;

/// Returns the member's report on restarts: `None` if the member has not reported yet, or if its release is too old.
pub fn report_of(member: &Member) -> Option<&RestartReport> {
    member.about.as_ref()?.restart.as_ref()
}

pub fn find_member(status: &Status, id: u64) -> Option<&Member> {
    status.members.iter().find(|member| member.id == id)
}

pub fn answers_leader(member: &Member) -> bool {
    member.about.is_some() && member.last_contact_ms.is_some_and(|ms| ms <= SILENCE_MS_MAX)
}

fn instance_of(member: &Member) -> Option<String> {
    report_of(member).map(|report| report.instance.clone())
}

/// An ID for a roll or a hold that replaces the one with the ID `last`.
pub fn next_id(status: &Status, last: u64) -> u64 {
    status.cluster_time_ms.max(last.saturating_add(1))
}

/// Learners, then followers, then the leader.
pub fn order_replicas(status: &Status) -> Vec<ReplicaStep> {
    let mut members: Vec<&Member> = status.members.iter().collect();
    members.sort_by_key(|member| (Some(member.id) == status.leader, member.voter, member.id));
    members.iter().map(|member| ReplicaStep { id: member.id, instance: instance_of(member), is_done: false }).collect()
}

/// Of two rolls the greater counts. Equal ones are copies, which differ only in their progress.
pub(crate) fn compare_rolls(one: &Roll, other: &Roll) -> Ordering {
    let key = |roll: &Roll| (roll.id, roll.attempt, roll.replicas.iter().map(|step| step.id).collect::<Vec<_>>());
    key(one).cmp(&key(other))
}

/// Copies that are merged in any order, and any number of times, become equal.
pub fn merge_state(own: &mut RestartState, other: &RestartState) {
    own.hold = own.hold.max(other.hold);
    let Some(other) = &other.roll else { return };
    let own = own.roll.get_or_insert_with(|| other.clone());
    match compare_rolls(own, other) {
        Ordering::Less => own.clone_from(other),
        Ordering::Greater => {}
        Ordering::Equal => {
            own.backup = own.backup.take().max(other.backup.clone());
            own.agents = own.agents.take().max(other.agents.clone());
            own.stopped = own.stopped.take().max(other.stopped.clone());
            own.replicas.iter_mut().zip(&other.replicas).for_each(|(own, other)| own.is_done |= other.is_done);
        }
    }
}

/// What the members know together.
pub fn collect_state(status: &Status) -> RestartState {
    let mut state = RestartState::default();
    status.members.iter().filter_map(report_of).for_each(|report| merge_state(&mut state, &report.state));
    state
}

/// Marks the replicas that serve again after a restart of any kind, and those that were removed.
pub fn mark_restarted(roll: &mut Roll, status: &Status) {
    if status.leader != Some(status.id) {
        return;
    }
    for step in &mut roll.replicas {
        step.is_done |= find_member(status, step.id).is_none_or(|member| {
            answers_leader(member)
                && instance_of(member) != step.instance
                && report_of(member).is_some_and(|report| report.is_ready)
        });
    }
}

pub fn next_replica(roll: &Roll) -> Option<&ReplicaStep> {
    roll.replicas.iter().find(|step| !step.is_done)
}

pub fn is_complete(roll: &Roll) -> bool {
    next_replica(roll).is_none() && roll.agents.as_ref().is_none_or(|agents| agents.is_done)
}

pub fn is_running(roll: &Roll) -> bool {
    roll.stopped.is_none() && !is_complete(roll)
}

pub fn needs_backup(roll: &Roll) -> bool {
    !roll.skips_backup && roll.backup.is_none()
}

/// Returns an error message if a member runs a release that is too old to run beside this one.
pub fn find_outdated_member(status: &Status) -> Option<String> {
    status.members.iter().find_map(|member| {
        let about = member.about.as_ref()?;
        let is_outdated =
            about.restart.is_none() || member.feature_level.is_some_and(|level| level < OLDEST_RELEASE_LEVEL);
        if !is_outdated {
            return None;
        }

        Some(format!(
            "replica {} runs quiltd {}, which is too old to run beside this release",
            member.id, about.version
        ))
    })
}

/// Why the control plane tolerates fewer failures than it could.
pub fn find_weakness(status: &Status) -> Option<String> {
    if status.leader != Some(status.id) {
        return Some("no leader answers".to_owned());
    }
    if let Some(outdated) = find_outdated_member(status) {
        return Some(outdated);
    }

    for member in &status.members {
        if !answers_leader(member) {
            return Some(format!("replica {} does not answer", member.id));
        }
        if report_of(member).is_some_and(|report| !report.is_ready) {
            return Some(format!("replica {} is not ready", member.id));
        }
    }
    let voters: u64 = status.members.iter().map(|member| u64::from(member.voter)).sum();
    (status.failures_tolerated < voters.saturating_sub(1) / 2).then(|| "a voter does not answer".to_owned())
}

/// Decides when the next replica may stop.
#[derive(Default)]
pub struct Gate {
    /// The turn, and what was committed when all members were back. Under load they never have the whole log.
    target: Option<((String, Option<u64>), u64)>,
}

impl Gate {
    /// What the next replica has to wait for.
    pub fn find_obstacle(&mut self, roll: &Roll, status: &Status) -> Option<String> {
        if let Some(weakness) = find_weakness(status) {
            self.target = None;
            return Some(weakness);
        }
        let turn = (roll.request(), next_replica(roll).map(|step| step.id));
        self.target.take_if(|(former, _)| *former != turn);
        let committed = self.target.get_or_insert((turn, status.committed_index)).1;
        // A replica that is about to stop for another roll does not take this one, so two never stop together.
        let is_shared = |other: &Roll| compare_rolls(roll, other).is_eq();
        status.members.iter().find_map(|member| {
            if report_of(member).is_some_and(|report| !report.state.roll.as_ref().is_some_and(is_shared)) {
                return Some(format!("replica {} does not have the plan yet", member.id));
            }
            (member.applied_index < Some(committed)).then(|| format!("replica {} has not caught up", member.id))
        })
    }
}

/// Whether the replica with this status leads, and only a backup is missing for the feature level to rise.
pub fn may_raise_level(state: &RestartState, status: &Status) -> bool {
    let levels = status.feature_level.as_deref();
    status.leader == Some(status.id)
        && levels.is_some_and(|levels| levels.in_force < levels.highest_supported && levels.held_back_by.is_empty())
        // Any member may be the only one that knows of a hold.
        && status.members.iter().all(|member| report_of(member).is_some())
        && !state.hold.is_held
        && !state.roll.as_ref().is_some_and(|roll| is_running(roll) && next_replica(roll).is_some())
}

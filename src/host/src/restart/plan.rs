//! The rules of a *roll* (a rolling restart) for replicas, as functions of the leader's status: in which order they
//! restart, which are done, and when the next one may stop.
//!
//! Every replica keeps a copy of the restart state, which is the roll and the *hold*. The hold keeps the *feature
//! level*, the version of the commands and formats that the replicas use, from rising. A replica has restarted when it
//! reports another *instance*, the random ID of its process.

use std::cmp::Ordering;

use quilt_api_types::restart::{ReplicaStep, RestartReport, RestartState, Roll};
use quilt_api_types::status::{Member, Status};

/// A member that has not answered the leader for longer than this counts as down.
const SILENCE_MS_MAX: u64 = 2_000;
/// The feature level of quiltd 0.4.0, the oldest release that can run beside this one.
pub(super) const OLDEST_RELEASE_LEVEL: u32 = 3;

/// Returns the member's *report*: its instance, whether it is ready, and its copy of the restart state. `None` if the
/// member has not reported yet, or if its release is too old.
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

/// Returns an ID for a new roll or hold, which supersedes the one with the ID `last`.
pub fn next_id(status: &Status, last: u64) -> u64 {
    status.cluster_time_ms.max(last.saturating_add(1))
}

/// Returns the steps of a new roll: learners, then followers, then the leader.
pub fn order_replicas(status: &Status) -> Vec<ReplicaStep> {
    let mut members: Vec<&Member> = status.members.iter().collect();
    members.sort_by_key(|member| (Some(member.id) == status.leader, member.voter, member.id));
    members.iter().map(|member| ReplicaStep { id: member.id, instance: instance_of(member), is_done: false }).collect()
}

/// Orders two rolls, of which the greater supersedes the other. Equal rolls are copies that differ only in their
/// progress.
pub(crate) fn compare_rolls(one: &Roll, other: &Roll) -> Ordering {
    let key = |roll: &Roll| (roll.id, roll.attempt, roll.replicas.iter().map(|step| step.id).collect::<Vec<_>>());
    key(one).cmp(&key(other))
}

/// Merges `other` into `own`. The merge is commutative, associative and idempotent, so all copies converge.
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
            for (own, other) in own.replicas.iter_mut().zip(&other.replicas) {
                own.is_done |= other.is_done;
            }
        }
    }
}

/// Merges the restart states that all members report.
pub fn collect_state(status: &Status) -> RestartState {
    let mut state = RestartState::default();
    for report in status.members.iter().filter_map(report_of) {
        merge_state(&mut state, &report.state);
    }

    state
}

/// Marks as done the replicas that serve again after a restart of any kind, and those that were removed. Does nothing
/// unless `status` comes from the leader.
pub fn mark_restarted(roll: &mut Roll, status: &Status) {
    if !status.is_from_leader() {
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

/// Returns a reason why no replica should stop now, such as a member that is down. `None` if the control plane is fully
/// healthy.
pub fn find_weakness(status: &Status) -> Option<String> {
    if !status.is_from_leader() {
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
    // A voter that is short of room does not count among the failures tolerated, but it is ready, and keeps the quorum.
    let is_short = |member: &Member| member.other.get("disk_room").is_some_and(|room| room == "low" || room == "out");
    let short: u64 = status.members.iter().map(|member| u64::from(member.voter && is_short(member))).sum();
    if status.failures_tolerated + short < voters.saturating_sub(1) / 2 {
        return Some("a voter does not answer".to_owned());
    }

    None
}

/// Decides when the next replica may stop.
#[derive(Default)]
pub struct Gate {
    target: Option<CatchUpTarget>,
}

/// The log index that all members must have applied before the next replica stops. It is chosen once for each replica
/// that is to stop, because under load the members would never catch up with a commit index that keeps rising.
struct CatchUpTarget {
    /// What the index was chosen for: the roll's ID and attempt number as text, and the ID of the replica that stops
    /// next.
    turn: (String, Option<u64>),
    /// The leader's commit index when all members were first found healthy.
    committed_index: u64,
}

impl Gate {
    /// Returns what the next replica has to wait for, or `None` if it may stop.
    pub fn find_obstacle(&mut self, roll: &Roll, status: &Status) -> Option<String> {
        if let Some(weakness) = status.describe_loading().or_else(|| find_weakness(status)) {
            self.target = None;
            return Some(weakness);
        }

        let turn = (roll.request(), next_replica(roll).map(|step| step.id));
        self.target.take_if(|target| target.turn != turn);
        let target = self.target.get_or_insert(CatchUpTarget { turn, committed_index: status.committed_index });
        let committed = target.committed_index;

        // All members must have this roll. A replica that is about to stop for another roll does not adopt it, so two
        // replicas never stop together.

        let is_shared = |other: &Roll| compare_rolls(roll, other).is_eq();
        status.members.iter().find_map(|member| {
            if report_of(member).is_some_and(|report| !report.state.roll.as_ref().is_some_and(is_shared)) {
                return Some(format!("replica {} does not have the plan yet", member.id));
            }
            (member.applied_index < Some(committed)).then(|| format!("replica {} has not caught up", member.id))
        })
    }
}

/// Whether the replica with this status leads, and may raise the feature level once it has taken a backup.
pub fn may_raise_level(state: &RestartState, status: &Status) -> bool {
    let levels = status.feature_level.as_deref();
    status.is_from_leader()
        && levels.is_some_and(|levels| levels.in_force < levels.highest_supported && levels.held_back_by.is_empty())
        // Wait for a report from every member, because any member may be the only one that knows of a hold.
        && status.members.iter().all(|member| report_of(member).is_some())
        && !state.hold.is_held
        && !state.roll.as_ref().is_some_and(|roll| is_running(roll) && next_replica(roll).is_some())
}

//! [`Status`]: a consistent picture of a replica, read from Raft itself.
//!
//! A cluster's *floor* is the oldest revision that compaction has left readable. A *feature level* is a version of the
//! commands and formats that replicas use; it is raised once all members support it. *Cluster time* is the clock that
//! leaders stamp on log entries. A *scan* reads all stored data in the background to find damage.
//!
//! A member's *report* is its answer to a ping, in which it describes its own state. A *row* is one key with its value
//! in the database that stores the state.

use openraft::{Instant as _, ServerState};
use quilt_proto::ReplicaId;
use quilt_state::Horizon;

use crate::base::duration::{micros, millis};
use crate::base::types::Metrics;
use crate::disk::space::Room;
use crate::election::leadership::Leadership;
use crate::repair::rebuild::Repaired;
use crate::repair::scan::Scanned;
use crate::request::contact::Contact;
use crate::transport::liveness::{
    ALIVE_WITHIN, REPORTS_WITHIN, last_contact_ms, matched_index, silent_voters, unready_voters,
};
use crate::transport::{PeerReport, Peers};

/// A replica's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Receives the log and does not vote.
    Learner,
    /// Follows a leader and votes.
    Follower,
    Candidate,
    Leader,
    Stopped,
}

/// A member of the control plane, as this replica sees it.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Member {
    pub id: ReplicaId,
    /// The address at which peers reach the member.
    pub address: String,
    pub voter: bool,
    /// The last log index that the member has stored; known on the leader only.
    pub matched_index: Option<u64>,
    /// How many entries the member lags behind the leader's log; known on the leader only.
    pub lag_entries: Option<u64>,
    /// The time since the member's last answer to the leader; known on the leader only.
    pub last_contact_ms: Option<u64>,
    /// The time since the member's last message to this replica.
    pub last_heard_ms: Option<u64>,
    /// The round trip between the member and this replica.
    pub round_trip_us: Option<u64>,
    /// The rate at which the last large message of this replica arrived at the member, if there was one recently.
    pub bits_per_second: Option<u64>,
    /// The last index that the member has applied, by its last report.
    pub applied_index: Option<u64>,
    /// The term of the entry at `applied_index`.
    pub term: Option<u64>,
    /// How long a sync of the member's log takes, by its last report; `None` if the member has not synced recently.
    pub log_sync_us: Option<u64>,
    /// Whether the member considers its disk slow; the member should then not lead while another replica can.
    pub disk_is_slow: Option<bool>,
    /// How much room the member's disk has, by its last report.
    pub disk_room: Option<Room>,
    /// The highest feature level that the member supports, by its last report.
    pub feature_level: Option<u32>,
    /// The description that the member has set with [`crate::Replica::describe`].
    pub about: Option<String>,
}

/// The state of a replica at one time.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Status {
    pub id: ReplicaId,
    /// The id of the control plane.
    pub cluster: String,
    /// The epoch of the control plane; every restore from a backup starts a new one.
    pub epoch: u64,
    pub role: Role,
    /// Whether this replica leads, as `Replica::leadership` publishes it.
    pub leadership: Leadership,
    pub term: u64,
    /// The current leader, if this replica has contact with it.
    pub leader: Option<ReplicaId>,
    pub contact: Contact,
    /// Whether this replica has caught up once since it started, and serves reads.
    pub ready: bool,
    /// The last index of the local log.
    pub last_log_index: u64,
    /// The last index known to be committed.
    pub committed_index: u64,
    /// The last index applied here.
    pub applied_index: u64,
    /// The last index that the newest snapshot covers.
    pub snapshot_index: Option<u64>,
    /// The last index purged from the log.
    pub purged_index: Option<u64>,
    /// The size of the log.
    pub log_bytes: u64,
    /// The newest revision applied here.
    pub revision: u64,
    /// How far back the state can be read and watched.
    pub history: History,
    /// Hash of all live rows; equal on all replicas at the same applied index.
    pub state_hash: String,
    /// Cluster time, as this replica estimates it.
    pub cluster_time_ms: u64,
    /// On the leader, the time since a quorum last acknowledged it.
    pub quorum_acknowledged_ms: Option<u64>,
    /// The feature level in force here, and the members that hold back the next level.
    pub feature_level: FeatureLevels,
    pub members: Vec<Member>,
    /// Whether a membership change is under way.
    pub membership_changing: bool,
    /// How many more voters may fail before writes stop. A voter counts only if it answers this replica, serves its
    /// own clients, and has the reserve of its disk.
    pub failures_tolerated: u64,
    /// The voters that do not answer this replica.
    pub silent_voters: Vec<ReplicaId>,
    /// The voters that answer, but report that they do not serve their own clients.
    pub unready_voters: Vec<ReplicaId>,
    /// The voters that answer, and are still loading their indexes after a start.
    pub loading_voters: Vec<ReplicaId>,
    /// Whether a member still has acknowledged writes that the other members have lost.
    #[serde(skip)]
    pub has_conflict: bool,
    /// Whether a member that runs cannot connect to another one.
    #[serde(skip)]
    pub has_broken_link: bool,
    /// Whether new objects are refused, because no majority of the voters has room on its disks.
    #[serde(skip)]
    pub refuses_writes: bool,
    /// Load of this replica.
    pub load: Load,
    /// Result of the last complete scan of the state; `None` before the first.
    pub scanned: Option<Scanned>,
    /// Bytes of state and log that scans have read since the replica was opened.
    pub scanned_bytes: u64,
    /// What had to be repaired when the replica was opened.
    pub repaired: Vec<Repaired>,
    /// Whether this replica was removed from the control plane, according to its peers.
    pub removed: bool,
    /// Conditions that need an operator's attention, one sentence each.
    pub alarms: Vec<String>,
    /// Each kind of alarm, with the number of alarms of that kind.
    #[serde(skip)]
    pub alarm_counts: Vec<(&'static str, usize)>,
    /// Why the replica has stopped, if it has.
    pub error: Option<String>,
    /// Whether the replica has stopped, and the storage has found damage in its state or its log.
    #[serde(skip)]
    pub has_stopped_damaged: bool,
}

/// Maximum number of clusters whose floor a status lists.
const FLOORS_SHOWN_MAX: usize = 100;

/// The available history. A cluster can be read at, and watched from, any revision since its floor.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct History {
    /// Every cluster is available since this revision: the highest of all floors, 0 without any.
    pub floor: u64,
    /// The highest floors of single clusters, highest first. A cluster that is not listed has a lower floor or none.
    pub floors: Vec<Floor>,
    /// The number of further clusters with a floor.
    pub floors_left_out: usize,
}

/// The floor of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Floor {
    /// The cluster; empty for the objects outside any cluster, such as tenants.
    pub cluster: String,
    /// The oldest revision at which the cluster can be read and from which it can be watched.
    pub revision: u64,
}

impl History {
    pub(crate) fn from_horizon(horizon: &Horizon) -> Self {
        let existing = horizon.floors.iter().filter(|(cluster, _)| !horizon.dropped.contains(*cluster));
        let mut all: Vec<(&str, u64)> = existing.map(|(cluster, revision)| (cluster.as_str(), *revision)).collect();
        // The sort is stable: equal floors stay in the order of the clusters' names.
        all.sort_by_key(|(_, revision)| std::cmp::Reverse(*revision));

        let floors = all.iter().take(FLOORS_SHOWN_MAX);
        Self {
            floor: all.first().map_or(0, |(_, revision)| *revision),
            floors: floors.map(|&(cluster, revision)| Floor { cluster: cluster.to_owned(), revision }).collect(),
            floors_left_out: all.len().saturating_sub(FLOORS_SHOWN_MAX),
        }
    }
}

/// The feature level of the control plane, and whether a higher one is possible.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct FeatureLevels {
    /// The level in force.
    pub in_force: u32,
    /// The highest level that any member supports, as far as this replica knows.
    pub highest_supported: u32,
    /// Members that do not support `highest_supported`, or have not reported recently. The leader does not raise the
    /// level that far while this list has any members.
    pub held_back_by: Vec<ReplicaId>,
}

impl FeatureLevels {
    pub(crate) fn new(in_force: u32, members: &[Member]) -> Self {
        let highest_supported =
            members.iter().filter_map(|member| member.feature_level).max().unwrap_or(0).max(in_force);

        let supports_it = |member: &Member| {
            let is_recent = member.last_heard_ms.is_none_or(|ms| ms <= millis(REPORTS_WITHIN));
            member.feature_level == Some(highest_supported) && is_recent
        };
        let held_back_by = members.iter().filter(|member| in_force < highest_supported && !supports_it(member));
        Self { in_force, highest_supported, held_back_by: held_back_by.map(|member| member.id).collect() }
    }
}

/// Use of queues and caches that have limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Load {
    /// Commands queued on the leader.
    pub proposals_waiting: usize,
    /// Size of the recent changes that are kept in memory for watches.
    pub event_ring_bytes: usize,
    pub watched_prefixes: usize,
    /// Syncs of the log since it was opened.
    pub log_syncs: u64,
}

pub(crate) fn role(metrics: &Metrics) -> Role {
    if metrics.running_state.is_err() {
        return Role::Stopped;
    }

    match metrics.state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}

/// The current leader, as far as this replica knows. openraft keeps a leader without a quorum in office until another
/// is elected; here such a leader does not count.
pub(crate) fn leader(metrics: &Metrics) -> Option<u64> {
    let alone = metrics.membership_config.voter_ids().all(|id| id == metrics.id);
    let followed = alone || quorum_acknowledged_ms(metrics).is_none_or(|ms| ms <= millis(ALIVE_WITHIN));
    metrics.current_leader.filter(|leader| *leader != metrics.id || followed)
}

pub(crate) fn quorum_acknowledged_ms(metrics: &Metrics) -> Option<u64> {
    metrics.last_quorum_acked.as_ref().map(|acked| millis(acked.elapsed()))
}

pub(crate) fn loading_voters(
    metrics: &Metrics,
    peers: &Peers,
    report: impl Fn(u64) -> Option<PeerReport>,
) -> Vec<ReplicaId> {
    let silent = silent_voters(metrics, peers);
    // A voter that has not reported yet has only just started.
    let is_loading = |id: &u64| report(*id).is_none_or(|report| report.health.is_loading == Some(true));
    metrics.membership_config.voter_ids().filter(|id| !silent.contains(id)).filter(is_loading).map(ReplicaId).collect()
}

/// Returns the members, and how many more voters may fail.
pub(crate) fn members(
    metrics: &Metrics,
    peers: &Peers,
    report: impl Fn(u64) -> Option<PeerReport>,
) -> (Vec<Member>, u64) {
    let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
    let mut unfit = [silent_voters(metrics, peers), unready_voters(metrics, peers, &report)].concat();
    unfit.extend(voters.iter().filter(|id| report(**id).is_some_and(|report| report.room > Some(Room::Enough))));
    let last = metrics.last_log_index;

    let members: Vec<Member> = metrics
        .membership_config
        .nodes()
        .map(|(id, node)| {
            let matched_index = matched_index(metrics, *id);
            let report = report(*id);
            let about = report.as_ref().and_then(|report| String::from_utf8(report.about.to_vec()).ok());
            Member {
                id: ReplicaId(*id),
                address: node.addr.clone(),
                voter: voters.contains(id),
                matched_index,
                lag_entries: matched_index.map(|matched| last.unwrap_or(0).saturating_sub(matched)),
                last_contact_ms: last_contact_ms(metrics, *id),
                last_heard_ms: peers.silent_for(*id).map(millis),
                round_trip_us: peers.fresh_report(*id).and_then(|_| peers.link(*id).confirmed_round_trip()).map(micros),
                bits_per_second: peers.fresh_report(*id).and_then(|report| report.health.received_bits_per_second),
                applied_index: report.as_ref().map(|report| report.applied_index),
                term: report.as_ref().map(|report| report.term),
                log_sync_us: report.as_ref().and_then(|report| report.sync).map(micros),
                disk_is_slow: report.as_ref().map(|report| report.disk_is_slow),
                disk_room: report.as_ref().and_then(|report| report.room),
                feature_level: report.as_ref().map(|report| report.feature_level),
                about: about.filter(|text| !text.is_empty()),
            }
        })
        .collect();

    // During a membership change (joint consensus) each configuration needs its own majority, so take the one that
    // tolerates fewer failures.
    let spare = metrics.membership_config.get_joint_config().iter().map(|config| {
        let quorum = config.len() / 2 + 1;
        config.iter().filter(|id| !unfit.contains(id)).count().saturating_sub(quorum)
    });
    let spare = u64::try_from(spare.min().unwrap_or(0)).unwrap_or(0);
    (members, spare)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;
    use std::time::Duration;

    use openraft::type_config::TypeConfigExt;
    use openraft::{Membership, StoredMembership};

    use super::*;
    use crate::base::types::{Node, TypeConfig};

    fn metrics(voters: &[u64]) -> Metrics {
        let mut metrics = Metrics::new_initial(1);
        let voters: BTreeSet<u64> = voters.iter().copied().collect();
        let nodes: BTreeMap<u64, Node> = voters.iter().map(|id| (*id, Node::default())).collect();
        let membership = Membership::new(vec![voters], nodes).expect("every voter is a node");
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics
    }

    /// The overall floor is the highest one. Single floors are listed highest first, up to the limit; deleted clusters
    /// have none.
    #[test]
    fn floors_are_shown_highest_first() {
        assert_eq!(History::from_horizon(&Horizon::default()), History::default());

        let floors = (1..=FLOORS_SHOWN_MAX as u64 + 3).map(|n| (format!("c{n:03}"), n)).collect();
        let dropped = BTreeSet::from(["c103".to_owned()]);
        let horizon = Horizon { floors: Arc::new(floors), dropped: Arc::new(dropped), ..Horizon::default() };
        let history = History::from_horizon(&horizon);

        assert_eq!(history.floor, 102);
        assert_eq!(history.floors.len(), FLOORS_SHOWN_MAX);
        assert_eq!(history.floors_left_out, 2);
        assert_eq!(history.floors[0], Floor { cluster: "c102".into(), revision: 102 });
        assert!(history.floors.is_sorted_by(|one, next| one.revision > next.revision));
    }

    /// Returns a time whose age is zero however long the test takes.
    fn just_now() -> openraft::alias::InstantOf<TypeConfig> {
        TypeConfig::now() + Duration::from_secs(3_600)
    }

    /// A voter whose process has ended stops counting at once, before its silence is noticeable.
    #[test]
    fn a_lost_connection_counts_at_once() {
        let mut metrics = metrics(&[1, 2, 3]);
        metrics.state = ServerState::Leader;
        let answered = |id| (id, Some(just_now().into()));
        metrics.heartbeat = Some([2, 3].map(answered).into());

        assert!([2, 3].iter().all(|id| last_contact_ms(&metrics, *id).is_some_and(|ms| ms < millis(ALIVE_WITHIN))));
        assert_eq!(members(&metrics, &Peers::default(), |_| None).1, 0);

        metrics.state = ServerState::Follower;
        assert_eq!(members(&metrics, &Peers::default(), |_| None).1, 0, "on a follower too");
        assert_eq!(silent_voters(&metrics, &Peers::default()), [2, 3]);
    }

    /// A leader that no quorum has answered for a while does not count, not even for itself. The only voter needs no
    /// answer, and other replicas report the leader that they know.
    #[test]
    fn a_leader_without_a_quorum_does_not_count() {
        let long_ago = || Some((TypeConfig::now() - (ALIVE_WITHIN + Duration::from_millis(1))).into());
        let mut metrics = metrics(&[1, 2, 3]);
        assert_eq!(leader(&metrics), None);

        metrics.current_leader = Some(1);
        assert_eq!(leader(&metrics), Some(1), "elected a moment ago");
        metrics.last_quorum_acked = Some(just_now().into());
        assert_eq!(leader(&metrics), Some(1));

        metrics.last_quorum_acked = long_ago();
        assert_eq!(leader(&metrics), None);

        metrics.current_leader = Some(2);
        assert_eq!(leader(&metrics), Some(2));

        let mut alone = self::metrics(&[1]);
        alone.current_leader = Some(1);
        alone.last_quorum_acked = long_ago();
        assert_eq!(leader(&alone), Some(1));
    }
}

//! Which members answer and how far their logs reach, judged by openraft's metrics and the state of the connections.

use std::time::Duration;

use openraft::{Instant as _, ServerState};

use super::{PeerReport, Peers};
use crate::base::duration::millis;
use crate::base::types::{Metrics, TypeConfig};

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// A member is alive if it has answered the leader within this time.
pub(crate) const ALIVE_WITHIN: Duration = Duration::from_secs(2);

/// A member's *report*, its answer to a ping, counts for this long; every member is pinged once a second.
pub(crate) const REPORTS_WITHIN: Duration = Duration::from_secs(5);

/// The last log index that a member has stored; known on the leader only.
pub(crate) fn matched_index(metrics: &Metrics, id: u64) -> Option<u64> {
    let replication = metrics.replication.as_ref()?;
    if id == metrics.id { metrics.last_log_index } else { replication.get(&id)?.as_ref().map(|log| log.index) }
}

/// Time since a member's last answer to the leader; known on the leader only.
pub(crate) fn last_contact_ms(metrics: &Metrics, id: u64) -> Option<u64> {
    let heartbeat = metrics.heartbeat.as_ref()?;
    if id == metrics.id { Some(0) } else { heartbeat.get(&id)?.as_ref().map(|at| millis(at.elapsed())) }
}

/// Whether a member answers the leader; the leader itself always does. A process that has ended loses its connection at
/// once, long before its silence is noticeable.
pub(crate) fn alive(metrics: &Metrics, peers: &Peers, id: u64) -> bool {
    let answered = || last_contact_ms(metrics, id).is_some_and(|ms| ms <= millis(ALIVE_WITHIN));
    id == metrics.id || answered() && peers.is_connected(id)
}

/// Whether a member lacks committed entries, and reports that it has not served its clients for several seconds. It may
/// still answer heartbeats.
pub(crate) fn is_left_behind(metrics: &Metrics, peers: &Peers, id: u64) -> bool {
    let committed = metrics.cluster_committed.as_ref().map(|id| id.index);
    let is_out_of_service = peers.fresh_report(id).is_some_and(|report| report.health.is_out_of_service);
    is_out_of_service && matched_index(metrics, id) < committed
}

/// The voters that do not answer this replica's heartbeats, or this replica's pings if it does not lead.
pub(crate) fn silent_voters(metrics: &Metrics, peers: &Peers) -> Vec<u64> {
    let answers = |id: u64| match metrics.state {
        ServerState::Leader => alive(metrics, peers, id),
        _ => {
            id == metrics.id
                || peers.is_connected(id) && peers.silent_for(id).is_some_and(|time| time <= REPORTS_WITHIN)
        }
    };
    metrics.membership_config.voter_ids().filter(|id| !answers(*id)).collect()
}

/// The voters that answer, but could not take over as leader: they do not serve their own clients, or their committed
/// entries contradict those of the other replicas.
pub(crate) fn unready_voters(metrics: &Metrics, peers: &Peers, report: impl Fn(u64) -> Option<PeerReport>) -> Vec<u64> {
    let silent = silent_voters(metrics, peers);
    let is_unready = |id: &u64| {
        report(*id).is_some_and(|report| report.health.is_out_of_service || report.health.conflict.is_some())
    };
    metrics.membership_config.voter_ids().filter(|id| !silent.contains(id)).filter(is_unready).collect()
}

/// Whether a member has answered a message that the leader sent after `since`; the leader itself always has.
pub(crate) fn has_answered_since(metrics: &Metrics, id: u64, since: Instant) -> bool {
    let answered = metrics.heartbeat.as_ref().and_then(|all| all.get(&id)?.as_ref());
    id == metrics.id || answered.is_some_and(|at| **at >= since)
}

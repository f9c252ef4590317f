//! Finds out whether a majority with room can do without this replica, and takes the replica out of service while it
//! has stepped aside for its full disk. [`crate::disk::space`] has the rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::TypeConfigExt;

use crate::apply::state_machine::Raft;
use crate::base::host::until_next_check;
use crate::base::types::TypeConfig;
use crate::disk::space::{Need, Room, Space};
use crate::request::contact::Health;
use crate::transport::Peers;

const INTERVAL: Duration = Duration::from_millis(500);
/// For this long after the start, a voter that has not reported yet counts as having room. Otherwise each start of a
/// full replica would make the leader refuse writes for a moment.
const FIRST_REPORTS_WITHIN: Duration = Duration::from_secs(2);

/// Runs until the replica stops.
pub(crate) async fn step_aside_while_full(raft: Raft, peers: Arc<Peers>, space: Space, health: Arc<Health>) {
    let reports_due = TypeConfig::now() + FIRST_REPORTS_WITHIN;
    loop {
        let is_starting = TypeConfig::now() < reports_due;
        let has_room = |id| is_starting && peers.report(id).is_none() || serves_with_room(&peers, id);

        let (own_id, state, members) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.id, metrics.state, Arc::clone(&metrics.membership_config))
        };
        space.note_need(judge_need(own_id, members.get_joint_config(), has_room));
        health.note_aside(state != ServerState::Leader && space.is_aside());

        TypeConfig::sleep(until_next_check(INTERVAL)).await;
    }
}

/// Whether a voter can be relied on to store new entries. Whatever keeps it from that, such as a bad link to the
/// leader, also takes it out of service.
fn serves_with_room(peers: &Peers, id: u64) -> bool {
    let Some(report) = peers.fresh_report(id) else { return false };
    let serves = peers.is_connected(id) && !report.health.is_out_of_service && report.health.conflict.is_none();
    serves && report.room <= Some(Room::Enough)
}

/// `configs` has the voters; during a change of the members there are two sets, each of which needs a majority.
fn judge_need(own_id: u64, configs: &[BTreeSet<u64>], has_room: impl Fn(u64) -> bool) -> Need {
    let needs_this_replica = |voters: &BTreeSet<u64>| {
        let others_with_room = voters.iter().filter(|id| **id != own_id && has_room(**id)).count();
        voters.contains(&own_id) && others_with_room <= voters.len() / 2
    };
    if configs.iter().any(needs_this_replica) { Need::Needed } else { Need::Dispensable }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_is_needed_unless_the_others_with_room_are_a_majority() {
        type Ids = &'static [u64];
        let cases: [(&[Ids], Ids, Need); 10] = [
            (&[&[1]], &[1], Need::Needed),
            (&[&[1, 2]], &[2], Need::Needed),
            (&[&[1, 2, 3]], &[2, 3], Need::Dispensable),
            (&[&[1, 2, 3]], &[1, 2], Need::Needed),
            (&[&[1, 2, 3]], &[2, 4], Need::Needed),
            (&[&[1, 2, 3, 4, 5]], &[3, 4, 5], Need::Dispensable),
            (&[&[1, 2, 3, 4, 5]], &[4, 5], Need::Needed),
            (&[&[1, 2, 3], &[1, 2]], &[2, 3], Need::Needed),
            (&[&[2, 3, 4]], &[], Need::Dispensable),
            (&[], &[], Need::Dispensable),
        ];
        for (configs, with_room, need) in cases {
            let configs: Vec<BTreeSet<u64>> = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
            assert_eq!(judge_need(1, &configs, |id| with_room.contains(&id)), need, "{with_room:?} of {configs:?}");
        }
    }
}

//! Turns what this replica knows about itself and its peers into the [`Voter`]s that [`choice`] compares, and asks it
//! whether this replica lets the others start an election first.

use std::collections::BTreeSet;

use super::Lease;
use super::choice::{self, Voter};
use crate::base::types::Metrics;
use crate::disk::Disk;
use crate::disk::space::Room;
use crate::election::loading::Loading;
use crate::transport::Peers;
use crate::transport::liveness::{alive, is_left_behind, matched_index};
use crate::transport::reach::Reach;

/// Describes this replica as one that serves. A link counts until it is known to be broken, so that a report that is
/// merely missing moves no leadership.
pub(crate) fn describe_self(disk: &Disk, lease: &Lease, metrics: &Metrics, peers: &Peers) -> Voter {
    let speed = disk.speed();
    Voter {
        id: metrics.id,
        has_reported: true,
        linked_voters: Some(Reach::new(metrics, peers).linked_voters_max()),
        room: disk.space.room(),
        disk_is_slow: speed.is_slow,
        sync: speed.slowest_sync,
        is_loading: lease.loading.is_loading(),
        is_out_of_service: false,
        has_stepped_down: lease.has_stepped_down(),
        follows: true,
        lag_entries: 0,
    }
}

/// Describes the voters that could replace the current leader, apart from this replica. During a membership change,
/// these are the voters after it.
pub(crate) fn describe_others(metrics: &Metrics, peers: &Peers) -> Vec<Voter> {
    let voters = metrics.membership_config.get_joint_config().last().into_iter().flatten().copied();
    let others = voters.filter(|id| *id != metrics.id && Some(*id) != metrics.current_leader);
    others.map(|id| describe_peer(metrics, peers, id)).collect()
}

fn describe_peer(metrics: &Metrics, peers: &Peers, id: u64) -> Voter {
    let report = peers.fresh_report(id);
    let report = report.as_ref();

    // A voter whose next entry is purged needs a snapshot, however few entries it lacks.
    let purged = metrics.purged.map_or(0, |purged| purged.index);
    let matched = matched_index(metrics, id).filter(|matched| *matched >= purged);
    let last = metrics.last_log_index.unwrap_or(0);

    Voter {
        id,
        has_reported: report.is_some(),
        linked_voters: report.and_then(|report| report.linked_voters),
        room: report.and_then(|report| report.room).unwrap_or(Room::Enough),
        disk_is_slow: report.is_some_and(|report| report.disk_is_slow),
        sync: report.and_then(|report| report.health.slowest_sync),
        is_loading: report.and_then(|report| report.health.is_loading).unwrap_or(true),
        is_out_of_service: report.is_some_and(|report| report.health.is_out_of_service),
        has_stepped_down: report.is_some_and(|report| report.health.has_stepped_down),
        follows: alive(metrics, peers, id) && !is_left_behind(metrics, peers, id),
        lag_entries: matched.map_or(u64::MAX, |matched| last.saturating_sub(matched)),
    }
}

/// Whether other replicas should start an election first, because one of them would be a better leader.
pub(crate) fn campaigns_last(disk: &Disk, lease: &Lease, metrics: &Metrics, peers: &Peers) -> bool {
    choice::campaigns_last(&describe_self(disk, lease, metrics, peers), &describe_others(metrics, peers))
}

/// Whether this replica is still loading its indexes while another voter could lead at once. It then starts an election
/// a little later, just enough for that voter to go first.
pub(crate) fn campaigns_after_loaded(loading: &Loading, metrics: &Metrics, peers: &Peers) -> bool {
    loading.is_loading() && !list_loaded_voters(metrics, peers).is_empty()
}

/// The other voters that could lead at once. The current leader does not count.
pub(crate) fn list_loaded_voters(metrics: &Metrics, peers: &Peers) -> BTreeSet<u64> {
    let loaded = describe_others(metrics, peers).into_iter().filter(Voter::could_lead_at_once);
    loaded.map(|voter| voter.id).collect()
}

#[cfg(all(test, not(simulated)))]
mod tests {
    use std::collections::BTreeMap;
    use std::net::TcpListener;
    use std::sync::Arc;
    use std::time::Duration;

    use openraft::{Membership, StoredMembership};
    use quilt_proto::ReplicaId;
    use tokio::runtime::Handle;
    use tokio::sync::mpsc;

    use super::*;
    use crate::base::peer::PingReply;
    use crate::base::settings::Timing;
    use crate::base::types::Node;
    use crate::election::Delays;
    use crate::transport::authority::Authority;
    use crate::transport::connection::Connection;
    use crate::transport::{Dialer, Tls};

    /// Returns the view of replica 1 of two voters, and its connection to replica 2, which listens and never answers.
    fn two_voters(listener: &TcpListener) -> (Metrics, Peers, Arc<Connection>) {
        let address = listener.local_addr().expect("bound").to_string();
        let (resets, _unused) = mpsc::unbounded_channel();
        let id = ReplicaId(1);
        let tls = Arc::new(Tls::new(id, Authority::new().identity(id)).expect("its own certificate"));
        let cluster = "test".to_owned();
        let apart = Handle::current();
        let peers = Peers::new(Some(Dialer { id, cluster, epoch: 0, tls, resets, apart }));
        let voter = peers.connect(2, &address).expect("an address");

        let nodes = BTreeMap::from([(1, Node::default()), (2, Node::default())]);
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("every voter is a node");
        let mut metrics = Metrics::new_initial(1);
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        (metrics, peers, voter)
    }

    /// A replica with little room lets a voter with more room go first, but only while that voter reports.
    #[tokio::test]
    async fn a_silent_voter_holds_nobody_back() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let (metrics, peers, voter) = two_voters(&listener);

        let lease = Lease::new(Arc::new(Delays::new(Timing::default())));
        let disk = Disk::default();
        disk.space.set(Room::Low);
        assert!(!campaigns_last(&disk, &lease, &metrics, &peers), "the voter has not reported yet");

        voter.note_report(&PingReply { disk_room: Room::Enough.code(), ..PingReply::default() });
        assert!(campaigns_last(&disk, &lease, &metrics, &peers));
        assert_eq!(peers.room(2), Some(Room::Enough));

        voter.age_report(Duration::from_secs(4));
        assert!(!campaigns_last(&disk, &lease, &metrics, &peers), "the voter is silent");
        assert_eq!(peers.room(2), None);
    }

    #[tokio::test]
    async fn a_loading_replica_waits_only_for_a_voter_that_could_lead_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let (mut metrics, peers, voter) = two_voters(&listener);
        let loading = Loading::default();
        let guard = loading.begin();
        let loaded = || PingReply { is_loading: Some(false), ..PingReply::default() };

        for (report, waits, case) in [
            (PingReply::default(), false, "an earlier release"),
            (PingReply { is_loading: Some(true), ..loaded() }, false, "it loads too"),
            (PingReply { disk_is_slow: true, ..loaded() }, false, "a slow disk"),
            (PingReply { disk_room: Room::Low.code(), ..loaded() }, false, "a full disk"),
            (PingReply { linked_voters: Some(0), ..loaded() }, false, "no majority"),
            (PingReply { is_out_of_service: true, ..loaded() }, false, "out of service"),
            (PingReply { has_stepped_down: true, ..loaded() }, false, "it has failed as leader"),
            (loaded(), true, "it is fit"),
        ] {
            voter.note_report(&report);
            assert_eq!(campaigns_after_loaded(&loading, &metrics, &peers), waits, "{case}");
        }

        voter.presume_restart();
        assert!(!campaigns_after_loaded(&loading, &metrics, &peers), "the report may be of an earlier process");

        voter.note_report(&loaded());
        metrics.current_leader = Some(2);
        assert!(!campaigns_after_loaded(&loading, &metrics, &peers), "the election replaces that voter");

        metrics.current_leader = None;
        drop(guard);
        assert!(!campaigns_after_loaded(&loading, &metrics, &peers), "this replica has its indexes");
    }
}

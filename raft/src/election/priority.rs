//! Decides whether this replica lets the other voters start an election first.

use std::collections::BTreeSet;

use crate::base::types::Metrics;
use crate::disk::Disk;
use crate::disk::space::Room;
use crate::election::loading::Loading;
use crate::transport::Peers;
use crate::transport::reach::Reach;

/// Whether other replicas should start an election first: their disks are faster or have more room, or they reach
/// a majority and this one does not.
pub(crate) fn campaigns_last(disk: &Disk, metrics: &Metrics, peers: &Peers) -> bool {
    let own = disk.space.room();
    let has_more_room = |id| peers.room(id).is_some_and(|room| room < own);
    let mut others = metrics.membership_config.voter_ids().filter(|id| *id != metrics.id);
    disk.is_slow()
        || own > Room::Enough && others.any(has_more_room)
        || Reach::new(metrics, peers).successor().is_some()
}

/// Whether this replica is still loading its indexes while another voter could lead at once. It then starts an election
/// a little later, just enough for that voter to go first.
pub(crate) fn campaigns_after_loaded(loading: &Loading, metrics: &Metrics, peers: &Peers) -> bool {
    loading.is_loading() && !list_loaded_voters(metrics, peers).is_empty()
}

/// The other voters that report that they have their indexes, and nothing that would make them a bad leader. The
/// current leader does not count.
pub(crate) fn list_loaded_voters(metrics: &Metrics, peers: &Peers) -> BTreeSet<u64> {
    let is_loaded = |id: &u64| {
        let Some(report) = peers.fresh_report(*id) else { return false };
        let has_good_disk = !report.disk_is_slow && report.room <= Some(Room::Enough);
        let serves = !report.health.is_out_of_service && report.linked_voters != Some(0);
        report.health.is_loading == Some(false) && has_good_disk && serves
    };

    let others = metrics.membership_config.voter_ids().filter(|id| Some(*id) != metrics.current_leader);
    others.filter(is_loaded).collect()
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
    use crate::base::types::Node;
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

        let disk = Disk::default();
        disk.space.set(Room::Low);
        assert!(!campaigns_last(&disk, &metrics, &peers), "the voter has not reported yet");

        voter.note_report(&PingReply { disk_room: Room::Enough.code(), ..PingReply::default() });
        assert!(campaigns_last(&disk, &metrics, &peers));
        assert_eq!(peers.room(2), Some(Room::Enough));

        voter.age_report(Duration::from_secs(4));
        assert!(!campaigns_last(&disk, &metrics, &peers), "the voter is silent");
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

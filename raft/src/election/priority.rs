//! Decides whether this replica lets the other voters start an election first.

use crate::base::types::Metrics;
use crate::disk::Disk;
use crate::disk::space::Room;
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

#[cfg(all(test, not(simulated)))]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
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
    use crate::transport::{Dialer, Tls};

    /// A replica with little room lets a voter with more room go first, but only while that voter reports.
    #[tokio::test]
    async fn a_silent_voter_holds_nobody_back() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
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
}

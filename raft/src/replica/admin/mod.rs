//! [`Admin`]: changes to the control plane itself. Unless a method says otherwise, any replica accepts such a change
//! and the leader carries it out. Repeating a change is safe.
//!
//! A *row* is one key with its value in the database that stores the state.

mod reply;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ChangeMembers;
use openraft::errors::{InitializeError, RaftError};
use openraft::type_config::TypeConfigExt;
use prost::Message;
use quilt_proto::state::{Compact, DropCluster};
use quilt_proto::{ClusterId, ReplicaId, Revision, command};
use quilt_state::limits::COMPACT_ROWS_MAX;

use crate::apply::retention::take_snapshot;
use crate::base::duration::millis;
use crate::base::error::{AdminError, AskError};
use crate::base::peer::{AdminReply, AdminRequest, Member, admin_request::Change};
use crate::base::types::{Node, TypeConfig};
use crate::leader::membership::{Changed, FullDisk, Membership};
use crate::replica::Replica;
use crate::request::proposer::{Proposer, Refused};
use crate::request::service::ADMIN_SERVICE;

/// Time limit of a membership change: it waits for the change before it, then for two rounds of consensus.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit of every other change.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for a replica to take over leadership before asking it again.
const TRANSFER_ATTEMPT: Duration = Duration::from_secs(2);
/// The leader enforces the time limit itself; wait a little longer to receive its answer.
const ANSWER_MARGIN: Duration = Duration::from_secs(1);
/// Pause before retrying with the next leader.
const RETRY_AFTER: Duration = Duration::from_millis(25);

/// Changes to the control plane itself.
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) replica: Replica,
}

impl Admin {
    /// Initializes a new control plane with these voters, starting on this replica.
    ///
    /// All voters may call this method at the same time, with the same `members`: a replica that has already been
    /// initialized by another voter's call stays as it is.
    ///
    /// # Errors
    /// This replica is not among the members, or it belongs to a control plane with different members.
    pub async fn initialize(&self, members: BTreeMap<ReplicaId, String>) -> Result<(), AdminError> {
        let raft = self.replica.raft().clone();
        let nodes: BTreeMap<u64, Node> = members.into_iter().map(|(id, address)| (id.0, Node::new(address))).collect();
        let wanted = nodes.clone();

        match self.run(async move { raft.initialize(nodes).await }).await? {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => self.verify_members(wanted).await,
            Err(RaftError::APIError(error)) => Err(AdminError::Refused(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(AdminError::Stopped),
        }
    }

    /// Succeeds if the control plane that this replica already belongs to has exactly these voters.
    async fn verify_members(&self, wanted: BTreeMap<u64, Node>) -> Result<(), AdminError> {
        let raft = self.replica.raft().clone();
        // A replica that has only voted so far learns the members from the first entry it receives.
        let known = self.run(async move {
            let wait = raft.wait(Some(TIMEOUT));
            wait.metrics(|now| now.membership_config.nodes().next().is_some(), "membership is known").await
        });
        let membership = known
            .await?
            .map_err(|_| AdminError::Timeout("no log entry arrived from the replica that this one voted for".into()))?
            .membership_config;

        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let is_same = voters.iter().eq(wanted.keys()) && membership.nodes().eq(&wanted);
        if is_same {
            return Ok(());
        }

        let listed = |(id, node): (&u64, &Node)| format!("{id} at {}", node.addr);
        let held: Vec<String> = membership.nodes().map(listed).collect();
        let asked: Vec<String> = wanted.iter().map(listed).collect();
        Err(AdminError::Refused(format!(
            "this replica already belongs to a control plane of replicas {}; it cannot initialize one of {}",
            held.join(", "),
            asked.join(", ")
        )))
    }

    /// Whether this replica belongs to a control plane yet.
    ///
    /// # Errors
    /// The replica has stopped.
    pub async fn is_initialized(&self) -> Result<bool, AdminError> {
        let raft = self.replica.raft().clone();
        self.run(async move { raft.is_initialized().await }).await?.map_err(|_| AdminError::Stopped)
    }

    /// Adds a replica as a learner: it receives the log and does not vote. It need not be running yet.
    ///
    /// # Errors
    /// See [`AdminError`]; [`AdminError::Refused`] when the replica already is a member with another address.
    pub async fn add_learner(&self, id: ReplicaId, address: String) -> Result<(), AdminError> {
        self.ask(Change::AddLearner(Member { id: id.0, address }), CHANGE_TIMEOUT).await.map(drop)
    }

    /// Changes the address at which peers reach this replica. Works on the leader only, and is meant for a control
    /// plane with a single member.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn set_own_address(&self, address: String) -> Result<(), AdminError> {
        let raft = self.replica.raft().clone();
        let change = ChangeMembers::SetNodes(BTreeMap::from([(self.replica.id().0, Node::new(address))]));
        let changed = self.run(async move { raft.change_membership(change, true).await.map(drop) }).await?;
        changed.map_err(|error| AdminError::Refused(error.to_string()))
    }

    /// Promotes a learner to voter once it has caught up with the current end of the log.
    ///
    /// # Errors
    /// See [`AdminError`]; [`AdminError::Timeout`] when the learner has not caught up within `timeout`.
    pub async fn promote(&self, id: ReplicaId, timeout: Duration) -> Result<(), AdminError> {
        self.ask(Change::Promote(id.0), timeout).await.map(drop)
    }

    /// Demotes a voter to learner: it still receives the log.
    ///
    /// # Errors
    /// See [`AdminError`]; [`AdminError::Unsafe`] when the remaining voters would have no quorum.
    pub async fn demote(&self, id: ReplicaId) -> Result<(), AdminError> {
        self.ask(Change::Demote(id.0), CHANGE_TIMEOUT).await.map(drop)
    }

    /// Removes a replica permanently. Its id must never be used again.
    ///
    /// # Errors
    /// See [`AdminError`]; [`AdminError::Unsafe`] when the remaining voters would have no quorum.
    pub async fn remove(&self, id: ReplicaId) -> Result<(), AdminError> {
        self.ask(Change::Remove(id.0), CHANGE_TIMEOUT).await.map(drop)
    }

    /// Transfers leadership to a voter. When none is named, the leader picks the best voter: room on its disk, a disk
    /// that is not slow, and the most complete log. Returns the new leader's id; that replica may have lost leadership
    /// again by the time this returns.
    ///
    /// # Errors
    /// See [`AdminError`]; [`AdminError::FullDisk`] when the new leader's disk would have less room than the current
    /// leader's.
    pub async fn transfer_leadership(&self, to: Option<ReplicaId>) -> Result<ReplicaId, AdminError> {
        self.transfer(to, FullDisk::Refused).await
    }

    /// Like [`Self::transfer_leadership`], but also accepts a replica whose disk has less room.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn transfer_leadership_anyway(&self, to: Option<ReplicaId>) -> Result<ReplicaId, AdminError> {
        self.transfer(to, FullDisk::Accepted).await
    }

    async fn transfer(&self, to: Option<ReplicaId>, full: FullDisk) -> Result<ReplicaId, AdminError> {
        use openraft::Instant as _;

        let began = TypeConfig::now();
        let mut to = to.map_or(0, |to| to.0);
        loop {
            to = self.ask_about(Change::TransferTo(to), full, TIMEOUT).await?;

            let mut destination = self.replica.destination();
            let moved = async { destination.wait_for(|now| now.leader == Some(to)).await.map(drop) };
            match TypeConfig::timeout(TRANSFER_ATTEMPT, moved).await {
                Ok(Ok(())) => return Ok(ReplicaId(to)),
                Ok(Err(_)) => return Err(AdminError::Stopped),
                // Ask again: a replica whose log is not complete yet declines to take over, and only this loop repeats
                // the request.
                Err(_) if began.elapsed() < TIMEOUT => {}
                Err(_) => {
                    return Err(AdminError::Timeout(format!(
                        "replica {to} was asked to take over leadership and has not done so yet"
                    )));
                }
            }
        }
    }

    /// Makes this replica's newest snapshot cover everything applied here so far.
    ///
    /// # Errors
    /// Nothing has been applied here yet; see [`AdminError`].
    pub async fn snapshot(&self) -> Result<(), AdminError> {
        let raft = self.replica.raft().clone();
        let index = self.replica.applied().mark().index;
        if index == 0 {
            return Err(AdminError::Refused(
                "nothing has been applied here yet, so there is no state to snapshot".into(),
            ));
        }

        self.replica.retention().snapshots.allow_pauses(Duration::ZERO);
        self.run(async move { take_snapshot(&raft, index, TIMEOUT).await }).await?
    }

    /// Purges this replica's log down to about `keep_bytes`, but only entries that both the stored state and a snapshot
    /// cover. Returns the last index purged, if any.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn purge_log(&self, keep_bytes: u64) -> Result<Option<u64>, AdminError> {
        let retention = self.replica.retention().clone();
        self.run(async move { retention.purge(keep_bytes).await }).await?.map_err(AdminError::Refused)
    }

    /// Deletes a whole Kubernetes cluster. The cluster is unreadable at once, and its rows are removed in the
    /// background. Its id is never used again.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn drop_cluster(&self, cluster: ClusterId) -> Result<(), AdminError> {
        self.ask(Change::DropCluster(cluster.0), TIMEOUT).await.map(drop)
    }

    /// Removes a cluster's history up to the revision `floor` now, as the leader otherwise does once that history is
    /// old. Works on the leader only. Reads at older revisions and watches from them fail as compacted.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn compact(&self, cluster: &ClusterId, floor: Revision) -> Result<(), AdminError> {
        let applied = Arc::clone(self.replica.applied());
        let proposer = Arc::clone(self.replica.proposer());
        let leader = self.replica.status().leader;
        let cluster = cluster.0.clone();

        let compacted = self.run(async move {
            while applied.horizon().floor(&cluster) < floor {
                let compact = Compact { cluster: cluster.clone(), floor: floor.get(), limit: COMPACT_ROWS_MAX };
                let done = proposer.command(command::Kind::Compact(compact));
                let done = done.map_err(|_: Refused| AdminError::NotLeader { leader })?;
                match TypeConfig::timeout(TIMEOUT, done).await {
                    Ok(Ok(true)) => {}
                    Ok(_) => return Err(AdminError::NotLeader { leader }),
                    Err(_) => return Err(AdminError::Timeout("the compaction is still under way".into())),
                }
            }
            Ok(())
        });
        compacted.await?
    }

    /// Runs a future on the replica's own runtime.
    async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Result<T, AdminError> {
        self.replica.on_runtime(work).await.map_err(|_| AdminError::Stopped)
    }

    async fn ask(&self, change: Change, timeout: Duration) -> Result<u64, AdminError> {
        self.ask_about(change, FullDisk::Refused, timeout).await
    }

    /// Asks the leader, and retries with the next leader while leadership moves. Returns the id of the replica that the
    /// change applies to.
    async fn ask_about(&self, change: Change, full: FullDisk, timeout: Duration) -> Result<u64, AdminError> {
        use openraft::Instant as _;

        let began = TypeConfig::now();
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            let request = AdminRequest {
                change: Some(change.clone()),
                accept_full_disk: full == FullDisk::Accepted,
                patience_ms: millis(left),
            };
            let body = request.encode_to_vec().into();

            let asked = self.replica.ask_leader(ADMIN_SERVICE, body, left + ANSWER_MARGIN).await;
            let reply = match asked {
                Ok(reply) => reply,
                Err(AskError::NoLeader) => return Err(AdminError::NotLeader { leader: self.replica.status().leader }),
                Err(AskError::Stopped) => return Err(AdminError::Stopped),
                Err(error) => return Err(AdminError::Refused(error.to_string())),
            };

            let reply = AdminReply::decode(reply).map_err(|error| AdminError::Refused(error.to_string()))?;
            match reply::decode(reply) {
                Ok(Changed::Done(id)) => return Ok(id),
                Ok(Changed::Moved) | Err(AdminError::NotLeader { .. }) if !left.is_zero() => {
                    TypeConfig::sleep(RETRY_AFTER).await;
                }
                Ok(Changed::Moved) => return Err(AdminError::NotLeader { leader: None }),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Carries out a change on the leader.
pub(crate) async fn serve(membership: &Membership, proposer: &Proposer, body: Bytes) -> Result<Bytes, String> {
    let request = AdminRequest::decode(body).map_err(|error| error.to_string())?;
    let timeout = Duration::from_millis(request.patience_ms);
    let full = if request.accept_full_disk { FullDisk::Accepted } else { FullDisk::Refused };

    let done = match request.change.ok_or("this release does not know the requested change")? {
        Change::AddLearner(member) => membership.add_learner(member).await,
        Change::Promote(id) => membership.promote(id, timeout).await,
        Change::Demote(id) => membership.demote(id).await,
        Change::Remove(id) => membership.remove(id).await,
        Change::TransferTo(id) => membership.transfer(Some(id).filter(|id| *id != 0), full).await,
        Change::DropCluster(cluster) => drop_cluster(proposer, cluster).await,
    };

    Ok(reply::encode(done).encode_to_vec().into())
}

async fn drop_cluster(proposer: &Proposer, cluster: String) -> Result<Changed, AdminError> {
    if cluster.is_empty() {
        return Err(AdminError::Refused("the tenant range cannot be dropped".into()));
    }

    match proposer.command(command::Kind::DropCluster(DropCluster { cluster })) {
        Ok(done) => done.await.map(|_| Changed::Done(0)).map_err(|_| AdminError::NotLeader { leader: None }),
        Err(Refused::NotLeader) => Err(AdminError::NotLeader { leader: None }),
        Err(Refused::Overloaded(limit)) => {
            Err(AdminError::Refused(format!("the leader is overloaded: limit {limit} is reached")))
        }
    }
}

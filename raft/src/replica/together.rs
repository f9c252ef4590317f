//! [`Proposals`]: writes of the controllers and the scheduler that share one log entry, and so one sync on each replica.

use std::pin::pin;

use futures::future::{BoxFuture, Either, join_all, select};
use quilt_proto::Txn;
use tokio::sync::oneshot;

use super::{Decision, Replica};
use crate::base::error::ProposeError;
use crate::base::leader_id::LeaderId;

type OutcomeSender = oneshot::Sender<Result<Decision, ProposeError>>;

/// Transactions for [`Replica::propose_local`]. Each is applied or rejected on its own. They share a log entry, in the
/// order in which they were added, as far as the entry and the tenant's share of writes have room for them.
///
/// They are proposed when this value is dropped, so none is lost while it is passed from one task to another.
pub struct Proposals {
    replica: Replica,
    leader: LeaderId,
    writes: Vec<(Txn, OutcomeSender)>,
}

impl Proposals {
    #[must_use]
    pub const fn new(replica: Replica, leader: LeaderId) -> Self {
        Self { replica, leader, writes: Vec::new() }
    }

    /// Adds a transaction, and returns its outcome. If that future is dropped in time, the transaction is not proposed.
    pub fn add(&mut self, txn: Txn) -> BoxFuture<'static, Result<Decision, ProposeError>> {
        let (sender, outcome) = oneshot::channel();
        self.writes.push((txn, sender));
        Box::pin(async { outcome.await.unwrap_or(Err(ProposeError::Stopped)) })
    }

    /// The leadership under which the transactions are proposed.
    #[must_use]
    pub const fn leader(&self) -> LeaderId {
        self.leader
    }

    pub fn list_txns(&self) -> impl Iterator<Item = &Txn> {
        self.writes.iter().map(|(txn, _)| txn)
    }

    /// Proposes the transactions.
    pub fn propose(self) {
        drop(self);
    }
}

impl Drop for Proposals {
    fn drop(&mut self) {
        let Self { replica, leader, writes } = self;
        if writes.is_empty() {
            return;
        }

        // The proposer runs on the Raft thread too, so it cannot close an entry before this task has queued all writes.
        let writes = writes.drain(..).map(|(txn, sender)| replica.clone().propose_and_report(*leader, txn, sender));
        drop(replica.on_runtime(join_all(writes)));
    }
}

impl Replica {
    /// Proposes a transaction, unless the receiver of its outcome is dropped first.
    async fn propose_and_report(self, leader: LeaderId, txn: Txn, mut sender: OutcomeSender) {
        let outcome = match select(pin!(sender.closed()), pin!(self.propose_local(leader, txn))).await {
            Either::Left(_) => return,
            Either::Right((outcome, _)) => outcome,
        };

        // The receiver may have been dropped since.
        let _ = sender.send(outcome);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::try_join_all;
    use quilt_proto::{Compare, Key, Op, ReplicaId};

    use super::*;

    #[tokio::test]
    async fn transactions_share_an_entry_and_keep_their_outcomes() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let leader = replica.leadership().borrow().held().expect("it leads");
        let create = |name: &str| {
            let key = Key::new("c", "", "things", "", name).expect("valid");
            Txn::new(vec![Compare::absent(&key)], vec![Op::put(&key, "value")])
        };
        let before = replica.status().applied_index;

        let mut proposals = Proposals::new(replica.clone(), leader);
        let outcomes = ["a", "b", "a", "c"].map(|name| proposals.add(create(name)));
        proposals.propose();
        let decisions = try_join_all(outcomes).await.expect("decided");

        let applied = decisions.iter().map(|decision| matches!(decision, Decision::Applied { .. }));
        assert_eq!(Vec::from_iter(applied), [true, true, false, true]);
        assert_eq!(replica.status().applied_index, before + 1);
        replica.shutdown().await;
    }
}

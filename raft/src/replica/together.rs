//! Proposes several writes of the controllers so that they share one log entry, and so one sync on each replica.

use std::pin::pin;

use futures::future::{BoxFuture, Either, join_all, select};
use quilt_proto::Txn;
use tokio::sync::oneshot;

use super::{Decision, Replica};
use crate::base::error::ProposeError;
use crate::base::leader_id::LeaderId;

impl Replica {
    /// Starts [`Replica::propose_local`] for each transaction, and returns their outcomes in the same order. Each
    /// transaction is applied or rejected on its own. They share a log entry, as far as the entry and the tenant's share
    /// of writes have room for them.
    #[must_use]
    pub fn propose_together(
        &self,
        leader: LeaderId,
        txns: Vec<Txn>,
    ) -> Vec<BoxFuture<'static, Result<Decision, ProposeError>>> {
        let mut writes = Vec::new();
        let mut outcomes: Vec<BoxFuture<'static, _>> = Vec::new();
        for txn in txns {
            let (sender, outcome) = oneshot::channel();
            writes.push(self.clone().propose_and_report(leader, txn, sender));
            outcomes.push(Box::pin(async { outcome.await.unwrap_or(Err(ProposeError::Stopped)) }));
        }

        // The proposer runs on the Raft thread too, so it cannot close an entry before this task has queued all writes.
        if !writes.is_empty() {
            drop(self.on_runtime(join_all(writes)));
        }
        outcomes
    }

    /// Proposes a transaction, unless the receiver of its outcome is dropped first.
    async fn propose_and_report(
        self,
        leader: LeaderId,
        txn: Txn,
        mut sender: oneshot::Sender<Result<Decision, ProposeError>>,
    ) {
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

        let outcomes = replica.propose_together(leader, ["a", "b", "a", "c"].map(create).into());
        let decisions = try_join_all(outcomes).await.expect("decided");

        let applied = decisions.iter().map(|decision| matches!(decision, Decision::Applied { .. }));
        assert_eq!(Vec::from_iter(applied), [true, true, false, true]);
        assert_eq!(replica.status().applied_index, before + 1);
        replica.shutdown().await;
    }
}

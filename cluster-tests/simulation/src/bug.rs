//! The bugs that can be planted into the simulation itself, to test that its invariants catch them: mistakes of a disk,
//! of the code that uses it, and of clients that propose transactions. The bugs that can be planted into `quilt-raft`
//! are in `cluster-tests/simulation/raft/src/mutants.rs`.

use std::cell::Cell;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// The log reports entries as durable before they are.
    AckBeforeSync,
    /// A vote is answered before it is durable.
    VoteNotSynced,
    /// A vote is written after entries that were appended later.
    VoteReordered,
    /// A failed sync is taken for a successful one.
    FailedSyncIgnored,
    /// Rows and the applied index are not written in one batch.
    AppliedIndexApart,
    /// Recovery takes the last whole record for a torn one.
    TailCutTooFar,
    /// The log writer also completes the appends that arrived during its sync.
    CompletedOutOfOrder,
    /// A purge of the log removes one entry more than it reports.
    PurgedTooFar,
    /// The log is purged to its end, regardless of what the state has persisted.
    PurgePastDurable,
    /// A store error loses the rows of an entry, and apply continues.
    WriteSkipped,
    /// The partial state that a crash leaves during a snapshot install is used as the state.
    HalfInstalled,
    /// A snapshot lacks the outcomes of answered requests.
    SessionsNotInSnapshot,
    /// A snapshot lacks the membership.
    MembershipNotInSnapshot,
    /// A pod is bound without comparing its revision.
    BindUnchecked,
    /// A transaction counts a use of a join token without comparing the token's revision.
    TokenUnchecked,
    /// A subnet that looks free is taken without the precondition that its key does not exist.
    SubnetUnchecked,
}

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

impl Bug {
    /// Plants one bug in everything that runs on this thread, or removes it.
    pub(crate) fn plant(which: Option<Self>) {
        PLANTED.set(which);
    }

    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

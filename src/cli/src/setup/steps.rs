//! The order of the steps by which a host joins a control plane and leaves it. `join` and `leave` perform them.
//!
//! Every step first looks at what exists, so a command that was killed is finished by running all steps again. The
//! order makes sure that the other hosts can serve between any two steps.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JoinStep {
    /// Writes the journal, which says what the host had before.
    Begin,
    /// Exchanges the token for the host's admin key.
    GetKey,
    AddLearner,
    StartReplica,
    RegisterNode,
    /// Gives the replica its vote. From here on, the other replicas may depend on this host.
    Promote,
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaveStep {
    /// Writes the journal, which has the addresses of the other replicas.
    Begin,
    /// This is the step that Raft may refuse, so nothing is lost before it.
    RemoveReplica,
    /// Comes before the node is deleted, because an agent with a join token would register again.
    RemoveServices,
    RemoveNode,
    /// Deletes the data that a failed join has written. Any other data stays.
    DeleteNewData,
    /// The steps before this one need the key.
    RevokeKeys,
    Finish,
}

pub(super) const JOIN: [JoinStep; 7] = {
    use JoinStep::{AddLearner, Begin, Finish, GetKey, Promote, RegisterNode, StartReplica};
    [Begin, GetKey, AddLearner, StartReplica, RegisterNode, Promote, Finish]
};

pub(super) const LEAVE: [LeaveStep; 7] = {
    use LeaveStep::{Begin, DeleteNewData, Finish, RemoveNode, RemoveReplica, RemoveServices, RevokeKeys};
    [Begin, RemoveReplica, RemoveServices, RemoveNode, DeleteNewData, RevokeKeys, Finish]
};

#[cfg(test)]
mod tests;

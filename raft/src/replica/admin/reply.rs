//! Encodes and decodes the reply in which the leader reports the result of a change to the control plane. A refusal
//! keeps its fields, so that the caller can explain it.

use quilt_proto::ReplicaId;

use crate::base::error::{AdminError, SilentVoter, UnsafeChange};
use crate::base::peer::admin_reply::Outcome;
use crate::base::peer::{self, AdminReply};
use crate::leader::membership::Changed;

pub(super) fn encode(changed: Result<Changed, AdminError>) -> AdminReply {
    let full_disk = matches!(changed, Err(AdminError::FullDisk { .. }));
    let outcome = match changed {
        Ok(Changed::Done(id)) => Outcome::Done(id),
        Ok(Changed::Moved) | Err(AdminError::NotLeader { .. }) => Outcome::Moved(true),
        Err(AdminError::UnknownMember { id, members }) => Outcome::UnknownMember(peer::UnknownMember {
            id: id.0,
            members: members.into_iter().map(|member| member.0).collect(),
        }),
        Err(AdminError::Unsafe(change)) => Outcome::Unsafe(peer::UnsafeChange {
            id: change.id.0,
            left: change.left,
            reachable: change.reachable,
            needed: change.needed,
            silent: change
                .silent
                .into_iter()
                .map(|voter| peer::SilentVoter { id: voter.id.0, silent_ms: voter.silent_ms })
                .collect(),
        }),
        Err(AdminError::Timeout(text)) => Outcome::TimedOut(text),
        Err(AdminError::Refused(text) | AdminError::FullDisk { alarm: text }) => Outcome::Refused(text),
        Err(error @ (AdminError::Propose(_) | AdminError::Stopped)) => Outcome::Refused(error.to_string()),
    };

    AdminReply { outcome: Some(outcome), full_disk }
}

pub(super) fn decode(reply: AdminReply) -> Result<Changed, AdminError> {
    match reply.outcome {
        Some(Outcome::Done(id)) => Ok(Changed::Done(id)),
        Some(Outcome::Moved(_)) => Ok(Changed::Moved),
        Some(Outcome::Refused(alarm)) if reply.full_disk => Err(AdminError::FullDisk { alarm }),
        Some(Outcome::Refused(text)) => Err(AdminError::Refused(text)),
        Some(Outcome::TimedOut(text)) => Err(AdminError::Timeout(text)),
        Some(Outcome::UnknownMember(unknown)) => Err(AdminError::UnknownMember {
            id: ReplicaId(unknown.id),
            members: unknown.members.into_iter().map(ReplicaId).collect(),
        }),
        Some(Outcome::Unsafe(change)) => Err(AdminError::Unsafe(UnsafeChange {
            id: ReplicaId(change.id),
            left: change.left,
            reachable: change.reachable,
            needed: change.needed,
            silent: change
                .silent
                .into_iter()
                .map(|voter| SilentVoter { id: ReplicaId(voter.id), silent_ms: voter.silent_ms })
                .collect(),
        })),
        None => Err(AdminError::Refused("the leader sent an answer that this release does not know".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Errors keep all their fields on the wire; `NotLeader` becomes "leadership moved", which the caller retries.
    #[test]
    fn refusals_keep_their_fields() {
        let silent = vec![SilentVoter { id: ReplicaId(3), silent_ms: Some(4200) }];
        let change = UnsafeChange { id: ReplicaId(2), left: 2, reachable: 1, needed: 2, silent };
        for error in [
            AdminError::Unsafe(change),
            AdminError::UnknownMember { id: ReplicaId(9), members: vec![ReplicaId(1)] },
            AdminError::Timeout("late".into()),
            AdminError::Refused("no".into()),
            AdminError::FullDisk { alarm: "the disk of replica 2 is full".into() },
        ] {
            assert_eq!(decode(encode(Err(error.clone()))), Err(error));
        }
        assert_eq!(decode(encode(Err(AdminError::NotLeader { leader: None }))), Ok(Changed::Moved));
    }
}

//! [`LeaderId`]: identifies one period in which one replica leads.

use quilt_proto::ReplicaId;

/// One leadership: a replica and the term in which it leads. No two leaderships have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize)]
pub struct LeaderId {
    pub term: u64,
    pub replica: ReplicaId,
}

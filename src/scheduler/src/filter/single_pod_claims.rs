//! The filter for the access mode `ReadWriteOncePod`: only one Pod in the whole cluster may use such a claim.

use super::Candidate;

const TAKEN: &str =
    "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";

pub(super) fn refuse(candidate: &Candidate<'_>) -> Option<String> {
    candidate.others.volumes.is_taken.then(|| TAKEN.to_owned())
}

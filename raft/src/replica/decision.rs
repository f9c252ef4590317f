//! [`Decision`]: the outcome of a transaction, as its proposer sees it.

use bytes::Bytes;
use quilt_proto::{Outcome, Revision, outcome};

use crate::base::error::ProposeError;

/// The decision on a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The whole transaction was applied. Unless it deletes ranges of keys, operation i has revision `first + i`.
    Applied {
        /// Revision of the first operation.
        first: Revision,
        /// Revision of the last operation, at which the state contains the whole transaction.
        last: Revision,
        /// The progress of each operation that deletes a range of keys, in order.
        ranges: Vec<DeletedRange>,
    },
    /// A compare (a precondition on a key's revision) failed, and nothing was changed.
    Rejected {
        /// Index of the first compare that failed.
        compare: usize,
        /// The key's current revision; zero when it is absent.
        mod_revision: Revision,
    },
}

/// Progress of a *delete-range*: an operation that deletes a range of keys, and may stop before the end of the range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedRange {
    pub deleted: u32,
    /// The key at which the next delete-range has to start; `None` when no key of the range is left.
    pub next: Option<Bytes>,
}

impl Decision {
    pub(super) fn from_outcome(outcome: Outcome) -> Result<Self, ProposeError> {
        match outcome.result {
            Some(outcome::Result::Applied(applied)) => Ok(Self::Applied {
                first: Revision::new(applied.first_revision),
                last: Revision::new(applied.last_revision),
                ranges: applied.ranges.into_iter().map(DeletedRange::from_message).collect(),
            }),
            Some(outcome::Result::Rejected(rejected)) => Ok(Self::Rejected {
                compare: usize::try_from(rejected.compare).unwrap_or(usize::MAX),
                mod_revision: Revision::new(rejected.mod_revision),
            }),
            Some(outcome::Result::Expired(_)) => Err(ProposeError::NotApplied),
            Some(outcome::Result::Invalid(text)) => Err(ProposeError::Invalid(text)),
            // An outcome from a later release: the transaction was decided, but this release cannot say how.
            None => Err(ProposeError::Unknown),
        }
    }
}

impl DeletedRange {
    fn from_message(range: quilt_proto::state::DeletedRange) -> Self {
        Self { deleted: range.deleted, next: Some(range.next).filter(|next| !next.is_empty()) }
    }
}

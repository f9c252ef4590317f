//! The work that a replica does only while it is the Raft leader, apart from replicating the log.
//!
//! - [`membership`]: adds, promotes, demotes and removes replicas, and transfers leadership on request.
//! - [`succession`]: hands over or steps down when another voter would be a better leader.
//! - [`feature_level`]: raises the *feature level*, the version of the log commands and stored formats that the
//!   replicas may use, once all members run a release of `quiltd` that supports the new level.
//! - [`housekeeping`]: removes expired keys, old versions of objects, and the data of deleted Kubernetes clusters.

pub(crate) mod feature_level;
pub(crate) mod housekeeping;
pub(crate) mod membership;
pub(crate) mod succession;

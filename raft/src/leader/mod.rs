//! The duties that only the leader has.
//!
//! - [`membership`]: adds, promotes, demotes and removes replicas, and transfers leadership.
//! - [`feature_level`]: raises the version of the commands and formats in use once all members support it.
//! - [`housekeeping`]: removes expired keys, old history and the data of deleted clusters.

pub(crate) mod feature_level;
pub(crate) mod housekeeping;
pub(crate) mod membership;

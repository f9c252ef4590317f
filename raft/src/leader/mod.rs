//! The layer `leader`.

pub(crate) mod feature_level;
pub(crate) mod housekeeping;
pub(crate) mod membership;

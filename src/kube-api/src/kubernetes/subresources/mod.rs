//! The subresources that need a handler of their own, such as `scale` and `eviction`. The reviews, such as TokenReview,
//! are here too: clients can create them, but they are never stored.

pub(crate) mod binding;
pub(crate) mod eviction;
pub(crate) mod finalize;
pub(crate) mod log;
pub(crate) mod review;
pub(crate) mod scale;
pub(crate) mod token;
pub(crate) mod token_review;

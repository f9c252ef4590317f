//! What a handler returns: a `Result<Reply, Problem>`.
//!
//! - `reply`: a successful response, with its status, body and `ETag`.
//! - `refuse`: constructors for the errors.

pub(crate) mod refuse;
pub(crate) mod reply;

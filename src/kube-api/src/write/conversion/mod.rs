//! Conversion of custom resources by the webhooks of their definitions.
//!
//! Reads convert the records that they are about to render, a page at a time. Writes are planned without waiting, so a plan
//! that lacks a conversion is discarded, and made again once the webhook has answered. What a webhook made of a stored
//! object is cached. Objects in the version of the request never need it, and neither do deletions.

mod cache;
mod hook;
mod planning;

pub(crate) use cache::ConversionCache;
pub use hook::Hook;
pub(super) use planning::Planning;

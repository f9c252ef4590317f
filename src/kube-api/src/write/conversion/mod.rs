//! Converts custom resources between API versions with the conversion webhooks of their CustomResourceDefinitions.
//!
//! Reads convert the records that they are about to render, a page at a time. The transaction of a write is computed
//! synchronously. If that needs a conversion which is not known yet, the result is discarded, and computed again once
//! the webhook has answered. Conversions of stored objects are cached. The webhook is never called for an object that
//! is stored in the version of the request, nor for a deletion.

mod cache;
mod hook;
mod planning;

pub(crate) use cache::ConversionCache;
pub use hook::Hook;
pub(super) use planning::WriteConversions;

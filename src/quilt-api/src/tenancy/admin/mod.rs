//! `/api/admin/...`: routes for the operator, which require an admin key.
//!
//! - `tenants`: creates, lists and disables tenants.
//! - `keys`: the API keys of a tenant. A tenant can also manage its own.
//! - `tokens`: short-lived JWTs of a tenant.
//! - `policies`: the *budget* of a tenant (the limits on what it may store), and the Pod Security level that all its
//!   new Pods must meet.
//! - `token_keys`: the keys that sign the service-account tokens of a cluster.

pub(crate) mod keys;
pub(crate) mod policies;
pub(crate) mod tenants;
pub(crate) mod token_keys;
pub(crate) mod tokens;

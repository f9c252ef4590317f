//! `/api/admin/...`: routes for the operator, which require the admin key.

pub(crate) mod keys;
pub(crate) mod policies;
pub(crate) mod tenants;
pub(crate) mod token_keys;
pub(crate) mod tokens;

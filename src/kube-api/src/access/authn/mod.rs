//! Authentication: finds the owner of an API key, admin key, token or client certificate.
//!
//! Except for [`external`] services, authentication is synchronous and reads one view of the state. The caller chooses
//! the view, which may be stale and lack a new credential. So the caller repeats the check on a linearizable view
//! before it refuses a request. Start with [`credential`], which tries each kind of credential.

mod admin_key;
pub(crate) mod bootstrap_token;
pub mod bound;
pub(crate) mod certificate;
pub(crate) mod certificate_authority;
pub mod console_token;
pub mod credential;
pub mod der;
pub mod external;
pub mod issuer;
pub mod jwt;
pub(crate) mod logins;
mod oidc;
pub mod role;
pub mod secret;
pub(crate) mod service_account;
pub mod service_account_claims;
pub mod service_account_issuer;
mod signatures;
pub mod tenant_token;
pub mod token;
mod webhook_review;

pub use admin_key::AdminKey;
pub use bound::Bound;
pub use certificate::ClientCertificate;
pub use credential::{Authenticated, PresentedKeys, Principal};
pub use role::{LimitedKey, Role};
pub use secret::{Digest, Secret, SecretKind};
pub use token::spent_by_restore;

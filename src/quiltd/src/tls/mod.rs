//! Certificates of the control plane, and their files.

pub(crate) mod any_client;
pub(crate) mod authority;
pub(crate) mod files;
pub(crate) mod live;
pub(crate) mod validity;

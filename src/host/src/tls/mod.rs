//! Certificates of the control plane, and their files.

pub(crate) mod any_client;
pub mod authority;
pub mod files;
pub mod live;
pub mod reported;
pub mod validity;

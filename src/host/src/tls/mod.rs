//! The X.509 certificates of the control plane: issuing them ([`authority`]), inspecting them ([`validity`]), their
//! [`files`], and their use in TLS ([`live`], [`sni`]).

pub(crate) mod any_client;
pub mod authority;
pub mod files;
pub mod live;
pub mod reported;
pub mod sni;
pub mod validity;

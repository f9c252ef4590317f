//! Loops that the leader runs for the API itself. Those that act on users' objects are controllers.

pub mod api_services;
pub mod endpoints;
mod extension_authentication;
pub mod joining;
pub(crate) mod kubelets;
mod rounds;

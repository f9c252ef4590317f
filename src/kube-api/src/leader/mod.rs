//! Background loops that the leader runs for the API itself: the endpoints of the replicas, aggregated APIs, and the
//! joining and metrics of kubelets. Loops that act on users' objects are in `quilt-controllers`.

pub mod api_services;
pub mod endpoints;
mod extension_authentication;
pub mod joining;
pub(crate) mod kubelets;
mod rounds;

//! The agent's connections to the control plane. Only the public HTTP API is used.
//!
//! | module | job |
//! | --- | --- |
//! | [`session`] | the requests of a registered node |
//! | [`client`] | sends one request, and fails over to another replica if necessary |
//! | [`replicas`] | knows the addresses of the replicas and which of them are ready |
//! | [`events`] | sends Kubernetes Events about pods in batches |
//! | [`gateway`] | forwards the connections of containers to a replica that is ready |
//! | [`passthrough`] | carries those connections through a reverse proxy that ends TLS |
//! | [`tunnel`] | keeps open the connection through which replicas reach the node |
//! | [`roots`] | reads the CAs by which a client verifies the control plane |

pub(crate) mod client;
pub(crate) mod events;
pub mod gateway;
mod passthrough;
pub mod replicas;
pub mod roots;
pub(crate) mod session;
pub(crate) mod tunnel;

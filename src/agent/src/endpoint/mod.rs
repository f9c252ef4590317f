//! What the node serves to replicas and to scrapers of metrics, under the paths of a kubelet.
//!
//! | module | job |
//! | --- | --- |
//! | [`kubelet`] | the HTTPS server: authenticates and routes requests, and serves container logs |
//! | [`streaming`] | `exec`, `attach` and port forwarding |
//! | [`metrics`] | the metrics of the agent, the host and the containers |
//! | [`usage`] | measures the use of CPU and memory, for the metrics and for heartbeats |

pub(crate) mod kubelet;
pub mod metrics;
pub(crate) mod streaming;
pub(crate) mod usage;

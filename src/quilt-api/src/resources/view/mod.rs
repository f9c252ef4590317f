//! Renders Kubernetes objects as resources of the Quilt API.
//!
//! - `node`: a Node as a node.
//! - `workload`: a Workload, or another owner of Pods, as a workload.
//! - `placement`: the status of a Pod as the state of a placement (one replica of a workload), and the reverse for the
//!   reports of agents.

pub(crate) mod node;
pub(crate) mod placement;
pub(crate) mod workload;

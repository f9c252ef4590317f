//! Renders Kubernetes objects as resources of the Quilt API.

pub(crate) mod node;
pub(crate) mod placement;
pub(crate) mod workload;

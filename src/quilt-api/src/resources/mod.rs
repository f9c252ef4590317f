//! The resources inside a cluster, as the Quilt API shows them.
//!
//! A *workload* is a Workload object or a Kubernetes object such as a Deployment. A *placement* is one replica of a
//! workload, and is backed by a Pod.
//!
//! - `workloads`: creates, lists, replaces and deletes workloads.
//! - `workload_spec`: reads the spec of a workload from a request.
//! - `placements`: lists placements.
//! - `rebalance`: spreads the placements of a workload over the nodes again.
//! - `nodes`: lists, deletes, drains and uncordons nodes.
//! - `node_report`: checks what an agent reports about its node, and writes it into the Node object.
//! - `reconcile`: has the leader run the controllers for a cluster.
//! - `capabilities`: lists the features of this server.
//! - `projection`: finds the workloads and placements among the Kubernetes objects.
//! - `workload_index`: finds the objects of one workload, so that a projection needs no others.
//! - `view`: renders one Kubernetes object as a Quilt resource.
//! - `naming`: derives valid Kubernetes names from Quilt names.

pub(crate) mod capabilities;
pub(crate) mod naming;
pub(crate) mod node_report;
pub(crate) mod nodes;
pub(crate) mod placements;
pub(crate) mod projection;
pub(crate) mod rebalance;
pub(crate) mod reconcile;
pub(crate) mod view;
pub(crate) mod workload_index;
pub(crate) mod workload_spec;
pub(crate) mod workloads;

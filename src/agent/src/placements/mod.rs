//! Keeps the pods of this host in step with the control plane. A *placement* is a Pod that is bound to this node.
//!
//! | module | job |
//! | --- | --- |
//! | [`sync`] | the main loop: starts, updates and stops the task that runs the pod of each placement |
//! | [`objects`] | downloads the Pods of the node and the objects that they refer to |
//! | [`admission`] | decides whether a new Pod fits on the node |
//! | [`report`] | sends the status of each pod to the control plane |
//! | [`tokens`] | requests and renews the service account tokens of each pod |
//! | [`finished`] | remembers finished pods, so that they do not run again after a restore of the control plane |

pub(crate) mod admission;
pub(crate) mod finished;
pub(crate) mod objects;
pub(crate) mod report;
pub(crate) mod sync;
pub(crate) mod tokens;

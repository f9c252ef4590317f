//! The host as a node of its cluster: how it joins, stays alive and leaves.
//!
//! | module | job |
//! | --- | --- |
//! | [`requirements`] | checks the options and the host before the agent joins |
//! | [`join`] | resumes the stored identity, or registers a new node with a join token |
//! | [`heartbeat`] | reports the health of the node, and detects that the host is a copy of another |
//! | [`trust`] | follows a replacement of the control plane's CAs |
//! | [`eviction`] | evicts pods before the node runs out of memory, disk or process IDs |
//! | [`shutdown`] | lets the agent stop its pods before systemd shuts the host down |
//! | [`stored_node`] | reads the node's identity for commands that run beside the agent |
//! | [`reset`] | removes everything that an agent has created on its host |

pub(crate) mod eviction;
pub(crate) mod heartbeat;
pub(crate) mod join;
pub(crate) mod requirements;
pub(crate) mod reset;
pub(crate) mod shutdown;
pub(crate) mod stored_node;
pub(crate) mod trust;

//! What every handler needs to process a request.
//!
//! - `call`: authenticates the sender, and reads and writes the replicated state.
//! - `fields`: decodes the JSON body into its type, and checks ranges.
//! - `query`: reads query parameters.
//! - `objects`: writes Kubernetes objects through the same admission as the Kubernetes API.
//! - `idempotency`: answers a repeated request that has an `Idempotency-Key` with the first reply.
//! - `lookup`: finds tenants, clusters and usable *join tokens* (with which nodes register) in the state.
//! - `peering`: reads the key and the unreachable peers that a node has reported.
//! - `removed_node`: the 401 by which an agent learns that its node was removed.
//! - `observed`: records, only in tests, which body type and ranges a handler has checked.

pub(crate) mod call;
pub(crate) mod fields;
pub(crate) mod idempotency;
pub(crate) mod lookup;
pub(crate) mod objects;
#[cfg(test)]
pub(crate) mod observed;
pub(crate) mod peering;
pub(crate) mod query;
pub(crate) mod removed_node;

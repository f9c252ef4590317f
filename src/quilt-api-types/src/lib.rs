//! The requests and responses of the Quilt API, for the server, the agent and the command line.
//!
//! - The OpenAPI document is derived from these types, so their doc comments are written for users of the API. A type
//!   without a doc comment only wraps other types, and the API reference shows its fields in place.
//! - Every optional field of a request is an `Option`, and [`request_body`] leaves out those that are `None`. The server
//!   reports fields of the wrong type in the order of their declaration.
//! - Responses have `#[serde(default)]`, so that clients can read the responses of earlier releases.
//!
//! Each module holds the types of one group of routes. Read `service` (errors), `clusters`, `nodes` and `workloads`
//! first, then `agents` for the protocol of node agents. The other modules can be read in any order.

#![forbid(unsafe_code)]

pub mod add_ons;
pub mod admin_keys;
pub mod agents;
pub mod backups;
pub mod clusters;
pub mod console;
pub mod dns;
pub mod history;
pub mod hosts;
pub mod keys;
pub mod manifests;
pub mod network;
pub mod nodes;
pub mod operators;
pub mod restart;
pub mod restore;
pub mod service;
pub mod status;
pub mod storage;
pub mod support;
pub mod tenants;
pub mod traefik;
pub mod tunnel;
mod verbatim;
pub mod volume_backups;
mod words;
pub mod workloads;

use serde::Serialize;
use serde_json::{Value, json};

pub use self::verbatim::Verbatim;

/// A JSON object whose fields are described in another specification, or nowhere.
pub type Object = serde_json::Map<String, Value>;
/// A map of strings, such as labels.
pub type Strings = std::collections::BTreeMap<String, String>;

/// Serializes a request without the fields that are `None`, because an earlier release may not know those fields.
#[must_use]
pub fn request_body(request: &impl Serialize) -> Value {
    let mut body = json!(request);
    if let Value::Object(fields) = &mut body {
        fields.retain(|_, value| !value.is_null());
    }
    body
}

/// Expands to the name of a struct's field, and fails to compile if the field does not exist. Use it to index raw JSON
/// that has not been decoded yet.
#[macro_export]
macro_rules! field {
    ($type:ident . $field:ident) => {{
        let _exists = ::std::mem::offset_of!($type, $field);
        stringify!($field)
    }};
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agents::Heartbeat;
    use crate::nodes::NodeState;

    /// Most heartbeats have only `state`, and a replica receives thousands a second.
    #[test]
    fn absent_fields_are_not_sent() {
        let heartbeat = Heartbeat { state: NodeState::NotReady.to_string(), ..Heartbeat::default() };
        assert_eq!(request_body(&heartbeat), json!({"state": "not_ready"}));
    }
}

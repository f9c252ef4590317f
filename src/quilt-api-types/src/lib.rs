//! The requests and responses of the Quilt API, for the server, the agent and the command line.
//!
//! - The OpenAPI document is derived from these types, so their doc comments are for users of the API. A type without
//!   one only wraps others, and the reference shows it in place.
//! - Every optional field of a request is an `Option`, and [`request_body`] leaves out those that are `None`. The server
//!   reports mistyped fields in the order of their declaration.
//! - Responses have `#[serde(default)]`, so that clients can read those of earlier releases.

#![forbid(unsafe_code)]

pub mod admin_keys;
pub mod agents;
pub mod backups;
pub mod clusters;
pub mod console;
pub mod dns;
pub mod history;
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
mod verbatim;
pub mod volume_backups;
mod words;
pub mod workloads;

use serde::Serialize;
use serde_json::{Value, json};

pub use self::verbatim::Verbatim;

/// A JSON object whose fields are described in another specification, or nowhere.
pub type Object = serde_json::Map<String, Value>;
pub type Strings = std::collections::BTreeMap<String, String>;

/// A request as it is sent: without the fields that are `None`, which an earlier release may not know.
#[must_use]
pub fn request_body(request: &impl Serialize) -> Value {
    let mut body = json!(request);
    if let Value::Object(fields) = &mut body {
        fields.retain(|_, value| !value.is_null());
    }
    body
}

/// The name of a field, checked by the compiler: for JSON that has to be handled before its types are known to be right.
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

    /// Most heartbeats have only this field, and there are thousands a second.
    #[test]
    fn absent_fields_are_not_sent() {
        let heartbeat = Heartbeat { state: NodeState::NotReady.to_string(), ..Heartbeat::default() };
        assert_eq!(request_body(&heartbeat), json!({"state": "not_ready"}));
    }
}

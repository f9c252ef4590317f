//! Builds the keys and writes of test objects in the cluster `default`, as the API would have stored them.

use std::time::Duration;

use bytes::Bytes;
use quilt_proto::{Key, Op};
use quilt_values::stored;
use serde_json::{Value, json};

pub(super) const DEADLINE: Duration = Duration::from_secs(60);

pub(super) fn key(resource: &str, name: &str) -> Key {
    let namespace = if resource == "nodes" { "" } else { "default" };
    Key::new("default", "", resource, namespace, name).expect("valid")
}

/// Stores an object with the name and namespace of its key.
pub(super) fn put(key: &Key, mut value: Value) -> Op {
    value["metadata"]["name"] = json!(key.parts().name);
    value["metadata"]["namespace"] = json!(key.parts().namespace);
    value["metadata"]["uid"] = json!(format!("uid-{}", key.parts().name));
    stored::put_built_in(key, &value, Bytes::new()).into()
}

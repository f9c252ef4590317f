//! [`Verbatim`]: a value together with the JSON that it was read from.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// Dereferences to a `T`, but serializes to the JSON that it was read from. So a response that is passed on keeps the
/// fields of later releases, and gains no fields that an earlier release lacks.
#[derive(Clone, Debug, PartialEq)]
pub struct Verbatim<T> {
    value: T,
    json: Value,
}

impl<T> Verbatim<T> {
    pub const fn json(&self) -> &Value {
        &self.json
    }
}

impl<T> std::ops::Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(Self { value: T::deserialize(&json).map_err(D::Error::custom)?, json })
    }
}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<T: JsonSchema> JsonSchema for Verbatim<T> {
    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        T::schema_id()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        T::json_schema(generator)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::clusters::Cluster;

    #[test]
    fn responses_of_other_releases_are_read_and_kept() {
        let sent = json!({"id": "c", "of_a_later_release": [1]});
        let cluster = Verbatim::<Cluster>::deserialize(&sent).expect("a cluster");

        assert_eq!(cluster.id.as_str(), "c");
        assert_eq!(cluster.pod_toleration_secs, None);
        assert_eq!(json!(cluster), sent);

        assert!(Verbatim::<Cluster>::deserialize(json!({"id": 1})).is_err());
    }
}

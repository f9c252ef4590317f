//! [`Definition`]: the part of a `CustomResourceDefinition` that controllers cache. It leaves out the schemas, which
//! may take a megabyte each.

use quilt_objects::kinds::Scope;
use quilt_objects::rules::custom::ca_bundle;
use quilt_values::condition;
use quilt_values::timestamp::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::typed;

pub use quilt_objects::rules::custom::establish::FINALIZER;

pub const GROUP: &str = "apiextensions.k8s.io";
pub const RESOURCE: &str = "customresourcedefinitions";

#[derive(Clone, Debug)]
pub struct Definition {
    pub group: String,
    pub scope: Scope,
    /// `spec.names`.
    pub names: Names,
    /// `status.acceptedNames`.
    pub accepted: Names,
    pub versions: Vec<Version>,
    /// `metadata.generation`.
    pub generation: i64,
    /// Whether the certificates for its conversion webhook can be read, if it has any.
    pub has_valid_ca_bundle: bool,
    /// A JSON object with only the status of the definition.
    pub outline: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Names {
    #[serde(default, deserialize_with = "or_default")]
    pub plural: String,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub singular: String,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub short_names: Vec<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub kind: String,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    pub list_kind: String,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub categories: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Version {
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    #[serde(default, deserialize_with = "or_default")]
    pub served: bool,
    #[serde(default, deserialize_with = "or_default")]
    pub storage: bool,
    #[serde(default)]
    pub subresources: Value,
}

/// Deserializes a null like an absent field.
fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[derive(Default, Deserialize)]
struct RawSpec {
    #[serde(default, deserialize_with = "or_default")]
    group: String,
    #[serde(default, deserialize_with = "or_default")]
    scope: String,
    #[serde(default, deserialize_with = "or_default")]
    names: Names,
    #[serde(default, deserialize_with = "or_default")]
    versions: Vec<Version>,
    #[serde(default, deserialize_with = "or_default")]
    conversion: RawConversion,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawConversion {
    #[serde(default, deserialize_with = "or_default")]
    webhook: RawWebhook,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawWebhook {
    #[serde(default, deserialize_with = "or_default")]
    client_config: RawClientConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawClientConfig {
    #[serde(default, deserialize_with = "or_default")]
    ca_bundle: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawStatus {
    #[serde(default, deserialize_with = "or_default")]
    accepted_names: Names,
}

impl Definition {
    pub(crate) fn read(
        generation: i64,
        spec: Option<&RawValue>,
        status: Option<&RawValue>,
    ) -> Result<Self, serde_json::Error> {
        let RawSpec { group, scope, names, versions, conversion } =
            spec.map_or_else(|| Ok(RawSpec::default()), |spec| serde_json::from_str(spec.get()))?;
        let accepted = status.map_or_else(|| Ok(RawStatus::default()), |status| serde_json::from_str(status.get()))?;
        let status: Value = status.map_or(Ok(Value::Null), |status| serde_json::from_str(status.get()))?;
        let ca_bundle = conversion.webhook.client_config.ca_bundle;

        Ok(Self {
            has_valid_ca_bundle: ca_bundle.is_empty() || ca_bundle::certificates(&ca_bundle).is_ok(),
            group,
            scope: if scope == "Namespaced" { Scope::Namespaced } else { Scope::Cluster },
            names,
            accepted: accepted.accepted_names,
            versions,
            generation,
            outline: if status.is_null() { json!({}) } else { json!({ "status": status }) },
        })
    }

    /// Whether the definition's objects are served. An established definition stays so until it is deleted.
    #[must_use]
    pub fn is_established(&self) -> bool {
        condition::is_true(&self.outline, "Established")
    }

    /// Returns since when the definition's objects are served, if that is known.
    #[must_use]
    pub fn established_at(&self) -> Option<Timestamp> {
        let established = condition::get(&self.outline, "Established")?;
        Timestamp::parse(typed::Condition(established).last_transition_time().unwrap_or_default())
    }

    #[must_use]
    pub fn serves(&self, version: &str) -> bool {
        self.is_established() && self.versions.iter().any(|known| known.served && known.name == version)
    }

    /// The version in which objects are stored.
    #[must_use]
    pub fn storage_version(&self) -> Option<&str> {
        self.versions.iter().find(|version| version.storage).map(|version| version.name.as_str())
    }

    /// Whether both definitions serve the same versions of the same kind.
    #[must_use]
    pub fn serves_the_same(&self, other: &Self) -> bool {
        self.is_established() == other.is_established()
            && self.accepted.kind == other.accepted.kind
            && self.versions == other.versions
    }
}

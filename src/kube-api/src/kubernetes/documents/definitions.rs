//! [`ServedKinds`]: the kinds that discovery and OpenAPI describe. They are the built-in kinds, and the kinds of the
//! cluster's CustomResourceDefinitions, here called *definitions*.
//!
//! A schema can be one megabyte large, and a cluster can have hundreds of them. So kinds are cached without their
//! schemas, and only one definition at a time is parsed for OpenAPI documents.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use quilt_objects::kinds::Kind;
use quilt_objects::kinds::crd::Versions;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::custom::kind::{is_established, kinds};
use quilt_objects::views::discovery::Catalogue;
use quilt_proto::{Key, KeyPrefix, Revision};
use quilt_raft::View;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Documents, served_built_in};
use crate::http::problem::Problem;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::store::cluster_kinds::{GROUP, RESOURCE, is_built_in};

/// The kinds of one cluster at one time.
#[derive(Clone)]
pub(super) struct ServedKinds {
    pub(super) view: View,
    pub(super) definitions: Arc<[Definition]>,
}

#[derive(Clone)]
pub(super) struct Definition {
    pub(super) key: Key,
    pub(super) revision: Revision,
    /// One kind for each served version, without its schema. Empty unless the definition is established.
    pub(super) kinds: Arc<[Arc<Kind>]>,
}

impl ServedKinds {
    pub(super) async fn read(request: &ClusterRequest) -> Result<Self, Problem> {
        // The newest state is needed, because a client may have seen on another replica that a definition is
        // established.
        let view = request.newest_view().await?;
        let cluster = request.cluster.id.as_str();
        let prefix =
            KeyPrefix::resource(cluster, GROUP, RESOURCE).map_err(|error| Problem::bad_request(error.to_string()))?;

        let mut definitions = Vec::new();
        for (key, revision) in view.revisions(&prefix)? {
            let kinds = bare_kinds(&request.api.documents, cluster, &view, &key, revision).await?;
            definitions.push(Definition { key, revision, kinds });
        }

        Ok(Self { view, definitions: definitions.into() })
    }

    pub(super) fn catalogue(&self) -> Catalogue<'_> {
        let custom = self.definitions.iter().flat_map(|definition| definition.kinds.iter());
        served_built_in().with(custom.map(|kind| &**kind))
    }

    /// Returns a hash that changes with every change of a definition, or 0 if there are none.
    pub(super) fn stamp(&self) -> u64 {
        if self.definitions.is_empty() {
            return 0;
        }

        let mut hasher = DefaultHasher::new();
        for definition in &*self.definitions {
            (definition.key.bytes(), definition.revision.get()).hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Returns the kinds of a definition without their schemas, from the cache if possible.
async fn bare_kinds(
    documents: &Documents,
    cluster: &str,
    view: &View,
    key: &Key,
    revision: Revision,
) -> Result<Arc<[Arc<Kind>]>, Problem> {
    let name = key.parts().name.to_owned();
    let view = view.clone();
    let key = key.clone();
    let make = move || {
        let definition: Bare = read_definition(&view, &key)?;
        let definition = serde_json::to_value(definition).map_err(|error| Problem::internal(&error.to_string()))?;
        Ok(served(&definition).iter().map(|kind| without_types(kind)).collect())
    };
    documents.kinds.get(cluster, &name, revision.get(), make).await
}

/// Returns the kinds of a definition, with their schemas.
pub(super) fn whole_kinds(view: &View, key: &Key) -> Result<Vec<Arc<Kind>>, Problem> {
    Ok(served(&read_definition::<Value>(view, key)?))
}

/// Parses a definition. A corrupt one counts as empty here; a request for the object itself reports the corruption.
fn read_definition<T: for<'a> Deserialize<'a> + Default>(view: &View, key: &Key) -> Result<T, Problem> {
    let record = view.get(key)?;
    Ok(record.and_then(|record| serde_json::from_slice(&record.value).ok()).unwrap_or_default())
}

fn served(definition: &Value) -> Vec<Arc<Kind>> {
    if !is_established(definition) {
        return Vec::new();
    }

    let mut kinds = kinds(definition);
    kinds.retain(|kind| !is_built_in(&kind.group, &kind.version));
    kinds
}

fn without_types(kind: &Kind) -> Arc<Kind> {
    let any = registry().delete_options().node.id();
    let versions = Versions::default();
    Arc::new(Kind { types: Arc::clone(registry().types()), schema: any, versions, ..kind.clone() })
}

/// A definition without metadata and schemas, which are skipped without parsing them into values.
#[derive(Default, Deserialize, Serialize)]
struct Bare {
    spec: BareSpec,
    #[serde(default)]
    status: Value,
}

#[derive(Default, Deserialize, Serialize)]
struct BareSpec {
    versions: Vec<BareVersion>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
struct BareVersion {
    #[serde(default, skip_serializing, rename = "schema")]
    _schema: IgnoredAny,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Kinds without schemas have everything that discovery shows.
    #[test]
    fn schemas_are_left_out() {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object"}}}});
        let definition = json!({
            "metadata": {"name": "dbs.example.com", "annotations": {"a": "b"}},
            "spec": {"group": "example.com", "scope": "Cluster",
                "names": {"plural": "dbs", "singular": "db", "kind": "Db", "listKind": "DbList", "shortNames": ["d"]},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}]},
            "status": {"conditions": [{"type": "Established", "status": "True"}]},
        });

        let bare: Bare = serde_json::from_str(&definition.to_string()).expect("a definition");
        let bare = serde_json::to_value(bare).expect("JSON");
        assert_eq!(
            bare["spec"]["versions"],
            json!([{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}}])
        );

        let bare = served(&bare);
        let whole = served(&definition);
        let shown = |kinds: &[Arc<Kind>]| {
            let catalogue = Catalogue::from(registry()).with(kinds.iter().map(|kind| &**kind));
            quilt_objects::views::discovery::resources(&catalogue, "example.com", "v1").expect("served")
        };
        assert_eq!(shown(&bare), shown(&whole));
        assert!(whole[0].custom.as_ref().expect("custom").schema.properties.contains_key("spec"));
        assert!(bare[0].custom.as_ref().expect("custom").schema.properties.is_empty());
    }
}

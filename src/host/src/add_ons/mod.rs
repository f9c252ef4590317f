//! [`BuiltIn`]: the add-ons whose manifests are in this program.

use quilt_values::document;
use quilt_values::manifest::yaml;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BuiltIn {
    /// A controller for Ingresses and the Gateway API, on the ports 80 and 443 of every node.
    Traefik,
}

/// Custom kinds with the same versions, of which the first is stored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Group {
    group: String,
    versions: Vec<String>,
    kinds: Vec<Kind>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Kind {
    kind: String,
    plural: Option<String>,
    scope: Option<String>,
    /// The shape of the spec.
    spec: Option<Value>,
}

impl BuiltIn {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Traefik => "traefik",
        }
    }

    pub fn application(self) -> String {
        format!("addon-{}", self.name())
    }

    /// The manifest without the CRDs that the cluster has, which may be the complete ones of their projects.
    pub fn render(self, has_crd: impl Fn(&str) -> bool) -> anyhow::Result<String> {
        let (objects, crds) = match self {
            Self::Traefik => (include_str!("traefik.yaml"), include_bytes!("traefik-crds.yaml")),
        };
        let groups = Vec::<Group>::deserialize(document::yaml(crds)?.value)?;
        let crds = groups.iter().flat_map(|group| group.kinds.iter().map(|kind| build_crd(group, kind)));
        let missing = crds.filter(|crd| !crd["metadata"]["name"].as_str().is_some_and(&has_crd));
        Ok(missing.map(|crd| yaml::document(&crd)).chain([objects.to_owned()]).collect::<Vec<_>>().join("---\n"))
    }
}

/// Turns a shape into a schema. `traefik-crds.yaml` explains shapes.
fn build_schema(shape: &Value) -> Value {
    match shape {
        Value::Array(items) => json!({"type": "array", "items": items.first().map(build_schema)}),
        Value::Object(fields) if fields.contains_key("$is") => {
            let mut schema = build_schema(&shape["$is"]);
            fields.iter().filter(|(key, _)| *key != "$is").for_each(|(key, value)| schema[key] = value.clone());
            schema
        }
        Value::Object(fields) => {
            let properties: Value = fields.iter().map(|(name, shape)| (name.clone(), build_schema(shape))).collect();
            json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": properties})
        }
        name => json!({"type": name}),
    }
}

fn build_crd(Group { group, versions, .. }: &Group, Kind { kind, plural, scope, spec }: &Kind) -> Value {
    let schema = build_schema(&json!({"spec": spec.clone().unwrap_or_else(|| json!({}))}));
    let versions = versions.iter().enumerate().map(|(index, name)| {
        json!({"name": name, "served": true, "storage": index == 0, "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}}})
    });
    let plural = plural.clone().unwrap_or_else(|| format!("{}s", kind.to_lowercase()));
    let mut metadata = json!({"name": format!("{plural}.{group}")});
    if group.ends_with(".k8s.io") {
        metadata["annotations"] =
            json!({"api-approved.kubernetes.io": "unapproved: it has the defaults, but little validation"});
    }
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": metadata,
        "spec": {"group": group, "scope": scope.as_deref().unwrap_or("Namespaced"), "names": {"kind": kind, "plural": plural},
            "versions": Vec::from_iter(versions)},
    })
}

//! The add-ons whose manifests are compiled into this program ([`BuiltIn`]). Their CustomResourceDefinitions (CRDs) are
//! generated from a compact description, in which a *shape* is a shorthand for an OpenAPI schema.

use quilt_values::document;
use quilt_values::manifest::yaml;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BuiltIn {
    /// A controller for Ingresses and the Gateway API, on the ports 80 and 443 of every node.
    Traefik,
    /// Certificates from Let's Encrypt for the routes of Traefik. They renew themselves.
    TraefikAcme,
}

/// Custom kinds of one API group that share their versions. The first version is the storage version.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CrdGroup {
    group: String,
    versions: Vec<String>,
    kinds: Vec<CrdKind>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CrdKind {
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
            Self::TraefikAcme => "traefik-acme",
        }
    }

    /// The namespace of the add-on's Pods.
    pub const fn namespace(self) -> &'static str {
        match self {
            Self::Traefik => "kube-system",
            Self::TraefikAcme => "traefik-acme",
        }
    }

    /// The application name under which the add-on's objects are applied. An *application* is a named set of objects
    /// that are applied together.
    pub fn application(self) -> String {
        format!("addon-{}", self.name())
    }

    /// Returns the add-on's manifest. It leaves out CRDs that the cluster already has, which may be the complete
    /// upstream definitions.
    pub fn render(self, has_crd: impl Fn(&str) -> bool) -> anyhow::Result<String> {
        let (objects, crds) = match self {
            Self::Traefik => (include_str!("traefik.yaml"), include_bytes!("traefik-crds.yaml")),
            Self::TraefikAcme => return Ok(include_str!("traefik-acme.yaml").to_owned()),
        };

        let groups = Vec::<CrdGroup>::deserialize(document::yaml(crds)?.value)?;
        let crds = groups.iter().flat_map(|group| group.kinds.iter().map(|kind| build_crd(group, kind)));
        let missing = crds.filter(|crd| !crd["metadata"]["name"].as_str().is_some_and(&has_crd));

        let documents: Vec<_> = missing.map(|crd| yaml::document(&crd)).chain([objects.to_owned()]).collect();
        Ok(documents.join("---\n"))
    }
}

/// Turns a shape into a schema.
///
/// A shape is the name of a type, a list with the shape of its items, or a map with the shapes of fields. A map with
/// the key `$is` has a shape under that key, and its other keys are added to the schema as they are.
fn build_schema(shape: &Value) -> Value {
    match shape {
        Value::Array(items) => json!({"type": "array", "items": items.first().map(build_schema)}),
        Value::Object(fields) if fields.contains_key("$is") => {
            let mut schema = build_schema(&shape["$is"]);
            for (key, value) in fields.iter().filter(|(key, _)| *key != "$is") {
                schema[key] = value.clone();
            }
            schema
        }
        Value::Object(fields) => {
            let properties: Value = fields.iter().map(|(name, shape)| (name.clone(), build_schema(shape))).collect();
            json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": properties})
        }
        name => json!({"type": name}),
    }
}

fn build_crd(group: &CrdGroup, kind: &CrdKind) -> Value {
    let CrdGroup { group, versions, .. } = group;
    let CrdKind { kind, plural, scope, spec } = kind;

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

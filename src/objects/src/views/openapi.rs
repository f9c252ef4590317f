//! OpenAPI documents, generated from the table of built-in kinds and from the schemas of custom kinds. In OpenAPI v3,
//! each API group and version has its own document; in v2, one document describes everything.
//!
//! kubectl uses them to apply, validate and explain objects. A document consists of parts, so that a change of a custom
//! kind affects only its own part. The first part has the built-in kinds, or the definitions that all custom kinds
//! refer to; each custom kind is another part. The caller provides the descriptions of Kubernetes' own types.

mod custom;
mod definitions;
mod descriptions;
mod entries;
mod paths;
mod protobuf;

use std::io::{self, Write};

use quilt_values::well_known::KUBERNETES_VERSION;
use serde_json::{Map, Value, json};

use crate::kinds::Kind;
use crate::kinds::registry::registry;
use crate::kinds::schema::Gvk;
use crate::views::discovery::Catalogue;
use definitions::Definitions;
use entries::Entries;

/// Returns the description of a definition, or of one of its fields.
pub type Describe<'d> = dyn Fn(&str, Option<&str>) -> Option<String> + 'd;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Format {
    /// OpenAPI v2 as JSON.
    V2,
    /// OpenAPI v2 as message `openapi.v2.Document` of gnostic.
    V2Protobuf,
    /// OpenAPI v3 as JSON.
    V3,
}

/// The two writers for one part of a document: one for the document's paths, and one for its definitions.
pub struct PartWriters<'o> {
    pub paths: &'o mut dyn Write,
    pub definitions: &'o mut dyn Write,
}

/// The bytes of a document around its parts. A document is `head`, the paths of all parts, `middle`, the definitions of
/// all parts, and `tail`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The bytes before the paths.
    pub head: Vec<u8>,
    /// The bytes between the paths and the definitions.
    pub middle: Vec<u8>,
    /// The bytes after the definitions.
    pub tail: Vec<u8>,
}

const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
/// Definitions that every document refers to.
const SHARED: [&str; 2] = [STATUS, DELETE_OPTIONS];
/// Definitions that custom kinds refer to.
const OF_CUSTOM: [&str; 3] = [
    "io.k8s.api.autoscaling.v1.Scale",
    "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta",
    "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    V2,
    V3,
}

impl Dialect {
    fn reference(self, name: &str) -> Value {
        match self {
            Self::V2 => json!({"$ref": format!("#/definitions/{name}")}),
            Self::V3 => json!({"$ref": format!("#/components/schemas/{name}")}),
        }
    }

    /// Returns a reference to which a description can be added. In v3 that needs an `allOf` around the reference.
    fn used(self, name: &str) -> Value {
        match self {
            Self::V2 => self.reference(name),
            Self::V3 => json!({"allOf": [self.reference(name)]}),
        }
    }
}

impl Format {
    const fn dialect(self) -> Dialect {
        match self {
            Self::V2 | Self::V2Protobuf => Dialect::V2,
            Self::V3 => Dialect::V3,
        }
    }

    fn paths(self, out: &mut dyn Write, continues: bool) -> Entries<'_> {
        match self {
            Self::V2 | Self::V3 => Entries::json(out, continues),
            Self::V2Protobuf => Entries::protobuf(out, 2, &protobuf::PATH),
        }
    }

    fn definitions(self, out: &mut dyn Write, continues: bool) -> Entries<'_> {
        match self {
            Self::V2 | Self::V3 => Entries::json(out, continues),
            Self::V2Protobuf => Entries::protobuf(out, 1, &protobuf::SCHEMA),
        }
    }

    /// Builds the frame for parts that have this many bytes of paths and of definitions in total.
    #[must_use]
    pub fn frame(self, paths: usize, definitions: usize) -> Frame {
        match self {
            Self::V2 => Frame {
                head: format!(r#"{{"swagger":"2.0","info":{},"paths":{{"#, info()).into(),
                middle: br#"},"definitions":{"#.to_vec(),
                tail: format!(r#"}},"securityDefinitions":{},"security":[{{"BearerToken":[]}}]}}"#, security()).into(),
            },
            Self::V2Protobuf => {
                let mut head = protobuf::message(&protobuf::DOCUMENT, &json!({"swagger": "2.0", "info": info()}));
                protobuf::header(8, paths, &mut head);
                let mut middle = Vec::new();
                protobuf::header(9, definitions, &mut middle);
                Frame { head, middle, tail: Vec::new() }
            }
            Self::V3 => Frame {
                head: format!(r#"{{"openapi":"3.0.0","info":{},"paths":{{"#, info()).into(),
                middle: br#"},"components":{"schemas":{"#.to_vec(),
                tail: format!(r#"}},"securitySchemes":{}}}}}"#, security()).into(),
            },
        }
    }
}

/// Writes built-in kinds, and all definitions that they refer to. This part comes first in its document.
///
/// # Errors
/// Errors of the writers in `part`.
pub fn write_built_in(
    catalogue: &Catalogue<'_>,
    kinds: &[&Kind],
    format: Format,
    describe: &Describe<'_>,
    part: &mut PartWriters<'_>,
) -> io::Result<()> {
    let mut paths = format.paths(&mut *part.paths, false);
    let mut names: Vec<String> = SHARED.iter().chain(&OF_CUSTOM).map(|name| (*name).to_owned()).collect();

    for kind in kinds {
        let subresources: Vec<_> = catalogue.subresources(kind).collect();
        paths::add(kind, &subresources, format.dialect(), &mut paths)?;
        for sub in subresources {
            let target = registry().target(&sub.kind.group, &sub.kind.version, &sub.kind.kind);
            if let Some(target) = target {
                names.push(target.node.ty().name.clone().into_owned());
            }
        }
        if !kind.list_kind.is_empty() {
            names.push(definition_of(kind, &kind.list_kind));
        }
        names.push(definition_of(kind, &kind.kind));
    }

    write_definitions(&names, format, describe, &mut *part.definitions)
}

/// Writes the definitions that the custom kinds of a group and version refer to. This part comes first in their v3
/// document.
///
/// # Errors
/// Errors of the writers in `part`.
pub fn write_base(group: &str, version: &str, describe: &Describe<'_>, part: &mut PartWriters<'_>) -> io::Result<()> {
    let (path, item) = paths::resources(group, version);
    Format::V3.paths(&mut *part.paths, false).put(&path, &item)?;

    let names: Vec<String> = SHARED.iter().chain(&OF_CUSTOM).map(|name| (*name).to_owned()).collect();
    write_definitions(&names, Format::V3, describe, &mut *part.definitions)
}

/// Writes a custom kind. This part cannot be the first of its document, because its JSON begins with a comma.
///
/// # Errors
/// Errors of the writers in `part`.
pub fn write_custom(
    kind: &Kind,
    format: Format,
    describe: &Describe<'_>,
    part: &mut PartWriters<'_>,
) -> io::Result<()> {
    let Some(version) = &kind.custom else { return Ok(()) };
    let subresources: Vec<_> = kind.subresources.iter().collect();
    paths::add(kind, &subresources, format.dialect(), &mut format.paths(&mut *part.paths, true))?;

    let mut definitions = format.definitions(&mut *part.definitions, true);
    custom::add(kind, &version.schema, format.dialect(), describe, &mut definitions)
}

fn write_definitions(names: &[String], format: Format, describe: &Describe<'_>, out: &mut dyn Write) -> io::Result<()> {
    let describe = |definition: &str, field: Option<&str>| {
        describe(definition, field).or_else(|| descriptions::own(definition, field))
    };

    let mut entries = format.definitions(out, false);
    let mut definitions = Definitions::new(format.dialect(), &describe);
    let nodes = names.iter().filter_map(|name| registry().types().named(name));
    nodes.into_iter().try_for_each(|node| definitions.add(node, &mut entries))
}

/// Builds the index with the URL of each v3 document. URLs contain the hash of the document, so that clients can cache
/// documents forever. `prefix` is the URL path under which the cluster is served, empty for the root.
#[must_use]
pub fn index<'a>(prefix: &str, documents: impl IntoIterator<Item = (&'a str, &'a str, &'a str)>) -> Value {
    let mut paths = Map::new();
    for (group, version, hash) in documents {
        let name = document_name(group, version);
        let url = format!("{prefix}/openapi/v3/{name}?hash={hash}");
        paths.insert(name, json!({"serverRelativeURL": url}));
    }
    json!({"paths": paths})
}

/// The name of a group and version in the index.
#[must_use]
pub fn document_name(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// The name of the definition of a kind or of its list, depending on `name`. For custom kinds it begins with the
/// reversed group: `com.example.v1.Database`.
fn definition_of(kind: &Kind, name: &str) -> String {
    if kind.custom.is_none() {
        let own = &kind.node().ty().name;
        let package = own.rsplit_once('.').map_or("", |(package, _)| package);
        return format!("{package}.{name}");
    }

    let parts: Vec<&str> = kind.group.rsplit('.').chain([&*kind.version, name]).collect();
    let definition = parts.join(".");
    // Add a suffix if the name is taken, because a custom kind must not replace a type of Kubernetes.
    if registry().types().id(&definition).is_some() { format!("{definition}_v2") } else { definition }
}

fn info() -> Value {
    let (major, minor) = KUBERNETES_VERSION;
    json!({"title": "Kubernetes", "version": format!("v{major}.{minor}.0")})
}

fn security() -> Value {
    json!({"BearerToken": {"type": "apiKey", "description": "Bearer token authentication", "name": "authorization",
        "in": "header"}})
}

fn gvk_value(gvk: &Gvk) -> Value {
    json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind})
}

fn put(schema: &mut Value, key: &str, value: impl Into<Value>) {
    if let Some(map) = schema.as_object_mut() {
        map.insert(key.to_owned(), value.into());
    }
}

#[cfg(test)]
mod tests;

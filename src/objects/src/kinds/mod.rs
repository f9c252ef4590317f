//! [`Kind`]: one served resource of one group and version, with all that routing, discovery and storage need.
//!
//! Built-in kinds come from the *kinds table*, a checked-in text that describes them and their types. Custom kinds are
//! built at run time. The code paths are the same.

pub mod crd;
pub(crate) mod pod_spec;
pub mod registry;
pub mod schema;

use std::sync::Arc;

use quilt_values::canonical::{self, CanonicalError, Prefix};
use quilt_values::event::ObjectReference;
use quilt_values::status::Resource;
use serde_json::Value;

use crate::kinds::crd::structural::Structural;
use crate::kinds::schema::{Gvk, Node, Schema, Text, TypeId};

/// One resource of one group and version.
#[derive(Clone, Debug)]
pub struct Kind {
    /// API group, empty for the core group.
    pub group: Text,
    /// API version, such as `v1`.
    pub version: Text,
    /// Kind, such as `Deployment`.
    pub kind: Text,
    /// Kind of its lists, such as `DeploymentList`; empty for kinds that cannot be listed.
    pub list_kind: Text,
    /// Resource name in URLs, such as `deployments`.
    pub plural: Text,
    /// Singular resource name, such as `deployment`.
    pub singular: Text,
    /// Short names, such as `deploy`.
    pub short_names: Vec<Text>,
    /// Categories, such as `all`.
    pub categories: Vec<Text>,
    pub scope: Scope,
    /// Verbs of the main resource, sorted.
    pub verbs: Vec<Verb>,
    /// Subresources, sorted by name.
    pub subresources: Vec<Subresource>,
    /// Group under which objects are stored. It differs from `group` if two groups share their objects.
    pub storage_group: Text,
    /// Version in which objects are stored.
    pub storage_version: Text,
    /// Fields that a field selector may name besides `metadata.name` and `metadata.namespace`.
    pub selectable_fields: Vec<Text>,
    pub generation: Generation,
    /// Whether a DELETE is answered with the deleted object instead of a Status.
    pub returns_deleted: bool,
    pub origin: Origin,
    pub types: Arc<Schema>,
    /// The object's type in `types`.
    pub schema: TypeId,
    /// Set only for custom kinds.
    pub custom: Option<Arc<crd::Version>>,
    pub versions: crd::Versions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// One object per cluster and name.
    Cluster,
    /// One object per namespace and name.
    Namespaced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// From the kinds table: supports protobuf and strategic merge patches.
    BuiltIn,
    Custom,
}

/// What increments `metadata.generation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Generation {
    /// Nothing: the kind has no generation.
    None,
    /// A change of `spec`.
    Spec,
    /// A change of anything except `metadata`, and `status` if it is a subresource.
    Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verb {
    Create,
    /// DELETE of one object.
    Delete,
    /// DELETE of a list.
    DeleteCollection,
    /// GET of one object.
    Get,
    /// GET of a list.
    List,
    Patch,
    Update,
    /// GET of a stream of changes.
    Watch,
}

#[derive(Clone, Debug)]
pub struct Subresource {
    /// Path element, such as `scale`.
    pub name: Text,
    /// Kind of the body, such as `autoscaling/v1` `Scale`.
    pub kind: Gvk,
    pub verbs: Vec<Verb>,
}

/// The expected type of a request body.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// API group, empty for the core group.
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    pub node: Node<'a>,
    /// The schema of a custom kind. If it is set, it determines which fields are known, and `node` does not.
    pub custom: Option<&'a Structural>,
}

impl Verb {
    /// In the order of discovery documents.
    pub const ALL: [Verb; 8] = [
        Verb::Create,
        Verb::Delete,
        Verb::DeleteCollection,
        Verb::Get,
        Verb::List,
        Verb::Patch,
        Verb::Update,
        Verb::Watch,
    ];

    /// The name in discovery documents and RBAC rules.
    pub fn name(self) -> &'static str {
        match self {
            Verb::Create => "create",
            Verb::Delete => "delete",
            Verb::DeleteCollection => "deletecollection",
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Patch => "patch",
            Verb::Update => "update",
            Verb::Watch => "watch",
        }
    }

    pub fn parse(name: &str) -> Option<Verb> {
        Verb::ALL.into_iter().find(|verb| verb.name() == name)
    }
}

impl Kind {
    /// The warning that every request for this kind gets.
    #[must_use]
    pub fn deprecation(&self) -> Option<&str> {
        match &self.custom {
            Some(version) => version.deprecation.as_deref(),
            None => (self.group.is_empty() && self.kind == "Endpoints")
                .then_some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
        }
    }

    /// `v1` for the core group, else `group/version`.
    pub fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    pub fn node(&self) -> Node<'_> {
        self.types.node(self.schema)
    }

    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    pub fn allows(&self, verb: Verb) -> bool {
        self.verbs.contains(&verb)
    }

    pub fn is_namespaced(&self) -> bool {
        self.scope == Scope::Namespaced
    }

    /// Whether a webhook converts the kind's objects between versions.
    pub fn has_webhook(&self) -> bool {
        self.custom.as_ref().is_some_and(|version| version.conversion != crd::Conversion::None)
    }

    pub fn target(&self) -> Target<'_> {
        let custom = self.custom.as_ref().map(|version| &*version.schema);
        Target { group: &self.group, version: &self.version, kind: &self.kind, node: self.node(), custom }
    }

    /// Parses the stored bytes of an object of this kind.
    ///
    /// # Errors
    /// Bytes that are not a JSON object: the record is corrupt.
    pub fn parse_stored(&self, stored: &[u8]) -> Result<Value, CanonicalError> {
        canonical::parse_as(&self.api_version(), &self.kind, stored)
    }

    /// Returns the bytes, with `kind` and `apiVersion`, that precede a stored object of this kind in a response.
    #[must_use]
    pub fn prefix(&self) -> Prefix {
        let new = if self.custom.is_some() { Prefix::custom } else { Prefix::new };
        new(&self.api_version(), &self.kind)
    }

    /// Returns a reference to an object of this kind, as the subject of an Event.
    #[must_use]
    pub fn refer_to(&self, namespace: &str, name: &str, uid: &str) -> ObjectReference {
        let namespace = namespace.to_owned();
        let name = name.to_owned();
        let uid = uid.to_owned();
        ObjectReference {
            api_version: self.api_version().into(),
            kind: self.kind.clone(),
            namespace,
            name,
            uid,
            field_path: String::new(),
        }
    }
}

impl<'a> From<&'a Kind> for Target<'a> {
    fn from(kind: &'a Kind) -> Self {
        kind.target()
    }
}

impl Target<'_> {
    /// `v1` for the core group, else `group/version`.
    pub fn api_version(&self) -> String {
        api_version(self.group, self.version)
    }
}

/// `v1` for the core group, else `group/version`.
pub fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

/// Splits an `apiVersion` into group (empty for core) and version.
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

impl<'a> From<&'a Kind> for Resource<'a> {
    fn from(kind: &'a Kind) -> Self {
        Self { group: &kind.group, plural: &kind.plural, kind: &kind.kind }
    }
}

/// Returns a sort key that ranks versions as Kubernetes does. From highest to lowest: stable, beta, alpha, and any
/// other name; within a stage, by number.
pub(crate) fn rank_version(version: &str) -> (u8, u32, u32) {
    let number = |text: &str| text.parse::<u32>().ok();
    let Some(rest) = version.strip_prefix('v') else { return (0, 0, 0) };
    if let Some(major) = number(rest) {
        return (3, major, 0);
    }

    for (word, stage) in [("beta", 2), ("alpha", 1)] {
        if let Some((major, minor)) = rest.split_once(word)
            && let (Some(major), Some(minor)) = (number(major), number(minor))
        {
            return (stage, major, minor);
        }
    }

    (0, 0, 0)
}

/// Returns the path of a selectable field. Some fields also have an older name, and some have a name that is not a
/// path.
pub(crate) fn selectable_path(field: &str) -> &str {
    match field {
        "source" => "source.component",
        "spec.host" => "spec.nodeName",
        "status.successful" => "status.succeeded",
        other => other,
    }
}

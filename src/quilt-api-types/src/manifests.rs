//! Manifests (Kubernetes objects in YAML or JSON), and *applications*: named sets of objects that are applied together.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::words::words;

/// A manifest to check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct UncheckedManifest {
    /// Kubernetes objects in YAML or JSON.
    pub manifest: String,
    /// The namespace of objects that name none; `default` if omitted.
    pub namespace: Option<String>,
    /// Makes every warning an error.
    #[schemars(extend("default" = false))]
    pub strict: Option<bool>,
}

/// A manifest for a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Manifest {
    /// Kubernetes objects in YAML or JSON.
    pub manifest: String,
    /// The cluster.
    pub cluster_id: String,
    /// The application (a named set of objects) that the objects belong to; `default` if omitted.
    pub application: Option<String>,
    /// The namespace of objects that name none; `default` if omitted.
    pub namespace: Option<String>,
    /// Makes every warning an error.
    #[schemars(extend("default" = false))]
    pub strict: Option<bool>,
    /// Deletes objects of the application that are not in the manifest.
    #[schemars(extend("default" = false))]
    pub prune: Option<bool>,
}

/// A manifest to apply.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("examples" = [{
    "cluster_id": "default", "application": "shop",
    "manifest": "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: settings}\ndata: {colour: green}\n"
}]))]
pub struct AppliedManifest {
    #[serde(flatten)]
    pub manifest: Manifest,
    /// Checks everything, and changes no object.
    #[schemars(extend("default" = false))]
    pub dry_run: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ManifestSchema {
    pub kubernetes_version: String,
    pub kinds: Vec<ManifestKind>,
    pub limits: ManifestLimits,
}

/// A built-in kind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ManifestKind {
    pub api_version: String,
    pub kind: String,
    pub plural: String,
    pub namespaced: bool,
    /// Whether the Quilt API also lists objects of this kind among its workloads.
    pub projects_to_workload: bool,
}

/// The limits of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ManifestLimits {
    pub manifest_bytes: usize,
    /// The maximum number of objects.
    pub documents: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Validation {
    /// Whether there are no errors.
    pub valid: bool,
    pub resources: Vec<ManifestObject>,
    pub warnings: Vec<Issue>,
    pub errors: Vec<Issue>,
}

/// An object of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ManifestObject {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub namespace: Option<String>,
}

/// What is wrong with an object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Issue {
    pub code: String,
    /// Empty if the issue is about the whole object.
    pub field_path: String,
    /// Names the object and its line.
    pub message: String,
    pub hint: Option<String>,
    pub docs_url: Option<String>,
}

/// The code of the warning that a response leaves out the changed fields of some objects.
pub const DIFF_SHORTENED: &str = "DIFF_SHORTENED";
/// The code of the warning that an object which exists becomes part of the application.
pub const ADOPTED: &str = "ADOPTED";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Differences {
    pub cluster_id: String,
    pub application: String,
    pub summary: DiffSummary,
    /// Empty if there are errors.
    pub diff: Vec<Difference>,
    pub warnings: Vec<Issue>,
    pub errors: Vec<Issue>,
}

words! {
    ApplyStatus {
        Succeeded = "succeeded",
        Failed = "failed",
    }
}

/// What an apply has done.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Apply {
    pub operation_id: String,
    /// `failed` if there are errors; nothing was changed then.
    pub status: ApplyStatus,
    pub dry_run: bool,
    #[serde(flatten)]
    pub differences: Differences,
}

/// The number of objects by action.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DiffSummary {
    pub cluster_id: String,
    pub application: String,
    pub created: usize,
    pub updated: usize,
    pub deleted: usize,
    pub unchanged: usize,
}

words! {
    Action {
        Create = "create",
        Update = "update",
        Delete = "delete",
        Unchanged = "unchanged",
    }
}

/// What happens to an object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Difference {
    #[serde(flatten)]
    pub object: ManifestObject,
    pub action: Action,
    /// The fields that an update changes.
    pub changes: Vec<FieldChange>,
}

/// The change of a field. Secret values are `***`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("examples" = [{"path": "spec.replicas", "from": 1, "to": 3}]))]
pub struct FieldChange {
    pub path: String,
    /// The old value. Null if the field is new.
    pub from: Value,
    /// The new value. Null if the field is removed.
    pub to: Value,
}

/// Which objects to export.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Export {
    /// The cluster.
    pub cluster_id: String,
    /// `default` if omitted.
    pub application: Option<String>,
    /// `yaml` if omitted.
    #[schemars(extend("enum" = ["yaml", "json", null]))]
    pub format: Option<String>,
    /// Also show Secrets and their values.
    #[schemars(extend("default" = false))]
    pub include_secrets: Option<bool>,
}

/// A manifest that can be applied again, also to another cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ExportedManifest {
    pub format: String,
    /// The number of objects.
    pub documents: usize,
    /// The manifest.
    pub output: String,
    pub omitted_secrets: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Resources {
    pub resources: Vec<Resource>,
}

/// An object of an application.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Resource {
    /// The uid of the object.
    pub id: String,
    #[serde(flatten)]
    pub object: ManifestObject,
    pub application: String,
    /// Unix seconds.
    pub created_at: u64,
    /// Unix seconds.
    pub updated_at: u64,
}

/// An object of an application with its content.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ResourceDetail {
    pub resource: Resource,
    /// The object with all defaults.
    #[schemars(with = "crate::Object")]
    pub normalized_spec: Value,
    /// YAML that can be applied again.
    pub raw_manifest: String,
}

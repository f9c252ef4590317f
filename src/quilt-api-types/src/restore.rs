//! `/clusters/{id}/quilt/restore` and `/clusters/{id}/quilt/export`: undo, restore from a backup, and clones.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::clusters::Cluster;
use crate::manifests::FieldChange;

/// The body of `POST …/quilt/restore`. It has either `at` or `objects`. Without `resource` and `namespace`, it is about the
/// whole cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreRequest {
    /// As kubectl takes it: `deploy`, `Deployment` or `deployments.apps`. A Namespace or a definition that is deleted comes
    /// back with its objects, and an owner with its dependents.
    pub resource: Option<String>,
    /// Selects the objects in a namespace, and the Namespace itself. For a named object it is `default` unless given.
    pub namespace: Option<String>,
    /// Needs `resource`.
    pub name: Option<String>,
    /// A point in this cluster's history: a revision, a time in RFC 3339, or a duration ago such as `10m`.
    pub at: Option<String>,
    /// The `items` of an [`Export`].
    pub objects: Option<Box<RawValue>>,
    /// Deletes the selected objects that the source does not have.
    pub prune: bool,
    pub dry_run: bool,
    /// The `id` from a dry run of the same request. The answer is 409 if the plan is another by now. The plan is executed
    /// once, however often the request is sent, and `at` means the same revision as in the dry run.
    pub plan: Option<String>,
}

/// The answer to a restore, and to `GET …/quilt/restore?plan=ID`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Restore {
    pub id: String,
    pub state: State,
    /// The revision that `at` means.
    pub source_revision: Option<u64>,
    /// A restore to this revision, with `prune`, undoes this one.
    pub undo_revision: u64,
    pub counts: Counts,
    /// In the order of the writes, without unchanged objects. Empty in the answers to a repeated request and to `GET`.
    pub changes: Vec<PlannedChange>,
    /// Sentences about the restore as a whole.
    pub notes: Vec<String>,
    /// Only in a dry run: why the restore would be refused. Each names its object.
    pub errors: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// A dry run.
    #[default]
    Planned,
    /// Status 202: the leader finishes it, even if the client leaves. Ask with `GET` until it is done.
    Running,
    Done,
}

/// Numbers of objects by [`Action`].
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(default)]
pub struct Counts {
    pub create: usize,
    pub update: usize,
    pub replace: usize,
    pub delete: usize,
    pub keep: usize,
    pub skip: usize,
    pub unchanged: usize,
}

impl Counts {
    /// The objects that are written.
    #[must_use]
    pub const fn written(&self) -> usize {
        self.create + self.update + self.replace + self.delete
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PlannedChange {
    pub action: Action,
    pub api_version: String,
    pub kind: String,
    /// The plural with its group, such as `deployments.apps`.
    pub resource: String,
    /// Empty if the kind has no namespaces.
    pub namespace: String,
    pub name: String,
    /// What an update or a replacement changes. Values of Secrets are hidden.
    pub fields: Vec<FieldChange>,
    /// What does not come back as it was, and warnings of admission.
    pub notes: Vec<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Create,
    Update,
    /// Deleted and created again, because it is being deleted or an immutable field differs.
    Replace,
    Delete,
    /// The source does not have it, and it stays. `prune` would delete it.
    Keep,
    /// It is left as it is. Its note says why.
    Skip,
}

/// The answer to `GET …/quilt/export[?namespace=N][&at=POINT]`: a `List` of Kubernetes, with the values of Secrets.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Export {
    /// `v1`.
    #[serde(rename = "apiVersion")]
    pub api_version: String,
    /// `List`.
    pub kind: String,
    /// The cluster that the objects are from.
    pub cluster: Option<Cluster>,
    /// Set if only this namespace was exported.
    pub namespace: Option<String>,
    pub revision: u64,
    /// Which kinds are missing because the caller may not list them.
    pub notes: Vec<String>,
    pub items: Vec<Value>,
}

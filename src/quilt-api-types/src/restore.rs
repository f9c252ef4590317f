//! `/clusters/{id}/quilt/restore` and `/clusters/{id}/quilt/export`: undo, restore from a backup, and clones.
//!
//! The *source* of a restore is the state that the objects return to: a point in the cluster's history, or an export. A
//! *command* is a group of writes by one user, such as one run of kubectl. *Notes* are the sentences for people in the
//! `notes` fields of a response.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::clusters::Cluster;
use crate::history::Command;
use crate::manifests::FieldChange;
use crate::words::words;

// Replicas of quiltd 0.4.0 report the next three facts only as notes, and the command line has to work with those
// replicas. So these texts are part of the API, and must not change.

/// The beginning of the note on a deleted object that still has finalizers.
pub const STAYS: &str = "it stays until its finalizers are removed";
/// The note on a restore that creates empty volumes.
pub const VOLUMES_ARE_EMPTY: &str = "The contents of volumes are not restored.";
/// The end of the note on a claim that does not get its data back.
pub const WITHOUT_DATA: &str = "without the data";

/// What to restore. It has one of `at`, `objects`, `undo` and `switch`. Without `resource` and `namespace`, it is about the
/// whole cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreRequest {
    /// A resource as kubectl takes it: `deploy`, `Deployment` or `deployments.apps`. A deleted Namespace or CRD comes
    /// back with its objects, and an owner with its dependents.
    pub resource: Option<String>,
    /// Selects the objects in a namespace, and the Namespace itself. For a named object it is `default` unless given.
    pub namespace: Option<String>,
    /// Selects the object with this name. Send `resource` with it.
    pub name: Option<String>,
    /// A point in this cluster's history: a revision, a time in RFC 3339, or a duration ago such as `10m`.
    pub at: Option<String>,
    /// The `items` of an export.
    #[schemars(with = "Option<Vec<crate::Object>>")]
    pub objects: Option<Box<RawValue>>,
    /// The revision of a change. The command that made it is undone, and later writes of others stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo: Option<u64>,
    /// Claims that get other volumes, all in one transaction. This cannot be combined with `resource`, `namespace` or
    /// `name`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub switch: Vec<ClaimSwitch>,
    /// Undoes the command even if a dry run lists `conflicts`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// Skips the objects that a dry run lists as `waiting`, if the restore brings back the server of their admission
    /// webhook. Restore them with `only` in a second request, once that server runs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub defer: bool,
    /// Limits the restore to these of the selected objects. Take the entries from `waiting` of an earlier restore with
    /// `defer`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// Deletes the selected objects that the source does not have.
    pub prune: bool,
    pub dry_run: bool,
    /// The `id` from a dry run of the same request. The answer is 409 if the plan has changed since. The plan is
    /// executed once, however often the request is sent, and `at` means the same revision as in the dry run.
    pub plan: Option<String>,
}

/// Gives a PersistentVolumeClaim another volume. The Pods that use the claim are deleted, and its former volume is kept.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClaimSwitch {
    pub namespace: String,
    /// The name of the claim. The claim is created if it does not exist.
    pub claim: String,
    /// A PersistentVolume of the driver `volumes.quilt.sh` that no other claim has.
    pub volume: String,
}

/// The plan or the result of a restore.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(default)]
pub struct Restore {
    pub id: String,
    pub state: State,
    /// The revision that `at` means.
    pub source_revision: Option<u64>,
    /// To undo this restore, restore to this revision with `prune`.
    pub undo_revision: u64,
    pub counts: Counts,
    /// The changes in the order of the writes, without unchanged objects. Empty in the answers to a repeated request
    /// and to `GET`.
    pub changes: Vec<PlannedChange>,
    /// Sentences about the restore as a whole.
    pub notes: Vec<String>,
    /// Only in a dry run: why the restore would be refused. Each names its object.
    pub errors: Vec<String>,
    /// The command that an undo takes back.
    pub command: Option<Command>,
    /// Why an undo is refused without `force`. Each names its object. There are at most 1,000.
    pub conflicts: Vec<String>,
    /// The number of conflicts that even `force` cannot resolve, plus the number of claims that an undo brings back
    /// without their data.
    pub missed: usize,
    /// What does not come back, apart from the conflicts: the data of a claim, a skipped object, or an object that a
    /// Kubernetes operator may have deleted in reaction to the undone command. Each entry names its object. There are
    /// at most 100.
    pub incomplete: Vec<String>,
    /// The objects whose admission webhook cannot be called, and their dependents.
    pub waiting: Vec<String>,
}

/// Numbers of objects, by what is done with them.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq, JsonSchema)]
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
    /// Returns the number of objects that are written.
    #[must_use]
    pub const fn written(&self) -> usize {
        self.create + self.update + self.replace + self.delete
    }
}

/// What a restore does with one object.
#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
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
    /// For a claim that gets another volume: what becomes of the volume that it gives up. `notes` has this sentence too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_volume: Option<String>,
}

/// A `List` of Kubernetes, with the values of Secrets.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ClusterExport")]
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
    #[schemars(with = "Vec<crate::Object>")]
    pub items: Vec<Value>,
}

words! {
    Action {
        Create = "create",
        Update = "update",
        /// Deleted and created again, because it is being deleted or an immutable field differs.
        Replace = "replace",
        Delete = "delete",
        /// The source does not have the object, and it stays. `prune` would delete it.
        Keep = "keep",
        /// The object is left as it is. Its note says why.
        Skip = "skip",
    }
}

words! {
    State {
        /// A dry run.
        Planned = "planned",
        /// Status 202: the leader finishes it, even if the client leaves. Ask with `GET` until it is done.
        Running = "running",
        Done = "done",
    }
}

//! `GET /clusters/{id}/quilt/history` and `…/quilt/commands`: who changed which object, when, and with which command.
//!
//! A *command* is a group of writes by one user, such as one run of kubectl or Helm. The *feature level* is a number
//! that the leader raises after an upgrade, once all replicas support it. A higher level turns on new features.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::volume_backups::REQUEST;
use crate::words::words;

pub use crate::manifests::FieldChange;

/// The request header with which a client names its program.
pub const PROGRAM_HEADER: &str = "kubectl-command";
/// The request header that identifies one run of the client's program. All writes of a run are one command.
pub const SESSION_HEADER: &str = "kubectl-session";

/// The query parameters of the history. Without any, it lists what users changed in the cluster, as far back as it
/// goes.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
pub struct HistoryQuery {
    /// A resource as kubectl takes it: `deploy`, `Deployment` or `deployments.apps`.
    pub resource: Option<String>,
    /// Selects the objects in a namespace, and the Namespace itself.
    pub namespace: Option<String>,
    pub name: Option<String>,
    /// Only changes after a revision, a time in RFC 3339, or a duration ago such as `30m`.
    pub since: Option<String>,
    /// Only changes before this revision: the `next` of the previous page.
    pub before: Option<u64>,
    /// The maximum number of changes in a page: 100 by default, 1,000 at most.
    pub limit: Option<usize>,
    /// Includes changes of `status`.
    pub status: bool,
    /// Includes the fields with which an object was created.
    #[serde(default)]
    pub created: bool,
    /// Includes what controllers, the scheduler and nodes changed. The history of a named object always does.
    pub system: bool,
}

/// One page of changes, the newest first. It has only kinds that the caller may list.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
pub struct History {
    pub changes: Vec<ObjectChange>,
    /// The revision at which the history was read. As `since`, it selects what has changed meanwhile.
    pub revision: u64,
    /// The oldest revision that can be read or restored.
    pub oldest_revision: u64,
    /// The time of the oldest change, in RFC 3339, if the history does not go back as far as was asked for.
    pub begins_at: Option<String>,
    /// `before` of the next page, if there may be more changes. A page can be short or empty all the same.
    pub next: Option<u64>,
}

/// One change of one object.
#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
pub struct ObjectChange {
    /// The `resourceVersion` that the change gave the object.
    pub revision: u64,
    /// The last revision before the transaction that made the change. A restore to this revision undoes the change.
    pub undo_revision: u64,
    /// False for objects that a restore leaves out, such as the Pods of a Deployment.
    pub restorable: bool,
    /// The time in RFC 3339. Changes from before feature level 2 have neither time nor user.
    pub time: Option<String>,
    pub user: Option<String>,
    /// Whether the change is by a controller, a node, or a program that uses a service account. kubectl, Helm and
    /// `quiltd` do not count as such programs.
    #[serde(default)]
    pub automatic: bool,
    /// Whether the object was being deleted already.
    #[serde(default)]
    pub was_deleting: bool,
    pub action: Action,
    pub api_version: String,
    pub kind: String,
    /// The plural with its group, such as `deployments.apps`.
    pub resource: String,
    /// Empty if the kind has no namespaces.
    pub namespace: String,
    pub name: String,
    /// The fields that an update changed. If the query has `created`, also the fields that a creation set.
    pub fields: Vec<FieldChange>,
}

impl ObjectChange {
    /// Whether the change only sets or removes the annotation that asks for a backup of a PersistentVolumeClaim. Such a
    /// change is not a command, and is never undone.
    #[must_use]
    pub fn is_backup_request(&self) -> bool {
        let is_request = |field: &FieldChange| field.path.strip_suffix(']').is_some_and(|path| path.ends_with(REQUEST));
        self.action == Action::Update && !self.fields.is_empty() && self.fields.iter().all(is_request)
    }
}

/// The query parameters of a list of commands.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
pub struct CommandsQuery {
    /// Selects the commands that wrote in this namespace, or the Namespace itself.
    pub namespace: Option<String>,
    /// The maximum number of commands: 20 by default, 1,000 at most.
    pub limit: Option<usize>,
    /// Includes the commands of programs with a service account, such as Kubernetes operators.
    pub automatic: bool,
}

/// The last commands that changed kinds which the caller may list, the newest first.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
pub struct Commands {
    pub commands: Vec<Command>,
    /// Whether the history may have older commands.
    pub has_more: bool,
    /// The caller's name, as the field `user` of a command shows it. quiltd 0.4.0 does not send it.
    #[serde(default)]
    pub caller: Option<String>,
}

/// A command: a group of writes by one user, such as one run of kubectl or Helm.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[schemars(rename = "HistoryCommand")]
pub struct Command {
    /// The revision of its first write.
    pub id: u64,
    /// The time of its first write, in RFC 3339.
    pub time: Option<String>,
    pub user: Option<String>,
    /// What the client called itself, such as `kubectl apply` or `Helm`. Empty before feature level 3.
    pub program: String,
    /// In a list of commands, this has one change for each of the first ten objects that the command wrote.
    pub changes: Vec<ObjectChange>,
    /// Whether it may have changed more objects.
    pub has_more: bool,
}

words! {
    Action {
        Create = "create",
        Update = "update",
        /// The object was deleted, or marked for deletion.
        Delete = "delete",
        /// An object that was marked for deletion is gone.
        Finalize = "finalize",
    }
}

//! [`ObjectWrite`]: one object, and who writes it. The Kubernetes API, the Quilt API and the control plane itself each make
//! one, and the verbs plan the write from it. Nothing here knows HTTP.

use quilt_objects::kind::Kind;
use quilt_objects::place;
use quilt_proto::Key;
use quilt_raft::{Feature, View};
use serde_json::Value;

use crate::admission::Part;
use crate::context::Api;
use crate::directory::Cluster;
use crate::field_manager::FieldManager;
use crate::identity::Identity;
use crate::lifecycle::AllocationContext;
use crate::problem::Problem;
use crate::query::DryRun;
use crate::records;

#[derive(Clone, Copy)]
pub(crate) struct ObjectWrite<'a> {
    pub(crate) api: &'a Api,
    /// Who writes; authorized already.
    pub(crate) identity: &'a Identity,
    pub(crate) cluster: &'a Cluster,
    pub(crate) kind: &'a Kind,
    /// Empty for cluster-scoped kinds.
    pub(crate) namespace: &'a str,
    /// The object to change or delete. A new object has its name in its metadata.
    pub(crate) name: &'a str,
    /// The owner of the fields that the write changes. `None` if the new version already has its `managedFields`.
    pub(crate) field_manager: Option<FieldManager<'a>>,
    pub(crate) dry_run: DryRun,
}

impl ObjectWrite<'_> {
    /// The key of object `name` in this write's namespace.
    pub(crate) fn key(&self, name: &str) -> Result<Key, Problem> {
        object_key(&self.cluster.id, self.kind, self.namespace, name)
    }

    /// Records who owns the fields that the write changes.
    pub(crate) fn track(&self, part: Part, old: Option<&Value>, new: &mut Value) {
        let Some(manager) = self.field_manager else { return };
        // The records of a Secret name the keys of its data. As long as they are stored as plain text, only an apply
        // starts them.
        let has_records = old.is_some_and(|old| place::get(old, &["metadata", "managedFields"]).is_some());
        if has_records
            || self.api.replica.is_active(Feature::SealedFieldManagers)
            || records::sensitive(self.kind).is_empty()
        {
            manager.track(self.kind, part, old, new, &self.api.now());
        }
    }

    /// What the kind's allocations are decided on.
    pub(crate) fn allocation<'v>(&'v self, view: &'v View) -> AllocationContext<'v> {
        let replica = &self.api.replica;
        AllocationContext {
            api: self.api,
            view,
            cluster: self.cluster,
            now_ms: replica.wall_ms(),
            pod_admission: replica.is_active(Feature::PodAdmission),
            optional_command: replica.is_active(Feature::OptionalCommand),
            service_account_tokens: replica.is_active(Feature::ServiceAccountTokens),
        }
    }
}

/// Where an object is stored.
pub(crate) fn object_key(cluster: &str, kind: &Kind, namespace: &str, name: &str) -> Result<Key, Problem> {
    Key::new(cluster, &kind.storage_group, &kind.plural, namespace, name)
        .map_err(|error| Problem::bad_request(error.to_string()))
}

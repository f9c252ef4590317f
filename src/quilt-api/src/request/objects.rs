//! [`ObjectTarget`]: lets Quilt routes write Kubernetes objects. Such writes go through the same steps as writes of the
//! Kubernetes API: defaults, admission, validation, allocation, dropping writes without a change, and graceful
//! deletion. Each method only returns a *plan*: a transaction that is not committed yet, to which the route can add
//! further operations.

use std::sync::Arc;

use quilt_kube_api::Api;
use quilt_kube_api::access::Authorized;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::http::query::DryRun;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::write::admission::Part;
use quilt_kube_api::write::delete::{self, DeleteOptions};
use quilt_kube_api::write::{Attempts, ObjectWrite, create, field_manager, update};
use quilt_objects::codec::decode::{self, FieldValidation};
use quilt_objects::kinds::Kind;
use quilt_proto::Compare;
use quilt_raft::View;
use serde_json::Value;

use super::call::Call;

/// The Kubernetes object to write, and the caller that may write it.
pub(crate) struct ObjectTarget {
    api: Arc<Api>,
    attempts: Arc<Attempts>,
    authorized: Authorized,
    kind: &'static Kind,
    namespace: String,
    name: String,
}

impl ObjectTarget {
    /// Names the object `name` of `kind` in the cluster of `authorized`.
    pub(crate) fn new(
        call: &Call<'_>,
        authorized: Authorized,
        kind: &'static Kind,
        namespace: &str,
        name: &str,
    ) -> Self {
        Self {
            api: Arc::clone(call.api),
            attempts: Arc::clone(call.attempts),
            authorized,
            kind,
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    fn write(&self) -> ObjectWrite<'_> {
        ObjectWrite {
            writer: &self.api.writer,
            attempts: &self.attempts,
            identity: &self.authorized.identity,
            cluster: &self.authorized.cluster,
            kind: self.kind,
            namespace: &self.namespace,
            name: &self.name,
            field_manager: Some(field_manager::QUILT),
            dry_run: DryRun::Off,
        }
    }

    /// Plans the creation of the object with this uid.
    pub(crate) fn create(&self, view: &View, object: Value, uid: &str) -> Result<WritePlan<Value>, Problem> {
        let object = self.conform_to_schema(object)?;
        let plan = create::plan(&self.write(), view, &object, Some(uid))?;
        Ok(plan.with_compares(self.guards()))
    }

    /// Plans to apply `change` to the object, or to a part of it such as its status.
    pub(crate) fn update(
        &self,
        view: &View,
        part: Part,
        change: impl Fn(&mut Value) -> Result<(), Problem> + Sync,
    ) -> Result<WritePlan<Value>, Problem> {
        let plan = update::plan(&self.write(), view, part, &|old| {
            let mut new = old.clone();
            change(&mut new)?;
            if new == *old { Ok(new) } else { self.conform_to_schema(new) }
        })?;
        Ok(plan.with_compares(self.guards()))
    }

    /// Plans the deletion of the object, which is graceful if it has finalizers or a grace period.
    pub(crate) fn delete(&self, view: &View, options: &DeleteOptions) -> Result<WritePlan<()>, Problem> {
        let plan = delete::plan(&self.write(), view, options)?;
        Ok(plan.map(drop).with_compares(self.guards()))
    }

    /// Removes fields that the schema does not have, and checks the types of the others.
    fn conform_to_schema(&self, object: Value) -> Result<Value, Problem> {
        Ok(decode::value(self.kind.target(), object, FieldValidation::Ignore)?.object)
    }

    fn guards(&self) -> Vec<Compare> {
        self.authorized.identity.guards.clone()
    }
}

//! [`AddOn`]: a *manifest* (a file of Kubernetes objects) that a replica applies to the built-in cluster `default`.
//!
//! Each replica has its own copy of the file. Applying a version a second time would undo the changes that were made to
//! its objects since. So the transaction that applies a manifest also records its version, and that version is not
//! applied again after a restart, or by a replica with an older copy of the file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::manifests::ADOPTED;
use quilt_kube_api::access::Authorized;
use quilt_kube_api::access::audit::PendingEvent;
use quilt_kube_api::access::authn::token::internal;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::http::query::DryRun;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{directory, put_record, record};
use quilt_kube_api::write::Attempts;
use quilt_kube_api::write::admission::reviews::{InProgress, Sent};
use quilt_kube_api::{Api, Identity, IdentityKind};
use quilt_proto::{ClusterId, Compare};
use quilt_raft::View;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use super::issue::Issue;
use super::plan::{Settings, plan};
use super::report::Report;
use super::{DEFAULT, WEIGHT, read};
use crate::response::refuse;

const USER: &str = "system:quilt:addons";
const TIMEOUT: Duration = Duration::from_secs(30);
const VERSIONS_MAX: usize = 32;

/// The manifest of an add-on, as one replica has it.
pub struct AddOn {
    /// The name of the add-on, or of its file.
    pub name: String,
    pub application: String,
    pub manifest: String,
    /// Any text that changes with the add-on.
    pub version: String,
    /// Whether the replica has seen the manifest's file appear or change. In that case even a version from the past is
    /// applied again.
    pub is_edited: bool,
    /// Whether the add-on may take over objects that exist.
    pub adopts: bool,
}

/// The stored history of one add-on.
#[derive(Default, Serialize, Deserialize)]
struct Versions {
    /// The last versions that were applied, the newest first.
    applied: Vec<String>,
    /// The version that each replica has had last, by replica id.
    replicas: BTreeMap<u64, String>,
}

impl Versions {
    /// Records the version that a replica has, and returns whether that version has to be applied. Returns `None` if
    /// there is nothing to record: the replica had the same version before, and its file was not edited.
    fn note(&mut self, replica: u64, version: &str, is_edited: bool) -> Option<bool> {
        let previous = self.replicas.insert(replica, version.to_owned());
        if previous.is_some_and(|own| own == version) && !is_edited {
            return None;
        }

        let is_due = is_edited || !self.applied.iter().any(|applied| applied == version);
        if is_due {
            self.applied.retain(|applied| applied != version);
            self.applied.insert(0, version.to_owned());
            self.applied.truncate(VERSIONS_MAX);
        }
        Some(is_due)
    }
}

impl AddOn {
    /// Applies the add-on. Returns the warnings, or `None` if this version was applied before.
    ///
    /// # Errors
    /// An object of the manifest is refused, or the control plane is unavailable. The manifest is never applied in
    /// part.
    pub async fn apply(self, api: &Arc<Api>) -> Result<Option<Vec<String>>, Problem> {
        let own = Arc::clone(api);
        let run = async move { Box::pin(self.commit(&own)).await };
        api.store.parsers.place(None, WEIGHT).run(run).await.unwrap_or_else(|| Err(Problem::unknown_outcome()))
    }

    async fn commit(&self, api: &Arc<Api>) -> Result<Option<Vec<String>>, Problem> {
        let documents = read(&self.manifest)?;
        let cluster = ClusterId::built_in().0;
        let application = self.application.clone();
        let key = internal(&cluster, "addons", &self.name).ok_or_else(|| refuse::internal("add-on key"))?;
        let settings = Settings { application, namespace: DEFAULT.into(), strict: false, prune: false, dry_run: false };

        // The objects are written as by an administrator, so they go through all rules, policies and webhooks.
        let identity = Identity { user: USER.into(), kind: IdentityKind::Admin, ..Identity::control_plane() };
        let in_progress = Arc::<InProgress>::default();
        let sent = Sent { in_progress: Arc::downgrade(&in_progress), ..Sent::default() };
        let attempts = Attempts::of_request(&api.writer, PendingEvent::default(), sent);
        attempts.set_author(|| USER.to_owned());

        let commit = |view: &View| -> Result<_, Problem> {
            let entry = directory::find(view, &cluster)?.ok_or_else(|| refuse::not_found("cluster"))?;
            let (mut versions, unchanged) = match record(view, &key)? {
                Some((stored, at)) => (Versions::deserialize(stored).map_err(refuse::internal)?, Compare::at(&key, at)),
                None => (Versions::default(), Compare::absent(&key)),
            };

            let Some(is_due) = versions.note(api.replica.id().0, &self.version, self.is_edited) else {
                return Ok(WritePlan::Unchanged(None));
            };

            let compares = vec![unchanged];
            let ops = vec![put_record(&key, &json!(versions))];
            if !is_due {
                return Ok(WritePlan::commit(compares, ops, None));
            }

            let authorized = Authorized { identity: identity.clone(), cluster: entry.cluster };
            let planned = plan(api, &authorized, view, &settings, &documents, &attempts)?;
            let warnings = self.check_report(&planned.report)?;
            Ok(WritePlan::commit(planned.compares, planned.ops, Some(warnings)).with_compares(compares).with_ops(ops))
        };

        Ok(attempts.commit(Instant::now() + TIMEOUT, DryRun::Off, commit, refuse::contended).await?.answer)
    }

    /// Returns the warnings in the report of a planned apply, or an error if the apply must not be committed.
    fn check_report(&self, report: &Report) -> Result<Vec<String>, Problem> {
        let Report { warnings, errors, .. } = report;
        let describe = |Issue { message, field_path, hint, .. }: &Issue| {
            // Every text contains the empty path of an issue that is about the whole object.
            let field = if message.contains(field_path) { String::new() } else { format!(", in {field_path}") };
            let hint = hint.as_ref().map(|hint| format!(" ({hint})")).unwrap_or_default();
            format!("{message}{field}{hint}")
        };

        let mut errors: Vec<String> = errors.iter().map(describe).collect();
        if !self.adopts && warnings.iter().any(|warning| warning.code == ADOPTED) {
            errors.push("another installation has some of its objects; quiltd addon enable names them".to_owned());
        }

        if errors.is_empty() {
            Ok(warnings.iter().map(describe).collect())
        } else {
            Err(refuse::with(Code::UnprocessableEntity, errors.join("; ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_a_file_is_applied() {
        let mut versions = Versions::default();
        for (replica, version, is_edited, expected, why) in [
            (1, "a", false, Some(true), "the first file"),
            (2, "a", false, Some(false), "its copy"),
            (1, "b", true, Some(true), "a change"),
            (2, "a", false, None, "a restart with the old file"),
            (3, "a", false, Some(false), "a new replica with the old file"),
            (2, "c", false, Some(true), "a change while the replica was stopped"),
            (1, "a", true, Some(true), "a rollback"),
            (1, "a", true, Some(true), "a file that was put back"),
        ] {
            assert_eq!(versions.note(replica, version, is_edited), expected, "{why}");
        }
    }
}

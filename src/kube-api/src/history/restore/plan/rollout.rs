//! An ordered StatefulSet replaces no Pod while one is down, even if that Pod is down because of the template that a restore
//! takes back. So the restore deletes such a Pod.
//!
//! The controller writes the set whenever it creates a Pod. So a Pod of the bad template either is in the view of the plan, or
//! its creation and the restore cannot both succeed.

use quilt_api_types::restore::Action;
use quilt_proto::Key;
use quilt_shares::allowance;
use quilt_values::timestamp::Timestamp;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::Planner;
use super::switch::retarget_write;
use crate::history::restore::rules::{self, PODS, UID};
use crate::history::restore::sets;
use crate::history::restore::staged::{Step, fingerprint};
use crate::http::problem::Problem;
use crate::store::record;
use crate::write::{ObjectWrite, metadata};

const TEMPLATE: [&str; 2] = ["spec", "template"];
/// Higher ordinals of one set are not looked at.
const ORDINALS_MAX: usize = 10_000;

impl Planner<'_> {
    /// `old` and `new` are the set before and after the restore. The deletions are no part of the plan's digest, since the
    /// Pod may appear after the dry run.
    pub(super) fn replace_stuck_pods(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        old: &Value,
        new: &Value,
    ) -> Result<(), Problem> {
        let is_parallel = field::text(new, &["spec", "podManagementPolicy"]) == Some("Parallel");
        let is_manual = field::text(new, &["spec", "updateStrategy", "type"]) == Some("OnDelete");
        if field::get(old, &TEMPLATE) == field::get(new, &TEMPLATE) || is_parallel && !is_manual {
            return Ok(());
        }

        let mut ordinals = sets::read_ordinals(new);
        let partition = field::int(new, &["spec", "updateStrategy", "rollingUpdate", "partition"]).unwrap_or(0);
        ordinals.start = ordinals.start.saturating_add(partition);

        let parts = key.parts();
        for ordinal in ordinals.take(ORDINALS_MAX) {
            allowance::charge_step()?;
            let Some(pod_key) = rules::sibling(key, PODS, parts.namespace, &format!("{}-{ordinal}", parts.name)) else {
                continue;
            };
            let Some((pod, _)) = record(&self.plan.draft.view, &pod_key)? else { continue };
            if !is_down(&pod, new, write.attempts.now()) || !self.is_outdated(&pod_key, &pod, new)? {
                continue;
            }

            let obstacle = if is_manual {
                Some("its StatefulSet has the strategy OnDelete".to_owned())
            } else {
                self.delete_stuck_pod(write, &pod_key, &pod).err().map(|problem| problem.to_string())
            };
            if let Some(obstacle) = obstacle {
                let why =
                    format!("it is not ready, and keeps the other template until you delete it ({obstacle:.300})");
                self.findings.add_incomplete(&rules::describe(&pod_key), &why);
            }
        }
        Ok(())
    }

    /// Whether a Pod was made from another template than `set` has.
    fn is_outdated(&self, key: &Key, pod: &Value, set: &Value) -> Result<bool, Problem> {
        let name = field::text_or_empty(pod, &["metadata", "labels", "controller-revision-hash"]);
        let revision = rules::sibling(key, ("apps", "controllerrevisions"), key.parts().namespace, name);
        let revision = revision.map(|revision| record(&self.plan.draft.view, &revision)).transpose()?.flatten();
        let Some((revision, _)) = revision else { return Ok(true) };

        let template = field::at(&revision, &["data", "spec", "template"]);
        Ok(!field::equal_except(template, field::at(set, &TEMPLATE), &["$patch"]))
    }

    fn delete_stuck_pod(&mut self, write: &ObjectWrite<'_>, key: &Key, pod: &Value) -> Result<(), Problem> {
        let write = retarget_write(write, key)?;
        self.allow("delete", &write)?;
        let seen = self.plan.draft.get(key, write.kind)?.map(|pod| fingerprint(write.kind, &pod));
        self.plan.draft.delete(&write, field::text_or_empty(pod, &UID))?;
        self.plan.steps.push(Step::new(key, Some(Action::Delete), seen, &json!({"apiVersion": "v1"}), true));

        self.notes.push("it is not ready, so its StatefulSet would never give it the restored template".to_owned());
        self.report(Action::Delete, write.kind, key, None);
        Ok(())
    }
}

/// Whether `pod` belongs to `set`, stays, and does not count as available.
fn is_down(pod: &Value, set: &Value, now: Timestamp) -> bool {
    let is_member = rules::controller(pod).is_some_and(|owner| field::get(owner, &["uid"]) == field::get(set, &UID));
    let wait_secs = field::int(set, &["spec", "minReadySeconds"]).and_then(|secs| u64::try_from(secs).ok());
    let since = condition::get(pod, "Ready").and_then(|ready| field::text(ready, &["lastTransitionTime"]));
    let is_too_young =
        since.and_then(Timestamp::parse).zip(wait_secs).is_some_and(|(since, secs)| now < since.plus_secs(secs));
    is_member && !metadata::is_deleting(pod) && (!condition::is_true(pod, "Ready") || is_too_young)
}

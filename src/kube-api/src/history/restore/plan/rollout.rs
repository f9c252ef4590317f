//! Deletes the Pods that would keep a restored StatefulSet from rolling back.
//!
//! A StatefulSet with ordered Pod management replaces no Pod while one of its Pods is not ready, even if the cause is
//! the bad template that a restore reverts. So the restore deletes such a Pod.
//!
//! The StatefulSet controller writes the StatefulSet whenever it creates a Pod, and such a write conflicts with the
//! restore's. So a Pod of the bad template either exists already in the state from which the restore is planned, or its
//! creation and the restore cannot both succeed.

use quilt_api_types::restore::Action;
use quilt_proto::{Key, Revision};
use quilt_shares::allowance;
use quilt_values::volumes::stateful_set_ordinals;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use super::Planner;
use super::switch::retarget_write;
use crate::history::restore::note::Note;
use crate::history::restore::rules::{self, PODS, UID};
use crate::history::restore::staged::{Step, fingerprint};
use crate::http::problem::Problem;
use crate::store::record;
use crate::write::{ObjectWrite, metadata};

const TEMPLATE: [&str; 2] = ["spec", "template"];
const REVISION_LABEL: [&str; 3] = ["metadata", "labels", "controller-revision-hash"];
/// The most ordinals of one StatefulSet that are checked.
const ORDINALS_MAX: usize = 10_000;

impl Planner<'_> {
    /// Deletes the Pods of a StatefulSet that are not ready and have an outdated template. `old` and `new` are the
    /// StatefulSet before and after the restore.
    ///
    /// A Pod that cannot be deleted, or whose StatefulSet has the strategy `OnDelete`, is only named in the report of
    /// the restore.
    ///
    /// A restore compares a hash of its planned writes with that of its dry run. These deletions are left out of the
    /// hash, since such a Pod may appear after the dry run.
    pub(super) fn replace_stuck_pods(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        old: &Value,
        new: &Value,
    ) -> Result<(), Problem> {
        let mut versions = vec![old, new];
        let undone = self.read_undone_rollout(key)?;
        if undone.is_none() && !starts_rollout(old, new) {
            return Ok(());
        }
        if let Some(undone) = &undone {
            versions.push(undone);
        }

        let is_parallel = field::text(new, &["spec", "podManagementPolicy"]) == Some("Parallel");
        let is_manual = field::text(new, &["spec", "updateStrategy", "type"]) == Some("OnDelete");
        let mut ordinals = stateful_set_ordinals(new);
        let first_rolled = ordinals.start.saturating_add(read_partition(new));
        ordinals.start = ordinals.start.saturating_add(versions.into_iter().map(read_partition).min().unwrap_or(0));
        if is_parallel && !is_manual {
            ordinals.end = ordinals.end.min(first_rolled);
        }

        let parts = key.parts();
        for ordinal in ordinals.take(ORDINALS_MAX) {
            allowance::charge_step()?;
            let Some(pod_key) = rules::sibling(key, PODS, parts.namespace, &format!("{}-{ordinal}", parts.name)) else {
                continue;
            };
            let pod = record(&self.plan.draft.view, &pod_key)?.filter(|(pod, _)| is_down(pod, new));
            let Some((pod, _)) = pod else { continue };

            // Below the partition, the controller creates a Pod again from the current revision, not from the template.
            let is_outdated = match field::text(old, &["status", "currentRevision"]) {
                Some(current) if ordinal < first_rolled => field::text(&pod, &REVISION_LABEL) != Some(current),
                _ => self.is_outdated(&pod_key, &pod, new)?,
            };
            if !is_outdated {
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

    /// For an undo of a command, such as one run of kubectl: returns the StatefulSet as that command has left it, if
    /// the command has started a rollout. A Pod of that rollout stays stuck even if the template has been put back
    /// since.
    fn read_undone_rollout(&self, key: &Key) -> Result<Option<Value>, Problem> {
        let own = self.task.undo.as_ref().and_then(|undo| undo.found.writes.get(key));
        let Some((first, last)) = own.and_then(|own| own.first().zip(own.last())) else { return Ok(None) };

        let before = self.task.source.at(Revision::new(first.get() - 1))?.get(key)?;
        let versions = before.zip(self.task.source.at(*last)?.get(key)?);
        Ok(versions.and_then(|((before, _), (after, _))| starts_rollout(&before, &after).then_some(after)))
    }

    /// Whether a Pod was made from another template than `set` has.
    fn is_outdated(&self, key: &Key, pod: &Value, set: &Value) -> Result<bool, Problem> {
        let name = field::text_or_empty(pod, &REVISION_LABEL);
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

        self.notes.push(Note::from("it is not ready, so its StatefulSet would never give it the restored template"));
        self.report(Action::Delete, write.kind, key, None);
        Ok(())
    }
}

fn read_partition(set: &Value) -> i64 {
    field::int(set, &["spec", "updateStrategy", "rollingUpdate", "partition"]).unwrap_or(0)
}

fn starts_rollout(old: &Value, new: &Value) -> bool {
    field::get(old, &TEMPLATE) != field::get(new, &TEMPLATE) || read_partition(old) != read_partition(new)
}

/// Whether `pod` belongs to `set`, is not being deleted, and is not ready. A Pod that only waits for `minReadySeconds`
/// is serving, and does not count.
fn is_down(pod: &Value, set: &Value) -> bool {
    let is_member = rules::controller(pod).is_some_and(|owner| field::get(owner, &["uid"]) == field::get(set, &UID));
    is_member && !metadata::is_deleting(pod) && !condition::is_true(pod, "Ready")
}

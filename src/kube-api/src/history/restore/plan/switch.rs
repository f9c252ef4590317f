//! Plans a *switch*: the part of a restore that gives a PersistentVolumeClaim (*claim*) another volume.
//!
//! A claim's volume is immutable, so the claim is replaced, and the Pods that have mounted the former volume are
//! deleted. The former volume is kept, so that the user can undo the switch.
//!
//! A *directory* is a volume of quiltd's built-in volume driver, whose data is in a directory on one node. A *note* is
//! a remark about one object in the report of the restore.

use std::collections::HashMap;
use std::ops::ControlFlow;

use quilt_api_types::restore::Action;
use quilt_api_types::volume_backups::REQUEST;
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::View;
use quilt_values::volumes::{self, BIND_COMPLETED, CREATED, ClaimReference, SELECTED_NODE, SOURCE, Volume};
use quilt_values::well_known::LOCAL_VOLUMES;
use quilt_values::{field, phase};
use serde_json::{Value, json};

use super::Planner;
use crate::history::restore::note::Note;
use crate::history::restore::rules::{self, FINALIZERS, PODS, UID};
use crate::history::restore::staged::fingerprint;
use crate::history::restore::{adapt, conflict, not_found};
use crate::http::problem::Problem;
use crate::store::commit::WritePlan;
use crate::store::{self, Head, record};
use crate::write::admission::Part;
use crate::write::admission::reviews::review_deletion;
use crate::write::delete::DeleteOptions;
use crate::write::{ObjectWrite, create, metadata, update};

const VOLUME_NAME: [&str; 2] = ["spec", "volumeName"];
const HOLDER_UID: [&str; 3] = ["spec", "claimRef", "uid"];
const POLICY: [&str; 2] = ["spec", "persistentVolumeReclaimPolicy"];
const NODE: [&str; 4] = ["spec", "csi", "volumeAttributes", "node"];
const KEEP_DELETED: [&str; 3] = ["metadata", "annotations", volumes::KEEP_DELETED];

/// The Pods of a namespace that have not ended, keyed by the names of the claims that they use.
pub(super) type ClaimUsers = HashMap<String, Vec<Key>>;

/// The volume that a claim is to get.
struct TargetVolume {
    key: Key,
    volume: Value,
}

impl Planner<'_> {
    /// Plans one entry of the request's field `switch`, which lists claims with their new volumes. `wish` is a stub of
    /// a claim that holds only the name of the wanted volume.
    #[expect(clippy::needless_pass_by_value, reason = "the signature of a `Visitor`")]
    pub(super) fn switch_as_asked(&mut self, write: &ObjectWrite<'_>, key: &Key, wish: Value) -> Result<(), Problem> {
        let name = field::text_or_empty(&wish, &VOLUME_NAME);
        let volume_key = rules::volume_of(key, &wish).ok_or_else(|| Problem::bad_request("its volume has no name"))?;

        // A caller who chooses a volume gets its data. So the caller needs `update` on the volume, even if the volume's
        // `claimRef` still names a claim of this name.
        self.allow("create", write)?;
        self.allow("update", &retarget_write(write, &volume_key)?)?;

        let target = self.find_ready_directory(volume_key)?;
        let current = self.plan.draft.get(key, write.kind)?;
        self.digest(key, "volume", name);
        if current.as_ref().is_some_and(|current| is_bound_to(current, &target) && !metadata::is_deleting(current)) {
            self.plan.report.counts.unchanged += 1;
            return self.plan.draft.rely_on(key);
        }

        if let Some(holder) = self.find_other_holder(key, &target)? {
            return Err(conflict(&format!("volume {name} belongs to {}", rules::describe(&holder))));
        }
        if let Some(node) = adapt::find_lost_node(&self.plan.draft.view, key, &target.volume)? {
            return Err(conflict(&format!(
                "volume {name} is on node {node}, which is missing, is not ready, or has lost it"
            )));
        }

        let claim = current.clone().unwrap_or_else(|| build_claim(key, &target.volume));
        if field::text(&claim, &["spec", "volumeMode"]) == Some("Block") {
            return Err(conflict(&format!("it asks for a block device, and volume {name} is a directory")));
        }
        if volumes::belongs_to_pod(&claim) {
            return Err(conflict(
                "it belongs to a Pod, as the claim of an ephemeral volume does, and would be deleted when that Pod is \
                 replaced: give the volume to a claim of another name",
            ));
        }

        let action = self.switch(write, key, claim, current.as_ref(), target)?;
        let new = self.plan.draft.get(key, write.kind)?.unwrap_or_default();
        let version = current.as_ref().map(|current| fingerprint(write.kind, current)).unwrap_or_default();
        self.digest(key, "switch", &version);
        self.report(action, write.kind, key, current.as_ref().map(|current| (current, &new)));
        Ok(())
    }

    /// Switches the claim `current` back to the volume that it has in `earlier`, the version that is being restored.
    ///
    /// Returns `None` if no switch is needed or possible, and adds a note if the volume is lost. Skips the claim if no
    /// Pod could use that volume now.
    pub(super) fn switch_back(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        earlier: &Value,
        current: &Value,
    ) -> Result<Option<Action>, Problem> {
        // Switch back only to a volume from this cluster's history. The volumes of an export or a backup that the
        // client has sent may be those of another cluster, or much older than the present ones.
        let is_known = adapt::is_bound(earlier) && !self.task.source.is_sent();
        if !is_known {
            return Ok(None);
        }
        let Some(volume_key) = rules::volume_of(key, earlier) else { return Ok(None) };

        let is_named = field::get(current, &VOLUME_NAME) == field::get(earlier, &VOLUME_NAME);
        let is_same = adapt::is_bound(current) || field::get(current, &UID) == field::get(earlier, &UID);
        let is_lost = field::text(current, &["status", "phase"]) == Some("Lost")
            && self.plan.draft.view.revision_of(&volume_key)?.is_none();
        if is_named && is_same && !is_lost {
            return Ok(None);
        }

        let is_own = |volume: &Value| rules::claim_of(&volume_key, volume).is_none_or(|holder| holder == *key);
        let Some(volume) = adapt::find_intact_volume(&mut self.plan.draft, &volume_key)?.filter(is_own) else {
            if !metadata::is_deleting(current) {
                self.notes.push(Note::StaysWithoutData);
            }
            return Ok(None);
        };

        if let Some(node) = adapt::find_lost_node(&self.plan.draft.view, key, &volume)? {
            return Ok(Some(self.skip(Note::StaysAwayFromNode { node: node.to_owned() })));
        }
        if field::get(&volume, &HOLDER_UID) != field::get(earlier, &UID) {
            self.allow("update", &retarget_write(write, &volume_key)?)?;
        }

        self.allow("create", write)?;
        let action =
            self.switch(write, key, earlier.clone(), Some(current), TargetVolume { key: volume_key, volume })?;
        Ok(Some(action))
    }

    /// Returns the volume at `key`, if it is a directory whose data is not being deleted. If the directory is to be
    /// filled from a source, such as a backup, the filling must be complete.
    fn find_ready_directory(&mut self, key: Key) -> Result<TargetVolume, Problem> {
        let name = key.parts().name;
        if self.plan.draft.view.revision_of(&key)?.is_none() {
            return Err(not_found(&format!("volume {name} does not exist")));
        }
        let Some(volume) = adapt::find_intact_volume(&mut self.plan.draft, &key)? else {
            return Err(conflict(&format!("volume {name} is being deleted, or its driver may delete it at any time")));
        };
        if !adapt::is_directory(&volume) {
            return Err(conflict(&format!("volume {name} is not a directory of the driver {LOCAL_VOLUMES}")));
        }

        let has = |annotation| field::get(&volume, &["metadata", "annotations", annotation]).is_some();
        if has(SOURCE) && !has(CREATED) {
            return Err(conflict(&format!(
                "volume {name} is not filled yet: wait until it has the annotation {CREATED}"
            )));
        }
        Ok(TargetVolume { key, volume })
    }

    /// Returns the claim that the volume is bound to or reserved for, if it exists and is not the one at `key`.
    fn find_other_holder(&mut self, key: &Key, target: &TargetVolume) -> Result<Option<Key>, Problem> {
        let Some(holder) = rules::claim_of(&target.key, &target.volume).filter(|holder| holder != key) else {
            return Ok(None);
        };
        self.plan.draft.rely_on(&holder)?;

        let Some(record) = self.plan.draft.view.get(&holder)? else { return Ok(None) };
        let uid = field::text_or_empty(&target.volume, &HOLDER_UID);
        Ok((uid.is_empty() || uid == Head::read(&holder, &record)?.uid).then_some(holder))
    }

    /// Replaces `current` with `claim`, bound to the target volume. Reports all affected objects except the claim.
    fn switch(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        mut claim: Value,
        current: Option<&Value>,
        target: TargetVolume,
    ) -> Result<Action, Problem> {
        let mut notes = vec![Note::DataIsKept];
        if field::text(&claim, &VOLUME_NAME) != Some(target.key.parts().name) {
            notes = vec![Note::GetsVolume { volume: target.key.parts().name.to_owned() }];
            adapt::forget_binding(&mut claim);
        }
        let uid = self.choose_uid(write, key, current, &target);

        if let Some(current) = current {
            self.allow("delete", write)?;
            // Require `update` too, as removing the claim's finalizers by hand would.
            self.allow("update", write)?;
            self.delete_pods_using(write, key)?;
            let changes_volume = rules::volume_of(key, current).as_ref() != Some(&target.key);
            if changes_volume && let Some(fate) = self.keep_former_volume(write, key, current)? {
                notes.push(Note::FormerVolume { fate });
            }

            let guard = review_deletion(write, &self.plan.draft.view, current, || json!({"gracePeriodSeconds": 0}))?;
            self.plan.draft.add(guard.into_iter().collect(), Vec::new())?;
            self.plan.draft.remove(write, current)?;
        }

        prepare_claim(&mut claim, &target.volume);
        let status = build_status(&target.volume);
        let parts = key.parts();
        let reference = ClaimReference { namespace: parts.namespace.into(), name: parts.name.into(), uid };
        self.bind_volume(write, target, &reference)?;

        let claim = self.decode(write.kind, claim)?;
        if let WritePlan::Commit(change) = create::plan(write, &self.plan.draft.view, &claim, Some(&reference.uid))? {
            self.plan.draft.add(change.compares, change.ops)?;
            let mut bound = change.answer.clone();
            field::set(&mut bound, &["status"], status);
            self.plan.draft.put(write, Some(&change.answer), bound)?;
        }

        self.notes.extend(notes);
        self.created.insert(key.clone());
        self.plan.has_switch = true;
        Ok(if current.is_some() { Action::Replace } else { Action::Create })
    }

    /// Chooses the uid of the new claim. If possible, it is the uid in the volume's `claimRef`, so that the new claim
    /// has the identity of the claim that once had this volume.
    fn choose_uid(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        current: Option<&Value>,
        target: &TargetVolume,
    ) -> String {
        let expected = field::text_or_empty(&target.volume, &HOLDER_UID);
        let is_reserved = rules::claim_of(&target.key, &target.volume).as_ref() == Some(key);
        let is_free = match current.filter(|current| field::text(current, &UID) == Some(expected)) {
            // If the new claim had the uid of the claim that it replaces, the former volume would never be released.
            Some(current) => is_bound_to(current, target),
            None => self.take_uid(expected),
        };
        if is_reserved && is_free { expected.to_owned() } else { write.attempts.uid(key) }
    }

    fn bind_volume(
        &mut self,
        write: &ObjectWrite<'_>,
        target: TargetVolume,
        claim: &ClaimReference,
    ) -> Result<(), Problem> {
        let write = retarget_write(write, &target.key)?;
        if Volume::read(&target.volume).claim.as_ref() != Some(claim) {
            self.update_volume(&write, &target.key, |volume| volumes::reserve(volume, claim))?;
        }

        // A controller may have just decided to delete the volume's data. Writing the volume also makes that
        // controller's transaction fail.
        let old = self.plan.draft.get(&target.key, write.kind)?.unwrap_or(target.volume);
        let mut new = old.clone();
        let status = json!({"phase": "Bound", "lastPhaseTransitionTime": write.attempts.now().rfc3339()});
        field::set(&mut new, &["status"], status);
        self.plan.draft.put(&write, Some(&old), new)
    }

    /// Changes a volume through admission. Fails if admission alters its reclaim policy or its `claimRef`.
    fn update_volume(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        change: impl FnOnce(&mut Value),
    ) -> Result<(), Problem> {
        self.allow("update", write)?;
        let old = self.plan.draft.get(key, write.kind)?.unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);

        let planned = update::plan(write, &self.plan.draft.view, Part::Main, &|_| Ok(new.clone()))?;
        let is_as_wanted = |stored: &Value| {
            [&POLICY[..], &["spec", "claimRef"]].iter().all(|path| field::get(stored, path) == field::get(&new, path))
        };
        match planned {
            WritePlan::Commit(change) if is_as_wanted(&change.answer) => {
                self.plan.draft.add(change.compares, change.ops)?;
                self.report(Action::Update, write.kind, key, Some((&old, &change.answer)));
                Ok(())
            }
            _ => Err(conflict(&format!("admission does not let volume {} change as needed", write.name))),
        }
    }

    /// Makes sure that the data of the volume which `claim` gives up is not deleted at once. Returns a note for the
    /// claim.
    fn keep_former_volume(
        &mut self,
        write: &ObjectWrite<'_>,
        key: &Key,
        claim: &Value,
    ) -> Result<Option<String>, Problem> {
        let Some(former) = rules::volume_of(key, claim) else { return Ok(None) };
        self.plan.draft.rely_on(&former)?;
        let is_held = |volume: &Value| field::get(volume, &HOLDER_UID) == field::get(claim, &UID);
        let Some((volume, _)) = record(&self.plan.draft.view, &former)?.filter(|(volume, _)| is_held(volume)) else {
            return Ok(None);
        };

        let name = former.parts().name;
        if metadata::is_deleting(&volume) {
            return Ok(Some(format!("its former volume {name} was deleted already, and goes now")));
        }
        if field::text(&volume, &POLICY) == Some("Delete") {
            let Some(danger) = find_risk_of_loss(&self.plan.draft.view, &former, &volume)? else {
                return Ok(Some(format!(
                    "its former volume {name} is kept as long as the history, like that of a deleted claim"
                )));
            };
            self.notes.push(Note::Text(format!("it gets the policy Retain, because {danger}")));
            self.update_volume(&retarget_write(write, &former)?, &former, |it| field::set(it, &POLICY, "Retain"))?;
        }
        Ok(Some(format!("its former volume {name} is kept until you delete it")))
    }

    /// Deletes the Pods that are on a node and use the claim, since they have mounted its former volume.
    fn delete_pods_using(&mut self, write: &ObjectWrite<'_>, claim: &Key) -> Result<(), Problem> {
        let parts = claim.parts();
        if !self.claim_users.contains_key(parts.namespace) {
            let users = map_claim_users(self.reader.view, claim)?;
            self.claim_users.insert(parts.namespace.to_owned(), users);
        }
        let users = self.claim_users.get_mut(parts.namespace).and_then(|users| users.remove(parts.name));

        for key in users.unwrap_or_default() {
            // Require that the Pod is unchanged: if it has no node yet, it must not be scheduled to the former volume's
            // node before this transaction commits.
            self.plan.draft.rely_on(&key)?;
            let Some((pod, _)) = record(&self.plan.draft.view, &key)? else { continue };
            let Some(node) = field::text(&pod, &["spec", "nodeName"]).filter(|node| !node.is_empty()) else { continue };
            let is_reachable = adapt::read_readiness(&self.plan.draft.view, &key, node)? == Some(true);
            if metadata::is_deleting(&pod) && (is_reachable || self.plan.draft.view.is_pending(&key)) {
                continue;
            }

            let write = retarget_write(write, &key)?;
            let uid = field::text_or_empty(&pod, &UID);
            self.allow("delete", &write)?;
            let options = if is_reachable { DeleteOptions::background(uid) } else { DeleteOptions::ended(uid) };
            self.plan.draft.delete_with(&write, &options)?;

            self.notes.push(Note::Text(format!("it uses claim {}, which gets another volume", parts.name)));
            if !is_reachable {
                self.notes
                    .push(Note::Text(format!("it is removed at once, because node {node} is missing or not ready")));
            }
            if rules::controller(&pod).is_none() && !self.unplanned.contains(&key) {
                self.notes.push(Note::from("it has no controller, so nothing creates it again"));
                self.digest(&key, "delete", uid);
            }
            self.report(Action::Delete, write.kind, &key, None);
        }
        Ok(())
    }
}

/// Returns a write of the built-in object at `key`, by the same caller as `write`.
pub(super) fn retarget_write<'a>(write: &ObjectWrite<'a>, key: &'a Key) -> Result<ObjectWrite<'a>, Problem> {
    let parts = key.parts();
    let kind = quilt_objects::kinds::registry::registry().stored(parts.group, parts.resource);
    let kind = kind.ok_or_else(|| Problem::internal("a built-in kind is missing"))?;
    Ok(ObjectWrite { kind, namespace: parts.namespace, name: parts.name, ..*write })
}

/// Whether a claim and the target volume refer to each other.
fn is_bound_to(claim: &Value, target: &TargetVolume) -> bool {
    field::text(claim, &VOLUME_NAME) == Some(target.key.parts().name)
        && field::get(&target.volume, &HOLDER_UID) == field::get(claim, &UID)
}

fn build_claim(key: &Key, volume: &Value) -> Value {
    let spec = &volume["spec"];
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": key.parts().namespace, "name": key.parts().name},
        "spec": {"accessModes": spec["accessModes"], "resources": {"requests": {"storage": spec["capacity"]["storage"]}}},
    })
}

/// Turns a stored claim into a new one that names `volume`. Its `dataSource` stays: it has no effect on a bound claim,
/// and the next apply of the claim's manifest could not add that immutable field again.
fn prepare_claim(claim: &mut Value, volume: &Value) {
    for name in ["creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "resourceVersion", "uid"] {
        field::remove(claim, &["metadata", name]);
    }
    field::remove(claim, &["status"]);
    field::remove(claim, &["metadata", "annotations", REQUEST]);
    field::retain(claim, &FINALIZERS, |name| name != "orphan" && name != "foregroundDeletion");

    field::set(claim, &VOLUME_NAME, field::text_or_empty(volume, &["metadata", "name"]));
    field::set(claim, &["metadata", "annotations", BIND_COMPLETED], "yes");
    if let Some(node) = adapt::read_directory_node(volume) {
        field::set(claim, &["metadata", "annotations", SELECTED_NODE], node);
    }
    if volumes::class_name(claim).is_none() {
        field::set(claim, &["spec", "storageClassName"], volumes::class_name(volume).unwrap_or_default());
    }
}

fn build_status(volume: &Value) -> Value {
    let spec = &volume["spec"];
    let mut status = json!({"phase": "Bound", "accessModes": spec["accessModes"], "capacity": spec["capacity"]});
    let attributes = field::get(spec, &["volumeAttributesClassName"]).cloned();
    field::set_or_remove(&mut status, &["currentVolumeAttributesClassName"], attributes);
    status
}

/// Returns why a released volume with the policy `Delete` might lose its data while the user could still undo the
/// switch, if there is a reason.
fn find_risk_of_loss(view: &View, key: &Key, volume: &Value) -> Result<Option<&'static str>, Problem> {
    if !adapt::is_directory(volume) {
        return Ok(Some("its driver would delete the data at once"));
    }
    if adapt::read_readiness(view, key, field::text_or_empty(volume, &NODE))? != Some(true) {
        return Ok(Some("its node is missing or not ready, so nobody can look at the data before it would be deleted"));
    }

    let class_name = volumes::class_name(volume).unwrap_or_default();
    let class = rules::sibling(key, ("storage.k8s.io", "storageclasses"), "", class_name);
    let class = class.map(|class| record(view, &class)).transpose()?.flatten();
    let wish = field::text(volume, &KEEP_DELETED).or_else(|| field::text(&class.as_ref()?.0, &KEEP_DELETED));
    Ok((wish == Some("false")).then_some("it or its class says that the data of deleted claims is not kept"))
}

fn map_claim_users(view: &View, claim: &Key) -> Result<ClaimUsers, Problem> {
    let prefix = KeyPrefix::namespace(claim.cluster(), PODS.0, PODS.1, claim.parts().namespace);
    let mut users = ClaimUsers::new();
    store::visit(view, &prefix.map_err(|_| Problem::no_such_path())?, |key, record| {
        // Most Pods have no claim, and are not parsed.
        if !store::contains(&record.value, b"\"claimName\"") && !store::contains(&record.value, b"\"ephemeral\"") {
            return Ok(ControlFlow::Continue(()));
        }

        let pod = store::parse(key, record)?.value;
        if phase::has_ended(&pod) {
            return Ok(ControlFlow::Continue(()));
        }

        for volume in field::items(&pod, &["spec", "volumes"]) {
            let name = if let Some(name) = field::text(volume, &["persistentVolumeClaim", "claimName"]) {
                name.to_owned()
            } else if field::get(volume, &["ephemeral"]).is_some() {
                volumes::ephemeral_claim_name(key.parts().name, field::text_or_empty(volume, &["name"]))
            } else {
                continue;
            };
            users.entry(name).or_default().push(key.clone());
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(users)
}

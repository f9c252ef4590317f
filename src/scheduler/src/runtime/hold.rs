//! *Holds* Pods that have been assigned a node but wait for their volumes. The scheduler reserves a volume for each
//! unbound claim, or names the node in the claim so that a volume is provisioned there, and binds the Pod when all
//! claims are bound.
//!
//! A Pod is also held while admission reviews its binding. The *snapshot*, the scheduler's in-memory copy of the
//! cluster, shows a held Pod on its node, so that no other Pod takes its room or breaks its rules. The Pod sleeps in
//! the queue, and is decided again whenever something changes. A hold is not stored: a new Raft leader finds the Pod's
//! node again from the claims.

use quilt_objects::admission::Part;
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::volumes::{self, Claim, SELECTED_NODE};
use serde_json::Value;
use tokio::time::Instant;

use crate::admission::{SchedulingAttempt, WriteBlocked};
use crate::bind::{Batch, Binding, ReadRecord};
use crate::pod::Pod;
use crate::runtime::runner::Runner;
use crate::volumes::Choice;

/// Changes of claims and volumes, and the Pods that they are for.
#[derive(Default)]
pub(super) struct Reservations {
    pub(super) batch: Batch,
    pub(super) pods: Vec<Key>,
}

impl Runner {
    /// Chooses how each unbound claim of a Pod gets its volume on the Pod's node.
    pub(super) fn choose_volumes(&self, binding: &Binding) -> Vec<Choice> {
        if binding.pod.claims.is_empty() {
            return Vec::new();
        }
        let Some(node) = self.snapshot.node(&binding.node) else { return Vec::new() };

        self.snapshot.volumes().usable(&binding.pod, &[]).choose(node).unwrap_or_default()
    }

    /// Adds the writes for the `choices` of `choose_volumes` to `batch`, all or none, and applies them to the snapshot.
    /// Choices that are written already are skipped.
    pub(super) fn reserve(
        &mut self,
        choices: &[Choice],
        node: &str,
        attempt: &SchedulingAttempt,
        batch: &mut Batch,
        read: ReadRecord<'_>,
    ) -> Result<(), WriteBlocked> {
        let load = |key: &Key| StoredObject::parse(key.clone(), &read(key)?).ok();
        let load_volume = |name: &str| load(&Key::new(&self.cluster, "", "persistentvolumes", "", name).ok()?);

        let mut changed = Vec::new();
        for choice in choices.iter().filter(|choice| !self.snapshot.volumes().has_taken(choice)) {
            let claim = load(&choice.claim).ok_or(WriteBlocked::Outdated)?;
            let reference = Claim::read(&claim.value).reference;
            let mut object = choice.volume.as_deref().map_or(Some(claim), load_volume).ok_or(WriteBlocked::Outdated)?;

            let take = |object: &mut Value| match choice.volume {
                Some(_) => volumes::reserve(object, &reference),
                None => field::set(object, &["metadata", "annotations", SELECTED_NODE], node),
            };
            match attempt.update_object(&mut object, Part::Whole, read, take) {
                Ok(true) => changed.push(object),
                // Continue with the other claims, so that all their admission requests are sent together.
                Ok(false) | Err(WriteBlocked::Unanswered) => {}
                Err(blocked) => return Err(blocked),
            }
        }
        if attempt.reviews.are_incomplete() {
            return Err(WriteBlocked::Unanswered);
        }

        for StoredObject { key, value, .. } in changed {
            let Some(written) = batch.shared(&key, read) else { continue };
            self.snapshot.put_storage(&key, Some(&value));
            written.value = value;
            self.assumed.storage.push(key);
        }
        Ok(())
    }

    /// Holds a Pod: the snapshot shows it on its node, although it is not bound yet.
    pub(super) fn hold(&mut self, key: &Key, binding: Binding) {
        let pod = &binding.pod;
        self.queue.sleep(key, pod.priority, pod.created, Instant::now());
        self.snapshot
            .put_pod(key, Pod { node: binding.node.as_str().into(), gpu_ids: binding.gpus.clone(), ..pod.clone() });
        self.held.insert(key.clone(), binding);
    }

    /// Ends the hold of a Pod, so that the snapshot shows it as it is stored. Returns the node on which it was held.
    pub(super) fn release(&mut self, key: &Key) -> Option<String> {
        let Binding { pod, node, .. } = self.held.remove(key)?;
        self.snapshot.put_pod(key, pod);
        Some(node)
    }
}

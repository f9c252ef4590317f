//! Pods that have a node but wait for their volumes. The scheduler reserves a volume for each unbound claim, or names the
//! node in it, and binds the Pod when all claims are bound.
//!
//! Until then the snapshot shows the Pod on its node, so that no other Pod takes its room or breaks its rules. The Pod
//! sleeps in the queue, and is decided again whenever something changes. A new leader finds the node from the claims.

use quilt_objects::admission::Part;
use quilt_proto::Key;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::volumes::{self, Claim, SELECTED_NODE};
use serde_json::Value;
use tokio::time::Instant;

use crate::admission::{Attempt, Hindrance};
use crate::bind::{Batch, Binding, Read};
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
    /// How the unbound claims of a Pod get their volumes on the node that was found for it.
    pub(super) fn choose_volumes(&self, binding: &Binding) -> Vec<Choice> {
        let node = self.snapshot.node(&binding.node).filter(|_| !binding.pod.claims.is_empty());
        node.and_then(|node| self.snapshot.volumes().usable(&binding.pod, &[]).choose(node).ok()).unwrap_or_default()
    }

    /// Writes the choices that are not written yet, all or none, and has the snapshot show them.
    pub(super) fn reserve(
        &mut self,
        choices: &[Choice],
        node: &str,
        attempt: &Attempt,
        batch: &mut Batch,
        read: Read<'_>,
    ) -> Result<(), Hindrance> {
        let load = |key: &Key| StoredObject::parse(key.clone(), &read(key)?).ok();
        let load_volume = |name: &str| load(&Key::new(&self.cluster, "", "persistentvolumes", "", name).ok()?);

        let mut changed = Vec::new();
        for choice in choices.iter().filter(|choice| !self.snapshot.volumes().has_taken(choice)) {
            let claim = load(&choice.claim).ok_or(Hindrance::Outdated)?;
            let reference = Claim::read(&claim.value).reference;
            let mut object = choice.volume.as_deref().map_or(Some(claim), load_volume).ok_or(Hindrance::Outdated)?;
            let take = |object: &mut Value| match choice.volume {
                Some(_) => volumes::reserve(object, &reference),
                None => field::set(object, &["metadata", "annotations", SELECTED_NODE], node),
            };
            match attempt.update_object(&mut object, Part::Whole, read, take) {
                Ok(true) => changed.push(object),
                // All questions are asked in one round.
                Ok(false) | Err(Hindrance::Unanswered) => {}
                Err(hindrance) => return Err(hindrance),
            }
        }
        if attempt.reviews.are_incomplete() {
            return Err(Hindrance::Unanswered);
        }

        for StoredObject { key, value, .. } in changed {
            let Some(written) = batch.shared(&key, read) else { continue };
            self.snapshot.put_storage(&key, Some(&value));
            written.value = value;
            self.assumed.storage.push(key);
        }
        Ok(())
    }

    /// Keeps the room of a Pod on its node.
    pub(super) fn hold(&mut self, key: &Key, binding: Binding) {
        let pod = &binding.pod;
        self.queue.sleep(key, pod.priority, pod.created, Instant::now());
        self.snapshot
            .put_pod(key, Pod { node: binding.node.as_str().into(), gpu_ids: binding.gpus.clone(), ..pod.clone() });
        self.held.insert(key.clone(), binding);
    }

    /// Has the snapshot show a Pod as it is stored. Returns the node on which it was held.
    pub(super) fn release(&mut self, key: &Key) -> Option<String> {
        let Binding { pod, node, .. } = self.held.remove(key)?;
        self.snapshot.put_pod(key, pod);
        Some(node)
    }
}

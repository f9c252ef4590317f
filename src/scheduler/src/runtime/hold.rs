//! Pods that have a node but wait for their volumes. The scheduler reserves a volume for each unbound claim, or names the
//! node in it, and binds the Pod when all claims are bound.
//!
//! Until then the snapshot shows the Pod on its node, so that no other Pod takes its room or breaks its rules. The Pod
//! sleeps in the queue, and is decided again whenever something changes. A new leader finds the node from the claims.

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::volumes::{self, Claim, SELECTED_NODE};
use serde_json::Value;
use tokio::time::Instant;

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

    /// Writes a choice, unless it is written already, and has the snapshot show it. Returns the changed object's key.
    pub(super) fn reserve(&mut self, choice: &Choice, node: &str, batch: &mut Batch, read: Read<'_>) -> Option<Key> {
        if self.snapshot.volumes().has_taken(choice) {
            return None;
        }
        let claim = Claim::read(&serde_json::from_slice::<Value>(&read(&choice.claim)?.value).ok()?);
        let key = match &choice.volume {
            Some(volume) => Key::new(&self.cluster, "", "persistentvolumes", "", volume).ok()?,
            None => choice.claim.clone(),
        };
        let object = &mut batch.shared(&key, read)?.value;
        match choice.volume {
            Some(_) => volumes::reserve(object, &claim.reference),
            None => field::set(object, &["metadata", "annotations", SELECTED_NODE], node),
        }
        self.snapshot.put_storage(&key, Some(&*object));
        Some(key)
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

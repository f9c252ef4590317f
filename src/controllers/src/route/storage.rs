//! Decides which PersistentVolumeClaims, PersistentVolumes and VolumeAttachments to reconcile after a change.

use std::collections::BTreeSet;
use std::sync::Arc;

use quilt_proto::Key;

use super::{Work, queue_key};
use crate::cache::object::{Facts, Object};
use crate::cache::{Change, Cluster};
use crate::reconcile::attachment::MANAGED;
use crate::reconcile::claim::is_rancher_provisioner;
use crate::view::work::Controller;

pub(super) fn work_of(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let is_gone = change.after.is_none();
    for object in change.versions() {
        match &object.facts {
            Facts::Pod(pod) if !pod.claims.is_empty() => {
                if pod.ephemeral_claims > 0 {
                    into.insert((Controller::Ephemeral, object.key.clone()));
                }
                queue_attachments(cluster.node(&pod.node).into_iter(), into);
            }
            Facts::Node(_) if object.annotation(MANAGED).is_some() => {
                into.insert((Controller::Attachment, object.key.clone()));
            }
            Facts::Volume(volume) => {
                queue_key(Controller::Claim, volume.claim.clone(), into);
                if volume.claim_uid.is_empty() {
                    wake_claims(cluster, object.name(), into);
                } else if change.before.is_some()
                    && volume.csi.is_some()
                    && let Some(claim) = &volume.claim
                {
                    attach_claim(cluster, claim, into);
                }
                release_attributes_classes(cluster, into);
            }
            Facts::Claim { .. } => release_attributes_classes(cluster, into),
            Facts::Attachment(attachment) => {
                let node = cluster.key("", "nodes", "", &attachment.node);
                queue_key(Controller::Attachment, node, into);
                if is_gone
                    && let Some(volume_key) = cluster.key("", "persistentvolumes", "", &attachment.volume)
                    && let Some(Facts::Volume(volume)) = cluster.get(&volume_key).map(|found| &found.facts)
                    && let Some(claim) = &volume.claim
                {
                    // Queue the nodes of the claim's Pods, because one of them may have waited for the volume to be
                    // detached.
                    attach_claim(cluster, claim, into);
                }
            }
            _ => {}
        }
    }

    let parts = change.key.parts();
    match (parts.group, parts.resource) {
        ("", "persistentvolumeclaims") => affected_by_claim(cluster, change, into),
        // Queue all volumes, because a volume of the built-in provisioner is a directory on one node, which may be the
        // deleted one.
        ("", "nodes") if is_gone => {
            let volumes = cluster.resource("", "persistentvolumes", "");
            into.extend(volumes.map(|volume| (Controller::Volume, volume.key.clone())));
        }
        ("storage.k8s.io", "storageclasses") => wake_claims(cluster, "", into),
        // The built-in provisioner takes over the claims that have waited for this Deployment.
        ("apps", "deployments") if is_gone && change.before.as_deref().is_some_and(is_rancher_provisioner) => {
            wake_claims(cluster, "", into);
        }
        ("storage.k8s.io", "volumeattributesclasses") => release_attributes_classes(cluster, into),
        _ => {}
    }
}

/// Queues the controller of VolumeAttachments for those of `nodes` that have the annotation `MANAGED`. With it, a
/// kubelet says that the control plane has to attach and detach the node's volumes.
pub(super) fn queue_attachments<'a>(nodes: impl Iterator<Item = &'a Arc<Object>>, into: &mut BTreeSet<Work>) {
    let managed = nodes.filter(|node| node.annotation(MANAGED).is_some());
    into.extend(managed.map(|node| (Controller::Attachment, node.key.clone())));
}

/// Queues the controller of VolumeAttachments for the nodes of the Pods that use a claim.
fn attach_claim(cluster: &Cluster, claim: &Key, into: &mut BTreeSet<Work>) {
    let parts = claim.parts();
    let users = cluster.resource("", "pods", parts.namespace).filter(|pod| pod.uses_claim(parts.name));
    queue_attachments(users.filter_map(|pod| cluster.node(&pod.pod()?.node)), into);
}

/// Queues the claims that may be bound to `volume`: those that name no volume, and those that name this one.
fn wake_claims(cluster: &Cluster, volume: &str, into: &mut BTreeSet<Work>) {
    for claim in cluster.resource("", "persistentvolumeclaims", "") {
        if matches!(&claim.facts, Facts::Claim { volume: wanted, .. } if wanted.is_empty() || **wanted == *volume) {
            into.insert((Controller::Claim, claim.key.clone()));
        }
    }
}

/// Queues the volumes, nodes and Pods that wait until a claim is bound or gone.
fn affected_by_claim(cluster: &Cluster, change: &Change, into: &mut BTreeSet<Work>) {
    let Some(before) = &change.before else {
        // Queue the volume of a claim that is created as bound, which happens when a deleted claim is restored. That
        // volume may have become `Released` in the meantime.
        if let Some(Facts::Claim { volume, is_bound: true }) = change.after.as_ref().map(|after| &after.facts) {
            queue_key(Controller::Volume, cluster.key("", "persistentvolumes", "", volume), into);
        }
        return;
    };

    let Facts::Claim { volume, is_bound: was_bound } = &before.facts else { return };
    match change.after.as_ref().map(|after| &after.facts) {
        None => {
            queue_key(Controller::Volume, cluster.key("", "persistentvolumes", "", volume), into);
            let owner = before.controller().filter(|owner| owner.kind == "Pod");
            let pod = owner.and_then(|owner| cluster.key("", "pods", before.namespace(), &owner.name));
            queue_key(Controller::Ephemeral, pod, into);
        }
        Some(Facts::Claim { is_bound: true, .. }) if !was_bound => attach_claim(cluster, &change.key, into),
        Some(_) => return,
    }

    if !was_bound {
        let is_reserved = |volume: &&Arc<Object>| match &volume.facts {
            Facts::Volume(facts) => facts.claim.as_ref() == Some(&change.key),
            _ => false,
        };
        let reserved = cluster.resource("", "persistentvolumes", "").filter(is_reserved);
        into.extend(reserved.map(|volume| (Controller::Volume, volume.key.clone())));
    }
}

fn release_attributes_classes(cluster: &Cluster, into: &mut BTreeSet<Work>) {
    let classes = cluster.resource("storage.k8s.io", "volumeattributesclasses", "");
    let deleted = classes.filter(|class| class.deletion.is_some());
    into.extend(deleted.map(|class| (Controller::AttributesClass, class.key.clone())));
}

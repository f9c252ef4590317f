//! The checks of claims and volumes, and of what could keep them from being copied.

use quilt_values::field;

use super::Level::{Breaks, Handled, Note};
use super::{Check, Clusters, describe};
use crate::migrate::copy::{COPY, has_files};
use crate::migrate::export::{find_carrier, is_provisioned};
use crate::migrate::inventory::{CLAIM, Object, STORAGE_CLASS};

pub(super) const CHECKS: &[Check] = &[
    Check {
        name: "storage-class",
        level: Breaks,
        find: find_missing_class,
        remedy: "create the class in the new cluster, with its CSI driver. A class of rancher.io/local-path needs none: the \
                 built-in provisioner serves it",
    },
    Check {
        name: "static-volume",
        level: Breaks,
        find: find_static_volume,
        remedy: "create the volume in the new cluster, with the policy Retain and without claimRef. Its files are not copied",
    },
    Check {
        name: "block-volume",
        level: Breaks,
        find: |claim, _| {
            (claim.kind() == CLAIM && claim.text(&["spec", "volumeMode"]) == "Block")
                .then(|| "is a block device".into())
        },
        remedy: "its data is not copied: use the backup and restore of its application or driver",
    },
    Check {
        name: "deleted-claim",
        level: Breaks,
        find: |claim, _| {
            (claim.kind() == CLAIM && !claim.text(&["metadata", "deletionTimestamp"]).is_empty())
                .then(|| "is deleted as soon as its Pods stop, and does not move".into())
        },
        remedy: "if you need its data, give its volume the policy Retain, and bind a new claim to it in k3s",
    },
    Check {
        name: "host-path",
        level: Breaks,
        find: find_host_paths,
        remedy: "files of the host are not copied: provide them on the new hosts. Those of k3s itself do not exist there",
    },
    Check {
        name: "pod-security",
        level: Breaks,
        find: find_restricted_namespace,
        remedy: "the Pods that copy claims run as root: label the namespace pod-security.kubernetes.io/enforce=baseline, \
                 and change that back after the move",
    },
    Check {
        name: "pod-quota",
        level: Breaks,
        find: find_pod_quota,
        remedy: "raise the quota for the time of the move",
    },
    Check {
        name: "storage-path",
        level: Note,
        find: find_storage_path,
        remedy: "give the new hosts --default-local-storage-path, or the claims are on the disk of /var/lib",
    },
    Check {
        name: "reclaim-policy",
        level: Handled,
        find: |claim, Clusters { old, .. }| {
            (has_files(claim, old) && old.find_volume(claim).is_some_and(is_retained))
                .then(|| "its volume has the policy Retain".into())
        },
        remedy: "the move gives the new volume that policy too",
    },
    Check {
        name: "quota",
        level: Handled,
        find: find_quota,
        remedy: "the Pods that copy claims request nothing, and start before the application is stopped",
    },
];

pub(in crate::migrate) fn is_retained(volume: &Object) -> bool {
    volume.text(&["spec", "persistentVolumeReclaimPolicy"]) == "Retain"
}

fn find_missing_class(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let is_static = clusters.old.find_volume(object).is_some_and(|volume| !is_provisioned(volume));
    let own = (object.kind() == CLAIM && !is_static).then_some(&object.value);
    let claims = own.into_iter().chain(object.items(&["spec", "volumeClaimTemplates"]));

    let classes = claims.map(|claim| field::text_or_empty(claim, &["spec", "storageClassName"]));
    describe(
        "the new cluster lacks its class",
        classes.filter(|it| !it.is_empty() && !clusters.will_have(STORAGE_CLASS, it, object)),
    )
}

fn find_static_volume(claim: &Object, clusters: Clusters<'_>) -> Option<String> {
    let volume = clusters.old.find_volume(claim).filter(|volume| claim.kind() == CLAIM && !is_provisioned(volume))?;
    clusters
        .new
        .find_twin(volume)
        .is_none()
        .then(|| format!("the new cluster lacks its volume {}, which no provisioner has created", volume.name()))
}

fn find_host_paths(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    const ON_EVERY_HOST: [&str; 8] =
        ["/", "/dev", "/proc", "/sys", "/var/log", "/lib/modules", "/etc/localtime", "/etc/machine-id"];
    find_carrier(object, clusters.old)?;

    let volumes = field::items(object.pod(), &["spec", "volumes"]);
    let paths = volumes.iter().filter_map(|volume| field::text(volume, &["hostPath", "path"]));
    describe("mounts from the host", paths.filter(|path| !ON_EVERY_HOST.contains(path)))
}

fn count_claims_to_copy(namespace: &str, clusters: Clusters<'_>) -> usize {
    clusters.old.of_kind(CLAIM).filter(|claim| claim.namespace() == namespace && has_files(claim, clusters.old)).count()
}

fn find_pod_quota(quota: &Object, clusters: Clusters<'_>) -> Option<String> {
    let limit = |key| field::text(&quota.value, &["spec", "hard", key])?.parse::<usize>().ok();
    let allowed = ["pods", "count/pods"].into_iter().filter_map(limit).min()?;
    let needed = count_claims_to_copy(quota.namespace(), clusters);

    // The copying Pods of a killed move are deleted first.
    let pods = clusters.old.of_kind("Pod").filter(|pod| pod.namespace() == quota.namespace());
    let used = pods.filter(|pod| pod.is_live_pod() && pod.label(COPY).is_none()).count();

    let is_full = quota.kind() == "ResourceQuota" && needed > allowed.saturating_sub(used);
    is_full.then(|| format!("has no room for the Pods that copy claims, which are {needed}"))
}

fn find_restricted_namespace(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let is_restricted =
        object.kind() == "Namespace" && object.label("pod-security.kubernetes.io/enforce") == Some("restricted");
    (is_restricted && count_claims_to_copy(object.name(), clusters) > 0).then(|| "enforces the level restricted".into())
}

fn find_storage_path(volume: &Object, _: Clusters<'_>) -> Option<String> {
    let is_local = volume.annotation(quilt_values::volumes::PROVISIONED_BY) == Some(quilt_values::k3s::LOCAL_PATH);
    let path = ["local", "hostPath"].iter().find_map(|source| field::text(&volume.value, &["spec", source, "path"]))?;
    (is_local && !path.starts_with("/var/lib/rancher/k3s/storage/")).then(|| format!("is in {path}"))
}

fn find_quota(quota: &Object, clusters: Clusters<'_>) -> Option<String> {
    let hard = field::map(&quota.value, &["spec", "hard"]).filter(|_| quota.kind() == "ResourceQuota")?;
    let resources = hard.keys().filter(|key| key.ends_with("cpu") || key.ends_with("memory"));
    describe("limits", resources).filter(|_| count_claims_to_copy(quota.namespace(), clusters) > 0)
}

//! [`NewVolume`]: a PersistentVolume that is filled from a backup and verified while the PersistentVolumeClaim
//! (*claim*) that will get it still has its present volume.
//!
//! A node fills a volume's directory only when a Pod first uses it. So the volume begins with a temporary *stand-in*
//! claim and a Job of its own in `kube-system`, where no quota of the application counts. The Job's deadline is a lease
//! that this command renews: if the command dies, the Job ends, the stand-in is deleted with it, and the volume is
//! deleted like that of any deleted claim.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use quilt_api_types::volume_backups::{REQUEST, Verb, VolumeBackup, VolumeSource, VolumeStatus};
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;
use quilt_values::field;
use quilt_values::volumes::{
    self, BACKUP_EVERY, CREATED, FILLED_FOR, KEEP_DELETED, SOURCE, STAND_IN_NAMESPACE, STAND_IN_PREFIX,
};
use quilt_values::well_known::{HOSTNAME, NO_IMAGE};
use reqwest::Method;
use serde_json::{Value, json};

use super::claim::{Claim, POLL_INTERVAL, ProgressNotes};
use super::requests::{VOLUMES, name_of};
use super::state::ClusterState;
use crate::scope::TenantCluster;

const JOBS: &str = "apis/batch/v1/namespaces/kube-system/jobs";
pub(super) const POLICY: &str = "persistentVolumeReclaimPolicy";
const LEASE: Duration = Duration::from_secs(300);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// How long the node may take to report its first progress.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const GIB: u64 = 1 << 30;

pub(super) struct NewVolume {
    claim: Claim,
    node: String,
    /// A random uid, which the claim gets with this volume if possible. It is also part of the names of the volume and
    /// the stand-in.
    uid: String,
    /// The PersistentVolume as it is when the claim gets it.
    manifest: Value,
    /// The backup that fills the volume. Without one, the volume begins empty.
    source: Option<VolumeSource>,
}

/// Whether a claim, given as `NAMESPACE/NAME`, is a stand-in.
pub(super) fn is_stand_in(claim: &str) -> bool {
    claim.split_once('/').is_some_and(|(namespace, name)| volumes::is_stand_in(namespace, name))
}

/// Rounds a size up to whole GiB, for a claim that does not exist yet.
pub(super) fn round_up_size(bytes: u64) -> String {
    format!("{}Gi", bytes.div_ceil(GIB).max(1))
}

/// Returns a volume for the directory with the name `handle` on `node`, as the provisioner would make it for `claim`.
pub(super) fn build_volume(state: &ClusterState, claim: &Claim, node: &str, handle: &str, bytes: u64) -> Value {
    let object = state.claims.get(claim);
    let class = state.find_class(object);
    let of_claim = |path: &[&str]| object.and_then(|object| field::get(object, path)).cloned();

    let is_retained = state.find_volume(claim).is_some_and(|present| present["spec"][POLICY] == "Retain")
        || class.is_some_and(|class| class["reclaimPolicy"] == "Retain");
    let mut volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": handle},
        "spec": {
            "accessModes": of_claim(&["spec", "accessModes"]).unwrap_or_else(|| json!(["ReadWriteOnce"])),
            "capacity": {"storage": of_claim(&["spec", "resources", "requests", "storage"]).unwrap_or_else(|| round_up_size(bytes).into())},
            "storageClassName": object.and_then(volumes::class_name).or_else(|| class.map(name_of)).unwrap_or_default(),
            "claimRef": refer_to(claim, handle.strip_prefix("pvc-").unwrap_or(handle)),
            POLICY: if is_retained { "Retain" } else { "Delete" },
        },
    });

    let host = state.nodes.get(node).and_then(|node| field::text(node, &["metadata", "labels", HOSTNAME]));
    volumes::place_directory(&mut volume, handle, node, host.unwrap_or(node));
    field::set_or_remove(
        &mut volume,
        &["spec", "mountOptions"],
        class.and_then(|class| class.get("mountOptions")).cloned(),
    );
    volume
}

pub(super) fn refer_to(claim: &Claim, uid: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace, "name": claim.name, "uid": uid})
}

impl NewVolume {
    pub(super) fn plan(state: &ClusterState, claim: &Claim, node: &str, backup: Option<&VolumeBackup>) -> Self {
        let uid = uuid::Uuid::new_v4().to_string();
        let bytes = backup.and_then(|backup| backup.bytes).unwrap_or(0);
        let mut manifest = build_volume(state, claim, node, &format!("pvc-{uid}"), bytes);
        // Protect the volume from deletion, because it has no claim for a moment between the stand-in and the real
        // claim.
        field::set(&mut manifest, &["metadata", "annotations", KEEP_DELETED], "true");

        let source = backup.map(|backup| VolumeSource {
            namespace: Some(backup.namespace.clone()),
            claim: Some(backup.claim.clone()),
            backup: Some(backup.id.clone()),
            grant: backup.grant.clone(),
            ..VolumeSource::default()
        });
        Self { claim: claim.clone(), node: node.to_owned(), uid, manifest, source }
    }

    pub(super) fn name(&self) -> &str {
        name_of(&self.manifest)
    }

    fn path(&self) -> String {
        format!("{VOLUMES}/{}", self.name())
    }

    /// The claim that has the volume while it is filled. The Job has the same name.
    fn stand_in(&self) -> Claim {
        Claim::new(STAND_IN_NAMESPACE, &format!("{STAND_IN_PREFIX}{}", self.uid))
    }

    fn job_path(&self) -> String {
        format!("{JOBS}/{}", self.stand_in().name)
    }

    /// Creates the Job, the stand-in and the volume, so that the node begins to fill the volume.
    pub(super) async fn begin_filling(&self, cluster: &TenantCluster) -> anyhow::Result<()> {
        let Some(source) = &self.source else { return Ok(()) };
        let stand_in = self.stand_in();
        let job = cluster.write_object(&Method::POST, JOBS, &self.build_job()).await?;

        let owner =
            json!({"apiVersion": "batch/v1", "kind": "Job", "name": stand_in.name, "uid": job["metadata"]["uid"]});
        let offered = &self.manifest["spec"];
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": stand_in.name, "ownerReferences": [owner], "annotations": {BACKUP_EVERY: "off"}},
            "spec": {
                "volumeName": self.name(), "storageClassName": offered["storageClassName"],
                "accessModes": offered["accessModes"], "resources": {"requests": offered["capacity"]},
            },
        });
        let claim = cluster.write_object(&Method::POST, &stand_in.collection("persistentvolumeclaims"), &claim).await?;

        let mut volume = self.manifest.clone();
        field::set(&mut volume, &["metadata", "annotations", SOURCE], json!(source).to_string());
        field::set(
            &mut volume,
            &["metadata", "annotations", FILLED_FOR],
            format!("{}/{}", self.claim.namespace, self.claim.name),
        );
        field::set(
            &mut volume,
            &["spec", "claimRef"],
            refer_to(&stand_in, field::text_or_empty(&claim, &["metadata", "uid"])),
        );
        field::set(&mut volume, &["spec", POLICY], "Delete");
        cluster.write_object(&Method::POST, VOLUMES, &volume).await.map(drop)
    }

    /// Builds the Job whose Pod uses the volume. Its container need not start. If it does, it must not end, because the
    /// stand-in would be deleted with the Job.
    fn build_job(&self) -> Value {
        let stand_in = self.stand_in();
        let container = json!({
            "name": "restore", "image": NO_IMAGE, "command": ["sleep", i32::MAX.to_string()],
            "volumeMounts": [{"name": "data", "mountPath": "/data", "readOnly": true}],
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        });
        let pod = json!({
            "nodeName": self.node, "restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false, "tolerations": [{"operator": "Exists"}],
            "securityContext": {"runAsNonRoot": true, "runAsUser": 65_534, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": stand_in.name}}],
        });

        json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": stand_in.name, "annotations": {"kubernetes.io/description": format!("restores {}", self.claim)}},
            "spec": {"activeDeadlineSeconds": LEASE.as_secs(), "ttlSecondsAfterFinished": 0, "template": {"spec": pod}},
        })
    }

    /// Returns what the node is doing, or `None` once the volume is completely filled.
    async fn read_progress(&self, cluster: &TenantCluster, waited: Duration) -> anyhow::Result<Option<String>> {
        let Self { claim, node, .. } = self;
        let volume = cluster.read_object(&self.path()).await?;
        let volume = volume.ok_or_else(|| anyhow!("the new volume of {claim} was deleted"))?;
        if field::get(&volume, &["metadata", "annotations", CREATED]).is_some() {
            return Ok(None);
        }

        let status = VolumeStatus::read(&volume);
        if let Some(failure) = status.fill.filter(|outcome| outcome.is_failed) {
            let error = anyhow!("node '{node}' cannot restore {claim}: {}", output::printable(&failure.message));
            if status.is_damaged {
                self.request_verification(cluster).await;
            }
            return Err(error).hint("restore this claim or its Pod alone, with another --backup or another --to-node");
        }
        if !cluster.is_node_ready(node).await? {
            let error = Failure::Unavailable(format!("node '{node}' is no longer ready"));
            return Err(error).hint("run this again, and it chooses another node");
        }
        if cluster.read_object(&self.job_path()).await?.is_none() {
            bail!(
                "the Job that restores {claim} has ended; kubectl --namespace {STAND_IN_NAMESPACE} events may say why"
            );
        }

        match status.progress {
            Some(progress) => Ok(Some(progress)),
            None if waited < START_TIMEOUT => Ok(Some(format!("waiting for node '{node}'"))),
            None => Err(Failure::TimedOut(format!("node '{node}' has not begun to restore {claim}")))
                .hint(format!("kubectl --namespace {STAND_IN_NAMESPACE} events may say why")),
        }
    }

    /// Asks the node of the original claim to verify its backups.
    ///
    /// Otherwise `quiltd backup volume list` and `quiltd status` would call the damaged backup good until the next
    /// verification. A claim that is gone has no node that could verify.
    async fn request_verification(&self, cluster: &TenantCluster) {
        let Some(VolumeSource { namespace: Some(namespace), claim: Some(name), grant: None, .. }) = &self.source else {
            return;
        };
        let source = Claim::new(namespace, name);
        let request = json!({"metadata": {"annotations": {REQUEST: Verb::Verify.name()}}});
        if cluster.patch_object(&source.path(), &request).await.is_ok() {
            output::note(&format!("note: the node of {source} is asked to verify its backups"));
        }
    }

    async fn renew_lease(&self, cluster: &TenantCluster, waited: Duration) -> anyhow::Result<()> {
        // Add `RENEWAL_INTERVAL` as a margin, because the deadline counts from the start of the Job, which is a little
        // earlier than the start of `waited`.
        let change = json!({"spec": {"activeDeadlineSeconds": (waited + LEASE + RENEWAL_INTERVAL).as_secs()}});
        match cluster.patch_object(&self.job_path(), &change).await {
            Err(error) if exit::is_temporary(&error) => Ok(()),
            patched => patched,
        }
    }

    /// Reserves the volume for its claim: a filled volume is taken from the stand-in, and an empty one is created now.
    pub(super) async fn reserve(&self, cluster: &TenantCluster) -> anyhow::Result<()> {
        if self.source.is_none() {
            return cluster.write_object(&Method::POST, VOLUMES, &self.manifest).await.map(drop);
        }

        let spec = &self.manifest["spec"];
        let change = json!({"metadata": {"annotations": {FILLED_FOR: null}}, "spec": {"claimRef": spec["claimRef"], POLICY: spec[POLICY]}});
        cluster.patch_object(&self.path(), &change).await?;
        cluster.delete_object(&self.job_path(), &Value::Null).await
    }

    /// Removes the volume's protection from deletion, so that its StorageClass decides from now on.
    pub(super) async fn finish(&self, cluster: &TenantCluster) -> anyhow::Result<()> {
        cluster.patch_object(&self.path(), &json!({"metadata": {"annotations": {KEEP_DELETED: null}}})).await
    }

    /// Deletes the Job and the volume, unless the claim has got the volume after all. Returns whether the claim has it.
    pub(super) async fn discard(&self, cluster: &TenantCluster) -> anyhow::Result<bool> {
        cluster.delete_object(&self.job_path(), &Value::Null).await?;

        let mut attempts = 1..5;
        loop {
            let Some(volume) = cluster.read_object(&self.path()).await? else { return Ok(false) };
            let holder = cluster.read_object(&self.claim.path()).await?;
            if holder.is_some_and(|holder| holder["spec"]["volumeName"] == self.name()) {
                return Ok(true);
            }

            // Delete with the volume's resource version as a precondition, because a request to switch the claim may
            // still be in flight. That request writes the volume too, so either the switch or this deletion succeeds,
            // but not both.
            let deletion = async {
                let change = json!({"metadata": {"resourceVersion": volume["metadata"]["resourceVersion"]}, "spec": {POLICY: "Delete"}});
                let changed = cluster.write_object(&Method::PATCH, &self.path(), &change).await?;
                cluster
                    .delete_object(&self.path(), &json!({"resourceVersion": changed["metadata"]["resourceVersion"]}))
                    .await
            };
            match deletion.await {
                Err(_) if attempts.next().is_some() => {}
                deleted => return deleted.map(|()| false),
            }
        }
    }
}

/// Completes when all volumes are completely filled, or one has failed.
pub(super) async fn wait_until_filled(cluster: &TenantCluster, volumes: &[NewVolume]) -> anyhow::Result<()> {
    let staged = Vec::from_iter(volumes.iter().filter(|volume| volume.source.is_some()));
    let mut unfilled = Vec::from_iter(staged.iter().map(|volume| (*volume, ProgressNotes::default())));
    let start = Instant::now();
    let mut renewed_at = start;

    while !unfilled.is_empty() {
        tokio::time::sleep(POLL_INTERVAL.max(cluster.session.pause())).await;

        let mut remaining = Vec::new();
        for (volume, mut notes) in unfilled {
            if let Some(progress) = volume.read_progress(cluster, start.elapsed()).await? {
                notes.show(&format!("{}: {progress}", volume.claim));
                remaining.push((volume, notes));
            }
        }
        unfilled = remaining;

        if renewed_at.elapsed() > RENEWAL_INTERVAL {
            renewed_at = Instant::now();
            for volume in &staged {
                volume.renew_lease(cluster, start.elapsed()).await?;
            }
        }
    }
    Ok(())
}

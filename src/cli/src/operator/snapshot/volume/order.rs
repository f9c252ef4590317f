//! Restores a PersistentVolumeClaim that has neither a volume nor a Pod, and so cannot be given a node yet. An *order*
//! is a ConfigMap that names the backup from which the claim's first volume will be filled. The claim has no data that
//! this could overwrite.

use quilt_api_types::volume_backups::VolumeBackup;
use quilt_values::field;
use quilt_values::volumes::RESTORE_SUFFIX;
use reqwest::Method;
use serde_json::{Value, json};

use super::claim::Claim;
use super::staging::round_up_size;
use crate::scope::{TenantCluster, is_missing};

/// Writes the order that the next volume of `claim` begins with `backup`. `source` is the ID of the backup's cluster,
/// if the backup was not taken in `cluster`.
pub(super) async fn order_backup(
    cluster: &TenantCluster,
    claim: &Claim,
    backup: &VolumeBackup,
    source: Option<&str>,
) -> anyhow::Result<()> {
    let optional = [("cluster", source), ("grant", backup.grant.as_deref())];
    let present = optional.into_iter().filter_map(|(key, text)| Some((key, text?)));
    let data = Value::from_iter(present.chain([("claim", backup.claim.as_str()), ("backup", backup.id.as_str())]));

    let all = claim.collection("configmaps");
    let name = format!("{}{RESTORE_SUFFIX}", claim.name);
    let order = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    match cluster.write_object(&Method::PUT, &format!("{all}/{name}"), &order).await {
        Err(error) if is_missing(&error) => cluster.write_object(&Method::POST, &all, &order).await.map(drop),
        replaced => replaced.map(drop),
    }
}

/// Deletes an order that a claim has not used. Otherwise the next claim with this name would begin with that backup.
pub(super) async fn cancel_order(cluster: &TenantCluster, claim: &Claim) -> anyhow::Result<()> {
    cluster
        .delete_object(&format!("{}/{}{RESTORE_SUFFIX}", claim.collection("configmaps"), claim.name), &Value::Null)
        .await
}

/// Returns a new claim for a backup. It copies the spec of `original`, an existing claim such as the one that the
/// backup was taken of. Without `original`, it requests the backup's size.
pub(super) fn build_claim(claim: &Claim, original: Option<&Value>, backup: &VolumeBackup) -> Value {
    let size = round_up_size(backup.bytes.unwrap_or(0));
    let plain = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});

    let mut spec = original.map_or(plain, |original| original["spec"].clone());
    for name in ["volumeName", "dataSource", "dataSourceRef", "selector"] {
        field::remove(&mut spec, &[name]);
    }
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim.name}, "spec": spec})
}

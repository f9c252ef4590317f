//! `quiltd restore --into --with-data`: the command copies a cluster's objects into a new cluster, the *clone*. This
//! file chooses the backups that fill the clone's PersistentVolumeClaims (*claims*).

use std::collections::BTreeMap;

use quilt_api_types::volume_backups::{VolumeBackup, VolumeStatus};
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use super::catalog::{choose_backup, describe_backup, is_usable};
use super::claim::Claim;
use super::list_backups;
use super::order::order_backup;
use super::requests::name_of;
use crate::client::Connection;
use crate::scope::TenantCluster;

/// Where the backups for a new cluster come from.
pub(crate) struct DataSource {
    /// The ID of the original cluster.
    cluster: String,
    /// The time of each claim's last backup in the cloned state, or of its creation if it had none, in Unix seconds.
    /// `None` if the present state is cloned.
    limits: Option<BTreeMap<Claim, u64>>,
}

impl DataSource {
    pub(crate) fn newest(cluster: &str) -> Self {
        Self { cluster: cluster.to_owned(), limits: None }
    }

    /// Returns the source for a clone of an earlier state, whose objects are `objects`. A node reports each backup on
    /// the PersistentVolume, so the objects say which backups existed then.
    pub(crate) fn as_of(cluster: &str, objects: &[Value]) -> Self {
        let of_kind = |kind| objects.iter().filter(move |object| object["kind"] == kind);
        let volumes = BTreeMap::from_iter(of_kind("PersistentVolume").map(|volume| (name_of(volume), volume)));

        let mut limits = BTreeMap::new();
        for claim in of_kind("PersistentVolumeClaim") {
            let volume = volumes.get(field::text_or_empty(claim, &["spec", "volumeName"]));
            let reported_at = volume.and_then(|volume| VolumeStatus::read(volume).backup).map(|last| last.at);
            let created_at = Timestamp::parse(field::text_or_empty(claim, &["metadata", "creationTimestamp"]));
            limits.insert(
                Claim::from_object(claim),
                reported_at.unwrap_or_else(|| created_at.unwrap_or_default().unix_secs()),
            );
        }
        Self { cluster: cluster.to_owned(), limits: Some(limits) }
    }

    /// Arranges that the first volume of each claim in `target` is filled from a backup of the original claim with the
    /// same name.
    ///
    /// `target` is the clone, which has no nodes yet. Returns lines for the user about each claim.
    pub(crate) async fn take_along(
        &self,
        connection: &Connection,
        target: &TenantCluster,
    ) -> anyhow::Result<Vec<String>> {
        let mut backups = list_backups(connection, &self.cluster, &[("into", Some(&target.id))]).await?.backups;
        backups.retain(|backup| !backup.is_of_earlier_namespace);

        let mut lines = Vec::new();
        for claim in target.list_objects("api/v1/persistentvolumeclaims").await?.iter().map(Claim::from_object) {
            let Some((backup, warnings)) = self.choose(&backups, &claim) else {
                lines.push(format!("warning: {claim} has no backup, and will begin empty"));
                continue;
            };

            order_backup(target, &claim, &backup, Some(&self.cluster)).await?;
            lines.push(format!("{claim} will begin with {}", describe_backup(&backup)));
            lines.extend(warnings.iter().map(|warning| format!("warning: {claim}: {warning}")));
        }
        Ok(lines)
    }

    /// Returns the backup for a claim and its warnings: the newest usable backup up to the claim's time in `limits`, or
    /// else the first usable one after that time.
    fn choose(&self, backups: &[VolumeBackup], claim: &Claim) -> Option<(VolumeBackup, Vec<String>)> {
        let limit = self.limits.as_ref().and_then(|limits| limits.get(claim)).copied().unwrap_or(u64::MAX);
        let own = backups.iter().filter(|backup| claim.has_backup(backup)).cloned();
        let (earlier, later): (Vec<_>, Vec<_>) = own.partition(|backup| backup.taken_at <= limit);

        if let Some(choice) = choose_backup(&earlier, claim) {
            return Some((choice.backup.clone(), choice.warnings));
        }
        let first = later.into_iter().find(is_usable)?;
        Some((first, vec!["it has no backup from before that point, so this is the first later one".to_owned()]))
    }
}

#[cfg(test)]
mod tests {
    use quilt_api_types::volume_backups::STATUS;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_earlier_state_gets_the_backup_that_it_knew() {
        let backups = [10, 20, 30].map(|taken_at| VolumeBackup {
            namespace: "shop".into(),
            claim: "data".into(),
            taken_at,
            ..VolumeBackup::default()
        });
        let claim = json!({"kind": "PersistentVolumeClaim", "metadata": {"namespace": "shop", "name": "data"}, "spec": {"volumeName": "v"}});

        for (status, expected) in [(json!({"backup": {"at": 21}}), (20, 0)), (json!({}), (10, 1))] {
            let volume = json!({"kind": "PersistentVolume", "metadata": {"name": "v", "annotations": {STATUS: status.to_string()}}});
            let source = DataSource::as_of("c", &[claim.clone(), volume]);
            let (backup, warnings) = source.choose(&backups, &Claim::from_object(&claim)).expect("a backup");
            assert_eq!((backup.taken_at, warnings.len()), expected);
        }
    }
}

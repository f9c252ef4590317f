//! Lists the states that a PersistentVolumeClaim can go back to, and chooses one for a restore. These are its backups
//! in the bucket, and its former volumes that nodes still keep.

use anyhow::ensure;
use quilt_api_types::volume_backups::{Consistency, Integrity, Orphans, VolumeBackup, VolumeBackups};
use quilt_host::exit::{Failure, Hinted};
use quilt_host::output;
use quilt_values::field;
use quilt_values::size::format_size;
use quilt_values::timestamp::Timestamp;
use quilt_values::volumes::CREATED;
use serde::Serialize;
use serde_json::Value;

use super::claim::Claim;
use super::requests::{is_terminating, name_of};
use super::shorten;
use super::staging::POLICY;
use super::state::locate_directory;
use crate::format::Detail;
use crate::listing::{age, cell, now};

#[derive(Default, Serialize)]
pub(super) struct Catalog {
    #[serde(flatten)]
    pub(super) bucket: VolumeBackups,
    pub(super) kept_volumes: Vec<KeptVolume>,
}

/// A volume that a node still keeps although its claim is gone, or has got another volume.
#[derive(Serialize)]
pub(super) struct KeptVolume {
    pub(super) namespace: String,
    pub(super) claim: String,
    pub(super) volume: String,
    pub(super) node: String,
    /// When the claim has released the volume, in Unix seconds.
    pub(super) released_at: u64,
    /// Whether the volume stays until a user removes it.
    pub(super) is_retained: bool,
    /// Whether the volume's Node is gone, or has reported that it lacks the directory.
    pub(super) is_missing: bool,
}

impl KeptVolume {
    /// Reads a PersistentVolume. Returns `None` unless the volume is a directory that a node's agent has created, is in
    /// the phase `Released`, and is not being deleted.
    pub(super) fn read<'a>(volume: &Value, mut nodes: impl Iterator<Item = &'a Value>) -> Option<Self> {
        let (node, _) = locate_directory(volume)?;
        let has_data = field::get(volume, &["metadata", "annotations", CREATED]).is_some();
        if volume["status"]["phase"] != "Released" || is_terminating(volume) || !has_data {
            return None;
        }

        let Claim { namespace, name: claim } = Claim::of_volume(volume);
        let name = name_of(volume).to_owned();
        let released_at = Timestamp::parse(field::text_or_empty(volume, &["status", "lastPhaseTransitionTime"]));
        let is_missing =
            nodes.find(|it| name_of(it) == node).is_none_or(|it| Orphans::read(it).missing.contains(&name));
        Some(Self {
            namespace,
            claim,
            volume: name,
            node,
            released_at: released_at.unwrap_or_default().unix_secs(),
            is_retained: volume["spec"][POLICY] != "Delete",
            is_missing,
        })
    }
}

impl Catalog {
    pub(super) fn print(&self, detail: Detail) {
        for cluster in &self.bucket.deleted_clusters {
            output::note(&format!("note: the backups of the deleted cluster {cluster} still count for the budget"));
        }

        let backups =
            self.bucket.backups.iter().map(|it| ((&it.namespace, &it.claim, it.taken_at), list_backup_cells(it)));
        let volumes =
            self.kept_volumes.iter().map(|it| ((&it.namespace, &it.claim, it.released_at), list_volume_cells(it)));
        let mut rows = Vec::from_iter(backups.chain(volumes));
        rows.sort_by_key(|(order, _)| *order);
        if rows.is_empty() {
            return output::note("no backups found");
        }

        let header = ["NAMESPACE", "CLAIM", "BACKUP", "AGE", "SIZE", "MOMENT", "STATE", "VOLUME", "EPOCH"];
        let columns = if detail == Detail::Wide { header.len() } else { header.len() - 2 };
        output::table(
            &header[..columns],
            &Vec::from_iter(rows.into_iter().map(|(_, cells)| cells[..columns].to_vec())),
        );
    }
}

fn list_backup_cells(backup: &VolumeBackup) -> [String; 9] {
    let earlier = if backup.is_of_earlier_namespace { " (earlier)" } else { "" };
    let copy = if backup.is_of_copy { " (copy)" } else { "" };
    let state = match (backup.integrity, backup.verified_at) {
        (Integrity::Intact, Some(at)) => format!("intact {} ago", age(at, now())),
        (integrity, _) => integrity.to_string(),
    };
    [
        format!("{}{earlier}", backup.namespace),
        backup.claim.clone(),
        format!("{}{copy}", shorten(backup)),
        age(backup.taken_at, now()),
        cell(backup.bytes.map(format_size)),
        backup.consistency.to_string(),
        state,
        cell(backup.volume.as_ref()),
        cell(backup.epoch),
    ]
}

fn list_volume_cells(kept: &KeptVolume) -> [String; 9] {
    let state = match kept {
        KeptVolume { is_missing: true, .. } => "missing",
        KeptVolume { is_retained: true, .. } => "retained",
        KeptVolume { .. } => "kept",
    };
    [
        kept.namespace.clone(),
        kept.claim.clone(),
        kept.volume.clone(),
        age(kept.released_at, now()),
        cell(None::<u64>),
        Consistency::OneMoment.to_string(),
        format!("{state} on {}", kept.node),
        kept.volume.clone(),
        cell(None::<u64>),
    ]
}

pub(super) fn describe_backup(backup: &VolumeBackup) -> String {
    format!("backup {} of {} ago", shorten(backup), age(backup.taken_at, now()))
}

/// A backup, and what the user has to know before restoring it.
pub(super) struct BackupChoice<'a> {
    pub(super) backup: &'a VolumeBackup,
    pub(super) warnings: Vec<String>,
}

/// Returns the backup of a claim whose ID begins with `id`. `all` has the oldest first.
pub(super) fn find_backup<'a>(all: &'a [VolumeBackup], claim: &Claim, id: &str) -> anyhow::Result<BackupChoice<'a>> {
    let own = Vec::from_iter(all.iter().filter(|backup| claim.has_backup(backup)));
    let found = Vec::from_iter(own.iter().copied().filter(|backup| backup.id.starts_with(id)));
    ensure!(found.len() < 2, Failure::Usage(format!("several IDs begin with '{id}'")));

    let missing = || Failure::NotFound(format!("{claim} has no backup {id}"));
    let backup = *found.first().ok_or_else(missing).hint("quiltd backup volume list shows them")?;
    Ok(BackupChoice { backup, warnings: list_warnings(backup, &own) })
}

/// Returns the newest backup of a claim that is neither damaged nor taken by a copy of the control plane.
///
/// A *copy* is another control plane that was restored from a backup of this one and uses the same bucket. Backups from
/// an earlier, deleted namespace with the same name count only if the present namespace has none. `all` has the oldest
/// first.
pub(super) fn choose_backup<'a>(all: &'a [VolumeBackup], claim: &Claim) -> Option<BackupChoice<'a>> {
    let mut own = Vec::from_iter(all.iter().filter(|backup| claim.has_backup(backup)));
    if own.iter().any(|backup| !backup.is_of_earlier_namespace) {
        own.retain(|backup| !backup.is_of_earlier_namespace);
    }

    let position = own.iter().rposition(|backup| is_usable(backup))?;
    let backup = own[position];
    let mut warnings = list_warnings(backup, &own);
    if let Some(newest) = own[position + 1..].last() {
        let fault = if newest.is_of_copy { "was taken by a copy of the control plane" } else { "is damaged" };
        warnings.push(format!("the newer {} {fault}", describe_backup(newest)));
    }
    Some(BackupChoice { backup, warnings })
}

pub(super) fn is_usable(backup: &VolumeBackup) -> bool {
    backup.integrity != Integrity::Damaged && !backup.is_of_copy
}

/// Returns the warnings about `backup`. Some suggest a better one among `own`, the backups of the same claim.
fn list_warnings(backup: &VolumeBackup, own: &[&VolumeBackup]) -> Vec<String> {
    let id = shorten(backup);
    let suggest = |suits: &dyn Fn(&VolumeBackup) -> bool, what: &str| {
        let other = own.iter().rfind(|other| is_usable(other) && suits(other));
        other.map(|other| format!("; {} {what}", describe_backup(other))).unwrap_or_default()
    };

    let mut warnings = Vec::new();
    if backup.is_of_earlier_namespace {
        warnings.push(format!("backup {id} is of an earlier namespace '{}'", backup.namespace));
    }
    if backup.is_of_copy {
        warnings.push(format!("backup {id} was taken by a copy of the control plane"));
    }
    if matches!(backup.integrity, Integrity::Doubtful | Integrity::Damaged) {
        warnings.push(format!("backup {id} has failed its last verification"));
    }
    if let Some(fault) = backup.consistency.describe_fault() {
        let other = suggest(&|other| other.consistency == Consistency::OneMoment, "is");
        warnings.push(format!("backup {id} is not of one moment, because {fault}{other}"));
    }
    if backup.bytes == Some(0) {
        warnings.push(format!("backup {id} is empty{}", suggest(&|other| other.bytes != Some(0), "is not")));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_backup(id: &str) -> VolumeBackup {
        VolumeBackup { namespace: "shop".into(), claim: "data".into(), id: id.into(), ..VolumeBackup::default() }
    }

    fn choose(all: &[VolumeBackup]) -> Option<(&str, String)> {
        let choice = choose_backup(all, &Claim::new("shop", "data"))?;
        Some((&choice.backup.id, choice.warnings.join("\n")))
    }

    #[test]
    fn a_newer_backup_is_passed_over_with_its_reason() {
        let damaged = VolumeBackup { integrity: Integrity::Damaged, ..build_backup("b") };
        let of_copy = VolumeBackup { is_of_copy: true, ..build_backup("b") };
        for (newer, reason) in [(damaged, "is damaged"), (of_copy, "by a copy")] {
            let all = [build_backup("a"), newer];
            let (id, warnings) = choose(&all).expect("a backup");
            assert_eq!(id, "a", "{warnings}");
            assert!(warnings.contains(reason), "{id}: {warnings}");
            assert!(choose(&all[1..]).is_none());
        }
    }

    #[test]
    fn a_backup_of_several_moments_names_a_better_one() {
        let all = [
            VolumeBackup { consistency: Consistency::OneMoment, ..build_backup("a") },
            VolumeBackup { consistency: Consistency::FilesChanged, ..build_backup("b") },
        ];
        let (id, warnings) = choose(&all).expect("a backup");
        assert_eq!(id, "b", "{warnings}");
        assert!(warnings.contains("not of one moment"), "{warnings}");
        assert!(warnings.contains("backup a"), "{warnings}");
    }

    #[test]
    fn the_present_namespace_comes_first() {
        let all = [build_backup("a"), VolumeBackup { is_of_earlier_namespace: true, ..build_backup("b") }];
        assert_eq!(choose(&all), Some(("a", String::new())));
    }
}

//! Reads the source that `quiltd restore --from` names: an *export* (a file of `quiltd cluster export`), a backup in a
//! file, or a backup that the control plane has taken on its schedule.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, ensure};
use quilt_api_types::clusters::Cluster;
use quilt_api_types::restore::{Export, RestoreRequest};
use quilt_host::backup_files::content::read_up_to;
use quilt_host::backup_files::{bucket, catalog};
use quilt_host::exit::{Failure, Hinted};
use quilt_host::{input, output};
use serde_json::Value;

use super::Restore;
use crate::operator::BackupCluster;

/// The size limit of an export file, with room for indentation and UTF-16.
const EXPORT_BYTES_MAX: usize = 512 << 20;
/// The first bytes of a backup, in all its formats.
const BACKUP_MAGIC: &[u8] = b"QLT";

impl Restore {
    /// Reads the objects in `from`. `target` is the existing cluster that gets them, or `None` if `--into` creates a
    /// new cluster for them.
    pub(super) async fn read_source(&self, from: &Path, target: Option<&Cluster>) -> anyhow::Result<Export> {
        let choose = |all: &[Cluster]| match target {
            Some(target) => find_former_self(all, target),
            None => self.scope.choose(all, "the backup has"),
        };
        // If a kind or an object is named, do not limit the read to `--namespace`, because the kind may be
        // cluster-wide.
        let namespace = if self.object.is_none() { self.namespace.as_deref() } else { None };
        let backup = BackupCluster { connection: &self.scope.connection, choose: &choose, namespace };
        if is_backup_file(from) {
            return backup.read_file(from, self.root_key.as_deref()).await;
        }

        let name = input::name(from);
        ensure!(
            self.root_key.is_none(),
            Failure::Usage(format!("--root-key is for a backup file, and '{name}' is none"))
        );
        if !from.exists() && (name.ends_with(catalog::EXTENSION) || name.starts_with(bucket::SCHEME)) {
            return backup.read_scheduled(&name).await;
        }

        if target.is_none() && self.scope.cluster.is_some() {
            output::note("warning: --cluster has no effect: the file has one cluster, and --into names the new one");
        }
        parse_export(&name, &input::read_up_to(from, EXPORT_BYTES_MAX)?)
    }
}

/// Whether `path` is a regular file that begins like a backup. A pipe can be read only once, so it counts as an export.
fn is_backup_file(path: &Path) -> bool {
    let read_start = || read_up_to(&mut File::open(path)?, BACKUP_MAGIC.len() as u64);
    path.is_file() && read_start().is_ok_and(|start| start == BACKUP_MAGIC)
}

/// Finds `target` among the clusters of a backup: by its ID, or else by its tenant and name, since the cluster may have
/// been created again after the backup.
fn find_former_self(all: &[Cluster], target: &Cluster) -> anyhow::Result<Cluster> {
    let by_name = || all.iter().find(|it| (&it.tenant_id, &it.name) == (&target.tenant_id, &target.name));
    let found = all.iter().find(|it| it.id == target.id).or_else(by_name).cloned();
    let error = format!("the backup has no cluster '{}' of tenant '{}'", target.name, target.tenant_id);
    found.ok_or(Failure::NotFound(error)).hint("choose another backup, or copy any of its clusters with --into NAME")
}

fn parse_export(name: &str, text: &str) -> anyhow::Result<Export> {
    let mut documents: Vec<Value> = if text.trim_start().starts_with('{') {
        vec![serde_json::from_str(text).with_context(|| format!("{name} is incomplete or invalid"))?]
    } else {
        input::documents(name, text)?.into_iter().map(|document| document.parsed.value).collect()
    };

    let list = documents.pop().filter(|it| documents.is_empty() && it["kind"] == "List" && it["items"].is_array());
    let list = list
        .with_context(|| format!("{name} is not an export: expected one document with kind List and items"))
        .hint("use a file of quiltd cluster export, or a backup; for manifests there is quiltd apply")?;
    serde_json::from_value(list).with_context(|| format!("{name} is not an export"))
}

/// Adds the objects of an export to the request. Limits the request to what the export covers, so that `--prune`
/// deletes nothing that was merely not exported.
pub(super) fn add_objects(request: &mut RestoreRequest, export: Export) -> anyhow::Result<()> {
    export.notes.iter().for_each(|note| output::note(&format!("warning: {note}")));
    if request.prune && (export.cluster.is_none() || !export.notes.is_empty()) {
        return Err(Failure::Refused(
            "--prune needs a complete export: it would delete all that this one lacks".into(),
        ))
        .hint("leave out --prune, or run quiltd cluster export with a key that may list all kinds");
    }

    if let Some(exported) = export.namespace {
        let wanted = request.namespace.get_or_insert_with(|| exported.clone());
        let error = format!("the export has only the namespace '{exported}', not '{wanted}'");
        ensure!(*wanted == exported, Failure::NotFound(error));
    }

    request.objects = Some(serde_json::value::to_raw_value(&export.items)?);
    Ok(())
}

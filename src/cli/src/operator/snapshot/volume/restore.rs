//! `quiltd backup volume restore`: gives a claim a new volume that begins with a backup.
//!
//! The volume of a claim cannot be changed, so the claim is deleted and created again. A StatefulSet may be faster at that.
//! Either way the new one finds the ConfigMap that names the backup.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use quilt_api_types::volume_backups::{REQUEST, VolumeBackup, VolumeSource, VolumeStatus};
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;
use quilt_values::field::{self, text_or_empty};
use quilt_values::volumes::{self, BoundVolume, Location, RESTORE_SUFFIX, SOURCE};
use quilt_values::well_known::LOCAL_VOLUMES;
use reqwest::Method;
use serde_json::{Value, json};

use super::claim::{Claim, Notes, POLL_INTERVAL, parse_name};
use super::next_pod::wait_for_pod;
use super::{Named, shorten};
use crate::confirm::Confirm;
use crate::listing::{age, now};
use crate::scope::Scope;

const NAME: [&str; 2] = ["metadata", "name"];
const POLICY: &str = "persistentVolumeReclaimPolicy";
/// For each step before the transfer.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// The annotations of a claim that are about its present volume begin with these.
const OF_VOLUME: [&str; 5] = [
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-prov",
    "volumes.quilt.sh/used",
    REQUEST,
];

/// Bring a claim back from a backup, on a node that is ready.
///
/// The claim is deleted with the Pods that use it, and created again. Its present volume is released only when the new one
/// is whole. Shows its plan and asks for confirmation.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot volume restore data-db-0 --namespace shop\n  quiltd operator snapshot volume restore data-db-0 --backup 4f1c09ab --to data-copy"
)]
pub(super) struct Restore {
    #[command(flatten)]
    named: Named,
    /// ID of the backup, or its beginning; by default the newest.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new(), value_name = "ID")]
    backup: Option<String>,
    /// Restore into the claim with this name, and leave the other one as it is.
    #[arg(long, value_parser = parse_name, value_name = "CLAIM")]
    to: Option<String>,
    /// Print the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Restore {
    pub(super) async fn run(&self, scope: &Scope) -> anyhow::Result<()> {
        let cluster = scope.open_any().await?;
        let source = Claim { cluster: &cluster, namespace: &self.named.namespace, name: &self.named.claim };
        let target = Claim { name: self.to.as_deref().unwrap_or(source.name), ..source };
        let mut backup = self.choose(source, source.list_backups(&scope.connection).await?)?;
        if backup.is_of_earlier_namespace {
            output::note(&format!("warning: this backup is of an earlier namespace '{}'", source.namespace));
            backup = self.choose(source, source.list_granted_backups(&scope.connection).await?)?;
        }
        let (old, users) = (target.read().await?, target.list_users().await?);
        let order = format!("{}/{}{RESTORE_SUFFIX}", target.collection("configmaps"), target.name);
        // An earlier run may have been interrupted after it has deleted the claim.
        let earlier =
            target.get(&order).await?.and_then(|it| serde_json::from_str(it["data"]["manifest"].as_str()?).ok());
        let (own, original) = (old.clone().or(earlier), source.read().await?);
        let new = build_claim(target, own.as_ref(), original.as_ref());
        if own.is_none() && original.is_none() {
            output::note(&format!(
                "warning: {target} does not exist, so it is created with 1Gi and without a schedule of backups; to choose \
                 those, create it first, without a Pod"
            ));
        }
        check_class(target, &new).await?;
        // One that is not bound yet finds the backup as it is.
        let is_pending =
            |claim: &Value| claim["spec"]["volumeName"].is_null() && claim["metadata"]["deletionTimestamp"].is_null();
        let (waiting, old) = if old.as_ref().is_some_and(is_pending) { (old, None) } else { (None, old) };
        let volume = target.read_volume(old.as_ref().unwrap_or(&Value::Null)).await?;
        let (id, taken) = (shorten(&backup), age(backup.taken_at, now()));
        let verb = if old.is_some() { "replace" } else { "fill" };
        output::line(&format!("plan: {verb} {target} with backup {id} of {taken} ago"));
        let has_controller = |pod: &Value| !field::items(pod, &["metadata", "ownerReferences"]).is_empty();
        for pod in users.iter().filter(|pod| old.is_some() && is_placed(pod)) {
            let rest = if has_controller(pod) { "" } else { ", which nothing creates again" };
            output::line(&format!("plan: delete Pod '{}'{rest}", text_or_empty(pod, &NAME)));
        }
        if self.dry_run {
            output::line("nothing was changed");
            return Ok(());
        }
        self.confirm.ask(&format!("{verb} {target}?"))?;
        // The present data must outlive a restore that fails.
        let held = volume.filter(|volume| volume["spec"][POLICY] == "Delete");
        let held = held.as_ref().map(|volume| text_or_empty(volume, &NAME));
        set_policy(target, held, "Retain").await?;
        let is_awaited = users.iter().any(|pod| old.is_none() || !is_placed(pod) || has_controller(pod));
        let restored = async {
            target.order_backup(&backup, None, Some(&new)).await?;
            cluster.session.persist();
            if waiting.is_none() {
                replace(target, old.as_ref(), &new).await?;
            }
            if !is_awaited && !wait_for_pod(target).await? {
                return Ok(None);
            }
            wait_for_data(target, &backup).await.map(Some)
        };
        let restored = restored.await;
        if let Ok(Some(node)) = &restored {
            set_policy(target, held, "Delete").await?;
            output::line(&format!("restored {target} from backup {id} on node '{node}'"));
            return Ok(());
        }
        if restored.is_err()
            && let Ok(Some(left)) = target.get(&order).await
        {
            let is_untouched = |now: &Value| old.as_ref().is_some_and(|old| is_same_and_live(old, now));
            if target.read().await?.as_ref().is_some_and(is_untouched) {
                target.delete(&order, &left, None).await?;
                set_policy(target, held, "Delete").await?;
                return restored.map(drop);
            }
            let name = text_or_empty(&left, &NAME);
            output::note(&format!(
                "note: ConfigMap '{name}' stays, so the next claim with that name begins with the backup"
            ));
        }
        if let Some(name) = held {
            output::note(&format!("note: PersistentVolume '{name}' has the former data, and now the policy Retain"));
        }
        restored?;
        output::line(&format!("{target} will begin with backup {id}, on the node of its first Pod"));
        Ok(())
    }

    fn choose(&self, claim: Claim<'_>, mut backups: Vec<VolumeBackup>) -> anyhow::Result<VolumeBackup> {
        let wanted = self.backup.as_deref().unwrap_or_default();
        backups.retain(|backup| backup.id.starts_with(wanted));
        ensure!(wanted.is_empty() || backups.len() < 2, Failure::Usage(format!("several IDs begin with '{wanted}'")));
        backups.sort_by_key(|backup| !backup.is_of_earlier_namespace);
        let missing = || Failure::NotFound(format!("{claim} has no backup {wanted}").trim_end().to_owned());
        backups.pop().ok_or_else(missing).hint("quiltd backup volume list shows them")
    }
}

fn is_same_and_live(old: &Value, now: &Value) -> bool {
    now["metadata"]["uid"] == old["metadata"]["uid"] && now["metadata"]["deletionTimestamp"].is_null()
}

fn is_placed(pod: &Value) -> bool {
    !text_or_empty(pod, &["spec", "nodeName"]).is_empty()
}

/// The claim as it was, but without a volume. A new one is like the `source`, if that exists.
fn build_claim(claim: Claim<'_>, old: Option<&Value>, source: Option<&Value>) -> Value {
    let plain = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut spec = old.or(source).map_or(plain, |model| model["spec"].clone());
    for name in ["volumeName", "dataSource", "dataSourceRef", "selector"] {
        field::remove(&mut spec, &[name]);
    }
    let mut metadata = json!({"name": claim.name});
    for name in ["labels", "annotations", "ownerReferences"] {
        field::set_or_remove(&mut metadata, &[name], old.and_then(|old| old["metadata"].get(name)).cloned());
    }
    if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
        annotations.retain(|name, _| !OF_VOLUME.iter().any(|start| name.starts_with(start)));
    }
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})
}

/// Another provisioner would make an empty volume.
async fn check_class(claim: Claim<'_>, new: &Value) -> anyhow::Result<()> {
    let classes = claim.get("apis/storage.k8s.io/v1/storageclasses").await?.unwrap_or_default();
    let is_used = |class: &&Value| match volumes::class_name(new) {
        Some(name) => class["metadata"]["name"] == name,
        None => class["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] == "true",
    };
    let used = Vec::from_iter(field::items(&classes, &["items"]).iter().filter(is_used));
    if used.is_empty() || used.iter().any(|class| class["provisioner"] != LOCAL_VOLUMES) {
        return Err(Failure::Refused(format!("{claim} would not get its volume from {LOCAL_VOLUMES}")))
            .hint("create a claim of the class local-path, and name it with --to");
    }
    Ok(())
}

async fn set_policy(claim: Claim<'_>, volume: Option<&str>, policy: &str) -> anyhow::Result<()> {
    let Some(name) = volume else { return Ok(()) };
    let changed = claim.patch(&format!("api/v1/persistentvolumes/{name}"), &json!({"spec": {POLICY: policy}})).await;
    changed.with_context(|| format!("cannot give PersistentVolume '{name}' the policy {policy}"))
}

async fn replace(claim: Claim<'_>, old: Option<&Value>, new: &Value) -> anyhow::Result<()> {
    if let Some(old) = old {
        claim.delete(&claim.path(), old, None).await?;
        let (mut notes, start) = (Notes::default(), Instant::now());
        loop {
            let users = claim.list_users().await?;
            // Read after the Pods, so that none of them has the new claim.
            if claim.read().await?.is_none_or(|now| now["metadata"]["uid"] != old["metadata"]["uid"]) {
                break;
            }
            for pod in users.iter().filter(|pod| is_placed(pod)) {
                // A node that is lost never confirms the end of its Pods.
                let grace_secs = (!claim.is_ready(text_or_empty(pod, &["spec", "nodeName"])).await?).then_some(0);
                if grace_secs.is_some() || pod["metadata"]["deletionTimestamp"].is_null() {
                    let path = format!("{}/{}", claim.collection("pods"), text_or_empty(pod, &NAME));
                    claim.delete(&path, pod, grace_secs).await?;
                }
            }
            notes.show("waiting until the claim and its Pods are deleted");
            if start.elapsed() > STEP_TIMEOUT {
                return Err(Failure::TimedOut(format!("{claim} is still being deleted")))
                    .hint("look at its finalizers and its Pods, and run this again");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    let Err(error) = claim.send(&Method::POST, &claim.collection("persistentvolumeclaims"), new).await else {
        return Ok(());
    };
    if claim.read().await?.is_none() {
        return Err(exit::reworded(error, |text| {
            format!("{text}\nhint: create {claim}, and it begins with the backup")
        }));
    }
    // The template of a StatefulSet lacks what was added to the claim, such as its schedule.
    let kept =
        ["labels", "annotations"].into_iter().filter_map(|name| Some((name, new["metadata"].get(name)?.clone())));
    claim.patch(&claim.path(), &json!({"metadata": Value::from_iter(kept)})).await
}

/// Returns the node that has it.
async fn wait_for_data(claim: Claim<'_>, backup: &VolumeBackup) -> anyhow::Result<String> {
    let (mut notes, start) = (Notes::default(), Instant::now());
    loop {
        let object = claim.read().await?.ok_or_else(|| anyhow!("{claim} was deleted"))?;
        let mut progress = None;
        if let Some(volume) = claim.read_volume(&object).await? {
            let source = serde_json::from_str(text_or_empty(&volume, &["metadata", "annotations", SOURCE]));
            let is_restored = source.is_ok_and(|source: VolumeSource| source.backup.as_ref() == Some(&backup.id));
            match BoundVolume::read(&volume).location {
                Location::Directory { node, mark: Some(_), .. } if is_restored => return Ok(node),
                _ if is_restored => {}
                _ => bail!("{claim} has got the existing volume '{}' instead", text_or_empty(&volume, &NAME)),
            }
            let status = VolumeStatus::read(&volume);
            if let Some(failure) = status.fill.filter(|outcome| outcome.is_failed) {
                return Err(anyhow!("{claim}: {}", output::printable(&failure.message)))
                    .hint("its node tries again, and its Pods wait; to use another backup, run this with --backup");
            }
            progress = status.progress;
        }
        if progress.is_none() && start.elapsed() > STEP_TIMEOUT {
            return Err(Failure::TimedOut(format!("no node has begun to restore {claim}")))
                .hint("the restore begins when a Pod of the claim has a node; kubectl describe pod says why it waits");
        }
        notes.show(progress.as_deref().unwrap_or("waiting for a node"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

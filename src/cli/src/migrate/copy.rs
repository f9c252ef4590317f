//! Copies the files of claims, with one Pod for each claim in each cluster and tar between them.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quilt_host::exit::{Failure, Hinted, hinted};
use quilt_host::{output, secret};
use quilt_values::field;
use quilt_values::size::format_size;
use serde_json::{Value, json};

use super::checks::SPACE;
use super::export::is_provisioned;
use super::inventory::{CLAIM, Inventory, Object};
use super::kubectl::Cluster;

/// The label of the copying Pods, and the annotation with the progress of a new claim.
pub(super) const COPY: &str = "migrate.quilt.sh/copy";
/// The claim was empty, so all files in it are from an attempt to copy it.
const STARTED: &str = "started";
pub(super) const DONE: &str = "done";
/// Set by the user, whose new claim has its files already.
pub(super) const SKIP: &str = "skip";

/// Alone, `sleep` would ignore the signal to end, while the application is down.
const WAIT: &str = "trap 'exit 0' TERM; sleep inf & wait";
const TAR: [&str; 7] = ["tar", "-C", "/data", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*"];

/// Whether the files of this object of the old cluster are copied.
pub(super) fn has_files(claim: &Object, old: &Inventory) -> bool {
    claim.kind() == CLAIM
        && claim.text(&["spec", "volumeMode"]) != "Block"
        && old.find_volume(claim).is_some_and(is_provisioned)
}

/// Whether the object is a Pod of the application that can write to the claim.
pub(super) fn uses_claim(pod: &Object, claim: &Object) -> bool {
    pod.is_live_pod()
        && pod.label(COPY).is_none()
        && pod.namespace() == claim.namespace()
        && pod.claims().any(|name| name == claim.name())
}

/// Deletes the copying Pods, and waits until they are gone.
pub(super) fn remove_pods(cluster: &Cluster, namespace: &str) -> Result<()> {
    cluster.run(&["delete", "pods", "--namespace", namespace, "--selector", COPY, "--timeout=2m"]).map(drop)
}

/// Creates copying Pods, and waits until they run.
pub(super) fn start_pods(cluster: &Cluster, pods: &[&Object], timeout: Duration) -> Result<()> {
    let Some(namespace) = pods.first().map(|pod| pod.namespace()) else { return Ok(()) };
    cluster.apply(pods).context("a Pod that copies a claim is refused")?;

    let timeout = format!("--timeout={}ms", timeout.as_millis());
    let wait = ["wait", "pods", "--namespace", namespace, "--selector", COPY, "--for=condition=Ready", &timeout];
    let result = cluster.run(&wait).context("a Pod that copies a claim has not started");
    result.map(drop).hint(format!("the reason is in that cluster's Events: kubectl events --namespace {namespace}"))
}

/// Keeps the files of a claim's volume when the claim is deleted.
pub(super) fn retain_volume(cluster: &Cluster, claim: &Object) -> Result<()> {
    let name = claim.text(&["spec", "volumeName"]);
    ensure!(!name.is_empty(), "{claim} has no volume in the new cluster");

    let volume = Object::new(json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}}));
    cluster.patch(&volume, &json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}))
}

/// The size of an old claim, and the room for its copy.
pub(super) struct Space<'a> {
    node: &'a str,
    /// The ID of the new claim's file system, which other claims may share.
    file_system: String,
    needed_bytes: u64,
    free_bytes: u64,
}

pub(super) fn require_space(claims: &[Space<'_>]) -> Result<()> {
    let mut totals = BTreeMap::<_, u64>::new();
    for Space { node, file_system, needed_bytes, free_bytes } in claims {
        let total = totals.entry((node, file_system)).or_default();
        *total = total.saturating_add(*needed_bytes);
        if *total > *free_bytes {
            let (needed, free) = (format_size(*total), format_size(*free_bytes));
            let error =
                Failure::Refused(format!("the claims need at least {needed}, and {node} has only {free} for them"));
            return Err(hinted(error, format!("make room, or accept this with --ignore {SPACE}")));
        }
    }
    Ok(())
}

/// The copy of one claim.
pub(super) struct Transfer<'a> {
    pub(super) claim: &'a Object,
    node: String,
    pub(super) old_pod: Object,
    pub(super) new_pod: Object,
}

impl<'a> Transfer<'a> {
    /// Plans the copy of a claim to `node` of the new cluster.
    pub(super) fn plan(claim: &'a Object, node: &str, image: &str, old: &Inventory, new: &Inventory) -> Self {
        let mut old_pod = build_pod(claim, image, old);
        old_pod["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true);
        // While the application runs, its volume may be attached to only one node.
        if let Some(user) = old.of_kind("Pod").find(|pod| uses_claim(pod, claim)) {
            old_pod["spec"]["nodeName"] = json!(user.text(&["spec", "nodeName"]));
        }

        // With `nodeName`, no scheduler would have the volume provisioned.
        let mut new_pod = build_pod(claim, image, new);
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        new_pod["spec"]["affinity"] =
            json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});

        Self { claim, node: node.to_owned(), old_pod: Object::new(old_pod), new_pod: Object::new(new_pod) }
    }

    /// Whether the old Pod can start only after the application has stopped.
    pub(super) fn is_exclusive(&self) -> bool {
        self.claim.items(&["spec", "accessModes"]).contains(&json!("ReadWriteOncePod"))
    }

    /// Returns the arguments of kubectl that run a command in the copying Pod, whose name is the same in both clusters.
    fn exec<'b>(&'b self, command: &[&'b str]) -> Vec<&'b str> {
        [&["exec", "--namespace", self.claim.namespace(), self.new_pod.name(), "--"], command].concat()
    }

    /// Leaves the new claim empty. Files that no attempt has written are never deleted, because a provisioner may have
    /// given both claims the same directory.
    pub(super) fn prepare(&self, new: &Cluster) -> Result<()> {
        // The mark is read now, because another run may have finished while this one asked for confirmation.
        if self.read_new_claim(new)?.annotation(COPY) == Some(STARTED) {
            new.run(&self.exec(&["find", "/data", "-mindepth", "1", "-delete"]))?;
            self.mark(new, None)?;
        }
        self.require_empty(new)
    }

    fn read_new_claim(&self, new: &Cluster) -> Result<Object> {
        let claims = new.list_in(self.claim.namespace(), "persistentvolumeclaims")?;
        let claim = claims.into_iter().find(|it| it.name() == self.claim.name());
        claim.with_context(|| format!("{} is gone from the new cluster", self.claim))
    }

    /// Fails if tar cannot be run in the copying Pod of a cluster.
    pub(super) fn try_tar(&self, cluster: &Cluster) -> Result<()> {
        let result = cluster.run(&self.exec(&[&TAR[..], &["--no-recursion", "-cf", "/dev/null", "."]].concat()));
        let result = result.map(drop).with_context(|| format!("cannot run tar for {}", self.claim));
        result.hint("kubectl exec has to work in both clusters, and --copy-image needs GNU tar")
    }

    pub(super) fn measure(&self, old: &Cluster, new: &Cluster) -> Result<Space<'_>> {
        // du fails if the application deletes a file meanwhile, but still prints the sum.
        let used = old.run(&self.exec(&["sh", "-c", "du -s -B1 /data; true"]))?;
        let needed_bytes = used.split('\t').next().and_then(|bytes| bytes.parse().ok());
        let needed_bytes = needed_bytes.with_context(|| format!("du has not measured {}", self.claim))?;

        let status = new.run(&self.exec(&["stat", "-f", "-c", "%i %a %S", "/data"]))?;
        let [id, blocks, block_bytes] = Vec::from_iter(status.split_whitespace())[..] else {
            anyhow::bail!("stat has not measured the room for {}", self.claim);
        };
        let free_bytes = blocks.parse::<u64>()?.saturating_mul(block_bytes.parse()?);
        Ok(Space { node: &self.node, file_system: id.to_owned(), needed_bytes, free_bytes })
    }

    fn require_empty(&self, new: &Cluster) -> Result<()> {
        let found =
            new.run(&self.exec(&["find", "/data", "-mindepth", "1", "-maxdepth", "1", "!", "-name", "lost+found"]))?;
        if !found.is_empty() {
            // They may be the files of the old claim, which the deletion of the new one must not take along.
            retain_volume(new, &self.read_new_claim(new)?)?;

            let error = Failure::Refused(format!(
                "{} is not empty in the new cluster; its volume there now has the policy Retain",
                self.claim
            ));
            let hint = format!(
                "if it has the right files already, give it the annotation {COPY}={SKIP}, and repeat this command"
            );
            return Err(hinted(error, hint));
        }
        Ok(())
    }

    fn mark(&self, new: &Cluster, progress: Option<&str>) -> Result<()> {
        new.annotate(self.claim, COPY, progress)
    }

    /// Copies the files with their owners and modes, and compares their checksums.
    pub(super) fn run(&self, old: &Cluster, new: &Cluster) -> Result<()> {
        output::note(&format!("copying {}", self.claim));
        self.require_empty(new)?;
        self.mark(new, Some(STARTED))?;

        let pack = self.exec(&[&TAR[..], &["--sparse", "-cf", "-", "."]].concat());
        let mut unpack = self.exec(&[&TAR[..], &["-xf", "-"]].concat());
        unpack.insert(1, "--stdin");

        let mut reader = old.command(&pack).stdout(Stdio::piped()).spawn()?;
        let archive = reader.stdout.take().context("kubectl has no standard output")?;
        let written = new.command(&unpack).stdin(archive).status();
        let read = reader.wait()?;
        ensure!(written?.success() && read.success(), "tar has failed for {}", self.claim);

        new.run(&self.exec(&["sync", "-f", "/data"]))?;
        let files = self.list_checksums(old)?;
        ensure!(self.list_checksums(new)? == files, "the files of {} differ after the copy", self.claim);

        self.mark(new, Some(DONE))?;
        output::line(&format!("copied {}: {}", self.claim, output::counted(files.len() as u64, "file", "files")));
        Ok(())
    }

    fn list_checksums(&self, cluster: &Cluster) -> Result<Vec<String>> {
        let text = cluster.run(&self.exec(&["find", "/data", "-type", "f", "-exec", "sha256sum", "{}", "+"]))?;
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort_unstable();
        Ok(lines)
    }
}

fn build_pod(claim: &Object, image: &str, cluster: &Inventory) -> Value {
    // A quota demands a value, and zero fits even if it is used up. A LimitRange may refuse zero, but has defaults.
    let ranges = cluster.of_kind("LimitRange").filter(|range| range.namespace() == claim.namespace());
    let limits: Vec<&Value> = ranges.flat_map(|range| range.items(&["spec", "limits"])).collect();
    let is_ranged = |resource: &str| {
        limits
            .iter()
            .any(|limit| ["default", "defaultRequest"].iter().any(|key| field::get(limit, &[key, resource]).is_some()))
    };
    let mut zero = json!({});
    for resource in ["cpu", "memory"].into_iter().filter(|resource| !is_ranged(resource)) {
        zero[resource] = json!("0");
    }

    let name = format!("migrate-{:.10}", secret::sha256_hex(claim.name()));
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": claim.namespace(), "labels": {COPY: "true"}},
        "spec": {
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "tolerations": [{"operator": "Exists"}],
            "securityContext": {"runAsUser": 0},
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim.name()}}],
            "containers": [{
                "name": "copy", "image": image, "command": ["sh", "-c", WAIT],
                "resources": {"requests": zero, "limits": zero},
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_on_one_file_system_share_its_room() {
        let claim = |node, id: &str| Space { node, file_system: id.into(), needed_bytes: 2 << 30, free_bytes: 3 << 30 };
        assert!(require_space(&[claim("one", "a"), claim("one", "b"), claim("two", "a")]).is_ok());

        let error = require_space(&[claim("one", "a"), claim("one", "a")]).expect_err("too large");
        assert!(quilt_host::exit::text(&error).contains("at least 4"), "{error}");
    }
}

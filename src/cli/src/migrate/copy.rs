//! Copies the files of claims, with one Pod for each claim in each cluster and tar between them.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quilt_host::exit::{Failure, Hinted, hinted};
use quilt_host::{output, secret};
use quilt_values::field;
use serde_json::{Value, json};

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

/// The copy of one claim.
pub(super) struct Transfer<'a> {
    pub(super) claim: &'a Object,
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

        Self { claim, old_pod: Object::new(old_pod), new_pod: Object::new(new_pod) }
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
        let claims = new.list_in(self.claim.namespace(), "persistentvolumeclaims")?;
        if claims.iter().any(|it| it.name() == self.claim.name() && it.annotation(COPY) == Some(STARTED)) {
            new.run(&self.exec(&["find", "/data", "-mindepth", "1", "-delete"]))?;
            self.mark(new, None)?;
        }
        self.require_empty(new)
    }

    fn require_empty(&self, new: &Cluster) -> Result<()> {
        let found =
            new.run(&self.exec(&["find", "/data", "-mindepth", "1", "-maxdepth", "1", "!", "-name", "lost+found"]))?;
        if !found.is_empty() {
            let error = Failure::Refused(format!("{} is not empty in the new cluster", self.claim));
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

//! Tests that kubectl installs, updates and deletes manifests like those that well-known projects publish.
//!
//! Each directory in `cluster-tests/projects/` is one project. `install.yaml` has the objects that install it;
//! `objects.yaml` has the objects that its users create next, also of the kinds that the first file defines. Containers
//! run small commands instead of their images. To update a project, the test replaces its version, `1.0.0`, by `1.1.0`
//! in both files.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Shape, items, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::wait::until;
use futures::future::try_join_all;
use serde_json::Value;

const INSTALLED: &str = "1.0.0";
const UPDATED: &str = "1.1.0";
const TIMEOUT: &str = "--timeout=120s";

struct Project {
    directory: PathBuf,
    kubectl: Kubectl,
}

impl Project {
    /// Returns the text of a file, with `version` as the project's version. Returns `None` if the file is missing.
    fn manifest(&self, file: &str, version: &str) -> Result<Option<String>> {
        let path = self.directory.join(file);
        if !path.exists() {
            return Ok(None);
        }

        let manifest = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        Ok(Some(manifest.replace(INSTALLED, version)))
    }

    /// Applies both files and waits until everything in them works.
    async fn apply(&self, version: &str) -> Result<()> {
        let mut applied = Vec::new();
        for file in ["install.yaml", "objects.yaml"] {
            let Some(manifest) = self.manifest(file, version)? else { continue };
            let list = self.kubectl.run_with(&["apply", "--filename=-", "--output=json"], &manifest).await?;
            let list: Value = serde_json::from_str(&list)?;
            self.wait_for(&list, "CustomResourceDefinition", &["wait", "--for=condition=Established"]).await?;
            applied.push(list);
        }

        for list in &applied {
            self.wait_for(list, "Job", &["wait", "--for=condition=Complete"]).await?;
            for kind in ["Deployment", "StatefulSet", "DaemonSet"] {
                self.wait_for(list, kind, &["rollout", "status"]).await?;
            }
        }

        for list in &applied {
            self.check_version(list, version).await?;
        }
        Ok(())
    }

    /// Runs a command that waits for each applied object of this kind.
    async fn wait_for(&self, applied: &Value, kind: &str, command: &[&str]) -> Result<()> {
        for object in items(applied).filter(|object| object["kind"] == kind) {
            let name = format!("{kind}/{}", text(&object["metadata"]["name"]));
            let namespace = format!("--namespace={}", text(&object["metadata"]["namespace"]));
            self.kubectl.run(&[command, &[&*name, &*namespace, TIMEOUT]].concat()).await?;
        }
        Ok(())
    }

    /// Checks that no Pod of the project runs another version.
    async fn check_version(&self, applied: &Value, version: &str) -> Result<()> {
        let other = if version == INSTALLED { UPDATED } else { INSTALLED };
        for object in items(applied).filter(|object| object["spec"]["template"].is_object()) {
            let namespace = format!("--namespace={}", text(&object["metadata"]["namespace"]));
            let pods = self.kubectl.json(&["get", "pods", &namespace]).await?;
            for pod in items(&pods).filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) {
                ensure!(!pod["spec"].to_string().contains(other), "{} has version {other}", pod["metadata"]["name"]);
            }
        }
        Ok(())
    }

    async fn delete(&self) -> Result<()> {
        for file in ["objects.yaml", "install.yaml"] {
            // Ignore missing objects, because they may be deleted with their namespace before kubectl gets to them.
            let delete = ["delete", "--filename=-", "--ignore-not-found", TIMEOUT];
            let Some(manifest) = self.manifest(file, UPDATED)? else { continue };
            self.kubectl.run_with(&delete, &manifest).await?;
        }
        Ok(())
    }

    async fn run_lifecycle(&self) -> Result<()> {
        self.apply(INSTALLED).await?;
        self.apply(UPDATED).await?;
        self.delete().await
    }
}

/// Returns the sorted names of all objects of these kinds.
async fn objects(kubectl: &Kubectl, kinds: &str) -> Result<Vec<String>> {
    let names = kubectl.run(&["get", kinds, "--all-namespaces", "--output=name"]).await?;
    let mut names: Vec<String> = names.lines().map(str::to_owned).collect();
    names.sort_unstable();
    Ok(names)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn projects_are_installed_updated_and_deleted() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 2 }).await?;
    let kubectl = Kubectl::new(&cluster)?;
    let kinds = kubectl.run(&["api-resources", "--verbs=list,create", "--output=name"]).await?;
    let kinds: Vec<&str> = kinds.lines().filter(|kind| !kind.starts_with("events")).collect();
    let kinds = kinds.join(",");

    // Each replica has a port of its own here, and so an EndpointSlice of its own.
    until("the Service kubernetes has all replicas", || async {
        let slices = ["get", "endpointslices", "--selector=kubernetes.io/service-name=kubernetes", "--output=name"];
        let slices = kubectl.run(&slices).await?;
        ensure!(slices.lines().count() == cluster.ids().len(), "{slices}");
        Ok(())
    })
    .await?;

    // Have the volumes of deleted claims deleted at once. By default they stay for an hour.
    kubectl.run(&["annotate", "storageclass", "local-path", "volumes.quilt.sh/keep-deleted=false"]).await?;
    let before = objects(&kubectl, &kinds).await?;

    let mut projects = Vec::new();
    let directories = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("projects"))?;
    for (directory, replica) in directories.zip(cluster.manifest().replicas.iter().cycle()) {
        projects.push(Project { directory: directory?.path(), kubectl: kubectl.through(replica) });
    }
    ensure!(!projects.is_empty(), "there are no projects");

    let lifecycles = projects.iter().map(|project| async move {
        project.run_lifecycle().await.with_context(|| project.directory.display().to_string())
    });
    try_join_all(lifecycles).await?;

    until("nothing of the projects remains", || async {
        let after = objects(&kubectl, &kinds).await?;
        let remaining: Vec<&String> = after.iter().filter(|name| !before.contains(name)).collect();
        ensure!(after == before, "{} objects instead of {}, among them {remaining:?}", after.len(), before.len());
        Ok(())
    })
    .await?;

    cluster.passed();
    Ok(())
}

//! Creates the volumes of a pod as directories of the host.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use quilt_objects::well_known::LOCAL_VOLUMES;
use serde::Deserialize;

use crate::assignment::{Claimed, Materials};
use crate::durable;
use crate::pod::{Container, DownwardApi, HostPath, Pod, Volume};
use crate::pods::environment::{NodeFields, expand, pod_field};
use crate::pods::resources::resource_field;
use crate::runtime::{Environment, Mount, VolumePaths, inside};
use crate::tokens::Tokens;

/// Pods of this namespace may use a persistent volume without a claim, to remove it.
const CLEANERS: &str = "kube-system";

/// The volumes of one pod.
#[derive(Debug)]
pub(super) struct Volumes {
    directory: PathBuf,
    /// Containers that start at the same time, and updates, write the same files.
    writing: Mutex<()>,
}

impl Volumes {
    /// `pod` is the directory of the pod.
    pub(super) fn new(pod: &Path) -> Self {
        Self { directory: pod.join("volumes"), writing: Mutex::new(()) }
    }

    /// Creates or updates the volumes, and returns their paths. The error is the message for the reason
    /// `CreateContainerConfigError`.
    pub(super) fn create(
        &self,
        pod: &Pod,
        materials: &Materials,
        tokens: &Tokens,
        node: NodeFields<'_>,
    ) -> Result<VolumePaths, String> {
        let _guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut paths = BTreeMap::new();
        for volume in &pod.spec.volumes {
            let path = self.directory.join(&volume.name);
            paths.insert(volume.name.clone(), create_volume(volume, path, pod, (materials, tokens), node)?);
        }
        Ok(paths)
    }
}

fn create_volume(
    volume: &Volume,
    path: PathBuf,
    pod: &Pod,
    (materials, tokens): (&Materials, &Tokens),
    node: NodeFields<'_>,
) -> Result<PathBuf, String> {
    let failed = |error: io::Error| format!("cannot create volume \"{}\": {error}", volume.name);
    if let Some(host) = &volume.host_path {
        return on_host(host);
    }
    if volume.persistent_volume_claim.is_some() {
        return claimed(volume, materials, node);
    }
    if let Some(source) = &volume.csi
        && source.driver == LOCAL_VOLUMES
        && pod.namespace == CLEANERS
        && let Some(name) = source.volume_attributes.get("volume")
    {
        return persistent(name, node);
    }
    durable::private_directory(&path).map_err(failed)?;
    if volume.empty_dir.is_some() {
        return Ok(path);
    }
    if let Some(downward) = &volume.downward_api {
        write_files(&path, &downward_files(volume, downward, pod, node)?, None).map_err(failed)?;
        return Ok(path);
    }
    if let Some(projected) = &volume.projected {
        // ConfigMaps and Secrets are part of the materials.
        let mut files = materials.files(&volume.name).cloned().unwrap_or_default();
        files.extend(tokens.get(&volume.name).cloned().unwrap_or_default());
        for source in &projected.sources {
            if let Ok(downward) = DownwardApi::deserialize(&source["downwardAPI"]) {
                files.extend(downward_files(volume, &downward, pod, node)?);
            }
        }
        write_files(&path, &files, projected.default_mode).map_err(failed)?;
        return Ok(path);
    }
    let (mode, optional, kind) = match (&volume.config_map, &volume.secret) {
        (Some(source), _) => (source.default_mode, source.optional, "configmap"),
        (_, Some(source)) => (source.default_mode, source.optional, "secret"),
        _ => {
            let csi = volume.csi.as_ref().map(|_| "csi");
            let kind = csi.or_else(|| volume.others.keys().next().map(String::as_str)).unwrap_or("no source");
            return Err(format!("volume \"{}\" ({kind}) is not supported by this agent", volume.name));
        }
    };
    match materials.files(&volume.name) {
        Some(files) => write_files(&path, files, mode).map_err(failed)?,
        None if optional => {}
        None => return Err(format!("{kind} of volume \"{}\" not found", volume.name)),
    }
    Ok(path)
}

/// Checks or creates what a `hostPath` names.
fn on_host(host: &HostPath) -> Result<PathBuf, String> {
    let path = PathBuf::from(&host.path);
    let failed = |error: io::Error| format!("cannot create {}: {error}", path.display());
    match host.kind.as_str() {
        "DirectoryOrCreate" if !path.exists() => std::fs::create_dir_all(&path).map_err(failed)?,
        "FileOrCreate" if !path.exists() => std::fs::write(&path, "").map_err(failed)?,
        _ => {}
    }
    let is_wrong = match host.kind.as_str() {
        "Directory" | "DirectoryOrCreate" => !path.is_dir(),
        "File" | "FileOrCreate" => !path.is_file(),
        _ => false,
    };
    let expected = host.kind.trim_end_matches("OrCreate").to_lowercase();
    if is_wrong { Err(format!("hostPath type check failed: {} is not a {expected}", path.display())) } else { Ok(path) }
}

/// The claim of a pod that is not bound to a volume yet.
pub(super) fn unbound_claim<'a>(pod: &'a Pod, materials: &Materials) -> Option<&'a str> {
    pod.spec.volumes.iter().find_map(|volume| {
        let claim = volume.persistent_volume_claim.as_ref()?;
        materials.claim(&volume.name).is_none().then_some(claim.claim_name.as_str())
    })
}

/// The directory with the data of a claim.
fn claimed(volume: &Volume, materials: &Materials, node: NodeFields<'_>) -> Result<PathBuf, String> {
    let name = &volume.name;
    match materials.claim(name) {
        Some(Claimed::Directory { name: directory, node: home }) if home == node.name => {
            let path = persistent(directory, node)?;
            durable::private_directory(&path).map_err(|error| format!("cannot create volume \"{name}\": {error}"))?;
            Ok(path)
        }
        Some(Claimed::Directory { node: home, .. }) => Err(format!("volume \"{name}\" is on node {home}")),
        Some(Claimed::Path(path)) => Ok(PathBuf::from(path)),
        Some(Claimed::Unsupported) => {
            Err(format!("the PersistentVolume of volume \"{name}\" is not supported by this agent"))
        }
        None => Err(format!("the claim of volume \"{name}\" is not bound")),
    }
}

/// The directory of a persistent volume, which outlives its pods.
fn persistent(name: &str, node: NodeFields<'_>) -> Result<PathBuf, String> {
    let path = inside(node.volumes, name).filter(|path| path.parent() == Some(node.volumes));
    path.ok_or_else(|| format!("a volume cannot have the name \"{name}\""))
}

/// The files with fields of the Pod and resources of its containers.
fn downward_files(
    volume: &Volume,
    downward: &DownwardApi,
    pod: &Pod,
    node: NodeFields<'_>,
) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let mut files = BTreeMap::new();
    for item in &downward.items {
        if let Some(reference) = &item.resource_field_ref {
            let value = resource_field(pod, None, reference, node.capacity);
            let value = value.map_err(|reason| format!("volume \"{}\": {reason}", volume.name))?;
            files.insert(item.path.clone(), value.into_bytes());
            continue;
        }
        let field = item.field_ref.as_ref().map_or("", |field| &field.field_path);
        let value = pod_field(pod, field, node)
            .ok_or_else(|| format!("volume \"{}\": field \"{field}\" is not supported", volume.name))?;
        files.insert(item.path.clone(), value.into_bytes());
    }
    Ok(files)
}

/// Writes the files atomically, and deletes all others in the directory.
fn write_files(directory: &Path, files: &BTreeMap<String, Vec<u8>>, mode: Option<u32>) -> io::Result<()> {
    for (name, bytes) in files {
        let path = inside(directory, name)
            .ok_or_else(|| io::Error::other(format!("path \"{name}\" leads out of the volume")))?;
        if let Some(parent) = path.parent() {
            durable::private_directory(parent)?;
        }
        if durable::read_optional(&path)?.as_deref() != Some(bytes) {
            durable::replace_unsynced(&path, bytes)?;
        }
        let mode = mode.unwrap_or(0o644) & 0o777;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode))?;
    }
    remove_others(directory, directory, files)
}

fn remove_others(root: &Path, directory: &Path, files: &BTreeMap<String, Vec<u8>>) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            remove_others(root, &path, files)?;
            continue;
        }
        let known = path.strip_prefix(root).ok().and_then(Path::to_str).is_some_and(|name| files.contains_key(name));
        if !known {
            std::fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// What the container has at each of its mount paths. A `subPath` that does not exist is created.
pub(super) fn mounts(
    container: &Container,
    volumes: &VolumePaths,
    environment: &Environment,
) -> Result<Vec<Mount>, String> {
    let mut mounts = Vec::new();
    for mount in &container.volume_mounts {
        let volume =
            volumes.get(&mount.name).ok_or_else(|| format!("the pod has no volume \"{}\" to mount", mount.name))?;
        let sub_path = mount.sub_path.clone() + &expand(&mount.sub_path_expr, environment);
        let host_path =
            inside(volume, &sub_path).ok_or_else(|| format!("subPath \"{sub_path}\" leads out of its volume"))?;
        if !sub_path.is_empty() && !host_path.exists() {
            durable::private_directory(&host_path)
                .map_err(|error| format!("cannot create subPath \"{sub_path}\": {error}"))?;
        }
        mounts.push(Mount {
            host_path,
            container_path: mount.mount_path.clone(),
            read_only: mount.read_only,
            propagation: mount.mount_propagation,
        });
    }
    Ok(mounts)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::sync::Barrier;

    use serde_json::json;

    use super::*;
    use crate::assignment::Assignment;

    /// The data of a claim is found only on its own node, and below the directory for such volumes.
    #[test]
    fn claims_have_their_place() {
        let directory = tempfile::tempdir().expect("a directory");
        let volume = Volume::deserialize(json!({"name": "data", "persistentVolumeClaim": {"claimName": "notes"}}));
        let volume = volume.expect("a volume");
        let capacity = &serde_json::Value::Null;
        let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let node = NodeFields { name: "node-a", address, capacity, volumes: directory.path() };
        let place = |claim: &serde_json::Value| {
            let assignment = Assignment::parse(&json!({
                "placement": {"id": "p"},
                "pod": {"metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
                    "spec": {"containers": [{"name": "a"}]}},
                "materials": {"claims": {"data": claim}},
            }));
            claimed(&volume, &assignment.expect("an assignment").materials.expect("known"), node)
        };
        let path = place(&json!({"volume": "pvc-1", "node": "node-a"})).expect("on this node");
        assert_eq!(path, directory.path().join("pvc-1"));
        assert!(path.is_dir());
        assert_eq!(place(&json!({"path": "/srv/data"})), Ok(PathBuf::from("/srv/data")));
        let elsewhere = place(&json!({"volume": "pvc-1", "node": "node-b"}));
        assert_eq!(elsewhere, Err("volume \"data\" is on node node-b".to_owned()));
        for refused in
            [json!({"volume": "../pods", "node": "node-a"}), json!({"volume": "a/b", "node": "node-a"}), json!({})]
        {
            assert!(place(&refused).is_err(), "{refused}");
        }
    }

    /// A mount has its volume, or the part of it that `subPath` or `subPathExpr` names.
    #[test]
    fn mounts_stay_inside_their_volumes() {
        let directory = tempfile::tempdir().expect("a directory");
        let volumes = VolumePaths::from([("data".to_owned(), directory.path().to_owned())]);
        let environment = Environment::from([("FILE".to_owned(), "a".to_owned())]);
        for (mount, expected) in [
            (json!({"name": "data"}), Some("")),
            (json!({"name": "data", "subPath": "b"}), Some("b")),
            (json!({"name": "data", "subPathExpr": "$(FILE)"}), Some("a")),
            (json!({"name": "data", "subPath": "../b"}), None),
            (json!({"name": "other"}), None),
        ] {
            let container = Container::deserialize(json!({"volumeMounts": [mount]})).expect("a container");
            let path = mounts(&container, &volumes, &environment).ok().map(|mounts| mounts[0].host_path.clone());
            assert_eq!(path, expected.map(|part| directory.path().join(part)), "{mount}");
            assert!(path.is_none_or(|path| path.is_dir()), "{mount}");
        }
    }

    /// Containers that start at the same time create the same files, and none of them fails.
    #[test]
    fn containers_can_create_the_volumes_at_the_same_time() {
        let files: BTreeMap<String, &str> = (0..20).map(|number| (format!("file-{number}"), "YQ==")).collect();
        let assignment = Assignment::parse(&json!({
            "placement": {"id": "p"},
            "pod": {
                "metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
                "spec": {
                    "containers": [{"name": "a"}, {"name": "b"}],
                    "volumes": [{"name": "settings", "configMap": {"name": "settings"}}],
                },
            },
            "materials": {"files": {"settings": files}},
        }))
        .expect("an assignment");
        let pod = &assignment.pod;
        let materials = assignment.materials.as_ref().expect("known");
        let (tokens, barrier) = (Tokens::new(), Barrier::new(2));
        let capacity = &serde_json::Value::Null;
        let node =
            NodeFields { name: "node-a", address: IpAddr::V4(Ipv4Addr::LOCALHOST), capacity, volumes: Path::new("") };
        for _ in 0..20 {
            let directory = tempfile::tempdir().expect("a directory");
            let volumes = Volumes::new(directory.path());
            let create = || {
                barrier.wait();
                volumes.create(pod, materials, &tokens, node)
            };
            let results = std::thread::scope(|scope| {
                let other = scope.spawn(create);
                [create(), other.join().expect("it ends")]
            });
            for result in results {
                let paths = result.expect("created");
                assert_eq!(std::fs::read(paths["settings"].join("file-19")).expect("a file"), b"a");
            }
        }
    }
}

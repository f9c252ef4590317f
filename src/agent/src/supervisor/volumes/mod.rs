//! Creates the volumes of a pod as directories of the host.
//!
//! For processes they are private directories, which need no root. Real containers get what a kubelet makes: modes
//! for any user, `fsGroup`, tmpfs, read-only [`files`] that change atomically, and a [`mount`] for each `subPath`.

mod backup;
mod cleaner;
mod directories;
mod files;
mod mount;
mod nfs;
mod orphans;
mod reclaim;
pub(crate) mod remote;
pub(crate) mod shown;
mod survey;
mod tree;
pub(crate) mod usage;

pub(crate) use backup::serve_backups;
pub(crate) use cleaner::cleaned_volume;
pub(super) use cleaner::cleaner;
pub(crate) use directories::Directories;
pub(super) use mount::read_beneath;
pub(crate) use reclaim::reclaim_released;
pub(crate) use tree::{DiskUsage, delete, measure};

use std::cell::Cell;
use std::fs::{FileType, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use quilt_durable as durable;
use quilt_values::amounts::List;
use quilt_values::quantity::Quantity;
use quilt_values::references::BYTES_MAX;
use quilt_values::well_known::LOCAL_VOLUMES;

use crate::plugins::devices::Device;
use crate::pod::assignment::Tokens;
use crate::pod::references::{Claimed, References};
use crate::pod::{Container, HostPath, Pod, Resources, Volume, VolumeDevice};
use crate::runtime::{Environment, Mount, VolumePaths, inside};
use crate::supervisor::environment::{NodeFields, expand};

/// Pods of this namespace may use a persistent volume without a claim, to remove it.
const CLEANERS: &str = "kube-system";
/// In the directory of a pod. Names in it that begin with a dot are no volumes.
pub(crate) const DIRECTORY: &str = "volumes";

/// The volumes of one pod.
#[derive(Debug)]
pub(crate) struct Volumes {
    directory: PathBuf,
    /// Containers that start at the same time, and updates, write the same files.
    writing: Mutex<()>,
    /// As of the last time that all were created.
    paths: Mutex<VolumePaths>,
    pub(crate) remote: remote::Remote,
}

impl Volumes {
    /// `pod` is the directory of the pod.
    pub(super) fn new(pod: &Path) -> Self {
        Self {
            directory: pod.join(DIRECTORY),
            writing: Mutex::new(()),
            paths: Mutex::default(),
            remote: remote::Remote::default(),
        }
    }

    pub(crate) fn paths(&self) -> VolumePaths {
        self.paths.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Creates or updates the volumes, and returns their paths. One that fails does not keep the others from being
    /// updated.
    pub(super) fn create(
        &self,
        pod: &Pod,
        references: &References,
        tokens: &Tokens,
        node: NodeFields<'_>,
    ) -> Result<VolumePaths, String> {
        let _guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        references.error.clone().map_or(Ok(()), Err)?;
        let bytes_left = Cell::new(BYTES_MAX);
        let create = |volume: &Volume| match self.create_volume(volume, pod, (references, tokens, &bytes_left), node) {
            Ok(path) => Ok((volume.name.clone(), path)),
            Err(why) => Err((node.profile.texts.volume_error)(&volume.name, why)),
        };
        let results: Vec<_> = list_needed(pod, node.profile.has_mounts).map(create).collect();
        let paths: VolumePaths = results.into_iter().collect::<Result<_, _>>()?;
        self.paths.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&paths);
        Ok(paths)
    }

    fn create_volume(
        &self,
        volume: &Volume,
        pod: &Pod,
        inputs: files::Inputs<'_>,
        node: NodeFields<'_>,
    ) -> Result<PathBuf, String> {
        let name = &volume.name;
        let references = inputs.0;
        let failed = |error: io::Error| format!("cannot create volume \"{name}\": {error}");
        if let Some(host) = &volume.host_path {
            return on_host(host);
        }
        if node.profile.has_mounts && remote::find_source(volume, references).is_some() {
            return self.remote.find(name);
        }
        if let Some(claim) = &volume.persistent_volume_claim {
            if node.profile.has_mounts && references.devices.contains(name) {
                return claimed_device(references.claims.get(name));
            }
            let path = claimed(volume, references, node)?;
            let options = references.mount_options(name);
            if !node.profile.has_mounts
                || !matches!(references.claims.get(name), Some(Claimed::Directory(_) | Claimed::Local(_)))
            {
                return Ok(path);
            }
            let (flags, _) = mount::flags_of(options);
            if !claim.read_only && !options.iter().any(|option| option == "ro") {
                path.canonicalize().and_then(|path| self.apply_fs_group(name, &path, pod)).map_err(failed)?;
            }
            let Some(flags) = flags else { return Ok(path) };
            let target = self.directory.join(".mounts").join(name);
            return mount::bind_with(&path, &target, flags).map(|()| target).map_err(failed);
        }
        if let Some(name) = released(volume, pod) {
            let path = persistent(name, node.volumes)?;
            return if cleaned_volume(pod).is_some() { Ok(path) } else { existing(path) };
        }
        if volume.image.is_some() && node.profile.has_images {
            // The runtime mounts the image there, once the sandbox exists.
            let path = self.directory.join(name);
            return std::fs::create_dir_all(&path).map(|()| path).map_err(failed);
        }
        if volume.empty_dir.is_none() && !files::has_files(volume) {
            let known =
                [("csi", volume.csi.is_some()), ("nfs", volume.nfs.is_some()), ("image", volume.image.is_some())];
            let known = known.into_iter().find_map(|(kind, is_set)| is_set.then_some(kind));
            let kind = known.or_else(|| volume.others.keys().next().map(String::as_str)).unwrap_or("no source");
            return Err(format!("volume \"{name}\" ({kind}) is not supported by this agent"));
        }
        let path = self.directory.join(name);
        if node.profile.has_mounts {
            create_for_containers(volume, &path, pod, node)
        } else {
            durable::private_directory(&path)
        }
        .map_err(failed)?;
        if volume.empty_dir.is_some() {
            return Ok(path);
        }
        let content = files::collect(volume, pod, inputs, node)?;
        if node.profile.has_mounts {
            if let Err(missing) = files::check_complete(volume, references) {
                // As with a kubelet, a volume that was set up keeps its files, and containers restart with them.
                return if path.join(files::DATA).exists() { Ok(path) } else { Err(missing) };
            }
            files::publish(&path, &content, files::access(volume, pod)).map_err(failed)?;
            return Ok(path);
        }
        let mode = match files::object_of(volume) {
            Some((_, object)) if references.files(name).is_some() => object.default_mode,
            Some((_, object)) if object.optional => return Ok(path),
            Some((kind, _)) => return Err(format!("{kind} of volume \"{name}\" not found")),
            None => volume.projected.as_ref().and_then(|projected| projected.default_mode),
        };
        files::write(&path, &content, mode).map_err(failed)?;
        Ok(path)
    }

    /// Gives the files of a claim to the pod's `fsGroup`, once for each pod: its containers may change modes later.
    fn apply_fs_group(&self, volume: &str, path: &Path, pod: &Pod) -> io::Result<()> {
        let context = &pod.spec.security_context;
        let marker = self.directory.join(format!(".group-{volume}"));
        let Some(group) = context.fs_group.filter(|_| !marker.exists()) else { return Ok(()) };
        tree::choose_policy(&context.fs_group_change_policy)(path, group)?;
        durable::private_directory(&marker)
    }

    /// What the container has at each of its mount paths. A `subPath` that does not exist is created.
    pub(super) fn mounts(
        &self,
        pod: &Pod,
        container: &Container,
        volumes: &VolumePaths,
        environment: &Environment,
        node: NodeFields<'_>,
    ) -> Result<Vec<Mount>, String> {
        let _guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let binds = self.directory.join(".subpaths").join(&container.name);
        if binds.exists() {
            delete(&binds).map_err(|error| format!("cannot remove the subPaths of the last run: {error}"))?;
        }
        let mut mounts = Vec::new();
        let mut with_files = Vec::new();
        for (index, wanted) in container.volume_mounts.iter().enumerate() {
            let name = &wanted.name;
            let (volume, root) = (pod.spec.volumes.iter().find(|volume| volume.name == *name).zip(volumes.get(name)))
                .ok_or_else(|| format!("the pod has no volume \"{name}\" to mount"))?;
            if let Some(name) =
                find_empty_variable(&wanted.sub_path_expr, environment).filter(|_| node.profile.has_mounts)
            {
                return Err(format!("missing value for {name}"));
            }
            let sub_path = wanted.sub_path.clone() + &expand(&wanted.sub_path_expr, environment)?;
            let mut host_path =
                inside(root, &sub_path).ok_or_else(|| format!("subPath \"{sub_path}\" leads out of its volume"))?;
            if node.profile.has_mounts && !sub_path.is_empty() {
                let source = std::mem::replace(&mut host_path, binds.join(index.to_string()));
                mount::bind_beneath(root, &source, &host_path).map_err(|error| {
                    let container = &container.name;
                    format!(
                        "failed to prepare subPath for volumeMount \"{name}\" of container \"{container}\": {error}"
                    )
                })?;
            } else if !sub_path.is_empty() && !host_path.exists() {
                durable::private_directory(&host_path)
                    .map_err(|error| format!("cannot create subPath \"{sub_path}\": {error}"))?;
            }
            let has_files = node.profile.has_mounts && files::has_files(volume);
            with_files.extend(has_files.then_some(index));
            mounts.push(Mount {
                host_path,
                container_path: wanted.mount_path.clone(),
                read_only: wanted.read_only || has_files || volume.is_read_only() || volume.image.is_some(),
                recursive_read_only: wanted.recursive_read_only.clone(),
                is_of_host: volume.host_path.is_some() || volume.image.is_some(),
                propagation: wanted.mount_propagation,
            });
        }
        for index in with_files {
            create_nested_mount_points(&mounts[index], &mounts)
                .map_err(|error| format!("cannot create a mount point in {}: {error}", mounts[index].container_path))?;
        }
        Ok(mounts)
    }
}

/// A container must use each volume as what it is: the runtime takes a directory for all the devices in it, which a container
/// may have made. Returns the volume that it does not, and why.
pub(super) fn find_wrong_mode<'a>(container: &'a Container, references: &References) -> Option<(&'a str, String)> {
    let mounts = container.volume_mounts.iter().map(|mount| (&mount.name, true, "Block", "volumeMounts"));
    let devices = container.volume_devices.iter().map(|device| (&device.name, false, "Filesystem", "volumeDevices"));
    let mut claimed = mounts.chain(devices).filter(|(name, ..)| references.claims.contains_key(*name));
    let (name, _, mode, field) =
        claimed.find(|(name, is_block, ..)| references.devices.contains(*name) == *is_block)?;
    Some((name, format!("volume {name} has volumeMode {mode}, but is specified in {field}")))
}

/// The block devices of a container.
pub(super) fn list_devices(
    pod: &Pod,
    container: &Container,
    (references, volumes): (&References, &VolumePaths),
) -> Result<Vec<Device>, String> {
    find_wrong_mode(container, references).map_or(Ok(()), |(_, why)| Err(why))?;
    let describe = |VolumeDevice { name, device_path }: &VolumeDevice| {
        let path = volumes.get(name).filter(|_| references.devices.contains(name));
        let path = path.ok_or_else(|| format!("volume {name} is no block device"))?;
        let is_read_only = pod.spec.volumes.iter().any(|volume| volume.name == *name && volume.is_read_only())
            || references.mount_options(name).iter().any(|option| option == "ro");
        Ok(Device {
            host_path: existing_device(path)?.display().to_string(),
            container_path: device_path.clone(),
            permissions: if is_read_only { "r" } else { "rwm" }.to_owned(),
        })
    };
    container.volume_devices.iter().map(describe).collect()
}

fn claimed_device(claimed: Option<&Claimed>) -> Result<PathBuf, String> {
    match claimed {
        Some(Claimed::Local(path)) => existing_device(Path::new(path)),
        _ => Err("only volumes of CSI drivers and local volumes can have volumeMode Block".to_owned()),
    }
}

fn existing_device(path: &Path) -> Result<PathBuf, String> {
    let found =
        path.canonicalize().ok().filter(|path| path.metadata().is_ok_and(|it| it.file_type().is_block_device()));
    found.ok_or_else(|| format!("path \"{}\" is not a block device", path.display()))
}

/// Charts often put only the mount of a volume under a condition. A process finds all volumes, without a mount.
fn list_needed(pod: &Pod, has_mounts: bool) -> impl Iterator<Item = &Volume> {
    let used = (has_mounts && cleaned_volume(pod).is_none()).then(|| pod.spec.list_used_volumes());
    pod.spec.volumes.iter().filter(move |volume| used.as_ref().is_none_or(|used| used.contains(&*volume.name)))
}

/// A variable without a value in a `subPathExpr`. The container would get another part of its volume, or all of it.
fn find_empty_variable(text: &str, environment: &Environment) -> Option<String> {
    let unescaped = text.replace("$$", "");
    let mut names = unescaped.split("$(").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    names.find(|name| environment.get(*name).is_none_or(String::is_empty)).map(str::to_owned)
}

/// The runtime cannot create mount points in a volume that is read-only.
fn create_nested_mount_points(outer: &Mount, mounts: &[Mount]) -> io::Result<()> {
    for inner in mounts {
        let below = Path::new(&inner.container_path).strip_prefix(&outer.container_path).ok().and_then(Path::to_str);
        if let Some(point) = below.and_then(|below| inside(&outer.host_path, below)).filter(|point| !point.exists()) {
            mount::create_mount_point(&point, inner.host_path.is_dir() || !inner.host_path.exists())?;
        }
    }
    Ok(())
}

/// The `sizeLimit` of an `emptyDir`.
pub(crate) fn size_limit(volume: &Volume) -> Option<Quantity> {
    Quantity::from_value(volume.empty_dir.as_ref()?.get("sizeLimit")?).ok().filter(|limit| *limit > Quantity::ZERO)
}

/// Whether real containers get the volume on the node's disk, in the directory of their pod.
pub(crate) fn is_on_disk(volume: &Volume) -> bool {
    let has_no_medium = |source: &serde_json::Value| source["medium"].as_str().unwrap_or_default().is_empty();
    volume.config_map.is_some() || volume.empty_dir.as_ref().is_some_and(has_no_medium)
}

/// Creates the directory of a volume that ends with its pod.
fn create_for_containers(volume: &Volume, path: &Path, pod: &Pod, node: NodeFields<'_>) -> io::Result<()> {
    let group = pod.spec.security_context.fs_group;
    if is_on_disk(volume) {
        return shared_directory(path, group);
    }
    if let Some(source) = volume.empty_dir.as_ref().filter(|source| source["medium"] != "Memory") {
        return Err(io::Error::other(format!("the medium {} is not supported by this agent", source["medium"])));
    }
    // The limits of single containers say nothing about what the others may use.
    let has_limit = |resources: &Resources| resources.limits.contains_key("memory");
    let is_limited = has_limit(&pod.spec.resources) || pod.spec.containers.iter().all(|it| has_limit(&it.resources));
    let memory = List::Limits.with_overhead(&pod.object["spec"]).get("memory").filter(|_| is_limited);
    let limits = [size_limit(volume), memory, Quantity::from_value(&node.allocatable["memory"]).ok()];
    let size = limits.into_iter().flatten().map(Quantity::value).filter(|bytes| *bytes > 0).min();
    mount::tmpfs(path, size, group)
}

/// Creates a directory that every user can write to, unless it exists. It appears with its mode, or not at all.
fn shared_directory(path: &Path, group: Option<u32>) -> io::Result<()> {
    let Some(name) = path.file_name().filter(|_| !path.exists()) else { return Ok(()) };
    let new = path.with_file_name(format!(".new-{}", name.display()));
    durable::private_directory(&new)?;
    std::fs::set_permissions(&new, Permissions::from_mode(0o777))?;
    group.map_or(Ok(()), |group| tree::give_to_group(&new, group))?;
    std::fs::rename(new, path)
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
    let (expected, is_right): (_, fn(&FileType) -> bool) = match host.kind.as_str() {
        "Directory" | "DirectoryOrCreate" => ("directory", FileType::is_dir),
        "File" | "FileOrCreate" => ("file", FileType::is_file),
        "Socket" => ("socket file", FileType::is_socket),
        "CharDevice" => ("character device", FileType::is_char_device),
        "BlockDevice" => ("block device", FileType::is_block_device),
        _ => return Ok(path),
    };
    if path.metadata().is_ok_and(|found| is_right(&found.file_type())) {
        return Ok(path);
    }
    Err(format!("hostPath type check failed: {} is not a {expected}", path.display()))
}

/// Names the `mountOptions` that have no effect.
pub(super) fn ignored_options(references: &References, has_mounts: bool) -> impl Iterator<Item = String> {
    references.claims.iter().filter_map(move |(volume, claimed)| {
        let options = references.mount_options(volume);
        let (ignored, why) = if matches!(claimed, Claimed::Nfs { .. } | Claimed::Csi { .. }) {
            return None;
        } else if has_mounts && matches!(claimed, Claimed::HostPath { .. }) {
            let others = options.iter().map(String::as_str).filter(|option| *option != "ro");
            (Vec::from_iter(others).join(","), "a hostPath takes only ro, so use the source local")
        } else if has_mounts {
            (
                mount::flags_of(options).1.join(","),
                "they belong to the file system, so set them where the host mounts it",
            )
        } else {
            (options.join(","), "Pods that are processes have no mounts")
        };
        (!ignored.is_empty())
            .then(|| format!("the mount options {ignored} of volume \"{volume}\" have no effect: {why}"))
    })
}

/// The claim of a pod that is not bound to a volume yet.
pub(super) fn unbound_claim<'a>(pod: &'a Pod, references: &References, has_mounts: bool) -> Option<&'a str> {
    list_needed(pod, has_mounts).find_map(|volume| {
        let claim = volume.persistent_volume_claim.as_ref()?;
        (references.error.is_none() && !references.claims.contains_key(&volume.name))
            .then_some(claim.claim_name.as_str())
    })
}

fn existing(path: PathBuf) -> Result<PathBuf, String> {
    match path.metadata() {
        Ok(found) if found.is_dir() => Ok(path),
        Ok(_) => Err(format!("path \"{}\" is not a directory", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(format!("path \"{}\" does not exist", path.display()))
        }
        Err(error) => Err(format!("cannot read path \"{}\": {error}", path.display())),
    }
}

/// Agents of 0.3.0 have named the directory after the volume, whatever its handle is. Only its owner knows which one counts.
fn check_unambiguous(volume: &str, path: &Path, volumes: &Path) -> Result<(), String> {
    let Some(former) = persistent(volume, volumes).ok().filter(|former| former != path && former.is_dir()) else {
        return Ok(());
    };
    Err(format!(
        "the volumeHandle names {}, but agents of 0.3.0 kept the data in {}: move that there, or out of the way",
        path.display(),
        former.display()
    ))
}

/// Where the data of a claim is. It is only found here: an empty directory in its place could spread to other copies.
fn claimed(volume: &Volume, references: &References, node: NodeFields<'_>) -> Result<PathBuf, String> {
    let name = &volume.name;
    match references.claims.get(name) {
        Some(Claimed::Directory(directory)) if directory.node == node.name => {
            let path = persistent(&directory.name, node.volumes)?;
            check_unambiguous(&directory.volume, &path, node.volumes)?;
            existing(path).map_err(|why| {
                format!(
                    "{why}: put the data of the claim back there, restore a backup with quiltd backup volume restore, or \
                     adopt a directory that quiltd backup volume orphans lists. To start without the data, delete the claim \
                     and the Pod, or create the directory with mkdir -m 777"
                )
            })
        }
        Some(Claimed::Directory(directory)) => Err(format!("volume \"{name}\" is on node {}", directory.node)),
        Some(Claimed::Local(path)) => {
            existing(path.into()).map_err(|why| format!("{why}: mount its disk, or correct the PersistentVolume"))
        }
        Some(Claimed::HostPath { path, kind }) => on_host(&HostPath { path: path.clone(), kind: kind.clone() }),
        Some(Claimed::Path(path)) if Path::new(path).exists() => Ok(path.into()),
        Some(Claimed::Path(path)) => existing(path.into()),
        Some(Claimed::Nfs { .. } | Claimed::Csi { .. } | Claimed::Unsupported) => {
            Err(format!("the PersistentVolume of volume \"{name}\" is not supported by this agent"))
        }
        None => Err(format!("the claim of volume \"{name}\" is not bound")),
    }
}

/// The directory of a persistent volume, which outlives its pods.
fn persistent(name: &str, volumes: &Path) -> Result<PathBuf, String> {
    // Names with a dot in front are the agent's own.
    let path = Some(volumes.join(name)).filter(|_| !name.is_empty() && !name.starts_with('.') && !name.contains('/'));
    path.ok_or_else(|| format!("a volume cannot have the name \"{name}\""))
}

/// The persistent volume that a pod is there to remove.
fn released<'a>(volume: &'a Volume, pod: &Pod) -> Option<&'a str> {
    let source = volume.csi.as_ref().filter(|source| source.driver == LOCAL_VOLUMES && pod.namespace == CLEANERS)?;
    source.volume_attributes.get("volume").map(String::as_str)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Barrier;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;
    use crate::pod::assignment::Assignment;

    /// The data of a claim is found only on its own node, and below the directory for such volumes.
    #[test]
    fn claims_have_their_place() {
        let directory = tempfile::tempdir().expect("a directory");
        let volume = Volume::deserialize(json!({"name": "data", "persistentVolumeClaim": {"claimName": "notes"}}));
        let volume = volume.expect("a volume");
        let node = NodeFields { volumes: directory.path(), ..NodeFields::example() };
        let place = |claim: &serde_json::Value| {
            let assignment = Assignment::parse(&json!({
                "placement": {"id": "p"},
                "pod": {"metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
                    "spec": {"containers": [{"name": "a"}]}},
                "materials": {"claims": {"data": claim}},
            }));
            claimed(&volume, &assignment.expect("an assignment").references.expect("known"), node)
        };
        let of = |name: &str, node: &str| json!({"Directory": {"name": name, "node": node}});
        let missing = place(&of("pvc-1", "node-a")).expect_err("it is never created here");
        assert!(missing.contains("pvc-1\" does not exist: put the data of the claim back"), "{missing}");
        let path = directory.path().join("pvc-1");
        std::fs::create_dir(&path).expect("a directory");
        for found in
            [of("pvc-1", "node-a"), json!({"Local": path}), json!({"HostPath": {"path": path, "kind": "Directory"}})]
        {
            assert_eq!(place(&found).as_ref(), Ok(&path));
        }
        assert_eq!(place(&of("pvc-1", "node-b")), Err("volume \"data\" is on node node-b".to_owned()));
        let renamed = json!({"Directory": {"name": "pvc-1", "node": "node-a", "volume": "renamed"}});
        assert_eq!(place(&renamed).as_ref(), Ok(&path));
        std::fs::create_dir(directory.path().join("renamed")).expect("a directory");
        assert!(place(&renamed).is_err_and(|why| why.contains("agents of 0.3.0 kept the data in")));
        let absent = path.join("absent");
        let hosts = [
            json!({"Local": absent}),
            json!({"Path": absent}),
            json!({"HostPath": {"path": absent, "kind": "Directory"}}),
        ];
        let names = ["..", "", ".", "pvc-1/", "../pods", "a/b"].map(|name| of(name, "node-a"));
        for refused in hosts.into_iter().chain(names).chain([json!("Unsupported")]) {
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
            let spec = json!({"containers": [{"name": "a", "volumeMounts": [mount]}], "volumes": [{"name": "data"}]});
            let pod = Pod::parse(&json!({"metadata": {"namespace": "n", "name": "web", "uid": "u-1"}, "spec": spec}));
            let pod = pod.expect("a pod");
            let node = NodeFields::example();
            let mounts =
                Volumes::new(directory.path()).mounts(&pod, &pod.spec.containers[0], &volumes, &environment, node);
            let path = mounts.ok().map(|mounts| mounts[0].host_path.clone());
            assert_eq!(path, expected.map(|part| directory.path().join(part)), "{mount}");
            assert!(path.is_none_or(|path| path.is_dir()), "{mount}");
        }
    }

    #[test]
    fn a_volume_outlives_its_config_map() {
        let directory = tempfile::tempdir().expect("a directory");
        let volumes = Volumes::new(directory.path());
        let node = NodeFields { profile: &crate::runtime::profile::CONTAINERS, ..NodeFields::example() };
        let create = |files: &serde_json::Value| {
            let container = json!({"name": "a", "volumeMounts": [{"name": "v"}]});
            let spec = json!({"containers": [container], "volumes": [{"name": "v", "configMap": {"name": "c"}}]});
            let pod = json!({"metadata": {"namespace": "n", "name": "web", "uid": "u-1"}, "spec": spec});
            let sent = Assignment::parse(&json!({"placement": {"id": "p"}, "pod": pod, "materials": {"files": files}}));
            let sent = sent.expect("an assignment");
            volumes.create(&sent.pod, sent.references.as_ref().expect("known"), &Tokens::new(), node)
        };
        assert!(create(&json!({})).is_err());
        create(&json!({"v": {"key": "a"}})).expect("created");
        let paths = create(&json!({})).expect("kept");
        assert_eq!(std::fs::read(paths["v"].join("key")).expect("a file"), b"a");
    }

    #[test]
    fn a_sub_path_needs_all_its_variables() {
        let variables = Environment::from([("A".to_owned(), "a".to_owned()), ("EMPTY".to_owned(), String::new())]);
        let found = ["$(A)/$$(B)/$(", "$(A)/$(B)", "$(EMPTY)"].map(|text| find_empty_variable(text, &variables));
        assert_eq!(found.each_ref().map(Option::as_deref), [None, Some("B"), Some("EMPTY")]);
    }

    #[test]
    fn the_type_of_a_host_path_is_checked() {
        let check = |path: &str, kind: &str| on_host(&HostPath { path: path.into(), kind: kind.into() }).is_ok();
        assert!(check("/dev/null", "CharDevice"));
        assert!(check("/dev", "Directory"));
        assert!(check("/dev/null/none", ""));
        for kind in ["Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket", "BlockDevice"] {
            assert!(!check("/dev/null", kind), "{kind}");
        }
    }

    /// Containers that start at the same time create the same files, and none of them fails.
    #[test]
    fn containers_can_create_the_volumes_at_the_same_time() {
        let files: BTreeMap<String, &str> = (0..20).map(|number| (format!("file-{number}"), "a")).collect();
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
        let references = assignment.references.as_ref().expect("known");
        let tokens = Tokens::new();
        let barrier = Barrier::new(2);
        let node = NodeFields::example();
        for _ in 0..20 {
            let directory = tempfile::tempdir().expect("a directory");
            let volumes = Volumes::new(directory.path());
            let create = || {
                barrier.wait();
                volumes.create(pod, references, &tokens, node)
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

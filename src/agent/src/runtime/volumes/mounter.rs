//! [`Mounter`]: the layout of volumes for containers from images, which see only what is mounted for them and may run
//! as any user.
//!
//! The containers get what a kubelet creates: modes for any user, ownership by `fsGroup`, tmpfs for Secrets, read-only
//! files that change atomically, a bind mount for each `subPath`, and devices. All of this needs root. A *claim* is a
//! PersistentVolumeClaim.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quilt_durable as durable;
use quilt_values::amounts::List;
use quilt_values::quantity::Quantity;
use rustix::mount::MountFlags;
use serde_json::Value;
use tokio::sync::Mutex;

use super::files::{self, Files};
use super::{
    DIRECTORY, PodVolume, SubPath, VolumeLayout, describe_creation_error, is_on_disk, mount, shown, size_limit, tree,
};
use crate::plugins::devices::Device;
use crate::plugins::gpus;
use crate::pod::references::{Claimed, References};
use crate::pod::{Container, Pod, Resources, VolumeDevice};
use crate::runtime::{Environment, Mount, VolumePaths, inside};

/// The [`VolumeLayout`] for containers from images. It also performs the steps that exist only where volumes are
/// mounted.
#[derive(Debug)]
pub(crate) struct Mounter;

impl VolumeLayout for Mounter {
    fn mounter(&self) -> Option<&Mounter> {
        Some(self)
    }

    /// Returns only the volumes that a container uses. Unused volumes are common, because Helm charts often declare a
    /// volume always and mount it only under a condition.
    fn list_reachable_volumes<'a>(&self, pod: &'a Pod) -> Option<BTreeSet<&'a str>> {
        Some(pod.spec.list_used_volumes())
    }

    fn claim_directory_mode(&self) -> u32 {
        0o777
    }

    /// Applies the `fsGroup` and the `mountOptions` to a claim whose data is in a directory that the agent provides, or
    /// in a `local` volume.
    fn prepare_claim(&self, volume: PodVolume<'_>, path: PathBuf, directory: &Path) -> io::Result<PathBuf> {
        let PodVolume { volume, pod, references } = volume;
        let name = &volume.name;
        if !matches!(references.claims.get(name), Some(Claimed::Directory(_) | Claimed::Local(_))) {
            return Ok(path);
        }

        let options = references.mount_options(name);
        let is_read_only = volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only)
            || options.iter().any(|option| option == "ro");
        if !is_read_only {
            let marker = directory.join(format!(".group-{name}"));
            apply_fs_group_once(&path.canonicalize()?, pod, &marker)?;
        }

        let (Some(flags), _) = mount::flags_of(options) else { return Ok(path) };
        let target = directory.join(".mounts").join(name);
        mount::bind_with(&path, &target, flags)?;
        Ok(target)
    }

    fn create_directory(&self, volume: PodVolume<'_>, path: &Path, allocatable: &Value) -> io::Result<()> {
        let PodVolume { volume, pod, .. } = volume;
        let group = pod.spec.security_context.fs_group;
        if is_on_disk(volume) {
            return create_shared_directory(path, group);
        }
        if let Some(source) = volume.empty_dir.as_ref().filter(|source| source["medium"] != "Memory") {
            return Err(io::Error::other(format!("the medium {} is not supported by this agent", source["medium"])));
        }

        let node_memory = Quantity::from_value(&allocatable["memory"]).ok();
        let limits = [size_limit(volume), find_memory_limit(pod), node_memory];
        let size = limits.into_iter().flatten().map(Quantity::value).filter(|bytes| *bytes > 0).min();
        mount::tmpfs(path, size, group)
    }

    fn write_files(&self, volume: PodVolume<'_>, path: &Path, content: &Files) -> Result<(), String> {
        let PodVolume { volume, pod, references } = volume;
        if let Err(missing) = files::check_complete(volume, references) {
            // A ConfigMap, Secret or key is missing. As with a kubelet, that is no error for a volume that was set up
            // before: it keeps its files, and containers restart with them.
            return if path.join(files::DATA).exists() { Ok(()) } else { Err(missing) };
        }

        files::publish(path, content, files::access(volume, pod))
            .map_err(|error| describe_creation_error(volume, &error))
    }

    fn prepare_sub_path(&self, sub_path: SubPath<'_>) -> Result<PathBuf, String> {
        let SubPath { volume_name: name, container_name: container, root, path, mount_point, .. } = sub_path;
        mount::bind_beneath(root, &path, &mount_point).map_err(|error| {
            format!("failed to prepare subPath for volumeMount \"{name}\" of container \"{container}\": {error}")
        })?;

        Ok(mount_point)
    }

    fn find_ignored_options<'a>(&self, claimed: &Claimed, options: &'a [String]) -> (Vec<&'a str>, &'static str) {
        if matches!(claimed, Claimed::HostPath { .. }) {
            let ignored = options.iter().map(String::as_str).filter(|option| *option != "ro").collect();
            return (ignored, "a hostPath takes only ro, so use the source local");
        }

        let (_, ignored) = mount::flags_of(options);
        (ignored, "they belong to the file system, so set them where the host mounts it")
    }

    /// Gives the program that will read the directory, such as a backup tool, a read-only mount that follows no
    /// symbolic links. Otherwise a container could replace a directory by a link to the files of the host while the
    /// program walks the tree.
    fn open_for_reading(&self, directory: &Path, view: &Path) -> io::Result<PathBuf> {
        durable::private_directory(view)?;
        rustix::mount::mount_bind(directory, view)?;

        let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSYMFOLLOW | MountFlags::NODEV;
        rustix::mount::mount_remount(view, flags, "")?;
        Ok(view.to_owned())
    }
}

impl Mounter {
    /// Runs a change of mounted volumes on a blocking thread: applying the `fsGroup` to a large claim may take minutes.
    /// Changes with the same `queue` run in the order of the calls, even if their futures are dropped.
    pub(crate) async fn run_change<T: Send + 'static>(
        &self,
        queue: &Arc<Mutex<()>>,
        change: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let guard = Arc::clone(queue).lock_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            change()
        });

        Ok(task.await?)
    }

    /// Unmounts and deletes the volumes in the directory of a pod. The data of its claims stays.
    pub(crate) fn release_volumes(&self, pod_directory: &Path) -> io::Result<()> {
        let hidden = shown::hide_all(pod_directory);
        let deleted = tree::delete(&pod_directory.join(DIRECTORY));
        deleted.and(hidden)
    }

    /// Creates the directory at which the sandbox will mount the image of an `image` volume.
    pub(crate) fn create_image_mount_point(&self, path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(path)
    }

    /// Fails if a `subPathExpr` has a variable without a value. The container would otherwise get another part of its
    /// volume, or all of it.
    pub(crate) fn check_sub_path_variables(&self, expression: &str, environment: &Environment) -> Result<(), String> {
        match find_empty_variable(expression, environment) {
            Some(name) => Err(format!("missing value for {name}")),
            None => Ok(()),
        }
    }

    /// Makes the mounts at `indexes` read-only, because the agent writes their files. Also creates the mount points of
    /// other mounts inside them, since the container runtime cannot create those in a read-only mount.
    pub(crate) fn protect_files(&self, mounts: &mut [Mount], indexes: &[usize]) -> Result<(), String> {
        for &index in indexes {
            mounts[index].read_only = true;

            let outer = &mounts[index];
            create_nested_mount_points(outer, mounts)
                .map_err(|error| format!("cannot create a mount point in {}: {error}", outer.container_path))?;
        }

        Ok(())
    }

    /// Finds a claim that the container uses in a way that contradicts its `volumeMode`. Returns the volume's name and
    /// the message.
    ///
    /// Such a use must be refused: given a directory as a device, the container runtime passes on all device files in
    /// it, and a container may have created those.
    pub(crate) fn find_wrong_mode<'a>(
        &self,
        container: &'a Container,
        references: &References,
    ) -> Option<(&'a str, String)> {
        let is_claim = |name: &str| references.claims.contains_key(name);
        let is_block = |name: &str| references.devices.contains(name);

        let mut mounted = container.volume_mounts.iter().map(|mount| mount.name.as_str());
        if let Some(name) = mounted.find(|name| is_claim(name) && is_block(name)) {
            return Some((name, format!("volume {name} has volumeMode Block, but is specified in volumeMounts")));
        }

        let mut attached = container.volume_devices.iter().map(|device| device.name.as_str());
        let name = attached.find(|name| is_claim(name) && !is_block(name))?;
        Some((name, format!("volume {name} has volumeMode Filesystem, but is specified in volumeDevices")))
    }

    /// Returns the device file of a claim with `volumeMode: Block` that no CSI driver provides.
    pub(crate) fn find_claimed_device(&self, claimed: Option<&Claimed>) -> Result<PathBuf, String> {
        match claimed {
            Some(Claimed::Local(path)) => find_block_device(Path::new(path)),
            _ => Err("only volumes of CSI drivers and local volumes can have volumeMode Block".to_owned()),
        }
    }

    /// Returns the GPUs and the block devices of a container.
    pub(crate) fn list_devices(
        &self,
        pod: &Pod,
        container: &Container,
        references: &References,
        volumes: &VolumePaths,
    ) -> Result<Vec<Device>, String> {
        let mut devices: Vec<Device> = gpus::devices(pod, container)?.into_iter().map(Device::at).collect();

        if let Some((_, why)) = self.find_wrong_mode(container, references) {
            return Err(why);
        }

        for VolumeDevice { name, device_path } in &container.volume_devices {
            let path = match volumes.get(name) {
                Some(path) if references.devices.contains(name) => path,
                _ => return Err(format!("volume {name} is no block device")),
            };
            let is_read_only = pod.spec.volumes.iter().any(|volume| volume.name == *name && volume.is_read_only())
                || references.mount_options(name).iter().any(|option| option == "ro");

            devices.push(Device {
                host_path: find_block_device(path)?.display().to_string(),
                container_path: device_path.clone(),
                permissions: if is_read_only { "r" } else { "rwm" }.to_owned(),
            });
        }

        Ok(devices)
    }
}

/// Gives the files of a claim to the pod's `fsGroup`, and then creates the directory `marker`. Does nothing if `marker`
/// exists, so that modes which the containers have changed since are kept.
fn apply_fs_group_once(path: &Path, pod: &Pod, marker: &Path) -> io::Result<()> {
    let context = &pod.spec.security_context;
    let Some(group) = context.fs_group else { return Ok(()) };
    if marker.exists() {
        return Ok(());
    }

    let apply_group = tree::choose_policy(&context.fs_group_change_policy);
    apply_group(path, group)?;
    durable::private_directory(marker)
}

/// Returns the memory limit of the pod as a whole. There is none if any container may use unlimited memory.
fn find_memory_limit(pod: &Pod) -> Option<Quantity> {
    let has_limit = |resources: &Resources| resources.limits.contains_key("memory");
    let are_containers_limited = pod.spec.containers.iter().all(|container| has_limit(&container.resources));
    if !has_limit(&pod.spec.resources) && !are_containers_limited {
        return None;
    }

    List::Limits.with_overhead(&pod.object["spec"]).get("memory")
}

/// Creates a directory that every user can write to, unless it exists. It appears with its final mode, or not at all.
fn create_shared_directory(path: &Path, group: Option<u32>) -> io::Result<()> {
    let Some(name) = path.file_name() else { return Ok(()) };
    if path.exists() {
        return Ok(());
    }

    let new = path.with_file_name(format!(".new-{}", name.display()));
    durable::private_directory(&new)?;
    std::fs::set_permissions(&new, Permissions::from_mode(0o777))?;
    if let Some(group) = group {
        tree::give_to_group(&new, group)?;
    }

    std::fs::rename(new, path)
}

/// Resolves the links in `path`, and fails unless it leads to a block device.
fn find_block_device(path: &Path) -> Result<PathBuf, String> {
    let is_block_device = |path: &PathBuf| path.metadata().is_ok_and(|found| found.file_type().is_block_device());
    let device = path.canonicalize().ok().filter(is_block_device);
    device.ok_or_else(|| format!("path \"{}\" is not a block device", path.display()))
}

/// Returns the first `$(NAME)` in `text` whose variable is unset or empty.
fn find_empty_variable(text: &str, environment: &Environment) -> Option<String> {
    let unescaped = text.replace("$$", "");
    let mut names = unescaped.split("$(").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    names.find(|name| environment.get(*name).is_none_or(String::is_empty)).map(str::to_owned)
}

/// Creates a mount point in the volume of `outer` for each of `mounts` that lies below `outer` in the container.
fn create_nested_mount_points(outer: &Mount, mounts: &[Mount]) -> io::Result<()> {
    for inner in mounts {
        let below = Path::new(&inner.container_path).strip_prefix(&outer.container_path).ok().and_then(Path::to_str);
        let Some(point) = below.and_then(|below| inside(&outer.host_path, below)) else { continue };

        if !point.exists() {
            let is_directory = inner.host_path.is_dir() || !inner.host_path.exists();
            mount::create_mount_point(&point, is_directory)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sub_path_needs_all_its_variables() {
        let variables = Environment::from([("A".to_owned(), "a".to_owned()), ("EMPTY".to_owned(), String::new())]);

        let found = ["$(A)/$$(B)/$(", "$(A)/$(B)", "$(EMPTY)"].map(|text| find_empty_variable(text, &variables));

        assert_eq!(found.each_ref().map(Option::as_deref), [None, Some("B"), Some("EMPTY")]);
    }
}

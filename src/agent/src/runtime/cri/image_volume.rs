//! Mounts an image as a volume, in a way that works with every release of containerd.
//!
//! A container that is never started, the *holder*, owns the files: containerd keeps the holder's snapshot, counts the
//! image as used, and removes the holder and its snapshot with the sandbox. The mount is in the pod's directory, and is
//! unmounted with the pod's other volumes.

use std::ffi::CString;
use std::io;
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_remount, unmount};
use tonic::Status;

use crate::host::mounts::is_mount_point;
use crate::runtime::cri::api::{self, containerd};
use crate::runtime::cri::client::{self, Client};
use crate::runtime::cri::config::{AGENT_LABEL, UID_LABEL};

/// The longest options of a mount. The kernel silently cuts longer ones.
const OPTIONS_BYTES_MAX: usize = 4095;
const FLAGS: MountFlags = MountFlags::RDONLY.union(MountFlags::NOSUID).union(MountFlags::NODEV);

/// Returns the name of the holder for the volume that is mounted at `target`. It cannot collide, because no container
/// of a Pod has a dot in its name.
fn name_holder(target: &Path) -> String {
    format!("volume.{}", target.file_name().unwrap_or_default().display())
}

async fn find_holder(client: &Client, uid: &str, name: &str) -> Result<Option<String>, Status> {
    let mut all = client.containers(Some((UID_LABEL, uid))).await?.into_iter();
    Ok(all.find(|it| it.metadata.as_ref().is_some_and(|metadata| metadata.name == name)).map(|holder| holder.id))
}

/// Whether an image is mounted at `target` and still has its holder. A mount whose holder was removed with a sandbox
/// has lost its files.
pub(super) async fn is_mounted(client: &Client, uid: &str, target: &Path) -> io::Result<bool> {
    let failed = |status: Status| io::Error::other(status.message().to_owned());
    Ok(is_mount_point(target)? && find_holder(client, uid, &name_holder(target)).await.map_err(failed)?.is_some())
}

/// Mounts an image at `target`, in place of any former mount.
pub(super) async fn mount_image(
    client: &Client,
    sandbox_id: &str,
    sandbox: &api::PodSandboxConfig,
    image: &api::Image,
    target: &Path,
) -> Result<(), String> {
    if is_mount_point(target).unwrap_or(false) {
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            .map_err(|error| format!("cannot unmount the former image: {error}"))?;
    }

    let name = name_holder(target);
    let find_mounts = || async {
        let id = find_or_create_holder(client, sandbox_id, sandbox, &name, image).await?;
        let found: containerd::GetContainerResponse = client
            .call_containerd(
                "/containerd.services.containers.v1.Containers/Get",
                containerd::GetContainerRequest { id },
            )
            .await?;
        let containerd::Container { snapshotter, snapshot_key: key } = found.container.unwrap_or_default();
        client
            .call_containerd(
                "/containerd.services.snapshots.v1.Snapshots/Mounts",
                containerd::MountsRequest { snapshotter, key },
            )
            .await
    };

    let found: containerd::MountsResponse =
        client::settle(find_mounts).await.map_err(|status| status.message().to_owned())?;
    let [snapshot] = found.mounts.as_slice() else { return Err("its snapshot is not a single mount".to_owned()) };
    mount_read_only(snapshot, target).map_err(|error| format!("cannot mount the image: {error}"))
}

async fn find_or_create_holder(
    client: &Client,
    sandbox_id: &str,
    sandbox: &api::PodSandboxConfig,
    name: &str,
    image: &api::Image,
) -> Result<String, Status> {
    let mut labels = sandbox.labels.clone();
    labels.retain(|label, _| [UID_LABEL, AGENT_LABEL].contains(&label.as_str()));
    if let Some(holder) = find_holder(client, labels.get(UID_LABEL).map_or("", String::as_str), name).await? {
        return Ok(holder);
    }

    let context = sandbox.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
    let security_context = Some(api::LinuxContainerSecurityContext {
        namespace_options: context.and_then(|context| context.namespace_options.clone()),
        // The user is set, because the image may name a user that it does not define.
        run_as_user: Some(api::Int64Value::default()),
        ..api::LinuxContainerSecurityContext::default()
    });
    let config = api::ContainerConfig {
        metadata: Some(api::ContainerMetadata { name: name.to_owned(), attempt: 0 }),
        image: Some(api::ImageSpec { image: image.id.clone() }),
        command: vec!["/never-started".to_owned()],
        labels,
        linux: Some(api::LinuxContainerConfig { resources: None, security_context }),
        ..api::ContainerConfig::default()
    };

    let pod_sandbox_id = sandbox_id.to_owned();
    let sandbox_config = Some(sandbox.clone());
    let request = api::CreateContainerRequest { pod_sandbox_id, config: Some(config), sandbox_config };
    Ok(client::once(Box::pin(client.runtime().create_container(request))).await?.id)
}

fn mount_read_only(snapshot: &containerd::Mount, target: &Path) -> io::Result<()> {
    if snapshot.r#type == "bind" {
        mount_bind(&snapshot.source, target)?;
        return Ok(mount_remount(target, MountFlags::BIND | FLAGS, "")?);
    }

    // The empty upper directory becomes a lower layer, so that nothing can be written.
    let find = |prefix: &str| snapshot.options.iter().find_map(|option| option.strip_prefix(prefix));
    let (upper, lower) =
        find("upperdir=").zip(find("lowerdir=")).ok_or_else(|| io::Error::other("its snapshot is no overlay"))?;
    let options = format!("lowerdir={upper}:{lower}");
    if options.len() > OPTIONS_BYTES_MAX {
        return Err(io::Error::other(format!("its {} layers are too many: merge some", lower.split(':').count())));
    }

    Ok(mount("overlay", target, "overlay", FLAGS, CString::new(options)?.as_c_str())?)
}

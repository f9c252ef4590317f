//! Finds the data of volumes that outlive their pod: PersistentVolumeClaims whose data is on this node, and `hostPath`
//! volumes.
//!
//! The directory of a PersistentVolumeClaim (*claim*) is never created here, unless it is a `hostPath` whose `type`
//! asks for that. An application that started with an empty directory in place of lost data could spread the loss to
//! its other replicas.

use std::fs::FileType;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use quilt_values::well_known::LOCAL_VOLUMES;

use crate::pod::references::{Claimed, References};
use crate::pod::{HostPath, Pod, Volume};
use crate::runtime::volumes::locate_persistent;
use crate::supervisor::environment::NodeFields;

/// Pods of this namespace may use a persistent volume without a claim, in order to delete it.
const CLEANER_NAMESPACE: &str = "kube-system";

/// Returns the path of the data of the claim that `volume` names.
pub(super) fn find_claimed_data(
    volume: &Volume,
    references: &References,
    node: NodeFields<'_>,
) -> Result<PathBuf, String> {
    let name = &volume.name;

    match references.claims.get(name) {
        Some(Claimed::Directory(directory)) if directory.node == node.name => {
            let path = locate_persistent(&directory.name, node.volumes)?;
            check_unambiguous(&directory.volume, &path, node.volumes)?;

            check_directory(path).map_err(|why| {
                format!(
                    "{why}: put the data of the claim back there, restore a backup with quiltd backup volume restore, or \
                     adopt a directory that quiltd backup volume orphans lists. To start without the data, delete the claim \
                     and the Pod, or create the directory with mkdir -m 777"
                )
            })
        }
        Some(Claimed::Directory(directory)) => Err(format!("volume \"{name}\" is on node {}", directory.node)),
        Some(Claimed::Local(path)) => check_directory(path.into())
            .map_err(|why| format!("{why}: mount its disk, or correct the PersistentVolume")),
        Some(Claimed::HostPath { path, kind }) => {
            prepare_host_path(&HostPath { path: path.clone(), kind: kind.clone() })
        }
        Some(Claimed::Path(path)) if Path::new(path).exists() => Ok(path.into()),
        Some(Claimed::Path(path)) => check_directory(path.into()),
        Some(Claimed::Nfs { .. } | Claimed::Csi { .. } | Claimed::Unsupported) => {
            Err(format!("the PersistentVolume of volume \"{name}\" is not supported by this agent"))
        }
        None => Err(format!("the claim of volume \"{name}\" is not bound")),
    }
}

/// Returns the name of the released PersistentVolume that `volume` refers to, if the Pod's job is to delete it.
pub(super) fn find_released_volume<'a>(volume: &'a Volume, pod: &Pod) -> Option<&'a str> {
    let source = volume.csi.as_ref()?;
    if source.driver != LOCAL_VOLUMES || pod.namespace != CLEANER_NAMESPACE {
        return None;
    }

    source.volume_attributes.get("volume").map(String::as_str)
}

/// Creates the file or directory of a `hostPath` if its `type` asks for that, and checks that it has this type.
pub(super) fn prepare_host_path(host: &HostPath) -> Result<PathBuf, String> {
    let path = PathBuf::from(&host.path);
    let failed = |error: io::Error| format!("cannot create {}: {error}", path.display());

    match host.kind.as_str() {
        "DirectoryOrCreate" if !path.exists() => std::fs::create_dir_all(&path).map_err(failed)?,
        "FileOrCreate" if !path.exists() => std::fs::write(&path, "").map_err(failed)?,
        _ => {}
    }

    let (expected, is_expected): (_, fn(&FileType) -> bool) = match host.kind.as_str() {
        "Directory" | "DirectoryOrCreate" => ("directory", FileType::is_dir),
        "File" | "FileOrCreate" => ("file", FileType::is_file),
        "Socket" => ("socket file", FileType::is_socket),
        "CharDevice" => ("character device", FileType::is_char_device),
        "BlockDevice" => ("block device", FileType::is_block_device),
        _ => return Ok(path),
    };
    if !path.metadata().is_ok_and(|found| is_expected(&found.file_type())) {
        return Err(format!("hostPath type check failed: {} is not a {expected}", path.display()));
    }

    Ok(path)
}

/// Returns `path` if it is a directory.
pub(super) fn check_directory(path: PathBuf) -> Result<PathBuf, String> {
    match path.metadata() {
        Ok(found) if found.is_dir() => Ok(path),
        Ok(_) => Err(format!("path \"{}\" is not a directory", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(format!("path \"{}\" does not exist", path.display()))
        }
        Err(error) => Err(format!("cannot read path \"{}\": {error}", path.display())),
    }
}

/// Fails if `root` has a directory named after the PersistentVolume, besides the `path` that its `volumeHandle` names.
///
/// Agents of quiltd 0.3.0 named the directory after the volume, whatever its `volumeHandle` was. If the two paths
/// differ, only the owner of the data knows which directory is the right one.
pub(super) fn check_unambiguous(volume: &str, path: &Path, root: &Path) -> Result<(), String> {
    let Ok(former) = locate_persistent(volume, root) else { return Ok(()) };
    if former == path || !former.is_dir() {
        return Ok(());
    }

    Err(format!(
        "the volumeHandle names {}, but agents of 0.3.0 kept the data in {}: move that there, or out of the way",
        path.display(),
        former.display()
    ))
}

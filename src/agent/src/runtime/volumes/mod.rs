//! [`VolumeLayout`]: how a runtime wants the volumes of a pod laid out on the host.
//!
//! The supervisor, the part of the agent that manages each pod, decides which volumes a pod needs and what they
//! contain. The layout creates them in the form that the containers of its container runtime can use. A *claim* is a
//! PersistentVolumeClaim.
//!
//! | module | job |
//! | --- | --- |
//! | [`mounter`] | the layout for containers from images, which get what a kubelet creates |
//! | [`private`] | the layout for containers that are processes of the host: private directories, without root |
//! | [`files`] | writes the files of ConfigMaps, Secrets and tokens |
//! | [`mount`] | mounts a tmpfs or a `subPath` |
//! | [`shown`] | mounts volumes a second time, at the paths where a kubelet has them |
//! | [`source`] | recognizes the volumes of CSI drivers and NFS servers |
//! | [`termination`] | the file to which a container writes its termination message |
//! | [`tree`] | measures, deletes and changes directory trees that containers write to |

pub(crate) mod files;
mod mount;
mod mounter;
mod private;
pub(crate) mod shown;
pub(crate) mod source;
mod termination;
pub(crate) mod tree;

pub(crate) use mount::read_beneath;
pub(crate) use mounter::Mounter;
pub(crate) use private::PrivateDirectories;
pub(crate) use termination::TERMINATION_DIRECTORY;
pub(crate) use tree::{DiskUsage, delete, measure};

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};

use quilt_values::quantity::Quantity;
use serde_json::Value;

use self::files::Files;
use crate::pod::references::{Claimed, References};
use crate::pod::{Pod, Volume};

/// The subdirectory of a pod's directory that holds its volumes. Entries that begin with a dot are not volumes.
pub(crate) const DIRECTORY: &str = "volumes";

/// The steps of setting up a volume that differ between runtimes.
pub(crate) trait VolumeLayout: Debug + Send + Sync {
    /// Returns the object that performs the steps which need mounts, if this layout uses mounts.
    fn mounter(&self) -> Option<&Mounter>;

    /// Returns the names of the volumes that the containers can reach. `None` means all volumes of the Pod.
    fn list_reachable_volumes<'a>(&self, pod: &'a Pod) -> Option<BTreeSet<&'a str>>;

    /// Returns the permission bits for the new, empty directory of a PersistentVolumeClaim.
    fn claim_directory_mode(&self) -> u32;

    /// Prepares the data of a claim, found at `path`, for the pod. Returns the path that its containers get.
    /// `directory` holds the volumes of the pod.
    fn prepare_claim(&self, volume: PodVolume<'_>, path: PathBuf, directory: &Path) -> io::Result<PathBuf>;

    /// Creates the directory of a volume that ends with its pod. `allocatable` has the resources of the node.
    fn create_directory(&self, volume: PodVolume<'_>, path: &Path, allocatable: &Value) -> io::Result<()>;

    /// Writes the `content` of a ConfigMap, Secret, downward API or projected volume into its directory at `path`.
    fn write_files(&self, volume: PodVolume<'_>, path: &Path, content: &Files) -> Result<(), String>;

    /// Creates a `subPath` if it is missing, and returns the path that the container gets.
    fn prepare_sub_path(&self, sub_path: SubPath<'_>) -> Result<PathBuf, String>;

    /// Returns those `mountOptions` that have no effect on a claim whose data is on this node, and the reason.
    fn find_ignored_options<'a>(&self, claimed: &Claimed, options: &'a [String]) -> (Vec<&'a str>, &'static str);

    /// Returns a path at which a program that runs as root can safely read the directory of a claim.
    ///
    /// The layout may mount the directory at the path `view`. That mount lasts until `view` is deleted.
    fn open_for_reading(&self, directory: &Path, view: &Path) -> io::Result<PathBuf>;
}

/// A volume together with its Pod and the objects that the Pod refers to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PodVolume<'a> {
    pub(crate) volume: &'a Volume,
    pub(crate) pod: &'a Pod,
    pub(crate) references: &'a References,
}

/// The part of a volume that a container mounts by `subPath` or `subPathExpr`.
#[derive(Debug)]
pub(crate) struct SubPath<'a> {
    pub(crate) volume_name: &'a str,
    pub(crate) container_name: &'a str,
    /// The directory of the whole volume.
    pub(crate) root: &'a Path,
    /// The path within the volume, with its variables expanded.
    pub(crate) relative: &'a str,
    /// `root` joined with `relative`.
    pub(crate) path: PathBuf,
    /// An unused path at which the layout may mount the part.
    pub(crate) mount_point: PathBuf,
}

/// Returns the message for a volume whose creation has failed with an I/O error.
pub(crate) fn describe_creation_error(volume: &Volume, error: &io::Error) -> String {
    format!("cannot create volume \"{}\": {error}", volume.name)
}

/// Returns the directory of the persistent volume `name` below `root`. Fails for a name that would lead elsewhere.
pub(crate) fn locate_persistent(name: &str, root: &Path) -> Result<PathBuf, String> {
    // Names that begin with a dot are reserved for the agent's own files.
    if name.is_empty() || name.starts_with('.') || name.contains('/') {
        return Err(format!("a volume cannot have the name \"{name}\""));
    }

    Ok(root.join(name))
}

/// Returns the `sizeLimit` of an `emptyDir`.
pub(crate) fn size_limit(volume: &Volume) -> Option<Quantity> {
    let limit = volume.empty_dir.as_ref()?.get("sizeLimit")?;
    Quantity::from_value(limit).ok().filter(|limit| *limit > Quantity::ZERO)
}

/// Whether containers from images get the volume on the node's disk, in the directory of their pod, rather than in
/// memory.
pub(crate) fn is_on_disk(volume: &Volume) -> bool {
    let has_no_medium = |source: &Value| source["medium"].as_str().unwrap_or_default().is_empty();
    volume.config_map.is_some() || volume.empty_dir.as_ref().is_some_and(has_no_medium)
}

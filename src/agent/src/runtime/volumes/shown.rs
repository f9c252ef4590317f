//! *Shows* the volumes of a pod: mounts them a second time, where tools such as Velero look for the volumes of a
//! kubelet. CSI drivers mount their volumes there anyway.
//!
//! ```text
//! /var/lib/kubelet/pods/UID/volumes/PLUGIN/NAME   a second mount of the volume, which no container of the pod uses
//! DATA/pods/UID/shown/VOLUME -> that path
//! ```
//!
//! `DATA` is the agent's data directory. The link in the second line is created before the mount and removed after it,
//! so it distinguishes these mounts from the mounts of drivers, even after a crash. Below the kubelet's directory, this
//! module deletes only empty directories that are not mount points.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use quilt_durable as durable;
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use tracing::warn;

use super::source::find_source;
use super::{Mounter, locate_persistent};
use crate::host::mounts;
use crate::plugins::csi;
use crate::pod::references::{Claimed, References};
use crate::pod::{Pod, Volume};
use crate::runtime::VolumePaths;

/// The subdirectory of a pod's directory that holds the links.
const LINKS: &str = "shown";

impl Mounter {
    /// Mounts each volume of a pod where a kubelet would have it. A failure is only logged: the pod does not need these
    /// mounts.
    pub(crate) fn show_all(&self, pod: &Pod, pod_directory: &Path, references: &References, paths: &VolumePaths) {
        for volume in &pod.spec.volumes {
            let Some(source) = paths.get(&volume.name) else { continue };
            let Some(target) = locate(pod, volume, references) else { continue };
            let link = pod_directory.join(LINKS).join(&volume.name);

            // Look a volume of a CSI driver or an NFS server up in the mount table only: its server may be down, and
            // every access to its files would then block.
            let is_shown = match find_source(volume, references) {
                Some(_) => mounts::is_listed(&target).unwrap_or(false),
                None => is_same_directory(source, &target),
            };
            if is_shown {
                continue;
            }

            if let Err(error) = show(source, &target, &link) {
                warn!(volume = volume.name, path = %target.display(), %error, "cannot show a volume where a kubelet has it");
            }
        }
    }
}

/// Returns the path at which a kubelet would have the volume. Returns `None` if this kind of volume is not shown, or if
/// a CSI driver mounts a volume at that path.
fn locate(pod: &Pod, volume: &Volume, references: &References) -> Option<PathBuf> {
    let claimed = references.claims.get(&volume.name);
    let plugin = match claimed {
        _ if references.devices.contains(&volume.name) => return None,
        Some(Claimed::Directory(_)) => "csi",
        Some(Claimed::Local(_)) => "local-volume",
        Some(Claimed::Nfs { .. }) => "nfs",
        Some(_) => return None,
        None => name_plugin(volume)?,
    };

    let name = if claimed.is_some() { references.persistent_name(&volume.name)? } else { &volume.name };
    let directory = locate_pod(&pod.uid).join("volumes").join(format!("kubernetes.io~{plugin}"));
    let path = locate_persistent(name, &directory).ok()?;
    if plugin != "csi" {
        return Some(path);
    }

    // Return no path if the Pod has an inline CSI volume of the same name, which its driver would mount at this path.
    let is_of_driver = pod.spec.volumes.iter().any(|other| other.csi.is_some() && other.name == name);
    (!is_of_driver).then(|| path.join("mount"))
}

fn name_plugin(volume: &Volume) -> Option<&'static str> {
    let plugins = [
        ("empty-dir", volume.empty_dir.is_some()),
        ("configmap", volume.config_map.is_some()),
        ("secret", volume.secret.is_some()),
        ("projected", volume.projected.is_some()),
        ("downward-api", volume.downward_api.is_some()),
        ("nfs", volume.nfs.is_some()),
    ];
    plugins.into_iter().find_map(|(plugin, is_used)| is_used.then_some(plugin))
}

fn locate_pod(uid: impl AsRef<Path>) -> PathBuf {
    Path::new(csi::ROOT).join("pods").join(uid)
}

fn is_same_directory(source: &Path, target: &Path) -> bool {
    let identify = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    identify(source).is_some_and(|identity| identify(target) == Some(identity))
}

fn show(source: &Path, target: &Path, link: &Path) -> io::Result<()> {
    // Remove an earlier mount and its link first: the directory of the volume may have been replaced, or the host may
    // have restarted.
    hide(link)?;

    // Creating the links' directory fails once the directory of the pod is gone. That is intended, so that no mount
    // outlives the pod.
    let links = link.parent().unwrap_or(link);
    if !links.is_dir() {
        fs::create_dir(links)?;
    }
    symlink(target, link)?;

    let mount = || {
        DirBuilder::new().recursive(true).mode(0o750).create(target)?;
        mount_bind(source, target)?;
        // Make the mount private. Otherwise what is mounted in the volume later would appear here too.
        Ok(mount_change(target, MountPropagationFlags::PRIVATE)?)
    };

    // A backup tool would silently back up the empty directory of a failed mount, so the directory is removed.
    mount().or_else(|error: io::Error| hide(link).and(Err(error)))
}

/// Removes the mounts and links that [`Mounter::show_all`] has created for the pod with this directory.
pub(crate) fn hide_all(directory: &Path) -> io::Result<()> {
    let links = match fs::read_dir(directory.join(LINKS)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return Ok(()),
        links => links?,
    };

    // Every link is tried, even if an earlier one fails.
    let results = Vec::from_iter(links.map(|link| hide(&link?.path())));
    results.into_iter().collect()
}

/// Unmounts the target of a link, removes the directories that become empty, and then removes the link.
fn hide(link: &Path) -> io::Result<()> {
    let uid = link.ancestors().nth(2).and_then(Path::file_name);
    let Some((target, own)) = link.read_link().ok().zip(uid.map(locate_pod)) else { return Ok(()) };

    if target.starts_with(&own) {
        mounts::unmount_at(&target)?;
        for directory in target.ancestors().take_while(|directory| directory.starts_with(&own)) {
            let _has_other_volumes = fs::remove_dir(directory);
        }
    }

    durable::remove_optional(link)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn volumes_have_the_paths_of_a_kubelet() {
        let claim = json!({"persistentVolumeClaim": {"claimName": "c"}});
        let directory = json!({"Directory": {"name": "handle"}});
        for (mut source, claimed, name, expected) in [
            (json!({"emptyDir": {}}), None, "", Some("empty-dir/v")),
            (json!({"secret": {"secretName": "s"}}), None, "", Some("secret/v")),
            (json!({"nfs": {}}), None, "", Some("nfs/v")),
            (json!({"hostPath": {"path": "/"}}), None, "", None),
            (json!({"csi": {"driver": "d"}}), None, "", None),
            (claim.clone(), Some(directory.clone()), "pv", Some("csi/pv/mount")),
            (claim.clone(), Some(directory.clone()), "..", None),
            (claim.clone(), Some(directory), "inline", None),
            (claim.clone(), Some(json!({"Local": "/disk"})), "pv", Some("local-volume/pv")),
            (claim.clone(), Some(json!({"Nfs": {"server": "s", "path": "/"}})), "pv", Some("nfs/pv")),
            (claim, Some(json!({"Csi": {"volume": "pv"}})), "pv", None),
        ] {
            source["name"] = json!("v");
            let spec =
                json!({"containers": [{"name": "a"}], "volumes": [source, {"name": "inline", "csi": {"driver": "d"}}]});
            let pod = Pod::parse(&json!({"metadata": {"namespace": "n", "name": "web", "uid": "u"}, "spec": spec}));
            let pod = pod.expect("a pod");
            let claims = claimed.map_or_else(|| json!({}), |claimed| json!({"v": claimed}));
            let references = serde_json::from_value(json!({"claims": claims, "persistent_names": {"v": name}}));

            let found = locate(&pod, &pod.spec.volumes[0], &references.expect("references"));
            let expected = expected.map(|path| format!("/var/lib/kubelet/pods/u/volumes/kubernetes.io~{path}").into());
            assert_eq!(found, expected, "{spec}");
        }
    }
}

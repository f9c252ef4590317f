//! [`Volumes`]: finds or creates the volumes of a pod on the host, and lists the mounts of each container.
//!
//! The steps that differ between runtimes are left to the runtime's [`VolumeLayout`].
//!
//! | module | job |
//! | --- | --- |
//! | [`locate`] | finds the data of PersistentVolumeClaims (*claims*) and of `hostPath` volumes |
//! | [`content`] | collects the files of ConfigMaps, Secrets, tokens and the downward API |
//! | [`remote`], [`nfs`] | mount the volumes of CSI drivers and NFS servers |
//! | [`directories`] | creates and deletes the directories that the agent provisions for claims |
//! | [`cleaner`] | runs the special Pod that deletes the directory of a released claim |
//! | [`reclaim`] | deletes such directories early when the disk is nearly full |
//! | [`orphans`] | reports directories that the control plane does not know |
//! | [`usage`], [`survey`] | measure directories |
//! | [`backup`] | backs up, restores and clones directories |

mod backup;
mod cleaner;
mod content;
mod directories;
mod locate;
mod nfs;
mod orphans;
mod reclaim;
pub(crate) mod remote;
mod survey;
pub(crate) mod usage;

pub(crate) use backup::serve_backups;
pub(crate) use cleaner::cleaned_volume;
pub(super) use cleaner::create_cleaner;
pub(crate) use directories::Directories;
pub(crate) use reclaim::reclaim_released;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use quilt_values::references::BYTES_MAX;

use self::locate::{check_directory, find_claimed_data, find_released_volume, prepare_host_path};
use crate::pod::assignment::Tokens;
use crate::pod::expansion::expand;
use crate::pod::references::{Claimed, References};
use crate::pod::{Container, Pod, Volume};
use crate::runtime::volumes::{
    DIRECTORY, PodVolume, SubPath, VolumeLayout, delete, describe_creation_error, files, locate_persistent,
};
use crate::runtime::{Environment, Mount, VolumePaths, inside};
use crate::supervisor::environment::NodeFields;

/// The volumes of one pod.
#[derive(Debug)]
pub(crate) struct Volumes {
    directory: PathBuf,
    /// Held while files are written. Containers that start at the same time, and updates, write the same files.
    writing: Mutex<()>,
    /// The paths of the volumes, as of the last time that all of them were created successfully.
    paths: Mutex<VolumePaths>,
    pub(crate) remote: remote::Remote,
}

impl Volumes {
    pub(super) fn new(pod_directory: &Path) -> Self {
        Self {
            directory: pod_directory.join(DIRECTORY),
            writing: Mutex::new(()),
            paths: Mutex::default(),
            remote: remote::Remote::default(),
        }
    }

    pub(crate) fn paths(&self) -> VolumePaths {
        self.paths.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Creates or updates the volumes, and returns their paths. If one volume fails, the others are still updated.
    pub(super) fn create(
        &self,
        pod: &Pod,
        references: &References,
        tokens: &Tokens,
        node: NodeFields<'_>,
    ) -> Result<VolumePaths, String> {
        let _guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(error) = &references.error {
            return Err(error.clone());
        }

        let mut bytes_left = BYTES_MAX;
        let mut results = Vec::new();
        for volume in list_needed(pod, node.layout) {
            let created = self.create_volume(PodVolume { volume, pod, references }, tokens, node, &mut bytes_left);
            results.push(match created {
                Ok(path) => Ok((volume.name.clone(), path)),
                Err(why) => Err((node.profile.texts.volume_error)(&volume.name, why)),
            });
        }

        let paths: VolumePaths = results.into_iter().collect::<Result<_, _>>()?;
        self.paths.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&paths);
        Ok(paths)
    }

    /// Finds or creates one volume, and returns its path. `bytes_left` limits the files of the downward API.
    fn create_volume(
        &self,
        wanted: PodVolume<'_>,
        tokens: &Tokens,
        node: NodeFields<'_>,
        bytes_left: &mut usize,
    ) -> Result<PathBuf, String> {
        let PodVolume { volume, pod, references } = wanted;
        let name = &volume.name;
        let mounter = node.layout.mounter();
        let failed = |error| describe_creation_error(volume, &error);

        if let Some(host_path) = &volume.host_path {
            return prepare_host_path(host_path);
        }

        if mounter.and_then(|mounter| mounter.find_remote_source(volume, references)).is_some() {
            return self.remote.find(name);
        }

        if volume.persistent_volume_claim.is_some() {
            if let Some(mounter) = mounter
                && references.devices.contains(name)
            {
                return mounter.find_claimed_device(references.claims.get(name));
            }
            let path = find_claimed_data(volume, references, node)?;
            return node.layout.prepare_claim(wanted, path, &self.directory).map_err(failed);
        }

        if let Some(released) = find_released_volume(volume, pod) {
            let path = locate_persistent(released, node.volumes)?;
            return if cleaned_volume(pod).is_some() { Ok(path) } else { check_directory(path) };
        }

        let path = self.directory.join(name);
        if let Some(mounter) = mounter
            && volume.image.is_some()
        {
            mounter.create_image_mount_point(&path).map_err(failed)?;
            return Ok(path);
        }

        if volume.empty_dir.is_none() && !files::has_files(volume) {
            let kind = name_unsupported_source(volume);
            return Err(format!("volume \"{name}\" ({kind}) is not supported by this agent"));
        }

        node.layout.create_directory(wanted, &path, node.allocatable).map_err(failed)?;
        if volume.empty_dir.is_none() {
            let content = content::collect_files(wanted, tokens, node, bytes_left)?;
            node.layout.write_files(wanted, &path, &content)?;
        }
        Ok(path)
    }

    /// Returns a [`Mount`] for each `volumeMount` of the container. Creates each `subPath` that does not exist.
    pub(super) fn mounts(
        &self,
        pod: &Pod,
        container: &Container,
        volumes: &VolumePaths,
        environment: &Environment,
        node: NodeFields<'_>,
    ) -> Result<Vec<Mount>, String> {
        let _guard = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let mounter = node.layout.mounter();

        let mount_points = self.directory.join(".subpaths").join(&container.name);
        if mount_points.exists() {
            delete(&mount_points).map_err(|error| format!("cannot remove the subPaths of the last run: {error}"))?;
        }

        let mut mounts = Vec::new();
        let mut indexes_with_files = Vec::new();
        for (index, wanted) in container.volume_mounts.iter().enumerate() {
            let name = &wanted.name;
            let volume = pod.spec.volumes.iter().find(|volume| volume.name == *name);
            let Some((volume, root)) = volume.zip(volumes.get(name)) else {
                return Err(format!("the pod has no volume \"{name}\" to mount"));
            };

            if let Some(mounter) = mounter {
                mounter.check_sub_path_variables(&wanted.sub_path_expr, environment)?;
            }
            let sub_path = wanted.sub_path.clone() + &expand(&wanted.sub_path_expr, environment)?;
            let mut host_path =
                inside(root, &sub_path).ok_or_else(|| format!("subPath \"{sub_path}\" leads out of its volume"))?;
            if !sub_path.is_empty() {
                host_path = node.layout.prepare_sub_path(SubPath {
                    volume_name: name,
                    container_name: &container.name,
                    root,
                    relative: &sub_path,
                    path: host_path,
                    mount_point: mount_points.join(index.to_string()),
                })?;
            }

            if files::has_files(volume) {
                indexes_with_files.push(index);
            }
            mounts.push(Mount {
                host_path,
                container_path: wanted.mount_path.clone(),
                read_only: wanted.read_only || volume.is_read_only() || volume.image.is_some(),
                recursive_read_only: wanted.recursive_read_only.clone(),
                is_of_host: volume.host_path.is_some() || volume.image.is_some(),
                propagation: wanted.mount_propagation,
            });
        }

        if let Some(mounter) = mounter {
            mounter.protect_files(&mut mounts, &indexes_with_files)?;
        }
        Ok(mounts)
    }
}

/// Returns the volumes that have to be set up. A cleaner Pod, which deletes the directory of a released claim, needs
/// its volume although no container mounts it.
fn list_needed<'a>(pod: &'a Pod, layout: &dyn VolumeLayout) -> impl Iterator<Item = &'a Volume> + use<'a> {
    let reachable = if cleaned_volume(pod).is_some() { None } else { layout.list_reachable_volumes(pod) };
    pod.spec.volumes.iter().filter(move |volume| reachable.as_ref().is_none_or(|names| names.contains(&*volume.name)))
}

/// Returns the name of the field that holds the source of a volume which the runtime does not support.
fn name_unsupported_source(volume: &Volume) -> &str {
    if volume.csi.is_some() {
        "csi"
    } else if volume.nfs.is_some() {
        "nfs"
    } else if volume.image.is_some() {
        "image"
    } else {
        volume.others.keys().next().map_or("no source", String::as_str)
    }
}

/// Returns a warning for each claim with `mountOptions` that have no effect.
pub(super) fn describe_ignored_options(references: &References, layout: &dyn VolumeLayout) -> Vec<String> {
    let mut warnings = Vec::new();
    for (volume, claimed) in &references.claims {
        // A remote volume is mounted with all its options.
        if matches!(claimed, Claimed::Nfs { .. } | Claimed::Csi { .. }) {
            continue;
        }

        let (ignored, why) = layout.find_ignored_options(claimed, references.mount_options(volume));
        let ignored = ignored.join(",");
        if !ignored.is_empty() {
            warnings.push(format!("the mount options {ignored} of volume \"{volume}\" have no effect: {why}"));
        }
    }

    warnings
}

/// Returns the name of a claim that the pod needs and that is not bound to a PersistentVolume yet.
pub(super) fn find_unbound_claim<'a>(
    pod: &'a Pod,
    references: &References,
    layout: &dyn VolumeLayout,
) -> Option<&'a str> {
    if references.error.is_some() {
        return None;
    }

    let mut unbound = list_needed(pod, layout).filter(|volume| !references.claims.contains_key(&volume.name));
    let claim = unbound.find_map(|volume| volume.persistent_volume_claim.as_ref())?;
    Some(&claim.claim_name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Barrier;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;
    use crate::pod::HostPath;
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
            find_claimed_data(&volume, &assignment.expect("an assignment").references.expect("known"), node)
        };
        let directory_claim = |name: &str, node: &str| json!({"Directory": {"name": name, "node": node}});

        let missing = place(&directory_claim("pvc-1", "node-a")).expect_err("it is never created here");
        assert!(missing.contains("pvc-1\" does not exist: put the data of the claim back"), "{missing}");

        let path = directory.path().join("pvc-1");
        std::fs::create_dir(&path).expect("a directory");
        for found in [
            directory_claim("pvc-1", "node-a"),
            json!({"Local": path}),
            json!({"HostPath": {"path": path, "kind": "Directory"}}),
        ] {
            assert_eq!(place(&found).as_ref(), Ok(&path));
        }

        assert_eq!(place(&directory_claim("pvc-1", "node-b")), Err("volume \"data\" is on node node-b".to_owned()));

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
        let names = ["..", "", ".", "pvc-1/", "../pods", "a/b"].map(|name| directory_claim(name, "node-a"));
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
        let node = NodeFields::example_for_containers();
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
    fn the_type_of_a_host_path_is_checked() {
        let check =
            |path: &str, kind: &str| prepare_host_path(&HostPath { path: path.into(), kind: kind.into() }).is_ok();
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

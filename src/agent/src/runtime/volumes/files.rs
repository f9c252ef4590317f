//! Writes the files of volumes with ConfigMaps, Secrets, tokens and fields of the Pod.
//!
//! Containers that are processes of the host get plain files. Containers from images get the files as a kubelet lays
//! them out, so that all change at once and programs can watch `..data`:
//!
//! ```text
//! ..2026_01_08_10_00_00.123456789/name    the file
//! ..data -> ..2026_01_08_10_00_00.123456789
//! name -> ..data/name
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quilt_durable as durable;
use rustix::fs::FileType;
use serde::Deserialize;

use crate::host::clock;
use crate::pod::references::References;
use crate::pod::{DownwardItem, FileSource, Pod, Volume};
use crate::runtime::inside;
use crate::runtime::volumes::tree::{self, SET_GROUP};

pub(super) const DATA: &str = "..data";

/// The contents of files, by their path within the volume.
pub(crate) type Files = BTreeMap<String, Bytes>;

/// Whether the agent writes the content of the volume.
pub(crate) fn has_files(volume: &Volume) -> bool {
    volume.projected.is_some() || volume.downward_api.is_some() || object_of(volume).is_some()
}

/// Returns the sources of a projected volume, which have the form of volumes. Any other volume is its own only source.
pub(crate) fn list_sources(volume: &Volume) -> Vec<Volume> {
    let Some(projected) = &volume.projected else { return vec![volume.clone()] };
    projected.sources.iter().filter_map(|source| Volume::deserialize(source).ok()).collect()
}

/// The ConfigMap or Secret of a source, with its kind.
pub(super) fn object_of(source: &Volume) -> Option<(&'static str, &FileSource)> {
    let config_map = source.config_map.as_ref().map(|object| ("configmap", object));
    config_map.or_else(|| source.secret.as_ref().map(|object| ("secret", object)))
}

pub(crate) fn downward_items(source: &Volume) -> impl Iterator<Item = &DownwardItem> {
    source.downward_api.iter().flat_map(|downward| &downward.items)
}

/// Fails with the message of a kubelet if an object or a key is missing that is not optional.
pub(super) fn check_complete(volume: &Volume, references: &References) -> Result<(), String> {
    let files = references.files(&volume.name);
    for (kind, object) in list_sources(volume).iter().filter_map(object_of).filter(|(_, object)| !object.optional) {
        let files = match files {
            Some(files) if !references.lacks_source(kind, &object.name) => files,
            _ => return Err(format!("{kind} \"{}\" not found", object.name)),
        };

        if let Some(item) = object.items.iter().find(|item| !files.contains_key(&item.path)) {
            let prefix = if kind == "secret" {
                "references non-existent secret"
            } else {
                "configmap references non-existent config"
            };
            return Err(format!("{prefix} key: {}", item.key));
        }
    }
    Ok(())
}

/// Returns a function that gives the mode and the owner of each file, by its path, for containers from images.
pub(super) fn access(volume: &Volume, pod: &Pod) -> impl Fn(&str) -> (u32, Option<u32>) + use<> {
    let group = pod.spec.security_context.fs_group;
    let user = common_user(pod);
    let default = (volume.projected.as_ref().and_then(|projected| projected.default_mode))
        .or_else(|| volume.downward_api.as_ref()?.default_mode)
        .or_else(|| object_of(volume)?.1.default_mode)
        .unwrap_or(0o644);

    let mut mode_and_owner_by_path = BTreeMap::new();
    for source in &list_sources(volume) {
        let keys = object_of(source).into_iter().flat_map(|(_, object)| &object.items);
        let items =
            keys.map(|item| (&item.path, item.mode)).chain(downward_items(source).map(|item| (&item.path, item.mode)));
        for (path, mode) in items {
            if let Some(mode) = mode {
                mode_and_owner_by_path.insert(path.clone(), (mode, None));
            }
        }

        // Other users may not read a service account token if the Pod has an `fsGroup`, or if all its containers run as
        // one user. That user then owns the file.
        let token = source.others.get("serviceAccountToken").and_then(|token| token["path"].as_str());
        if let Some(path) = token
            && user.or(group).is_some()
        {
            mode_and_owner_by_path.insert(path.to_owned(), (0o600, user));
        }
    }

    move |path| {
        let (mode, owner) = mode_and_owner_by_path.get(path).copied().unwrap_or((default, None));
        ((mode & 0o777) | group.map_or(0, |_| 0o440), owner)
    }
}

/// The user that all containers run as, if the Pod names one.
fn common_user(pod: &Pod) -> Option<u32> {
    let containers = pod.spec.init_containers.iter().chain(&pod.spec.containers);
    let mut users =
        containers.map(|it| it.security_context.process.run_as_user.or(pod.spec.security_context.process.run_as_user));

    let first = users.next()??;
    if !users.all(|user| user == Some(first)) {
        return None;
    }
    u32::try_from(first).ok()
}

fn file_path(directory: &Path, name: &str) -> io::Result<PathBuf> {
    inside(directory, name).ok_or_else(|| io::Error::other(format!("path \"{name}\" leads out of the volume")))
}

/// Replaces all files atomically if any differs, by writing a new *version* directory and switching `..data` to it.
///
/// The files get the group of `directory` if it has the set-group-ID bit. Containers cannot write to `directory`.
pub(super) fn publish(directory: &Path, files: &Files, access: impl Fn(&str) -> (u32, Option<u32>)) -> io::Result<()> {
    let data = directory.join(DATA);
    if !data.canonicalize().is_ok_and(|current| has_exactly(&current, files)) {
        let name = clock::now().strftime("..%Y_%m_%d_%H_%M_%S.%N").to_string();
        write_version(directory, &directory.join(&name), files, access)?;
        let link = directory.join("..data_tmp");
        durable::remove_optional(&link)?;
        symlink(name, &link)?;
        fs::rename(link, &data)?;
    }

    // Remove old versions and the links of files that are gone. `names` is left with the files that lack a link.
    let current = data.read_link()?;
    let mut names = fs::read_dir(&data)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<BTreeSet<_>>>()?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_wanted = names.remove(&name);
        if is_wanted || name == DATA || name == current {
            continue;
        }
        // An entry that is neither a link nor a version is a mount point, and stays.
        if entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        } else if name.as_encoded_bytes().starts_with(b"..") {
            fs::remove_dir_all(entry.path())?;
        }
    }

    names.iter().try_for_each(|name| symlink(Path::new(DATA).join(name), directory.join(name)))
}

/// Whether a version directory has these files and no others.
fn has_exactly(version: &Path, files: &Files) -> bool {
    let mut count = 0;
    let counted = tree::walk(version, false, |_, _, stat| {
        count += usize::from(tree::file_type(stat) != FileType::Directory);
        Ok(())
    });

    let is_there = |(name, bytes)| file_path(version, name).and_then(fs::read).is_ok_and(|found| found == bytes);
    counted.is_ok()
        && count == files.len()
        && files.iter().map(|(name, bytes)| (name.as_str(), &bytes[..])).all(is_there)
}

fn write_version(
    directory: &Path,
    version: &Path,
    files: &Files,
    access: impl Fn(&str) -> (u32, Option<u32>),
) -> io::Result<()> {
    let directory_mode = (directory.metadata()?.mode() & SET_GROUP) | 0o755;
    fs::create_dir(version)?;
    fs::set_permissions(version, Permissions::from_mode(directory_mode))?;

    for (name, bytes) in files {
        let path = file_path(version, name)?;
        for parent in path.ancestors().skip(1).take_while(|parent| *parent != version && *parent != directory) {
            fs::create_dir_all(parent)?;
            fs::set_permissions(parent, Permissions::from_mode(directory_mode))?;
        }

        let (mode, owner) = access(name);
        // The file stays private until it has its owner and its mode.
        fs::File::options().write(true).create_new(true).mode(0o600).open(&path)?.write_all(bytes)?;
        chown(&path, owner, None)?;
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Writes the files for containers that are processes of the host: replaces each file atomically, and deletes all
/// others in the directory.
pub(super) fn write(directory: &Path, files: &Files, mode: Option<u32>) -> io::Result<()> {
    for (name, bytes) in files {
        let path = file_path(directory, name)?;
        if let Some(parent) = path.parent() {
            durable::private_directory(parent)?;
        }
        if durable::read_optional(&path)?.as_deref() != Some(&bytes[..]) {
            durable::replace_unsynced(&path, bytes)?;
        }
        fs::set_permissions(&path, Permissions::from_mode(mode.unwrap_or(0o644) & 0o777))?;
    }

    remove_others(directory, directory, files)
}

fn remove_others(root: &Path, directory: &Path, files: &Files) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            remove_others(root, &path, files)?;
            continue;
        }
        let known = path.strip_prefix(root).ok().and_then(Path::to_str).is_some_and(|name| files.contains_key(name));
        if !known {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::assignment::Assignment;

    fn assignment(volume: &Value, context: &Value, references: &Value) -> Assignment {
        let spec = json!({"containers": [{"name": "a"}], "volumes": [volume], "securityContext": context});
        let pod = json!({"metadata": {"namespace": "default", "name": "web", "uid": "u-1"}, "spec": spec});
        Assignment::parse(&json!({"placement": {"id": "p"}, "pod": pod, "materials": references})).unwrap()
    }

    #[test]
    fn files_change_together_and_only_if_they_differ() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path();
        fs::create_dir(volume.join("mount-point")).unwrap();
        let version = |files: &[(&str, &str)]| {
            let files = files.iter().map(|(name, text)| ((*name).to_owned(), text.to_string().into())).collect();
            publish(volume, &files, |_| (0o640, None)).unwrap();
            volume.join(DATA).read_link().unwrap()
        };

        let first = version(&[("a", "1"), ("deep/b", "2")]);
        assert_eq!(volume.join("deep").read_link().unwrap(), Path::new("..data/deep"));
        assert_eq!(volume.join("deep/b").metadata().unwrap().mode() & 0o777, 0o640);
        assert_eq!(version(&[("a", "1"), ("deep/b", "2")]), first);

        let second = version(&[("a", "1")]);
        let last = version(&[("a", "3")]);
        assert!(first != second);
        assert!(second != last);
        assert_eq!(fs::read(volume.join("a")).unwrap(), b"3");
        let names: BTreeSet<PathBuf> =
            volume.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into()).collect();
        assert_eq!(names, [last, DATA.into(), "a".into(), "mount-point".into()].into());
    }

    #[test]
    fn modes_are_those_of_a_kubelet() {
        let volume = json!({"name": "v", "projected": {"defaultMode": 0o604, "sources": [
            {"secret": {"name": "s", "items": [{"key": "k", "path": "key", "mode": 0o400}, {"key": "k", "path": "plain"}]}},
            {"downwardAPI": {"items": [{"path": "name", "mode": 0o555}]}},
            {"serviceAccountToken": {"path": "token"}},
        ]}});

        for (context, expected) in [
            (json!({}), [(0o400, None), (0o604, None), (0o555, None), (0o604, None)]),
            (json!({"fsGroup": 5}), [(0o440, None), (0o644, None), (0o555, None), (0o640, None)]),
            (json!({"runAsUser": 7}), [(0o400, None), (0o604, None), (0o555, None), (0o600, Some(7))]),
        ] {
            let pod = assignment(&volume, &context, &json!({})).pod;
            let found = ["key", "plain", "name", "token"].map(|path| access(&pod.spec.volumes[0], &pod)(path));
            assert_eq!(found, expected, "{context}");
        }
    }

    #[test]
    fn missing_objects_and_keys_are_named() {
        let items = json!([{"key": "k", "path": "p"}]);
        let projected = json!({"sources": [{"configMap": {"name": "c"}}, {"secret": {"name": "s"}}]});
        let there = json!({"files": {"v": {}}});

        for (source, value, references, expected) in [
            ("secret", json!({"secretName": "s"}), json!({}), Some("secret \"s\" not found")),
            ("secret", json!({"secretName": "s", "optional": true, "items": items}), json!({}), None),
            ("configMap", json!({"name": "c"}), there.clone(), None),
            (
                "configMap",
                json!({"name": "c", "items": items}),
                there,
                Some("configmap references non-existent config key: k"),
            ),
            (
                "projected",
                projected,
                json!({"files": {"v": {}}, "missing_sources": ["secret/s"]}),
                Some("secret \"s\" not found"),
            ),
        ] {
            let sent = assignment(&json!({"name": "v", source: value}), &json!({}), &references);
            let error = check_complete(&sent.pod.spec.volumes[0], &sent.references.unwrap()).err();
            assert_eq!(error.as_deref(), expected, "{value}");
        }
    }
}

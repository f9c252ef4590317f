//! [`PrivateDirectories`]: the layout of volumes for containers that are processes of the host.
//!
//! These processes run as the agent's user and see all files of the host. So each volume is a plain directory that only
//! this user can access. Nothing is mounted, and the agent needs no root.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use quilt_durable as durable;
use serde_json::Value;

use super::files::{self, Files};
use super::{Mounter, PodVolume, SubPath, VolumeLayout, describe_creation_error};
use crate::pod::Pod;
use crate::pod::references::Claimed;

#[derive(Debug)]
pub(crate) struct PrivateDirectories;

impl VolumeLayout for PrivateDirectories {
    fn mounter(&self) -> Option<&Mounter> {
        None
    }

    /// A process finds every volume through an environment variable, even without a `volumeMount`.
    fn list_reachable_volumes<'a>(&self, _pod: &'a Pod) -> Option<BTreeSet<&'a str>> {
        None
    }

    fn claim_directory_mode(&self) -> u32 {
        0o700
    }

    fn prepare_claim(&self, _volume: PodVolume<'_>, path: PathBuf, _directory: &Path) -> io::Result<PathBuf> {
        Ok(path)
    }

    fn create_directory(&self, _volume: PodVolume<'_>, path: &Path, _allocatable: &Value) -> io::Result<()> {
        durable::private_directory(path)
    }

    fn write_files(&self, volume: PodVolume<'_>, path: &Path, content: &Files) -> Result<(), String> {
        let PodVolume { volume, references, .. } = volume;
        let name = &volume.name;

        let mode = match files::object_of(volume) {
            Some((_, object)) if references.files(name).is_some() => object.default_mode,
            Some((_, object)) if object.optional => return Ok(()),
            Some((kind, _)) => return Err(format!("{kind} of volume \"{name}\" not found")),
            None => volume.projected.as_ref().and_then(|projected| projected.default_mode),
        };

        files::write(path, content, mode).map_err(|error| describe_creation_error(volume, &error))
    }

    fn prepare_sub_path(&self, sub_path: SubPath<'_>) -> Result<PathBuf, String> {
        let SubPath { relative, path, .. } = sub_path;
        if !path.exists() {
            durable::private_directory(&path)
                .map_err(|error| format!("cannot create subPath \"{relative}\": {error}"))?;
        }

        Ok(path)
    }

    fn find_ignored_options<'a>(&self, _claimed: &Claimed, options: &'a [String]) -> (Vec<&'a str>, &'static str) {
        (options.iter().map(String::as_str).collect(), "Pods that are processes have no mounts")
    }

    fn open_for_reading(&self, directory: &Path, _view: &Path) -> io::Result<PathBuf> {
        Ok(directory.to_owned())
    }
}

//! Chooses the *root*: the directory in which a node keeps the data of PersistentVolumeClaims.
//!
//! A root outside the agent's data directory is recorded, so that a changed or forgotten `--default-local-storage-path`
//! does not hide the data from its Pods.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::AgentError;
use crate::host::identity::DataDirectory;

const RECORD: &str = "storage.json";
/// The root is this subdirectory of the configured path, so that it never holds the user's own files. That matters
/// because a PersistentVolume can name any directory in the root, and deleting the volume can delete that directory.
const SUBDIRECTORY: &str = "quilt-volumes";

/// Returns the root that was recorded at the last start of the agent. `None` if that root was in the data directory.
pub(crate) fn read_root(data: &DataDirectory) -> Result<Option<PathBuf>, AgentError> {
    Ok(data.read::<Option<PathBuf>>(RECORD)?.flatten())
}

/// Returns the root for `given`, the value of `--default-local-storage-path`.
///
/// Fails if the former root is a different directory that still has data. Also fails if the recorded root is missing,
/// unless the new root has data.
pub(crate) fn check_root(data: &DataDirectory, given: Option<&Path>) -> Result<PathBuf, AgentError> {
    let refuse = |reason| AgentError::Option { option: "--default-local-storage-path", reason };
    let default = data.join("volumes");
    let root = match given {
        None => default.clone(),
        Some(given) => match given.canonicalize() {
            Ok(path) if path.is_dir() => path.join(SUBDIRECTORY),
            _ => {
                let shown = given.display();
                return Err(refuse(format!("{shown} is not a directory: create it, or mount its disk")));
            }
        },
    };

    let recorded = read_root(data)?;
    if let Some(missing) = recorded.as_ref().filter(|former| !former.exists() && !has_data(&root)) {
        return Err(refuse(format!(
            "{} is missing: mount its disk, or create it to go on without its claims",
            missing.display()
        )));
    }

    let former = recorded.unwrap_or(default);
    if has_data(&former) && former != root && former.canonicalize().ok().as_ref() != Some(&root) {
        let former = former.display();
        let root = root.display();
        return Err(refuse(format!(
            "the data of claims is in {former}: keep the former setting, or end all Pods that have a claim here, \
             stop the agent, and move the content of that directory into {root}"
        )));
    }

    Ok(root)
}

fn has_data(root: &Path) -> bool {
    match std::fs::read_dir(root) {
        Ok(entries) => entries.flatten().any(|entry| !entry.file_name().to_string_lossy().starts_with('.')),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Returns the root after the checks of [`check_root`], and records it.
pub(crate) fn choose_root(data: &DataDirectory, given: Option<&Path>) -> Result<PathBuf, AgentError> {
    let root = check_root(data, given)?;

    let record = given.map(|_| root.clone());
    if read_root(data)? != record {
        // The root is created now. At later starts of the agent, its existence shows that its disk is mounted.
        quilt_durable::private_directory(&root).map_err(AgentError::file(&root))?;
        data.write(RECORD, &record)?;
    }
    Ok(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_place_changes_only_with_the_data() -> Result<(), Box<dyn std::error::Error>> {
        let own = tempfile::tempdir()?;
        let disk = tempfile::tempdir()?;
        let data = DataDirectory::open(own.path())?;
        assert!(choose_root(&data, Some(&disk.path().join("missing"))).is_err());

        let default = choose_root(&data, None)?;
        std::fs::create_dir_all(default.join("pvc-1"))?;
        assert!(choose_root(&data, Some(disk.path())).is_err());

        std::fs::rename(default, disk.path().join(SUBDIRECTORY))?;
        assert!(choose_root(&data, Some(disk.path()))?.join("pvc-1").exists());
        assert!(choose_root(&data, None).is_err());

        std::fs::rename(disk.path().join(SUBDIRECTORY), disk.path().join("unmounted"))?;
        assert!(choose_root(&data, None).is_err());
        assert!(choose_root(&data, Some(disk.path())).is_err());
        Ok(())
    }
}

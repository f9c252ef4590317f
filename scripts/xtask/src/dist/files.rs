//! [`Tree`]: a directory that is filled with files, and then packed into a reproducible archive.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use quilt_build::command::run;

/// The argument of `chmod` that gives 755 to programs and directories and 644 to other files, whatever the umask.
pub(super) const MODES: &str = "u=rwX,go=rX,a-s";

pub(super) struct Tree(pub(super) PathBuf);

impl Tree {
    /// Creates the directory, or empties it.
    pub(super) fn create(path: PathBuf) -> Result<Self> {
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self(path))
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Creates the directory that will contain the file `name`. Returns the path of the file.
    pub(super) fn create_parent(&self, name: &str) -> Result<PathBuf> {
        let path = self.path(name);
        let parent = path.parent().unwrap_or(&self.0);
        fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
        Ok(path)
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = self.create_parent(name)?;
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    pub(super) fn copy_program(&self, name: &str, source: &Path) -> Result<()> {
        let path = self.create_parent(name)?;
        fs::copy(source, &path)
            .and_then(|_| fs::set_permissions(&path, Permissions::from_mode(0o755)))
            .with_context(|| format!("cannot copy {} to {}", source.display(), path.display()))
    }

    /// Replaces a file, or each file of a directory, by `NAME.gz`.
    pub(super) fn compress(&self, name: &str) -> Result<()> {
        run(Command::new("gzip").args(["--best", "--no-name", "--recursive"]).arg(self.path(name)))
    }

    /// Returns a `tar` command for this directory. The archive records no owner, time or umask of this machine.
    pub(super) fn prepare_tar(&self, archive: &Path, time: &str) -> Command {
        let mut tar = Command::new("tar");
        tar.current_dir(&self.0).arg("--file").arg(archive);
        tar.args(["--format=gnu", "--sort=name", "--numeric-owner", "--owner=0", "--group=0"]);
        tar.args([format!("--mode={MODES}"), format!("--mtime=@{time}")]);
        tar
    }
}

pub(super) fn read_text(path: &Path) -> Result<String> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the entries of a directory, sorted by name.
pub(super) fn list_directory(path: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

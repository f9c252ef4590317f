//! [`PinnedFile`]: one file of a package of conda-forge. Its download needs only curl.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::command::{capture_output, run};

const CHANNEL: &str = "https://conda.anaconda.org/conda-forge";

#[derive(Debug)]
pub struct PinnedFile {
    /// The path of the package in the channel.
    pub package: &'static str,
    /// The checksum of the package.
    pub sha256: &'static str,
    /// The path of the file in the package.
    pub file: &'static str,
}

impl PinnedFile {
    /// Downloads the file to its path below `directory`, and returns that path.
    pub fn download(&self, directory: &Path) -> Result<PathBuf> {
        let package = directory.join("package.conda");
        let url = format!("{CHANNEL}/{}", self.package);

        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--show-error", "--location", "--create-dirs", "--retry", "1"]);
        // Set timeouts, because a firewall may drop packets instead of refusing them.
        curl.args(["--connect-timeout", "10", "--speed-limit", "1000", "--speed-time", "30"]);
        run(curl.arg("--output").arg(&package).arg(&url)).with_context(|| format!("cannot download {url}"))?;

        self.unpack(&package, directory).with_context(|| format!("cannot unpack {url}"))?;
        std::fs::remove_file(package)?;
        Ok(directory.join(self.file))
    }

    fn unpack(&self, package: &Path, directory: &Path) -> Result<()> {
        let sum = capture_output(Command::new("sha256sum").stdin(File::open(package)?))?;
        ensure!(sum.starts_with(self.sha256), "its SHA-256 is not {}", self.sha256);

        let files = directory.join("package.tar");
        decompress_files(&std::fs::read(package)?, &mut File::create(&files)?)?;

        let mut tar = Command::new("tar");
        run(tar.args(["--extract", "--no-same-owner", self.file]).current_dir(directory).stdin(File::open(&files)?))?;
        Ok(std::fs::remove_file(files)?)
    }
}

/// Writes the tar archive with the files of a conda package. A package is an uncompressed ZIP archive, whose member
/// `pkg-*.tar.zst` has the files.
fn decompress_files(package: &[u8], tar: &mut File) -> Result<()> {
    let archive = rawzip::ZipArchive::from_slice(package)?;
    for header in archive.entries() {
        let header = header?;
        if !header.file_path().as_ref().starts_with(b"pkg-") {
            continue;
        }

        let member = archive.get_entry(header.wayfinder())?;
        let decoder = ruzstd::decoding::StreamingDecoder::new(member.data());
        std::io::copy(&mut decoder.map_err(|error| anyhow!("{error}"))?, tar)?;
        return Ok(());
    }
    bail!("it has no files")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_with_another_checksum_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let package = directory.path().join("package.conda");
        std::fs::write(&package, "the login page of a proxy").unwrap();

        let pinned = PinnedFile { package: "noarch/a.conda", sha256: "0123456789abcdef", file: "bin/a" };
        let error = pinned.unpack(&package, directory.path()).unwrap_err();

        assert_eq!(error.to_string(), "its SHA-256 is not 0123456789abcdef");
    }
}

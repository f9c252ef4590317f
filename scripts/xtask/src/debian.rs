//! Downloads programs from a release of Debian, which may be newer than the system, and unpacks them into the cache.
//! Nothing is installed, and the package lists of the system do not change.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use quilt_build::cache;
use quilt_build::command::run;

/// The oldest release of Debian whose packages are new enough for the tests and benchmarks.
pub(crate) const RELEASE: &str = "trixie";

/// The release after [`RELEASE`], for programs that should be as new as possible.
pub(crate) const NEXT_RELEASE: &str = "forky";

/// The release that is the first to get a new version of a program.
pub(crate) const UNSTABLE: &str = "sid";

const DOWNLOAD: [&str; 3] = ["install", "--download-only", "--no-install-recommends"];

/// Returns the directory of an unpacked package, which may not exist yet.
pub(crate) fn directory(release: &str, package: &str) -> Result<PathBuf> {
    Ok(cache::dir()?.join(format!("{package}-{release}/root")))
}

/// Downloads and unpacks a package, and returns the directory.
pub(crate) fn fetch(release: &str, package: &str) -> Result<PathBuf> {
    let _lock = cache::lock(package)?;
    let root = directory(release, package)?;
    eprintln!("Downloading {package} from Debian {release}: about half a minute, only once");
    unpack(release, &[], &["download", package], root.parent().context("a directory in the cache")?)?;
    Ok(root)
}

/// Empties `dir`, and unpacks packages with all that they depend on into `dir/root`. Their scripts are not run.
pub(crate) fn fetch_system(release: &str, packages: &[&str], dir: &Path) -> Result<()> {
    unpack(release, &[], &[&DOWNLOAD, packages].concat(), dir)
}

/// Works like [`fetch_system`], but with the packages of [`RELEASE`] for arm64.
pub(crate) fn fetch_arm64_system(packages: &[&str], dir: &Path) -> Result<()> {
    let settings = ["-oAPT::Architecture=arm64", "-oAPT::Architectures=arm64"];
    unpack(RELEASE, &settings, &[&DOWNLOAD, packages].concat(), dir)
}

/// Runs apt-get with the arguments `download`, and unpacks the packages that it gets into `dir/root`. apt keeps
/// separate package lists in `dir`.
fn unpack(release: &str, settings: &[&str], download: &[&str], dir: &Path) -> Result<()> {
    const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
    if !Path::new(KEYRING).exists() {
        bail!("cannot verify Debian's packages without its keys, {KEYRING}: install debian-archive-keyring");
    }

    let _ = std::fs::remove_dir_all(dir);
    for name in ["lists/partial", "archives/partial", "root"] {
        std::fs::create_dir_all(dir.join(name)).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let source = format!("deb [signed-by={KEYRING}] http://deb.debian.org/debian {release} main\n");
    std::fs::write(dir.join("sources.list"), source).context("cannot write sources.list")?;
    std::fs::write(dir.join("status"), "").context("cannot write the list of installed packages")?;

    let set = |name: &str, path: &str| format!("{name}={}", dir.join(path).display());
    let options = [
        set("Dir::Etc::sourcelist", "sources.list"),
        "Dir::Etc::sourceparts=-".to_owned(),
        "Dir::Etc::preferencesparts=-".to_owned(),
        set("Dir::State::lists", "lists"),
        // Give apt an empty list of installed packages, so that those of the system do not influence the download.
        set("Dir::State::status", "status"),
        set("Dir::Cache", "."),
        set("Dir::Cache::archives", "archives"),
        // Set a timeout, because a firewall may drop packets instead of refusing them.
        "Acquire::http::Timeout=20".to_owned(),
        // Do not download descriptions and icons.
        "Acquire::Languages=none".to_owned(),
        "Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false".to_owned(),
        // Download as the current user, because apt's own user cannot write to the directories in `dir`.
        "APT::Sandbox::User=".to_owned() + &user(),
    ];

    let apt = |arguments: &[&str]| -> Result<()> {
        let mut command = Command::new("apt-get");
        command.current_dir(dir.join("archives")).arg("-qq").args(settings);
        for option in &options {
            command.arg("-o").arg(option);
        }
        run(command.args(arguments))
    };

    apt(&["update"])?;
    apt(download)?;

    let archives: Vec<PathBuf> = std::fs::read_dir(dir.join("archives"))
        .with_context(|| format!("cannot read {}", dir.display()))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|ending| ending == "deb"))
        .collect();
    ensure!(!archives.is_empty(), "apt-get downloaded nothing");
    for archive in archives {
        run(Command::new("dpkg").arg("-x").arg(archive).arg(dir.join("root")))?;
    }

    for name in ["lists", "archives"] {
        let _ = std::fs::remove_dir_all(dir.join(name));
    }
    Ok(())
}

fn user() -> String {
    let output = Command::new("id").arg("-un").output();
    output.map_or_else(|_| "root".to_owned(), |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

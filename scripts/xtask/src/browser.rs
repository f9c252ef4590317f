//! Unpacks Debian's Chromium with its libraries and fonts into the cache, for the tests of the web console.
//!
//! This needs no root, and works on Ubuntu too, whose own Chromium is a snap that cannot read the files of a test.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use quilt_build::cache;
use quilt_build::command::run;

use crate::debian;
use crate::javascript;
use crate::workspace::Workspace;

/// The environment variable with the directory of `chromium`, `certutil` and `isolated`.
pub(crate) const VARIABLE: &str = "QUILTD_BROWSER";

const PACKAGES: [&str; 7] = [
    "busybox-static",
    "chromium-headless-shell",
    "fonts-dejavu-core",
    "fonts-inter",
    "libc-bin",
    "libnss3-tools",
    "patchelf",
];

const PROGRAMS: [(&str, &str); 2] =
    [("chromium", "usr/lib/chromium/chromium-headless-shell"), ("certutil", "usr/bin/certutil")];

const FONTS: &str = r#"<fontconfig>
  <dir prefix="relative">root/usr/share/fonts</dir>
  <cachedir prefix="xdg">fontconfig</cachedir>
  <alias><family>sans-serif</family><prefer><family>Inter</family></prefer></alias>
  <alias><family>monospace</family><prefer><family>DejaVu Sans Mono</family></prefer></alias>
</fontconfig>
"#;

/// A script that runs a command in a new network namespace, if the user may create one. Chromium aborts its requests
/// whenever a network link or an address of its host changes, and other tests change them when they run as root.
const ISOLATED: &str = r#"#!/bin/sh
busybox=${0%/*}/root/usr/bin/busybox
"$busybox" unshare -n true 2> /dev/null || exec "$@"
exec "$busybox" unshare -n /bin/sh -c '"$0" ip link set lo up && exec "$@"' "$busybox" "$@"
"#;

/// Installs Chromium and the npm packages that drive it, unless they are installed. Returns the directory of the
/// programs.
pub(crate) fn ensure(workspace: &Workspace) -> Result<PathBuf> {
    javascript::ensure(workspace)?;

    let dir = cache::dir()?.join("browser");
    let installed = dir.join("installed");
    let wanted = format!("{} {PACKAGES:?} {} {FONTS} {ISOLATED}", debian::RELEASE, dir.display());

    let _lock = cache::lock("browser")?;
    if std::fs::read_to_string(&installed).is_ok_and(|installed| installed == wanted) {
        return Ok(dir);
    }

    eprintln!("   Installing Chromium into {}: about a minute, only once", dir.display());
    debian::fetch_system(debian::RELEASE, &PACKAGES, &dir)?;
    write_launchers(&dir).with_context(|| format!("cannot set up Chromium in {}", dir.display()))?;
    run(Command::new(dir.join("chromium")).arg("--version"))?;

    std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    Ok(dir)
}

/// Makes the programs use the unpacked libraries and fonts instead of those of the system.
fn write_launchers(dir: &Path) -> Result<()> {
    let root = dir.join("root");
    let loader = root.join("usr/bin/ld.so");
    let libraries = format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    std::fs::write(dir.join("fonts.conf"), FONTS)?;

    for (name, program) in PROGRAMS {
        // Write the path of the unpacked dynamic loader into the program. Starting the program through that loader is
        // not enough, because Chromium executes itself again.
        let mut patchelf = Command::new(&loader);
        patchelf.arg("--library-path").arg(root.join(&libraries)).arg(root.join("usr/bin/patchelf"));
        run(patchelf.arg("--set-interpreter").arg(&loader).arg(root.join(program)))?;

        let script = format!(
            r#"#!/bin/sh
dir=${{0%/*}}
export LD_LIBRARY_PATH="$dir/root/{libraries}:$dir/root/{libraries}/pulseaudio:$dir/root/usr/lib/chromium"
export FONTCONFIG_FILE="$dir/fonts.conf"
exec "$dir/root/{program}" "$@"
"#
        );
        write_script(&dir.join(name), &script)?;
    }

    write_script(&dir.join("isolated"), ISOLATED)
}

fn write_script(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text)?;
    Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?)
}

//! Installs a Debian with systemd into the cache, for the hosts on which the packages are tested.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use quilt_build::cache;
use quilt_build::command::run;

use super::files::Tree;
use crate::debian::RELEASE;
use crate::nodes;

/// The packages of the hosts. lintian needs `perl-openssl-defaults` by a virtual name, which debootstrap does not
/// resolve.
const PACKAGES: &str = "systemd,dbus,containerd,runc,containernetworking-plugins,iproute2,nftables,curl,procps,nginx,\
    busybox-static,openssl,libnss-myhostname,lintian,perl-openssl-defaults,skopeo,jq,pebble";

/// The systemd units that are masked, because they would change the real machine, use the internet, or only take time.
const MASKED: &str = "apt-daily.timer apt-daily-upgrade.timer fstrim.timer getty.target man-db.timer modprobe@.service \
    nginx.service proc-sys-fs-binfmt_misc.automount sys-fs-fuse-connections.mount sys-kernel-config.mount \
    sys-kernel-debug.mount sys-kernel-tracing.mount systemd-binfmt.service systemd-modules-load.service";

/// Installs the file system unless the cache has it, and returns its root.
pub(super) fn ensure() -> Result<PathBuf> {
    let dir = cache::dir()?.join("debian");
    let root = dir.join("root");
    let wanted = format!("{RELEASE} {PACKAGES} {MASKED}");

    let _lock = cache::lock("debian")?;
    if std::fs::read_to_string(dir.join("installed")).is_ok_and(|installed| installed == wanted) {
        return Ok(root);
    }

    run(Command::new("unshare").args(["--mount", "debootstrap", "--version"]))
        .context("--test needs root and debootstrap: apt-get install debootstrap")?;

    eprintln!("Installing Debian {RELEASE} into {}: a few minutes, only once", root.display());
    let dir = Tree::create(dir)?;
    // Run debootstrap in a new mount namespace, so that its mounts disappear when it exits, even if it is interrupted.
    let mut debootstrap = Command::new("unshare");
    debootstrap.args(["--mount", "debootstrap", "--variant=minbase", &format!("--include={PACKAGES}"), RELEASE]);
    run(debootstrap.arg(&root))
        .with_context(|| format!("cannot install Debian: see {}/debootstrap/debootstrap.log", root.display()))?;

    for unit in MASKED.split_whitespace() {
        symlink("/dev/null", root.join("etc/systemd/system").join(unit))
            .with_context(|| format!("cannot mask {unit}"))?;
    }
    // Remove the two files that debootstrap has copied from the real machine.
    run(Command::new("rm").current_dir(&root).args(["-f", "etc/hostname", "etc/resolv.conf"]))?;

    let programs = nodes::ensure()?;
    for name in ["usr/local/bin/kubectl", "usr/local/bin/coredns", "usr/local/bin/helm", "usr/local/bin/traefik"] {
        dir.copy_program(&format!("root/{name}"), &programs.join(name))?;
    }

    dir.write("installed", &wanted)?;
    Ok(root)
}

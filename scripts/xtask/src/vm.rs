//! `cargo xtask vm`: runs the tests of nodes with cgroup v2, systemd and containerd 2, which most users have. Each test
//! gets a virtual machine of its own, which `scripts/vm` boots.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use quilt_build::cache;
use quilt_build::command;

use crate::workspace::Workspace;
use crate::{debian, nodes, runner, supervisor};

/// The first release of Debian with containerd 2.
const RELEASE: &str = "forky";
const PACKAGES: &str =
    "dbus kmod libfaketime liblzma5 linux-image-amd64 nfs-kernel-server qemu-system-x86 systemd-sysv util-linux-extra";

const ARM64_EMULATOR: &str = "base-files busybox-static coreutils findutils kmod libfaketime liblzma5 qemu-system-arm";
/// The packages of the arm64 guest. Its kernel has pages of 16 KiB, like a Raspberry Pi 5, so a program that assumes 4
/// KiB fails there.
const ARM64_GUEST: &str = "base-files bash busybox-static containerd containernetworking-plugins coreutils curl dash \
    diffutils dpkg grep gzip iproute2 kmod kubectl libc-bin liblzma5 linux-image-arm64-16k mount nftables procps runc sed \
    tar util-linux";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only the tests whose name matches this regular expression.
    #[arg(default_value = ".")]
    name: String,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let name = &args.name;
    ensure!(cfg!(target_arch = "x86_64"), "the virtual machine needs an x86-64 processor");

    let variables = [
        (nodes::VARIABLE, nodes::ensure_system("vm", RELEASE, PACKAGES)?),
        ("NEXTEST_PROFILE", "vm".into()),
        (supervisor::WRAPPER, workspace.workspace_root.join("scripts/vm")),
    ];
    runner::run_serially(
        workspace,
        "all",
        &format!("test(/^cri::/) and test(/{name}/) and not test(/long_|later_/)"),
        &variables,
    )
}

/// Returns a file system for `scripts/vm` that has QEMU, and a Debian for arm64 in `arm64/root`.
pub(crate) fn ensure_arm64() -> Result<PathBuf> {
    ensure!(cfg!(target_arch = "x86_64"), "the virtual machine needs an x86-64 processor");
    command::run(Command::new("unshare").args(["--mount", "true"])).context("the virtual machine needs root")?;

    let dir = cache::dir()?.join("vm-arm64");
    let root = dir.join("root");
    let installed = dir.join("installed");
    let wanted = format!("{} {ARM64_EMULATOR} {ARM64_GUEST}", debian::RELEASE);

    let _lock = cache::lock("vm-arm64")?;
    if std::fs::read_to_string(&installed).ok().as_ref() != Some(&wanted) {
        eprintln!("Installing QEMU and Debian for arm64 into {}: a few minutes, only once", dir.display());
        debian::fetch_system(debian::RELEASE, &Vec::from_iter(ARM64_EMULATOR.split_whitespace()), &dir)?;
        debian::fetch_arm64_system(&Vec::from_iter(ARM64_GUEST.split_whitespace()), &root.join("arm64"))?;
        std::fs::write(&installed, wanted).with_context(|| format!("cannot write {}", installed.display()))?;
    }

    Ok(root)
}

//! `cargo xtask vm`: runs the tests of nodes on what most users have, each in a virtual machine of its own. `scripts/vm` boots it.

use anyhow::{Result, ensure};

use crate::workspace::Workspace;
use crate::{nodes, runner, timing};

/// The first release of Debian with containerd 2.
const RELEASE: &str = "forky";
const PACKAGES: &str =
    "dbus kmod libfaketime liblzma5 linux-image-amd64 nfs-kernel-server qemu-system-x86 systemd-sysv util-linux-extra";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only the tests whose name matches this regular expression.
    #[arg(default_value = ".")]
    name: String,
}

pub(crate) fn run(workspace: &Workspace, Args { name }: &Args) -> Result<()> {
    ensure!(cfg!(target_arch = "x86_64"), "the virtual machine needs an x86-64 processor");
    let variables = [
        (nodes::VARIABLE, nodes::ensure_system("vm", RELEASE, PACKAGES)?),
        ("NEXTEST_PROFILE", "vm".into()),
        (timing::WRAPPER, workspace.workspace_root.join("scripts/vm")),
    ];
    runner::run_serially(
        workspace,
        "all",
        &format!("test(/^cri::/) and test(/{name}/) and not test(/long_|later_/)"),
        &variables,
    )
}

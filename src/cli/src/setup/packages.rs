//! Checks for the programs that a host needs from its Linux distribution. Missing programs are installed with
//! `--install-packages`, and otherwise named in a hint.

use std::collections::BTreeSet;

use quilt_agent::{ContainerOptions, find_program};
use quilt_host::exit::{self, agent_error};
use quilt_host::output;

use super::Options;
use crate::system::run;

/// Checks that the host can run containers, after installing what is missing if the options ask for that.
pub(super) fn check_containers(containers: &ContainerOptions, options: &Options) -> anyhow::Result<()> {
    let missing: BTreeSet<&str> =
        quilt_agent::list_missing(containers).iter().flat_map(|it| it.packages).copied().collect();
    let can_install = !missing.is_empty() && find_program("apt-get").is_some();
    if can_install && options.install_packages {
        let missing = Vec::from_iter(missing);
        if options.dry_run {
            output::line(&format!("would install {}", missing.join(" ")));
            return Ok(());
        }
        install(&missing)?;
    }

    let offer = if can_install && !options.install_packages { "; or add --install-packages" } else { "" };
    let add_hints = |text: &str| format!("{text}{offer}; or run Pods as processes, with --runtime process");
    quilt_agent::check_host(containers).map_err(|error| exit::reworded(agent_error(error), add_hints))
}

/// Installs kubectl on request, and warns if it is missing: a cluster works without it. Debian 13 has it as a package,
/// and Ubuntu as a snap. Returns whether the host has it.
pub(super) fn check_kubectl(options: &Options) -> bool {
    let snap = |error| {
        find_program("snap").ok_or(error).and_then(|_| run("snap", &["install", "--classic", "kubectl"]).map(drop))
    };
    let why = match find_program("kubectl") {
        Some(_) => return true,
        None if !options.install_packages => "kubectl is not installed: repeat this with --install-packages".to_owned(),
        None => match install(&["kubectl"]).or_else(snap) {
            Ok(()) => return true,
            Err(error) => format!("cannot install kubectl ({}): use it on another machine", exit::first_line(&error)),
        },
    };

    output::note(&format!("warning: {why}, or get it from https://kubernetes.io/docs/tasks/tools/"));
    false
}

fn install(packages: &[&str]) -> anyhow::Result<()> {
    output::note(&format!("installing {}", packages.join(" ")));
    // A failed update is only a warning: the package source that cannot be reached may not be needed.
    if let Err(error) = run("apt-get", &["update"]) {
        output::note(&format!("warning: {}", exit::first_line(&error)));
    }

    // The lock timeout lets a new host finish its automatic updates. `--no-remove` keeps conflicting packages, such as
    // Docker's containerd.
    let command = "DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-remove --no-install-recommends -o DPkg::Lock::Timeout=300";
    run("env", &command.split(' ').chain(packages.iter().copied()).collect::<Vec<_>>()).map(drop)
}

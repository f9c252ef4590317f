//! `quiltd uninstall`: leaves the control plane, and removes the services, the Pods and the program. It keeps all
//! that could be the last copy of data.

use std::path::PathBuf;

use anyhow::Context;
use clap::ArgMatches;
use quilt_agent::{AgentError, Reset};
use quilt_host::config::{Role, host_path};
use quilt_host::exit::{Failure, Hinted, agent_error};
use quilt_host::output;

use super::draft::Draft;
use super::leave::{Leave, Membership, Scope};
use super::service::{PACKAGED_PROGRAM, PROGRAM, Service};
use crate::client::block_on;
use crate::confirm::Confirm;

/// The files that `install.sh` puts below `/usr/local/share`, besides the man pages. Each directory is listed after its
/// files.
const SHARED: &str = "bash-completion/completions/quiltd fish/vendor_completions.d/quiltd.fish zsh/site-functions/_quiltd \
    doc/quiltd/LICENSE doc/quiltd/THIRD-PARTY doc/quiltd \
    quiltd/alerts.yaml quiltd/dashboard.json quiltd/quiltd.service quiltd/quiltd-agent.service quiltd";

/// Remove quiltd from this host: its services, pods, images, network and program. Asks for confirmation.
///
/// If the control plane has other replicas, the host first leaves it: its replica is removed, its node is deleted, and
/// its admin key is revoked. That is refused if it would cost the majority. Use kubectl drain before. The replica's
/// data and backups, the data of PersistentVolumeClaims and the configuration stay, and their directories are printed.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd uninstall\n  quiltd uninstall --yes")]
pub(crate) struct Uninstall {
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    membership: Membership,
}

impl Uninstall {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let data_dir = |role| anyhow::Ok(Draft::open(role, &ArgMatches::default())?.settings.data_dir().to_owned());
        let services = [Service::open(Role::Agent)?, Service::open(Role::Server)?];
        services.iter().try_for_each(Service::check_own_settings)?;
        let node = data_dir(Role::Agent)?;
        let replica = data_dir(Role::Server)?;

        let leave = Leave::plan(Scope::Host, self.membership, &ArgMatches::default())?;
        self.confirm.ask(&leave.extend_question(
            "Stop quiltd on this host, kill its Pods, and remove its images and its program? Its data directories stay.",
        ))?;
        leave.run()?;
        output::line("removed the services");

        match Reset::open(&node) {
            Ok(Some(reset)) => {
                block_on(async { Box::pin(reset.remove_pods(output::line)).await.map_err(agent_error) })?;
            }
            Ok(None) | Err(AgentError::NoDataDirectory { .. }) => {}
            Err(error) => return Err(agent_error(error)),
        }

        // Do not remove the program while another agent's network exists, since only this program can remove that
        // network.
        if host_path("/sys/class/net/quiltvx").exists() {
            return Err(Failure::Refused(format!(
                "this host has the Pod network of an agent whose data is not in {}",
                node.display()
            )))
            .hint("stop that agent, set its data-dir in /etc/quiltd/agent.yaml, and repeat this command");
        }

        remove_program()?;
        let kept = [
            (replica, "the replica's state, keys and backups"),
            (node, "the node's identity, logs and claims"),
            (host_path("/etc/quiltd"), "the configuration"),
        ];
        for (directory, content) in kept.iter().filter(|(directory, _)| directory.exists()) {
            output::line(&format!("kept {}, which has {content}", directory.display()));
        }
        Ok(())
    }
}

/// Removes the man pages, the shared files and the program. The program goes last, so that the command can be repeated
/// after an error.
fn remove_program() -> anyhow::Result<()> {
    let share = host_path("/usr/local/share");
    let program = host_path(PROGRAM);
    let is_ours = |name: &str| name.strip_suffix(".1.gz").is_some_and(|page| page.split('-').next() == Some("quiltd"));
    let pages = std::fs::read_dir(share.join("man/man1")).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> =
        pages.filter(|page| is_ours(&page.file_name().to_string_lossy())).map(|page| page.path()).collect();
    paths.extend(SHARED.split(' ').map(|name| share.join(name)).chain([program.clone()]));

    let had_program = program.exists();
    for path in paths {
        if path.is_dir() {
            let _has_other_files = std::fs::remove_dir(path);
        } else {
            quilt_durable::remove_optional(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }

    if had_program {
        output::line(&format!("removed {}, its man pages and its completions", program.display()));
    }
    if host_path(PACKAGED_PROGRAM).exists() {
        output::line("the program belongs to a package; to remove it, run: dpkg --purge quiltd");
    }
    Ok(())
}

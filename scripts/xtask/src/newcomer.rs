//! `cargo xtask newcomer`: runs the README's commands as new users do, from a source archive and with an empty cache.
//! `scripts/first-hour` has the commands.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use clap::ValueEnum;
use quilt_build::command::capture_output;

use crate::needs::{Demand, Machine, Need, OnLack, find_program};
use crate::runner::check;
use crate::workspace::Workspace;
use crate::{kubectl, upgrade};

/// A shell command that lists the files of Debian's essential packages, and of the packages that `./scripts/dev`
/// installs.
const LIST_FILES: &str = r#"dpkg-query --show --showformat '${Essential} ${binary:Package}\n' | sed -n 's/^yes //p' |
    xargs dpkg-query --listfiles apt binutils curl g++ gcc make"#;

/// Programs that belong to no package, since they are links of Debian's alternatives system.
const ALTERNATIVES: [&str; 3] = ["awk", "c++", "cc"];

const AS_NOBODY: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];

/// The capabilities that Docker gives to a container.
const CONTAINER_CAPABILITIES: &str = "--bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,\
    +setpcap,+net_bind_service,+net_raw,+sys_chroot,+mknod,+audit_write,+setfcap";

/// The variables that a machine may need to reach the internet.
const INHERITED: [&str; 5] = ["http_proxy", "https_proxy", "no_proxy", "SSL_CERT_FILE", "CURL_CA_BUNDLE"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run as these users, or as all of them. They get the last commit, without later changes.
    users: Vec<User>,
    /// Keep the home directory of a user also if the commands pass.
    #[arg(long)]
    keep: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum User {
    /// A user without root.
    Ordinary,
    /// The root of an unprivileged container.
    Container,
    /// A user who has the crates and kubectl, but no network.
    Offline,
}

pub(crate) fn run(workspace: &Workspace, args: &Args) -> Result<()> {
    let Args { users, keep } = args;
    let needs = [Need::Root, Need::Clone, Need::parse("ip"), Need::parse("curl"), Need::parse("dpkg-query")];
    Machine::new(workspace, OnLack::Fail).provide(&needs, Demand::Requested)?;

    let users = if users.is_empty() { User::value_variants() } else { users };
    for user in users {
        // The home is in /var/tmp, because /tmp may be in memory.
        let home = capture_output(Command::new("mktemp").args(["--directory", "/var/tmp/quiltd-newcomer-XXXXXX"]))?;
        let home = PathBuf::from(home.trim());
        eprintln!("══ newcomer: {user:?}, in {}", home.display());

        let result = fill_home(workspace, *user, &home).and_then(|()| run_commands(*user, &home));
        result.with_context(|| format!("the first hour failed; its directory is kept: {}", home.display()))?;

        if !keep {
            std::fs::remove_dir_all(&home).with_context(|| format!("cannot remove {}", home.display()))?;
        }
    }
    Ok(())
}

/// Gives the user the sources, Rust, and the programs of a minimal Debian.
fn fill_home(workspace: &Workspace, user: User, home: &Path) -> Result<()> {
    let sources = home.join("quiltd");
    std::fs::create_dir(&sources)?;
    upgrade::unpack(workspace, "HEAD", &sources)?;

    // Copy the toolchain, because the original may be in a directory that only root can read.
    let sysroot = capture_output(workspace.command("rustc").arg("--print=sysroot"))?;
    let toolchain = home.join("rust");
    std::fs::create_dir(&toolchain)?;
    check(Command::new("cp").current_dir(sysroot.trim()).args(["--recursive", "bin", "lib"]).arg(toolchain))?;

    let programs = home.join("bin");
    std::fs::create_dir(&programs)?;
    link_programs(&programs)?;
    if user == User::Offline {
        std::fs::copy(kubectl::ensure()?, programs.join("kubectl")).context("cannot copy kubectl")?;
    }

    if user != User::Container {
        check(Command::new("chown").args(["--recursive", "--no-dereference", "65534:65534"]).arg(home))?;
    }
    Ok(std::fs::set_permissions(home, Permissions::from_mode(0o755))?)
}

fn link_programs(directory: &Path) -> Result<()> {
    let files = capture_output(Command::new("sh").args(["-c", LIST_FILES]))?;
    let packaged = files.lines().filter(|file| file.starts_with("/bin/") || file.starts_with("/usr/bin/"));

    for program in packaged.map(PathBuf::from).chain(ALTERNATIVES.into_iter().filter_map(find_program)) {
        let link = directory.join(program.file_name().context("a program has a name")?);
        if !link.is_symlink() {
            symlink(&program, link).with_context(|| format!("cannot link {}", program.display()))?;
        }
    }
    Ok(())
}

fn run_commands(user: User, home: &Path) -> Result<()> {
    let switch = match user {
        User::Ordinary => AS_NOBODY.to_vec(),
        User::Container => vec!["setpriv", "--inh-caps=-all", CONTAINER_CAPABILITIES],
        User::Offline => {
            check(prepare_command(&AS_NOBODY, home).args(["cargo", "fetch", "--locked", "--quiet"]))?;
            [&["unshare", "--net", "sh", "-ec", r#"ip link set lo up; exec "$@""#, "sh"][..], &AS_NOBODY].concat()
        }
    };

    check(prepare_command(&switch, home).arg("scripts/first-hour"))
}

/// Returns a command that runs its further arguments in the user's environment. `switch` is the command line that drops
/// the privileges.
fn prepare_command(switch: &[&str], home: &Path) -> Command {
    let mut command = Command::new(switch[0]);
    command.args(&switch[1..]).current_dir(home.join("quiltd")).stdin(Stdio::null());

    let home = home.display();
    command.args(["env", "-i", &format!("HOME={home}"), &format!("PATH={home}/rust/bin:{home}/bin")]);
    for name in INHERITED {
        if let Some(value) = std::env::var_os(name) {
            command.arg(format!("{name}={}", value.display()));
        }
    }
    command
}

//! [`Launch`]: builds the command that runs a program of the host as a container, with its arguments, its environment
//! and its directory. Also creates the symbolic links that stand in for volume mounts.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use quilt_durable as durable;
use quilt_values::well_known::NO_IMAGE;
use tokio::process::Command;

use crate::pod::Container;
use crate::runtime::process::keeper::{STDIN, STDIN_ONCE, TERMINAL, TTY};
use crate::runtime::process::output::ContainerPipes;
use crate::runtime::{ContainerConfig, Environment, Mount, StartError, StartReason, inside};

#[derive(Debug)]
pub(super) struct Launch<'a> {
    program: PathBuf,
    /// The arguments. The first is the name of the program as the container gives it.
    arguments: Vec<String>,
    environment: &'a Environment,
    directory: &'a Path,
}

impl<'a> Launch<'a> {
    /// Finds the executable by its path, or by its name in the `PATH` of the environment.
    pub(super) fn find(arguments: &[String], environment: &'a Environment, directory: &'a Path) -> Option<Self> {
        let name = arguments.first().filter(|name| !name.is_empty())?;
        let program = if name.contains('/') {
            Some(directory.join(name)).filter(|path| is_executable(path))?
        } else {
            let search = environment.get("PATH")?.split(':').filter(|entry| !entry.is_empty());
            search.map(|entry| directory.join(entry).join(name)).find(|path| is_executable(path))?
        };
        Some(Self { program, arguments: arguments.to_vec(), environment, directory })
    }

    pub(super) fn for_container(
        config: &'a ContainerConfig,
        image: &str,
        directory: &'a Path,
    ) -> Result<Self, StartError> {
        if !directory.is_dir() {
            let message = format!("working directory \"{}\" does not exist on this host", directory.display());
            return Err(io::Error::other(message).into());
        }

        let arguments = [config.command.as_slice(), &config.args].concat();
        Self::find(&arguments, &config.environment, directory).ok_or_else(|| StartError {
            reason: StartReason::Other("ImageNotRunnable"),
            message: not_runnable(arguments.first().map(String::as_str), image),
        })
    }

    /// Returns the command that runs the program directly, without a standard input.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        if let Some((name, arguments)) = self.arguments.split_first() {
            command.arg0(name).args(arguments);
        }
        command.env_clear().envs(self.environment).current_dir(self.directory).stdin(Stdio::null());
        command
    }

    /// Returns the command of a [keeper](crate::runtime::keeper), the parent process that starts the container and
    /// stores its exit code. `extras` are the keeper's options.
    pub(super) fn keeper_command(
        &self,
        keeper: &[OsString],
        extras: &[OsString],
        exit_file: &Path,
        pipes: ContainerPipes,
    ) -> io::Result<Command> {
        let mut command = command_of(keeper)?;
        command.args(extras).arg(exit_file);
        if extras.iter().any(|option| option == TTY) {
            // The keeper starts the container through a second keeper, which creates a session and then executes the
            // program. The first word of the keeper's command line is given twice: as the program to run, and as its
            // `argv[0]`.
            command.args(keeper.first()).args(keeper).arg(TERMINAL);
        }
        command.arg(&self.program).args(&self.arguments);

        command.env_clear().envs(self.environment).current_dir(self.directory);
        command.stdin(pipes.stdout).stdout(Stdio::piped()).stderr(pipes.stderr);
        Ok(command)
    }

    /// Returns the command for a client's `exec`, with `terminal` as all its standard streams.
    pub(super) fn terminal_command(&self, keeper: &[OsString], terminal: &OwnedFd) -> io::Result<Command> {
        let mut command = command_of(keeper)?;
        command.arg(TERMINAL).arg(&self.program).args(&self.arguments);
        command.env_clear().env("TERM", "xterm").envs(self.environment).current_dir(self.directory);
        command.stdin(terminal.try_clone()?).stdout(terminal.try_clone()?).stderr(terminal.try_clone()?);
        Ok(command)
    }
}

fn command_of(keeper: &[OsString]) -> io::Result<Command> {
    let (program, arguments) = keeper.split_first().ok_or_else(|| io::Error::other("the keeper has no command"))?;
    let mut command = Command::new(program);
    command.args(arguments);
    Ok(command)
}

/// Creates a link below `root` for each mount, because a container that is a process of the host has no mount
/// namespace. `pod` is the directory of the pod.
pub(super) fn link_mounts(mounts: &[Mount], root: &Path, pod: &Path) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot link a volume mount: {error}");
    durable::private_directory(root).map_err(failed)?;

    let mut links = Vec::new();
    for Mount { host_path, container_path, .. } in mounts {
        let link = inside(root, container_path.trim_start_matches('/')).filter(|link| link != root);
        links.push((link.ok_or_else(|| format!("mountPath \"{container_path}\" is not supported"))?, host_path));
    }

    // Outer mounts come first, because the link of a nested mount lies in the volume of the outer mount.
    links.sort();
    for (link, host_path) in links {
        let parent = link.parent().unwrap_or(root);
        durable::private_directory(parent).map_err(failed)?;
        if let Ok(target) = std::fs::read_link(&link) {
            if target == *host_path {
                continue;
            }
            // The existing link has another target. Replace it in two cases: its target does not exist, or the link
            // lies in the pod's directory and points outside it, as after the agent's data directory was copied. Any
            // other link is kept, and `symlink` below then fails. In particular, a working link in a volume outside the
            // pod's directory is kept, because it may belong to another program.
            let is_own = || parent.canonicalize().is_ok_and(|parent| parent.starts_with(pod));
            if !link.exists() || (is_own() && !target.starts_with(pod)) {
                std::fs::remove_file(&link).map_err(failed)?;
            }
        }

        symlink(host_path, &link).map_err(failed)?;
    }
    Ok(())
}

/// The options of the keeper for the standard input and the terminal of a container.
pub(super) fn extras(container: &Container, input: &Path) -> Vec<OsString> {
    let mut extras = Vec::new();
    if container.stdin {
        extras.push(if container.stdin_once { STDIN_ONCE } else { STDIN }.into());
        extras.push(input.into());
    }
    if container.tty {
        extras.push(TTY.into());
    }
    extras
}

/// Explains to the author of a specification why a container without an executable program does not run.
fn not_runnable(program: Option<&str>, image: &str) -> String {
    let not_pulled = format!("this agent runs programs of its host and does not pull image \"{image}\"");
    match program {
        None => format!("{not_pulled}: set a command that exists on the host"),
        // The control plane sets `NO_IMAGE` as a placeholder where the specification has no image, so the message does
        // not name it.
        Some(program) if image == NO_IMAGE => format!("\"{program}\" is not an executable on this host"),
        Some(program) => format!("\"{program}\" is not an executable on this host, and {not_pulled}"),
    }
}

fn is_executable(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Directories and files are mounted at their paths, with and without a slash at the end.
    #[test]
    fn volumes_are_linked_at_their_mount_paths() {
        let directory = tempfile::tempdir().expect("a directory");
        let [volume, file, root] = ["volume", "volume/a", "root"].map(|name| directory.path().join(name));
        std::fs::create_dir(&volume).expect("a directory");
        std::fs::write(&file, "content").expect("a file");
        let mounts =
            [(&volume, "/etc/first"), (&volume, "/etc/second/"), (&file, "/etc/third")].map(|(host_path, path)| {
                Mount { host_path: host_path.clone(), container_path: path.to_owned(), ..Mount::default() }
            });

        for _ in 0..2 {
            link_mounts(&mounts, &root, directory.path()).expect("linked, and again at a restart");
        }

        for path in ["etc/first/a", "etc/second/a", "etc/third"] {
            assert_eq!(std::fs::read_to_string(root.join(path)).ok().as_deref(), Some("content"), "{path}");
        }
    }

    /// The links are renewed after the agent's data directory was moved or copied, although after a copy their old
    /// targets still exist. A working link in a volume outside the pod's directory is never replaced.
    #[test]
    fn links_follow_a_moved_or_copied_directory() {
        let directory = tempfile::tempdir().expect("a directory");
        let [old, new, host] =
            ["old", "new", "host"].map(|name| directory.path().canonicalize().expect("it").join(name));
        let link = |pod: &Path, outer: PathBuf| {
            let mounts = [(pod.join("inner"), "/data/inner"), (outer, "/data")];
            let mounts = mounts.map(|(host_path, path)| Mount {
                host_path,
                container_path: path.to_owned(),
                ..Mount::default()
            });
            for mount in &mounts {
                std::fs::create_dir_all(&mount.host_path).expect("a directory");
            }
            link_mounts(&mounts, &pod.join("root"), pod)
        };

        for is_copy in [false, true] {
            link(&old, old.join("outer")).expect("linked");
            std::fs::rename(&old, &new).expect("moved");
            if is_copy {
                link(&old, old.join("outer")).expect("linked");
            }
            link(&new, new.join("outer")).expect("linked again");
            assert_eq!(new.join("root/data/inner").canonicalize().ok(), Some(new.join("inner")));
            std::fs::remove_dir_all(&new).expect("removed");
        }

        std::fs::create_dir(&host).expect("a directory");
        symlink(&old, host.join("inner")).expect("a link");
        assert!(link(&new, host.clone()).is_err());
        assert_eq!(std::fs::read_link(host.join("inner")).ok(), Some(old));
    }

    /// The message names the program and the image of the specification, and never the placeholder for a missing image.
    #[test]
    fn messages_name_what_the_user_wrote() {
        let none = not_runnable(Some("/bin/web"), NO_IMAGE);
        assert_eq!(none, "\"/bin/web\" is not an executable on this host");

        let both = not_runnable(Some("/bin/web"), "web:1");
        assert!(both.contains("\"/bin/web\""), "{both}");
        assert!(both.contains("\"web:1\""), "{both}");

        let image = not_runnable(None, "nginx");
        assert!(image.contains("\"nginx\""), "{image}");
        assert!(image.contains("set a command"), "{image}");
    }
}

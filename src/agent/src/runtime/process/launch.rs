//! [`Launch`]: the program, the arguments and the environment that result from a container's specification.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use quilt_objects::well_known::NO_IMAGE;
use tokio::process::Command;

use crate::assignment::Assignment;
use crate::keeper::{STDIN, STDIN_ONCE, TERMINAL, TTY};
use crate::pod::Container;
use crate::runtime::process::environment::{self, expand};
use crate::runtime::process::record::PodState;
use crate::runtime::process::volumes;

/// Reason and message of the `waiting` state of a container that cannot be started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LaunchError {
    pub(super) reason: &'static str,
    pub(super) message: Option<String>,
}

impl LaunchError {
    fn configuration(message: String) -> Self {
        Self { reason: "CreateContainerConfigError", message: Some(message) }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Launch {
    program: PathBuf,
    /// The first one is the name of the program as the container gives it.
    arguments: Vec<String>,
    environment: BTreeMap<String, String>,
    directory: PathBuf,
}

/// Resolves the references of a container, and creates its volumes.
pub(super) fn prepare(state: &PodState, assignment: &Assignment, container: &Container) -> Result<Launch, LaunchError> {
    let (config, directory) = (&state.config, state.directory.as_path());
    let pod = &assignment.pod;
    let (Some(materials), Some(tokens)) = (&assignment.materials, &assignment.tokens) else {
        return Err(LaunchError {
            reason: "ContainerCreating",
            message: Some("waiting for the control plane".to_owned()),
        });
    };
    if let Some(claim) = volumes::unbound_claim(pod, materials) {
        return Err(LaunchError {
            reason: "ContainerCreating",
            message: Some(format!("persistentvolumeclaim \"{claim}\" is not bound")),
        });
    }
    let node = config.node_fields();
    let volumes = state.volumes.create(pod, materials, tokens, node).map_err(LaunchError::configuration)?;
    let root = directory.join("containers").join(&container.name).join("root");

    let mut base = BTreeMap::from([
        ("PATH".to_owned(), config.search_path.clone()),
        ("HOSTNAME".to_owned(), pod.name.clone()),
        ("HOME".to_owned(), text(directory)),
        ("QUILT_POD_DIR".to_owned(), text(directory)),
        ("QUILT_ROOT".to_owned(), text(&root)),
        ("KUBERNETES_SERVICE_HOST".to_owned(), config.api.ip().to_string()),
        ("KUBERNETES_SERVICE_PORT".to_owned(), config.api.port().to_string()),
        ("KUBERNETES_SERVICE_PORT_HTTPS".to_owned(), config.api.port().to_string()),
    ]);
    if container.tty {
        base.insert("TERM".to_owned(), "xterm".to_owned());
    }
    for (volume, path) in &volumes {
        base.insert(volumes::variable(volume), text(path));
    }
    let environment = environment::build(base, pod, container, materials, node).map_err(LaunchError::configuration)?;
    volumes::link_mounts(container, &volumes, &root, &environment).map_err(LaunchError::configuration)?;

    let arguments: Vec<String> =
        container.command.iter().chain(&container.args).map(|argument| expand(argument, &environment)).collect();
    let working_dir = match container.working_dir.as_deref() {
        None | Some("") => directory.to_owned(),
        Some(path) => PathBuf::from(path),
    };
    if !working_dir.is_dir() {
        return Err(LaunchError {
            reason: "CreateContainerError",
            message: Some(format!("working directory \"{}\" does not exist on this host", working_dir.display())),
        });
    }
    let launch = Launch { program: PathBuf::new(), arguments, environment, directory: working_dir };
    launch.with_program(container)
}

impl Launch {
    fn with_program(mut self, container: &Container) -> Result<Self, LaunchError> {
        let program = self.arguments.first().and_then(|name| self.find(name));
        self.program = program.ok_or_else(|| {
            let name = self.arguments.first().map(String::as_str);
            LaunchError { reason: "ImageNotRunnable", message: Some(not_runnable(name, &container.image)) }
        })?;
        Ok(self)
    }

    /// Finds an executable by its path, or by its name in the container's `PATH`.
    fn find(&self, name: &str) -> Option<PathBuf> {
        if name.is_empty() {
            return None;
        }
        if name.contains('/') {
            let path = self.directory.join(name);
            return is_executable(&path).then_some(path);
        }
        let search = self.environment.get("PATH").map_or("", String::as_str);
        search
            .split(':')
            .filter(|directory| !directory.is_empty())
            .map(|directory| self.directory.join(directory).join(name))
            .find(|path| is_executable(path))
    }

    /// The command of the container.
    pub(super) fn command(&self, stdout: File, stderr: File) -> Command {
        let mut command = self.build(&self.program, &self.arguments);
        command.stdout(stdout).stderr(stderr);
        command
    }

    /// The command of a keeper that starts the container. See [`crate::keeper`] for its arguments and streams.
    pub(super) fn keeper_command(
        &self,
        keeper: &[OsString],
        extras: &[OsString],
        exit_file: &Path,
        stdout: File,
        stderr: File,
    ) -> Option<Command> {
        let (program, arguments) = keeper.split_first()?;
        let mut command = Command::new(program);
        command.args(arguments).args(extras).arg(exit_file);
        if extras.iter().any(|option| option == TTY) {
            // The container makes its own session.
            command.arg(program).args(keeper).arg(TERMINAL);
        }
        command.arg(&self.program).args(&self.arguments);
        command.env_clear().envs(&self.environment).current_dir(&self.directory);
        command.stdin(stdout).stdout(Stdio::piped()).stderr(stderr);
        Some(command)
    }

    /// A command of a probe or a hook, which runs in the environment of the container. `None` if it is not executable.
    pub(super) fn exec(&self, arguments: &[String]) -> Option<Command> {
        let program = self.find(arguments.first()?)?;
        let mut command = self.build(&program, arguments);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Some(command)
    }

    /// A command for a client, whose standard streams are all `terminal`. `None` if it is not executable.
    pub(super) fn exec_in_terminal(
        &self,
        keeper: &[OsString],
        arguments: &[String],
        terminal: &OwnedFd,
    ) -> io::Result<Option<Command>> {
        let Some(program) = arguments.first().and_then(|name| self.find(name)) else { return Ok(None) };
        let (keeper, options) = keeper.split_first().ok_or_else(|| io::Error::other("the keeper has no command"))?;
        let mut command = Command::new(keeper);
        command.args(options).arg(TERMINAL).arg(program).args(arguments);
        command.env_clear().env("TERM", "xterm").envs(&self.environment).current_dir(&self.directory);
        command.stdin(terminal.try_clone()?).stdout(terminal.try_clone()?).stderr(terminal.try_clone()?);
        Ok(Some(command))
    }

    fn build(&self, program: &Path, arguments: &[String]) -> Command {
        let mut command = Command::new(program);
        if let Some((name, arguments)) = arguments.split_first() {
            command.arg0(name).args(arguments);
        }
        command.env_clear().envs(&self.environment).current_dir(&self.directory).stdin(Stdio::null());
        command
    }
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

/// Why a container without an executable program does not run, for the people who wrote its specification.
fn not_runnable(program: Option<&str>, image: &str) -> String {
    let not_pulled = format!("this agent runs programs of its host and does not pull image \"{image}\"");
    match program {
        None => format!("{not_pulled}: set a command that exists on the host"),
        // The control plane sets this image where the specification has none.
        Some(program) if image == NO_IMAGE => format!("\"{program}\" is not an executable on this host"),
        Some(program) => format!("\"{program}\" is not an executable on this host, and {not_pulled}"),
    }
}

fn is_executable(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message names the program and the image of the specification, and never the placeholder for a missing image.
    #[test]
    fn messages_name_what_the_user_wrote() {
        let none = not_runnable(Some("/bin/web"), NO_IMAGE);
        assert_eq!(none, "\"/bin/web\" is not an executable on this host");
        let both = not_runnable(Some("/bin/web"), "web:1");
        assert!(both.contains("\"/bin/web\"") && both.contains("\"web:1\""), "{both}");
        let image = not_runnable(None, "nginx");
        assert!(image.contains("\"nginx\"") && image.contains("set a command"), "{image}");
    }
}

//! [`Service`]: installs, starts and removes the systemd unit of a replica or an agent. Also creates the Linux user of
//! replicas, and files that all users can read.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use quilt_host::config::{Role, host_path, other_root};
use quilt_host::exit::{self, Failure, Hinted, hinted};
use quilt_host::output;
use quilt_host::tls::files;

use crate::system::{change_owner, run};

const USER: &str = "quiltd";
/// The path of the program in the unit files.
pub(super) const PROGRAM: &str = "/usr/local/bin/quiltd";
pub(super) const PACKAGED_PROGRAM: &str = "/usr/bin/quiltd";
const HEADING: &str = "# Written by quiltd setup. Make your own changes with systemctl edit.\n";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The drop-ins that `quiltd setup` writes.
pub(super) const SETTINGS: &str = "00-setup.conf";
pub(super) const FLOATING_ADDRESS: &str = "floating-address.conf";

pub(super) struct Service {
    role: Role,
    program: PathBuf,
}

impl Service {
    pub(super) fn open(role: Role) -> anyhow::Result<Self> {
        if other_root().is_some() {
            return Ok(Self { role, program: PROGRAM.into() });
        }

        if !rustix::process::geteuid().is_root() {
            return Err(Failure::Refused("this command needs root".into())).hint("run it with sudo");
        }
        if run("systemctl", &["list-jobs"]).is_err() {
            return Err(Failure::Refused("this host does not run systemd".into()))
                .hint(format!("let your service manager run: quiltd {}", role.name()));
        }
        Ok(Self { role, program: std::env::current_exe()? })
    }

    pub(super) fn name(&self) -> &'static str {
        if self.role == Role::Server { "quiltd" } else { "quiltd-agent" }
    }

    fn unit(&self) -> PathBuf {
        host_path(&format!("/etc/systemd/system/{}.service", self.name()))
    }

    fn is_packaged(&self) -> bool {
        let has_unit = |lib| Path::new(&format!("{lib}/systemd/system/{}.service", self.name())).exists();
        self.program == Path::new(PACKAGED_PROGRAM) && ["/usr/lib", "/lib"].into_iter().any(has_unit)
    }

    /// Returns the text of the service's unit file if that is *foreign*, that is, not written by `quiltd setup`.
    fn read_foreign_unit(&self) -> Option<String> {
        files::read(&self.unit()).ok().filter(|text| !text.starts_with(HEADING))
    }

    /// Refuses if the unit of `quiltd setup` could not run this program, or would drop the settings of the present
    /// unit.
    pub(super) fn check_unit(&self) -> anyhow::Result<()> {
        let program = self.program.display();
        if ["/home", "/root", "/tmp", "/var/tmp"].iter().any(|hidden| self.program.starts_with(hidden)) {
            return Err(Failure::Refused(format!("a service cannot run {program}")))
                .hint(format!("install {program} {PROGRAM}, and use that"));
        }
        self.check_own_settings()
    }

    /// Refuses a unit with settings that the configuration files do not show.
    pub(super) fn check_own_settings(&self) -> anyhow::Result<()> {
        if self.read_foreign_unit().is_some_and(|text| text.contains(" --") || text.contains("\nEnvironment=")) {
            return Err(Failure::Refused(format!("{} has settings of its own", self.unit().display())))
                .hint(format!("move them to {}, and delete that unit", self.role.default_file().display()));
        }
        Ok(())
    }

    pub(super) fn is_running(&self) -> bool {
        run("systemctl", &["is-active", self.name()]).is_ok()
    }

    /// Writes the unit, unless quiltd's Debian package has installed it, and a drop-in with `lines`. Returns whether
    /// either has changed.
    pub(super) fn write_unit(&self, lines: &str) -> anyhow::Result<bool> {
        let unit = self.unit();
        let is_replaced = self.read_foreign_unit().is_some() || (self.is_packaged() && unit.exists());
        if is_replaced {
            let kept = unit.with_extension("service.old");
            files::rename(&unit, &kept)?;
            output::note(&format!("the former unit is now {}", kept.display()));
        }

        let text = match self.role {
            Role::Server => include_str!("../../../quiltd/systemd/quiltd.service"),
            Role::Agent => include_str!("../../../quiltd/systemd/quiltd-agent.service"),
        };
        let text = format!("{HEADING}{}", text.replace(PROGRAM, &self.program.display().to_string()));
        let is_new = !self.is_packaged() && write_shared(&unit, &text)?;
        let has_new_drop_in = self.write_drop_in(SETTINGS, &format!("[Service]\n{lines}"))?;
        Ok(has_new_drop_in || is_new || is_replaced)
    }

    pub(super) fn write_drop_in(&self, name: &str, text: &str) -> anyhow::Result<bool> {
        write_shared(&self.unit().with_extension("service.d").join(name), &format!("{HEADING}{text}"))
    }

    /// Enables the service, and runs `systemctl VERB`.
    pub(super) fn enable(&self, verb: &str) -> anyhow::Result<()> {
        run("systemctl", &["daemon-reload"])?;
        run("systemctl", &["enable", self.name()])?;
        run("systemctl", &[verb, self.name()]).map(drop).map_err(|error| self.explain(error, None))
    }

    /// Repeats `probe` until it succeeds. Fails if the service stops, or after `limit`.
    pub(super) fn wait<T>(
        &self,
        what: &str,
        limit: Duration,
        probe: impl Fn() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.wait_with_advice(what, limit, None, probe)
    }

    /// Works like [`Self::wait`]. If the time is up, the hint of the error begins with `advice`.
    pub(super) fn wait_with_advice<T>(
        &self,
        what: &str,
        limit: Duration,
        advice: Option<&str>,
        probe: impl Fn() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        output::note(&format!("waiting for {what}"));

        let started = Instant::now();
        loop {
            std::thread::sleep(POLL_INTERVAL);
            let outcome = probe();
            if !self.is_running() {
                return Err(self.explain(anyhow::anyhow!("the service {} has failed", self.name()), None));
            }
            match outcome {
                Ok(value) => return Ok(value),
                Err(error) if started.elapsed() >= limit => {
                    let text = format!("waited {limit:?} for {what}: {}", exit::first_line(&error));
                    return Err(self.explain(Failure::TimedOut(text).into(), advice));
                }
                Err(_) => {}
            }
        }
    }

    /// Adds to `error` the error and hint with which the service has ended, according to its log. If there are none,
    /// prints the end of the log.
    fn explain(&self, error: anyhow::Error, advice: Option<&str>) -> anyhow::Error {
        let log = run("journalctl", &["-u", self.name(), "-n", "10", "-o", "cat"]).unwrap_or_default();
        if let Some((_, last)) = format!("\n{log}").rsplit_once("\nerror: ")
            && !self.is_running()
        {
            let mut lines = last.lines();
            let own = anyhow::anyhow!("{}: {}", exit::first_line(&error), lines.next().unwrap_or_default());
            let hint = lines.find_map(|line| line.strip_prefix("hint: ")).unwrap_or("correct that");
            return hinted(own, format!("{hint}; then repeat quiltd setup, since systemd may keep trying until then"));
        }

        output::note(log.trim_end());
        let advice = advice.map(|advice| format!("{advice}; else ")).unwrap_or_default();
        hinted(error, format!("{advice}see journalctl -u {}; quiltd setup can be repeated", self.name()))
    }

    /// Stops the service, and removes its unit and the drop-ins of `quiltd setup`. A foreign unit is only renamed.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        let unit = self.unit();
        let drop_ins = self.unit().with_extension("service.d");
        if unit.exists() || self.is_packaged() {
            run("systemctl", &["disable", "--now", self.name()])?;
        }

        if self.read_foreign_unit().is_some() {
            files::rename(&unit, &unit.with_extension("service.old"))?;
        }
        for file in [unit, drop_ins.join(SETTINGS), drop_ins.join(FLOATING_ADDRESS)] {
            quilt_durable::remove_optional(&file).with_context(|| format!("cannot remove '{}'", file.display()))?;
        }
        let _has_others = std::fs::remove_dir(drop_ins);

        run("systemctl", &["daemon-reload"]).map(drop)
    }
}

/// Creates the user of replicas if it is missing, and gives it these directories.
pub(super) fn give_to_user(directories: &[&Path]) -> anyhow::Result<()> {
    if other_root().is_some() {
        return Ok(());
    }
    if run("id", &[USER]).is_err() {
        let options = "--system --user-group --no-create-home --home-dir /var/lib/quiltd --shell /usr/sbin/nologin";
        run("useradd", &options.split(' ').chain([USER]).collect::<Vec<_>>())?;
    }
    directories.iter().try_for_each(|directory| change_owner(directory, &format!("{USER}:")))
}

/// Creates a directory that all users can read, whatever the umask.
pub(super) fn create_shared_dir(path: &Path) -> anyhow::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    files::private_dir(path)?;
    Ok(missing.into_iter().try_for_each(|path| std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)))?)
}

/// Writes a file that all users can read, whatever the umask. Returns whether it has changed.
pub(super) fn write_shared(path: &Path, text: &str) -> anyhow::Result<bool> {
    if files::read(path).is_ok_and(|present| present == text) {
        return Ok(false);
    }
    path.parent().map_or(Ok(()), create_shared_dir)?;
    files::write_public(path, text.as_bytes())?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o644))?;
    Ok(true)
}

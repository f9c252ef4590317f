//! Keeps the configuration of the running process, and reloads it on SIGHUP. Only the log level can change without a
//! restart.

use parking_lot::Mutex;

use super::{Setting, Settings};
use crate::{exit, log};

struct Running {
    /// The settings from defaults, variables and flags, before the files were read.
    given: Settings,
    in_force: Settings,
}

static RUNNING: Mutex<Option<Running>> = Mutex::new(None);

/// Stores the settings of this process: those `given` without the files, and those `in_force` with them.
pub fn remember(given: Settings, in_force: Settings) {
    *RUNNING.lock() = Some(Running { given, in_force });
}

/// Returns the settings of this process with their sources, as text. It contains no secrets, because settings only name
/// the files that hold them.
pub fn describe_running() -> String {
    let line = |setting: &Setting| format!("{}: {}  # {}\n", setting.key(), setting.values.join(","), setting.origin());
    let running = RUNNING.lock();
    running.iter().flat_map(|it| &it.in_force.all).filter(|setting| !setting.values.is_empty()).map(line).collect()
}

/// Reads the files again, applies the log level, and logs which changes need a restart.
pub fn reload() {
    let Some(running) = &mut *RUNNING.lock() else {
        return tracing::info!("ignoring SIGHUP: configuration is read at start only; restart to apply a change");
    };
    if let Err(error) = running.reload() {
        tracing::error!("keeping the present configuration: {}", exit::first_line(&error));
    }
}

impl Running {
    fn reload(&mut self) -> anyhow::Result<()> {
        let read = self.given.read_files()?;
        if read.changed_keys(&self.in_force).is_empty() {
            tracing::info!("ignoring SIGHUP: the configuration has not changed");
        }

        for (present, new) in self.in_force.all.iter_mut().zip(&read.all) {
            if new.key() == "log" && new.values != present.values {
                log::set_configured(&new.values.concat())?;
                tracing::info!("the log level is now {}", new.values.concat());
                present.clone_from(new);
            }
        }

        let waiting = read.changed_keys(&self.in_force).join(", ");
        if !waiting.is_empty() {
            tracing::warn!("these settings change at the next restart: {waiting}; see quiltd operator restart");
        }
        Ok(())
    }
}

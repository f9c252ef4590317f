//! Passes the proxy variables of `quiltd setup` to the agent's service. Only root can read their file, because the URL of
//! a proxy may have a password.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use quilt_host::config::host_path;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::output;
use quilt_host::tls::files;
use quilt_values::env_file;

use super::service::create_shared_dir;

/// The agent uses these to reach the replicas, and its containerd to pull images.
const NAMES: [&str; 6] = ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "NO_PROXY", "no_proxy"];

/// Returns the file that `quiltd-agent.service` names.
fn file() -> PathBuf {
    host_path("/etc/quiltd/agent-proxy.env")
}

/// The proxy variables of this process, including empty ones.
pub(super) struct ProxyVariables(BTreeMap<&'static str, String>);

impl ProxyVariables {
    /// Reads the variables, and refuses a value that the file cannot hold.
    pub(super) fn read() -> anyhow::Result<Self> {
        let mut variables = BTreeMap::new();
        for name in NAMES {
            let Some(value) = std::env::var_os(name) else { continue };
            let value = value.into_string().ok().filter(|text| !text.contains(|c: char| c == '\'' || c.is_control()));
            let value = value
                .ok_or_else(|| {
                    Failure::Usage(format!("{name} has an apostrophe, a control character or invalid UTF-8"))
                })
                .hint("in a password, write such a character with %, as in %27 for an apostrophe")?;
            variables.insert(name, value);
        }
        Ok(Self(variables))
    }

    /// Replaces the stored variables. They stay if this process has none, because `sudo` and `ssh` drop variables.
    pub(super) fn store(&self) -> anyhow::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }

        let file = file();
        let set: Vec<_> = self.0.iter().filter(|(_, value)| !value.is_empty()).collect();
        if set.is_empty() {
            quilt_durable::remove_optional(&file)?;
            return Ok(());
        }

        let lines: Vec<_> = set.iter().map(|(name, value)| format!("{name}='{value}'\n")).collect();
        create_shared_dir(&host_path("/etc/quiltd"))?;
        files::write_private(&file, lines.concat().as_bytes())?;

        let names: Vec<_> = set.iter().map(|(name, _)| **name).collect();
        output::note(&format!("stored {} for the agent in {}", names.join(", "), file.display()));
        Ok(())
    }
}

/// Runs this command again with the stored variables, unless it has some of its own. Setup then reaches the replicas in
/// the same way as the agent.
pub(super) fn adopt_stored() -> anyhow::Result<()> {
    let file = file();
    if NAMES.iter().any(|name| std::env::var_os(name).is_some()) || !file.exists() {
        return Ok(());
    }

    let stored = env_file::parse(&files::read(&file)?);
    let mut stored = stored.map_err(|why| Failure::Usage(format!("in '{}', {why}", file.display())))?;
    stored.retain(|name, _| NAMES.contains(&name.as_str()));
    if stored.is_empty() {
        return Ok(());
    }

    let error = Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).envs(stored).exec();
    Err(error).context("cannot run setup with the agent's proxy")
}

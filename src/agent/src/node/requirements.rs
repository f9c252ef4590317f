//! The checks before an agent joins: its options are valid, the host has everything that the runtime needs, and no Pod
//! of another runtime is running.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quilt_durable as durable;
use quilt_network::Missing;
use quilt_network::dns::ResolvConf;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::control_plane::client::parse_server;
use crate::error::AgentError;
use crate::host::identity::DataDirectory;
use crate::host::storage_path;
use crate::options::{AgentOptions, ContainerOptions, RuntimeKind};
use crate::runtime::cri::containerd;
use crate::supervisor;

/// The file `cri.json`. A data directory has it as long as the host may have containers of its agent.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CriRecord {
    /// The socket of the container runtime. `None` for the agent's own containerd.
    pub(crate) socket: Option<PathBuf>,
}

impl CriRecord {
    pub(crate) const FILE: &str = "cri.json";

    pub(crate) fn read(data_dir: &Path) -> Result<Option<Self>, AgentError> {
        let path = data_dir.join(Self::FILE);
        let bytes = durable::read_optional(&path).map_err(AgentError::file(&path))?;
        let record = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
        record.map_err(|error| AgentError::Content { path, reason: error.to_string() })
    }

    fn write(&self, data_dir: &Path) -> Result<(), AgentError> {
        let path = data_dir.join(Self::FILE);
        let bytes = serde_json::to_vec(self).map_err(std::io::Error::other);
        bytes.and_then(|bytes| durable::replace(&path, &bytes)).map_err(AgentError::file(path))
    }

    /// Returns the flags with which the agent must run to manage these containers.
    fn flags(&self) -> String {
        let socket = self.socket.as_ref().map(|socket| format!(" --cri-socket {}", socket.display()));
        format!("--runtime cri{}", socket.unwrap_or_default())
    }
}

impl ContainerOptions {
    /// Checks the options.
    ///
    /// # Errors
    /// An option, or a file that it names, is invalid.
    pub fn check(&self) -> Result<(), AgentError> {
        let name = self.bridge_name.as_bytes();
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
        if name.len() > 15 || !name.first().is_some_and(u8::is_ascii_alphabetic) || !name.iter().all(is_plain) {
            let reason = "the name of a link is a letter and up to 14 letters, digits, dashes, dots and underscores";
            return Err(AgentError::Option { option: "--bridge-name", reason: reason.to_owned() });
        }

        if let Some(file) = self.resolv_conf.as_ref().filter(|file| ResolvConf::read(Some(file)).servers.is_empty()) {
            let reason = format!("expected a file with a line such as nameserver 10.0.0.1, not {}", file.display());
            return Err(AgentError::Option { option: "--resolv-conf", reason });
        }

        containerd::check_options(self)
    }
}

impl AgentOptions {
    /// Checks the options.
    ///
    /// # Errors
    /// An option is invalid.
    pub fn check(&self) -> Result<(), AgentError> {
        let refuse = |option, reason: &str| Err(AgentError::Option { option, reason: reason.to_owned() });
        if self.servers.is_empty() {
            return refuse("--server", "at least one server is required");
        }
        for server in &self.servers {
            parse_server(server)?;
        }

        if self.cluster.is_empty()
            || !self.cluster.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
        {
            return refuse("--cluster", "a cluster ID consists of letters, digits, dashes and underscores");
        }
        if let Some(name) = &self.name
            && (name.is_empty() || name.len() > 253)
        {
            return refuse("--name", "a node name must have 1 to 253 characters");
        }

        storage_path::check_root(&DataDirectory::without_lock(&self.data_dir), self.storage_path.as_deref())?;
        if self.heartbeat.is_zero() {
            return refuse("heartbeat", "the interval must not be zero");
        }

        if self.runtime == RuntimeKind::Cri {
            if self.address.is_some_and(|address| !address.is_ipv4() || address.is_loopback()) {
                return refuse("--address", "with --runtime cri a node needs an IPv4 address that is not loopback");
            }
            self.containers.check()?;
        }

        Ok(())
    }
}

/// Checks that this host can run containers.
///
/// # Errors
/// [`AgentError::Host`], which names everything that is missing.
pub fn check_host(options: &ContainerOptions) -> Result<(), AgentError> {
    let missing = list_missing(options);
    if missing.is_empty() { Ok(()) } else { Err(host_error(&missing)) }
}

/// Lists what this host lacks to run containers.
#[must_use]
pub fn list_missing(options: &ContainerOptions) -> Vec<Missing> {
    let mut missing = if options.socket.is_none() { containerd::check_host() } else { Vec::new() };
    missing.extend(quilt_network::check_host());
    missing
}

fn host_error(missing: &[Missing]) -> AgentError {
    let mut problems = Vec::new();
    let mut cures = Vec::new();
    let packages: BTreeSet<&str> = missing.iter().flat_map(|one| one.packages.iter().copied()).collect();

    if !packages.is_empty() {
        let packages = Vec::from_iter(packages).join(" ");
        cures.push(format!("run apt-get install --no-install-recommends {packages}"));
    }

    for one in missing {
        problems.push(one.what.as_str());
        if one.packages.is_empty() && !cures.contains(&one.cure) {
            cures.push(one.cure.clone());
        }
    }

    AgentError::Host {
        problem: format!("this host cannot run containers: {}", problems.join("; ")),
        cure: cures.join("; "),
    }
}

/// Checks the host, and records the runtime in the data directory.
pub(crate) async fn prepare(options: &AgentOptions, data: &DataDirectory) -> Result<(), AgentError> {
    let data_dir = data.join("");
    let socket = options.containers.socket.as_deref().map(std::path::absolute).transpose();
    let socket = socket.map_err(AgentError::file(&data_dir))?;
    let wanted = (options.runtime == RuntimeKind::Cri).then_some(CriRecord { socket });
    let before = CriRecord::read(&data_dir)?;

    // Refuse a change of the runtime: the old containers would keep running without an agent, beside new containers of
    // the same Pods.
    if let Some(before) = before.as_ref().filter(|before| Some(*before) != wanted.as_ref()) {
        return Err(AgentError::OtherRuntime { path: options.data_dir.clone(), flags: before.flags() });
    }

    let Some(wanted) = wanted else { return Ok(()) };
    check_host(&options.containers)?;
    if before.is_some() {
        return Ok(());
    }

    let directory = data.join("pods");
    let killed = tokio::task::spawn_blocking(move || supervisor::kill_processes(&directory)).await.unwrap_or_default();
    if killed > 0 {
        warn!(
            containers = killed,
            "the runtime has changed: killed the processes of pods, which restart as containers"
        );
    }

    wanted.write(&data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_of_links_are_refused() {
        let check = |name: &str| ContainerOptions { bridge_name: name.to_owned(), ..Default::default() }.check();
        assert!(check("br-pods_0.15abc").is_ok());
        for wrong in ["", "..", "-a", "a b", "a\nlink", "a/b", "br-pods_0.16abcd"] {
            assert!(check(wrong).expect_err(wrong).to_string().starts_with("invalid --bridge-name: "), "{wrong}");
        }
    }

    #[test]
    fn invalid_servers_are_refused() {
        let check = |server: &str| AgentOptions::new(vec![server.to_owned()], "c", "ca.crt", "data").check();
        for valid in ["https://10.0.0.1:6443", "https://cp-1", "https://[fd00::1]:6443/"] {
            assert!(check(valid).is_ok(), "{valid}");
        }

        for wrong in [
            "",
            "cp 1",
            "cp-1:6443",
            "10.0.0.1",
            "http://cp-1:6443",
            "https://",
            "https://cp-1:port",
            "https://cp-1/api",
            "https://cp-1?x",
            "https://me:word@cp-1",
        ] {
            let refused = check(wrong).expect_err(wrong).to_string();
            assert!(refused.starts_with("invalid --server: "), "{wrong}: {refused}");
            assert!(refused.contains(&format!("\"{wrong}\"")), "{wrong}: {refused}");
        }
    }
}

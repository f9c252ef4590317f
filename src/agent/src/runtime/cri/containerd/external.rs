//! Checks the external container runtime that `--cri-socket` names. Its configuration belongs to the host, and is never
//! changed.

use std::path::Path;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::host;
use crate::error::AgentError;
use crate::runtime::cri::api::{RuntimeStatusRequest, StatusResponse};
use crate::runtime::cri::client::{Client, once};

/// How long the runtime may take to become ready. It may be starting, or still reading the CNI file.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until the runtime is ready and uses `cni_file`. Returns whether systemd manages its cgroups.
pub(super) async fn check(socket: &Path, cni_file: &Path, subnet: Ipv4Net) -> Result<bool, AgentError> {
    let client = Client::new(socket);
    let deadline = Instant::now() + READY_TIMEOUT;

    loop {
        let checked = match once(client.runtime().status(RuntimeStatusRequest { verbose: true })).await {
            Ok(status) => check_status(&status, cni_file, subnet),
            Err(error) if error.code() == Code::Unimplemented => Err((
                "does not serve CRI v1".to_owned(),
                "use containerd 1.6 or later, and remove \"cri\" from disabled_plugins in its config.toml".to_owned(),
            )),
            Err(error) => Err((
                format!("does not answer: {}", error.message()),
                "start it, or leave out --cri-socket so that the agent runs a containerd of its own".to_owned(),
            )),
        };

        match checked {
            Ok(uses_systemd) => return Ok(uses_systemd),
            Err((problem, cure)) if Instant::now() > deadline => {
                return Err(AgentError::Host {
                    problem: format!("the runtime at {} {problem}", socket.display()),
                    cure,
                });
            }
            Err(_not_yet) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Checks the runtime's status, and returns whether systemd manages its cgroups. The error is a problem and how to fix
/// it. The checks of the runtime's configuration apply only to containerd, because no other runtime shows its
/// configuration in the status.
fn check_status(status: &StatusResponse, cni_file: &Path, subnet: Ipv4Net) -> Result<bool, (String, String)> {
    let config = status.info.get("config").and_then(|config| serde_json::from_str::<Value>(config).ok());
    let config = config.unwrap_or_default();

    let failed = |name: &str| {
        let mut conditions = status.status.iter().flat_map(|status| &status.conditions);
        conditions.find(|condition| condition.r#type == name && !condition.status).map(|failed| failed.message.clone())
    };
    if let Some(message) = failed("RuntimeReady") {
        return Err((format!("is not ready: {message}"), "see its log".to_owned()));
    }

    let has_other_network = status.info.get("cniconfig").is_some_and(|cni| !cni.contains(&subnet.trunc().to_string()));
    let other_network = has_other_network.then(|| format!("its CNI configuration lacks the node's subnet {subnet}"));
    if let Some(message) = failed("NetworkReady").or(other_network) {
        let directory = config["cni"]["confDir"].as_str().unwrap_or("/etc/cni/net.d");
        let cure = format!("run ln -s {} {directory}/00-quilt.conflist, and restart the runtime", cni_file.display());
        return Err((format!("cannot connect pods: {message}"), cure));
    }

    let directories = config["cni"]["binDirs"].as_array().into_iter().flatten().chain([&config["cni"]["binDir"]]);
    let directories: Vec<&str> = directories.filter_map(Value::as_str).filter(|path| !path.is_empty()).collect();
    if !directories.is_empty() && !directories.iter().any(|path| Path::new(path).join("ptp").exists()) {
        let cure = match host::cni_directory() {
            Some(found) => format!("set cni.bin_dir = \"{found}\" in its config.toml, and restart it"),
            None => "install the CNI plugins there".to_owned(),
        };
        return Err((format!("finds no CNI plugin ptp in {}", directories.join(", ")), cure));
    }

    let Some(default) = config["containerd"]["defaultRuntimeName"].as_str() else { return Ok(host::runs_systemd()) };
    Ok(config["containerd"]["runtimes"][default]["options"]["SystemdCgroup"] == true)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_network_and_the_cgroup_driver_are_read_from_the_status() {
        let check = |loaded: &str, systemd: bool| {
            let runtimes = json!({"runc": {"options": {"SystemdCgroup": systemd}}});
            let config =
                json!({"cni": {"confDir": "/cni"}, "containerd": {"defaultRuntimeName": "runc", "runtimes": runtimes}});
            let info = [("config".to_owned(), config.to_string()), ("cniconfig".to_owned(), loaded.to_owned())];
            let status = StatusResponse { info: info.into_iter().collect(), ..StatusResponse::default() };
            check_status(&status, Path::new("/data/quilt.conflist"), "10.42.1.0/24".parse().expect("a subnet"))
        };

        assert_eq!(check(r#"{"subnet": "10.42.1.0/24"}"#, true), Ok(true));
        assert_eq!(check(r#"{"subnet": "10.42.1.0/24"}"#, false), Ok(false));

        let (problem, cure) = check(r#"{"subnet": "10.88.0.0/16"}"#, true).expect_err("another network");
        assert!(problem.ends_with("lacks the node's subnet 10.42.1.0/24"), "{problem}");
        assert!(cure.contains("ln -s /data/quilt.conflist /cni/00-quilt.conflist"), "{cure}");
    }
}

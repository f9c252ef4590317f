//! Mounts exports of NFS servers with the host's `mount.nfs`, which also starts the services that older NFS versions
//! need.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use crate::host::mounts;

const PROGRAMS: [&str; 2] = ["/usr/sbin/mount.nfs", "/sbin/mount.nfs"];
/// The time limit for `mount.nfs`. By itself it would try for two minutes, and print nothing meanwhile.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Mounts the export at `target`, unless something is mounted there.
pub(super) async fn mount(server: &str, path: &str, options: &[String], target: &Path) -> Result<(), String> {
    let source = name_source(server, path)?;
    let failed = |error: std::io::Error| format!("cannot mount {source}: {error}");
    if mounts::is_listed(target).map_err(failed)? {
        return Ok(());
    }

    let program = PROGRAMS.into_iter().find(|program| Path::new(program).exists());
    let program = program.ok_or("this node has no mount.nfs: install the package nfs-common, or nfs-utils")?;
    mounts::create_directory(target).await.map_err(failed)?;

    let mut command = Command::new(program);
    // Replace the option `bg` by `fg`. With `bg`, the program would succeed without a mount, and the Pod would write to
    // the node's disk.
    let options = options.iter().map(String::as_str).filter(|option| *option != "bg").chain(["fg"]);
    command.arg(&source).arg(target).args(["-o", &Vec::from_iter(options).join(",")]);

    let output = timeout(TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output.map_err(|_elapsed| format!("the NFS server {server} does not answer"))?.map_err(failed)?;
    if output.status.success() && mounts::is_listed(target).map_err(failed)? {
        return Ok(());
    }

    Err(format!("cannot mount {source}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

/// Formats `server:path` for `mount.nfs`. Any user who may create Pods chooses both, so the server is validated to keep
/// it from becoming an option.
fn name_source(server: &str, path: &str) -> Result<String, String> {
    let host = server.trim_start_matches('[').trim_end_matches(']');
    let is_name = !host.is_empty() && !host.starts_with('-');
    if host.parse::<std::net::Ipv6Addr>().is_ok() {
        Ok(format!("[{host}]:{path}"))
    } else if is_name && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        Ok(format!("{host}:{path}"))
    } else {
        Err(format!("nfs.server must be a host name or an IP address, and not {server:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_a_name_or_an_address() {
        for (server, expected) in [("nas-1.example", "nas-1.example:/a"), ("::1", "[::1]:/a"), ("[::1]", "[::1]:/a")] {
            assert_eq!(name_source(server, "/a").as_deref(), Ok(expected));
        }

        for server in ["", "-oremount", "a,b", "a b", "a:/other", "/dev/sda"] {
            assert!(name_source(server, "/a").is_err(), "{server}");
        }
    }
}

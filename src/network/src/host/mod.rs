//! Access to the host's kernel and programs: checks that the needed programs exist, runs them, sets sysctls, and
//! removes the node's network again. *The table* is the agent's nftables table `ip quilt`.

pub(crate) mod firewall;
pub(crate) mod links;
pub(crate) mod listeners;
pub(crate) mod messages;
pub(crate) mod netfilter;
pub(crate) mod netlink;
pub(crate) mod routes;

use std::env::{split_paths, var_os};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use quilt_durable as durable;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::rules::DELETE_TABLE;

/// The directories that are searched after `PATH`, which often lacks them.
const PROGRAM_DIRECTORIES: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(120);
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The length limit for error messages. `nft` repeats the line with the error, which can contain every Service.
const ERROR_CHARS_MAX: usize = 400;

pub(crate) const FORWARDING: &str = "ipv4/ip_forward";
const ROUTE_LOCALNET: &str = "ipv4/conf/all/route_localnet";
/// This file exists in the node's state directory if the agent has switched the sysctl `route_localnet` on. Removing
/// the network then switches the sysctl off again.
const ROUTE_LOCALNET_FILE: &str = "route_localnet";

/// A requirement that the host does not meet: `what` is wrong, and `cure` says how to fix it.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{what}: {cure}")]
pub struct Missing {
    pub what: String,
    pub cure: String,
    /// The Debian and Ubuntu packages that fix it, if any do.
    pub packages: &'static [&'static str],
}

impl Missing {
    pub(crate) fn new(what: impl Into<String>, cure: impl Into<String>) -> Self {
        Self { what: what.into(), cure: cure.into(), packages: &[] }
    }
}

/// Returns the programs that this host lacks. It changes nothing, and needs no privileges.
#[must_use]
pub fn check_host() -> Vec<Missing> {
    let packages: [(&'static [&'static str], &[&str]); 2] = [(&["nftables"], &["nft"]), (&["iproute2"], &["tc"])];
    let missing = packages.into_iter().filter_map(|(packages, programs)| {
        let program = programs.iter().find(|program| find_program(program).is_none())?;
        let cure = format!("install it: apt-get install {}", packages.join(" "));
        Some(Missing { what: format!("the program {program} is not installed"), cure, packages })
    });
    missing.collect()
}

/// Removes the links, the routes and the table of the node that has its state in `directory`, and the directory. The
/// network of another agent is left alone.
///
/// # Errors
/// A program is missing, or fails.
pub async fn remove_all(directory: &Path) -> Result<(), Missing> {
    if !directory.exists() {
        return Ok(());
    }

    let remove = async {
        let netlink = netlink::Netlink::open()?;
        let links = links::list().await?;
        let owner = links::owner(&links);
        if owner.is_none_or(|owner| owner == links::alias(directory)) {
            let _lock = wait_for_lock().await?;
            if owner.is_some() && directory.join(ROUTE_LOCALNET_FILE).exists() {
                set_sysctl(ROUTE_LOCALNET, "0")?;
            }
            routes::remove(&netlink).await?;
            links::remove(&netlink, links.iter()).await?;
            run("nft", &["-f", "-"], DELETE_TABLE).await?;
        }
        durable::remove_dir(directory).map_err(|error| format!("{}: {error}", directory.display()))
    };

    remove.await.map_err(|error| {
        Missing::new(format!("cannot remove the network of pods: {error}"), "stop the agent, and run this as root")
    })
}

/// Takes the lock that allows changing the table and the routes. It is an abstract socket, which can be bound only once
/// in a network namespace.
pub(crate) fn lock() -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name("quiltd-network")?)
}

/// Waits for the lock that `lock` takes.
///
/// The agent's task that maintains the network may have been told to stop but still hold the lock, and would restore
/// the table and the routes that the caller is about to remove.
async fn wait_for_lock() -> Result<UnixDatagram, String> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match lock() {
            Err(_) if Instant::now() < deadline => sleep(LOCK_RETRY_INTERVAL).await,
            result => return result.map_err(|error| format!("an agent still uses it ({error})")),
        }
    }
}

/// Lets node ports and host ports answer at 127.0.0.1. The table must exist first, because it keeps other hosts from
/// reaching that address.
pub(crate) fn route_localnet(directory: &Path) -> Result<(), String> {
    if sysctl(ROUTE_LOCALNET).as_deref() == Some("0") {
        durable::replace(&directory.join(ROUTE_LOCALNET_FILE), b"").map_err(|error| error.to_string())?;
    }
    set_sysctl(ROUTE_LOCALNET, "1")
}

/// Reads a kernel setting. `name` is a path below `/proc/sys/net`.
pub(crate) fn sysctl(name: &str) -> Option<String> {
    Some(std::fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?.trim().to_owned())
}

/// Changes a kernel setting. It does nothing if the kernel has no such setting.
pub(crate) fn set_sysctl(name: &str, value: &str) -> Result<(), String> {
    if sysctl(name).is_none_or(|current| current == value) {
        return Ok(());
    }
    std::fs::write(format!("/proc/sys/net/{name}"), value)
        .map_err(|error| format!("cannot set net.{} to {value}: {error}", name.replace('/', ".")))
}

/// Raises the conntrack timeout of half-closed TCP connections to an hour, as kube-proxy does. A client may close its
/// side, and then wait long for its answer.
pub(crate) fn keep_half_closed_connections() {
    const TIMEOUT: &str = "netfilter/nf_conntrack_tcp_timeout_close_wait";
    let is_too_short = sysctl(TIMEOUT).and_then(|secs| secs.parse::<u32>().ok()).is_some_and(|secs| secs < 3600);
    if !is_too_short {
        return;
    }

    if let Err(error) = set_sysctl(TIMEOUT, "3600") {
        tracing::warn!(%error, "half-closed connections through Services end early");
    }
}

/// Whether the host has this address. No packet is sent. The socket is also connected, because with `ip_nonlocal_bind`
/// binding always succeeds.
pub(crate) fn has_address(address: std::net::Ipv4Addr) -> bool {
    std::net::UdpSocket::bind((address, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}

/// Returns the directories of `PATH`, followed by the usual system directories.
#[must_use]
pub fn search_path() -> Vec<PathBuf> {
    let path = var_os("PATH").unwrap_or_default();
    let directories = split_paths(&path).chain(split_paths(PROGRAM_DIRECTORIES));
    directories.filter(|directory| directory.is_absolute()).collect()
}

#[must_use]
pub fn find_program(name: &str) -> Option<PathBuf> {
    search_path().into_iter().map(|directory| directory.join(name)).find(|path| is_program(path))
}

#[must_use]
pub fn is_program(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Runs a program with `input`, and returns its standard output or the reason why it has failed.
pub(crate) async fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let running = async {
        let mut child = Command::new(find_program(program).unwrap_or_else(|| program.into()))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let stdin = child.stdin.take();
        let write = async move {
            if let Some(mut stdin) = stdin {
                let _its_status_says_why = stdin.write_all(input.as_bytes()).await;
            }
        };
        tokio::join!(write, child.wait_with_output()).1
    };

    let output = timeout(PROGRAM_TIMEOUT, running).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let errors = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(format!("{program} failed: {}", errors.chars().take(ERROR_CHARS_MAX).collect::<String>()))
}

async fn run_json<T: DeserializeOwned>(program: &str, arguments: &[&str]) -> Result<T, String> {
    serde_json::from_str(&run(program, arguments, "").await?)
        .map_err(|error| format!("{program} {} printed invalid JSON: {error}", arguments.join(" ")))
}

/// Runs a batch of `tc` commands, and continues after one that fails.
async fn run_tc(commands: &[String]) -> Result<(), String> {
    if commands.is_empty() {
        return Ok(());
    }

    let input = commands.join("\n") + "\n";
    let Err(error) = run("tc", &["-force", "-batch", "-"], &input).await else { return Ok(()) };

    // `tc` names the failed command by its line number. Show the command instead.
    let failed = error.split_once("Command failed -:").and_then(|(reason, rest)| {
        let line: usize = rest.split(' ').next()?.parse().ok()?;
        Some(format!("{reason}({})", commands.get(line.checked_sub(1)?)?))
    });
    Err(failed.unwrap_or(error))
}

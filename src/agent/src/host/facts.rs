//! Finds the name, address, software and capacity of this host, mostly by reading `/proc`.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use procfs::{Current, LoadAverage};
use quilt_api_types::Strings;
use quilt_api_types::agents::SystemInfo;
use reqwest::Url;
use tokio::net::UdpSocket;

use crate::error::AgentError;

/// The hostname in lower case, which is the default name of a node.
pub(crate) fn name() -> Result<String, AgentError> {
    let path = "/proc/sys/kernel/hostname";
    let text = std::fs::read_to_string(path).map_err(AgentError::file(path))?;
    let name = text.trim().to_lowercase();

    if name.is_empty() {
        return Err(AgentError::Option {
            option: "--name",
            reason: "it is required on a host without a hostname".to_owned(),
        });
    }

    Ok(name)
}

/// Returns the local address of a connection to one of the servers, or else the loopback address. Nothing is sent:
/// connecting a datagram socket only chooses a route.
pub(crate) async fn detect_address(servers: &[Url]) -> IpAddr {
    for server in servers {
        let (Some(host), Some(port)) = (server.host_str(), server.port_or_known_default()) else {
            continue;
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let Ok(candidates) = tokio::net::lookup_host((host, port)).await else {
            continue;
        };

        for candidate in candidates {
            let wildcard: IpAddr =
                if candidate.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { std::net::Ipv6Addr::UNSPECIFIED.into() };
            let Ok(socket) = UdpSocket::bind((wildcard, 0)).await else {
                continue;
            };
            if socket.connect(candidate).await.is_ok()
                && let Ok(local) = socket.local_addr()
            {
                return local.ip();
            }
        }
    }

    Ipv4Addr::LOCALHOST.into()
}

/// Whether the host has this address. Nothing is sent. The socket is also connected, because with `ip_nonlocal_bind`
/// binding always succeeds.
pub(crate) fn has_address(address: IpAddr) -> bool {
    use std::io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};

    let connected = std::net::UdpSocket::bind((address, 0)).and_then(|socket| socket.connect(socket.local_addr()?));
    !connected.is_err_and(|error| matches!(error.kind(), AddrNotAvailable | InvalidInput | NetworkUnreachable))
}

/// The capacity of the node, as Kubernetes quantities.
pub(crate) fn capacity(data_dir: &Path, pods_max: u16) -> Strings {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let mut capacity = Strings::from([("cpu".into(), cpus.to_string()), ("pods".into(), pods_max.to_string())]);

    if let Some(kibibytes) = memory_kib() {
        capacity.insert("memory".into(), format!("{kibibytes}Ki"));
    }
    if let Ok(disk) = rustix::fs::statvfs(data_dir) {
        let kibibytes = disk.f_blocks.saturating_mul(disk.f_frsize) / 1024;
        capacity.insert("ephemeral-storage".into(), format!("{kibibytes}Ki"));
    }

    capacity
}

pub(crate) fn memory_kib() -> Option<u64> {
    memory_line(&read_text("/proc/meminfo")?, "MemTotal:")
}

/// Returns the number of threads that exist on this host. Each of them uses a process ID.
pub(crate) fn count_threads() -> Option<u64> {
    Some(LoadAverage::current().ok()?.max.into())
}

/// Returns the kernel's limit for process IDs.
pub(crate) fn read_pid_max() -> Option<u64> {
    procfs::sys::kernel::pid_max().ok()?.try_into().ok()
}

/// The software of the host, without the version of the runtime.
pub(crate) fn system() -> SystemInfo {
    let release = read_text("/etc/os-release").or_else(|| read_text("/usr/lib/os-release")).unwrap_or_default();
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let (major, minor) = quilt_values::well_known::KUBERNETES_VERSION;

    SystemInfo {
        os_image: name.unwrap_or("Linux").trim_matches(['"', '\'']).to_owned(),
        kernel_version: read_text("/proc/sys/kernel/osrelease").unwrap_or_default(),
        container_runtime_version: String::new(),
        kubelet_version: format!("v{major}.{minor}.0+quilt.{}", env!("CARGO_PKG_VERSION")),
        machine_id: read_text("/etc/machine-id").unwrap_or_default(),
        boot_id: read_text("/proc/sys/kernel/random/boot_id").unwrap_or_default(),
    }
}

/// The text of a file without white space at its ends.
pub(crate) fn read_text(path: impl AsRef<Path>) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

/// Returns a field of `/proc/meminfo`, in KiB.
///
/// The `procfs` crate is not used, because it rejects the whole file if a field such as `Slab` is missing, as in the
/// sandbox gVisor. The node would then have no memory capacity.
pub(crate) fn memory_line(meminfo: &str, field: &str) -> Option<u64> {
    let line = meminfo.lines().find(|line| line.starts_with(field))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// Converts the kernel's clock ticks to CPU time.
pub(crate) fn cpu_time(ticks: u64) -> Duration {
    Duration::from_secs(ticks) / u32::try_from(rustix::param::clock_ticks_per_second().max(1)).unwrap_or(u32::MAX)
}

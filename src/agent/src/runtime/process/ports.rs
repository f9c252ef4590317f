//! Connects to the ports of a pod whose containers are processes, for port forwarding.
//!
//! These pods share the network of the host with each other and with other programs. So a port belongs to a pod only if
//! one of its processes listens there.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use procfs::FromReadSI;
use procfs::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs::process::FDTarget;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::runtime::process::table::{FirstProcess, ProcessTable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the parallel lookups of addresses, because each lookup reads a file of every process on the host.
static LOOKUPS: Semaphore = Semaphore::const_new(2);

/// Connects to a port on which a process of these containers listens.
///
/// # Errors
/// None of their processes listens there, or it does not accept the connection.
pub(super) async fn connect(containers: Vec<FirstProcess>, port: u16) -> io::Result<TcpStream> {
    let addresses = {
        let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
        // The lookup blocks, so it gets its own thread. It keeps the permit even if the caller stops waiting.
        let lookup = move || {
            let _permit = permit;
            addresses_of(containers, port)
        };
        tokio::task::spawn_blocking(lookup).await?
    };

    let mut result = Err(io::ErrorKind::ConnectionRefused.into());
    for address in addresses {
        result = match timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => Err(error),
            Err(_elapsed) => Err(io::ErrorKind::TimedOut.into()),
        };
    }
    result
}

/// The addresses that lead to the containers at this port.
fn addresses_of(containers: Vec<FirstProcess>, port: u16) -> Vec<IpAddr> {
    let mut listeners: HashMap<_, _> =
        listening_sockets("self").filter(|(_, address)| address.port() == port).collect();
    if listeners.is_empty() {
        return Vec::new();
    }

    let mut own = Vec::new();
    for (pid, ..) in ProcessTable::read().find_processes(containers) {
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let sockets = files.filter_map(|file| socket(std::fs::read_link(file.path()).ok()?.to_str()?));
        own.extend(sockets.filter_map(|socket| listeners.remove(&socket)).map(|address| address.ip()));
    }

    let others: Vec<IpAddr> = listeners.values().map(SocketAddr::ip).collect();
    reachable(&own, &others)
}

/// Returns the inodes and addresses of the TCP sockets that listen in the network namespace of `process`, which is a
/// PID or `self`.
pub(crate) fn listening_sockets(process: &str) -> impl Iterator<Item = (u64, SocketAddr)> {
    ["tcp", "tcp6"].into_iter().flat_map(move |table| {
        let table = TcpNetEntries::from_file(format!("/proc/{process}/net/{table}"), procfs::current_system_info());
        let entries = table.map(|table| table.0).unwrap_or_default();
        entries.into_iter().filter_map(|entry| listener(&entry))
    })
}

/// Returns the addresses that reach sockets listening on `own` addresses, without reaching one of the `others`.
fn reachable(own: &[IpAddr], others: &[IpAddr]) -> Vec<IpAddr> {
    let v4 = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let v6 = IpAddr::V6(Ipv6Addr::LOCALHOST);
    let is_others = |address: &IpAddr| {
        others.iter().any(|other| other == address || other.is_unspecified() && other.is_ipv4() == address.is_ipv4())
    };

    let candidates = own.iter().flat_map(|address| match address {
        IpAddr::V4(any) if any.is_unspecified() => vec![v4],
        // A socket on `::` usually accepts both families, and the host may have no IPv6, so try both loopback
        // addresses.
        IpAddr::V6(any) if any.is_unspecified() => vec![v4, v6],
        one => vec![*one],
    });
    let candidates: BTreeSet<IpAddr> = candidates.filter(|address| !is_others(address)).collect();
    candidates.into_iter().collect()
}

/// The inode of a socket, from the target of a link in `/proc/PID/fd`.
fn socket(target: &str) -> Option<u64> {
    match target.parse() {
        Ok(FDTarget::Socket(inode)) => Some(inode),
        _ => None,
    }
}

/// Returns the inode and the address of a socket, if it listens. An IPv4-mapped address is returned as IPv4.
fn listener(entry: &TcpNetEntry) -> Option<(u64, SocketAddr)> {
    if entry.state != TcpState::Listen {
        return None;
    }

    let address = entry.local_address;
    Some((entry.inode, SocketAddr::new(address.ip().to_canonical(), address.port())))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::runtime::process::table::start_ticks;

    /// Returns the listener in a table that has a header and one socket.
    fn find_listener(address: &str, state: &str) -> Option<(u64, SocketAddr)> {
        let text = format!(
            "  sl  local_address rem_address   st tx_queue\n\
             0: {address} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000  1000 0 4711 1 0 100"
        );
        let table = TcpNetEntries::from_read(text.as_bytes(), procfs::current_system_info()).expect("a table");
        table.0.iter().find_map(listener)
    }

    #[test]
    fn listening_sockets_are_read() {
        let found = |address: &str| find_listener(address, "0A").map(|(inode, address)| (inode, address.to_string()));
        // The addresses below are in the byte order of a little-endian host.
        if cfg!(target_endian = "little") {
            assert_eq!(found("0100007F:1F90"), Some((4711, "127.0.0.1:8080".to_owned())));
            assert_eq!(found("00000000000000000000000001000000:0050"), Some((4711, "[::1]:80".to_owned())));
            assert_eq!(found("0000000000000000FFFF00000100007F:0050"), Some((4711, "127.0.0.1:80".to_owned())));
        }

        assert_eq!(find_listener("0100007F:1F90", "01"), None, "a connection");
        assert_eq!(socket("socket:[4711]"), Some(4711));
        assert_eq!(socket("/dev/null"), None);
    }

    /// A socket that listens on all addresses is reached at the loopback address, unless that address leads to the
    /// socket of another program.
    #[test]
    fn sockets_of_others_are_not_reached() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        for (own, others, expected) in [
            (&["0.0.0.0"][..], &[][..], &["127.0.0.1"][..]),
            (&["::"], &[], &["127.0.0.1", "::1"]),
            (&["::"], &["127.0.0.1"], &["::1"]),
            (&["::"], &["0.0.0.0"], &["::1"]),
            (&["10.0.0.7"], &["127.0.0.1"], &["10.0.0.7"]),
            (&["0.0.0.0"], &["127.0.0.1"], &[]),
            (&["0.0.0.0"], &["0.0.0.0"], &[]),
            (&[], &["0.0.0.0"], &[]),
        ] {
            let list = |texts: &[&str]| texts.iter().map(|text| ip(text)).collect::<Vec<_>>();
            assert_eq!(reachable(&list(own), &list(others)), list(expected), "{own:?} {others:?}");
        }
    }

    /// A port is reached if its process belongs to a container, and refused otherwise.
    #[tokio::test]
    async fn only_ports_of_the_containers_are_reached() {
        let server = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = server.local_addr().expect("bound").port();

        // The container holds the socket as its standard output, and ends with its standard input.
        let mut container = tokio::process::Command::new("cat");
        container.process_group(0).stdin(std::process::Stdio::piped()).stdout(std::os::fd::OwnedFd::from(server));
        let container = container.spawn().expect("cat starts");
        let leader = container.id().expect("it runs").cast_signed();
        let started = start_ticks(leader).expect("the first process of the group");

        connect(vec![(leader, started)], port).await.expect("its own port");
        let refused = connect(vec![(leader, started + 1)], port).await.expect_err("of no container");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}

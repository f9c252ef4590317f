//! [`Owners`]: finds the replica that opened a connection. On Linux, `/proc/net/tcp` has the inode of the socket, and
//! `/proc/PID/fd` has the process that holds it.
//!
//! The lookup runs for every connection, so it avoids the `procfs` crate. That crate allocates for each address in the
//! table, also for those of closed sockets, and makes four system calls for each open file instead of one.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// The replicas' processes. Each connection between replicas was opened by one of them.
#[derive(Debug, Default)]
pub struct Owners {
    /// The pid of each replica that has a process, keyed by replica id.
    processes: Mutex<BTreeMap<u16, u32>>,
    sockets: Mutex<Sockets>,
}

/// The last reading of `/proc/net/tcp`.
#[derive(Debug, Default)]
struct Sockets {
    read_at: Option<Instant>,
    /// The inode of each socket, keyed by its local and its remote address.
    inodes: BTreeMap<(SocketAddr, SocketAddr), u64>,
}

impl Owners {
    /// Sets the process of a replica.
    pub fn set(&self, replica: u16, process: u32) {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner).insert(replica, process);
    }

    pub fn remove(&self, replica: u16) {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner).remove(&replica);
    }

    #[must_use]
    pub fn processes(&self) -> BTreeMap<u16, u32> {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the replica that connected from `peer` to `at`, or `None` if its process has ended or is unknown.
    pub(super) fn find_replica(&self, peer: SocketAddr, at: SocketAddr) -> Option<u16> {
        let wanted = format!("socket:[{}]", self.find_inode(peer, at)?);
        let processes = self.processes();

        let holds_socket = |process: u32| {
            let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
            files.filter_map(|file| fs::read_link(file.path()).ok()).any(|target| target.as_os_str() == wanted.as_str())
        };
        processes.into_iter().find(|(_, process)| holds_socket(*process)).map(|(replica, _)| replica)
    }

    /// Returns the inode of a socket. Reading `/proc/net/tcp` is slow, so all callers that wait share the next reading.
    /// Otherwise, on a busy host, replicas would give up and dial again faster than their connections are looked up.
    fn find_inode(&self, local: SocketAddr, remote: SocketAddr) -> Option<u64> {
        let asked = Instant::now();
        let mut sockets = self.sockets.lock().unwrap_or_else(PoisonError::into_inner);

        if sockets.read_at.is_none_or(|read_at| read_at <= asked) {
            let read_at = Some(Instant::now());
            let table = fs::read_to_string("/proc/net/tcp").ok()?;
            *sockets = Sockets { read_at, inodes: table.lines().filter_map(parse_socket).collect() };
        }

        sockets.inodes.get(&(local, remote)).copied()
    }
}

/// Returns the two addresses and the inode in a line of `/proc/net/tcp`, unless the socket's process has closed it.
fn parse_socket(line: &str) -> Option<((SocketAddr, SocketAddr), u64)> {
    let fields: Vec<&str> = line.split_ascii_whitespace().take(10).collect();
    let inode = fields.get(9)?.parse().ok().filter(|inode| *inode != 0)?;
    Some(((parse_address(fields.get(1)?)?, parse_address(fields.get(2)?)?), inode))
}

/// Parses an address in `/proc/net/tcp`: four bytes in native order and a port, both hexadecimal.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let ip = Ipv4Addr::from(u32::from_str_radix(ip, 16).ok()?.to_ne_bytes());
    Some(SocketAddr::from((ip, u16::from_str_radix(port, 16).ok()?)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// A connection of this process is attributed to the replica with this pid, and to no other.
    #[test]
    fn the_owner_of_a_connection_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let at = listener.local_addr().expect("an address");
        let dialled = TcpStream::connect(at).expect("connects");
        let (_answered, peer) = listener.accept().expect("accepts");
        let owners = Owners::default();

        owners.set(1, 1);
        assert_eq!(owners.find_replica(peer, at), None);

        owners.set(2, std::process::id());
        assert_eq!(owners.find_replica(peer, at), Some(2));

        drop(dialled);
    }
}

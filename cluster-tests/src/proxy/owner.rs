//! [`Owners`]: finds the replica that opened a connection. On Linux, `/proc/net/tcp` has the inode of the socket, and
//! `/proc/PID/fd` has the process that holds it.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// The processes that may connect.
#[derive(Debug, Default)]
pub struct Owners {
    processes: Mutex<BTreeMap<u16, u32>>,
    sockets: Mutex<Sockets>,
}

/// The last reading of the kernel's table.
#[derive(Debug, Default)]
struct Sockets {
    read_at: Option<Instant>,
    /// By the local and the remote address.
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

    /// The replica that connected from `peer` to `at`. `None` if its process has ended or is unknown.
    pub(super) fn of(&self, peer: SocketAddr, at: SocketAddr) -> Option<u16> {
        let wanted = format!("socket:[{}]", self.find_inode(peer, at)?);
        let processes = self.processes();
        let holds = |process: u32| {
            let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
            files.filter_map(|file| fs::read_link(file.path()).ok()).any(|target| target.as_os_str() == wanted.as_str())
        };
        processes.into_iter().find(|(_, process)| holds(*process)).map(|(replica, _)| replica)
    }

    /// Reading the table is slow, so all callers that wait share the next reading. Otherwise, on a busy host, replicas
    /// would give up and dial again faster than their connections are looked up.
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

/// Returns the ends and the inode in a line of the table, unless the socket's process has closed it.
fn parse_socket(line: &str) -> Option<((SocketAddr, SocketAddr), u64)> {
    let fields: Vec<&str> = line.split_ascii_whitespace().take(10).collect();
    let inode = fields.get(9)?.parse().ok().filter(|inode| *inode != 0)?;
    Some(((address(fields.get(1)?)?, address(fields.get(2)?)?), inode))
}

/// Parses an address of that file: four bytes in native order, and a port.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let ip = Ipv4Addr::from(u32::from_str_radix(ip, 16).ok()?.to_ne_bytes());
    Some(SocketAddr::from((ip, u16::from_str_radix(port, 16).ok()?)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// A connection of this process is found, and only as its own.
    #[test]
    fn the_owner_of_a_connection_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let at = listener.local_addr().expect("an address");
        let dialled = TcpStream::connect(at).expect("connects");
        let (_answered, peer) = listener.accept().expect("accepts");
        let owners = Owners::default();
        owners.set(1, 1);
        assert_eq!(owners.of(peer, at), None);
        owners.set(2, std::process::id());
        assert_eq!(owners.of(peer, at), Some(2));
        drop(dialled);
    }
}

//! Finds out whether a replica of the control plane keeps its data on a file system that Pods write to. The agent then
//! has to evict Pods before that replica runs short of room.
//!
//! A replica announces its file system by holding a name in the abstract namespace of Unix sockets. That needs no
//! configuration and no common directory, and the name ends with the process. Nothing is ever sent to the socket.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

/// A quarter more than the free space that a replica needs to accept new objects. Its own backups leave as much.
const FREE_BYTES_MIN: u64 = 5 << 28;

/// Tells the agents on this host that a replica uses a file system, until it is dropped.
#[derive(Debug)]
pub struct ReplicaDisk {
    _socket: UnixDatagram,
}

impl ReplicaDisk {
    /// Announces the file system of a replica's data directory.
    ///
    /// # Errors
    /// The directory cannot be examined, or another replica has announced the same file system.
    pub fn announce(data_dir: &Path) -> io::Result<Self> {
        Self::announce_device(data_dir.metadata()?.dev())
    }

    fn announce_device(device: u64) -> io::Result<Self> {
        let socket = UnixDatagram::bind_addr(&name_device(device)?)?;
        socket.shutdown(std::net::Shutdown::Read)?;
        Ok(Self { _socket: socket })
    }

    /// Returns the bytes that an agent keeps free on a file system of this size which a replica uses. On a small one,
    /// the replica needs two thirds.
    #[must_use]
    pub fn free_bytes_min(total_bytes: u64) -> u64 {
        FREE_BYTES_MIN.min(total_bytes / 6 * 5)
    }
}

fn name_device(device: u64) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("quiltd/replica-disk/{device}"))
}

fn is_announced(device: u64) -> bool {
    UnixDatagram::unbound().and_then(|socket| socket.connect_addr(&name_device(device)?)).is_ok()
}

/// Returns the bytes that have to stay free on the file system of `path` for a replica; 0 if no replica uses it.
pub(crate) fn find_replica_bytes(path: &Path, total_bytes: u64) -> u64 {
    let is_shared = path.metadata().is_ok_and(|found| is_announced(found.dev()));
    if is_shared { ReplicaDisk::free_bytes_min(total_bytes) } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_announced_file_system_counts() {
        // No real device has such a number, and no other test process has this one.
        let device = u64::MAX - 2 * u64::from(std::process::id());
        assert!(!is_announced(device));

        let _announced = ReplicaDisk::announce_device(device).unwrap();
        assert!(is_announced(device));
        assert!(!is_announced(device - 1));
    }
}

//! Finds the TCP ports of a control plane replica that runs on this host, from `/proc`.
//!
//! The replica's API does not tell an agent at which port the replica listens for the other replicas. But agents and
//! replicas are the same program, `quiltd`, so the agent looks for other processes with its own name.

use std::collections::BTreeSet;

use procfs::net::{TcpState, tcp, tcp6};
use procfs::process::{FDTarget, Process, all_processes};

/// Returns the TCP ports at which the other processes of this program listen.
pub(crate) fn ports_of_other_processes() -> BTreeSet<u16> {
    let Ok(own) = Process::myself().and_then(|own| own.stat()) else { return BTreeSet::new() };

    // Processes that end during the search are skipped.
    let others = all_processes().into_iter().flatten().flatten().filter(|process| process.pid != own.pid);
    let same_program = others.filter(|process| process.stat().is_ok_and(|stat| stat.comm == own.comm));
    same_program.flat_map(|process| list_listening_ports(&process)).collect()
}

/// Returns the TCP ports at which a process listens. Only sockets in our own network namespace count.
fn list_listening_ports(process: &Process) -> Vec<u16> {
    let mut inodes = BTreeSet::new();
    for file in process.fd().into_iter().flatten().flatten() {
        if let FDTarget::Socket(inode) = file.target {
            inodes.insert(inode);
        }
    }

    // Ignore a socket list that cannot be read: a kernel without IPv6 has no `/proc/net/tcp6`.
    let sockets = [tcp(), tcp6()].into_iter().flat_map(Result::unwrap_or_default);
    let listening = sockets.filter(|socket| socket.state == TcpState::Listen && inodes.contains(&socket.inode));
    listening.map(|socket| socket.local_address.port()).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_listening_ports_of_a_process_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let address = listener.local_addr().expect("an address");
        let _client = TcpStream::connect(address).expect("connects");
        let _accepted = listener.accept().expect("accepts");
        let count =
            |process: &Process| list_listening_ports(process).iter().filter(|port| **port == address.port()).count();

        assert_eq!(count(&Process::myself().expect("this process")), 1);

        let parent = Process::new(std::os::unix::process::parent_id().cast_signed()).expect("its parent");
        assert_eq!(count(&parent), 0);
    }
}

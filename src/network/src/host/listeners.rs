//! The ports of a replica on this host. Its API does not tell an agent at which one it listens for its peers.

use std::collections::BTreeSet;
use std::fs::{read, read_dir, read_link, read_to_string};
use std::path::Path;

/// The state of a socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// The TCP ports at which the other processes of this program listen.
pub(crate) fn ports_of_other_processes() -> BTreeSet<u16> {
    let name = read("/proc/self/comm").ok();
    let own = read_link("/proc/self").ok();
    let is_other = |pid: &Path| pid.to_string_lossy().parse::<u32>().is_ok() && Some(pid) != own.as_deref();
    let processes =
        read_dir("/proc").into_iter().flatten().flatten().filter(|entry| is_other(entry.file_name().as_ref()));
    let paths = processes.map(|entry| entry.path());
    paths.filter(|path| read(path.join("comm")).ok() == name).flat_map(|path| ports_of(&path)).collect()
}

/// `process` is a directory in `/proc`. Only sockets in this network namespace count.
fn ports_of(process: &Path) -> Vec<u16> {
    let files = read_dir(process.join("fd")).into_iter().flatten().flatten();
    let files: BTreeSet<_> = files.filter_map(|file| read_link(file.path()).ok()).collect();
    let parse = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, LISTEN, _, _, _, _, _, inode, ..] if files.contains(Path::new(&format!("socket:[{inode}]"))) => {
            u16::from_str_radix(local.split_once(':')?.1, 16).ok()
        }
        _ => None,
    };
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|table| read_to_string(table).unwrap_or_default());
    tables.iter().flat_map(|table| table.lines()).filter_map(parse).collect()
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
        let count = |process: &str| ports_of(Path::new(process)).iter().filter(|port| **port == address.port()).count();
        assert_eq!(count("/proc/self"), 1);
        assert_eq!(count(&format!("/proc/{}", std::os::unix::process::parent_id())), 0);
    }
}

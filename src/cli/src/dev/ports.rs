//! Reserves the ports of a development control plane.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;

use quilt_host::exit::{Failure, Hinted};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt};

/// A port for each replica. Until this is dropped, the kernel does not assign them to sockets that bind to port 0 or to
/// outgoing connections. The replicas can listen on them, also after a restart.
///
/// Each port is held by a socket that is bound with `SO_REUSEADDR` and does not listen. Linux lets other sockets with
/// that option bind to the same port, and refuses only a second listener (`inet_csk_get_port`).
pub(crate) struct ReservedPorts(Vec<(u16, OwnedFd)>);

impl ReservedPorts {
    /// The port numbers, in the order of the replicas.
    pub(crate) fn numbers(&self) -> Vec<u16> {
        self.0.iter().map(|(port, _)| *port).collect()
    }
}

/// Reserves `count` ports from `base` on, or any free ones if `base` is 0.
pub(crate) fn reserve_from(base: u16, count: u16, flag: &str) -> anyhow::Result<ReservedPorts> {
    let wanted = (0..count).map(|n| match base {
        0 => Some(0),
        base => base.checked_add(n),
    });
    let wanted: Option<Vec<u16>> = wanted.collect();
    let too_high = || Failure::Usage(format!("{flag} {base} is too high: {count} ports from there on exceed 65535"));
    reserve(&wanted.ok_or_else(too_high)?, flag)
}

pub(crate) fn reserve(wanted: &[u16], flag: &str) -> anyhow::Result<ReservedPorts> {
    let reserved = wanted.iter().map(|port| {
        bind_only(*port)
            .map_err(|error| anyhow::anyhow!("cannot use port {port}: {error}"))
            .hint(format!("choose another with {flag} PORT, or free ports with {flag} 0"))
    });
    Ok(ReservedPorts(reserved.collect::<anyhow::Result<_>>()?))
}

fn bind_only(port: u16) -> io::Result<(u16, OwnedFd)> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))?;
    let bound = SocketAddrV4::try_from(getsockname(&socket)?)?;
    Ok((bound.port(), socket))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// One listener at a time may use a reserved port. A port with a listener cannot be reserved.
    #[test]
    fn replicas_can_listen_on_reserved_ports() {
        let reserved = reserve_from(0, 3, "--api-port").expect("there are free ports");
        for port in reserved.numbers() {
            let replica = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("reserved for this");
            assert!(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_err(), "there is a listener");
            assert!(reserve(&[port], "--api-port").is_err(), "the port is in use");
            drop(replica);
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("a replica can restart");
        }
    }

    #[test]
    fn reserved_ports_are_not_assigned_to_others() {
        let reserved = reserve_from(0, 400, "--api-port").expect("there are free ports").0;
        let others: Vec<TcpListener> =
            (0..500).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("there are more")).collect();

        for other in others {
            let port = other.local_addr().expect("bound").port();
            assert!(reserved.iter().all(|(number, _)| *number != port), "{port} was assigned");
        }
    }

    #[test]
    fn ports_above_65535_are_refused() {
        let error = reserve_from(65_534, 3, "--api-port").err().expect("too high");
        assert!(error.to_string().contains("3 ports from there on exceed 65535"), "{error}");
    }
}

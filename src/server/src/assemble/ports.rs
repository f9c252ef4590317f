//! The ports of a replica. Those for clients are bound first, and listen only once the replica is open.
//!
//! Opening may wait for a peer's state for any time. Meanwhile connections are refused, so that clients and load balancers
//! turn to another replica at once.

use std::io;
use std::net::SocketAddr;

use anyhow::Context;
use quilt_host::exit::Hinted;
use quilt_host::options::Options;
use quilt_host::ui_port::UiPort;
use tokio::net::{TcpListener, TcpSocket};

use crate::listener::BACKLOG;

/// A socket that does not listen yet.
pub(super) struct BoundPort {
    socket: TcpSocket,
    address: SocketAddr,
    flag: &'static str,
}

impl BoundPort {
    pub(super) fn bind(address: SocketAddr, flag: &'static str) -> anyhow::Result<Self> {
        let socket = explain_failure(bind_socket(address), address, flag)?;
        Ok(Self { socket, address, flag })
    }

    pub(super) fn listen(self) -> anyhow::Result<TcpListener> {
        explain_failure(self.socket.listen(BACKLOG.into()), self.address, self.flag)
    }
}

fn bind_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn explain_failure<T>(result: io::Result<T>, address: SocketAddr, flag: &str) -> anyhow::Result<T> {
    result
        .with_context(|| format!("cannot listen on {address}"))
        .hint(format!("stop the process that uses this port, or choose another address with {flag} IP:PORT"))
}

pub(super) struct ApiPorts<Socket = BoundPort> {
    pub(super) tls: Socket,
    pub(super) plain: Option<Socket>,
    pub(super) metrics: Option<Socket>,
    pub(super) ui: Option<(Socket, UiPort)>,
}

pub(super) type ApiListeners = ApiPorts<TcpListener>;

impl ApiPorts {
    pub(super) fn bind(options: &Options) -> anyhow::Result<Self> {
        let tls = BoundPort::bind(options.listen, "--listen")?;
        let plain = options.http_listen.map(|address| BoundPort::bind(address, "--http-listen")).transpose()?;
        let metrics = options.metrics_listen.map(|address| BoundPort::bind(address, "--metrics-listen")).transpose()?;
        let ui = match &options.ui {
            Some(ui) => Some((BoundPort::bind(ui.listen, "--ui-listen")?, ui.clone())),
            None => None,
        };
        Ok(Self { tls, plain, metrics, ui })
    }

    pub(super) fn listen(self) -> anyhow::Result<ApiListeners> {
        let tls = self.tls.listen()?;
        let plain = self.plain.map(BoundPort::listen).transpose()?;
        let metrics = self.metrics.map(BoundPort::listen).transpose()?;
        let ui = match self.ui {
            Some((port, ui)) => Some((port.listen()?, ui)),
            None => None,
        };
        Ok(ApiListeners { tls, plain, metrics, ui })
    }
}

//! WireGuard in the agent, for kernels that have none: a task moves packets between a TUN device and a UDP socket.
//!
//! The TUN device outlives the agent. Its routes thus stay, and drop their packets until the agent is back.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery};
use tappers::Interface;
use tappers::linux::Tun;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::tunnels::{Output, PACKET_BYTES_MAX, Tunnels};
use super::{Change, PrivateKey, PublicKey, Status};
use crate::layout::WIREGUARD_LINK;

const TICK: Duration = Duration::from_secs(1);
/// Room for the datagrams that arrive while the task waits for its turn.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

pub(super) struct Device {
    shared: Arc<Shared>,
    task: AbortOnDropHandle<()>,
}

struct Shared {
    tun: AsyncFd<Tun>,
    socket: AsyncFd<UdpSocket>,
    tunnels: Mutex<Tunnels>,
}

impl Output for Shared {
    fn send_datagram(&self, datagram: &[u8], to: SocketAddr) {
        let _may_be_lost = self.socket.get_ref().send_to(datagram, to);
    }

    fn deliver_packet(&self, packet: &[u8]) {
        let _may_be_lost = self.tun.get_ref().send(packet);
    }
}

pub(super) fn bind(port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    socket.set_nonblocking(true)?;
    // Let routers fragment datagrams, as the kernel's WireGuard does, so that a narrow path drops none.
    sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
    let _the_default_works = sockopt::set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES);
    Ok(socket)
}

#[expect(deprecated, reason = "the safe constructor is sound for an owned descriptor")]
fn register<T: AsRawFd>(owned: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(owned, Interest::READABLE)
}

impl Device {
    /// Creates the TUN device, or takes over that of an earlier run.
    pub(super) fn open(key: &PrivateKey, socket: UdpSocket) -> io::Result<Self> {
        let tun = Tun::new_named(Interface::new(WIREGUARD_LINK)?)?;
        tun.set_nonblocking(true)?;
        tun.set_persistent(true)?;

        let tunnels = Mutex::new(Tunnels::new(key));
        let shared = Arc::new(Shared { tun: register(tun)?, socket: register(socket)?, tunnels });
        let task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&shared).run()));
        Ok(Self { shared, task })
    }

    pub(super) fn read(&self) -> BTreeMap<PublicKey, Status> {
        self.shared.tunnels.lock().read()
    }

    pub(super) fn change(&self, key: PublicKey, change: Change) {
        self.shared.tunnels.lock().change(key, change, &*self.shared);
    }

    /// Returns once the socket and the device are closed.
    pub(super) async fn close(self) {
        self.task.abort();
        let _was_aborted = self.task.await;
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        tokio::join!(self.encrypt(), self.decrypt(), self.keep_time());
    }

    async fn encrypt(&self) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        loop {
            match self.tun.async_io(Interest::READABLE, |tun| tun.recv(&mut buffer)).await {
                Ok(length) => self.tunnels.lock().send(&buffer[..length], self),
                Err(error) => pause(&error).await,
            }
            consume_budget().await;
        }
    }

    async fn decrypt(&self) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        loop {
            match self.socket.async_io(Interest::READABLE, |socket| socket.recv_from(&mut buffer)).await {
                Ok((length, source)) => self.tunnels.lock().receive(&buffer[..length], source, self),
                Err(error) => pause(&error).await,
            }
            consume_budget().await;
        }
    }

    async fn keep_time(&self) {
        loop {
            sleep(TICK).await;
            self.tunnels.lock().tick(self);
        }
    }
}

/// Keeps an error that lasts, as after another program has deleted the link, from becoming a busy loop.
async fn pause(error: &io::Error) {
    warn!(%error, "cannot receive for WireGuard");
    sleep(TICK).await;
}

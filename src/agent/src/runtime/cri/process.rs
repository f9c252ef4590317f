//! Uses the first process of a container or sandbox to learn of its end, and to enter its network namespace.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::process::Pid;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::Deserialize;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::runtime::pidfd::Pidfd;

/// How often the container runtime is asked for the status while the process seems to run. These polls matter only if
/// the PID was reused before the agent opened its pidfd, so that the pidfd watches the wrong process.
const RUNNING_POLL_INTERVAL: Duration = Duration::from_secs(60);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Reads the PID from the `info` of a verbose status.
pub(super) fn pid(info: &HashMap<String, String>) -> Option<Pid> {
    #[derive(Deserialize)]
    struct Info {
        pid: i32,
    }

    let info: Info = serde_json::from_str(info.get("info")?).ok()?;
    Pid::from_raw(info.pid.max(0))
}

/// Decides when to ask the runtime whether a container or sandbox has ended. In containerd 1.6, CRI has no call that
/// waits for that.
#[derive(Debug)]
pub(super) struct ExitWatch {
    /// `None` if the process has ended, or cannot be watched.
    pidfd: Option<Pidfd>,
    interval: Duration,
}

impl ExitWatch {
    pub(super) fn new(pid: Option<Pid>) -> Self {
        Self { pidfd: pid.and_then(|pid| Pidfd::open(pid).ok()), interval: POLL_INTERVAL_MIN }
    }

    /// Waits until the next poll is due. That is at the end of the process, and from then on after growing intervals,
    /// because the runtime reports the end only some time later. `at_end` is called once when the process has ended,
    /// before the runtime has cleaned up.
    pub(super) async fn next_poll(&mut self, at_end: impl FnOnce()) {
        if let Some(pidfd) = &self.pidfd {
            if timeout(RUNNING_POLL_INTERVAL, pidfd.exited()).await.is_err() {
                return;
            }
            at_end();
        }

        self.pidfd = None;
        sleep(self.interval).await;
        self.interval = (self.interval * 3 / 2).min(POLL_INTERVAL_MAX);
    }
}

/// Connects to a port in the network namespace of a process: at `address`, or else at the loopback address of IPv4 or
/// IPv6.
pub(super) async fn dial(pid: Pid, address: Option<IpAddr>, port: u16) -> io::Result<TcpStream> {
    let namespace = File::open(format!("/proc/{}/ns/net", pid.as_raw_nonzero()))?;
    let (sender, sockets) = oneshot::channel();
    // A socket stays in the namespace in which it was created. So a short-lived thread enters the namespace and creates
    // the sockets.
    std::thread::Builder::new().spawn(move || {
        let entered = move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
        let _dropped = sender.send(entered.map(|()| (TcpSocket::new_v4(), TcpSocket::new_v6())));
    })?;
    let (v4, v6) = sockets.await.map_err(io::Error::other)??;

    if let Some(address) = address {
        return if address.is_ipv4() { v4? } else { v6? }.connect((address, port).into()).await;
    }

    match (v4?.connect((Ipv4Addr::LOCALHOST, port).into()).await, v6) {
        (Err(error), Ok(v6)) => v6.connect((Ipv6Addr::LOCALHOST, port).into()).await.map_err(|_| error),
        (connected, _) => connected,
    }
}

//! Delays the readiness of a container without probes until it listens on one of its ports. Otherwise Services would
//! send it requests in the moment between the start of the container and the start of its server.

use std::time::Duration;

use quilt_api_types::network::Protocol;
use tokio::time::{sleep, timeout};

use crate::pod::Container;
use crate::runtime::listening_sockets;

/// The longest wait. A container need not listen on the ports that it declares.
const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval doubles up to this, because each poll makes the kernel walk its table of connections.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(160);

/// Returns the TCP ports to wait for: none if a probe or a hook decides when the container is ready.
pub(super) fn ports(container: &Container) -> Vec<u16> {
    let Container { readiness_probe: None, startup_probe: None, lifecycle, ports, .. } = container else {
        return Vec::new();
    };

    let awaited = ports.iter().filter(|port| port.protocol == Protocol::Tcp && lifecycle.post_start.is_none());
    awaited.map(|port| port.container_port).collect()
}

/// Waits until one of the ports is open in the network namespace of the process. It reads `/proc` instead of
/// connecting, because a server may accept only one connection.
pub(super) async fn wait(pid: i32, ports: Vec<u16>) {
    let listens = move || listening_sockets(&pid.to_string()).any(|(_, address)| ports.contains(&address.port()));
    let poll = async {
        let mut interval = POLL_INTERVAL;
        while !tokio::task::spawn_blocking(listens.clone()).await.unwrap_or(true) {
            sleep(interval).await;
            interval = (interval * 2).min(POLL_INTERVAL_MAX);
        }
    };

    let _never_listened = timeout(TIMEOUT, poll).await;
}

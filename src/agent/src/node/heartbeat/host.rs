//! [`Host`]: tells the control plane which host sends the heartbeats, so that it can refuse a copy of this one.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use quilt_api_types::agents::{Heartbeat, HostClaim};
use quilt_api_types::nodes::NodeState;
use quilt_durable as durable;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::control_plane::session::{Session, SessionError};
use crate::error::AgentError;
use crate::host::facts::read_text;
use crate::host::identity::{DataDirectory, new_key};

const FILE: &str = "host.json";
/// Exists once the host was refused. Otherwise it would take the node when the other one is away for a moment.
const REFUSED_FILE: &str = "refused";
const ID_DIGITS: usize = 12;

/// The ID is chosen again when any of the others changes, and so is never that of two hosts.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Host {
    id: String,
    /// The kernel's boot ID, and when process 1 started: a host may be a container.
    boot: String,
    /// Of the data directory.
    inode: u64,
    address: IpAddr,
    /// Whether it has yet to learn that it is no copy.
    may_be_copy: bool,
}

impl Host {
    /// # Errors
    /// The host was refused as this `node`.
    pub(crate) fn identify(data: &DataDirectory, node: &Session, address: IpAddr) -> Result<Self, AgentError> {
        let marker = data.join(REFUSED_FILE);
        if read_text(&marker).as_deref() == Some(node.node_id()) {
            return Err(refusal(data, node));
        }
        let init = read_text("/proc/1/stat").unwrap_or_default();
        let started = init.rsplit(')').next().and_then(|fields| fields.split_whitespace().nth(19)).unwrap_or_default();
        let boot = format!("{} {started}", read_text("/proc/sys/kernel/random/boot_id").unwrap_or_default());
        let inode = data.join("").metadata().map_err(AgentError::file(data.join("")))?.ino();
        let may_be_copy = match data.read::<Self>(FILE).ok().flatten() {
            Some(last) if (&last.boot, last.inode, last.address) == (&boot, inode, address) => return Ok(last),
            Some(last) => last.may_be_copy || last.inode != inode || (last.boot != boot && last.address != address),
            None => false,
        };
        let host = Self { id: new_key()?[..ID_DIGITS].to_owned(), boot, inode, address, may_be_copy };
        host.store(data);
        Ok(host)
    }

    /// A full disk must not keep the agent from starting.
    fn store(&self, data: &DataDirectory) {
        if data.write(FILE, self).is_err() {
            // No earlier ID may come back.
            let _read_only = durable::remove_optional(&data.join(FILE));
        }
    }

    pub(super) fn claim(&self, is_alive: bool) -> HostClaim {
        HostClaim { id: self.id.clone(), is_alive: is_alive.then_some(true), is_waiting: None }
    }

    /// Gives the original the time for two heartbeats before a host that may be its copy runs any Pod.
    pub(crate) async fn wait_for_original(
        &mut self,
        data: &DataDirectory,
        session: &Session,
        (interval, ca_sha256): (Duration, &str),
    ) -> Result<(), AgentError> {
        if !self.may_be_copy {
            return Ok(());
        }
        info!("the data directory was last used elsewhere: waiting to see whether another host still runs this node");
        let host = Some(HostClaim { is_waiting: Some(true), ..self.claim(false) });
        let heartbeat = Heartbeat { state: NodeState::Ready.to_string(), host, ..Heartbeat::default() };
        // It also gives way to a host that comes later: the original may just have booted.
        let wait_for_refusal = async {
            while !matches!(
                session.heartbeat(&heartbeat, ca_sha256, None).await,
                Err(SessionError::Refused { status: 409, .. })
            ) {
                sleep(interval / 10).await;
            }
        };
        if timeout(interval * 5 / 2, wait_for_refusal).await.is_ok() {
            return Err(record_refusal(data, session));
        }
        self.may_be_copy = false;
        self.store(data);
        Ok(())
    }
}

/// Keeps the agent from starting as this node again.
pub(crate) fn record_refusal(data: &DataDirectory, session: &Session) -> AgentError {
    // Without the marker, the refused ID has to stay.
    if durable::replace(&data.join(REFUSED_FILE), session.node_id().as_bytes()).is_ok() {
        let _is_refused_again = durable::remove_optional(&data.join(FILE));
    }
    refusal(data, session)
}

fn refusal(data: &DataDirectory, session: &Session) -> AgentError {
    AgentError::Host {
        problem: format!("another host runs the node \"{}\": one is a copy of the other", session.node_name()),
        cure: format!(
            "if this is the copy, run quiltd agent reset, which deletes the data of its volumes, and join as a new node; \
             if it is the original, stop the agent of the copy, and delete {}",
            data.join(REFUSED_FILE).display()
        ),
    }
}
